//! Lists the servers and their progress, for `kfs-server status`.
//!
//! The active server reports every server's last heartbeat, and Kafka reports the end offsets. Standbys are not
//! queried.

use super::{Admin, AdminError};
use crate::state::health::explain;
use kfs_machine::{AccountRecord, Conditions, Problem};
use proto::ServerId;
use proto::log::{Log, Topic};
use proto::message::{self, Activity, AdminOutcome, Progress, ServerInfo, ServerRecord};
use serde::Serialize;
use std::collections::BTreeMap;

/// A server without a heartbeat for this long counts as down. It exceeds the idle heartbeat interval.
const DOWN_AFTER_MS: i64 = 15_000;

/// The output of `kfs-server status`, as text or JSON.
#[derive(Clone, Debug, Serialize)]
pub struct Status {
    /// The cluster's state machine version.
    pub version: u32,
    pub servers: Vec<ServerStatus>,
    pub partitions: Vec<PartitionStatus>,
}

/// The offsets that Kafka holds of one request partition.
#[derive(Clone, Debug, Serialize)]
pub struct PartitionStatus {
    pub partition: u32,
    /// The first offset that has not been trimmed. `end` is the offset that the next record gets.
    pub first: u64,
    pub end: u64,
}

#[derive(Clone, Debug, Serialize)]
pub struct ServerStatus {
    pub server: String,
    pub role: Role,
    /// The newest state machine version that the server can run.
    pub supports: u32,
    /// The time since the server's last heartbeat, by the broker's clock.
    pub silent_ms: u64,
    /// The time since the server's checkpoints last advanced.
    pub checkpoint_age_ms: u64,
    /// Records that the server has not applied, over all partitions.
    pub lag: u64,
    /// Records since the server's last checkpoints, which it would replay after a crash.
    pub unsaved: u64,
    pub state: Agreement,
    pub partitions: Vec<PartitionProgress>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Answering,
    Quiet,
    /// The server is registered, but has stopped or sent no recent heartbeat.
    Down,
}

/// Whether a server's state matches the active server's. No variant means "differs", because such a server stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Agreement {
    /// This is the active server, with which the others are compared.
    Reference,
    /// All state hashes that were compared have matched.
    Same,
    /// Not compared yet.
    Unknown,
}

#[derive(Clone, Debug, Serialize)]
pub struct PartitionProgress {
    pub partition: u32,
    pub applied: u64,
    pub answered: u64,
    pub checkpointed: u64,
    /// The offset up to which the server has stored the topic `chunks`.
    pub ingested: u64,
    pub lag: u64,
    pub hash_at: u64,
    pub hash: String,
    /// The last offset at which the state hash matched the active server's.
    pub agreed: u64,
    /// The partition's sessions, locks and reservations, as of the server's last heartbeat.
    #[serde(flatten)]
    pub activity: Activity,
}

/// A problem that a server reported in its last heartbeat.
#[derive(Debug, Serialize)]
pub(crate) struct ServerWarning {
    pub server: String,
    pub message: String,
    pub fix: &'static str,
    /// `doctor` fails for it.
    #[serde(skip)]
    pub is_severe: bool,
}

impl Admin {
    /// Lists the registered servers. Blocks while Kafka reports each partition's offsets.
    pub async fn status(&mut self, log: &dyn Log) -> Result<Status, AdminError> {
        let tried = "list the servers";
        let AdminOutcome::Servers { servers, now_ms, version } = self.query(tried, message::Admin::Servers).await?
        else {
            return Err(AdminError::WrongAnswer { tried: tried.into() });
        };
        let mut partitions = Vec::new();
        for partition in 0..self.cluster.layout().request_partitions() {
            let (first, end) = log.bounds(Topic::Requests, partition)?;
            partitions.push(PartitionStatus { partition, first, end });
        }
        let ends: BTreeMap<u32, u64> = partitions.iter().map(|of| (of.partition, of.end)).collect();
        let servers = servers.into_iter().map(|info| server_status(info, now_ms, &ends)).collect();
        Ok(Status { version, servers, partitions })
    }

    pub(crate) async fn status_with_warnings(
        &mut self,
        log: &dyn Log,
    ) -> Result<(Status, Vec<ServerWarning>), AdminError> {
        let (status, mut warnings) = (self.status(log).await?, Vec::new());
        if status.version < kfs_machine::MIN_SERVED_VERSION {
            // The list of servers shows which of them need the upgrade.
            return Ok((status, warnings));
        }
        let record = AccountRecord::Conditions { replies_partition: self.replies_partition, report: None };
        for (server, condition) in self.repeat(0, &record, false, Some::<Conditions>).await? {
            for problem in condition.problems() {
                let (description, fix) = explain(problem);
                let is_severe = matches!(problem, Problem::Damaged | Problem::DiskHangs | Problem::OtherKey);
                let message = format!("server {server} {description}");
                warnings.push(ServerWarning { server: server.to_string(), message, fix, is_severe });
            }
            let server = server.to_string();
            let is_active = status.servers.iter().any(|it| it.server == server && it.role == Role::Answering);
            if is_active && condition.has(Problem::Damaged) {
                for file in self.damaged_files().await? {
                    let fix = "write it again from a backup, or delete it";
                    warnings.push(ServerWarning {
                        server: server.clone(),
                        message: file.to_string(),
                        fix,
                        is_severe: true,
                    });
                }
            }
        }
        Ok((status, warnings))
    }

