//! Expands shell patterns in remote paths. A name that exists is never a pattern.

use super::entry::OPENS_IN_FLIGHT;
use super::place::Place;
use super::wildcard::{Syntax, Wildcard};
use super::{RemoteError, Tree, Visited, child, gather, is_generated, is_moved, join, means_directory, names, path_of};
use futures_util::{StreamExt, TryStreamExt, stream};
use indicatif::ProgressBar;
use proto::Name;
use proto::message::{FileKind, Listed, Refusal};
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

/// Each pattern holds the names of the directories that it is listing.
const PATTERNS_IN_FLIGHT: usize = 16;

/// A pattern for one name.
pub struct Pattern {
    wildcard: Wildcard,
    starts_with_dot: bool,
}

impl Pattern {
    /// `None` if the name has no wildcard, or is no valid pattern.
    pub fn parse(name: &[u8]) -> Option<Pattern> {
        if !name.iter().any(|byte| b"*?[{".contains(byte)) {
            return None;
        }
        let wildcard = Wildcard::new(name, Syntax { has_braces: true, ignores_case: false })?;
        Some(Pattern { wildcard, starts_with_dot: name.starts_with(b".") })
    }

    /// The directory in which the path's first pattern applies. `None` if the path has no pattern.
    pub fn base_dir(path: &OsStr) -> Option<OsString> {
        let names = names(path).ok()?;
        let depth = names.iter().position(|name| Pattern::parse(name.as_bytes()).is_some())?;
        Some(path_of(&names[..depth]))
    }

    /// As in a shell, only a dot matches a leading dot.
    pub fn matches(&self, name: &[u8]) -> bool {
        let is_hidden = name.starts_with(b".") && !self.starts_with_dot;
        !is_hidden && !is_generated(name) && !is_moved(name) && self.wildcard.matches(name)
    }
}

impl Tree {
    /// Replaces each pattern with its matches. One without a match stays, so that the command reports it as missing.
    pub async fn expand(&self, paths: &[OsString]) -> Result<Vec<OsString>, RemoteError> {
        let is_pattern = |index: usize| async move {
            let is_pattern = Pattern::base_dir(&paths[index]).is_some() && self.kind_at(&paths[index]).await?.is_none();
            Ok::<_, RemoteError>(is_pattern)
        };
        let patterns: &Vec<bool> =
            &stream::iter(0..paths.len()).map(is_pattern).buffered(OPENS_IN_FLIGHT).try_collect().await?;
        let expand = |index: usize| async move {
            let matches = if patterns[index] { self.matches(&paths[index]).await? } else { Vec::new() };
            Ok(if matches.is_empty() { vec![paths[index].clone()] } else { matches })
        };
        stream::iter(0..paths.len()).map(expand).buffered(PATTERNS_IN_FLIGHT).try_concat().await
    }

    /// The existing paths that match, in name order.
    pub async fn matches(&self, pattern: &OsStr) -> Result<Vec<OsString>, RemoteError> {
        let parse = |name: Name| (Pattern::parse(name.as_bytes()), name);
        let parts = &Vec::from_iter(self.names(pattern)?.into_iter().map(parse));
        let wants_dir = means_directory(pattern);
        let is_listed = !wants_dir && matches!(parts.last(), Some((Some(_), _)));
        let visit = |(path, depth): (OsString, usize)| async move {
            let Some((part, literal)) = parts.get(depth) else {
                let fits = |kind: FileKind| !wants_dir || kind == FileKind::Dir;
                let is_match = is_listed || self.kind_at(&path).await?.is_some_and(fits);
                return Ok::<_, RemoteError>(Visited::leaf(is_match.then_some(path)));
            };
            let mut found = vec![child(&path, literal)];
            if let Some(part) = part
                && let names = self.names_in(&path, depth + 1 < parts.len()).await?
                && !names.contains(literal.as_bytes())
            {
                let matching = names.iter().filter(|name| part.matches(name));
                found = matching.map(|name| join(&path, OsStr::from_bytes(name))).collect();
            }
            Ok(Visited { output: None, children: found.into_iter().map(|path| (path, depth + 1)).collect() })
        };
        gather(vec![(self.root_path(pattern)?, 0)], &ProgressBar::hidden(), visit).await
    }

    /// The type of the entry at `path`, in whichever share holds it. `None` if there is none.
    pub async fn kind_at(&self, path: &OsStr) -> Result<Option<FileKind>, RemoteError> {
        match self.open(path).await {
            Err(RemoteError::NotFound { .. } | RemoteError::Refused { refusal: Refusal::NotDirectory, .. }) => Ok(None),
            Err(RemoteError::OutsideShares { .. }) => Ok(Some(FileKind::Dir)),
            entry => Ok(Some(entry?.attr.kind)),
        }
    }

    /// Empty unless `path` is a directory. With `only_dirs`, a wildcard does not lead through a link to a share.
    async fn names_in(&self, path: &OsStr, only_dirs: bool) -> Result<BTreeSet<Vec<u8>>, RemoteError> {
        let mut found = BTreeSet::new();
        match self.open(path).await {
            Ok(dir) if dir.is_dir() => {
                let mut entries = Vec::new();
                let add = |entry: Listed| match entry.attr.kind {
                    _ if !only_dirs => _ = found.insert(entry.name.as_bytes().to_vec()),
                    FileKind::Dir | FileKind::Symlink => entries.push(entry),
                    _ => {}
                };
                dir.tree.scan(dir.attr.ino, add).await?;
                let dirs = dir.tree.classify(path, entries).await?.into_iter().filter(|(_, child)| child.is_dir());
                found.extend(dirs.map(|(name, _)| name.as_bytes().to_vec()));
            }
            Err(RemoteError::OutsideShares { .. }) => {
                if let Place::Directory(names) = self.place(path, &names(path)?).await? {
                    found = names.into_keys().collect();
                }
            }
            Ok(_) | Err(RemoteError::NotFound { .. } | RemoteError::Refused { refusal: Refusal::NotDirectory, .. }) => {
            }
            Err(error) => return Err(error),
        }
        Ok(found)
    }
}
