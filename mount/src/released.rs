//! Released paths of items that the inner crates define. Add nothing here.

#[doc(hidden)]
pub mod client {
    pub use kfs_client::{
        AccountError, AsOf, CallError, Client, ClientConfig, ClientStatus, ConnectError, ContentKeys, Continued,
        Counters, Download, ExtensionError, First, Forget, Forgetter, Grant, Interrupt, Invalidation, JournalConfig,
        JournalStatus, KEEP_MS, KeyError, Known, LEASE_MS, Own, Patience, Promises, Reader, Reply, Room, SealedContent,
        Secret, SetAside, Shown, Since, Submitted, Terms, Trips, Trouble, Turn, UPLOADS_MOST, Unanswered, describe,
        describe_inode, part, set_aside, unheld_journals,
    };
}

#[doc(hidden)]
pub mod connect {
    pub use kfs_client::connect::{Access, Login};
}

#[doc(hidden)]
pub mod error {
    pub use kfs_fs::error::FsError;
}

#[doc(hidden)]
pub mod fs {
    pub use kfs_fs::{
        COPIED_HERE_BYTES, Caller, CreateHow, DirBounds, DirEntry, Fs, FsConfig, Kernel, KernelForget, LockCall,
        MergeFrom, NewNode, OpenHow, Opened, Owners, Pages, ROOT, Seek, SetAttr, SetTime, Showing, Stat, Statfs,
        Unsent, WriteHow, acl_kind,
    };
}

#[doc(hidden)]
pub mod sys {
    pub use kfs_sys::{
        attach, control, daemon, detach, group, guardian, helper, holder, interrupt, lock_call, mountinfo, options,
        signals, umount, users_of,
    };
}

#[doc(hidden)]
pub mod tier {
    pub use kfs_fs::tier::{Tier, TierConfig, TierError, TierStatus};
}
