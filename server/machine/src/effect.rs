//! Effects: the actions that the server must carry out after applying a record.
//!
//! The machine only describes them; the server encrypts, sends and stores. A standby server drops the effects that are
//! addressed to clients.

use super::kv::ROW_CAPACITY_BYTES;
use bytes::Bytes;
use proto::chunk::ChunkName;
use proto::frame::Frame;
use proto::message::{AdminReply, Attr, NotificationBody, Outcome, Refusal, Reply, ServerRecord};
use proto::seal::Key;
use proto::{Epoch, NamespaceId, NotificationNo, Position, RequestNo, RunId, ServerId, SessionId};

const ITEM_BYTES: usize = 256;

/// The reason why a record takes no effect.
pub(super) enum Stop {
    Skip(&'static str),
    NotUnderstood(String),
    /// A server record belongs to a later epoch whose start is not in this log.
    NotBegun(Epoch),
    /// An epoch starts from a different state than this machine's.
    OtherState {
        epoch: Epoch,
        by: ServerId,
        from: [u8; 32],
    },
    /// An epoch starts while the log is not known to continue this state.
    Unproven {
        epoch: Epoch,
        by: ServerId,
    },
    /// Another server starts an epoch after the log has lost uploads.
    UploadsLost {
        epoch: Epoch,
        by: ServerId,
    },
}

#[derive(Clone, Debug)]
pub enum Effect {
    /// Send a reply now. `payload` is file content from the rows, or the response to a call.
    Answer {
        to: Peer,
        number: RequestNo,
        /// The hash of the request's frame, to which the reply's encryption is bound.
        request: [u8; 32],
        /// Send the reply only once a checkpoint covers this position (a `Sync` on a volatile log).
        after_checkpoint: Option<Position>,
        answer: Reply,
        payload: Bytes,
    },
    Push {
        to: Peer,
        number: NotificationNo,
        body: NotificationBody,
    },
    /// Tell a client that its session has ended, encrypted with the session's chunk key.
    SessionEnded {
        session: SessionId,
        replies_partition: u32,
        number: RequestNo,
        request: [u8; 32],
        at: Position,
    },
    Admin {
        to: RunId,
        replies_partition: u32,
        number: u64,
        request: [u8; 32],
        answer: AdminReply,
    },
    /// Whether a login attempt may proceed or is throttled.
    Decision {
        attempt: [u8; 16],
        verdict: Verdict,
    },
    /// Store this encrypted chunk in a pack file before the next checkpoint.
    Keep {
        name: ChunkName,
        content: Bytes,
    },
    /// The last reference to a chunk, history included, has gone.
    Unreferenced {
        name: ChunkName,
    },
    /// A decision of partition 0. The active server appends it to another partition, and repeats that until partition 0
    /// has applied `Landed`.
    Deliver {
        partition: u32,
        decision: Position,
        record: ServerRecord,
    },
    /// A session has opened. The server allows its downloads until `SessionOver`.
    SessionOpened {
        to: Peer,
    },
    SessionOver {
        session: SessionId,
    },
    /// A server has reported its progress, which `Machine::servers` now shows.
    Heartbeat {
        server: ServerId,
        incarnation: RunId,
        number: u64,
        answers: bool,
        ends: bool,
    },
    Deregistered {
        server: ServerId,
    },
}

/// The key and the partitions needed to send a message to a session.
#[derive(Clone, Debug)]
pub struct Peer {
    pub session: SessionId,
    pub namespace: NamespaceId,
    pub key: Key,
    pub replies_partition: u32,
    pub bulk_partition: u32,
    pub accepts_compression: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Answer,
    SlowDown { retry_ms: u64 },
}

/// The reason for skipping a frame that is not sealed with the right key.
pub const NOT_AUTHENTIC: &str = "not authentic";

/// The result of applying a record.
#[derive(Clone, Debug)]
pub struct Applied {
    /// The record's effects, including replies that refuse a request.
    pub effects: Vec<Effect>,
    /// Why the first skipped frame was skipped: it is unauthentic, malformed, foreign, outdated or a duplicate. The
    /// server counts such records, and remembers their positions and hashes.
    pub skipped: Option<&'static str>,
    /// The highest urgency among the record's frames.
    pub urgency: Urgency,
    /// The frames of earlier records that had waited for this one, and were applied after it.
    pub early: Vec<Frame>,
}

/// How soon the client needs its reply, judging by the request. This is not part of the replicated state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// Locally completed writes, sent before the reply to the previous request arrived.
    Ahead,
    /// Locally completed writes, sent after the previous reply arrived. The mount may be waiting for each reply.
    InStep,
    /// Any other request: a program may be waiting for the reply.
    #[default]
    Awaited,
}

/// An authentic record that this server cannot apply. Skipping it would let replicas diverge, so the server stops.
#[derive(Clone, Debug, thiserror::Error)]
pub enum NotApplied {
    #[error("the record at {at} is authentic but cannot be decoded ({reason}); run a newer kfs-server")]
    NotUnderstood { at: Position, reason: String },
    #[error(
        "the record at {at} belongs to epoch {}, whose start is missing: the log is not the one that this server has \
         applied, or the cluster key was replaced (see `kfs-server rekey --help`); take a snapshot of another server \
         with `kfs-server bootstrap`", .epoch.0
    )]
    NotBegun { at: Position, epoch: Epoch },
    #[error(
        "epoch {} starts at {at} from the state {} of the server {by}, but this server has the state {}: take a \
         snapshot of that server with `kfs-server bootstrap`",
        .epoch.0, short(.from), short(.here)
    )]
    OtherState { at: Position, epoch: Epoch, by: ServerId, from: [u8; 32], here: [u8; 32] },
    #[error(
        "epoch {} was started at {at} by the server {by}, and this server cannot verify the earlier log because it \
         was trimmed: take a snapshot of that server with `kfs-server bootstrap`", .epoch.0
    )]
    Unproven { at: Position, epoch: Epoch, by: ServerId },
    #[error(
        "epoch {} was started at {at} by the server {by} on a log that has lost uploads, so this server may lack \
         file content: take a snapshot of that server with `kfs-server bootstrap`", .epoch.0
    )]
    UploadsLost { at: Position, epoch: Epoch, by: ServerId },
}

