//! Gives a complete file its name and attributes, in place of any file that has the name (machine version 8).
//!
//! It is one change at one position, so no reader, mark or feed entry sees the file incomplete or with other permissions.

use super::rename::{self, Entry, EntryName};
use super::{initial_content, inode_ranges, restore, save_inode, space, write, xattr_quota};
use crate::command::Modifier;
use crate::history;
use crate::rows::{InodeRow, Transaction, ValueRow, inode_key, xattr_key};
use proto::message::{
    AclKind, Attr, AttrChange, FileKind, Inherit, Lease, NewContent, NewInode, Op, Outcome, Overwrite, Owner, Publish,
    Refusal, RenameHow, Resource, Upload, outlives_content,
};
use proto::{Ino, Name};

/// Readers of the feed hide this name, like those of real temporary files.
const TEMPORARY_NAME: &[u8] = b".kfs-part-0-0-000000000000";

/// What the published file gets besides its content.
struct Attributes {
    /// The source of its owner, group, mode and ACL.
    model: Attr,
    xattrs: Vec<(Vec<u8>, ValueRow)>,
    xattr_bytes: u64,
}

/// If `op` is a create that replaces a file: the rename of an upload that marks, the feed and replays take it for.
pub fn as_rename(txn: &mut Transaction, op: &Op, modifier: Option<&Modifier>) -> Option<Op> {
    let (Op::Upload(Upload::Create { dir, name, .. }), Some(Modifier::Publish(_))) = (op, modifier) else {
        return None;
    };
    txn.dir(*dir).ok()?;
    txn.rows.dirent(*dir, name)?;
    let from = Name::new(TEMPORARY_NAME).expect("the name is valid");
    Some(Op::Upload(Upload::Rename { from_dir: *dir, from, to_dir: *dir, to: name.clone(), how: RenameHow::Replace }))
}

pub(super) fn publish(txn: &mut Transaction, upload: &Upload, publish: &Publish) -> Result<Outcome, Refusal> {
    let (Upload::Create { dir, name, .. } | Upload::Rename { to_dir: dir, to: name, .. }) = upload else {
        return Err(Refusal::Invalid);
    };
    txn.results.reads.push(Lease::Dir(*dir));
    let parent = txn.dir(*dir)?.attr;
    let to = EntryName { dir: *dir, name };
    let target = rename::find_entry(txn, to);
    if publish.mtime.is_some_and(|time| time.nanos > 999_999_999) {
        return Err(Refusal::Invalid);
    }
    if let Some(target) = &target {
        if publish.overwrite == Overwrite::Never {
            return Err(Refusal::Exists);
        }
        rename::check_replacement(txn, false, target)?;
    }
    let (renamed, attributes) = match (upload, &publish.content) {
        (Upload::Create { new, .. }, content) => {
            let attributes = Attributes::choose(txn, &parent, new, target.as_ref(), publish.inherit);
            let inode = create(txn, &parent, new, content, attributes.xattr_bytes)?;
            (rename::give_name(txn, to, inode, target), attributes)
        }
        (Upload::Rename { from_dir, from, how, .. }, NewContent::Temporary { mode }) => {
            check_temporary(txn, EntryName { dir: *from_dir, name: from })?;
            let attributes = Attributes::choose(txn, &parent, &new_file(*mode), target.as_ref(), publish.inherit);
            space::check_space(txn, Resource::Bytes, attributes.xattr_bytes, false, None, |_| 0)?;
            (rename::rename(txn, *from_dir, from, *dir, name, *how)?, attributes)
        }
        _ => return Err(Refusal::Invalid),
    };
    let Outcome::Renamed { moved, other } = renamed else { unreachable!("a rename returns both inodes") };
    let moved = attributes.apply(txn, moved.ino, publish);
    // Grant no leases, because a publishing client caches nothing.
    txn.results.grants.clear();
    Ok(Outcome::Renamed { moved, other })
}

