//! Translates FUSE calls into [`Fs`] calls.
//!
//! * Only this module and its submodules use `fuser`'s requests and replies.
//! * A callback never blocks. It replies on the FUSE thread if the caches have the result, and otherwise continues as a
//!   task.
//! * A callback first maps the kernel's inode numbers to those of [`Fs`]; replies map them back.
//! * The [`Router`] then picks the filesystem: the mount's root, or a share.
//! * Each call gets exactly one reply. A dropped reply reaches the program as `EIO`.
//! * The kernel caches pages. It caches names and attributes only while no other client can change them; otherwise the
//!   mount's own caches serve them.

mod busy_poll;
mod compat32;
mod convert;
mod entry_invalidator;
mod history;
mod inodes;
mod interrupts;
mod locks;
mod notify;
mod page_invalidator;
mod retries;
mod serving;
mod signals;
mod standby;
mod warm;

pub(crate) use convert::system_time;

pub(crate) use serving::serve_with;
pub use serving::{Serving, serve, unless_gone};

use crate::notify::Notifier;
use busy_poll::BusyPoll;
use bytes::Bytes;
use compat32::ShortOffsets;
use convert::{
    GENERATION, attr_reply, copy_reply, data_reply, dot_attr, empty_reply, entry_reply, fallocate_mode, file_attr,
    file_type, lock_mode, lock_reply, log_errno, lookup_reply, node_kind, open_flags, route_errno, seek_reply,
    set_time, xattr_reply,
};
use fuser::{
    AccessFlags, CopyFileRangeFlags, Errno, FileHandle, Filesystem, FopenFlags, Generation, INodeNo, InitFlags,
    IoctlFlags, KernelConfig, LockOwner, OpenFlags, Owner, PollEvents, PollFlags, PollNotifier, RenameFlags, ReplyAttr,
    ReplyBmap, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl,
    ReplyLock, ReplyLseek, ReplyOpen, ReplyPoll, ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr, Request, RequestId,
    StatxMask, TimeOrNow, WriteFlags,
};
use inodes::InodeNumbers;
use interrupts::Interrupts;
use kfs_client::Patience;
use kfs_fs::error::FsError;
use kfs_fs::{
    Caller, CreateHow, DirEntry, Fs, LockCall, NewNode, OpenHow, Pages, ROOT, Seek, SetAttr, Showing, Stat, WriteHow,
    acl_kind,
};
use kfs_routing::{Router, is_past, is_virtual, past_attr_ttl};
use kfs_sys::group::{acts_as_owner, keeps_setgid, keeps_setid};
use kfs_sys::interrupt::{Kind, Watcher};
use kfs_sys::mountinfo::carries_mounts;
use locks::{LockHandles, LockRequest};
use notify::HELPER_HANDLE;
use proto::inline;
use proto::message::{FileKind, LockKind, LockRange, RenameHow, XattrHow};
use retries::Retries;
use std::ffi::OsStr;
use std::future::Future;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

/// The largest write that the kernel sends. This equals the kernel's default limit.
const MAX_WRITE_BYTES: u32 = 1 << 20;
/// The maximum number of read-ahead and other background requests in flight.
const MAX_BACKGROUND: u16 = 64;
/// The unit of `statfs`, in bytes.
const STATFS_BLOCK_BYTES: u64 = 4096;

/// The filesystem that the router chose. Otherwise the callback replies with the error and returns.
macro_rules! routed {
    ($reply:ident, $route:expr) => {
        match $route {
            Ok(fs) => fs,
            Err(error) => return $reply.error(route_errno(error)),
        }
    };
}

struct KfsFuse {
    router: Arc<Router>,
    retries: Arc<Retries>,
    /// The kernel can expire a directory entry without dropping it (`FUSE_HAS_EXPIRE_ONLY`).
    can_expire_entries: Arc<AtomicBool>,
    /// The kernel allows mmap on handles that bypass the page cache (`FUSE_DIRECT_IO_ALLOW_MMAP`).
    can_mmap_direct_io: bool,
    /// The mount's major and minor device number, as in mountinfo.
    device: (u32, u32),
    runtime: tokio::runtime::Handle,
    watcher: Watcher,
    interrupts: Arc<Interrupts>,
    lock_handles: Arc<LockHandles>,
    inodes: Arc<InodeNumbers>,
    /// Set with the option `compat32`.
    compat32: Option<Arc<ShortOffsets>>,
    /// Set with the option `notify`.
    notify: Option<Arc<Notifier>>,
    busy_poll: BusyPoll,
}

impl KfsFuse {
    /// For calls that go through the router, which opens a share on demand.
    fn router_and_wait_limit(&self, req: &Request, ino: INodeNo) -> (Arc<Router>, Patience) {
        (self.router.clone(), self.wait_limit(&self.router.nearest(ino.0), req, Kind::Ordinary))
    }

