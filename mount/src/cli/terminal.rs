//! Shows the engines' notices and progress on stderr.

use futures_util::future::BoxFuture;
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use kfs_engines::report::{Reporter, Work};
use kfs_engines::transfer::{Action, Change};
use kfs_sys::text::shown;
use proto::mutex::lock;
use proto::print::PrintError;
use std::io::{IsTerminal, stderr, stdin};
use std::sync::Mutex;

#[derive(Default)]
pub(super) struct Terminal {
    /// Hidden unless stderr is a terminal.
    bars: MultiProgress,
    hides_progress: bool,
    consent: Consent,
    /// A failure to print a change. The command continues without its output.
    unprinted: Mutex<Option<PrintError>>,
}

/// What happens before a loss that the user may not expect.
#[derive(Clone, Copy, Default)]
enum Consent {
    Ask,
    #[default]
    Warn,
    Given,
}

impl Terminal {
    pub fn new(hides_progress: bool) -> Terminal {
        Terminal { hides_progress, ..Terminal::default() }
    }

    /// Asks before a loss if it can, unless the user has given `--yes`.
    pub fn asking(self, has_yes: bool) -> Terminal {
        let consent = match can_ask() {
            _ if has_yes => Consent::Given,
            true => Consent::Ask,
            false => Consent::Warn,
        };
        Terminal { consent, ..self }
    }

    /// Prints the line of `-v` and `--dry-run` on stdout, above the progress bars.
    pub fn print_change(&self, Change { action, path, is_dir }: Change<'_>) {
        let verb = if action == Action::Delete { "deleting " } else { "" };
        let path = shown(path);
        let slash = if is_dir && !path.ends_with('/') { "/" } else { "" };
        if let Err(error @ PrintError::Failed(_)) = self.bars.suspend(|| proto::outln!("{verb}{path}{slash}")) {
            *lock(&self.unprinted) = Some(error);
        }
    }

    /// Fails if a change could not be printed.
    pub fn check_output(&self) -> anyhow::Result<()> {
        lock(&self.unprinted).take().map_or(Ok(()), |error| Err(error.into()))
    }
}

impl Reporter for Terminal {
    fn notice(&self, text: String) {
        self.bars.suspend(|| proto::errln!("kfs: {text}"));
    }

    fn failure(&self, error: &anyhow::Error) {
        self.bars.suspend(|| super::failure::print(error));
    }

    fn confirm(&self, loss: String) -> BoxFuture<'_, anyhow::Result<bool>> {
        Box::pin(async move {
            match self.consent {
                Consent::Ask => return ask(&format!("kfs: {loss}\nContinue?")).await,
                Consent::Warn => self.notice(format!("warning: {loss}")),
                Consent::Given => {}
            }
            Ok(true)
        })
    }

    fn progress(&self, work: Work) -> ProgressBar {
        let (message, counts) = match work {
            _ if self.hides_progress => return work.counter(),
            Work::Transfer { files, .. } => (
                format!("{files} file{}", if files == 1 { "" } else { "s" }),
                "{binary_bytes}/{binary_total_bytes} {binary_bytes_per_sec} {eta}",
            ),
            Work::Entries(label) => (label.to_owned(), "{pos}/{len}"),
            Work::Restore => ("restoring".to_owned(), "{pos}/{len}"),
        };
        let style = ProgressStyle::with_template(&format!("{{msg}} {{wide_bar}} {counts}")).expect("a valid template");
        self.bars.add(work.counter().with_style(style).with_message(message))
    }
}

/// Whether a user can see and answer a question. Reading would stop a background job, such as one under `timeout`.
fn can_ask() -> bool {
    // SAFETY: the calls take no pointer.
    let is_foreground = unsafe { libc::tcgetpgrp(libc::STDIN_FILENO) == libc::getpgrp() };
    stdin().is_terminal() && stderr().is_terminal() && is_foreground
}

pub(super) async fn ask(question: &str) -> anyhow::Result<bool> {
    proto::errln!("{question} [y/N]");
    let answer = tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await?.transpose()?;
    Ok(matches!(answer.unwrap_or_default().trim(), "y" | "Y" | "yes"))
}
