//! Serves the checks that precede the move of a tree into a share.
//!
//! A mount opens files without a request, so the server has to ask it which ones programs are writing.

use super::relocate::is_within;
use crate::history;
use crate::rows::Transaction;
use crate::sessions::Sessions;
use proto::message::{Preflight, PreflightResponse, Refusal};
use proto::{Ino, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Each session's last search for files that are being written. The next call drops the searches of ended sessions.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Preflights(BTreeMap<SessionId, Search>);

#[derive(Clone, Serialize, Deserialize)]
struct Search {
    dir: Ino,
    round: u64,
    files: BTreeSet<Ino>,
}

impl Preflights {
    pub fn serve(
        &mut self,
        txn: &mut Transaction,
        sessions: &mut Sessions,
        call: &Preflight,
    ) -> Result<PreflightResponse, Refusal> {
        self.0.retain(|id, _| sessions.live().contains_key(id));
        match call {
            // Refuse in a share: shares do not nest, and members need not report their open files to the owner.
            _ if txn.ctx.namespace.is_share() => Err(Refusal::Invalid),
            Preflight::Measure { inodes, .. } | Preflight::Writing(inodes) if inodes.len() > Preflight::MAX_INODES => {
                Err(Refusal::TooLarge)
            }
            Preflight::Measure { inodes, from } => {
                Ok(PreflightResponse::Cost(history::deletion_cost(txn, inodes, *from)))
            }
            Preflight::AskWriters { dir, round } => {
                txn.dir(*dir)?;
                self.request_reports(txn, sessions, *dir, *round);
                Ok(PreflightResponse::Done)
            }
            Preflight::Writing(files) => {
                self.record(txn, files);
                Ok(PreflightResponse::Done)
            }
            Preflight::Writers => {
                let search = self.0.get(&txn.ctx.by).ok_or(Refusal::Conflict)?;
                Ok(PreflightResponse::Writers(search.files.iter().copied().collect()))
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn request_reports(&mut self, txn: &mut Transaction, sessions: &mut Sessions, dir: Ino, round: u64) {
        let (requester, question) = (txn.ctx.by, Preflight::question(txn.ctx.namespace));
        // Holds the reply until the invalidations are confirmed.
        txn.results.reads.push(question);
        // A resent request must not restart the search, which would discard the files reported so far.
        if self.0.get(&requester).is_some_and(|search| (search.dir, search.round) == (dir, round)) {
            return;
        }
        self.0.insert(requester, Search { dir, round, files: BTreeSet::new() });
        let others = sessions.live().iter().filter(|(id, session)| {
            **id != requester
                && session.namespace == dir.namespace()
                && (session.may_have_any_open || !session.opened.is_empty())
        });
        for id in Vec::from_iter(others.map(|(id, _)| *id)) {
            sessions.invalidate(txn, id, vec![question], BTreeSet::from([question]));
        }
    }

    fn record(&mut self, txn: &mut Transaction, files: &[Ino]) {
        let namespace = txn.ctx.namespace;
        for search in self.0.values_mut().filter(|search| search.dir.namespace() == namespace) {
            for &ino in files {
                if search.files.len() < Preflight::MAX_INODES
                    && let Ok(file) = txn.inode(ino)
                    && file.attr.nlink > 0
                    && file.attr.parent.is_none_or(|parent| is_within(txn, parent, search.dir))
                {
                    search.files.insert(ino);
                }
            }
        }
    }
}
