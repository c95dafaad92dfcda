//! Frees uploads that no write will reference, before their usual expiry after 24 hours. All of its state is in rows.
//!
//! Two kinds of chunks can go without risk to an acknowledged or journaled write:
//!
//! * Those of a write that was refused for lack of quota or space while its caller waited. The refusal is final.
//! * Those of a transfer: a session of `kfs put` or `kfs sync`. It has no journal, acknowledges nothing early, and
//!   still has the source. Only servers know what was uploaded, so the active server names these chunks in a record.
//!
//! A write that names a freed chunk is refused, so no file ever lacks content.

use super::command::ClientRequest;
use super::effect::Effect;
use super::features::Feature;
use super::history;
use super::kv::Kv;
use super::notice::Notice;
use super::rows::{Key, Rows, Transaction, decode, freed_key, is_referenced, table};
use super::sessions::Sessions;
use proto::chunk::ChunkName;
use proto::log::Topic;
use proto::message::{FileKind, Op, Outcome, Refusal, Source, Upload};
use proto::{NamespaceId, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The row that marks a session as belonging to `kfs put` or `kfs sync`.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Transfer {
    /// Identifies the session's user.
    pub home: NamespaceId,
    namespace: NamespaceId,
}

impl Transfer {
    pub fn of(kv: &mut dyn Kv, session: SessionId) -> Option<Transfer> {
        kv.get(&key(session)).map(|row| decode(&row))
    }

    /// Whether one of the session's chunks is neither referenced nor freed.
    pub fn is_unused(self, kv: &mut dyn Kv, chunk: &ChunkName) -> bool {
        is_unused(kv, self.namespace, chunk)
    }
}

/// Recognises transfers by their temporary files, and frees the chunks of a refused write.
pub fn track(
    txn: &mut Transaction,
    sessions: &Sessions,
    request: &ClientRequest,
    op: &Op,
    result: &Result<Outcome, Refusal>,
) {
    let Op::Upload(upload) = op else { return };
    if !txn.ctx.has(Feature::AbandonedUploads) {
        return;
    }
    let (id, namespace) = (txn.ctx.by, txn.ctx.namespace);
    // Exactly the clients with a journal accept delegations. A mount without a journal still reserves quota.
    let has_journal = sessions.live().get(&id).is_none_or(|session| session.delegations.is_supported);
    let is_awaited = !request.local && request.seen.is_none() && request.then.is_empty();
    match (upload, result) {
        (Upload::Create { name, new, .. }, Ok(Outcome::Entry(attr)))
            if is_awaited
                && !has_journal
                && !new.reserved
                && new.kind == FileKind::File
                && history::is_upload_name(name) =>
        {
            history::begin_partial(txn, attr.ino);
            txn.rows.put(&key(id), &Transfer { home: sessions.caller(id).home, namespace });
        }
        (Upload::Write { reserved: true, .. }, _) if !has_journal => forget(&mut txn.rows, id),
        (Upload::Write { pieces, reserved: false, .. }, Err(Refusal::QuotaExceeded | Refusal::NoSpace))
            if is_awaited =>
        {
            let chunks = pieces.iter().filter_map(|piece| match piece.source {
                Source::Chunk(name) => Some(name),
                Source::Inline { .. } => None,
            });
            free_unused(txn, id, namespace, chunks.collect());
        }
        _ => {}
    }
}

/// Frees those of a transfer's chunks that are still unused.
pub fn discard(txn: &mut Transaction, session: SessionId, chunks: Vec<ChunkName>) {
    if let Some(transfer) = Transfer::of(txn.rows.kv(), session) {
        free_unused(txn, session, transfer.namespace, chunks.into_iter().collect());
    }
}

pub fn forget(rows: &mut Rows, session: SessionId) {
    if rows.get_bytes(&key(session)).is_some() {
        rows.delete(&key(session));
    }
}

fn free_unused(txn: &mut Transaction, session: SessionId, namespace: NamespaceId, chunks: BTreeSet<ChunkName>) {
    for name in chunks {
        let is_own = (name.topic, name.partition, name.session) == (Topic::Chunks, txn.ctx.at.partition, session);
        if is_own && is_unused(txn.rows.kv(), namespace, &name) {
            txn.results.freed.push(name);
            txn.results.effects.push(Effect::Unreferenced { name });
            txn.results.notices.push(Notice::Discarded(name));
        }
    }
}

fn is_unused(kv: &mut dyn Kv, namespace: NamespaceId, chunk: &ChunkName) -> bool {
    !is_referenced(kv, namespace, chunk) && kv.get(&freed_key(chunk)).is_none()
}

fn key(session: SessionId) -> Vec<u8> {
    Key::new(table::TRANSFER).bytes(&session.0).done()
}
