//! Changes that wait for the server, and the cache update for each reply.
//!
//! Some methods return their [`ChangeGuard`], which the caller holds until it has built its own reply. `locked_in` is
//! the session that holds a lock on the file: the change is valid in that session only.

use super::Changes;
use crate::error::FsError;
use crate::meta::cache::CacheUpdate;
use crate::meta::in_flight::ChangeGuard;
use kfs_client::reply::{Cloned, Removed, Renamed, ReplyType};
use kfs_client::{Reply, Request, RequestOptions, Reservation, Submitted, WaitLimit};
use proto::message::{
    Acl, AclKind, Attr, AttrChange, Delete, Extension, FallocateHow, FileKind, NewInode, Op, Owner, RenameHow, Upload,
};
use proto::planted::{Bug, planted};
use proto::{Ino, Name, Position, SessionId};
use std::ops::Range;

type Changed<T> = (Reply<T>, ChangeGuard);

impl Changes {
    pub async fn create_remotely(
        &self,
        dir: Ino,
        name: &Name,
        new: NewInode,
        reservation: Option<Reservation>,
        timeout: &WaitLimit,
    ) -> Result<Attr, FsError> {
        let create = Op::Upload(Upload::Create { dir, name: name.clone(), new });
        let (reply, _changing): Changed<Attr> = self.change_with(create, reservation, None, timeout).await?;
        let attr = &reply.outcome;
        self.meta.cache.update(self.context.leases(), &reply, |update| {
            update.created(attr);
            update.name(dir, name, Some((attr.ino, attr.kind)));
            update.dir_changed(dir, attr.ctime, i32::from(attr.kind == FileKind::Dir));
        });
        Ok(attr.clone())
    }

    /// Creates a file without a name. The caller must open it, because only a close releases it.
    pub async fn create_tmpfile(&self, dir: Ino, new: NewInode, timeout: &WaitLimit) -> Result<Attr, FsError> {
        let create = Upload::Create { dir, name: Name::new(b"O_TMPFILE")?, new };
        let (reply, _changing): Changed<Attr> = self.change_modified(create, Extension::Tmpfile, timeout).await?;
        let attr = &reply.outcome;
        self.meta.cache.update(self.context.leases(), &reply, |update| update.created(attr));
        Ok(attr.clone())
    }

    pub async fn remove_remotely(
        &self,
        dir: Ino,
        name: &Name,
        delete: Delete,
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        let (reply, _changing): Changed<Removed> = self.change(Op::Delete(delete), timeout).await?;
        let Removed(attr) = &reply.outcome;
        self.meta.cache.update(self.context.leases(), &reply, |update| {
            update.name(dir, name, None);
            update.attr(attr);
            update.dir_changed(dir, attr.ctime, -i32::from(attr.kind == FileKind::Dir));
        });
        Ok(())
    }

    pub async fn link_remotely(
        &self,
        ino: Ino,
        dir: Ino,
        name: &Name,
        is_tmpfile: bool,
        timeout: &WaitLimit,
    ) -> Result<(Attr, ChangeGuard), FsError> {
        let link = Upload::Link { ino, dir, name: name.clone() };
        let (reply, changing): Changed<Attr> = match is_tmpfile {
            true => self.change_modified(link, Extension::Tmpfile, timeout).await?,
            false => self.change(Op::Upload(link), timeout).await?,
        };
        let attr = &reply.outcome;
        self.meta.cache.update(self.context.leases(), &reply, |update| {
            update.attr(attr);
            update.name(dir, name, Some((attr.ino, attr.kind)));
            update.dir_changed(dir, attr.ctime, 0);
        });
        Ok((attr.clone(), changing))
    }

    pub async fn rename_remotely(
        &self,
        (from_dir, from): (Ino, &Name),
        (to_dir, to): (Ino, &Name),
        how: RenameHow,
        timeout: &WaitLimit,
    ) -> Result<ChangeGuard, FsError> {
        let op = Upload::Rename { from_dir, from: from.clone(), to_dir, to: to.clone(), how };
        let (reply, changing): Changed<Renamed> = self.change(Op::Upload(op), timeout).await?;
        let Renamed { moved, other } = &reply.outcome;
        self.meta.cache.update(self.context.leases(), &reply, |update| {
            renamed(update, (from_dir, from), (to_dir, to), how, moved, other.as_deref());
        });
        Ok(changing)
    }

