//! The text of a mount's status: one line if it is healthy, and otherwise what to do, followed by the problems.

use crate::list::format_utc;
use indicatif::BinaryBytes;
use kfs_base::escape::shown;
use kfs_client::conflicts::{Conflicts, ListedConflict};
use kfs_client::{ClientStatus, JournalStatus};
use kfs_daemon::mounted::{MountStatus, ShareSpace};
use kfs_fs::MemoryCacheStatus;
use kfs_fs::disk_cache::DiskCacheStatus;
use proto::Time;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The free space comes from the server, which may have just become silent.
const SPACE_TIMEOUT: Duration = Duration::from_secs(2);
/// With less free space than this, and less than a hundredth of the total, saves start to fail.
const FULL_BYTES: u64 = 1 << 20;

pub struct Summary {
    pub title: String,
    pub status: MountStatus,
    pub share_space: Vec<ShareSpace>,
    /// The mountpoint, unless the mount is detached.
    pub place: Option<PathBuf>,
    pub is_served: bool,
    /// The pids of earlier mounts that still serve open files.
    pub replaced: Vec<u32>,
}

impl Summary {
    pub fn text(&self, is_verbose: bool) -> String {
        let status = &self.status;
        let mut problems = self.problems();
        problems.retain(|(_, lines)| !lines.is_empty());
        let mut lines = Vec::from_iter(problems.first().map(|(advice, _)| (*advice).to_owned()));
        lines.push(format!("{}: {}", self.title, self.state()));
        for pid in &self.replaced {
            lines.push(format!("  the earlier mount (pid {pid}) still serves what programs had open in it"));
        }
        if is_verbose || !problems.is_empty() {
            lines.extend(status.unsent.iter().map(|unsent| format!("  unsent: {}", unsent.what)));
            lines.extend(problems.into_iter().flat_map(|(_, lines)| lines).map(|line| format!("  {line}")));
            if let Some(last_error) = &status.client.last_trouble {
                let ago = indicatif::HumanDuration(Duration::from_millis(last_error.ago_ms));
                lines.push(format!("  last error, {ago} ago: {}", last_error.what));
            }
            lines.extend(kfs_client::kafka::status_lines(&status.kafka));
        }
        if is_verbose {
            lines.extend(detail_lines(status).iter().map(|line| format!("  {line}")));
        }
        lines.join("\n")
    }

    fn state(&self) -> String {
        let connection = match &self.place {
            None if self.is_served => "unmounted or replaced; ends when no program uses it any more",
            None => "unmounted, sending pending changes in the background",
            Some(_) if outage_line(&self.status).is_some() => "OFFLINE",
            Some(_) => "online",
        };
        format!("{connection}, {}", pending_text(&self.status))
    }

    /// Returns the advice and the status lines for each kind of problem, most urgent first.
    fn problems(&self) -> Vec<(&'static str, Vec<String>)> {
        let status = &self.status;
        let outage = outage_line(status);
        let is_in_share = self.share_space.iter().any(|share| share.is_mounted);
        let full = self.place.as_deref().filter(|_| outage.is_none() && !is_in_share).and_then(full_line);
        let journal = status.client.journal.iter().filter_map(|journal| journal.broken.as_ref());
        let cache = status.disk_cache.iter().filter_map(|cache| cache.broken.as_ref());
        let disks = journal.map(|why| format!("the journal does not work: {why}"));
        let disks = disks.chain(cache.map(|why| format!("cannot write to the disk cache: {why}")));
        let offline_shares = status.shares.iter().filter(|share| !is_share_online(status, &share.client));
        let offline_shares = offline_shares.map(|share| format!("share {}: OFFLINE", shown(&share.path)));
        let has_faults = status.kafka["faults"].as_array().is_some_and(|faults| !faults.is_empty());
        let faults = has_faults.then(|| "Kafka reports faults".to_owned());
        let reconnect = match status.login_refused {
            true => {
                "Run `kfs login`, then `kfs-mount --replace DIR`, or for a boot mount `sudo kfs autostart mount DIR`."
            }
            false => "Run `kfs doctor` to find out why the connection fails.",
        };
        vec![
            ("Write the files below again.", status.losses.iter().map(|loss| format!("LOSS: {loss}")).collect()),
            (reconnect, outage.into_iter().chain(offline_shares).chain(faults).collect()),
            ("Delete files, or ask for more space; `kfs df` shows what takes it.", Vec::from_iter(full)),
            (
                "Delete files in the share, or ask its owner for more space.",
                self.share_space.iter().filter_map(full_share_line).collect(),
            ),
            (
                "Run `kfs recover` to retrieve saved changes.",
                status.conflicts.iter().flat_map(conflict_lines).collect(),
            ),
            ("Free space on the local disk, or repair it.", disks.collect()),
            (
                "Check the files below.",
                status.failed_calls.iter().map(|call| format!("a failed call {call}")).collect(),
            ),
            ("Have the owner run `kfs share --confirm`.", status.suspensions.clone()),
        ]
    }
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1000.0
}

