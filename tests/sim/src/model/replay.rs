//! Models conflicts: a replayed change must not overwrite other clients' changes that its mount had not seen.

use super::{Inode, Model};
use crate::history::Applied;
use proto::message::{Delete, FileKind, Op, Refusal, RenameHow, Upload, WriteAt};
use proto::{Ino, Name, Position, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// The session, client and log position of a change.
#[derive(Clone, Copy, Default)]
pub struct Author {
    at: Position,
    session: SessionId,
    client: u32,
}

impl Author {
    pub fn of(at: Position, applied: &Applied) -> Author {
        Author { at, session: applied.session, client: applied.id.client() }
    }
}

#[derive(Default)]
pub struct Authors {
    /// The author of the request being applied.
    pub now: Author,
    /// By inode, who changed its content or mode last.
    changed: BTreeMap<u64, Author>,
    /// The author of each directory entry.
    named: BTreeMap<(u64, Vec<u8>), Author>,
    /// The position of the last refused replay, per session and per client.
    refused: (BTreeMap<SessionId, Position>, BTreeMap<u32, Position>),
    /// Inode numbers that a client used in a lost epoch and that now belong to other inodes.
    taken: BTreeSet<(u32, Ino)>,
}

impl Authors {
    /// Records a change of an inode. A replayed append keeps the author of another session's newer change.
    pub fn change(&mut self, ino: u64, seen: Option<Position>) {
        let is_others = |before: &&Author| {
            seen.is_some_and(|seen| self.is_since(before, seen)) && before.session != self.now.session
        };
        let whose = self.changed.get(&ino).filter(is_others).copied().unwrap_or(self.now);
        self.changed.insert(ino, Author { at: self.now.at, ..whose });
    }

    fn is_since(&self, author: &Author, seen: Position) -> bool {
        self.is_after(author.at, seen)
    }

    fn is_after(&self, at: Position, seen: Position) -> bool {
        if self.now.at.epoch == seen.epoch { at > seen } else { at.epoch > seen.epoch }
    }

    pub fn name(&mut self, dir: u64, name: &[u8]) {
        self.named.insert((dir, name.to_vec()), self.now);
    }
}

impl Model {
    /// Whether a change from a lost epoch was correctly refused because its inode number now belongs to another inode.
    pub fn check_inode_collision(&mut self, applied: &Applied) -> Result<bool, String> {
        let Author { at, client, .. } = self.authors.now;
        if applied.seen.is_none_or(|seen| seen.epoch == at.epoch) {
            return Ok(false);
        }
        let named = match &applied.op {
            Op::Upload(Upload::Create { dir, new, .. }) => {
                // An unlinked inode may have been freed.
                let is_there = |inode: &Inode| inode.nlink > 0 || applied.result.is_err();
                let taken = new.ino.filter(|ino| self.inodes.get(&ino.0).is_some_and(is_there));
                self.authors.taken.extend(taken.map(|ino| (client, ino)));
                [*dir, taken.unwrap_or(*dir)]
            }
            Op::Upload(Upload::Link { ino, dir, .. }) => [*ino, *dir],
            Op::Upload(Upload::Rename { from_dir, to_dir, .. }) => [*from_dir, *to_dir],
            Op::Upload(Upload::Clone { from, to, .. }) => [from.ino, *to],
            Op::Delete(Delete::Unlink { dir: ino, .. } | Delete::Rmdir { dir: ino, .. })
            | Op::Upload(
                Upload::Write { ino, .. }
                | Upload::Setattr { ino, .. }
                | Upload::SetXattr { ino, .. }
                | Upload::RemoveXattr { ino, .. }
                | Upload::Fallocate { ino, .. },
            ) => [*ino; 2],
            _ => return Ok(false),
        };
        let is_taken = named.iter().any(|ino| self.authors.taken.contains(&(client, *ino)));
        // A write that cannot be replayed blocks the later changes to its file.
        if let Op::Upload(Upload::Write { ino, .. }) = applied.op
            && matches!(applied.result, Err(Refusal::ForeignChunk | Refusal::QuotaExceeded | Refusal::NoSpace))
        {
            self.authors.taken.insert((client, ino));
        }
        match is_taken {
            true if applied.result.is_ok() => Err("entered again, it has changed another inode of that number".into()),
            is_taken => Ok(is_taken),
        }
    }

    /// Whether a replay was correctly refused because of another client's newer change or an earlier refusal.
    pub fn check_replay_conflict(&mut self, applied: &Applied) -> Result<bool, String> {
        let now = self.authors.now;
        let is_for_that = matches!(applied.result, Err(Refusal::Overtaken | Refusal::NotWithoutEarlier));
        let Some(seen) = applied.seen else {
            return if is_for_that { Err("refused as if it had been entered again".into()) } else { Ok(false) };
        };
        let authors: Vec<Author> = match &applied.op {
            Op::Upload(
                Upload::Write { ino, at: WriteAt::Offsets, .. }
                | Upload::Setattr { ino, .. }
                | Upload::Fallocate { ino, .. }
                | Upload::Clone { to: ino, .. },
            ) => self.authors.changed.get(&ino.0).copied().filter(|_| !self.is_dir(ino.0)).into_iter().collect(),
            Op::Upload(Upload::Rename { from_dir, from, to_dir, to, .. }) => {
                self.authors_of(*from_dir, from).chain(self.authors_of(*to_dir, to)).collect()
            }
            Op::Delete(Delete::Unlink { dir, name }) => self.authors_of(*dir, name).collect(),
            _ => Vec::new(),
        };
        // The model does not check whether the source changed within the cloned range.
        let source = match &applied.op {
            Op::Upload(Upload::Clone { from, .. }) => self.authors.changed.get(&from.ino.0),
            _ => None,
        };
        let since = |author: &&Author| self.authors.is_since(author, seen);
        let is_unlink = matches!(applied.op, Op::Delete(Delete::Unlink { .. }));
        // For a rename that replaces a file: the position at which the source got its name.
        let replaces = match &applied.op {
            Op::Upload(Upload::Rename { from_dir, from, to_dir, to, how: RenameHow::Replace })
                if self.named(*to_dir, to.as_bytes()).is_some() && self.named(*from_dir, from.as_bytes()).is_some() =>
            {
                Some(self.authors.named.get(&(from_dir.0, from.as_bytes().to_vec())).copied().unwrap_or_default().at)
            }
            _ => None,
        };
        let refused = &self.authors.refused;
        let is_behind = |at: Option<&Position>| at.is_some_and(|at| self.authors.is_after(*at, seen));
        let depends =
            |at: Option<&Position>| is_behind(at) && (is_unlink || replaces.is_some_and(|named| Some(&named) < at));
        match &applied.result {
            Err(Refusal::Overtaken)
                if !authors.iter().chain(source).filter(since).any(|author| author.session != now.session) =>
            {
                return Err("refused, though nobody else has changed that since".into());
            }
            Err(Refusal::NotWithoutEarlier) if !depends(refused.1.get(&now.client)) => {
                return Err("refused, though nothing before it was".into());
            }
            Ok(_) if authors.iter().filter(since).any(|author| author.client != now.client) => {
                return Err("entered again, it has undone what somebody else had done since".into());
            }
            Ok(_) if depends(refused.0.get(&now.session)) => {
                return Err(
                    "entered again, it has removed or replaced what may depend on a change that was refused".into()
                );
            }
            _ => {}
        }
        let puts = matches!(
            applied.op,
            Op::Upload(
                Upload::Create { .. }
                    | Upload::Link { .. }
                    | Upload::Rename { .. }
                    | Upload::Write { .. }
                    | Upload::Clone { .. }
            )
        );
        let is_unlinked =
            applied.result == Err(Refusal::Stale) && matches!(applied.op, Op::Upload(Upload::Write { .. }));
        if applied.result.is_err() && puts && !is_unlinked {
            self.authors.refused.0.insert(now.session, now.at);
            self.authors.refused.1.insert(now.client, now.at);
        }
        Ok(is_for_that)
    }

    /// The authors of the named file's last change and of its directory entry.
    fn authors_of(&self, dir: Ino, name: &Name) -> impl Iterator<Item = Author> + use<> {
        let found = self.named(dir, name.as_bytes()).filter(|ino| self.inodes[ino].kind != FileKind::Dir);
        let authors = found.map(|ino| {
            let named = self.authors.named.get(&(dir.0, name.as_bytes().to_vec()));
            [self.authors.changed.get(&ino).copied(), named.copied()]
        });
        authors.into_iter().flatten().flatten()
    }
}
