//! Shows the engines' notices and progress on stderr.

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use kfs_engines::report::{Reporter, Work};

#[derive(Default)]
pub(super) struct Terminal {
    /// Hidden unless stderr is a terminal.
    bars: MultiProgress,
    hides_progress: bool,
}

impl Terminal {
    pub fn new(hides_progress: bool) -> Terminal {
        Terminal { hides_progress, ..Terminal::default() }
    }

    /// Prints a line on stdout, above the progress bars.
    pub fn print(&self, line: &str) -> Result<(), proto::print::PrintError> {
        self.bars.suspend(|| proto::outln!("{line}"))
    }
}

impl Reporter for Terminal {
    fn notice(&self, text: String) {
        self.bars.suspend(|| proto::errln!("kfs: {text}"));
    }

    fn failure(&self, error: &anyhow::Error) {
        self.bars.suspend(|| super::failure::print(error));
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

pub(super) async fn ask(question: &str) -> anyhow::Result<bool> {
    proto::errln!("{question} [y/N]");
    let answer = tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await?.transpose()?;
    Ok(matches!(answer.unwrap_or_default().trim(), "y" | "Y" | "yes"))
}
