//! Printing that tolerates a closed or full stdout or stderr, where std's macros panic.
//!
//! [`outln!`](crate::outln) returns a [`PrintError`], so that a command can close its session and exit quietly when its
//! reader has gone (`kfs ls | head -1`). [`errln!`](crate::errln) ignores errors.

pub mod report;

use std::fmt::Arguments;
use std::io::{self, Write};

/// Why a line could not be printed.
#[derive(Debug, thiserror::Error)]
pub enum PrintError {
    /// The reader has closed the pipe. The command has not failed.
    #[error("standard output is closed")]
    Closed,
    #[error("cannot print: {0}")]
    Failed(io::Error),
}

/// Like `println!`, but returns a `Result<(), PrintError>`.
#[macro_export]
macro_rules! outln {
    ($($words:tt)*) => { $crate::print::out(format_args!($($words)*)) };
}

/// Prints a line to stderr, as `eprintln!` does, if that can be written.
#[macro_export]
macro_rules! errln {
    ($($words:tt)*) => { $crate::print::err(format_args!($($words)*)) };
}

/// See [`outln!`](crate::outln).
pub fn out(line: Arguments<'_>) -> Result<(), PrintError> {
    classify_write(writeln!(io::stdout(), "{line}"))
}

/// See [`errln!`](crate::errln).
pub fn err(line: Arguments<'_>) {
    let _ = writeln!(io::stderr(), "{line}");
}

fn classify_write(written: io::Result<()>) -> Result<(), PrintError> {
    Ok(written?)
}

impl From<io::Error> for PrintError {
    fn from(error: io::Error) -> PrintError {
        match error.kind() {
            io::ErrorKind::BrokenPipe => PrintError::Closed,
            _ => PrintError::Failed(error),
        }
    }
}

/// Makes text from a user or a broker safe for a terminal or a log line.
pub fn escape_controls(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { c.escape_default().to_string() } else { c.to_string() }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_pipe_differs_from_a_failed_write() {
        let (reader, mut writer) = io::pipe().expect("a pipe");
        drop(reader);
        assert!(matches!(classify_write(writeln!(writer, "x")), Err(PrintError::Closed)));
        let mut full = std::fs::File::options().write(true).open("/dev/full").expect("is there");
        let failed = classify_write(writeln!(full, "x")).expect_err("full");
        assert!(matches!(failed, PrintError::Failed(_)) && failed.to_string().contains("No space"), "{failed}");
    }
}
