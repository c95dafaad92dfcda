//! Sends one desktop notification for each question of a running sync.

use kfs_sync::status::{Monitor, Question};
use kfs_sys::text::{quoted, shown};
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

pub const DEFAULT_PROGRAM: &str = "notify-send";
const NO_PROGRAM: &str = "none";
/// A question is announced once it has lasted this long, because the middle of a save or a checkout can raise one.
const INTERVAL: Duration = Duration::from_secs(3);

/// Runs until the runtime ends.
pub async fn announce_questions(program: OsString, dir: PathBuf, monitor: Arc<Monitor>) {
    if program == NO_PROGRAM {
        return;
    }
    let (mut seen, mut announced) = (BTreeSet::new(), BTreeSet::new());
    loop {
        tokio::time::sleep(INTERVAL).await;
        let questions = monitor.update(|report| report.questions.clone());
        let earlier = std::mem::replace(&mut seen, questions.iter().map(|question| question.kind.clone()).collect());
        announced.retain(|kind| seen.contains(kind));
        for question in questions.iter().filter(|it| earlier.contains(&it.kind) && announced.insert(it.kind.clone())) {
            match send(&program, &dir, question) {
                Err(error) if error.kind() != ErrorKind::NotFound || program != DEFAULT_PROGRAM => {
                    monitor.reporter.notice(format!("cannot run {}: {error}; correct --notify", shown(&program)));
                }
                _ => {}
            }
        }
    }
}

fn send(program: &OsStr, dir: &Path, question: &Question) -> io::Result<()> {
    let mut body = format!("{}\nTo answer, see: kfs status {}", question.summary(), quoted(dir));
    if Path::new(program).ends_with(DEFAULT_PROGRAM) {
        // It expands backslash escapes in the body, and desktops read that as markup.
        body = body.replace('\\', r"\\").replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    }
    // An argument that starts with a dash would be an option.
    let arguments = [format!("kfs sync has a question about {}", shown(dir)), format!("About {body}")];
    let mut child = Command::new(program).args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
    std::thread::Builder::new().spawn(move || child.wait()).map(drop)
}
