//! Bugs that a simulation injects, one at a time, to test that its checkers find them.
//!
//! Product code guards each bug with `planted(Bug::X)`. Without the feature `simulation`, that is the constant `false`
//! and compiles away.

macro_rules! bugs {
    ($($(#[doc = $text:literal])* $name:ident,)*) => {
        /// A bug that a simulation can inject.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Bug {
            $($(#[doc = $text])* $name,)*
        }

        impl Bug {
            pub const ALL: &[Bug] = &[$(Bug::$name,)*];

            /// The bug's description, from its doc comment.
            pub fn text(self) -> &'static str {
                match self {
                    $(Bug::$name => concat!($($text),*),)*
                }
            }
        }
    };
}

bugs! {
    /// machine: a duplicate change is executed again instead of getting its stored result
    SkipDedup,
    /// machine: a duplicate metadata read sees later changes of its session
    RepeatedViewShowsLater,
    /// machine: a request is admitted although an earlier request is missing
    ApplyAcrossGap,
    /// machine: all requests of one record get the same position
    FramesShareAPlace,
    /// machine: a change does not see the effects of the previous change in its batch
    ChangesUnsettled,
    /// machine: the reply to a change is sent before other sessions confirm its invalidations
    AnswerBeforeConfirmed,
    /// machine: a metadata read shows a change before its invalidations are confirmed
    ViewBeforeConfirmed,
    /// machine: a change to an inode with several names invalidates no lease
    ForgetInodeInvalidation,
    /// machine: a change to a file's content invalidates no lease
    ForgetContentInvalidation,
    /// machine: only the first holder of a lease gets its invalidation
    TellOneHolder,
    /// machine: a lease expires one second after the session's last request
    LeaseTooShort,
    /// machine: a restart forgets all lease holders
    RestoreForgetsHolders,
    /// machine: log time follows the broker's clock
    TickByBrokerClock,
    /// machine: a new epoch reuses inode numbers that were lost with the log
    EpochReusesNumbers,
    /// machine: a replaced session is reported to have applied no request
    ReplacedAppliedNothing,
    /// machine: a replaced session stays open
    ReplacedGoesOn,
    /// machine: a rename keeps the old name
    RenameKeepsName,
    /// machine: a link does not increment the link count
    LinkDoesNotCount,
    /// machine: changing a directory's entries does not update its times
    DirKeepsTimes,
    /// machine: a directory that is not empty can be removed
    RemoveFullDirectory,
    /// machine: truncated content reappears when the file grows
    TruncateKeepsContent,
    /// machine: a write keeps the extents that it overwrites
    WriteKeepsExtents,
    /// machine: a merge of small extents overwrites newer extents
    MergeOverNewer,
    /// machine: a write into the middle of an extent drops the rest of that extent
    CutLosesTail,
    /// machine: the remainder of a truncated extent does not count as a chunk reference
    CutPartNotCounted,
    /// machine: an unlink does not decrement the link count
    UnlinkDoesNotCount,
    /// machine: an unlinked file is freed while it is open
    FreeOpenFile,
    /// machine: an append writes at offset 0
    AppendAtZero,
    /// machine: a write without a reservation is accepted beyond the quota
    WriteBeyondQuota,
    /// machine: a create is accepted beyond the inode quota
    CreateBeyondQuota,
    /// machine: a request does not consume its quota reservation
    ReserveNotSpent,
    /// machine: a closed session keeps its quota reservation
    ReserveOutlivesSession,
    /// machine: a session does not inherit its predecessor's quota reservation
    ReserveNotInherited,
    /// machine: a shared lock is granted despite an exclusive lock
    SharedBesideExclusive,
    /// machine: a lock outlives its session
    LockOutlivesSession,
    /// machine: an unlock wakes no waiting request
    UnlockWakesNobody,
    /// machine: a cancelled lock request is still granted
    CancelForgotten,
    /// machine: a lock is granted although the file is delegated to another session
    LockIgnoresDelegation,
    /// machine: a file's content is delegated though another session has locked it
    DelegateLocked,
    /// machine: a request does not wait for another session's delegation
    IgnoreDelegations,
    /// machine: a directory is delegated although another session has a lease on it
    DelegateShared,
    /// machine: a new inode is not delegated to its creator while other sessions use its directory
    MadeNotDelegated,
    /// machine: a recall ends a delegation without waiting for its return
    RecallDoesNotWait,
    /// machine: locally completed changes are accepted after the session's delegations were revoked
    ForfeitedGoesOn,
    /// machine: a change overtakes an earlier one of its session that waits for a delegation
    WaitingOvertaken,
    /// machine: a replayed change undoes later changes of other clients
    OvertakenApplied,
    /// machine: a replayed change removes a file although its copy was rejected
    RemovedAfterRefused,
    /// machine: a replayed change overtakes an earlier replayed change that is queued
    AgainOvertaken,
    /// machine: a job's change is applied although its path or file has changed since the listing
    IgnoreGuards,
    /// loop: a checkpoint's offset is one record too high
    CheckpointOffByOne,
    /// loop: a restarted server applies one record twice
    ReplayOneTwice,
    /// loop: the applied state is not checkpointed when the log is lost
    LostLogUnsaved,
    /// store: a checkpoint does not write deleted rows
    CheckpointKeepsDeleted,
    /// store: a checkpoint leaves out one row
    CheckpointLosesRow,
    /// store: a checkpoint commits its rows before their offset
    CheckpointInTwoSteps,
    /// store: reads miss the rows that a checkpoint is writing
    FrozenUnseen,
    /// store: reads still see the old rows after a checkpoint
    ThawReadsOld,
    /// packs: the offset of stored chunks is one too high
    IngestOffByOne,
    /// servers: the log is trimmed up to the fastest server's checkpoint
    TrimIgnoresSlowest,
    /// servers: chunks are trimmed from the log before every server has stored them
    TrimUningested,
    /// servers: no failover happens
    NeverTakesOver,
    /// servers: of two active servers, neither becomes a standby
    NeverYields,
    /// servers: no failover happens if the active server reads heartbeats but lags in other partitions
    LagInPartitionZeroOnly,
    /// servers: after a failover, replies that the old server may not have sent are not resent
    TakeoverSaysNothing,
    /// servers: a server is deregistered by the broker's clock alone
    DeregisterByClock,
    /// servers: the machine version is raised as soon as one server supports it
    VersionTooEarly,
    /// servers: the version is raised in partition 0 only
    VersionInOnePartition,
    /// servers: a state copy omits one row
    SnapshotLosesRow,
    /// servers: a state copy's offset is one record too high
    SnapshotOffByOne,
    /// servers: a state copy omits chunks
    SnapshotLosesContent,
    /// packs: a checkpoint is written without its pack files
    CheckpointWithoutPacks,
    /// packs: referenced uploads are garbage-collected
    SweepQuoted,
    /// packs: damaged content is served
    ServeDamaged,
    /// packs: damaged content is not repaired
    NeverHeal,
    /// client: after a session ends, all requests are resent without checking which were applied
    ResendWithoutAsking,
    /// client: a request that is sent again gets a new number
    ResendRenumbered,
    /// client: a session's uploads are referenced however long ago it ended
    QuotedForEver,
    /// client: an invalidation is confirmed, but its leases stay in use
    IgnorePush,
    /// client: a recall is confirmed while the kernel still caches the affected entries
    KernelKeepsRecalled,
    /// client: a reply older than the last notification grants leases
    GrantFromOldAnswer,
    /// client: leases stay valid without renewal
    LeaseForever,
    /// client: a late reply revives expired leases
    LateAnswerRevives,
    /// client: a lease is timed from the reply instead of the request
    LeaseFromAnswer,
    /// client: a metadata read overtakes an earlier change to the same object
    ViewOvertakesAll,
    /// client: a change is completed locally after a change that is queued on the server
    AnsweredBehindParked,
    /// client: content is buffered beyond the quota reservation
    WriteUnreserved,
    /// client: an inode is created beyond the quota reservation
    MakeUnreserved,
    /// client: data that was written before a quota was set is not reported
    QuotaForgetsWritten,
    /// client: a returned quota reservation is still used
    GiveBackKeeps,
    /// journal: sending a request is not recorded
    JournalForgetsSending,
    /// journal: all sent requests are replayed, even those that were applied
    JournalResendsAll,
    /// fs: a negative lookup is cached for ever
    AbsentForEver,
    /// fs: a name counts as absent although the fetched fingerprints do not cover it
    AbsentBeyondFingerprints,
    /// fs: names evicted from a large directory's cache count as absent
    DroppedNamesAbsent,
    /// fs: attributes are cached for ever
    AttributesForEver,
    /// fs: an extent map is cached for ever
    ContentForEver,
    /// fs: a rename keeps the replaced entry in the cache
    RenameForgetsTarget,
    /// fs: a removal does not find a name whose attributes are not cached
    RemovedNotFound,
    /// client: an fsync returns before the written data is in the log
    SyncedBeforeStored,
    /// fs: close returns before its writes are acknowledged
    CloseDoesNotWait,
    /// fs: a lock is released before the writes under it are acknowledged
    UnlockDoesNotWait,
    /// fs: of two overlapping writes the older one wins
    OlderWriteWins,
    /// fs: a read misses dirty data
    ReadMissesWritten,
    /// fs: a read does not wait for the reply to a pending truncate or clone
    ReadMissesCut,
    /// fs: a read prefers this mount's write to another client's later write
    ReadOverOthers,
    /// fs: a read that waited for one truncate misses the next truncate, but sees the writes after it
    ReadWaitsOnce,
    /// fs: a later change discards the timestamp of a buffered write
    WrittenLosesTime,
    /// fs: extended attributes are cached for ever
    XattrsForEver,
}

#[cfg(feature = "simulation")]
thread_local! {
    static PLANTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

/// Replaces the bug that is planted on this thread.
#[cfg(feature = "simulation")]
pub(crate) fn set(bug: Option<Bug>) {
    PLANTED.set(bug);
}

/// Whether this bug is planted on this thread.
#[cfg(feature = "simulation")]
pub fn planted(bug: Bug) -> bool {
    PLANTED.get() == Some(bug)
}

/// Always `false` without the feature `simulation`.
#[cfg(not(feature = "simulation"))]
pub const fn planted(_bug: Bug) -> bool {
    false
}
