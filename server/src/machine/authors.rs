//! Records who made each change, from machine version 3.
//!
//! Each pair of user and device gets a number with its first session. A change stores that number in the rows that it
//! writes anyway. Numbers are never freed, so an author outlives the session, the device and the user.

use super::Machine;
use super::command::{Asked, Modifier};
use super::features::Feature;
use super::rows::{AuthorId, DirentRow, InodeRow, Key, Turn, Writer, encode, table};
use proto::SessionId;
use proto::login::CredentialId;
use proto::message::{Author, Op, Upload, UserName, VersionAuthors};
use std::collections::BTreeMap;

/// An author in a response: two names and their field names.
pub const MAX_AUTHOR_BYTES: usize = 2 * UserName::MAX_BYTES + 32;

/// The second byte of each key in [`table::AUTHOR`].
const LAST_ID: u8 = 0;
const BY_ID: u8 = 1;
const BY_NAME: u8 = 2;

pub type SessionAuthors = BTreeMap<SessionId, AuthorId>;

impl Machine {
    pub(super) fn register_author(&mut self, turn: &mut Turn, session: SessionId) {
        if !Feature::Authors.is_in(self.live.version) {
            return;
        }
        let device = match self.credential_of(session) {
            // Version 1 accepted device names of any length.
            Some(CredentialId::Device(name)) => Some(name[..name.floor_char_boundary(UserName::MAX_BYTES)].to_owned()),
            Some(CredentialId::Password) | None => None,
        };
        let id = turn.intern_author(&Author::new(self.live.sessions[&session].user.clone(), device));
        self.live.v3.authors.insert(session, id);
    }

    /// Covers the sessions that opened before the version was raised.
    pub(super) fn register_live_authors(&mut self, turn: &mut Turn) {
        for session in Vec::from_iter(self.live.sessions.keys().copied()) {
            self.register_author(turn, session);
        }
    }

    /// Copying a folder into a new share makes nobody the author of its files.
    pub(super) fn author_of(&self, turn: &mut Turn, session: SessionId, asked: &Asked) -> Option<AuthorId> {
        let is_copy = matches!(asked.modifier(), Some(Modifier::RelocateCopy(_))) && turn.is_in_unfinished_share();
        self.live.v3.authors.get(&session).copied().filter(|_| !is_copy)
    }
}

impl Turn<'_> {
    pub fn first_writer(&self) -> Option<Writer> {
        Some(Writer { author: self.ctx.author?, others_at: None })
    }

    /// The writer after this turn has changed the content of `old` to that of `new`.
    pub fn next_writer(&self, old: &InodeRow, new: &InodeRow) -> Option<Writer> {
        let author = self.ctx.author?;
        let others_at = match old.writer {
            _ if old.attr.size == 0 || new.attr.size == 0 => None,
            Some(writer) if writer.author == author => writer.others_at,
            _ => Some(old.attr.version),
        };
        Some(Writer { author, others_at })
    }

    /// The shared file whose content `op` changes, if someone else wrote it last.
    pub fn file_of_other_writer(&mut self, op: &Op) -> Option<InodeRow> {
        let author = self.ctx.author.filter(|_| self.ctx.namespace.is_share())?;
        let ino = match op {
            Op::Upload(Upload::Write { ino, .. } | Upload::Fallocate { ino, .. } | Upload::Clone { to: ino, .. }) => {
                ino
            }
            Op::Upload(Upload::Setattr { ino, change }) if change.size.is_some() => ino,
            _ => return None,
        };
        self.inode(*ino).ok().filter(|row| row.writer.is_some_and(|writer| writer.author != author))
    }

    /// The authors of an inode that the entries in `path` lead to.
    pub fn version_authors(&mut self, inode: &InodeRow, path: &[DirentRow]) -> VersionAuthors {
        let writer = inode.writer.map(|writer| writer.author);
        let placements = path.iter().filter(|entry| entry.begin.at > inode.attr.version && entry.named_by != writer);
        let mut authors = VersionAuthors::default();
        authors.written_by = self.author_named(writer);
        authors.others_at = inode.writer.and_then(|writer| writer.others_at);
        authors.placed_by =
            self.author_named(placements.max_by_key(|entry| entry.begin.at).and_then(|entry| entry.named_by));
        authors
    }

    pub fn author_named(&mut self, id: Option<AuthorId>) -> Option<Author> {
        self.rows.get(&key(BY_ID).u64(id?.0).done())
    }

    fn intern_author(&mut self, author: &Author) -> AuthorId {
        let (by_name, last) = (key(BY_NAME).bytes(&encode(author)).done(), key(LAST_ID).done());
        if let Some(id) = self.rows.get(&by_name) {
            return id;
        }
        let id = AuthorId(self.rows.get::<AuthorId>(&last).map_or(1, |last| last.0 + 1));
        self.rows.put(&last, &id);
        self.rows.put(&by_name, &id);
        self.rows.put(&key(BY_ID).u64(id.0).done(), author);
        id
    }
}

fn key(kind: u8) -> Key {
    Key::new(table::AUTHOR).bytes(&[kind])
}
