//! Validates each kind of change against the cache and predicts its effect, as the server would.
//!
//! A method returns `None` if a delegation or a cached fact is missing; the caller then asks the server.
//! `written` is the time of the last unacknowledged write to the affected file.

use super::{Changes, ExtentChange, ExtentChangeKind, OnRefused, Plan};
use crate::context::Part;
use crate::error::FsError;
use crate::meta::cache::{Found, LocalChange};
use crate::meta::pending::Effect;
use bytes::Bytes;
use kfs_client::{CallError, Client, Reservation};
use proto::chunk::SealedValue;
use proto::message::{
    Acl, AclKind, Attr, AttrChange, Delete, FallocateHow, FileKind, NewInode, Op, Refusal, RenameHow, Resource, Rights,
    Upload, XattrHow,
};
use proto::planted::{Bug, planted};
use proto::{Ino, Name, Position, Time};
use std::ops::Range;
use std::sync::Arc;

/// The quota reservation for an inode that is about to be created.
pub enum InodeReservation {
    NotRequested,
    Found(Reservation),
    Missing,
}

impl InodeReservation {
    /// Takes one inode from the session's reservation, unless that is done already. Returns whether an inode is
    /// reserved.
    pub fn try_reserve(&mut self, client: &Client) -> bool {
        if !matches!(self, InodeReservation::Found(_)) {
            *self = client
                .quota()
                .take_room(Resource::Inodes, 1)
                .map_or(InodeReservation::Missing, InodeReservation::Found);
        }
        matches!(self, InodeReservation::Found(_))
    }

    /// Takes the reservation out, if there is one.
    pub fn take(&mut self) -> Option<Reservation> {
        match std::mem::replace(self, InodeReservation::NotRequested) {
            InodeReservation::Found(reservation) => Some(reservation),
            InodeReservation::NotRequested | InodeReservation::Missing => None,
        }
    }
}

/// An inode and the time of its last unacknowledged write, if any.
pub struct LastWrite(Option<(Ino, Time)>);

impl LastWrite {
    fn of(&self, ino: Ino) -> Option<Time> {
        self.0.filter(|(written, _)| *written == ino).map(|(_, time)| time)
    }

    pub fn new(last: Option<(Ino, Time)>) -> LastWrite {
        LastWrite(last)
    }
}

impl Changes {
    /// Creates an inode. Uses `reservation`, and tries to fill it if it is empty.
    pub fn create_locally(
        self: &Arc<Self>,
        dir: Ino,
        name: &Name,
        new: &NewInode,
        reservation: &mut InodeReservation,
    ) -> Option<Result<Attr, FsError>> {
        self.locally(|local, time| {
            let parent = local.dir(dir)?;
            match local.lookup(dir, name)? {
                Found::Absent => {}
                Found::Entry(_) | Found::Inode(_) => return Some(Err(Refusal::Exists)),
            }
            if !reservation.try_reserve(self.context.client()) {
                return None;
            }
            let ino = self.context.client().spares().take_ino()?;
            let new = NewInode { ino: Some(ino), reserved: true, ..new.clone() };
            let attr = Attr::made(ino, &parent, &new, time, Position::default());
            let is_dir = attr.kind == FileKind::Dir;
            Some(Ok(Plan {
                inodes: vec![(dir, Effect::Entry { time, links: i32::from(is_dir) })],
                names: vec![(dir, name.clone(), Some((ino, attr.kind)))],
                made: Some(attr.clone()),
                reservation: reservation.take(),
                ..Plan::new(Op::Upload(Upload::Create { dir, name: name.clone(), new }), attr)
            }))
        })
    }

    /// Adds a hard link. The file's earlier writes must have been submitted.
    pub fn link_locally(
        self: &Arc<Self>,
        ino: Ino,
        dir: Ino,
        name: &Name,
        written: Option<Time>,
    ) -> Option<Result<Attr, FsError>> {
        self.locally(|local, time| {
            local.dir(dir)?;
            let (mut attr, mut inodes) = attr_with_pending_write(local, ino, written)?;
            match local.lookup(dir, name)? {
                Found::Absent => {}
                Found::Entry(_) | Found::Inode(_) => return Some(Err(Refusal::Exists)),
            }
            if attr.kind == FileKind::Dir {
                return Some(Err(Refusal::NotPermitted));
            }
            if attr.nlink >= Upload::MAX_LINKS {
                return Some(Err(Refusal::TooManyLinks));
            }
            let effect = Effect::Linked { dir, time };
            effect.apply(&mut attr);
            inodes.extend([(dir, Effect::Entry { time, links: 0 }), (ino, effect)]);
            Some(Ok(Plan {
                inodes,
                names: vec![(dir, name.clone(), Some((ino, attr.kind)))],
                ..Plan::new(Op::Upload(Upload::Link { ino, dir, name: name.clone() }), attr)
            }))
        })
    }

