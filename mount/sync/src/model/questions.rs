//! The wording of sync's questions, and the answers that a user can give.

use super::{Cause, Doubt, Question, RelPath};
use serde::{Deserialize, Serialize};
use std::fmt;

const DELETE_OR_UNDO: Remedies =
    &[("delete the files", Remedy::Answer(Decision::Allow)), ("get them back", Remedy::Answer(Decision::Undo))];
const JOIN_SHARE: (&str, Remedy) = ("make it the share's content", Remedy::Answer(Decision::Upload));

/// The three questions that a user faces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Topic {
    Delete,
    Publish,
    SameFolder,
}

/// The user's answer to a question.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Decision {
    Allow,
    Undo,
    /// Publishes withheld files, and lets a directory join a share.
    Upload,
}

/// Each has its effect, such as "delete it", and the way to get that.
pub type Remedies = &'static [(&'static str, Remedy)];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Remedy {
    Answer(Decision),
    /// A command that takes the remote paths as its arguments.
    Command(&'static str),
    Advice(&'static str),
}

/// Fills in the path of the commands that a reason advises.
pub fn with_path(reason: impl fmt::Display, path: &RelPath) -> String {
    let separator = if path.bytes().starts_with(b"-") { '=' } else { ' ' };
    let path = if path.is_root() { ".".as_ref() } else { path.as_path() };
    reason.to_string().replace("--hold PATH", &format!("--hold{separator}{}", kfs_base::escape::quoted(path)))
}

impl Decision {
    pub fn flag(self) -> &'static str {
        match self {
            Decision::Allow => "--allow-deletes",
            Decision::Undo => "--undo-deletes",
            Decision::Upload => "--allow-uploads",
        }
    }
}

impl Topic {
    pub fn of_kind(kind: &str) -> Topic {
        match kind {
            "mass_deletion" | "checkout_in_share" | "moved_to_unsynced" | "may_have_moved" => Topic::Delete,
            "share_path" | "share_replaced" => Topic::SameFolder,
            _ => Topic::Publish,
        }
    }
}

impl fmt::Display for Topic {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Topic::Delete => "Delete these everywhere?",
            Topic::Publish => "Publish these?",
            Topic::SameFolder => "Is this the same folder?",
        })
    }
}

impl Question {
    pub fn topic(self) -> Topic {
        Topic::of_kind(self.kind())
    }

    /// Identifies the reason for scripts.
    pub fn kind(self) -> &'static str {
        match self.doubt() {
            Doubt::Private(Cause::RuleEnded | Cause::Tracked) => "rule_ended",
            Doubt::Private(Cause::Unselected) => "unselected",
            Doubt::Private(Cause::Unshared) => "unshared",
            Doubt::Private(Cause::Copy) => "private_copy",
            Doubt::Private(Cause::Secret) => "secret",
            Doubt::Private(Cause::LostRecords) => "lost_records",
            Doubt::RenameWaits => "rename_waits",
            Doubt::SharePath => "share_path",
            Doubt::ShareReplaced => "share_replaced",
            Doubt::MovedToUnsynced => "moved_to_unsynced",
            Doubt::LinkedBack | Doubt::Namesake => "may_have_moved",
            Doubt::CheckoutInShare => "checkout_in_share",
            Doubt::UnlinkedShare | Doubt::MassDeletion => "mass_deletion",
        }
    }

    pub fn why(self) -> &'static str {
        match self.doubt() {
            Doubt::Private(Cause::RuleEnded) => {
                "it was ignored until its ignore file was replaced or removed, or its directory was moved"
            }
            Doubt::Private(Cause::Tracked) => {
                "it was ignored until git began to track its path, and this content is not staged"
            }
            Doubt::Private(Cause::Unselected) => {
                "it was outside --only until its directory was moved on another machine"
            }
            Doubt::Private(Cause::Unshared) => "it comes from a private directory that had replaced this share",
            Doubt::Private(Cause::Copy) => "it looks like a copy of a file that is ignored or withheld",
            Doubt::Private(Cause::Secret) => "kfs has used it, or a copy of it, as its own key, password or state",
            Doubt::Private(Cause::LostRecords) => {
                "only this machine has it, and sync has lost its records of private files"
            }
            Doubt::RenameWaits => "another machine has renamed a selected path to one where you have unselected files",
            Doubt::SharePath => "a share has this path, but this is another directory",
            Doubt::ShareReplaced => "another directory has replaced this share",
            Doubt::MovedToUnsynced => "it was moved to a path that is not uploaded, so the server keeps the old name",
            Doubt::UnlinkedShare => {
                "it is another user's shared folder, so deleting it removes only your link to the files"
            }
            Doubt::LinkedBack => "it has moved behind a symlink, and sync copies only the link",
            Doubt::Namesake => "it is missing, and a new file of its name is in a directory that is not uploaded",
            Doubt::CheckoutInShare => "git may have removed it from a share whose members lack the repository",
            Doubt::MassDeletion => "many files, or a share's files, were deleted",
        }
    }

    pub fn remedies(self) -> Remedies {
        match self.doubt() {
            Doubt::Private(_) => &[
                ("keep it private", Remedy::Advice("add it to a .kfsignore")),
                ("upload it", Remedy::Answer(Decision::Upload)),
            ],
            Doubt::RenameWaits => &[
                ("keep them private", Remedy::Advice("move them away")),
                ("merge them", Remedy::Advice("add the new path to --only")),
            ],
            Doubt::SharePath => &[("keep it private", Remedy::Advice("rename it")), JOIN_SHARE],
            Doubt::ShareReplaced => &[
                ("get the share's files back and keep the new ones private", Remedy::Answer(Decision::Undo)),
                JOIN_SHARE,
            ],
            Doubt::MovedToUnsynced => {
                &[("keep it synced", Remedy::Advice("move it back")), ("delete it there", Remedy::Command("kfs rm -r"))]
            }
            Doubt::UnlinkedShare => {
                &[("remove the link", Remedy::Answer(Decision::Allow)), ("get it back", Remedy::Answer(Decision::Undo))]
            }
            Doubt::LinkedBack | Doubt::Namesake | Doubt::CheckoutInShare | Doubt::MassDeletion => DELETE_OR_UNDO,
        }
    }
}

/// One line, for [`with_path`].
impl fmt::Display for Question {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.why())?;
        self.remedies().iter().try_for_each(|(effect, remedy)| match remedy {
            Remedy::Answer(decision) => write!(out, "; to {effect}, run kfs sync with {} --hold PATH", decision.flag()),
            Remedy::Command(command) => write!(out, "; to {effect}, run `{command}` on its remote path"),
            Remedy::Advice(advice) => write!(out, "; to {effect}, {advice}"),
        })
    }
}
