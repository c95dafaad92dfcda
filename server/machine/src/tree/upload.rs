//! Executes the operations that create or change inodes. `rename.rs` handles renames, and `write.rs` content. All
//! checks precede the first write, so a refused request changes nothing.

use super::{accessed, acl, folders, inode_ranges, rename, save_inode, space, write, xattr_quota};
use crate::features::Feature;
use crate::history;
use crate::rows::{
    DirentRow, InodeRow, NamespaceRow, Transaction, ValueRow, bytes_total, dirent_key, inode_key, link_key,
    namespace_key, xattr_key,
};
use proto::chunk::SealedValue;
use proto::message::{
    Attr, AttrChange, Cursor, FileKind, Lease, NewInode, Outcome, Owner, PerResource, Quota, Refusal, Resource, Rights,
    Upload, XattrHow, covering_lease,
};
use proto::planted::{Bug, planted};
use proto::{Ino, Name, NamespaceId, Time};

/// An upper bound on the bytes that encryption adds to a value.
const VALUE_OVERHEAD_BYTES: usize = 1024;
/// The size limit of an encrypted symlink target. The kernel limits the plaintext to 4096 bytes.
const MAX_TARGET_BYTES: usize = 4096 + VALUE_OVERHEAD_BYTES;

pub(super) fn upload(txn: &mut Transaction, upload: &Upload) -> Result<Outcome, Refusal> {
    match upload {
        Upload::Create { dir, name, new } => create(txn, *dir, name, new),
        Upload::Link { ino, dir, name } => link(txn, *ino, *dir, name, false),
        Upload::Rename { from_dir, from, to_dir, to, how } => rename::rename(txn, *from_dir, from, *to_dir, to, *how),
        Upload::Setattr { ino, change } => setattr(txn, *ino, change),
        Upload::Write { ino, at, pieces, reserved } => write::write(txn, *ino, *at, pieces, *reserved),
        Upload::SetXattr { ino, name, value, how } => set_xattr(txn, *ino, name, value, *how),
        Upload::RemoveXattr { ino, name } => remove_xattr(txn, *ino, name),
        Upload::SetAcl { ino, which, acl, clear_setgid } => {
            acl::set_acl(txn, *ino, *which, acl.as_ref(), *clear_setgid)
        }
        Upload::Merge { ino, piece, of } => write::merge(txn, *ino, piece, of),
        Upload::Accessed { inodes } => accessed::accessed(txn, inodes),
        Upload::Fallocate { ino, offset, len, how } => write::fallocate(txn, *ino, *offset, *len, *how),
        Upload::Clone { from, to, to_offset } => write::clone_range(txn, *from, *to, *to_offset, false),
    }
}

pub(super) fn create(txn: &mut Transaction, dir: Ino, name: &Name, new: &NewInode) -> Result<Outcome, Refusal> {
    txn.results.reads.push(Lease::Dir(dir));
    let parent = txn.dir(dir)?;
    if let Some(taken) = txn.rows.dirent(dir, name) {
        let attr = txn.rows.inode_of(&taken).attr;
        txn.results.reads_attr(&attr);
        return Err(Refusal::Exists);
    }
    let symlink = new.kind == FileKind::Symlink;
    if symlink != new.target.is_some() {
        return Err(Refusal::Invalid);
    }
    if new.target.as_ref().is_some_and(|target| value_bytes(target) > MAX_TARGET_BYTES) {
        return Err(Refusal::TooLarge);
    }
    space::check_space(txn, Resource::Inodes, 1, new.reserved, None, |_| 0)?;
    let ino = inode_ranges::new_ino(txn, new.ino)?;

    let mut attr = Attr::made(ino, &parent.attr, new, txn.ctx.time, txn.ctx.at);
    folders::note_created(txn, &mut attr, new);
    let is_dir = attr.kind == FileKind::Dir;
    if let Some(target) = &new.target {
        txn.rows.put(&link_key(ino), &ValueRow { value: target.clone(), begin: txn.ctx.begin() });
    }
    txn.rows.put(&inode_key(ino), &InodeRow::new(attr.clone(), txn.ctx.begin(), history::first_writer(&txn.ctx)));
    add_entry(txn, dir, name, ino);
    update_dir(txn, parent, 1, i64::from(is_dir));
    txn.results.grants.extend(Lease::inside(ino, attr.kind));
    if !is_dir {
        txn.results.opened.push(ino);
    }
    Ok(Outcome::Entry(attr))
}

