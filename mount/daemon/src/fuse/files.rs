//! Translates the calls that open, sync and close files.

use super::convert::{GENERATION, empty_reply, file_attr, log_errno, open_flags};
use super::credentials::caller;
use super::notify::HELPER_HANDLE;
use super::{KfsFuse, routed};
use fuser::{FileHandle, INodeNo, LockOwner, OpenFlags, Owner, ReplyCreate, ReplyEmpty, ReplyOpen, Request};
use kfs_fs::{CreateHow, OpenHow, Pages};
use kfs_routing::{Router, is_past};
use kfs_sys::interrupt::Kind;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

impl KfsFuse {
    pub(super) fn on_open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        if let Some(call) = self.helper_call(req) {
            return call.open(reply);
        }
        let is_read_only = flags.0 & libc::O_ACCMODE == libc::O_RDONLY;
        if is_past(ino.0) && is_read_only {
            return self.open_past(req, ino, reply);
        }
        let route = if is_read_only { Router::readable } else { Router::writable };
        let fs = routed!(reply, route(&self.router, ino.0));
        let wait_limit = self.wait_limit(&fs, req, Kind::Ordinary);
        let (how, attempt) = (OpenHow::of_flags(flags.0), self.retries.attempt(req.pid()));
        let keeps_atime = flags.0 & libc::O_NOATIME != 0;
        let work = async move {
            let opened = attempt.finish(fs.files().open_as(ino.0, how, &wait_limit).await)?;
            fs.files().note_access_mode(opened.handle, flags.0);
            if keeps_atime {
                fs.files().keep_atime(opened.handle);
            } else if how.reads && opened.pages == Pages::Keep {
                fs.files().opened_to_read(opened.handle);
            }
            Ok(opened)
        };
        self.run_call("open", reply, work, |reply, opened| {
            reply.opened(FileHandle(opened.handle), open_flags(&opened))
        });
    }

    pub(super) fn on_create(
        &self,
        req: &Request,
        (parent, name): (INodeNo, &OsStr),
        mode: u32,
        flags: i32,
        (owner, umask): (Owner, u32),
        reply: ReplyCreate,
    ) {
        let fs = routed!(reply, self.router.writable(parent.0));
        let (name, who) = (name.to_owned(), caller(owner, umask));
        let wait_limit = self.wait_limit(&fs, req, Kind::Ordinary);
        let may_bypass =
            self.can_mmap_direct_io && flags & (libc::O_ACCMODE | libc::O_SYNC | libc::O_DSYNC) == libc::O_WRONLY;
        let how = CreateHow { append: flags & libc::O_APPEND != 0, may_bypass };
        let (showing, inodes, entry_name) = (fs.showing(), self.inodes.clone(), name.clone());
        let (attempt, notify) = (self.retries.attempt(req.pid()), self.notify.clone());
        let work = async move {
            let _creating = fs.client().handles().creating_file();
            let created = attempt.create(&fs, who, (parent.0, name.as_bytes()), (mode, flags, how), &wait_limit).await;
            created.inspect(|(_, opened)| fs.files().note_access_mode(opened.handle, flags))
        };
        self.run_call("create", reply, work, move |reply, (stat, opened)| {
            if let Some(notify) = notify {
                notify.emitter.names().add(parent.0, entry_name.as_bytes(), &stat);
            }
            let handle = FileHandle(opened.handle);
            let ttl = showing.entry(parent.0, entry_name.as_bytes(), &stat);
            reply.created(&ttl, &file_attr(&stat, &inodes), GENERATION, handle, open_flags(&opened));
        });
    }

    pub(super) fn on_tmpfile(
        &self,
        req: &Request,
        parent: INodeNo,
        mode: u32,
        flags: i32,
        (owner, umask): (Owner, u32),
        reply: ReplyCreate,
    ) {
        let fs = routed!(reply, self.router.writable(parent.0));
        let wait_limit = self.wait_limit(&fs, req, Kind::Ordinary);
        let (who, append, inodes) = (caller(owner, umask), flags & libc::O_APPEND != 0, self.inodes.clone());
        let attempt = self.retries.attempt(req.pid());
        let work = async move {
            let created = fs.files().tmpfile(who, parent.0, mode, append, &wait_limit).await;
            let created = attempt.finish_in(&[parent.0], created).await;
            created.inspect(|(_, opened)| fs.files().note_access_mode(opened.handle, flags))
        };
        self.run_call("tmpfile", reply, work, move |reply, (stat, opened)| {
            let handle = FileHandle(opened.handle);
            reply.created(&Duration::ZERO, &file_attr(&stat, &inodes), GENERATION, handle, open_flags(&opened));
        });
    }

    // Read-only handles need FLUSH too, because it releases the closing process's locks.
    pub(super) fn on_flush(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        if is_past(ino.0) || fh == HELPER_HANDLE {
            return reply.ok();
        }
        let fs = routed!(reply, self.router.readable(ino.0));
        let (wait_limit, unlock_limit) =
            (self.wait_limit(&fs, req, Kind::Flush), self.wait_limit(&fs, req, Kind::Parting));
        self.lock_handles.flush((ino.0, fh.0), lock_owner.0);
        let work = async move { fs.files().flush_and_unlock(fh.0, lock_owner.0, &wait_limit, &unlock_limit).await };
        self.run_call("flush", reply, work, |reply, ()| reply.ok());
    }

    pub(super) fn on_release(&self, ino: INodeNo, fh: FileHandle, reply: ReplyEmpty) {
        if fh == HELPER_HANDLE {
            return reply.ok();
        }
        if is_past(ino.0) {
            return self.release_past(fh, reply);
        }
        empty_reply(
            reply,
            self.lock_handles.release(&self.router.nearest(ino.0), (ino.0, fh.0)).map_err(|e| log_errno("release", e)),
        );
        self.busy_poll.wait_for_call();
    }

    pub(super) fn on_fsync(&self, req: &Request, ino: INodeNo, fh: FileHandle, reply: ReplyEmpty) {
        if is_past(ino.0) {
            return reply.ok();
        }
        let fs = routed!(reply, self.router.readable(ino.0));
        let wait_limit = self.fsync_wait_limit(&fs, req);
        let work = async move { fs.files().fsync(fh.0, &wait_limit).await };
        self.run_call("fsync", reply, work, |reply, ()| reply.ok());
    }
}