fn pending_text(status: &MountStatus) -> String {
    let clients = || status.shares.iter().map(|share| &share.client).chain([&status.client]);
    let requests: usize = clients().map(|client| client.unanswered).sum();
    // In mounts without `pending_bytes`, written content counts as dirty during its upload too.
    let upload_bytes = clients().map(|client| client.upload_bytes).sum();
    let bytes = status.pending_bytes.unwrap_or(status.dirty_bytes.max(upload_bytes));
    if requests == 0 && bytes == 0 {
        return "nothing pending".to_owned();
    }
    let oldest = status.client.oldest_unanswered_ms.map(|age| format!(" (the oldest for {:.1} s)", seconds(age)));
    let plural = if requests == 1 { "" } else { "s" };
    format!(
        "pending: {requests} request{plural}{}, {} of written content",
        oldest.unwrap_or_default(),
        BinaryBytes(bytes)
    )
}

fn outage_line(status: &MountStatus) -> Option<String> {
    let effect = if status.login_refused {
        "the server refuses this mount's login, so operations fail"
    } else if status.serving_stale {
        "cached data is readable but may be stale, and other operations wait"
    } else if status.client.offline_ms.is_some() {
        "operations wait for the server, even on cached files"
    } else {
        return None;
    };
    Some(format!(
        "OFFLINE for {:.0} s: {effect}",
        seconds(status.client.offline_ms.unwrap_or(status.client.last_heard_ms))
    ))
}

fn full_line(mountpoint: &Path) -> Option<String> {
    let (sender, answer) = std::sync::mpsc::channel();
    let mountpoint = mountpoint.to_owned();
    std::thread::Builder::new().spawn(move || sender.send(rustix::fs::statvfs(&mountpoint)).is_ok()).ok()?;
    let space = answer.recv_timeout(SPACE_TIMEOUT).ok()?.ok()?;
    let [total, free] = [space.f_blocks, space.f_bavail].map(|blocks| blocks.saturating_mul(space.f_frsize));
    if is_full(total, free) {
        let [total, free] = [total, free].map(BinaryBytes);
        return Some(format!("your quota or the server's disk is full: {free} of {total} are free"));
    }
    (space.f_files > 0 && space.f_favail == 0).then(|| format!("your quota of {} files is full", space.f_files))
}

fn full_share_line(ShareSpace { path, owner, usage, .. }: &ShareSpace) -> Option<String> {
    let lack = if is_full(usage.total.bytes, usage.free.bytes) {
        format!("{} of {} are free", BinaryBytes(usage.free.bytes), BinaryBytes(usage.total.bytes))
    } else if usage.free.inodes == 0 {
        format!("it can hold only {} files", usage.total.inodes)
    } else {
        return None;
    };
    Some(format!(
        "share {path}, which {owner} owns, is full: {lack}; delete files, or let its owner raise `kfs share --limit`"
    ))
}

fn is_full(total_bytes: u64, free_bytes: u64) -> bool {
    free_bytes < FULL_BYTES.min(total_bytes / 100)
}