    pub async fn rename_with_whiteout(
        &self,
        rename: Upload,
        (uid, gid): (Owner, Owner),
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        let (reply, changing): Changed<Renamed> =
            self.change_modified(rename, Extension::Whiteout { uid, gid }, timeout).await?;
        let Renamed { moved, other } = &reply.outcome;
        // The reply lacks the whiteout, so the cache takes no leases from it and reads both directories again.
        self.meta.cache.update_from(self.context.leases(), reply.at, reply.order, &[], &[], |update| {
            update.attr(moved);
            other.iter().for_each(|other| update.attr(other));
        });
        changing.abandon();
        Ok(())
    }

    pub async fn set_remotely(
        &self,
        ino: Ino,
        change: AttrChange,
        locked_in: Option<SessionId>,
        timeout: &WaitLimit,
    ) -> Result<(Attr, ChangeGuard), FsError> {
        let size = change.size;
        let op = Op::Upload(Upload::Setattr { ino, change });
        let (reply, changing): Changed<Attr> = self.change_with(op, None, locked_in, timeout).await?;
        let attr = &reply.outcome;
        match size {
            Some(size) => self.meta.content_changed(&reply, attr, |map| map.truncate(size)),
            None => self.meta.cache.update(self.context.leases(), &reply, |update| update.attr(attr)),
        }
        Ok((attr.clone(), changing))
    }

    pub async fn set_xattr_remotely(&self, ino: Ino, upload: Upload, timeout: &WaitLimit) -> Result<(), FsError> {
        let result = self.change(Op::Upload(upload), timeout).await;
        if result.is_err() {
            // An attempt to complete the change locally may have cached the new value.
            self.meta.cache.update_from(self.context.leases(), Position::default(), 0, &[], &[], |update| {
                update.xattrs_changed(ino)
            });
        }
        let (reply, _changing): Changed<Attr> = result?;
        let attr = &reply.outcome;
        self.meta.cache.update(self.context.leases(), &reply, |update| {
            update.attr(attr);
            update.xattrs_changed(ino);
        });
        Ok(())
    }

    pub async fn set_acl_remotely(
        &self,
        ino: Ino,
        which: AclKind,
        acl: Option<Acl>,
        clear_setgid: bool,
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        let op = Op::Upload(Upload::SetAcl { ino, which, acl, clear_setgid });
        let (reply, _changing): Changed<Attr> = self.change(op, timeout).await?;
        let attr = &reply.outcome;
        self.meta.cache.update(self.context.leases(), &reply, |update| update.attr(attr));
        Ok(())
    }

    pub async fn allocate_remotely(
        &self,
        ino: Ino,
        range: Range<u64>,
        how: FallocateHow,
        locked_in: Option<SessionId>,
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        let op = Op::Upload(Upload::Fallocate { ino, offset: range.start, len: range.end - range.start, how });
        let (reply, _changing): Changed<Attr> = self.change_with(op, None, locked_in, timeout).await?;
        let attr = &reply.outcome;
        self.meta.content_changed(&reply, attr, |map| {
            if how.clears() {
                map.clear(range.start, range.end);
            }
        });
        Ok(())
    }

    /// Copies a range on the server. Returns the number of bytes copied.
    pub async fn copy_remotely(
        &self,
        from: proto::message::Range,
        (to, to_offset): (Ino, u64),
        locked_in: Option<SessionId>,
        timeout: &WaitLimit,
    ) -> Result<u64, FsError> {
        let op = Op::Upload(Upload::Clone { from, to, to_offset });
        let (reply, _changing): Changed<Cloned> = self.change_with(op, None, locked_in, timeout).await?;
        let Cloned { to: attr, len } = &reply.outcome;
        self.meta.content_changed(&reply, attr, |map| map.forget(to_offset, to_offset.saturating_add(*len)));
        Ok(*len)
    }

