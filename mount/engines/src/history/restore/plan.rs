//! Lists what a restore would change.

use super::{Mode, Source};
use crate::history::compare::{Pair, find, is_same};
use crate::remote::{Child, Tree, Visited, walk};
use crate::report::{Reporter, Work};
use anyhow::Result;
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
    let before = source.entry(live, path)?;
    let folder = before.tree.folder_of(path, &before.attr).await?;
    let before = Some(Child { listed: before, folder }.open().await?);
    let top = Pair { path: path.to_owned(), before, after: find(&now, path).await? };
    let visit = |pair: Pair| async move {
        let step = match (&pair.after, &pair.before) {
            (_, None) if mode != Mode::Exact => return Ok(Visited::leaf(None)),
            (None, _) => Some(Step::Create),
            (_, None) => Some(Step::Delete),
            (Some(current), Some(old)) if current.is_dir() && !old.is_dir() => {
                Some(if mode == Mode::Exact { Step::Replace } else { Step::Skip })
            }
            (Some(current), Some(old)) => (!is_same(old, current).await?).then_some(Step::Replace),
        };
        let children = if step == Some(Step::Skip) { Vec::new() } else { pair.children().await? };
        anyhow::Ok(Visited { output: step.map(|step| (step, pair.path)), children })
    };
    let progress = reporter.progress(Work::Entries("comparing"));
    walk(vec![top], &progress, visit, |(step, path)| progress.suspend(|| report(step, &path))).await
}