    pub fn remove_locally(self: &Arc<Self>, delete: &Delete, written: LastWrite) -> Option<Result<(), FsError>> {
        let (Delete::Unlink { dir, name } | Delete::Rmdir { dir, name }) = delete;
        let (dir, is_rmdir) = (*dir, matches!(delete, Delete::Rmdir { .. }));
        self.locally(|local, time| {
            local.dir(dir)?;
            let attr = match local.lookup(dir, name)? {
                Found::Absent => return Some(Err(Refusal::NotFound)),
                // Only the server knows whether the share has members by now.
                Found::Entry(attr) if attr.folder_of().is_some() => return None,
                Found::Entry(attr) => attr,
                Found::Inode(_) => return planted(Bug::RemovedNotFound).then_some(Err(Refusal::NotFound)),
            };
            let is_dir = attr.kind == FileKind::Dir;
            let mut inodes = Vec::new();
            match (is_rmdir, is_dir) {
                (true, false) => return Some(Err(Refusal::NotDirectory)),
                (false, true) => return Some(Err(Refusal::IsDirectory)),
                (true, true) => {
                    local.dir(attr.ino)?;
                    if !local.is_empty(attr.ino)? {
                        return Some(Err(Refusal::NotEmpty));
                    }
                }
                (false, false) => inodes = attr_with_pending_write(local, attr.ino, written.of(attr.ino))?.1,
            }
            inodes.extend([
                (dir, Effect::Entry { time, links: -i32::from(is_dir) }),
                (attr.ino, Effect::Unlinked { time }),
            ]);
            Some(Ok(Plan {
                inodes,
                names: vec![(dir, name.clone(), None)],
                ..Plan::new(Op::Delete(delete.clone()), ())
            }))
        })
    }

