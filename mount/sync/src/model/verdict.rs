//! Decides whether a path is synced, skipped or held. `docs/spec/sync.md` shows the same table.

#[cfg(test)]
mod tests;

use super::{Cause, ClosedShare, Facts, Reason, Skip};
use std::fmt;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Verdict {
    #[default]
    Sync,
    Skip(Reason),
    Hold(Question),
}

/// Sync waits for the user's answer. Only the table can create one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Question(Doubt);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Doubt {
    Private(Cause),
    RenameWaits,
    SharePath,
    ShareReplaced,
    MovedToUnsynced,
    UnlinkedShare,
    LinkedBack,
    Namesake,
    CheckoutInShare,
    MassDeletion,
}

/// A path's facts, with the verdict that follows from them.
#[derive(Clone, Copy, Debug, Default)]
pub struct Decided {
    facts: Facts,
    verdict: Verdict,
}

type Row = (fn(&Facts) -> bool, Verdict);

/// The first row that applies decides.
const TABLE: &[Row] = &[
    // The user's rules and choices.
    (|it| is_ignored(it) && it.is_rule_foreign, Verdict::Skip(Reason::ForeignRule)),
    (is_ignored, Verdict::Skip(Reason::Ignored)),
    (|it| it.is_new_backup, Verdict::Skip(Reason::Backup)),
    (|it| it.is_new_git_lock, Verdict::Skip(Reason::GitLock)),
    (|it| it.is_unselected && !it.has_rules, Verdict::Skip(Reason::Unselected)),
    // Any machine can correct the rules, because their files are still synced.
    (|it| it.has_invalid_rules && !it.has_rules && !it.has_git_config, Verdict::Skip(Reason::InvalidRules)),
    (|it| it.is_reserved, Verdict::Skip(Reason::Reserved)),
    (|it| it.keeps_remote && (it.was_freed || it.is_deleted), Verdict::Skip(Reason::Freed)),
    // What may be private.
    (|it| it.withheld == Some(Cause::RuleEnded) && it.is_build_output, Verdict::Skip(Reason::BuildOutput)),
    (|it| it.withheld == Some(Cause::RuleEnded), publish(Cause::RuleEnded)),
    (|it| it.withheld == Some(Cause::Unselected), publish(Cause::Unselected)),
    (|it| it.withheld == Some(Cause::Unshared), publish(Cause::Unshared)),
    (|it| it.withheld == Some(Cause::Copy) || it.is_private_copy, publish(Cause::Copy)),
    (|it| it.withheld == Some(Cause::Secret) || it.was_secret && !it.is_own_file, publish(Cause::Secret)),
    (|it| it.withheld == Some(Cause::Tracked) || it.withheld.is_none() && it.is_unstaged, publish(Cause::Tracked)),
    (|it| it.withheld == Some(Cause::LostRecords) || it.is_unknown, publish(Cause::LostRecords)),
    // What sync cannot handle.
    (|it| it.share.is_some() && it.exists_locally, Verdict::Skip(Reason::ClosedShare)),
    (|it| it.share == Some(ClosedShare::Locked), Verdict::Skip(Reason::ClosedShare)),
    (|it| it.share == Some(ClosedShare::Lost), Verdict::Skip(Reason::LostShare)),
    (|it| it.share == Some(ClosedShare::Duplicate), Verdict::Skip(Reason::DuplicateShare)),
    (|it| it.blocks_own_files, Verdict::Skip(Reason::BlocksOwnFiles)),
    (|it| it.is_own_file, Verdict::Skip(Reason::OwnFile)),
    (|it| it.is_paired, Verdict::Skip(Reason::Paired)),
    (|it| it.hides_shares, Verdict::Skip(Reason::HidesShares)),
    (|it| it.is_mountpoint, Verdict::Skip(Reason::Mountpoint)),
    (|it| it.is_special, Verdict::Skip(Reason::Special)),
    (|it| it.is_too_large, Verdict::Skip(Reason::TooLarge)),
    // Directories that may not be what their path suggests.
    (|it| it.would_select_private, ask(Doubt::RenameWaits)),
    (|it| it.takes_share_path && it.was_share, ask(Doubt::ShareReplaced)),
    (|it| it.takes_share_path, ask(Doubt::SharePath)),
    (|it| it.is_unreadable, Verdict::Skip(Reason::Unreadable)),
    // Deletions that the user may not mean.
    (|it| it.has_moved_to_unsynced, ask(Doubt::MovedToUnsynced)),
    (|it| it.is_deleted && it.is_unlinked_share, ask(Doubt::UnlinkedShare)),
    (|it| it.is_deleted && it.is_linked_back, ask(Doubt::LinkedBack)),
    (|it| it.is_deleted && it.has_unsynced_namesake, ask(Doubt::Namesake)),
    (|it| it.is_deleted && it.is_taken_from_share, ask(Doubt::CheckoutInShare)),
    (|it| it.is_deleted && it.is_mass_deletion, ask(Doubt::MassDeletion)),
];

pub fn decide(facts: &Facts) -> Verdict {
    TABLE.iter().find(|(applies, _)| applies(facts)).map_or(Verdict::Sync, |(_, verdict)| *verdict)
}

/// The rules that cannot be read may include a synced path again.
fn is_ignored(facts: &Facts) -> bool {
    facts.matches_rule && !(facts.has_invalid_rules && facts.has_base)
}

const fn ask(doubt: Doubt) -> Verdict {
    Verdict::Hold(Question(doubt))
}

const fn publish(cause: Cause) -> Verdict {
    ask(Doubt::Private(cause))
}

impl Verdict {
    /// How the planner leaves the path out. A held deletion is planned, and then taken out of the plan.
    pub fn skip(self) -> Option<Skip> {
        match self {
            Verdict::Sync => None,
            Verdict::Skip(reason) => Some(reason.skip()),
            Verdict::Hold(Question(doubt)) => match doubt {
                Doubt::Private(_) => Some(Skip::Withheld),
                Doubt::RenameWaits | Doubt::SharePath | Doubt::ShareReplaced => Some(Skip::Unreadable),
                Doubt::MovedToUnsynced
                | Doubt::UnlinkedShare
                | Doubt::LinkedBack
                | Doubt::Namesake
                | Doubt::CheckoutInShare
                | Doubt::MassDeletion => None,
            },
        }
    }

    pub fn question(self) -> Option<Question> {
        match self {
            Verdict::Hold(question) => Some(question),
            Verdict::Sync | Verdict::Skip(_) => None,
        }
    }

    /// Whether the status lists the path as skipped.
    pub fn is_listed(self) -> bool {
        self.omits_content() || matches!(self, Verdict::Skip(reason) if reason.is_harmless())
    }

    /// Whether the server lacks content that the user expects there.
    pub fn omits_content(self) -> bool {
        match self {
            Verdict::Sync => false,
            Verdict::Skip(reason) => reason.omits_content(),
            Verdict::Hold(_) => true,
        }
    }
}

/// One line, for [`super::with_path`].
impl fmt::Display for Verdict {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Verdict::Sync => Ok(()),
            Verdict::Skip(reason) => out.write_str(reason.why()),
            Verdict::Hold(question) => question.fmt(out),
        }
    }
}

impl Question {
    pub fn doubt(self) -> Doubt {
        self.0
    }
}

impl Decided {
    /// Adds facts, and decides again.
    pub fn note(&mut self, add: impl FnOnce(&mut Facts)) {
        add(&mut self.facts);
        self.verdict = decide(&self.facts);
    }

    pub fn facts(&self) -> Facts {
        self.facts
    }

    pub fn verdict(&self) -> Verdict {
        self.verdict
    }
}
