//! Names each behaviour that depends on the state machine version.
//!
//! Replicas must agree on every record, so a feature is off until the log raises the version. A released feature's
//! version never changes. Only the machine asks about features, because every log starts at version 1.

use proto::message::{
    Extension, InitialContent, Op, PathLookup, Preflight, Relative, Relocate, Request, SessionOp, ShareHandover, View,
};

/// The newest state machine version that this program supports. A `Version` record upgrades the state, at most to this.
pub const MACHINE_VERSION: u32 = 9;

/// Servers raise a lower version to this before they serve. Earlier rules remain only to replay old logs.
pub const MIN_SERVED_VERSION: u32 = 7;

/// The highest version that a machine accepts. Upgrade tests get one extra version, which only chains hashes
/// differently.
pub const TESTED_VERSION: u32 =
    if cfg!(any(test, feature = "simulation")) { MACHINE_VERSION + 1 } else { MACHINE_VERSION };

#[derive(Clone, Copy)]
pub enum Feature {
    /// Requests can carry an extension.
    Extensions,
    /// Account records, scoped tickets, revocations and last logins.
    Accounts,
    /// The upper namespace numbers belong to shares.
    Shares,
    /// History keeps the rows that marks see.
    Marks,
    /// The change feed.
    Feed,
    /// The feed records closes, and the deletions that restores make.
    FeedDetails,
    /// A silent session's locks and unlinked files wait for its successor.
    DormantSessions,
    /// Each session draws inode numbers from its own range.
    InodeRanges,
    /// Replays are also checked for conflicts after the log has lost records.
    ReplayAfterLoss,
    /// An open, unlinked file can get a name again.
    RelinkedFiles,
    /// Writes to a file that only its creator has seen invalidate no directory lease.
    UnseenFiles,
    /// `UserAdd` may skip namespaces, for a loss of more users than an epoch skips.
    NamespaceGaps,
    /// Checkpoints include `MemoryStateV2`.
    SecondDumpPart,
    /// Checkpoints include `MemoryStateV3`.
    ThirdDumpPart,
    /// Changes record their user and device.
    Authors,
    /// Bursts of creates, and reads that recall nothing.
    Bursts,
    /// Epochs are numbered by the clock. Such an epoch upgrades the state, because earlier versions would exhaust their
    /// counters.
    DatedEpochs,
    /// The data of removed users and deleted shares is freed.
    Erasure,
    /// History limits, thinning, holds and the purge of single files.
    HistoryPolicy,
    /// A full disk also refuses hard links, ACLs and extended attributes.
    FullDiskRefusesMetadata,
    /// A member can leave a share.
    LeavingShares,
    /// An administrator can disable a user.
    UserStatus,
    /// A create can carry the file's content.
    InitialContent,
    /// A create can copy a file from history.
    RestoredFiles,
    /// A share can change its owner, and outlives a removed one.
    ShareTransfers,
    /// A transferred share keeps the proof of who sent its secret.
    TransferProofs,
    /// A move into a share can be checked first, tags its directories, and has its copy thinned separately.
    CheckedRelocation,
    /// A lookup can open the inode that it finds.
    OpeningLookups,
    /// Heartbeats report each server's free space, lag and restore points.
    ServerConditions,
    /// Partial files stay out of history, and uploads that no write will reference are freed early.
    AbandonedUploads,
    /// The destructive actions of each device are recorded.
    DeviceActions,
    /// Extended attributes count against the quota.
    XattrQuota,
    /// Saves and restores record which file their inode continues.
    FileIdentity,
    /// History records jumps of the brokers' clock.
    ClockJumps,
    /// A clone can spend a quota reservation.
    ReservedClones,
    /// A session can acquire the delegation of a file with links in several directories.
    AcquiredFiles,
    /// An exhausted metadata disk accepts only deletions.
    ExhaustedDisk,
    /// Reservations block nobody and may together exceed the quota by a bounded amount, so mounts can keep theirs.
    Overshoot,
    /// Each home records when its last session ended.
    LastUse,
    /// One request can look up a whole path.
    PathLookups,
    /// Every server understands the scope of a `ShrinkHistory` record.
    ThinningScopes,
    /// A new home has mode 700.
    PrivateHomes,
    /// A user's mounts get equal allowances, whichever came first.
    EqualAllowances,
    /// A home records the folder of each share.
    Folders,
    /// A new member's history starts at joining.
    MembershipStarts,
    /// One request can create or copy a file in place of another, and keep its attributes.
    Publishing,
    /// Extents can be read without their content.
    Layouts,
    /// Reads can follow an open in its record, and a session can end without a reply.
    EagerSessions,
    /// A change gets the delegation that it has freed, unless sessions take turns there.
    Turns,
    /// A change can say what its job assumed.
    Assumptions,
    /// A command can ask to store an extended attribute beyond the quota.
    Overdrafts,
    /// A share without a retention of its own has that of its owner's home.
    InheritedRetention,
    /// A home's feed can record the changes in its shared folders.
    FolderFeeds,
    /// A move into a share waits for the running ones, instead of cancelling one.
    QueuedRelocations,
    /// Batches, sieved listings, compressed replies, and requests that overtake others.
    LargeJobs,
    /// Only in upgrade tests: state hashes are chained differently.
    TestUpgrade,
}

