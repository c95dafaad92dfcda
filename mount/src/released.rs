//! Released paths of items that the inner crates define. A renamed item has both names. Add no other items.

#[doc(hidden)]
pub mod client {
    pub use kfs_client::{
        AccountError, CallError, Client, ClientConfig, ClientStatus, Conflict, Conflict as SetAside, ConnectError,
        ContentKeys, Counters, Download, ExtensionError, FirstResponse, FirstResponse as First, Grant, Interrupt,
        Invalidation, JournalConfig, JournalStatus, KEEP_MS, KernelEntries, KernelEntries as Shown, KernelInvalidator,
        KernelInvalidator as Forgetter, KeyError, LEASE_MS, LastFault, LastFault as Trouble, LeaseGeneration,
        LeaseGeneration as AsOf, Leases, Leases as Promises, PendingChange, PendingChange as Unanswered, Reader,
        RecallCount, RecallCount as Since, RenewedGrant, RenewedGrant as Continued, ReplayLock, ReplayLock as Turn,
        Reply, RequestOptions, RequestOptions as Terms, Reservation, Reservation as Room, RoundTrips,
        RoundTrips as Trips, SealedContent, Secret, SessionPosition, SessionPosition as Known, StaleEntries,
        StaleEntries as Forget, Submitted, UPLOADS_MOST, UsedDelegations, UsedDelegations as Own, WaitLimit,
        WaitLimit as Patience, describe, describe_inode, part, set_aside, unheld_journals,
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
        COPIED_HERE_BYTES, Caller, CreateHow, DirBounds, DirEntry, Fs, FsConfig, Kernel, KernelInvalidation,
        KernelInvalidation as KernelForget, KernelTtl, KernelTtl as Showing, LockCall, MergeFrom, NewNode, OpenHow,
        Opened, Owners, Pages, ROOT, Seek, SetAttr, SetTime, Stat, Statfs, Unsent, WriteHow, acl_kind,
    };
}

#[doc(hidden)]
pub mod sys {
    pub use kfs_sys::{
        attach, control, daemon, detach, group, helper, holder, interrupt, lock_call, mountinfo, options, signals,
        supervisor, supervisor as guardian, umount, users_of,
    };
}

#[doc(hidden)]
pub mod tier {
    pub use kfs_fs::disk_cache::{
        DiskCache, DiskCache as Tier, DiskCacheConfig, DiskCacheConfig as TierConfig, DiskCacheError,
        DiskCacheError as TierError, DiskCacheStatus, DiskCacheStatus as TierStatus,
    };
}
