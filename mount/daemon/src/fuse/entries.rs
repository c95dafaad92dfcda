//! Translates the calls that look up, create, rename and remove directory entries.

use super::convert::{GENERATION, file_attr, log_errno, lookup_reply, node_kind};
use super::credentials::caller;
use super::{KfsFuse, routed};
use fuser::{FileType, INodeNo, Owner, RenameFlags, ReplyEmpty, ReplyEntry, Request};
use kfs_client::WaitLimit;
use kfs_fs::error::FsError;
use kfs_fs::{Fs, KernelTtl, NewNode, Stat};
use kfs_sys::interrupt::Kind;
use kfs_sys::mountinfo::carries_mounts;
use proto::message::RenameHow;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

impl KfsFuse {
    pub(super) fn on_lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        if let Some(call) = self.helper_call(req) {
            return call.lookup(parent, name, reply);
        }
        let (router, wait_limit) = self.router_and_wait_limit(req, parent);
        let (name, inodes, device, tid) = (name.as_bytes().to_vec(), self.inodes.clone(), self.device, req.pid());
        let (attempt, notify) = (self.retries.attempt(tid), self.notify.clone());
        let work = async move {
            let ordinary = |fs| lookup_in(fs, parent.0, &name, device, &wait_limit);
            let real = |fs| attempt.lookup(fs, (parent.0, &name), ordinary, &wait_limit);
            let entry = router.lookup(parent.0, &name, tid, real, &wait_limit).await?;
            if let (Some(notify), Some(stat)) = (&notify, &entry.stat) {
                Box::pin(notify.found(parent.0, &name, stat)).await;
            }
            Ok(entry)
        };
        let router = self.router.clone();
        self.run_call("lookup", reply, work, move |reply, entry| lookup_reply(reply, &router, &inodes, entry));
    }

    /// Notes that the kernel has dropped references to an inode. Only `notify` counts lookups. Otherwise an inode stays
    /// valid for as long as it has a name.
    pub(super) fn on_forget(&self, ino: INodeNo, nlookup: u64) {
        if let Some(notify) = &self.notify {
            notify.emitter.names().forget(ino.0, nlookup);
        }
        self.router.nearest(ino.0).cached().forgotten(ino.0);
    }

    pub(super) fn on_mknod(
        &self,
        req: &Request,
        (parent, name): (INodeNo, &OsStr),
        (kind, mode): (FileType, u32),
        rdev: u32,
        (owner, umask): (Owner, u32),
        reply: ReplyEntry,
    ) {
        if let Some(call) = self.helper_call(req) {
            return call.make(parent, name, reply);
        }
        let fs = routed!(reply, self.router.writable(parent.0));
        let Some(kind) = node_kind(kind) else { return reply.error(log_errno("mknod", FsError::BadFlags)) };
        let (name, who) = (name.to_owned(), caller(owner, umask));
        let wait_limit = self.wait_limit(&fs, req, Kind::Ordinary);
        let node = NewNode { kind, mode, rdev };
        let send_entry = self.new_entry_replier(fs.showing(), parent, &name);
        let attempt = self.retries.attempt(req.pid());
        let work = async move {
            let created = fs.names().mknod(who, parent.0, name.as_bytes(), node, &wait_limit).await;
            attempt.finish_in(&[parent.0], created).await
        };
        self.run_call("mknod", reply, work, send_entry);
    }

    pub(super) fn on_mkdir(
        &self,
        req: &Request,
        (parent, name): (INodeNo, &OsStr),
        mode: u32,
        (owner, umask): (Owner, u32),
        reply: ReplyEntry,
    ) {
        if let Some(call) = self.helper_call(req) {
            return call.make(parent, name, reply);
        }
        let fs = routed!(reply, self.router.for_mkdir(parent.0, name.as_bytes()));
        let (name, who) = (name.to_owned(), caller(owner, umask));
        let wait_limit = self.wait_limit(&fs, req, Kind::Ordinary);
        let send_entry = self.new_entry_replier(fs.showing(), parent, &name);
        let attempt = self.retries.attempt(req.pid());
        let work = async move {
            let created = fs.names().mkdir(who, parent.0, name.as_bytes(), mode, &wait_limit).await;
            attempt.finish_in(&[parent.0], created).await
        };
        self.run_call("mkdir", reply, work, send_entry);
    }

    pub(super) fn on_unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        if let Some(call) = self.helper_call(req) {
            return call.remove(parent, name, reply);
        }
        let fs = routed!(reply, self.router.writable(parent.0));
        let (name, wait_limit) = (name.to_owned(), self.wait_limit(&fs, req, Kind::Ordinary));
        let (router, tid) = (self.router.clone(), req.pid());
        let attempt = self.retries.attempt(tid);
        let work = async move {
            let unlinked = router.unlink(&fs, (parent.0, name.as_bytes()), tid, &wait_limit).await;
            attempt.finish_in(&[parent.0], unlinked).await
        };
        self.run_call("unlink", reply, work, |reply, ()| reply.ok());
    }

    pub(super) fn on_rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        if let Some(call) = self.helper_call(req) {
            return call.remove(parent, name, reply);
        }
        let fs = routed!(reply, self.router.writable(parent.0));
        let (name, wait_limit) = (name.to_owned(), self.wait_limit(&fs, req, Kind::Ordinary));
        let (router, attempt) = (self.router.clone(), self.retries.attempt(req.pid()));
        let work = async move {
            attempt.finish_in(&[parent.0], router.rmdir(&fs, (parent.0, name.as_bytes()), &wait_limit).await).await
        };
        self.run_call("rmdir", reply, work, |reply, ()| reply.ok());
    }

    pub(super) fn on_symlink(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let fs = routed!(reply, self.router.for_symlink(parent.0, target.as_os_str().as_bytes()));
        let (name, target) = (name.to_owned(), target.as_os_str().to_owned());
        let (who, wait_limit) = (caller(owner, 0), self.wait_limit(&fs, req, Kind::Ordinary));
        let send_entry = self.new_entry_replier(fs.showing(), parent, &name);
        let attempt = self.retries.attempt(req.pid());
        let work = async move {
            let created = fs.names().symlink(who, parent.0, name.as_bytes(), target.as_bytes(), &wait_limit).await;
            attempt.finish_in(&[parent.0], created).await
        };
        self.run_call("symlink", reply, work, send_entry);
    }

    pub(super) fn on_rename(
        &self,
        req: &Request,
        (parent, name): (INodeNo, &OsStr),
        (newparent, newname): (INodeNo, &OsStr),
        flags: RenameFlags,
        owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        if let Some(call) = self.helper_call(req) {
            return call.rename((parent, name), (newparent, newname), reply);
        }
        let fs = routed!(reply, self.router.for_rename(parent.0, newparent.0));
        let how = match flags.difference(RenameFlags::RENAME_WHITEOUT) {
            f if f.is_empty() => RenameHow::Replace,
            RenameFlags::RENAME_NOREPLACE => RenameHow::NoReplace,
            RenameFlags::RENAME_EXCHANGE => RenameHow::Exchange,
            _ => return reply.error(log_errno("rename", FsError::BadFlags)),
        };
        let (name, newname) = (name.to_owned(), newname.to_owned());
        let wait_limit = self.wait_limit(&fs, req, Kind::Ordinary);
        let (router, attempt) = (self.router.clone(), self.retries.attempt(req.pid()));
        let notify = self.notify.clone();
        let work = async move {
            let (from, to) = ((parent.0, name.as_bytes()), (newparent.0, newname.as_bytes()));
            // Only `RENAME_WHITEOUT` creates an inode, and so has an owner.
            let result = router.rename(&fs, [from, to], how, owner.map(|owner| caller(owner, 0)), &wait_limit).await;
            if let Some(notify) = notify.filter(|_| result.is_ok()) {
                notify.emitter.names().rename(from, to, how == RenameHow::Exchange);
            }
            attempt.finish_in(&[parent.0, newparent.0], result).await
        };
        self.run_call("rename", reply, work, |reply, ()| reply.ok());
    }

    pub(super) fn on_link(&self, req: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        let fs = routed!(reply, self.router.writable_from(ino.0, newparent.0));
        let (name, wait_limit) = (newname.to_owned(), self.wait_limit(&fs, req, Kind::Ordinary));
        let send_entry = self.new_entry_replier(fs.showing(), newparent, &name);
        let attempt = self.retries.attempt(req.pid());
        let work = async move { attempt.link(&fs, ino.0, newparent.0, name.as_bytes(), &wait_limit).await };
        self.run_call("link", reply, work, send_entry);
    }

    /// Returns the function that replies with a newly created entry. Call this before creating the entry.
    fn new_entry_replier(
        &self,
        showing: KernelTtl,
        dir: INodeNo,
        name: &OsStr,
    ) -> impl FnOnce(ReplyEntry, Stat) + Send + 'static {
        let (inodes, name, notify) = (self.inodes.clone(), name.to_owned(), self.notify.clone());
        move |reply, stat| {
            if let Some(notify) = notify {
                notify.emitter.names().add(dir.0, name.as_bytes(), &stat);
            }
            let (attr_ttl, name_ttl) = (showing.attributes(&stat), showing.name(dir.0, name.as_bytes()));
            reply.entry_with_ttls(&attr_ttl, &name_ttl, &file_attr(&stat, &inodes), GENERATION);
        }
    }
}

/// Looks a name up in one filesystem of the mount on `device`.
async fn lookup_in(fs: Fs, dir: u64, name: &[u8], device: (u32, u32), wait_limit: &WaitLimit) -> Result<Stat, FsError> {
    match fs.names().lookup_on_the_way(dir, name, wait_limit).await {
        // On any error but `ENOMEM`, the kernel drops the entry. That detaches the mounts below it and breaks working
        // directories there. So during an outage, return the last known directory; calls inside it still go to the
        // server. Avoid that for a file, which may have been replaced and would be opened when the server returns.
        Err(error) if error.is_silence() => match fs.cached().last_known(dir, name) {
            Some(known) if known.appears_as_dir() || carries_mounts(device) => Ok(known),
            None if carries_mounts(device) => Err(FsError::NotLookedUp),
            _ => Err(error),
        },
        found => found,
    }
}
