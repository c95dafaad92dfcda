//! Lists what a restore would change.

use super::{Mode, Source};
use crate::history::compare::{Pair, same_access, same_content};
use crate::remote::{Tree, Visited, walk};
use crate::report::{Reporter, Work};
use anyhow::Result;
use proto::message::FileKind;
use std::ffi::OsStr;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Create,
    Replace,
    Delete,
    /// A share, or a directory where the source has a file.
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
    let (now, past) =
        &(live.at(live.session.mark_now().await?), source.original.as_ref().unwrap_or(live).at(source.mark));
    let top = Pair { path: path.to_owned(), before: Some(source.attr.clone()), after: now.find(path).await? };
    let visit = |pair: Pair| async move {
        let step = match (&pair.after, &pair.before) {
            (_, None) if mode != Mode::Exact => return Ok(Visited::leaf(None)),
            (Some(current), _) if live.is_share_link(current).await? => Some(Step::Skip),
            (None, _) => Some(Step::Create),
            (_, None) => Some(Step::Delete),
            (Some(current), Some(old)) if current.kind == FileKind::Dir && old.kind != FileKind::Dir => {
                Some(if mode == Mode::Exact { Step::Replace } else { Step::Skip })
            }
            (Some(current), Some(old)) => {
                let is_same =
                    same_access(old, current) && same_content(&pair.path, (past, old), (now, current)).await?;
                (!is_same).then_some(Step::Replace)
            }
        };
        let children = if step == Some(Step::Skip) { Vec::new() } else { pair.children(past, now).await? };
        anyhow::Ok(Visited { output: step.map(|step| (step, pair.path)), children })
    };
    let progress = reporter.progress(Work::Entries("comparing"));
    walk(vec![top], &progress, visit, |(step, path)| progress.suspend(|| report(step, &path))).await
}
