//! Checks a server's data after a run for corruption and uncollected garbage.

use super::disk::SimDisk;
use kfs_machine::limits::Limits;
use proto::chunk::ChunkName;
use std::path::Path;
use std::time::Duration;

/// Reduced limits, so that garbage collection happens within a run and small files fill packs.
pub const SHORT_LIMITS: Limits = Limits {
    history_ms: 10_000,
    recent_history_ms: 2_000,
    quote_ms: 40_000,
    bytes_total: 1 << 50,
    grace: Duration::from_secs(3),
    sweep_every: Duration::from_secs(5),
    pack_bytes: 128 << 10,
    tail_bytes: 8 << 10,
    checkpoint_every: Duration::from_secs(5),
    window_requests: 256,
    cut_at_once: 3,
    opened: 30,
    waited_at_once: 2,
    kept_bytes: 256 << 20,
};

/// Within this time sessions, their unreferenced uploads and history have expired, and a checkpoint has followed.
pub const GC_TIMEOUT: Duration = Duration::from_secs(300);

/// Checks a stopped server's data, like `kfs-server check`. With `settled`, no garbage may remain. Chunks that match
/// `is_excused` may be missing or damaged.
pub fn check_server(
    data: &Path,
    disk: &SimDisk,
    settled: bool,
    is_excused: impl Fn(&ChunkName) -> bool,
) -> Result<(), String> {
    let report = server::state::check::check(data, None, &disk.disk());
    let report = report.map_err(|error| format!("what the server keeps cannot be checked: {error}"))?;
    let violations = report.violations();
    let lost = report.packs.missing.iter().chain(&report.packs.damaged).filter(|name| is_excused(name)).count() as u64;
    if violations.count > lost
        && let Some(first) = violations.told.first()
    {
        return Err(format!("what the server keeps is not sound, {} violations: {first}", violations.count));
    }
    let history: u64 = report.partitions.iter().map(|state| state.history_rows).sum();
    if settled && (report.packs.orphans > 0 || history > 0) {
        let packs = &report.packs;
        return Err(format!(
            "{} chunks ({} bytes) that nothing refers to and {history} rows of history are kept for ever",
            packs.orphans, packs.orphan_bytes
        ));
    }
    Ok(())
}
