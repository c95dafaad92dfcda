//! Prints errors, and chooses the exit code.

use kfs_base::print::PrintError;
use kfs_engines::transfer::UnreadableSource;
use kfs_library::{ErrorKind, engine_kind};
use proto::keys::KeyFileError;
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
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Usage(pub &'static str);

/// The result of a comparison that has found differences.
#[derive(Debug, thiserror::Error)]
#[error("the trees differ")]
pub struct Differences;

/// Selects JSON errors if the command has `--json`.
pub fn choose_format(matches: &clap::ArgMatches) {
    IS_JSON.fetch_or(matches!(matches.try_get_one::<bool>("json"), Ok(Some(true))), Ordering::Relaxed);
    matches.subcommand().iter().for_each(|(_, inner)| choose_format(inner));
}

pub fn print(error: &anyhow::Error) {
    let (kind, code) = classify(error);
    IS_MIXED.fetch_or(*FIRST_CODE.get_or_init(|| code) != code, Ordering::Relaxed);
    match IS_JSON.load(Ordering::Relaxed) {
        true => kfs_base::errln!("{}", serde_json::json!({ "kind": kind, "message": format!("{error:#}") })),
        false => kfs_base::errln!("kfs: {error:#}"),
    }
}

/// `is_comparison` reserves 1 for differences, as diff(1) does.
pub fn conclude(result: anyhow::Result<()>, is_comparison: bool) -> ExitCode {
    match result {
        Ok(()) => return ExitCode::SUCCESS,
        Err(error) if error.is::<Differences>() => return ExitCode::FAILURE,
        // A path may have failed before the reader left.
        Err(error) if matches!(error.downcast_ref(), Some(PrintError::Closed)) => {}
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

/// The kind's name in JSON, and its detailed exit code.
fn classify(error: &anyhow::Error) -> (&'static str, u8) {
    // A missing credential or local target must not pass for a missing remote file.
    let of_secret = error.downcast_ref().and_then(|error| match error {
        KeyFileError::Io { why, .. } => Some(why),
        _ => None,
    });
    let kind = match error.downcast_ref().or(of_secret).map(io::Error::kind) {
        Some(io::ErrorKind::NotFound) if error.is::<UnreadableSource>() => ErrorKind::NotFound,
        Some(io::ErrorKind::PermissionDenied) => ErrorKind::PermissionDenied,
        _ => engine_kind(error),
    };
    match kind {
        _ if error.is::<Usage>() => ("usage", USAGE),
        ErrorKind::NotFound => ("not_found", 3),
        ErrorKind::Unavailable => ("unavailable", 4),
        ErrorKind::LoginRefused => ("login_refused", 5),
        ErrorKind::PermissionDenied => ("permission_denied", 6),
        ErrorKind::QuotaExceeded => ("quota_exceeded", 7),
        ErrorKind::StorageFull => ("storage_full", 8),
        _ => ("other", GENERAL),
    }
}
