//! Finds the names that were deleted from a folder before it was shared.
//!
//! They are in the history of the user who shared it. A name that the share has, or has had, hides an earlier one.

use super::deleted::{self, Directory, FormerNames, is_stale_journal};
use super::restore::{self, Mode, Source};
use super::undelete::source_of;
use super::{is_internal, original, versions};
use crate::error::Result;
use crate::remote::{RemoteError, Tree, Visited, child, gather};
use crate::report::{Reporter, Silent, Work};
use indicatif::ProgressBar;
use kfs_base::escape::shown;
use proto::Name;
use proto::message::{Attr, FileKind, HistoryRequest, Mark, Version, When};
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};

pub const PUBLISHES: &str = "these versions are from before the folder was shared, so this could publish private files";

/// The folder that a share was made from.
pub struct OriginalFolder<'a> {
    share: &'a Tree,
    /// Rooted at the folder, so that it takes the same paths as `share`.
    home: Tree,
    /// The share's oldest mark. `kfs share` removed the entries that the home still had after this mark.
    start: Option<Mark>,
}

/// One value for a directory in the share, and one for the same directory before sharing.
struct Pair<T> {
    shared: T,
    original: T,
}

struct Listing {
    current: BTreeMap<Name, Attr>,
    former: Pair<FormerNames>,
    deleted: Vec<(Name, Version)>,
}

/// [`deleted::list`] with the names from before sharing.
pub async fn list_deleted(home: &Tree, tree: &Tree, path: &OsStr) -> Result<Vec<(Name, Version)>> {
    let later = deleted::list(tree, path).await;
    let Some(folder) = OriginalFolder::open(home, tree, path).await? else { return later };
    let dir = folder.directory(path, &tree.names(path)?).await?;
    let mut all = if dir.original.has_existed() && !dir.shared.has_existed() { Vec::new() } else { later? };
    all.extend(folder.list(&dir, None).await?.deleted);
    all.sort_by(|(a, _), (b, _)| a.cmp(b));
    Ok(all)
}

/// Reports the paths that a restore from before sharing would reveal to members.
pub async fn list_published(live: &Tree, path: &OsStr, source: &Source, reporter: &dyn Reporter) -> Result<()> {
    // The plan reports while it has suspended its progress bar, so that bar must not be the reporter's.
    restore::plan(live, path, source, Mode::Replace, &Silent, |step, path| {
        reporter.notice(format!("{:<8} {}", step.verb(), shown(path)));
        Ok(())
    })
    .await
}