impl Feature {
    /// The first version that has the feature.
    pub const fn since(self) -> u32 {
        match self {
            Self::Extensions
            | Self::Accounts
            | Self::Shares
            | Self::Marks
            | Self::Feed
            | Self::DormantSessions
            | Self::InodeRanges
            | Self::ReplayAfterLoss
            | Self::RelinkedFiles
            | Self::UnseenFiles
            | Self::NamespaceGaps
            | Self::SecondDumpPart => 2,
            Self::ThirdDumpPart
            | Self::Authors
            | Self::Bursts
            | Self::DatedEpochs
            | Self::Erasure
            | Self::HistoryPolicy
            | Self::FullDiskRefusesMetadata
            | Self::LeavingShares
            | Self::UserStatus => 3,
            Self::OpeningLookups | Self::ServerConditions | Self::AbandonedUploads | Self::DeviceActions => 4,
            Self::FeedDetails => 4,
            Self::XattrQuota | Self::ClockJumps => 5,
            Self::TransferProofs => 5,
            Self::ReservedClones | Self::AcquiredFiles | Self::ExhaustedDisk => 6,
            Self::Overshoot | Self::LastUse => 7,
            Self::Folders
            | Self::MembershipStarts
            | Self::ThinningScopes
            | Self::PrivateHomes
            | Self::EqualAllowances => 8,
            Self::Publishing | Self::Layouts | Self::EagerSessions | Self::Turns => 8,
            Self::Assumptions | Self::Overdrafts | Self::LargeJobs => 9,
            Self::InheritedRetention | Self::FolderFeeds | Self::QueuedRelocations => 9,
            Self::InitialContent => InitialContent::MACHINE_VERSION,
            Self::RestoredFiles => Extension::RESTORE_VERSION,
            Self::ShareTransfers => ShareHandover::MACHINE_VERSION,
            Self::CheckedRelocation => Preflight::MACHINE_VERSION,
            Self::FileIdentity => Relative::MACHINE_VERSION,
            Self::PathLookups => PathLookup::MACHINE_VERSION,
            Self::TestUpgrade => MACHINE_VERSION + 1,
        }
    }

    pub const fn is_in(self, version: u32) -> bool {
        version >= self.since()
    }
}

/// Whether a state machine at `version` can decode the request and its extension.
pub fn is_understood(request: &Request, extension: Option<&Extension>, version: u32) -> bool {
    let mut ops = std::iter::once(&request.op).chain(request.then.iter().map(|later| &later.op));
    let is_known = |op: &Op| match op {
        Op::View(View::Layout { .. }) => Feature::Layouts.is_in(version),
        Op::View(View::Scan { .. }) => Feature::LargeJobs.is_in(version),
        Op::Session(SessionOp::Quit) => Feature::EagerSessions.is_in(version),
        _ => true,
    };
    ops.all(is_known) && extension.is_none_or(|extension| version >= first_version_with(extension))
}

/// Whether reads heed [`Request::lender`]. Earlier servers ignore that field.
pub fn has_lenders(version: u32) -> bool {
    Feature::EagerSessions.is_in(version)
}

/// Whether changes heed [`Request::assumes`]. Earlier servers ignore that field.
pub fn has_assumptions(version: u32) -> bool {
    Feature::Assumptions.is_in(version)
}

/// Whether [`Request::may_be_early`] counts. Earlier servers ignore that field.
pub fn has_early_requests(version: u32) -> bool {
    Feature::LargeJobs.is_in(version)
}

fn first_version_with(extension: &Extension) -> u32 {
    match extension {
        Extension::Feed(call) => call.machine_version(),
        Extension::History(call) => call.machine_version(),
        Extension::Account(call) => call.machine_version(),
        Extension::Relocate(Relocate::CopyFile { .. } | Relocate::Preflight(_)) => Feature::CheckedRelocation.since(),
        Extension::Burst(_) | Extension::NoRecall => Feature::Bursts.since(),
        Extension::Content(_) => Feature::InitialContent.since(),
        Extension::Restore { .. } => Feature::RestoredFiles.since(),
        Extension::Continue { .. } => Feature::FileIdentity.since(),
        Extension::Reserved => Feature::ReservedClones.since(),
        Extension::Folder(_) => Feature::Folders.since(),
        Extension::Publish(_) => Feature::Publishing.since(),
        Extension::Overdraft => Feature::Overdrafts.since(),
        Extension::Batch(_) => Feature::LargeJobs.since(),
        Extension::Open => Feature::OpeningLookups.since(),
        Extension::Path(_) => Feature::PathLookups.since(),
        _ => Feature::Extensions.since(),
    }
}
