//! Requests that add or change something (renames stand in `rename.rs`, content
//! in `write.rs`). Checks stand above, changes below: a refused request leaves no trace.

use super::{accessed, acl, inode_ranges, rename, save, space, write, xattr_quota};
use crate::history;
use crate::rows::{
    DirentRow, InodeRow, NamespaceRow, Turn, ValueRow, bytes_total, covering, dirent_key, inode_key, link_key,
    namespace_key, xattr_key,
};
use proto::chunk::SealedValue;
use proto::message::{
    Attr, AttrChange, Cursor, Each, FileKind, NewInode, Outcome, Owner, Promise, Quota, Refusal, Resource, Rights,
    Upload, XattrHow,
};
use proto::planted::{Bug, planted};
use proto::{Ino, Name, NamespaceId, Time};

/// Bytes that sealing may add to a value, from above.
const VALUE_OVERHEAD_BYTES: usize = 1024;
/// A symlink's target, sealed; the kernel's own limit is 4096 before.
const MAX_TARGET_BYTES: usize = 4096 + VALUE_OVERHEAD_BYTES;

pub(super) fn upload(turn: &mut Turn, upload: &Upload) -> Result<Outcome, Refusal> {
    match upload {
        Upload::Create { dir, name, new } => create(turn, *dir, name, new),
        Upload::Link { ino, dir, name } => link(turn, *ino, *dir, name, false),
        Upload::Rename { from_dir, from, to_dir, to, how } => rename::rename(turn, *from_dir, from, *to_dir, to, *how),
        Upload::Setattr { ino, change } => setattr(turn, *ino, change),
        Upload::Write { ino, at, pieces, reserved } => write::write(turn, *ino, *at, pieces, *reserved),
        Upload::SetXattr { ino, name, value, how } => set_xattr(turn, *ino, name, value, *how),
        Upload::RemoveXattr { ino, name } => remove_xattr(turn, *ino, name),
        Upload::SetAcl { ino, which, acl, clear_setgid } => {
            acl::set_acl(turn, *ino, *which, acl.as_ref(), *clear_setgid)
        }
        Upload::Merge { ino, piece, of } => write::merge(turn, *ino, piece, of),
        Upload::Accessed { inodes } => accessed::accessed(turn, inodes),
        Upload::Fallocate { ino, offset, len, how } => write::fallocate(turn, *ino, *offset, *len, *how),
        Upload::Clone { from, to, to_offset } => write::clone_range(turn, *from, *to, *to_offset),
    }
}

pub(super) fn create(turn: &mut Turn, dir: Ino, name: &Name, new: &NewInode) -> Result<Outcome, Refusal> {
    turn.results.reads.push(Promise::Dir(dir));
    let parent = turn.dir(dir)?;
    if let Some(taken) = turn.rows.dirent(dir, name) {
        let attr = turn.rows.named(&taken).attr;
        turn.results.reads_attr(&attr);
        return Err(Refusal::Exists);
    }
    let symlink = new.kind == FileKind::Symlink;
    if symlink != new.target.is_some() {
        return Err(Refusal::Invalid);
    }
    if new.target.as_ref().is_some_and(|target| value_bytes(target) > MAX_TARGET_BYTES) {
        return Err(Refusal::TooLarge);
    }
    space::find_room(turn, Resource::Inodes, 1, new.reserved, |_| 0)?;
    let ino = inode_ranges::new_ino(turn, new.ino)?;

    let attr = Attr::made(ino, &parent.attr, new, turn.ctx.time, turn.ctx.at);
    let is_dir = attr.kind == FileKind::Dir;
    if let Some(target) = &new.target {
        turn.rows.put(&link_key(ino), &ValueRow { value: target.clone(), begin: turn.ctx.begin() });
    }
    turn.rows.put(&inode_key(ino), &InodeRow::new(attr.clone(), turn.ctx.begin(), history::first_writer(&turn.ctx)));
    enter(turn, dir, name, ino);
    update_dir(turn, parent, 1, i64::from(is_dir));
    turn.results.grants.extend(Promise::inside(ino, attr.kind));
    if !is_dir {
        turn.results.opened.push(ino);
    }
    Ok(Outcome::Entry(attr))
}