    pub fn rename_locally(
        self: &Arc<Self>,
        (from_dir, from): (Ino, &Name),
        (to_dir, to): (Ino, &Name),
        how: RenameHow,
        written: [LastWrite; 2],
    ) -> Option<Result<(), FsError>> {
        self.locally(|local, time| {
            local.dir(from_dir)?;
            local.dir(to_dir)?;
            let moved = match local.lookup(from_dir, from)? {
                Found::Absent => return Some(Err(Refusal::NotFound)),
                Found::Entry(attr) => attr,
                Found::Inode(_) => return None,
            };
            // Only the server can check whether a directory would move into its own subtree.
            let stays = |attr: &Attr| attr.kind != FileKind::Dir || from_dir == to_dir;
            let (_, mut inodes) =
                attr_with_pending_write(local, moved.ino, written[0].of(moved.ino)).filter(|(attr, _)| stays(attr))?;
            let mut find_other = |local: &mut LocalChange<'_>, ino| {
                let (attr, effects) = attr_with_pending_write(local, ino, written[1].of(ino))?;
                inodes.extend(effects);
                Some(attr)
            };
            let other = match (local.lookup(to_dir, to)?, how) {
                (Found::Absent, RenameHow::Exchange) => return Some(Err(Refusal::NotFound)),
                (Found::Absent, _) => None,
                (_, RenameHow::NoReplace) => return Some(Err(Refusal::Exists)),
                (Found::Entry(other), RenameHow::Exchange) => Some(find_other(local, other.ino).filter(stays)?),
                (Found::Entry(other), RenameHow::Replace)
                    if moved.kind != FileKind::Dir && other.kind != FileKind::Dir =>
                {
                    Some(find_other(local, other.ino)?)
                }
                (Found::Entry(_) | Found::Inode(_), _) => return None,
            };
            if other.as_ref().is_some_and(|other| other.ino == moved.ino) {
                return None;
            }
            inodes.push((from_dir, Effect::Entry { time, links: 0 }));
            if to_dir != from_dir {
                inodes.push((to_dir, Effect::Entry { time, links: 0 }));
            }
            inodes.push((moved.ino, Effect::Moved { dir: to_dir, time }));
            let left = other.as_ref().filter(|_| how == RenameHow::Exchange).map(|other| (other.ino, other.kind));
            inodes.extend(other.map(|other| match left {
                Some(_) => (other.ino, Effect::Moved { dir: from_dir, time }),
                None => (other.ino, Effect::Unlinked { time }),
            }));
            let (source, target) = (from.clone(), to.clone());
            Some(Ok(Plan {
                inodes,
                names: vec![(from_dir, source, left), (to_dir, target, Some((moved.ino, moved.kind)))],
                ..Plan::new(
                    Op::Upload(Upload::Rename { from_dir, from: from.clone(), to_dir, to: to.clone(), how }),
                    (),
                )
            }))
        })
    }

    /// Copies a whole range to the end of another file. All writes to both files must have been acknowledged.
    ///
    /// `reserve` gets the copy's length. It returns the reservation, if one is needed, or `None` to decline the copy.
    pub fn copy_locally(
        self: &Arc<Self>,
        (from, offset): (Ino, u64),
        (to, to_offset): (Ino, u64),
        len: u64,
        reserve: impl FnOnce(u64) -> Option<Option<Reservation>>,
        on_refused: impl FnOnce(&CallError) + Send + 'static,
    ) -> Option<Result<u64, FsError>> {
        if from == to {
            return None;
        }
        self.locally(|local, time| {
            local.file(from).filter(|_| self.last_extent_change(from).is_none())?;
            let target = local.file(to)?;
            let content = local.content(from, offset, offset.saturating_add(len))?;
            let len = content.size.saturating_sub(offset).min(len);
            let end = to_offset.checked_add(len).filter(|end| *end <= Upload::MAX_FILE_BYTES)?;
            let extents = content.parts.ok()?;
            if len == 0 || to_offset < target.size || extents.len() >= Upload::MAX_CLONED {
                return None;
            }
            let range = proto::message::Range { ino: from, offset, len };
            Some(Ok(Plan {
                inodes: vec![(to, Effect::Extended { end, bytes: data_bytes(&extents), time })],
                extent_change: Some(ExtentChange { ino: to, how: ExtentChangeKind::Copied(to_offset..end) }),
                on_refused: Some(Box::new(on_refused)),
                reservation: reserve(len)?,
                ..Plan::new(Op::Upload(Upload::Clone { from: range, to, to_offset }), len)
            }))
        })
    }

    /// Makes a file reach the end of `range`. All its writes must have been acknowledged.
    pub fn extend_locally(
        self: &Arc<Self>,
        ino: Ino,
        range: Range<u64>,
        on_refused: impl FnOnce(&CallError) + Send + 'static,
    ) -> Option<Result<(), FsError>> {
        self.locally(|local, time| {
            let size = local.file(ino)?.size.max(range.end);
            let (offset, len) = (range.start, range.end - range.start);
            Some(Ok(Plan {
                inodes: vec![(ino, Effect::Extended { end: size, bytes: 0, time })],
                extent_change: Some(ExtentChange { ino, how: ExtentChangeKind::Truncated(size) }),
                on_refused: Some(Box::new(on_refused)),
                ..Plan::new(Op::Upload(Upload::Fallocate { ino, offset, len, how: FallocateHow::Extend }), ())
            }))
        })
    }

    /// Changes attributes. Earlier writes must have been submitted. A size change completes locally only if they are
    /// also acknowledged.
    pub fn set_locally(
        self: &Arc<Self>,
        ino: Ino,
        change: &AttrChange,
        written: Option<Time>,
        on_refused: impl FnOnce(&CallError) + Send + 'static,
    ) -> Option<Result<Attr, FsError>> {
        self.locally(|local, time| {
            let (mut attr, mut inodes) = attr_with_pending_write(local, ino, written)?;
            let mut effects = Vec::new();
            if let Some(size) = change.size {
                local.file(ino).filter(|_| written.is_none())?;
                let allocated = match size {
                    0 => 0,
                    size if size >= attr.size => attr.allocated,
                    // Computing the remaining allocation needs a current extent map.
                    _ if self.last_extent_change(ino).is_some() => return None,
                    size => data_bytes(&local.content(ino, 0, size)?.parts.ok()?),
                };
                effects.push(Effect::Resized { size, allocated, time });
            }
            effects.push(Effect::Set { change: change.clone(), time });
            effects.iter().for_each(|effect| effect.apply(&mut attr));
            inodes.extend(effects.into_iter().map(|effect| (ino, effect)));
            Some(Ok(Plan {
                inodes,
                extent_change: change.size.map(|size| ExtentChange { ino, how: ExtentChangeKind::Truncated(size) }),
                on_refused: change.size.map(|_| Box::new(on_refused) as OnRefused),
                ..Plan::new(Op::Upload(Upload::Setattr { ino, change: change.clone() }), attr)
            }))
        })
    }

    /// Sets or removes an extended attribute. Needs all the inode's extended attributes in the cache.
    pub fn set_xattr_locally(
        self: &Arc<Self>,
        ino: Ino,
        name: &[u8],
        value: Option<(&[u8], XattrHow)>,
        upload: &Upload,
        written: Option<Time>,
    ) -> Option<Result<(), FsError>> {
        self.change_locally(ino, written, |local, attr, time| {
            let mut xattrs = local.xattrs(&attr)?.to_vec();
            let old_bytes = stored_bytes(&xattrs);
            // Sorted, as the server gives them.
            match (value, xattrs.binary_search_by(|(known, _)| known[..].cmp(name))) {
                (None | Some((_, XattrHow::Replace)), Err(_)) => return Some(Err(Refusal::NoAttribute)),
                (Some((_, XattrHow::Create)), Ok(_)) => return Some(Err(Refusal::Exists)),
                (Some((value, _)), Ok(known)) => xattrs[known].1 = Bytes::copy_from_slice(value),
                (Some((value, _)), Err(place)) => xattrs.insert(place, (name.to_vec(), Bytes::copy_from_slice(value))),
                (None, Ok(known)) => drop(xattrs.remove(known)),
            }
            let bytes = stored_bytes(&xattrs);
            if bytes > Upload::MAX_XATTRS_BYTES {
                return Some(Err(Refusal::NoSpace));
            }
            // The server releases this part of the reservation with the session's next `Reserve`.
            let reservation =
                self.context.client().quota().take_room(Resource::Bytes, bytes.saturating_sub(old_bytes))?;
            let capability = (name == Rights::CAPABILITY).then_some(value.is_some());
            let effect = Effect::Xattrs { has_xattrs: !xattrs.is_empty(), capability, time };
            local.put_xattrs(&attr, Arc::new(xattrs));
            Some(Ok((upload.clone(), effect, Some(reservation))))
        })
    }

    /// Sets or removes an ACL.
    pub fn set_acl_locally(
        self: &Arc<Self>,
        ino: Ino,
        which: AclKind,
        acl: Option<&Acl>,
        clear_setgid: bool,
        written: Option<Time>,
    ) -> Option<Result<(), FsError>> {
        self.change_locally(ino, written, |_, attr, time| {
            match (attr.kind, which) {
                (FileKind::Symlink, _) => return Some(Err(Refusal::Invalid)),
                (FileKind::Dir, _) | (_, AclKind::Access) => {}
                (_, AclKind::Default) if acl.is_some() => return Some(Err(Refusal::NotDirectory)),
                (_, AclKind::Default) => {}
            }
            let acl = acl.cloned();
            let upload = Upload::SetAcl { ino, which, acl: acl.clone(), clear_setgid };
            Some(Ok((upload, Effect::Acl { which, acl, clear_setgid, time }, None)))
        })
    }

    /// [`Self::locally`] for a change to one inode's metadata; `plan` gets its attributes. Earlier writes must have
    /// been submitted.
    fn change_locally(
        self: &Arc<Self>,
        ino: Ino,
        written: Option<Time>,
        plan: impl FnOnce(
            &mut LocalChange<'_>,
            Attr,
            Time,
        ) -> Option<Result<(Upload, Effect, Option<Reservation>), Refusal>>,
    ) -> Option<Result<(), FsError>> {
        self.locally(|local, time| {
            let (attr, mut inodes) = attr_with_pending_write(local, ino, written)?;
            let (upload, effect, reservation) = match plan(local, attr, time)? {
                Ok(planned) => planned,
                Err(refusal) => return Some(Err(refusal)),
            };
            inodes.push((ino, effect));
            Some(Ok(Plan { inodes, reservation, ..Plan::new(Op::Upload(upload), ()) }))
        })
    }
}