pub(super) fn link(
    txn: &mut Transaction,
    ino: Ino,
    dir: Ino,
    name: &Name,
    is_tmpfile: bool,
) -> Result<Outcome, Refusal> {
    if ino.namespace() != dir.namespace() {
        return Err(Refusal::CrossNamespace);
    }
    txn.results.reads.extend([Lease::Dir(dir), Lease::Inode(ino), Lease::Content(ino)]);
    let old = txn.inode(ino)?;
    txn.results.reads_attr(&old.attr);
    let parent = txn.dir(dir)?;
    if txn.rows.dirent(dir, name).is_some() {
        return Err(Refusal::Exists);
    }
    if old.attr.kind == FileKind::Dir || old.attr.folder_of().is_some() {
        return Err(Refusal::NotPermitted);
    }
    if old.attr.nlink == 0 && !is_tmpfile {
        return Err(Refusal::NotFound);
    }
    if old.attr.nlink >= Upload::MAX_LINKS {
        return Err(Refusal::TooManyLinks);
    }

    // The new link can move the inode's attributes to another lease.
    txn.results.changes.push(covering_lease(&old.attr));
    let mut new = old.clone();
    new.attr.link(dir, txn.ctx.time);
    if old.attr.nlink == 0 {
        new.attr.parent = Some(dir);
    }
    if planted(Bug::LinkDoesNotCount) {
        new.attr.nlink = old.attr.nlink;
    }
    save_inode(txn, &old, new.clone());
    add_entry(txn, dir, name, ino);
    update_dir(txn, parent, 1, 0);
    Ok(Outcome::Entry(txn.results.note_changed(new.attr)))
}

fn setattr(txn: &mut Transaction, ino: Ino, change: &AttrChange) -> Result<Outcome, Refusal> {
    txn.results.reads.extend([Lease::Dir(ino), Lease::Inode(ino), Lease::Content(ino)]);
    let old = txn.inode(ino)?;
    txn.results.reads_attr(&old.attr);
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
        write::resize(txn, &mut new, size);
        new.attr.mtime = txn.ctx.time;
        txn.results.opened.push(ino);
    }
    new.attr.set(change, txn.ctx.time);
    if new.attr.kind == FileKind::File && (change.size.is_some() || times.iter().any(Option::is_some)) {
        txn.results.changes.push(Lease::Content(ino));
    }
    save_inode(txn, &old, new.clone());
    Ok(Outcome::Entry(txn.results.note_changed(new.attr)))
}

fn set_xattr(
    txn: &mut Transaction,
    ino: Ino,
    name: &[u8],
    value: &SealedValue,
    how: XattrHow,
) -> Result<Outcome, Refusal> {
    txn.results.reads.extend([Lease::Dir(ino), Lease::Inode(ino), Lease::Content(ino)]);
    let old = txn.inode(ino)?;
    txn.results.reads_attr(&old.attr);
    if name.is_empty() || name.len() > Upload::MAX_XATTR_NAME_BYTES || name.contains(&0) {
        return Err(Refusal::Invalid);
    }
    let bytes = value_bytes(value);
    if bytes > Upload::MAX_XATTR_VALUE_BYTES + VALUE_OVERHEAD_BYTES {
        return Err(Refusal::TooLarge);
    }
    let key = xattr_key(ino, name);
    let before: Option<ValueRow> = txn.rows.get(&key);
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
    xattr_quota::admit(txn, total.saturating_sub(old.xattr_bytes))?;

    if let Some(row) = before {
        history::retire(txn, &key, &row.begin, &row);
    }
    txn.rows.put(&key, &ValueRow { value: value.clone(), begin: txn.ctx.begin() });
    Ok(Outcome::Entry(xattrs_changed(txn, old, total, (name, true))))
}

fn remove_xattr(txn: &mut Transaction, ino: Ino, name: &[u8]) -> Result<Outcome, Refusal> {
    txn.results.reads.extend([Lease::Dir(ino), Lease::Inode(ino), Lease::Content(ino)]);
    let old = txn.inode(ino)?;
    txn.results.reads_attr(&old.attr);
    let key = xattr_key(ino, name);
    let row: ValueRow = txn.rows.get(&key).ok_or(Refusal::NoAttribute)?;

    history::retire(txn, &key, &row.begin, &row);
    let total = old.xattr_bytes.saturating_sub((name.len() + value_bytes(&row.value)) as u64);
    Ok(Outcome::Entry(xattrs_changed(txn, old, total, (name, false))))
}