pub(super) fn link(turn: &mut Turn, ino: Ino, dir: Ino, name: &Name, is_tmpfile: bool) -> Result<Outcome, Refusal> {
    if ino.namespace() != dir.namespace() {
        return Err(Refusal::CrossNamespace);
    }
    turn.results.reads.extend([Promise::Dir(dir), Promise::Inode(ino), Promise::Content(ino)]);
    let old = turn.inode(ino)?;
    turn.results.reads_attr(&old.attr);
    let parent = turn.dir(dir)?;
    if turn.rows.dirent(dir, name).is_some() {
        return Err(Refusal::Exists);
    }
    if old.attr.kind == FileKind::Dir {
        return Err(Refusal::NotPermitted);
    }
    if old.attr.nlink == 0 && !is_tmpfile {
        return Err(Refusal::NotFound);
    }
    if old.attr.nlink >= Upload::MAX_LINKS {
        return Err(Refusal::TooManyLinks);
    }

    // What covers the inode may be something else from now on.
    turn.results.changes.push(covering(&old.attr));
    let mut new = old.clone();
    new.attr.link(dir, turn.ctx.time);
    if old.attr.nlink == 0 {
        new.attr.parent = Some(dir);
    }
    if planted(Bug::LinkDoesNotCount) {
        new.attr.nlink = old.attr.nlink;
    }
    save(turn, &old, new.clone());
    enter(turn, dir, name, ino);
    update_dir(turn, parent, 1, 0);
    Ok(Outcome::Entry(turn.results.changed(new.attr)))
}

fn setattr(turn: &mut Turn, ino: Ino, change: &AttrChange) -> Result<Outcome, Refusal> {
    turn.results.reads.extend([Promise::Dir(ino), Promise::Inode(ino), Promise::Content(ino)]);
    let old = turn.inode(ino)?;
    turn.results.reads_attr(&old.attr);
    if let Some(size) = change.size {
        match old.attr.kind {
            FileKind::File if size > Upload::MAX_FILE_BYTES => return Err(Refusal::TooLarge),
            FileKind::File => {}
            FileKind::Dir => return Err(Refusal::IsDirectory),
            _ => return Err(Refusal::Invalid),
        }
    }
    let times = [change.atime, change.mtime];
    if times.iter().flatten().any(|time| time.nanos > 999_999_999) {
        return Err(Refusal::Invalid);
    }

    let mut new = old.clone();
    if let Some(size) = change.size {
        write::resize(turn, &mut new, size);
        new.attr.mtime = turn.ctx.time;
        turn.results.opened.push(ino);
    }
    new.attr.set(change, turn.ctx.time);
    if new.attr.kind == FileKind::File && (change.size.is_some() || times.iter().any(Option::is_some)) {
        turn.results.changes.push(Promise::Content(ino));
    }
    save(turn, &old, new.clone());
    Ok(Outcome::Entry(turn.results.changed(new.attr)))
}

fn set_xattr(turn: &mut Turn, ino: Ino, name: &[u8], value: &SealedValue, how: XattrHow) -> Result<Outcome, Refusal> {
    turn.results.reads.extend([Promise::Dir(ino), Promise::Inode(ino), Promise::Content(ino)]);
    let old = turn.inode(ino)?;
    turn.results.reads_attr(&old.attr);
    if name.is_empty() || name.len() > Upload::MAX_XATTR_NAME_BYTES || name.contains(&0) {
        return Err(Refusal::Invalid);
    }
    let bytes = value_bytes(value);
    if bytes > Upload::MAX_XATTR_VALUE_BYTES + VALUE_OVERHEAD_BYTES {
        return Err(Refusal::TooLarge);
    }
    let key = xattr_key(ino, name);
    let before: Option<ValueRow> = turn.rows.get(&key);
    match (how, &before) {
        (XattrHow::Create, Some(_)) => return Err(Refusal::Exists),
        (XattrHow::Replace, None) => return Err(Refusal::NoAttribute),
        _ => {}
    }
    let freed = before.as_ref().map_or(0, |row| (name.len() + value_bytes(&row.value)) as u64);
    let total = old.xattr_bytes.saturating_sub(freed) + (name.len() + bytes) as u64;
    if total > Upload::MAX_XATTRS_BYTES as u64 {
        return Err(Refusal::NoSpace);
    }
    xattr_quota::admit(turn, total.saturating_sub(old.xattr_bytes))?;

    if let Some(row) = before {
        history::retire(turn, &key, &row.begin, &row);
    }
    turn.rows.put(&key, &ValueRow { value: value.clone(), begin: turn.ctx.begin() });
    Ok(Outcome::Entry(xattrs_changed(turn, old, total, (name, true))))
}

