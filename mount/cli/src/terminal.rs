//! Shows the engines' notices and progress on stderr, and asks for consent.

use crate::hints;
use futures_util::future::BoxFuture;
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use kfs_base::consent;
use kfs_base::escape::shown;
use kfs_base::mutex::lock;
use kfs_base::print::PrintError;
use kfs_engines::error::{Error, Hint, Result};
use kfs_engines::job::{Change, Effect};
use kfs_engines::report::{Reporter, Work};
use std::sync::Mutex;

#[derive(Default)]
pub(super) struct Terminal {
    /// Hidden unless stderr is a terminal.
    bars: MultiProgress,
    hides_progress: bool,
    has_yes: bool,
    /// A failure to print a change. The command continues without its output.
    unprinted: Mutex<Option<PrintError>>,
}

impl Terminal {
    pub fn new(hides_progress: bool) -> Terminal {
        Terminal { hides_progress, ..Terminal::default() }
    }

    /// With `--yes`, every loss has the user's consent.
    pub fn with_yes(self, has_yes: bool) -> Terminal {
        Terminal { has_yes, ..self }
    }

    /// Prints the line of `-v` and `--dry-run` on stdout, above the progress bars.
    pub fn print_change(&self, Change { effect, path, is_dir }: Change<'_>) {
        let verb = if effect == Effect::Delete { "deleting " } else { "" };
        let path = shown(path);
        let slash = if is_dir && !path.ends_with('/') { "/" } else { "" };
        if let Err(error @ PrintError::Failed(_)) = self.bars.suspend(|| kfs_base::outln!("{verb}{path}{slash}")) {
            *lock(&self.unprinted) = Some(error);
        }
    }

    /// [`Reporter::confirm`] with a remedy in the command's own words.
    pub async fn ask(&self, effect: String, remedy: impl Into<String>) -> Result<()> {
        let has_yes = self.has_yes;
        let remedy = remedy.into();
        // The session must stay alive while the user thinks.
        let require = move || consent::require(has_yes, &effect, &remedy);
        Ok(tokio::task::spawn_blocking(require).await??)
    }

    /// Fails if a change could not be printed.
    pub fn check_output(&self) -> Result<()> {
        lock(&self.unprinted).take().map_or(Ok(()), |error| Err(error.into()))
    }
}

impl Reporter for Terminal {
    fn notice(&self, text: String) {
        self.bars.suspend(|| kfs_base::errln!("kfs: {text}"));
    }

    fn advise(&self, text: String, hints: &[Hint]) {
        self.notice(hints::append(text, hints));
    }

    fn failure(&self, error: &Error) {
        self.bars.suspend(|| super::failure::print(error));
    }

    fn confirm(&self, effect: String, remedy: Hint) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.ask(effect, hints::words(&remedy)))
    }

    fn progress(&self, work: Work) -> ProgressBar {
        let (message, counts) = match work {
            _ if self.hides_progress => return work.counter(),
            Work::Transfer { files, .. } => (
                format!("{files} file{}", if files == 1 { "" } else { "s" }),
                "{binary_bytes}/{binary_total_bytes} {binary_bytes_per_sec} {eta}",
            ),
            Work::Entries(label) => (label.to_owned(), "{pos}/{len}"),
        };
        let style = ProgressStyle::with_template(&format!("{{msg}} {{wide_bar}} {counts}")).expect("a valid template");
        self.bars.add(work.counter().with_style(style).with_message(message))
    }
}