    /// Returns the function that replies with a newly created entry. Call this before creating the entry.
    fn new_entry_replier(
        &self,
        showing: Showing,
        dir: INodeNo,
        name: &OsStr,
    ) -> impl FnOnce(ReplyEntry, Result<Stat, Errno>) + Send + 'static {
        let (inodes, name, notify) = (self.inodes.clone(), name.to_owned(), self.notify.clone());
        move |reply, result| {
            if let (Some(notify), Ok(stat)) = (notify, &result) {
                notify.emitter.names().add(dir.0, name.as_bytes(), stat);
            }
            entry_reply(reply, &showing, &inodes, (dir.0, name.as_bytes()), result);
        }
    }

    /// The entries after `offset`, with the offsets that the kernel is to see.
    fn list(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        stats: bool,
    ) -> impl Future<Output = Result<Vec<DirEntry>, FsError>> + Send + use<> {
        let (router, wait_limit) = self.router_and_wait_limit(req, ino);
        let (dir, offsets) = ((ino.0, fh.0), self.compat32.clone());
        async move {
            let real = offsets.as_ref().map_or(offset, |offsets| offsets.widen(dir, offset));
            let mut entries = router.readdir(dir, real, stats, &wait_limit).await?;
            if let Some(offsets) = offsets {
                offsets.shorten(dir, offset, &mut entries);
            }
            Ok(entries)
        }
    }

    fn lock_request(
        &self,
        fs: Fs,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        call: LockCall,
        waits: bool,
    ) -> LockRequest {
        let wait_limit = match waits {
            true => fs.client().patience().or(self.interrupts.of(req.request_id())),
            false => self.wait_limit(&fs, req, Kind::Ordinary),
        };
        let handles = self.lock_handles.clone();
        LockRequest { fs, handles, file: (ino.0, fh.0), call, tid: req.pid(), wait_limit }
    }

    /// Runs `work` and passes its result to `done`: on this thread if it is ready at once, and otherwise on the thread
    /// that wakes it.
    fn run_call<T, R>(
        &self,
        op: &'static str,
        reply: R,
        work: impl Future<Output = Result<T, FsError>> + Send + 'static,
        done: impl FnOnce(R, Result<T, Errno>) + Send + 'static,
    ) where
        T: Send + 'static,
        R: Send + 'static,
    {
        // Boxed because an async block would store the captured future twice, and these futures have several KiB.
        let work = Box::pin(work);
        inline::start(&self.runtime, async move {
            let _timer = crate::metrics::CALLS.start(op);
            done(reply, work.await.map_err(|e| log_errno(op, e)));
        });
        self.busy_poll.wait_for_call();
    }
}

fn caller(owner: Owner, umask: u32) -> Caller {
    Caller { uid: owner.uid, gid: owner.gid, umask }
}

/// Only idmapped mounts omit the caller's ids, and `init` does not allow those.
fn caller_uid(req: &Request) -> u32 {
    req.uid().unwrap_or(u32::MAX)
}

/// Returns a check whether the caller may keep setuid and setgid bits. It is valid only while the caller waits for the
/// reply.
fn setid_check(req: &Request) -> impl FnOnce() -> bool + Send + use<> {
    let (tid, uid) = (req.pid(), caller_uid(req));
    move || keeps_setid(tid, uid)
}

/// Returns a check whether the caller is in a group, or privileged enough to keep its setgid bit. It is valid only
/// while the caller waits for the reply.
fn group_check(req: &Request) -> impl Fn(u32) -> bool + Send + use<> {
    let (tid, uid, gid) = (req.pid(), caller_uid(req), req.gid().unwrap_or(u32::MAX));
    move |group| keeps_setgid(tid, uid, gid, group)
}

/// An `fcntl` lock. FUSE does not distinguish open file description locks from process locks.
fn range_call(owner: LockOwner, pid: u32, range: LockRange) -> LockCall {
    LockCall { owner: owner.0, kind: Some(LockKind::Process), pid, range }
}

/// Looks a name up in one filesystem of the mount on `device`.
async fn lookup_in(fs: Fs, dir: u64, name: &[u8], device: (u32, u32), wait_limit: &Patience) -> Result<Stat, FsError> {
    match fs.lookup_on_the_way(dir, name, wait_limit).await {
        // On any error but `ENOMEM`, the kernel drops the entry. That detaches the mounts below it and breaks working
        // directories there. So during an outage, return the last known directory; calls inside it still go to the
        // server. Avoid that for a file, which may have been replaced and would be opened when the server returns.
        Err(error) if error.is_silence() => match fs.last_known(dir, name) {
            Some(known) if known.kind == FileKind::Dir || carries_mounts(device) => Ok(known),
            None if carries_mounts(device) => Err(FsError::NotLookedUp),
            _ => Err(error),
        },
        found => found,
    }
}

