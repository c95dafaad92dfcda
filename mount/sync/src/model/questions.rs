//! The reasons for which sync leaves a path alone, and the answers that a user can give.

use super::RelPath;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The user's answer to a question.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Decision {
    Allow,
    Undo,
    /// Publishes withheld files, and lets a directory join a share.
    Upload,
}

/// Fills in the path of the commands that a reason advises.
pub fn with_path(reason: impl fmt::Display, path: &RelPath) -> String {
    let separator = if path.bytes().starts_with(b"-") { '=' } else { ' ' };
    let path = if path.is_root() { ".".as_ref() } else { path.as_path() };
    reason.to_string().replace("--hold PATH", &format!("--hold{separator}{}", kfs_base::escape::quoted(path)))
}
/// Why a path is not synced. With remedies, it is a *question*: sync waits for the user.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reason {
    /// Identifies a question for scripts.
    pub kind: &'static str,
    pub why: &'static str,
    /// Each has its effect, such as "delete it", and the way to get that.
    pub remedies: &'static [(&'static str, Remedy)],
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Remedy {
    Answer(Decision),
    /// A command that takes the remote paths as its arguments.
    Command(&'static str),
    Advice(&'static str),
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

impl From<&'static str> for Reason {
    fn from(why: &'static str) -> Reason {
        Reason { kind: "", why, remedies: &[] }
    }
}

/// One line, for [`with_path`].
impl fmt::Display for Reason {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.why)?;
        self.remedies.iter().try_for_each(|(effect, remedy)| match remedy {
            Remedy::Answer(decision) => write!(out, "; to {effect}, run kfs sync with {} --hold PATH", decision.flag()),
            Remedy::Command(command) => write!(out, "; to {effect}, run `{command}` on its remote path"),
            Remedy::Advice(advice) => write!(out, "; to {effect}, {advice}"),
        })
    }
}
