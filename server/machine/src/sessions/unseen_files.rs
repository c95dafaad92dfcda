//! Lets a mount fill a new file without invalidating other mounts' leases on its directory.
//!
//! A directory's lease covers the attributes of its files. But a session cannot have cached attributes that no reply has
//! shown it, and every reply that shows a file reads its [`Lease::Content`].

use crate::command::ClientRequest;
use crate::features::Feature;
use crate::rows::Transaction;
use proto::message::{FileKind, Lease, Op, Outcome, Refusal, Upload};
use proto::{Ino, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// The most files tracked. Evicting a file only costs an invalidation.
const MAX_FILES: usize = 256;

/// Recently created files that only their creator has seen.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct UnseenFiles {
    creators: BTreeMap<Ino, SessionId>,
    oldest_first: VecDeque<Ino>,
}

impl UnseenFiles {
    pub fn is_empty(&self) -> bool {
        self.oldest_first.is_empty()
    }

    /// Updates the set after a request, and drops the directory's invalidation for a write to an unseen file.
    pub fn track(
        &mut self,
        txn: &mut Transaction,
        request: &ClientRequest,
        op: &Op,
        result: &Result<Outcome, Refusal>,
    ) {
        let session = txn.ctx.by;
        for lease in txn.results.reads.iter().chain(&txn.results.changes).chain(&txn.results.grants) {
            if let Lease::Content(ino) = lease
                && self.creators.get(ino).is_some_and(|creator| *creator != session)
            {
                self.creators.remove(ino);
            }
        }
        // A local change was made under the directory's delegation, so there are no other leases.
        if !txn.ctx.has(Feature::UnseenFiles) || request.local {
            return;
        }
        match (op, result) {
            (Op::Upload(Upload::Create { .. }), Ok(Outcome::Entry(attr))) if attr.kind == FileKind::File => {
                self.insert(attr.ino, session);
            }
            (Op::Upload(Upload::Write { ino, .. }), Ok(_)) if self.creators.get(ino) == Some(&session) => {
                // The reply grants the directory's lease, so it still waits for earlier invalidations.
                txn.results.reads.extend(txn.results.changes.extract_if(.., |lease| matches!(lease, Lease::Dir(_))));
            }
            _ => {}
        }
    }

    fn insert(&mut self, ino: Ino, creator: SessionId) {
        self.creators.insert(ino, creator);
        self.oldest_first.push_back(ino);
        if self.oldest_first.len() > MAX_FILES
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.creators.remove(&oldest);
        }
    }
}
