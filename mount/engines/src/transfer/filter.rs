//! Selects the files of `put`, `get`, `cp`, `rm` and `compare` by name, size and age.

use super::exclude::{Pattern, Root};
use crate::error::Result;
use proto::Time;
use std::cell::LazyCell;
use std::path::Path;

/// A file must pass every part. A directory is left out if it is excluded, or if no `include` can reach it.
#[derive(Default)]
pub struct Filter {
    /// If there are any, a file or a directory above it must match one.
    pub include: Vec<Pattern>,
    pub exclude: Vec<Pattern>,
    pub min_bytes: Option<u64>,
    pub max_bytes: Option<u64>,
    pub min_mtime: Option<Time>,
    pub max_mtime: Option<Time>,
}

impl Filter {
    pub fn is_empty(&self) -> bool {
        self.exclude.is_empty() && !self.picks_files()
    }

    /// Whether the filter names the files to take, instead of only those to leave.
    pub fn picks_files(&self) -> bool {
        let has_bounds = self.min_bytes.or(self.max_bytes).is_some() || self.min_mtime.or(self.max_mtime).is_some();
        has_bounds || !self.include.is_empty()
    }

    /// Fails if a pattern is ambiguous for this source.
    pub fn check(&self, root: &Root) -> Result<()> {
        self.include.iter().chain(&self.exclude).try_for_each(|pattern| pattern.check(root))
    }

    /// `path` is the source `root`, or starts with it.
    pub fn excludes(&self, root: &Root, path: &Path, is_dir: bool) -> bool {
        let below = LazyCell::new(|| root.below(path));
        let is_out_of_reach = is_dir && !self.include.iter().any(|pattern| pattern.may_reach(root, &below));
        is_out_of_reach && !self.include.is_empty()
            || self.exclude.iter().any(|pattern| pattern.matches(root, &below, is_dir))
    }

    /// Whether a file that is not excluded is selected.
    pub fn picks(&self, root: &Root, path: &Path, size: u64, mtime: Time) -> bool {
        let below = LazyCell::new(|| root.below(path));
        let is_included = |pattern: &Pattern| {
            pattern.matches(root, &below, false)
                || (1..below.len()).any(|len| pattern.matches(root, &below[..len], true))
        };
        (self.include.is_empty() || self.include.iter().any(is_included))
            && self.min_bytes.is_none_or(|min| size >= min)
            && self.max_bytes.is_none_or(|max| size <= max)
            && self.min_mtime.is_none_or(|min| mtime >= min)
            && self.max_mtime.is_none_or(|max| mtime <= max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_include_covers_a_directory_below_the_source_but_not_the_source() {
        let picks = |pattern: &str, path: &str| {
            let filter = Filter { include: vec![pattern.parse().unwrap()], ..Filter::default() };
            filter.picks(&Root::remote("/etc/conf.d".as_ref(), true, 1), path.as_ref(), 0, Time::default())
        };
        assert!(picks("*.d", "/etc/conf.d/a.d") && picks("sub/", "/etc/conf.d/sub/deep/file"));
        assert!(!picks("*.d", "/etc/conf.d/file") && !picks("etc", "/etc/conf.d/file"));
    }

    #[test]
    fn an_anchored_include_opens_no_other_directory() {
        let root = Root::remote("/srv".as_ref(), true, 1);
        let opened = |pattern: &str| {
            let filter = Filter { include: vec![pattern.parse().unwrap()], ..Filter::default() };
            let is_opened = |dir: &&str| !filter.excludes(&root, &Path::new("/srv").join(dir), true);
            Vec::from_iter(["", "a", "a/b", "a/b/c", "a/x", "x"].into_iter().filter(is_opened))
        };
        for pattern in ["/a/b", "./a/b/", "/a/b/**", "/a/b/*/*.txt", "/srv/a/b/*", "/{a,y}/b"] {
            assert_eq!(opened(pattern), ["", "a", "a/b", "a/b/c"], "{pattern}");
        }
        for pattern in ["a/b", "*.txt", "/**/b"] {
            assert_eq!(opened(pattern).len(), 6, "{pattern}");
        }
    }
}
