//! A client's state, for `kfs status`.

use proto::message::{Delete, LockOp, Op, Upload};
use proto::{Ino, Name};
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

/// A client at one moment.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientStatus {
    pub user: String,
    pub brokers: String,
    pub prefix: String,
    pub namespace: u32,
    pub session: Option<String>,
    pub online: bool,
    /// How long the server has been silent, if the client is offline.
    pub offline_ms: Option<u64>,
    /// The time since the last reply or notification.
    pub last_heard_ms: u64,
    /// Requests that are queued or in flight.
    pub unanswered: usize,
    /// The age of the oldest request that is queued or in flight.
    pub oldest_unanswered_ms: Option<u64>,
    /// Uploaded content that no acknowledged request references yet.
    pub upload_bytes: u64,
    /// Content that was requested and has not arrived.
    pub download_bytes: u64,
    pub promises: usize,
    pub open_inodes: usize,
    pub journal: Option<JournalStatus>,
    /// The latest fault of the log or the session.
    pub last_trouble: Option<LastFault>,
    pub counters: Counters,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct JournalStatus {
    pub path: PathBuf,
    pub bytes: u64,
    pub max_bytes: u64,
    /// Requests that a restart would send again.
    pub entries: usize,
    /// Why nothing is journaled, if so.
    pub broken: Option<String>,
}

/// The latest fault of the log or the session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastFault {
    pub what: String,
    /// The time since the fault last occurred.
    pub ago_ms: u64,
}

/// Counts since the client was made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counters {
    /// Callers' requests, without renewals, confirmations and resends.
    pub requests: u64,
    /// The round trips that callers have waited for, including locks and downloads. Joining a prefetch is not counted.
    pub waits: u64,
    /// Download requests, of up to 64 chunks each, without resends.
    pub reads: u64,
    /// Records of requests, of up to 64 each, in which at least one was not sent before.
    pub records_sent: u64,
    /// Records that held only resent requests.
    pub records_resent: u64,
    pub answers: u64,
    pub pushes: u64,
    /// Records that named this session and did not authenticate, or were not understood.
    pub quarantined: u64,
    pub sessions: u64,
    pub chunks_uploaded: u64,
    pub chunks_downloaded: u64,
}

/// A change that the server has not acknowledged.
#[derive(Clone, Debug)]
pub struct PendingChange {
    pub op: Op,
    /// Whether the journal has the change, so that the next mount would replay it.
    pub is_kept: bool,
}

/// An inode in words: by its path, if that is known.
pub fn describe_inode(ino: Ino, path_of: impl Fn(Ino) -> Option<PathBuf>) -> String {
    path_of(ino).map_or_else(|| format!("inode {}", ino.0), |path| format!("{path:?}"))
}

/// Describes a request for the user. `path_of` returns an inode's path, if that is known.
pub fn describe(op: &Op, path_of: impl Fn(Ino) -> Option<PathBuf>) -> String {
    let inode = |ino: &Ino| describe_inode(*ino, &path_of);
    let named = |dir: &Ino, name: &Name| match path_of(*dir) {
        Some(path) => format!("{:?}", path.join(OsStr::from_bytes(name.as_bytes()))),
        None => format!("{name:?} in directory {}", dir.0),
    };
    match op {
        Op::View(_) => "read metadata".to_owned(),
        Op::Upload(Upload::Create { dir, name, .. }) => format!("create {}", named(dir, name)),
        Op::Upload(Upload::Link { dir, name, .. }) => format!("link {}", named(dir, name)),
        Op::Upload(Upload::Rename { from_dir, from, to_dir, to, .. }) => {
            format!("rename {} to {}", named(from_dir, from), named(to_dir, to))
        }
        Op::Upload(Upload::Setattr { ino, .. }) => format!("change attributes of {}", inode(ino)),
        Op::Upload(Upload::Write { ino, pieces, .. }) => {
            let bytes: u64 = pieces.iter().map(|piece| u64::from(piece.len)).sum();
            format!("write {bytes} bytes to {}", inode(ino))
        }
        Op::Upload(Upload::SetXattr { ino, .. }) => format!("set an attribute of {}", inode(ino)),
        Op::Upload(Upload::RemoveXattr { ino, .. }) => format!("remove an attribute of {}", inode(ino)),
        Op::Upload(Upload::SetAcl { ino, .. }) => format!("set an access control list of {}", inode(ino)),
        Op::Upload(Upload::Merge { ino, .. }) => format!("merge small extents of inode {}", ino.0),
        Op::Upload(Upload::Accessed { inodes }) => format!("update access times of {} inodes", inodes.len()),
        Op::Upload(Upload::Fallocate { ino, len, .. }) => format!("allocate or clear {len} bytes of {}", inode(ino)),
        Op::Upload(Upload::Clone { from, to, .. }) => {
            format!("copy {} bytes of {} to {}", from.len, inode(&from.ino), inode(to))
        }
        Op::Delete(Delete::Unlink { dir, name }) => format!("remove {}", named(dir, name)),
        Op::Delete(Delete::Rmdir { dir, name }) => format!("remove directory {}", named(dir, name)),
        Op::Lock(LockOp::Lock { ino, .. }) => format!("lock {}", inode(ino)),
        Op::Lock(LockOp::Unlock { ino, .. }) => format!("unlock {}", inode(ino)),
        Op::Lock(LockOp::Test { ino, .. }) => format!("query the locks of {}", inode(ino)),
        Op::Session(_) => "update the session".to_owned(),
    }
}
