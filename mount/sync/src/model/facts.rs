//! The facts that sync collects about one path. [`super::decide`] turns them into a verdict.

use serde::{Deserialize, Serialize};

/// A fact that nobody has collected is false. Costly ones are collected only while the verdict is still `Sync`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Facts {
    pub has_base: bool,
    pub exists_locally: bool,
    /// The name belongs to kfs.
    pub is_reserved: bool,

    /// An ignore rule excludes it.
    pub matches_rule: bool,
    /// Both sides have it, and that rule came from another machine's `.kfsignore`.
    pub is_rule_foreign: bool,
    /// Only this machine has ever had it, and its name is that of an editor's backup of an ignored file.
    pub is_new_backup: bool,
    /// Only this machine has ever had it, and it is a lock or temporary file of git.
    pub is_new_git_lock: bool,
    /// `--only` leaves it out.
    pub is_unselected: bool,
    /// An ignore file above it cannot be read.
    pub has_invalid_rules: bool,
    /// It is an ignore file, or leads to one.
    pub has_rules: bool,
    /// It is a `.git`, or the configuration in one.
    pub has_git_config: bool,

    /// It is gone locally, and `--no-delete` keeps the remote one.
    pub keeps_remote: bool,
    /// An earlier round has noted that, and the server still has it.
    pub was_freed: bool,

    /// Why an earlier scan has withheld it, or has seen it lose its rule.
    pub withheld: Option<Cause>,
    /// It looks like build output whose rule a checkout has ended, and the server lacks it.
    pub is_build_output: bool,
    /// Git tracks the path although a pattern matches it, and this content is not staged.
    pub is_unstaged: bool,
    /// Only records that sync has lost could tell whether it is private.
    pub is_unknown: bool,
    /// It has the path or content of a former key or password of kfs.
    pub was_secret: bool,
    /// It is new, and looks like a copy of a private entry.
    pub is_private_copy: bool,

    pub share: Option<ClosedShare>,
    /// It is a share's directory, and has a pairing of its own.
    pub is_paired: bool,
    /// It is a key, a login or state of kfs.
    pub is_own_file: bool,
    /// kfs keeps its own files below it, and the server has a file there.
    pub blocks_own_files: bool,
    /// On the server, it would be a private `/Shared`.
    pub hides_shares: bool,
    pub is_mountpoint: bool,
    /// It is a socket, fifo or device.
    pub is_special: bool,
    pub is_too_large: bool,
    /// The scan could not read it, or it changed meanwhile.
    pub is_unreadable: bool,

    /// A share has its path, but it is another local directory.
    pub takes_share_path: bool,
    /// That share was synced at this path.
    pub was_share: bool,
    /// Following another machine's rename of it would select local files that the user has left out.
    pub would_select_private: bool,

    /// It has moved to a local path that is not uploaded.
    pub has_moved_to_unsynced: bool,
    /// The plan would delete it on one side.
    pub is_deleted: bool,
    /// It is the missing local directory of another user's share.
    pub is_unlinked_share: bool,
    /// A symlink has taken its place or its directory's, and leads to the missing files, where sync does not look.
    pub is_linked_back: bool,
    /// A new file has the missing local file's name, in a part of the folder that is not synced.
    pub has_unsynced_namesake: bool,
    /// Git may have removed it from a share that does not contain the repository.
    pub is_taken_from_share: bool,
    /// Many files are deleted with it, or those of a share.
    pub is_mass_deletion: bool,
}

/// Why an entry is withheld.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Cause {
    #[default]
    RuleEnded,
    Unselected,
    Unshared,
    Copy,
    Secret,
    LostRecords,
    Tracked,
}

/// Why sync cannot enter a share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClosedShare {
    /// It was deleted, or the user is not a member.
    Lost,
    /// The folder has it at another path.
    Duplicate,
    /// The user is suspended, or its key cannot be used.
    Locked,
}