    /// Deregisters a server, so that the log is no longer retained for it. Returns `false` if it was not registered.
    pub async fn deregister(&mut self, server: ServerId) -> Result<bool, AdminError> {
        let tried = "list the servers";
        let AdminOutcome::Servers { servers, .. } = self.query(tried, message::Admin::Servers).await? else {
            return Err(AdminError::WrongAnswer { tried: tried.into() });
        };
        if !servers.iter().any(|info| info.server == server) {
            return Ok(false);
        }
        self.own.append(0, ServerRecord::Deregister { server }).appended.await?;
        Ok(true)
    }
}

fn server_status(info: ServerInfo, now_ms: i64, ends: &BTreeMap<u32, u64>) -> ServerStatus {
    let silent_ms = now_ms.saturating_sub(info.heard_ms).max(0);
    let role = match info.answers {
        _ if info.ended || silent_ms > DOWN_AFTER_MS => Role::Down,
        true => Role::Answering,
        false => Role::Quiet,
    };
    let progressed = |progress: Progress| PartitionProgress {
        partition: progress.partition,
        applied: progress.applied,
        answered: progress.answered,
        checkpointed: progress.checkpointed,
        ingested: progress.ingested,
        lag: ends.get(&progress.partition).map_or(0, |end| end.saturating_sub(progress.applied)),
        hash_at: progress.hash_at,
        hash: blake3::Hash::from_bytes(progress.hash).to_hex()[..16].to_owned(),
        agreed: progress.agreed,
        activity: progress.activity,
    };
    let partitions: Vec<PartitionProgress> = info.partitions.into_iter().map(progressed).collect();
    let state = match role {
        Role::Answering => Agreement::Reference,
        _ if partitions.iter().any(|of| of.agreed > 0) => Agreement::Same,
        _ => Agreement::Unknown,
    };
    ServerStatus {
        server: info.server.to_string(),
        role,
        supports: info.supports,
        silent_ms: silent_ms as u64,
        checkpoint_age_ms: now_ms.saturating_sub(info.progressed_ms).max(0) as u64,
        lag: partitions.iter().map(|of| of.lag).sum(),
        unsaved: partitions.iter().map(|of| of.applied.saturating_sub(of.checkpointed)).sum(),
        state,
        partitions,
    }
}

impl ServerStatus {
    /// Combines the state hashes of all partitions. Two servers' results match only if they hashed at the same offsets.
    fn hash(&self) -> String {
        let mut all = blake3::Hasher::new();
        for of in self.partitions.iter().filter(|of| of.hash_at > 0) {
            all.update(&of.partition.to_le_bytes()).update(&of.hash_at.to_le_bytes()).update(of.hash.as_bytes());
        }
        all.finalize().to_hex()[..16].to_owned()
    }
}

/// Formats the status as tables.
impl std::fmt::Display for Status {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        writeln!(
            f,
            "{:<32}  {:<9}  {:>9}  {:>9}  {:>9}  {:>11}  {:<9}  {:>7}",
            "SERVER", "ROLE", "HEARD", "BEHIND", "UNSAVED", "CHECKPOINT", "STATE", "VERSION"
        )?;
        for server in &self.servers {
            let role = match server.role {
                Role::Answering => "answering",
                Role::Quiet => "quiet",
                Role::Down => "down",
            };
            let state = match server.state {
                Agreement::Reference => "reference",
                Agreement::Same => "same",
                Agreement::Unknown => "unknown",
            };
            writeln!(
                f,
                "{:<32}  {role:<9}  {:>9}  {:>9}  {:>9}  {:>11}  {state:<9}  {:>4}/{:<2}",
                server.server,
                ago(server.silent_ms),
                server.lag,
                server.unsaved,
                ago(server.checkpoint_age_ms),
                self.version,
                server.supports,
            )?;
        }
        writeln!(f, "\n{:<32}  {:>12}  {:>12}  HASH", "SERVER", "APPLIED", "HASHED")?;
        for server in &self.servers {
            let applied: u64 = server.partitions.iter().map(|of| of.applied).sum();
            let hashed: u64 = server.partitions.iter().map(|of| of.hash_at).sum();
            let hash = if hashed == 0 { "-".to_owned() } else { server.hash() };
            writeln!(f, "{:<32}  {applied:>12}  {hashed:>12}  {hash}", server.server)?;
        }
        // All servers report the same activity unless they lag, so show the active server's.
        let active = self.servers.iter().find(|server| server.role == Role::Answering);
        let partitions = active.map_or(&[][..], |server| &server.partitions);
        let mut busy = partitions.iter().filter(|of| of.activity != Activity::default()).peekable();
        if busy.peek().is_some() {
            writeln!(
                f,
                "\n{:<9}  {:>9}  {:>9}  {:>9}  {:>17}",
                "PARTITION", "SESSIONS", "LOCKS", "WAITING", "RESERVED BYTES"
            )?;
        }
        for PartitionProgress { partition, activity, .. } in busy {
            let Activity { sessions, locks, waiting, reserved_bytes } = activity;
            writeln!(f, "{partition:<9}  {sessions:>9}  {locks:>9}  {waiting:>9}  {reserved_bytes:>17}")?;
        }
        let (first, end): (u64, u64) =
            self.partitions.iter().fold((0, 0), |sum, of| (sum.0 + of.first, sum.1 + of.end));
        write!(f, "the log has {} records, {first} were trimmed", end - first)
    }
}

fn ago(ms: u64) -> String {
    match ms / 1000 {
        s @ 0..120 => format!("{s} s ago"),
        s @ 120..7200 => format!("{} min ago", s / 60),
        s => format!("{} h ago", s / 3600),
    }
}