fn xattrs_changed(txn: &mut Transaction, old: InodeRow, xattr_bytes: u64, (name, is_set): (&[u8], bool)) -> Attr {
    xattr_quota::charge(txn, &old, xattr_bytes);
    let mut new = old.clone();
    new.xattr_bytes = xattr_bytes;
    let capability = (name == Rights::CAPABILITY).then_some(is_set);
    new.attr.xattrs_changed(xattr_bytes > 0, capability, txn.ctx.time);
    save_inode(txn, &old, new.clone());
    txn.results.note_changed(new.attr)
}

/// Adds a directory entry. The caller must also call [`update_dir`].
pub(super) fn add_entry(txn: &mut Transaction, dir: Ino, name: &Name, ino: Ino) {
    let entry = DirentRow { ino, begin: txn.ctx.begin(), named_by: txn.ctx.author, deleted_by: None };
    txn.rows.put(&dirent_key(dir, &Cursor::of(name)), &entry);
    history::index_name(txn, ino, dir, name);
    if !history::is_upload_name(name) {
        history::end_partial(txn, ino);
    }
}

/// Removes a directory entry. The caller must also call [`update_dir`].
pub(super) fn remove_entry(txn: &mut Transaction, dir: Ino, name: &Name, dirent: &DirentRow) {
    let key = dirent_key(dir, &Cursor::of(name));
    if history::is_upload_name(name) && history::is_partial(txn, dirent.ino) {
        txn.rows.delete(&key);
    } else {
        history::retire(txn, &key, &dirent.begin, dirent);
    }
    history::unindex_name(txn, dirent.ino, dir, name);
}

/// Updates a directory's counts, times and version after its entries have changed, in constant time.
pub(super) fn update_dir(txn: &mut Transaction, old: InodeRow, entries: i64, subdirs: i64) {
    let mut new = old.clone();
    new.entries = new.entries.saturating_add_signed(entries);
    new.attr.nlink = new.attr.nlink.saturating_add_signed(subdirs as i32);
    if !planted(Bug::DirKeepsTimes) {
        (new.attr.mtime, new.attr.ctime) = (txn.ctx.time, txn.ctx.time);
    }
    new.attr.version = txn.ctx.at;
    let lease = Lease::Dir(new.attr.ino);
    txn.results.changes.push(lease);
    txn.results.grants.push(lease);
    save_inode(txn, &old, new);
}

/// Creates a namespace's root if it is missing, and switches the transaction to that namespace.
pub fn ensure_root(txn: &mut Transaction, namespace: NamespaceId, now: Time) {
    txn.ctx.namespace = namespace;
    let root = Ino::root(namespace);
    if txn.rows.exists(root) {
        return;
    }
    // A share's root gets the mode of the shared folder later.
    let is_private = txn.ctx.has(Feature::PrivateHomes) && !namespace.is_share();
    let attr = Attr {
        ino: root,
        kind: FileKind::Dir,
        mode: if is_private { 0o700 } else { 0o755 },
        uid: Owner::Namespace,
        gid: Owner::Namespace,
        nlink: 2,
        size: Attr::DIR_BYTES,
        allocated: 0,
        atime: now,
        mtime: now,
        ctime: now,
        rdev: 0,
        version: txn.ctx.at,
        parent: Some(root),
        has_xattrs: false,
        rights: None,
    };
    // The root's own counter is 1.
    let row = NamespaceRow {
        next: 2,
        counter_epoch: inode_ranges::first_counted_epoch(&txn.ctx),
        bytes_used: 0,
        inodes_used: 1,
        history_bytes: 0,
        bytes_total: bytes_total(),
        quota: Quota::default(),
        quota_decision: None,
        limited_since: PerResource::default(),
        contents: 0,
    };
    txn.rows.put(&namespace_key(namespace), &row);
    txn.rows.put(&inode_key(root), &InodeRow::new(attr, txn.ctx.begin(), None));
}

/// The size of an encrypted value in bytes.
fn value_bytes(value: &SealedValue) -> usize {
    value.sealed.len()
}
