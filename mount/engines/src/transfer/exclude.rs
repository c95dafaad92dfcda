//! The patterns of `--exclude` and `--include`.

use anyhow::{Result, ensure};
use globset::{GlobBuilder, GlobMatcher};
use std::path::{Component, Path, PathBuf, absolute};

/// A glob that matches the last names of a path. After a leading `/` or `./`, it matches only the whole path below the
/// source, or the whole path as the command spells it. With a trailing `/`, it matches only directories.
#[derive(Clone)]
pub struct Pattern {
    whole: GlobMatcher,
    suffix: Option<GlobMatcher>,
    needs_dir: bool,
    /// The pattern starts with the working directory, which a relative source omits.
    is_local: bool,
}

impl std::str::FromStr for Pattern {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Pattern> {
        // globset would read it as `*`, and so exclude less than rsync and rclone do.
        let is_misplaced = |name: &str| name.contains("**") && name != "**";
        ensure!(!text.split('/').any(is_misplaced), "** must stand between slashes, as in 'src/**/*.key'");
        let anchored = text.strip_prefix("./").or(text.strip_prefix('/'));
        let compile = |prefix: &str| {
            let glob = format!("{prefix}{}", anchored.unwrap_or(text).trim_end_matches('/'));
            GlobBuilder::new(&glob).literal_separator(true).build().map(|glob| glob.compile_matcher())
        };
        let whole = compile("")?;
        let suffix = (anchored.is_none() && !text.is_empty()).then(|| compile("**/")).transpose()?;
        let is_local = std::env::current_dir().is_ok_and(|dir| Path::new(text).starts_with(dir));
        Ok(Pattern { whole, suffix, needs_dir: text.ends_with('/'), is_local })
    }
}

impl Pattern {
    /// Whether it matches every path.
    pub fn is_wildcard(&self) -> bool {
        !self.needs_dir && matches!(self.whole.glob().glob(), "*" | "**")
    }

    /// Whether it is empty, as an unset variable makes it.
    pub fn is_empty(&self) -> bool {
        self.whole.glob().glob().is_empty()
    }

    /// False if it matches nothing at, above or below the directory `dir`, which is `source` or starts with it.
    pub fn may_reach(&self, source: &Path, dir: &Path) -> bool {
        let is_literal = |name: &&str| !name.contains(['*', '?', '[', '{', '\\']);
        let start = names_of(&PathBuf::from_iter(self.whole.glob().glob().split('/').take_while(is_literal)));
        let overlaps = |dir: PathBuf| dir.starts_with(&start) || start.starts_with(dir);
        self.suffix.is_some()
            || overlaps(names_of(dir.strip_prefix(source).unwrap_or(dir)))
            || overlaps(names_of(dir))
            || self.is_local && absolute(dir).is_ok_and(|dir| overlaps(names_of(&dir)))
    }

    /// `path` is the command's `source`, or starts with it.
    pub fn matches(&self, source: &Path, path: &Path, is_dir: bool) -> bool {
        let below = |top: &Path| path.strip_prefix(top).unwrap_or(path);
        let is_spelled = |path: &Path| self.whole.is_match(names_of(path));
        let is_match = match &self.suffix {
            Some(suffix) => suffix.is_match(below(source.file_name().and(source.parent()).unwrap_or(source))),
            None => path != source && self.whole.is_match(below(source)),
        };
        let is_absolute_match = || self.is_local && absolute(path).is_ok_and(|path| is_spelled(&path));
        (is_dir || !self.needs_dir) && (is_match || is_spelled(path) || is_absolute_match())
    }
}

fn names_of(path: &Path) -> PathBuf {
    path.components().filter(|part| !matches!(part, Component::RootDir | Component::CurDir)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_whole_names() {
        let matches = |text: &str| {
            text.parse::<Pattern>().unwrap().matches("/srv/app".as_ref(), "/srv/app/lib/a.tmp".as_ref(), false)
        };
        for text in ["a.tmp", "*.tmp", "lib/*", "app/lib/a.tmp", "/lib/a.tmp", "./lib/**", "/srv/app/lib/a.tmp"] {
            assert!(matches(text), "{text}");
        }
        for text in ["tmp", "/a.tmp", "a.tmp/", "app/*.tmp", "srv"] {
            assert!(!matches(text), "{text}");
        }
    }
}
