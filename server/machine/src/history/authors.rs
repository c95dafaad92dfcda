//! Records who made each change, from machine version 3.
//!
//! Each pair of user and device gets a number with its first session. A change stores that number in the rows that it
//! writes anyway. Numbers are never freed, so an author outlives the session, the device and the user.

use crate::rows::{AuthorId, DirentRow, InodeRow, Key, RequestContext, Rows, Transaction, Writer, encode, table};
use proto::message::{Author, Op, Upload, UserName, VersionAuthors};

/// The most bytes that an author takes in a response: two names and their field names.
pub(super) const MAX_AUTHOR_BYTES: usize = 2 * UserName::MAX_BYTES + 32;

/// The second byte of each key in [`table::AUTHOR`].
const LAST_ID: u8 = 0;
const BY_ID: u8 = 1;
const BY_NAME: u8 = 2;

pub fn first_writer(ctx: &RequestContext) -> Option<Writer> {
    Some(Writer { author: ctx.author?, others_at: None })
}

/// The writer to record when this transaction changes a file's content from `old` to `new`.
pub fn next_writer(ctx: &RequestContext, old: &InodeRow, new: &InodeRow) -> Option<Writer> {
    let author = ctx.author?;
    let others_at = match old.writer {
        _ if old.attr.size == 0 || new.attr.size == 0 => None,
        Some(writer) if writer.author == author => writer.others_at,
        _ => Some(old.attr.version),
    };
    Some(Writer { author, others_at })
}

/// The shared file whose content `op` changes, if someone else wrote it last.
pub(super) fn file_of_other_writer(txn: &mut Transaction, op: &Op) -> Option<InodeRow> {
    let author = txn.ctx.author.filter(|_| txn.ctx.namespace.is_share())?;
    let ino = match op {
        Op::Upload(Upload::Write { ino, .. } | Upload::Fallocate { ino, .. } | Upload::Clone { to: ino, .. }) => ino,
        Op::Upload(Upload::Setattr { ino, change }) if change.size.is_some() => ino,
        _ => return None,
    };
    txn.inode(*ino).ok().filter(|row| row.writer.is_some_and(|writer| writer.author != author))
}

/// The authors of an inode that the entries in `path` lead to.
pub(super) fn version_authors(rows: &mut Rows, inode: &InodeRow, path: &[DirentRow]) -> VersionAuthors {
    let writer = inode.writer.map(|writer| writer.author);
    let placements = path.iter().filter(|entry| entry.begin.at > inode.attr.version && entry.named_by != writer);
    VersionAuthors {
        written_by: author_named(rows, writer),
        others_at: inode.writer.and_then(|writer| writer.others_at),
        placed_by: author_named(rows, placements.max_by_key(|entry| entry.begin.at).and_then(|entry| entry.named_by)),
        ..VersionAuthors::default()
    }
}

pub(super) fn author_named(rows: &mut Rows, id: Option<AuthorId>) -> Option<Author> {
    rows.get(&key(BY_ID).u64(id?.0).done())
}

pub fn intern_author(rows: &mut Rows, author: &Author) -> AuthorId {
    let (by_name, last) = (key(BY_NAME).bytes(&encode(author)).done(), key(LAST_ID).done());
    if let Some(id) = rows.get(&by_name) {
        return id;
    }
    let id = AuthorId(rows.get::<AuthorId>(&last).map_or(1, |last| last.0 + 1));
    rows.put(&last, &id);
    rows.put(&by_name, &id);
    rows.put(&key(BY_ID).u64(id.0).done(), author);
    id
}

fn key(kind: u8) -> Key {
    Key::new(table::AUTHOR).bytes(&[kind])
}