fn remove_xattr(turn: &mut Turn, ino: Ino, name: &[u8]) -> Result<Outcome, Refusal> {
    turn.results.reads.extend([Promise::Dir(ino), Promise::Inode(ino), Promise::Content(ino)]);
    let old = turn.inode(ino)?;
    turn.results.reads_attr(&old.attr);
    let key = xattr_key(ino, name);
    let row: ValueRow = turn.rows.get(&key).ok_or(Refusal::NoAttribute)?;

    history::retire(turn, &key, &row.begin, &row);
    let total = old.xattr_bytes.saturating_sub((name.len() + value_bytes(&row.value)) as u64);
    Ok(Outcome::Entry(xattrs_changed(turn, old, total, (name, false))))
}

fn xattrs_changed(turn: &mut Turn, old: InodeRow, xattr_bytes: u64, (name, is_set): (&[u8], bool)) -> Attr {
    xattr_quota::charge(turn, &old, xattr_bytes);
    let mut new = old.clone();
    new.xattr_bytes = xattr_bytes;
    let capability = (name == Rights::CAPABILITY).then_some(is_set);
    new.attr.xattrs_changed(xattr_bytes > 0, capability, turn.ctx.time);
    save(turn, &old, new.clone());
    turn.results.changed(new.attr)
}

/// Puts a name into a directory. The directory's own row is [`update_dir`]'s.
pub(super) fn enter(turn: &mut Turn, dir: Ino, name: &Name, ino: Ino) {
    let entry = DirentRow { ino, begin: turn.ctx.begin(), named_by: turn.ctx.author, deleted_by: None };
    turn.rows.put(&dirent_key(dir, &Cursor::of(name)), &entry);
    history::index_name(turn, ino, dir, name);
    if !history::is_upload_name(name) {
        history::end_partial(turn, ino);
    }
}

/// Takes a name out of a directory.
pub(super) fn leave(turn: &mut Turn, dir: Ino, name: &Name, dirent: &DirentRow) {
    let key = dirent_key(dir, &Cursor::of(name));
    if history::is_upload_name(name) && history::is_partial(turn, dirent.ino) {
        turn.rows.delete(&key);
    } else {
        history::retire(turn, &key, &dirent.begin, dirent);
    }
    history::unindex_name(turn, dirent.ino, dir, name);
}

/// A directory after its entries have changed: counts, times, version. Costs
/// the same however large the directory is.
pub(super) fn update_dir(turn: &mut Turn, old: InodeRow, entries: i64, subdirs: i64) {
    let mut new = old.clone();
    new.entries = new.entries.saturating_add_signed(entries);
    new.attr.nlink = new.attr.nlink.saturating_add_signed(subdirs as i32);
    if !planted(Bug::DirKeepsTimes) {
        (new.attr.mtime, new.attr.ctime) = (turn.ctx.time, turn.ctx.time);
    }
    new.attr.version = turn.ctx.at;
    let thing = Promise::Dir(new.attr.ino);
    turn.results.changes.push(thing);
    turn.results.grants.push(thing);
    save(turn, &old, new);
}

/// Makes a namespace's root, once.
pub fn ensure_root(turn: &mut Turn, namespace: NamespaceId, now: Time) {
    turn.ctx.namespace = namespace;
    let root = Ino::root(namespace);
    if turn.rows.exists(root) {
        return;
    }
    let attr = Attr {
        ino: root,
        kind: FileKind::Dir,
        mode: 0o755,
        uid: Owner::Namespace,
        gid: Owner::Namespace,
        nlink: 2,
        size: Attr::DIR_BYTES,
        allocated: 0,
        atime: now,
        mtime: now,
        ctime: now,
        rdev: 0,
        version: turn.ctx.at,
        parent: Some(root),
        has_xattrs: false,
        rights: None,
    };
    // The root's own counter is 1.
    let row = NamespaceRow {
        next: 2,
        counted: inode_ranges::first_counted_epoch(&turn.ctx),
        bytes_used: 0,
        inodes_used: 1,
        history_bytes: 0,
        bytes_total: bytes_total(),
        quota: Quota::default(),
        quota_decision: None,
        limited_since: Each::default(),
        contents: 0,
    };
    turn.rows.put(&namespace_key(namespace), &row);
    turn.rows.put(&inode_key(root), &InodeRow::new(attr, turn.ctx.begin(), None));
}

/// What a sealed value takes, in bytes.
fn value_bytes(value: &SealedValue) -> usize {
    value.sealed.len()
}