impl Effect {
    /// The approximate size of the effect in memory, in bytes.
    pub fn weight(&self) -> usize {
        match self {
            Effect::Answer { answer: given, payload, .. } => ITEM_BYTES + result_weight(&given.result) + payload.len(),
            Effect::Push { body, .. } => match &body.push {
                proto::message::Notification::Invalidate(leases) => ITEM_BYTES + leases.len() * 16,
                proto::message::Notification::Accessed(inodes) => ITEM_BYTES + inodes.len() * 24,
                proto::message::Notification::Outcome { result, .. } => ITEM_BYTES + result_bytes(result) as usize,
                _ => ITEM_BYTES,
            },
            Effect::Keep { content, .. } => ITEM_BYTES + content.len(),
            _ => ITEM_BYTES,
        }
    }

    /// Adds the effect to the state hash. A chunk's name stands for its content, and keys are already part of the
    /// state.
    pub(super) fn digest(&self, hasher: &mut blake3::Hasher) {
        fn feed<T: serde::Serialize>(hasher: &mut blake3::Hasher, part: &T) {
            let mut bytes = Vec::with_capacity(ROW_CAPACITY_BYTES);
            rmp_serde::encode::write(&mut bytes, part).expect("an effect's parts have an encoding");
            hasher.update(&(bytes.len() as u32).to_le_bytes());
            hasher.update(&bytes);
        }
        match self {
            Effect::Answer { to, number, request, after_checkpoint, answer, payload } => {
                hasher.update(&[1]);
                hasher.update(blake3::hash(payload).as_bytes());
                feed(hasher, &(to.session, number, request, after_checkpoint, answer));
            }
            Effect::Push { to, number, body } => {
                hasher.update(&[2]);
                feed(hasher, &(to.session, number, body));
            }
            Effect::SessionEnded { session, replies_partition, number, request, at } => {
                hasher.update(&[3]);
                feed(hasher, &(session, replies_partition, number, request, at));
            }
            Effect::Admin { to, replies_partition, number, request, answer } => {
                hasher.update(&[4]);
                feed(hasher, &(to, replies_partition, number, request, answer));
            }
            Effect::Decision { attempt, verdict } => {
                hasher.update(&[5]);
                let retry_ms = match verdict {
                    Verdict::Answer => None,
                    Verdict::SlowDown { retry_ms } => Some(*retry_ms),
                };
                feed(hasher, &(attempt, retry_ms));
            }
            Effect::Keep { name, content: _ } => {
                hasher.update(&[6]);
                hasher.update(&name.to_bytes());
            }
            Effect::Unreferenced { name } => {
                hasher.update(&[7]);
                hasher.update(&name.to_bytes());
            }
            Effect::Deliver { partition, decision, record } => {
                hasher.update(&[8]);
                feed(hasher, &(partition, decision, record));
            }
            Effect::SessionOpened { to } => {
                hasher.update(&[9]);
                hasher.update(&to.session.0);
            }
            Effect::SessionOver { session } => {
                hasher.update(&[10]);
                hasher.update(&session.0);
            }
            Effect::Heartbeat { server, incarnation, number, answers, ends } => {
                hasher.update(&[11]);
                feed(hasher, &(server, incarnation, number, answers, ends));
            }
            Effect::Deregistered { server } => {
                hasher.update(&[12]);
                hasher.update(&server.0);
            }
        }
    }
}

/// The approximate size of a result in memory.
fn result_weight(result: &Result<Outcome, Refusal>) -> usize {
    match result {
        Ok(Outcome::Each(results)) => results.iter().map(result_weight).sum(),
        Ok(Outcome::Listing(listing)) => listing.entries.len() * ITEM_BYTES,
        Ok(Outcome::Listings { listings, .. }) => {
            listings.iter().map(|listing| (1 + listing.entries.len()) * ITEM_BYTES).sum()
        }
        Ok(Outcome::Fingerprints { fingerprints, .. }) => size_of_val(&fingerprints[..]),
        Ok(Outcome::Extents { extents, .. }) => extents.len() * ITEM_BYTES,
        result => result_bytes(result) as usize,
    }
}

/// The approximate size of a result, without listings and extents.
pub(super) fn result_bytes(result: &Result<Outcome, Refusal>) -> u64 {
    const ATTR_BYTES: u64 = 256;
    const ACL_ENTRY_BYTES: u64 = 8;
    let attr =
        |attr: &Attr| ATTR_BYTES + attr.rights.as_ref().map_or(0, |rights| ACL_ENTRY_BYTES * rights.named() as u64);
    match result {
        Ok(Outcome::Each(results)) => results.iter().map(result_bytes).sum(),
        Ok(Outcome::Entry(entry) | Outcome::Removed(entry) | Outcome::Cloned { to: entry, .. }) => attr(entry),
        Ok(Outcome::Renamed { moved, other }) => attr(moved) + other.as_deref().map_or(0, attr),
        _ => ATTR_BYTES,
    }
}

/// The first 16 hex digits of a hash, for messages.
pub fn short(hash: &[u8; 32]) -> String {
    blake3::Hash::from_bytes(*hash).to_hex()[..16].to_owned()
}
