//! Decides whether `kfs` or `kfs-server` may do something that needs the user's consent. No answer means no.

use std::fs::File;
use std::io::{self, BufRead, Read, Write, stdin};

/// The remedy of a command that has `--yes`.
pub const ADD_YES: &str = "add --yes to confirm that";

const MAX_ANSWER_BYTES: u64 = 4096;

#[derive(Debug, thiserror::Error)]
pub enum NoConsent {
    #[error("the answer was no")]
    Declined,
    #[error("{effect}; {remedy}")]
    Unanswered { effect: String, remedy: String },
}

/// Succeeds if a flag has given consent, or the user agrees on the terminal. Blocks until the answer.
///
/// `effect` is a clause such as "this deletes 3 backups". `remedy` tells a script how to consent.
pub fn require(has_flag: bool, effect: &str, remedy: &str) -> Result<(), NoConsent> {
    if has_flag {
        return Ok(());
    }
    match can_ask().then(|| ask(effect)) {
        Some(Ok(true)) => Ok(()),
        Some(Ok(false)) => Err(NoConsent::Declined),
        None | Some(Err(_)) => Err(NoConsent::Unanswered { effect: effect.to_owned(), remedy: remedy.to_owned() }),
    }
}

/// Whether standard input is this job's terminal. Reading would stop a background job, such as one under `timeout`.
pub fn can_ask() -> bool {
    // SAFETY: the calls take no pointer.
    unsafe { libc::tcgetpgrp(libc::STDIN_FILENO) == libc::getpgrp() }
}

fn ask(effect: &str) -> io::Result<bool> {
    // Standard error may lead to a pipe or a file, where the question would go unseen.
    let mut terminal = File::options().write(true).open("/dev/tty")?;
    write!(terminal, "warning: {effect}\nContinue? [y/N] ")?;
    let mut answer = String::new();
    stdin().lock().take(MAX_ANSWER_BYTES).read_line(&mut answer)?;
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}