impl Filesystem for KfsFuse {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // Not requested: write-back caching, automatic invalidation on mtime changes, and asynchronous direct I/O. The
        // last would reorder the parts of a large append, and keep stale pages that were read before a write arrived.
        for wanted in [
            // The kernel enforces ACLs. kfs applies the umask itself, because a default ACL overrides it.
            InitFlags::FUSE_POSIX_ACL,
            InitFlags::FUSE_DONT_MASK,
            InitFlags::FUSE_PARALLEL_DIROPS,
            InitFlags::FUSE_CACHE_SYMLINKS,
            // Since Linux 5.11; before, the kernel clears setuid bits itself.
            InitFlags::FUSE_HANDLE_KILLPRIV_V2,
        ] {
            // Each capability is optional.
            let _ = config.add_capabilities(wanted);
        }
        // A mount of the past leaves locks to the kernel, so that they cannot block the live files.
        if self.router.nearest(ROOT).client().pinned().is_none() {
            let _ = config.add_capabilities(InitFlags::FUSE_POSIX_LOCKS | InitFlags::FUSE_FLOCK_LOCKS);
        }
        // Since Linux 6.9. A file handle would work only while the kernel caches its inode.
        let _ = config.add_capabilities(InitFlags::FUSE_NO_EXPORT_SUPPORT);
        // With `notify`, the kernel must look a name up before each use.
        let caches_names = self.notify.is_none();
        if caches_names {
            let _ = config.add_capabilities(InitFlags::FUSE_DO_READDIRPLUS | InitFlags::FUSE_READDIRPLUS_AUTO);
        }
        // Since Linux 6.2.
        let can_expire_entries = caches_names && config.add_capabilities(InitFlags::FUSE_HAS_EXPIRE_ONLY).is_ok();
        self.can_expire_entries.store(can_expire_entries, Ordering::Relaxed);
        // Since Linux 6.6.
        self.can_mmap_direct_io = config.add_capabilities(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP).is_ok();
        let _ = config.set_max_write(MAX_WRITE_BYTES);
        if let Err(max) = config.set_max_readahead(u32::MAX) {
            let _ = config.set_max_readahead(max);
        }
        let _ = config.set_max_background(MAX_BACKGROUND);
        Ok(())
    }

    fn interrupt(&self, _req: &Request, request_id: RequestId) -> Result<(), Errno> {
        self.interrupts.add(request_id);
        Ok(())
    }

    fn lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let parent = self.inodes.to_fs(parent);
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
        self.run_call("lookup", reply, work, move |reply, result| lookup_reply(reply, &router, &inodes, result));
    }

    /// Only `notify` counts lookups. Otherwise an inode stays valid for as long as it has a name.
    fn forget(&self, _req: &Request, ino: INodeNo, nlookup: u64) {
        let ino = self.inodes.to_fs(ino);
        if let Some(notify) = &self.notify {
            notify.emitter.names().forget(ino.0, nlookup);
        }
        self.router.nearest(ino.0).forgotten(ino.0);
    }

    fn getattr(&self, req: &Request, ino: INodeNo, _fh: Option<FileHandle>, reply: ReplyAttr) {
        let ino = self.inodes.to_fs(ino);
        if let Some(call) = self.helper_call(req) {
            return call.getattr(ino, reply);
        }
        if is_past(ino.0) {
            return self.getattr_past(req, ino, reply);
        }
        let ((router, wait_limit), inodes) = (self.router_and_wait_limit(req, ino), self.inodes.clone());
        let attempt = self.retries.attempt(req.pid());
        let work = async move { attempt.getattr(router.getattr(ino.0, &wait_limit).await).await };
        self.run_call("getattr", reply, work, move |reply, result| match result {
            Ok((stat, ttl)) => reply.attr(&ttl, &file_attr(&stat, &inodes)),
            Err(errno) => reply.error(errno),
        });
    }

    /// The kernel then uses `getattr`. fuser's default gives the same reply, but logs a warning.
    fn statx(&self, _: &Request, _: INodeNo, _: Option<FileHandle>, _: u32, _: StatxMask, reply: ReplyStatx) {
        reply.error(Errno::ENOSYS);
    }

    fn setattr(
        &self,
        req: &Request,
        ino: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        atime: Option<TimeOrNow>,
        mtime: Option<TimeOrNow>,
        _ctime: Option<SystemTime>,
        fh: Option<FileHandle>,
        _crtime: Option<SystemTime>,
        _chgtime: Option<SystemTime>,
        _bkuptime: Option<SystemTime>,
        _flags: Option<fuser::BsdFileFlags>,
        kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let ino = self.inodes.to_fs(ino);
        if self.helper_call(req).is_some() {
            return reply.error(Errno::EPERM);
        }
        let fs = routed!(reply, self.router.writable(ino.0));
        let set = SetAttr { mode, uid, gid, size, atime: atime.map(set_time), mtime: mtime.map(set_time) };
        let wait_limit = self.wait_limit(&fs, req, Kind::Ordinary);
        let (showing, inodes, is_in_group) = (fs.showing(), self.inodes.clone(), group_check(req));
        let (tid, uid, needs_owner) = (req.pid(), caller_uid(req), set.is_owners());
        let (router, attempt) = (self.router.clone(), self.retries.attempt(req.pid()));
        let work = async move {
            let change = async {
                if needs_owner {
                    fs.is_owner(ino.0, uid, &set, || acts_as_owner(tid), &wait_limit).await?;
                }
                let set = fs.disarming_as(ino.0, set, || !kill_suid_gid, is_in_group, &wait_limit).await?;
                // The kernel sends `O_TRUNC` after the open, and without its handle.
                let stat = match size == Some(0) && fh.is_none() && fs.is_open_for_writing(ino.0) {
                    true => Box::pin(fs.truncate_on_open(ino.0, set, &wait_limit)).await,
                    false => fs.setattr(ino.0, set, &wait_limit).await,
                };
                stat.map(|stat| router.adjusted(stat))
            };
            attempt.finish(attempt.step(&[ino.0], change.await, || fs.removed_stat(ino.0)).await)
        };
        self.run_call("setattr", reply, work, move |reply, result| attr_reply(reply, &showing, &inodes, result));
    }

    fn readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        let ino = self.inodes.to_fs(ino);
        let (router, wait_limit) = self.router_and_wait_limit(req, ino);
        let attempt = self.retries.attempt(req.pid());
        let work = async move { attempt.track_stale(router.readlink(ino.0, &wait_limit).await) };
        self.run_call("readlink", reply, work, data_reply);
    }

    fn mknod(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        rdev: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let parent = self.inodes.to_fs(parent);
        if let Some(call) = self.helper_call(req) {
            return call.make(parent, name, reply);
        }
        let fs = routed!(reply, self.router.writable(parent.0));
        let Some(kind) = node_kind(mode) else { return reply.error(log_errno("mknod", FsError::BadFlags)) };
        let (name, who) = (name.to_owned(), caller(owner, umask));
        let wait_limit = self.wait_limit(&fs, req, Kind::Ordinary);
        let node = NewNode { kind, mode, rdev };
        let send_entry = self.new_entry_replier(fs.showing(), parent, &name);
        let attempt = self.retries.attempt(req.pid());
        let work = async move {
            attempt.finish_in(&[parent.0], fs.mknod(who, parent.0, name.as_bytes(), node, &wait_limit).await).await
        };
        self.run_call("mknod", reply, work, send_entry);
    }

    fn mkdir(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let parent = self.inodes.to_fs(parent);
        if let Some(call) = self.helper_call(req) {
            return call.make(parent, name, reply);
        }
        let fs = routed!(reply, self.router.for_mkdir(parent.0, name.as_bytes()));
        let (name, who) = (name.to_owned(), caller(owner, umask));
        let wait_limit = self.wait_limit(&fs, req, Kind::Ordinary);
        let send_entry = self.new_entry_replier(fs.showing(), parent, &name);
        let attempt = self.retries.attempt(req.pid());
        let work = async move {
            attempt.finish_in(&[parent.0], fs.mkdir(who, parent.0, name.as_bytes(), mode, &wait_limit).await).await
        };
        self.run_call("mkdir", reply, work, send_entry);
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let parent = self.inodes.to_fs(parent);
        if let Some(call) = self.helper_call(req) {
            return call.remove(parent, name, reply);
        }
        let fs = routed!(reply, self.router.writable(parent.0));
        let (name, wait_limit) = (name.to_owned(), self.wait_limit(&fs, req, Kind::Ordinary));
        let attempt = self.retries.attempt(req.pid());
        let work = async move {
            attempt.finish_in(&[parent.0], fs.unlink(parent.0, name.as_bytes(), &wait_limit).await).await
        };
        self.run_call("unlink", reply, work, empty_reply);
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let parent = self.inodes.to_fs(parent);
        if let Some(call) = self.helper_call(req) {
            return call.remove(parent, name, reply);
        }
        let fs = routed!(reply, self.router.writable(parent.0));
        let (name, wait_limit) = (name.to_owned(), self.wait_limit(&fs, req, Kind::Ordinary));
        let (router, attempt) = (self.router.clone(), self.retries.attempt(req.pid()));
        let work = async move {
            attempt.finish_in(&[parent.0], router.rmdir(&fs, (parent.0, name.as_bytes()), &wait_limit).await).await
        };
        self.run_call("rmdir", reply, work, empty_reply);
    }

    fn symlink(&self, req: &Request, parent: INodeNo, name: &OsStr, target: &Path, owner: Owner, reply: ReplyEntry) {
        let parent = self.inodes.to_fs(parent);
        let fs = routed!(reply, self.router.for_symlink(parent.0, target.as_os_str().as_bytes()));
        let (name, target) = (name.to_owned(), target.as_os_str().to_owned());
        let (who, wait_limit) = (caller(owner, 0), self.wait_limit(&fs, req, Kind::Ordinary));
        let showing = fs.showing().without_names_if(self.router.may_become_dir(target.as_bytes()));
        let send_entry = self.new_entry_replier(showing, parent, &name);
        let attempt = self.retries.attempt(req.pid());
        let work = async move {
            attempt
                .finish_in(
                    &[parent.0],
                    fs.symlink(who, parent.0, name.as_bytes(), target.as_bytes(), &wait_limit).await,
                )
                .await
        };
        self.run_call("symlink", reply, work, send_entry);
    }

    fn rename(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let parent = self.inodes.to_fs(parent);
        let newparent = self.inodes.to_fs(newparent);
        if let Some(call) = self.helper_call(req) {
            return call.rename((parent, name), (newparent, newname), reply);
        }
        let fs = routed!(reply, self.router.writable_from(parent.0, newparent.0));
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
        self.run_call("rename", reply, work, empty_reply);
    }

    fn link(&self, req: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        let ino = self.inodes.to_fs(ino);
        let newparent = self.inodes.to_fs(newparent);
        let fs = routed!(reply, self.router.writable_from(ino.0, newparent.0));
        let (name, wait_limit) = (newname.to_owned(), self.wait_limit(&fs, req, Kind::Ordinary));
        let send_entry = self.new_entry_replier(fs.showing(), newparent, &name);
        let attempt = self.retries.attempt(req.pid());
        let work = async move { attempt.link(&fs, ino.0, newparent.0, name.as_bytes(), &wait_limit).await };
        self.run_call("link", reply, work, send_entry);
    }

    fn open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        let ino = self.inodes.to_fs(ino);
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
            let opened = attempt.finish(fs.open_as(ino.0, how, &wait_limit).await)?;
            fs.note_access_mode(opened.handle, flags.0);
            if keeps_atime {
                fs.keep_atime(opened.handle);
            } else if how.reads && opened.pages == Pages::Keep {
                fs.opened_to_read(opened.handle);
            }
            Ok(opened)
        };
        self.run_call("open", reply, work, |reply, result| match result {
            Ok(opened) => reply.opened(FileHandle(opened.handle), open_flags(&opened)),
            Err(errno) => reply.error(errno),
        });
    }

    fn create(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        flags: i32,
        _kill_suid_gid: bool,
        owner: Owner,
        reply: ReplyCreate,
    ) {
        let parent = self.inodes.to_fs(parent);
        let fs = routed!(reply, self.router.writable(parent.0));
        let (name, who) = (name.to_owned(), caller(owner, umask));
        let wait_limit = self.wait_limit(&fs, req, Kind::Ordinary);
        let may_bypass =
            self.can_mmap_direct_io && flags & (libc::O_ACCMODE | libc::O_SYNC | libc::O_DSYNC) == libc::O_WRONLY;
        let how = CreateHow { append: flags & libc::O_APPEND != 0, may_bypass };
        let (showing, inodes, entry_name) = (fs.showing(), self.inodes.clone(), name.clone());
        let (attempt, notify) = (self.retries.attempt(req.pid()), self.notify.clone());
        let work = async move {
            let _creating = fs.client().creating_file();
            let created = attempt.create(&fs, who, (parent.0, name.as_bytes()), (mode, flags, how), &wait_limit).await;
            created.inspect(|(_, opened)| fs.note_access_mode(opened.handle, flags))
        };
        self.run_call("create", reply, work, move |reply, result| match result {
            Ok((stat, opened)) => {
                if let Some(notify) = notify {
                    notify.emitter.names().add(parent.0, entry_name.as_bytes(), &stat);
                }
                let handle = FileHandle(opened.handle);
                let ttl = showing.entry(parent.0, entry_name.as_bytes(), &stat);
                reply.created(&ttl, &file_attr(&stat, &inodes), GENERATION, handle, open_flags(&opened));
            }
            Err(errno) => reply.error(errno),
        });
    }

    fn tmpfile(
        &self,
        req: &Request,
        parent: INodeNo,
        mode: u32,
        umask: u32,
        flags: i32,
        _kill_suid_gid: bool,
        owner: Owner,
        reply: ReplyCreate,
    ) {
        let parent = self.inodes.to_fs(parent);
        let fs = routed!(reply, self.router.writable(parent.0));
        let wait_limit = self.wait_limit(&fs, req, Kind::Ordinary);
        let (who, append, inodes) = (caller(owner, umask), flags & libc::O_APPEND != 0, self.inodes.clone());
        let attempt = self.retries.attempt(req.pid());
        let work = async move {
            let created =
                attempt.finish_in(&[parent.0], fs.tmpfile(who, parent.0, mode, append, &wait_limit).await).await;
            created.inspect(|(_, opened)| fs.note_access_mode(opened.handle, flags))
        };
        self.run_call("tmpfile", reply, work, move |reply, result| match result {
            Ok((stat, opened)) => {
                let handle = FileHandle(opened.handle);
                reply.created(&Duration::ZERO, &file_attr(&stat, &inodes), GENERATION, handle, open_flags(&opened));
            }
            Err(errno) => reply.error(errno),
        });
    }

    fn read(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let ino = self.inodes.to_fs(ino);
        if is_past(ino.0) {
            return self.read_past(req, (ino.0, fh.0), offset, size, reply);
        }
        let fs = routed!(reply, self.router.readable(ino.0));
        let wait_limit = self.io_wait_limit(&fs, req, Kind::BufferedRead);
        let work = async move { fs.read(fh.0, offset, size, &wait_limit).await };
        self.run_call("read", reply, work, data_reply);
    }

    fn write(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let ino = self.inodes.to_fs(ino);
        let fs = routed!(reply, self.router.writable(ino.0));
        let how = WriteHow { appends: flags.0 & libc::O_APPEND != 0, syncs: flags.0 & libc::O_DSYNC != 0 };
        // Write-back of a memory mapping has no calling process, so it does not clear setuid bits.
        let clears_privileges = !write_flags.contains(WriteFlags::FUSE_WRITE_CACHE) && fs.is_armed(ino.0);
        if !clears_privileges {
            let timer = crate::metrics::CALLS.start("write");
            // The common case copies straight from the kernel's buffer.
            match fs.write_now(fh.0, offset, data, how) {
                Ok(Some(written)) => {
                    reply.written(written);
                    drop(timer);
                    return self.busy_poll.wait_for_call();
                }
                Err(error) => return reply.error(log_errno("write", error)),
                Ok(None) => _ = timer.map(|timer| timer.stop_and_discard()),
            }
        }
        let is_cached = write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        let (data, wait_limit) = (data.to_vec(), self.io_wait_limit(&fs, req, Kind::Ordinary));
        let is_in_group = group_check(req);
        let work = async move {
            if clears_privileges {
                let keeps_setid = || !write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID);
                fs.disarm_as(ino.0, keeps_setid, is_in_group, &wait_limit).await?;
            }
            let mut written = fs.write_as(fh.0, offset, &data, how, &wait_limit).await?;
            // The kernel treats a short write-back of its cached pages as complete, so write all of the data.
            while is_cached && (written as usize) < data.len() {
                let rest = &data[written as usize..];
                written += fs.write_as(fh.0, offset + u64::from(written), rest, how, &wait_limit).await?;
            }
            Ok(written)
        };
        self.run_call("write", reply, work, |reply, result| match result {
            Ok(written) => reply.written(written),
            Err(errno) => reply.error(errno),
        });
    }

    // Read-only handles need FLUSH too, because it releases the closing process's locks.
    fn flush(&self, req: &Request, ino: INodeNo, fh: FileHandle, lock_owner: LockOwner, reply: ReplyEmpty) {
        let ino = self.inodes.to_fs(ino);
        if is_past(ino.0) || fh == HELPER_HANDLE {
            return reply.ok();
        }
        let fs = routed!(reply, self.router.readable(ino.0));
        let (wait_limit, unlock_limit) =
            (self.wait_limit(&fs, req, Kind::Flush), self.wait_limit(&fs, req, Kind::Parting));
        self.lock_handles.flush((ino.0, fh.0), lock_owner.0);
        let work = async move { fs.flush_and_unlock(fh.0, lock_owner.0, &wait_limit, &unlock_limit).await };
        self.run_call("flush", reply, work, empty_reply);
    }

    fn release(
        &self,
        _req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        let ino = self.inodes.to_fs(ino);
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

    fn fsync(&self, req: &Request, ino: INodeNo, fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        let ino = self.inodes.to_fs(ino);
        if is_past(ino.0) {
            return reply.ok();
        }
        let fs = routed!(reply, self.router.readable(ino.0));
        let wait_limit = self.fsync_wait_limit(&fs, req);
        self.run_call("fsync", reply, async move { fs.fsync(fh.0, &wait_limit).await }, empty_reply);
    }

    fn opendir(&self, req: &Request, ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        let ino = self.inodes.to_fs(ino);
        if is_past(ino.0) {
            return self.opendir_past(req, ino, reply);
        }
        if is_virtual(ino.0) {
            return reply.opened(FileHandle(0), FopenFlags::empty());
        }
        let fs = routed!(reply, self.router.readable(ino.0));
        reply.opened(FileHandle(fs.opendir(ino.0)), FopenFlags::empty());
        self.busy_poll.wait_for_call();
    }

    fn readdir(&self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, reply: ReplyDirectory) {
        let ino = self.inodes.to_fs(ino);
        let (work, inodes) = (self.list(req, ino, fh, offset, false), self.inodes.clone());
        self.run_call("readdir", reply, work, move |mut reply, result| match result {
            Ok(entries) => {
                for DirEntry { name, ino, kind, offset, .. } in &entries {
                    // The reply is full. The kernel continues from the last offset.
                    if reply.add(inodes.to_kernel(*ino), *offset, file_type(*kind), OsStr::from_bytes(name)) {
                        break;
                    }
                }
                reply.ok();
            }
            Err(errno) => reply.error(errno),
        });
    }

    fn readdirplus(&self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, reply: ReplyDirectoryPlus) {
        let ino = self.inodes.to_fs(ino);
        let (showing, inodes) = (self.router.nearest(ino.0).showing(), self.inodes.clone());
        let past_ttl = is_past(ino.0).then(|| self.router.history().listing_ttl(ino.0));
        let (work, router) = (self.list(req, ino, fh, offset, true), self.router.clone());
        self.run_call("readdirplus", reply, work, move |mut reply, result| match result {
            Ok(entries) => {
                for entry in &entries {
                    // For `.` and `..`, the kernel uses only the name, type and offset.
                    let attr =
                        entry.stat.as_ref().map_or_else(|| dot_attr(entry, &inodes), |stat| file_attr(stat, &inodes));
                    let keep = |stat| past_ttl.unwrap_or_else(|| showing.entry(ino.0, &entry.name, stat));
                    let ttl = entry.stat.as_ref().map_or(Duration::ZERO, keep);
                    let attr_ttl =
                        entry.stat.as_ref().zip(past_ttl).map_or(ttl, |(stat, ttl)| past_attr_ttl(stat, ttl));
                    let (name, generation) = (OsStr::from_bytes(&entry.name), Generation(router.generation(entry.ino)));
                    if reply.add_with_ttls(attr.ino, entry.offset, name, &attr_ttl, &ttl, &attr, generation) {
                        break;
                    }
                }
                reply.ok();
            }
            Err(errno) => reply.error(errno),
        });
    }

    fn releasedir(&self, _req: &Request, ino: INodeNo, fh: FileHandle, _flags: OpenFlags, reply: ReplyEmpty) {
        let ino = self.inodes.to_fs(ino);
        if let Some(offsets) = &self.compat32 {
            offsets.release((ino.0, fh.0));
        }
        if is_past(ino.0) {
            return self.release_past(fh, reply);
        }
        empty_reply(reply, self.router.nearest(ino.0).releasedir(fh.0).map_err(|e| log_errno("releasedir", e)));
        self.busy_poll.wait_for_call();
    }

    fn fsyncdir(&self, req: &Request, ino: INodeNo, fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        let ino = self.inodes.to_fs(ino);
        if is_virtual(ino.0) {
            return reply.ok();
        }
        let fs = routed!(reply, self.router.readable(ino.0));
        let wait_limit = self.fsync_wait_limit(&fs, req);
        let router = self.router.clone();
        self.run_call("fsyncdir", reply, async move { router.fsyncdir((ino.0, fh.0), &wait_limit).await }, empty_reply);
    }

    fn statfs(&self, req: &Request, ino: INodeNo, reply: ReplyStatfs) {
        let ino = self.inodes.to_fs(ino);
        let ino = if is_virtual(ino.0) { INodeNo::ROOT } else { ino };
        let fs = routed!(reply, self.router.readable(ino.0));
        let wait_limit = self.wait_limit(&fs, req, Kind::Ordinary);
        let is_capped = self.compat32.is_some();
        self.run_call("statfs", reply, async move { fs.statfs_at(ino.0, &wait_limit).await }, move |reply, result| {
            match result {
                Ok(usage) => {
                    let usage = if is_capped { compat32::cap(usage, STATFS_BLOCK_BYTES) } else { usage };
                    let blocks = usage.bytes_total / STATFS_BLOCK_BYTES;
                    let free = blocks.saturating_sub(usage.bytes_used.div_ceil(STATFS_BLOCK_BYTES));
                    let inodes_free = usage.inodes_total.saturating_sub(usage.inodes_used);
                    let unit = STATFS_BLOCK_BYTES as u32;
                    reply.statfs(blocks, free, free, usage.inodes_total, inodes_free, unit, 255, unit);
                }
                Err(errno) => reply.error(errno),
            }
        });
    }

    fn setxattr(
        &self,
        req: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: i32,
        _position: u32,
        reply: ReplyEmpty,
    ) {
        let ino = self.inodes.to_fs(ino);
        let fs = routed!(reply, self.router.writable(ino.0));
        let how = match flags {
            0 => XattrHow::Set,
            libc::XATTR_CREATE => XattrHow::Create,
            libc::XATTR_REPLACE => XattrHow::Replace,
            _ => return reply.error(log_errno("setxattr", FsError::BadFlags)),
        };
        let (name, value) = (name.to_owned(), value.to_vec());
        let wait_limit = self.wait_limit(&fs, req, Kind::Ordinary);
        if let Some(which) = acl_kind(name.as_bytes()) {
            let (tid, uid, keeps_setgid) = (req.pid(), caller_uid(req), group_check(req));
            let work = async move {
                fs.is_owner(ino.0, uid, &SetAttr::default(), || acts_as_owner(tid), &wait_limit).await?;
                fs.set_acl(ino.0, which, &value, keeps_setgid, &wait_limit).await
            };
            let attempt = self.retries.attempt(req.pid());
            let work = async move { attempt.finish(attempt.step(&[ino.0], work.await, || Ok(())).await) };
            return self.run_call("setxattr", reply, work, empty_reply);
        }
        let attempt = self.retries.attempt(req.pid());
        let work = async move {
            let result = fs.setxattr(ino.0, name.as_bytes(), &value, how, &wait_limit).await;
            attempt.finish(attempt.step(&[ino.0], result, || Ok(())).await)
        };
        self.run_call("setxattr", reply, work, empty_reply);
    }

    fn getxattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let ino = self.inodes.to_fs(ino);
        if let Some(call) = self.helper_call(req) {
            return call.getxattr(ino, name, size, reply);
        }
        if is_past(ino.0) {
            return self.getxattr_past(req, ino, name.as_bytes().to_vec(), size, reply);
        }
        if is_virtual(ino.0) {
            return reply.error(Errno::ENODATA);
        }
        let fs = routed!(reply, self.router.readable(ino.0));
        let (name, wait_limit) = (name.to_owned(), self.wait_limit(&fs, req, Kind::Ordinary));
        let attempt = self.retries.attempt(req.pid());
        let work = async move {
            let result = fs.getxattr(ino.0, name.as_bytes(), &wait_limit).await;
            attempt.step(&[ino.0], result, || fs.check_no_removed_xattrs(ino.0).and(Err(FsError::NoAttribute))).await
        };
        self.run_call("getxattr", reply, work, move |reply, result| xattr_reply(reply, result, size));
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let ino = self.inodes.to_fs(ino);
        if is_past(ino.0) {
            return self.listxattr_past(req, ino, size, reply);
        }
        if is_virtual(ino.0) {
            return xattr_reply(reply, Ok(Bytes::new()), size);
        }
        let fs = routed!(reply, self.router.readable(ino.0));
        let (wait_limit, trusted) = (self.wait_limit(&fs, req, Kind::Ordinary), caller_uid(req) == 0);
        let attempt = self.retries.attempt(req.pid());
        let work = async move {
            let result = fs.listxattr(ino.0, trusted, &wait_limit).await.map(Bytes::from);
            attempt.step(&[ino.0], result, || fs.check_no_removed_xattrs(ino.0).map(|()| Bytes::new())).await
        };
        self.run_call("listxattr", reply, work, move |reply, result| xattr_reply(reply, result, size));
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let ino = self.inodes.to_fs(ino);
        if self.helper_call(req).is_some() {
            return reply.ok();
        }
        let fs = routed!(reply, self.router.writable(ino.0));
        let (name, wait_limit) = (name.to_owned(), self.wait_limit(&fs, req, Kind::Ordinary));
        let attempt = self.retries.attempt(req.pid());
        let work = async move {
            let result = fs.removexattr(ino.0, name.as_bytes(), &wait_limit).await;
            attempt.step(&[ino.0], result, || Ok(())).await
        };
        self.run_call("removexattr", reply, work, empty_reply);
    }

    /// The kernel checks permissions itself (`default_permissions`) and never sends this call.
    fn access(&self, _req: &Request, _ino: INodeNo, _mask: AccessFlags, reply: ReplyEmpty) {
        reply.ok();
    }

    fn getlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        typ: i32,
        pid: u32,
        reply: ReplyLock,
    ) {
        let ino = self.inodes.to_fs(ino);
        if is_past(ino.0) {
            return lock_reply(reply, Ok(None));
        }
        let fs = routed!(reply, self.router.readable(ino.0));
        let Some(mode) = lock_mode(typ) else { return reply.error(Errno::EINVAL) };
        let call = range_call(lock_owner, pid, LockRange { start, end });
        let work = self.lock_request(fs, req, ino, fh, call, false).test(mode);
        self.run_call("getlk", reply, work, lock_reply);
    }

    fn setlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        typ: i32,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let ino = self.inodes.to_fs(ino);
        if is_past(ino.0) {
            return reply.ok();
        }
        let fs = routed!(reply, self.router.readable(ino.0));
        let mode = lock_mode(typ);
        if mode.is_none() && typ != libc::F_UNLCK {
            return reply.error(Errno::EINVAL);
        }
        let call = range_call(lock_owner, pid, LockRange { start, end });
        let work = self.lock_request(fs, req, ino, fh, call, sleep).set(mode, sleep);
        self.run_call("setlk", reply, work, empty_reply);
    }

    fn flock(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        typ: i32,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let ino = self.inodes.to_fs(ino);
        if is_past(ino.0) {
            return reply.ok();
        }
        let fs = routed!(reply, self.router.readable(ino.0));
        let call = LockCall { owner: lock_owner.0, kind: Some(LockKind::Flock), pid, range: LockRange::WHOLE };
        let work = self.lock_request(fs, req, ino, fh, call, sleep).set(lock_mode(typ), sleep);
        self.run_call("flock", reply, work, empty_reply);
    }

    /// kfs has no block device.
    fn bmap(&self, _req: &Request, _ino: INodeNo, _blocksize: u32, _idx: u64, reply: ReplyBmap) {
        reply.error(Errno::EINVAL);
    }

    /// Programs probe files with other ioctls, and expect `ENOTTY` for an unsupported one.
    fn ioctl(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: IoctlFlags,
        cmd: u32,
        in_data: &[u8],
        _out_size: u32,
        reply: ReplyIoctl,
    ) {
        if cmd == kfs_sys::warm::COMMAND {
            return self.warm(req, ino, fh, in_data, reply);
        }
        reply.error(Errno::ENOTTY);
    }

    /// After `ENOSYS`, the kernel treats all files as always ready, as on a local filesystem.
    fn poll(
        &self,
        _req: &Request,
        _ino: INodeNo,
        _fh: FileHandle,
        _ph: PollNotifier,
        _events: PollEvents,
        _flags: PollFlags,
        reply: ReplyPoll,
    ) {
        reply.error(Errno::ENOSYS);
    }

    fn fallocate(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let ino = self.inodes.to_fs(ino);
        if fh == HELPER_HANDLE {
            return reply.ok();
        }
        let fs = routed!(reply, self.router.writable(ino.0));
        let Some(what) = fallocate_mode(mode) else { return reply.error(Errno::EOPNOTSUPP) };
        let (wait_limit, keeps_setid) = (self.wait_limit(&fs, req, Kind::Ordinary), setid_check(req));
        let is_in_group = group_check(req);
        let work = async move {
            fs.disarm_as(ino.0, keeps_setid, is_in_group, &wait_limit).await?;
            fs.fallocate(fh.0, offset, length, what, &wait_limit).await
        };
        self.run_call("fallocate", reply, work, empty_reply);
    }

    /// The kernel sends only `SEEK_DATA` and `SEEK_HOLE`.
    fn lseek(&self, req: &Request, ino: INodeNo, fh: FileHandle, offset: i64, whence: i32, reply: ReplyLseek) {
        let ino = self.inodes.to_fs(ino);
        let what = match whence {
            libc::SEEK_DATA => Seek::Data,
            libc::SEEK_HOLE => Seek::Hole,
            _ => return reply.error(Errno::EINVAL),
        };
        let Ok(offset) = u64::try_from(offset) else { return reply.error(Errno::ENXIO) };
        if is_past(ino.0) {
            return self.lseek_past(req, (ino.0, fh.0), offset, what, reply);
        }
        let fs = routed!(reply, self.router.readable(ino.0));
        let wait_limit = self.wait_limit(&fs, req, Kind::Ordinary);
        let work = async move { fs.seek(fh.0, offset, what, &wait_limit).await };
        self.run_call("lseek", reply, work, seek_reply);
    }

    fn copy_file_range(
        &self,
        req: &Request,
        ino_in: INodeNo,
        fh_in: FileHandle,
        offset_in: u64,
        ino_out: INodeNo,
        fh_out: FileHandle,
        offset_out: u64,
        len: u64,
        _flags: CopyFileRangeFlags,
        reply: ReplyWrite,
    ) {
        let ino_out = self.inodes.to_fs(ino_out);
        let fs = routed!(reply, self.router.writable_from(self.inodes.to_fs(ino_in).0, ino_out.0));
        // The reply's byte count has 32 bits.
        let len = len.min(u64::from(u32::MAX));
        let (wait_limit, keeps_setid) = (self.wait_limit(&fs, req, Kind::Ordinary), setid_check(req));
        let is_in_group = group_check(req);
        let work = async move {
            fs.disarm_as(ino_out.0, keeps_setid, is_in_group, &wait_limit).await?;
            fs.copy_range((fh_in.0, offset_in), (fh_out.0, offset_out), len, &wait_limit).await
        };
        self.run_call("copy_file_range", reply, work, copy_reply);
    }
}
