//! How engines report to their caller. They print nothing themselves.

use indicatif::{ProgressBar, ProgressDrawTarget};

pub trait Reporter: Send + Sync {
    /// One line for the user, with names already escaped.
    fn notice(&self, text: String);

    /// A counter that the engine advances, and drops when the work ends.
    fn progress(&self, work: Work) -> ProgressBar {
        work.counter()
    }
}

#[derive(Clone, Copy)]
pub enum Work {
    /// Counts bytes.
    Transfer { files: usize, bytes: u64 },
    /// Counts entries. The total grows as the engine finds them.
    Restore,
    /// Counts entries like `Restore`, for a step with this label.
    Entries(&'static str),
}

impl Work {
    /// A counter that draws nothing.
    pub fn counter(self) -> ProgressBar {
        let total = if let Work::Transfer { bytes, .. } = self { bytes } else { 1 };
        ProgressBar::with_draw_target(Some(total), ProgressDrawTarget::hidden())
    }
}

pub struct Silent;

impl Reporter for Silent {
    fn notice(&self, _: String) {}
}
