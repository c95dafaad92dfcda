//! Lists what a restore would change.

use super::{Mode, Source};
use crate::error::Result;
use crate::history::compare::{Pair, find};
use crate::job::plan::{Action, Policy};
use crate::remote::{Child, Tree};
use crate::report::Reporter;
use proto::message::When;
use std::ffi::OsStr;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Create,
    Replace,
    Delete,
    /// A directory where the source has a file.
    Skip,
}

/// Reports each step with its path, in name order. Changes of times and extended attributes are not listed.
pub async fn plan(
    live: &Tree,
    path: &OsStr,
    source: &Source,
    mode: Mode,
    reporter: &dyn Reporter,
    mut report: impl FnMut(Step, &OsStr) -> Result<()>,
) -> Result<()> {
    let now = live.at_with_shares(live.session.mark_now().await?, Some(When::Now));
    let listed = source.entry(live, path)?;
    let folder = listed.tree.folder_of(path, &listed.attr).await?;
    let after = Some(Child { listed, folder }.open().await?);
    let top = Pair { path: path.to_owned(), before: find(&now, path).await?, after };
    let report = |planned: crate::job::Step| {
        let step = match planned.action {
            Action::Create => Step::Create,
            Action::Delete => Step::Delete,
            Action::Refuse(_) => Step::Skip,
            _ => Step::Replace,
        };
        report(step, planned.path.as_os_str())
    };
    top.survey(Policy { skips_folders: false, ..mode.policy() }, reporter, report).await
}
