//! Negotiates capabilities and limits with the kernel.

use super::KfsFuse;
use fuser::{InitFlags, KernelConfig};
use kfs_fs::ROOT;
use std::sync::atomic::Ordering;

/// The largest write that the kernel sends. This equals the kernel's default limit.
const MAX_WRITE_BYTES: u32 = 1 << 20;

/// The maximum number of read-ahead and other background requests in flight.
const MAX_BACKGROUND: u16 = 64;

impl KfsFuse {
    pub(super) fn on_init(&mut self, config: &mut KernelConfig) {
        // It would reorder the parts of a large append, and keep stale pages that were read before a write arrived.
        config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO);
        // Not requested: write-back caching, and automatic invalidation on mtime changes.
        for wanted in [
            // The kernel enforces ACLs. kfs applies the umask itself, because a default ACL overrides it.
            InitFlags::FUSE_POSIX_ACL,
            InitFlags::FUSE_DONT_MASK,
            InitFlags::FUSE_PARALLEL_DIROPS,
            InitFlags::FUSE_CACHE_SYMLINKS,
            // Since Linux 5.11; before, the kernel clears setuid bits itself.
            InitFlags::FUSE_HANDLE_KILLPRIV_V2,
            // Since FUSE 7.47, and only for a mount of root.
            InitFlags::FUSE_HAS_SYNCFS,
        ] {
            // Each capability is optional.
            let _ = config.add_capabilities(wanted);
        }
        // A mount of the past leaves locks to the kernel, so that they cannot block the live files.
        if self.router.nearest(ROOT).client().requests().pinned().is_none() {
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
        // Since Linux 5.13.
        self.is_told_to_clear_setgid = config.add_capabilities(InitFlags::FUSE_SETXATTR_EXT).is_ok();
        // Since Linux 6.6.
        self.can_mmap_direct_io = config.add_capabilities(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP).is_ok();
        let _ = config.set_max_write(MAX_WRITE_BYTES);
        if let Err(max) = config.set_max_readahead(u32::MAX) {
            let _ = config.set_max_readahead(max);
        }
        let _ = config.set_max_background(MAX_BACKGROUND);
    }
}