fn detail_lines(status: &MountStatus) -> Vec<String> {
    let mut lines = vec![format!("last heard from the server {:.1} s ago", seconds(status.client.last_heard_ms))];
    if let Some(JournalStatus { path, bytes, max_bytes, entries, .. }) = &status.client.journal {
        let [bytes, max_bytes] = [*bytes, *max_bytes].map(BinaryBytes);
        lines.push(format!("journal: {entries} requests, {bytes} of {max_bytes}, in {}", path.display()));
    } else {
        lines.push("no journal: close() waits for the server".to_owned());
    }
    if let Some(DiskCacheStatus { dir, bytes, max_bytes, hits, misses, .. }) = &status.disk_cache {
        let [bytes, max_bytes] = [*bytes, *max_bytes].map(BinaryBytes);
        let reads = hits + misses;
        lines.push(format!("disk cache: {bytes} of {max_bytes}, in {}; had {hits} of {reads} pieces", dir.display()));
    }
    for share in &status.shares {
        let [path, access] = [&share.path, &share.access].map(shown);
        lines.push(format!("share {path} ({access}): {} pending requests", share.client.unanswered));
    }
    lines.extend(status.used_by.iter().map(|user| format!("used by {user}")));
    lines.extend(speed_lines(status));
    lines
}

fn speed_lines(status: &MountStatus) -> Vec<String> {
    let Some(speed) = &status.speed else { return Vec::new() };
    let mut lines = Vec::from(speed.lines(status.bwlimit));
    let MemoryCacheStatus { hits, misses, max_bytes } = status.memory_cache;
    let reads = hits + misses;
    let size = BinaryBytes(max_bytes as u64);
    let percent = (100 * hits).checked_div(reads).map(|percent| format!(" ({percent}%)")).unwrap_or_default();
    lines.push(format!("memory cache: hit in {hits} of {reads} reads{percent}; holds up to {size}"));
    lines
}

/// An idle share notices an outage later than the mount, so it must have heard from the server since that began.
fn is_share_online(status: &MountStatus, share: &ClientStatus) -> bool {
    share.offline_ms.is_none()
        && !status.login_refused
        && status.client.offline_ms.is_none_or(|offline_ms| share.last_heard_ms < offline_ms)
}

fn conflict_lines(Conflicts { listed, unlisted }: &Conflicts) -> Vec<String> {
    let count = listed.len() + unlisted;
    if count == 0 {
        return Vec::new();
    }
    let mut lines = vec![format!("conflicts: {count}; these changes were not applied")];
    lines.extend((*unlisted > 0).then(|| format!("  {unlisted} are not shown here")));
    lines.extend(
        listed
            .iter()
            .map(|ListedConflict { time, what }| format!("  {}  {what}", format_utc(Time { secs: *time, nanos: 0 }))),
    );
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;
    use serde_json::json;

    #[test]
    fn a_healthy_mount_has_one_line_and_another_starts_with_advice() {
        let text = |status: MountStatus| {
            let place = Some("/proc".into());
            Summary {
                title: "mount".to_owned(),
                status,
                share_space: Vec::new(),
                place,
                is_served: true,
                replaced: Vec::new(),
            }
            .text(false)
        };
        assert_eq!(text(MountStatus::default()), "mount: online, nothing pending");
        let refused = text(MountStatus { login_refused: true, ..MountStatus::default() });
        assert!(refused.starts_with("Run `kfs login`") && refused.contains("mount: OFFLINE"), "{refused}");
    }

    #[test]
    fn a_share_that_was_silent_during_the_mounts_outage_is_offline() {
        let is_online = |mount_offline_ms: Option<u64>, share_heard_ms: u64| {
            let share = ClientStatus { last_heard_ms: share_heard_ms, ..Default::default() };
            let status = MountStatus::deserialize(json!({ "client": { "offline_ms": mount_offline_ms } })).unwrap();
            is_share_online(&status, &share)
        };
        assert!(is_online(None, 9000));
        assert!(!is_online(Some(5000), 9000));
        // Only the home's partition has failed.
        assert!(is_online(Some(5000), 100));
    }
}