/// The size of extended attributes as the server stores them.
fn stored_bytes(xattrs: &[(Vec<u8>, Bytes)]) -> usize {
    xattrs.iter().map(|(name, value)| name.len() + value.len() + SealedValue::OVERHEAD_BYTES).sum()
}

/// The bytes of `parts` that are not holes.
fn data_bytes(parts: &[Part]) -> u64 {
    let data = parts.iter().filter_map(|part| match part {
        Part::Data(extent) => Some(u64::from(extent.len)),
        Part::Hole { .. } => None,
    });
    data.sum()
}

/// A delegated inode's attributes, with the time of its unacknowledged writes applied. Those writes precede the new
/// change in the log, so their time stays among that change's effects until its reply arrives.
fn attr_with_pending_write(
    local: &mut LocalChange<'_>,
    ino: Ino,
    written: Option<Time>,
) -> Option<(Attr, Vec<(Ino, Effect)>)> {
    let mut attr = local.inode(ino)?;
    let mut effects = Vec::new();
    if let Some(time) = written.filter(|time| *time >= attr.ctime)
        && !planted(Bug::WrittenLosesTime)
    {
        let effect = Effect::Written { time };
        effect.apply(&mut attr);
        effects.push((ino, effect));
    }
    Some((attr, effects))
}
