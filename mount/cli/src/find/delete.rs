//! `kfs find -delete`: a removal that selects the matches. As in find(1), a directory must be empty.

use super::is_dot;
use super::search::{Search, is_empty_file};
use kfs_base::escape::shown;
use kfs_engines::error::Result;
use kfs_engines::job::plan::{self, Action};
use kfs_engines::job::{Change, Extra, Fate, Node, Place, Removal, Settings, Step, Top};
use kfs_engines::remote::{Entry, RemoteError, Tree, is_generated, is_moved, pipeline};
use kfs_engines::report::{Failures, Silent};
use proto::message::{FileKind, Refusal};
use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Passes each deleted entry to `print`.
pub async fn delete(
    search: &Search<'_>,
    home: &Tree,
    starts: &[Entry],
    failures: &Failures<'_>,
    print: impl Fn(&Entry) -> Result<()>,
) -> Result<()> {
    let find_top = async |origin: usize| failures.check(top(home, &starts[origin], origin).await);
    let mut tops = Vec::from_iter(pipeline((0..starts.len()).map(&find_top)).await?.into_iter().flatten());
    tops.sort_by_key(|top| top.origin);

    let deleted = RefCell::new(Vec::new());
    let note = |change: Change<'_>| deleted.borrow_mut().push(change.path.to_owned());
    let select = |extra: Extra<'_>| fate(search, &starts[extra.origin], extra);
    let settings = Settings { on_change: Some(&note), ..Settings::default() };
    let removal = Removal { recursive: true, select: Some(&select), settings, ..Removal::default() };
    let steps = removal.run(home, tops, &Silent, failures).await?;
    // With `-empty`, such a directory is no match.
    if !search.args.empty {
        name_full_directories(&steps, failures);
    }
    let entries = steps.iter().filter_map(|step| Some((&step.path, step.ends.target.as_ref()?.entry()?)));
    let entries = HashMap::<_, _>::from_iter(entries);
    deleted.take().iter().try_for_each(|path| print(entries[path]))
}

async fn top(home: &Tree, start: &Entry, origin: usize) -> Result<Top, RemoteError> {
    let Entry { tree, path, attr } = start;
    if start.is_virtual() {
        return Err(RemoteError::OutsideShares { path: shown(path) });
    }
    let top = Top { path: path.into(), dir: None, target: Some(start.clone().into()), sources: Vec::new(), origin };
    if attr.ino != tree.root {
        let (dir, _) = tree.parent(path).await?;
        return Ok(Top { dir: Some(Place::Remote(tree.clone(), dir)), ..top });
    }
    match home.child_at(path).await {
        Ok((child, (dir, _))) if child.folder.is_some() => {
            Ok(Top { dir: Some(Place::Remote(child.listed.tree.clone(), dir)), target: Some(child.into()), ..top })
        }
        Err(error @ RemoteError::Failed { .. }) => Err(error),
        // This is the home's root, or a share that the command names by another path than its folder.
        _ => Ok(top),
    }
}

fn fate(search: &Search<'_>, start: &Entry, Extra { path, node, .. }: Extra<'_>) -> Fate {
    let depth = path.strip_prefix(&start.path).map_or(0, |below| below.iter().count());
    let name = path.file_name().unwrap_or_default().as_bytes();
    if depth > 0 && (!search.descends(depth - 1) || is_moved(name) || is_generated(name)) {
        return Fate::Spare;
    }
    if matches!(node, Node::Folder(_)) {
        // The job asks again once it has opened the folder.
        return Fate::Search;
    }
    let Entry { tree, attr, .. } = node.entry().expect("a search is remote");
    let is_dir = attr.kind == FileKind::Dir;
    // The removal keeps a directory unless all its entries go. A share is never a leftover.
    let may_be_empty = if is_dir { attr.ino != tree.root } else { is_empty_file(attr) };
    let is_match = search.accepts(path.as_os_str(), attr, depth, may_be_empty);
    // As in find(1), the working directory stays.
    if is_match && !is_dot(&search.spellings.of(path.as_os_str())) {
        Fate::Delete
    } else if is_dir && search.descends(depth) {
        Fate::Search
    } else {
        Fate::Spare
    }
}

/// Fails for each matching directory that holds an entry which does not match.
fn name_full_directories(steps: &[Step], failures: &Failures<'_>) {
    let removable = HashSet::<&Path>::from_iter(plan::removals(steps).into_iter().map(|step| &*step.path));
    for step in steps.iter().rev() {
        if step.action == Action::Delete && !removable.contains(&*step.path) {
            failures.add(RemoteError::Refused { path: shown(&step.path), refusal: Refusal::NotEmpty }.into());
        }
    }
}
