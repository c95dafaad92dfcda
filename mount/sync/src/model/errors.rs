//! The errors that decide whether sync tries again.

/// A race with another program.
#[derive(Debug, thiserror::Error)]
pub enum Busy {
    #[error("it keeps changing")]
    Changed,
    #[error("a program has it open for writing; close it there")]
    Open,
    /// It ends by itself, so the path stays pending and never counts as an error.
    #[error("a program is overwriting it")]
    Overwriting,
    #[error("it depends on another change that has failed")]
    Blocked,
    #[error("it is a symlink to a missing file")]
    Dangling,
}

/// An error that retrying cannot fix.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Fatal(pub String);