/// Creates a file that has no name yet, if the quota also allows its extended attributes.
fn create(
    txn: &mut Transaction,
    parent: &Attr,
    new: &NewInode,
    content: &NewContent,
    xattr_bytes: u64,
) -> Result<InodeRow, Refusal> {
    let (size, extents, piece) = match content {
        _ if new.kind != FileKind::File || new.target.is_some() => return Err(Refusal::Invalid),
        NewContent::Inline { size, key } => {
            let (extents, piece) = initial_content::checked_payload(txn, *size, key)?;
            (u64::from(*size), extents, piece)
        }
        NewContent::Copy { ino, mark } => {
            let (source, extents) = restore::read_source(txn, mark.as_ref(), *ino)?;
            if source.kind != FileKind::File {
                return Err(Refusal::Invalid);
            }
            if !extents.iter().all(|extent| txn.is_referenced(&extent.chunk)) {
                return Err(Refusal::ForeignChunk);
            }
            (source.size, extents, None)
        }
        NewContent::Temporary { .. } => return Err(Refusal::Invalid),
    };
    let allocated = extents.iter().map(|extent| u64::from(extent.len)).sum();
    space::check_space(txn, Resource::Bytes, allocated + xattr_bytes, false, None, |_| 0)?;
    space::check_history_pressure(txn, &extents, allocated, false)?;
    space::check_space(txn, Resource::Inodes, 1, new.reserved, None, |_| 0)?;
    let ino = inode_ranges::new_ino(txn, new.ino)?;

    let attr = Attr { size, allocated, ..Attr::made(ino, parent, new, txn.ctx.time, txn.ctx.at) };
    let row = InodeRow::new(attr, txn.ctx.begin(), history::first_writer(&txn.ctx));
    write::insert_extents(txn, row.content(), &extents, piece.as_slice());
    txn.rows.put(&inode_key(ino), &row);
    Ok(row)
}

fn check_temporary(txn: &mut Transaction, from: EntryName) -> Result<(), Refusal> {
    txn.results.reads.push(Lease::Dir(from.dir));
    txn.dir(from.dir)?;
    let attr = rename::find_entry(txn, from).ok_or(Refusal::NotFound)?.inode.attr;
    if attr.kind == FileKind::File && !attr.has_xattrs { Ok(()) } else { Err(Refusal::Invalid) }
}

fn new_file(mode: u32) -> NewInode {
    let (uid, gid) = (Owner::Namespace, Owner::Namespace);
    NewInode { kind: FileKind::File, mode, umask: 0, uid, gid, rdev: 0, target: None, ino: None, reserved: false }
}

impl Attributes {
    /// Those of the replaced file, or else those of a new file in the directory.
    fn choose(txn: &mut Transaction, parent: &Attr, new: &NewInode, target: Option<&Entry>, inherit: Inherit) -> Self {
        let old = target.map(|target| &target.inode.attr);
        let old = old.filter(|old| old.kind == FileKind::File && inherit != Inherit::Nothing);
        let mut model = old.cloned().unwrap_or_else(|| Attr::made(parent.ino, parent, new, txn.ctx.time, txn.ctx.at));
        model.mode = match inherit {
            Inherit::Nothing => model.mode,
            Inherit::AllButMode => new.mode & 0o777,
            Inherit::All => model.mode & 0o777,
        };
        let mut xattrs = Vec::new();
        if model.has_xattrs {
            let prefix = xattr_key(model.ino, b"");
            let rows = txn.rows.list::<ValueRow>(&prefix, usize::MAX).into_iter();
            xattrs.extend(rows.map(|(key, row)| (key[prefix.len()..].to_vec(), row)));
            xattrs.retain(|(name, _)| outlives_content(name));
        }
        let xattr_bytes = xattrs.iter().map(|(name, row)| (name.len() + row.value.sealed.len()) as u64).sum();
        Attributes { model, xattrs, xattr_bytes }
    }

    fn apply(self, txn: &mut Transaction, ino: Ino, publish: &Publish) -> Attr {
        let Attributes { model, xattrs, xattr_bytes } = self;
        let old: InodeRow = txn.rows.get(&inode_key(ino)).expect("the file has just got its name");
        for (name, row) in xattrs {
            txn.rows.put(&xattr_key(ino, &name), &ValueRow { begin: txn.ctx.begin(), ..row });
        }
        xattr_quota::charge(txn, &old, xattr_bytes);
        let mut new = InodeRow { xattr_bytes, ..old.clone() };
        new.attr.has_xattrs = xattr_bytes > 0;
        let acl = model.rights.and_then(|rights| rights.access);
        new.attr.set_acl(AclKind::Access, acl.as_ref(), false, txn.ctx.time);
        let (mode, uid, gid) = (Some(model.mode), Some(model.uid), Some(model.gid));
        new.attr.set(&AttrChange { mode, uid, gid, mtime: publish.mtime, ..AttrChange::default() }, txn.ctx.time);
        save_inode(txn, &old, new.clone());
        // The lease on a file's content also covers its times.
        txn.results.changes.push(Lease::Content(ino));
        txn.results.note_changed(new.attr)
    }
}
