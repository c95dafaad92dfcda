//! Prints errors, and chooses the exit code.

use crate::hints;
use kfs_engines::error::{Error, Kind, Result};
use kfs_library::{ErrorKind, Presentation, present, public_kind};
use std::io;
use std::process::ExitCode;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

const GENERAL: u8 = 1;
pub const USAGE: u8 = 2;

static IS_JSON: AtomicBool = AtomicBool::new(false);
/// The code of the first failure, and whether a later one had another.
static FIRST_CODE: OnceLock<u8> = OnceLock::new();
static IS_MIXED: AtomicBool = AtomicBool::new(false);

/// A mistake in the command line that clap cannot see.
pub struct Usage(pub &'static str);

impl From<Usage> for Error {
    fn from(usage: Usage) -> Error {
        Error::new(Kind::Usage, usage.0)
    }
}

/// Selects JSON errors if the command has `--json`.
pub fn choose_format(matches: &clap::ArgMatches) {
    IS_JSON.fetch_or(matches!(matches.try_get_one::<bool>("json"), Ok(Some(true))), Ordering::Relaxed);
    matches.subcommand().iter().for_each(|(_, inner)| choose_format(inner));
}

pub fn print(error: &Error) {
    let (kind, code) = classify(error.kind());
    IS_MIXED.fetch_or(*FIRST_CODE.get_or_init(|| code) != code, Ordering::Relaxed);
    match IS_JSON.load(Ordering::Relaxed) {
        true => kfs_base::errln!("{}", serde_json::json!({ "kind": kind, "message": text(error) })),
        false => kfs_base::errln!("kfs: {}", text(error)),
    }
}

/// `is_comparison` reserves 1 for differences, as diff(1) does.
pub fn conclude(result: Result<()>, is_comparison: bool) -> ExitCode {
    match result {
        Ok(()) => return ExitCode::SUCCESS,
        Err(error) if error.kind() == Kind::Differs => return ExitCode::FAILURE,
        // A path may have failed before the reader left.
        Err(error) if error.kind() == (Kind::Output { is_closed: true }) => {}
        Err(error) => print(&error),
    }
    let is_detailed = std::env::var_os("KFS_DETAILED_EXIT_CODES").is_some_and(|value| value == "1");
    ExitCode::from(match FIRST_CODE.get().copied() {
        None => 0,
        Some(code) if code == USAGE || code != GENERAL && is_detailed && !IS_MIXED.load(Ordering::Relaxed) => code,
        Some(_) if is_comparison => USAGE,
        Some(_) => GENERAL,
    })
}

/// The error's message and hints.
pub fn text(error: &Error) -> String {
    hints::append(format!("{error:#}"), error.hints())
}

/// The kind's name in JSON, and its detailed exit code.
fn classify(kind: Kind) -> (&'static str, u8) {
    let kind = match kind {
        Kind::Usage => return ("usage", USAGE),
        // Any other missing local file, such as a credential, must not pass for a missing remote one.
        Kind::NoSource => ErrorKind::NotFound,
        Kind::Local(io::ErrorKind::PermissionDenied) => ErrorKind::PermissionDenied,
        kind => public_kind(kind),
    };
    let Presentation { name, code, .. } = present(kind);
    (name, code)
}
