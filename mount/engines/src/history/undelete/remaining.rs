//! Names what is still deleted below an undeleted directory, at any depth.
//!
//! History cannot tell the first part of a removal that paused from a deletion on purpose, so the user decides.

use crate::error::{self, Context, Result};
use crate::history::before_sharing::OriginalFolder;
use crate::history::deleted::{Contents, Directory};
use crate::history::original::qualify;
use crate::history::restore::Target;
use crate::history::when::describe;
use crate::remote::{Tree, Visited, child, names, walk};
use crate::report::Work;
use kfs_base::escape::{quoted, shown};
use proto::Time;
use proto::message::Mark;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};

/// The most names to print. An old project has thousands, and those of a paused removal are the latest.
const MAX_NAMED: usize = 20;

/// `live` holds the directory `path`.
pub async fn report(home: Target<'_>, live: &Tree, path: &OsStr) -> Result<()> {
    let mut remaining = Remaining::default();
    let searched = remaining.search(home, live, path).await;
    searched.with_context(|| format!("{} is back, but may lack names that were deleted earlier", shown(path)))?;
    let Remaining { count, latest } = remaining;
    if count > 0 {
        home.reporter.notice(format!(
            "{} lacks names that were deleted earlier ({count}); undelete each by its path, or all with \
             `kfs undelete -r {}`:",
            shown(path),
            quoted(path)
        ));
    }
    for ((_, path), version) in &latest {
        home.reporter.notice(format!("  {}, last in version {version}", shown(path)));
    }
    if let older @ 1.. = count - latest.len() {
        home.reporter.notice(format!("  and {older} more; `kfs ls --deleted DIR` lists those of one directory"));
    }
    Ok(())
}

#[derive(Default)]
struct Remaining {
    count: usize,
    /// The last version of the latest names, by the time of their deletion.
    latest: BTreeMap<(Reverse<Time>, OsString), String>,
}

impl Remaining {
    async fn search(&mut self, home: Target<'_>, live: &Tree, path: &OsStr) -> Result<()> {
        let top = Directory::open(live, path, &live.names(path)?).await?;
        let visit = |dir: Directory| async move {
            let Contents { current, former, subdirectories, folders } = dir.contents(live).await?;
            let output = Some((dir.path, former.deleted(&current), folders));
            error::ok(Visited { output, children: subdirectories })
        };
        let mut shared = Vec::new();
        let progress = home.reporter.progress(Work::Entries("searching"));
        walk(vec![top], &progress, visit, |(dir, deleted, folders)| {
            for (name, version) in deleted {
                self.add(child(&dir, &name), version.last, false);
            }
            shared.extend(folders);
            Ok(())
        })
        .await?;
        drop(progress);
        if let Some(folder) = OriginalFolder::open(home.live, live, path).await? {
            for (path, version) in Box::pin(folder.deleted_below(path, home.reporter)).await? {
                self.add(path, version.last, true);
            }
        }
        for (path, id) in shared {
            let share = live.enter_share(&path, id, names(&path)?.len()).await?;
            Box::pin(self.search(home, &share, &path)).await?;
        }
        Ok(())
    }

    /// `last` is the last mark that shows the name.
    fn add(&mut self, path: OsString, last: Mark, is_before_sharing: bool) {
        self.count += 1;
        self.latest.insert((Reverse(last.until), path), qualify(describe(&last), is_before_sharing));
        if self.latest.len() > MAX_NAMED {
            self.latest.pop_last();
        }
    }
}