impl<'a> OriginalFolder<'a> {
    /// Opens the original folder of `share`, which holds `path`. `None` unless this user shared it.
    pub async fn open(home: &Tree, share: &'a Tree, path: &OsStr) -> Result<Option<OriginalFolder<'a>>> {
        if !share.root.namespace().is_share() {
            return Ok(None);
        }
        let Some(origin) = original::origin_of(home, share).await? else { return Ok(None) };
        let usage = share.session.manage(HistoryRequest::Usage).await?;
        let start = share.session.find_mark(When::Time(usage.oldest)).await?;
        Ok(Some(OriginalFolder { share, home: home.rooted_at(&share.root_path(path)?, origin)?, start }))
    }

    /// The last version of `path`, if it was deleted before sharing.
    pub async fn find_source(&self, path: &OsStr) -> Result<Option<Source>> {
        let names = self.share.names(path)?;
        let Some((name, parents)) = names.split_last() else { return Ok(None) };
        let dir = self.directory(path, parents).await?;
        match self.list(&dir, Some(name)).await?.deleted.pop() {
            Some((_, version)) => Ok(Some(self.source(path, version).await?)),
            None => Ok(None),
        }
    }

    /// The deleted entries of the current directories at and below `path`, except those that would damage current data.
    pub async fn deleted_below(&self, path: &OsStr, reporter: &dyn Reporter) -> Result<BTreeMap<OsString, Version>> {
        let top = self.directory(path, &self.share.names(path)?).await?;
        let found = gather(vec![top], &reporter.progress(Work::Entries("searching")), |dir| self.visit(dir)).await?;
        Ok(found.into_iter().flatten().collect())
    }

    pub async fn source(&self, path: &OsStr, version: Version) -> Result<Source> {
        let source = source_of(&self.home, path, version, &ProgressBar::hidden()).await?;
        let (past, mut names) = (self.home.at(source.mark), self.share.names(path)?);
        // A restore looks up missing parents by path, and those that exist may have been renamed since.
        let (mut original, mut parent) = (past.clone(), source.attr.parent);
        while let Some(dir) = parent
            && names.pop().is_some()
        {
            let above = below(self.share.root_path(path)?, &names);
            if self.share.find(&above).await?.is_some() {
                original = past.rooted_at(&above, dir)?;
                break;
            }
            parent = past.linked_inode(path, dir).await?.and_then(|attr| attr.parent);
        }
        Ok(Source { original: Some(original), ..source })
    }

    /// The directory that `names` lead to from the root of the share that holds `path`.
    async fn directory(&self, path: &OsStr, names: &[Name]) -> Result<Pair<Directory>, RemoteError> {
        let (root, mut first) = (self.share.root_path(path)?, names.to_vec());
        for depth in (1..=names.len()).rev() {
            let ancestor = below(root.clone(), &names[..depth]);
            let former = versions::first_path(self.share, &ancestor).await?;
            if former != ancestor {
                first = [&self.share.names(&former)?[..], &names[depth..]].concat();
                break;
            }
        }
        let (shared, original) =
            tokio::try_join!(Directory::open(self.share, path, names), Directory::open(&self.home, path, &first))?;
        Ok(Pair { shared, original })
    }

    /// Lists a directory's current entries, and the names that were deleted before sharing: all, or only `name`.
    async fn list(&self, dir: &Pair<Directory>, name: Option<&Name>) -> Result<Listing, RemoteError> {
        let (shared, original) =
            tokio::try_join!(dir.shared.former_names(self.share, name), dir.original.former_names(&self.home, name))?;
        let current = match dir.shared.live {
            Some(ino) => self.share.entries(ino).await?,
            None => BTreeMap::new(),
        };
        let mut deleted = original.deleted(&current);
        deleted.retain(|(name, version)| {
            !shared.contains(name) && self.start.is_none_or(|start| version.last.at < start.at)
        });
        Ok(Listing { current, former: Pair { shared, original }, deleted })
    }

    /// The deleted names and the subdirectories.
    async fn visit(&self, dir: Pair<Directory>) -> Result<Visited<Pair<Directory>, Vec<(OsString, Version)>>> {
        let Listing { current, mut former, deleted } = self.list(&dir, None).await?;
        let mut subdirectories = Vec::new();
        for (name, attr) in &current {
            // `kfs share` sets `rdev` in the directories that it copies; see `source_tag`.
            let is_copy = attr.rdev != 0;
            if attr.kind != FileKind::Dir || is_internal(name) || name.as_bytes() == b".git" {
                continue;
            }
            let path = child(&dir.shared.path, name);
            let original = former.original.directory(path.clone(), name, None);
            subdirectories.push(match is_copy && !original.has_existed() {
                true => self.directory(&path, &self.share.names(&path)?).await?,
                false => Pair { shared: former.shared.directory(path, name, Some(attr)), original },
            });
        }
        let safe = deleted.iter().filter(|(name, version)| !is_stale_journal(name, version, &current, &deleted));
        let output = Some(safe.map(|(name, version)| (child(&dir.shared.path, name), version.clone())).collect());
        Ok(Visited { output, children: subdirectories })
    }
}

fn below(dir: OsString, names: &[Name]) -> OsString {
    names.iter().fold(dir, |dir, name| child(&dir, name))
}
