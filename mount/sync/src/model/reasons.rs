//! Why sync skips a path without a question.

use super::Skip;
use kfs_engines::transfer::own_files;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    Ignored,
    ForeignRule,
    Backup,
    GitLock,
    Unselected,
    InvalidRules,
    Reserved,
    Freed,
    BuildOutput,
    /// An error gives the cause.
    ClosedShare,
    LostShare,
    DuplicateShare,
    BlocksOwnFiles,
    OwnFile,
    Paired,
    HidesShares,
    Mountpoint,
    Special,
    TooLarge,
    /// An error gives the cause.
    Unreadable,
}

impl Reason {
    pub fn why(self) -> &'static str {
        match self {
            Reason::Ignored => "an ignore rule excludes it",
            Reason::ForeignRule => {
                "it was synced until a .kfsignore rule from elsewhere excluded it; remove that rule and run kfs sync \
                 with --allow-uploads, or delete one of the copies"
            }
            Reason::Backup => "it is an editor's backup of an ignored file",
            Reason::GitLock => "it is a lock or temporary file of git",
            Reason::Unselected => "it is outside --only",
            Reason::InvalidRules => "an ignore file above it cannot be read",
            Reason::Reserved => "its name is reserved for kfs",
            Reason::Freed => "it was deleted here, and --no-delete keeps it on the server",
            Reason::BuildOutput => {
                "it is build output that was ignored before a checkout, and stays local without --allow-uploads"
            }
            Reason::ClosedShare => "sync cannot enter its share",
            Reason::LostShare => {
                "its share was deleted, or you are not a member; move any local copy out of this folder, then remove \
                 any remote link with `kfs rm`"
            }
            Reason::DuplicateShare => {
                "another path in this folder leads to the same share; run `kfs rm` on the one that is a symlink"
            }
            Reason::BlocksOwnFiles => {
                "kfs keeps its own files below it, but only one side is a directory; rename the remote one"
            }
            Reason::OwnFile => own_files::REASON,
            Reason::Paired => "it is a share that is paired as a folder of its own",
            Reason::HidesShares => "it would hide your shares; rename it, and pair a share with a folder of its own",
            Reason::Mountpoint => "it is on another filesystem; sync it as a folder of its own",
            Reason::Special => "it is not a file, directory or symlink",
            Reason::TooLarge => "it is larger than 1 TiB",
            Reason::Unreadable => "sync cannot read it",
        }
    }

    pub(super) fn skip(self) -> Skip {
        match self {
            Reason::Ignored | Reason::ForeignRule | Reason::Backup | Reason::GitLock => Skip::Ignored,
            Reason::Unselected => Skip::Unselected,
            Reason::InvalidRules | Reason::Unreadable => Skip::Unreadable,
            Reason::Freed => Skip::Freed,
            Reason::BuildOutput => Skip::Withheld,
            Reason::ClosedShare | Reason::LostShare | Reason::DuplicateShare => Skip::LostShare,
            Reason::Reserved
            | Reason::BlocksOwnFiles
            | Reason::OwnFile
            | Reason::Paired
            | Reason::HidesShares
            | Reason::Mountpoint
            | Reason::Special
            | Reason::TooLarge => Skip::Excluded,
        }
    }

    /// Whether the user has not asked for this, but would not want the path on the server either.
    pub(super) fn is_harmless(self) -> bool {
        matches!(self, Reason::BuildOutput | Reason::OwnFile | Reason::Special)
    }

    pub(super) fn omits_content(self) -> bool {
        matches!(
            self,
            Reason::ForeignRule
                | Reason::LostShare
                | Reason::DuplicateShare
                | Reason::BlocksOwnFiles
                | Reason::Paired
                | Reason::HidesShares
                | Reason::Mountpoint
                | Reason::TooLarge
        )
    }
}