    /// Sends a change of names or attributes, and waits for the reply. Drop the guard only after caching the reply: a
    /// program that has seen the result of a later request must not then see the state before this change.
    async fn change<T: ReplyType>(&self, op: Op, timeout: &WaitLimit) -> Result<Changed<T>, FsError> {
        self.change_with(op, None, None, timeout).await
    }

    /// [`Self::change`] with a quota reservation, or bound to the session of a lock.
    async fn change_with<T: ReplyType>(
        &self,
        op: Op,
        reservation: Option<Reservation>,
        locked_in: Option<SessionId>,
        timeout: &WaitLimit,
    ) -> Result<Changed<T>, FsError> {
        let client = self.context.client();
        let submit = |op| {
            let options = RequestOptions { time: client.now(), only_in: locked_in, local: None, known: None };
            let submit = || client.requests().submit(Request::new(op).with_options(options).awaited());
            match reservation {
                Some(reservation) => reservation.spend(submit),
                None => submit(),
            }
        };
        self.await_change(op, submit, timeout).await
    }

    /// [`Self::change`] with a modifier.
    async fn change_modified<T: ReplyType>(
        &self,
        upload: Upload,
        modifier: Extension,
        timeout: &WaitLimit,
    ) -> Result<Changed<T>, FsError> {
        let submit = |op| self.context.client().requests().submit(Request::new(op).with_modifier(modifier));
        self.await_change(Op::Upload(upload), submit, timeout).await
    }

    /// Submits a change and waits for its reply. After an error, the change is either withdrawn or reported as a failed
    /// call.
    async fn await_change<T: ReplyType>(
        &self,
        op: Op,
        submit: impl FnOnce(Op) -> Submitted,
        timeout: &WaitLimit,
    ) -> Result<Changed<T>, FsError> {
        let client = self.context.client();
        client.requests().wait_until_online(timeout).await?;
        let changing = ChangeGuard::begin(&self.meta, &op);
        let mut submitted = submit(op.clone());
        client.requests().somebody_waits();
        match client.requests().wait(&mut submitted, timeout).await {
            Ok(reply) => {
                if reply.is_err() {
                    client.requests().report_failed_call(&op, &reply);
                }
                let reply = reply?;
                // Process earlier local changes first, because some replies are applied as deltas.
                if let Err(error) = self.wait_acknowledged(reply.order, timeout).await {
                    changing.abandon();
                    changing.on_late_reply(Some(&reply));
                    client.requests().report_failed_call(&op, &Ok(reply));
                    return Err(error);
                }
                Ok((reply.typed()?, changing))
            }
            Err(error) => {
                // If Kafka has the request, it may still take effect at any moment.
                changing.abandon();
                let late_reply = client.requests().withdraw(&op, submitted);
                proto::task::spawn_on(self.context.runtime(), async move {
                    changing.on_late_reply(late_reply.await.as_ref());
                    drop(changing);
                });
                Err(error.into())
            }
        }
    }
}

/// Caches the names and attributes that result from a rename.
fn renamed(
    update: &mut CacheUpdate<'_>,
    from: (Ino, &Name),
    to: (Ino, &Name),
    how: RenameHow,
    moved: &Attr,
    other: Option<&Attr>,
) {
    let is_dir = |attr: &Attr| attr.kind == FileKind::Dir;
    update.attr(moved);
    if !planted(Bug::RenameForgetsTarget) {
        update.name(to.0, to.1, Some((moved.ino, moved.kind)));
    }
    // POSIX: a rename does nothing if both names refer to the same inode.
    if other.is_some_and(|other| other.ino == moved.ino) {
        return;
    }
    if let Some(other) = other {
        update.attr(other);
    }
    let left = other.filter(|_| how == RenameHow::Exchange);
    update.name(from.0, from.1, left.map(|other| (other.ino, other.kind)));
    for dir in [from.0, to.0] {
        // Link counts change only if a directory is moved or replaced. That is rare, so fetch the attributes again.
        match is_dir(moved) || other.is_some_and(is_dir) {
            true => update.attr_changed(dir),
            false => update.dir_changed(dir, moved.ctime, 0),
        }
    }
}
