//! The rule for the target of `put`, `get` and `cp`.

use super::Options;
use crate::error::{Error, Result, ensure};
use crate::remote::{means_directory, no_directory};
use kfs_base::escape::shown;
use std::ffi::OsStr;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TargetMode {
    /// Depends on the sources, and on what the target is.
    #[default]
    Auto,
    /// `-T`: the target names the copy, even if it is a directory.
    Exact,
    /// `-t`: the target is a directory that receives the copies.
    Inside,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sources {
    File,
    Dir,
    Several,
}

impl Sources {
    /// `count` includes the sources that have failed, so that a failure cannot move the others.
    pub fn of(count: usize, is_first_dir: bool) -> Sources {
        match count {
            1 if is_first_dir => Sources::Dir,
            1 => Sources::File,
            _ => Sources::Several,
        }
    }
}

/// Whether the sources go inside `to`, which the caller then creates if it is missing. Otherwise `to` names the copy.
///
/// `is_dir` is `None` if nothing is at `to`.
pub(super) fn is_inside(to: &OsStr, is_dir: Option<bool>, sources: Sources, options: Options<'_>) -> Result<bool> {
    ensure!(
        options.files_from.is_none() || sources == Sources::Dir,
        "a list of files needs one directory as its source"
    );
    let needs_dir = sources == Sources::Several || sources == Sources::File && means_directory(to);
    if options.target == TargetMode::Exact {
        ensure!(sources != Sources::File || is_dir != Some(true), "{} is a directory; name the file", shown(to));
        ensure!(!needs_dir, "an exact target takes one source and the name of its copy");
        return Ok(false);
    }
    match is_dir {
        Some(true) => Ok(true),
        _ if !needs_dir && options.target == TargetMode::Auto => Ok(false),
        Some(false) => Err(no_directory(to).into()),
        None if means_directory(to) || options.target == TargetMode::Inside => Ok(true),
        None => Err(Error::from(no_directory(to)).with_advice("to create it for several files, end it with /")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mode_the_slash_and_the_sources_decide() {
        // One letter each for a missing target, a file and a directory: inside, at the target, or an error.
        let row = |target, to: &str, sources| {
            let letter =
                |is_dir| match is_inside(to.as_ref(), is_dir, sources, Options { target, ..Options::default() }) {
                    Ok(true) => 'i',
                    Ok(false) => 'a',
                    Err(_) => '!',
                };
            String::from_iter([None, Some(false), Some(true)].map(letter))
        };
        let rows = |target, to| [Sources::File, Sources::Dir, Sources::Several].map(|sources| row(target, to, sources));
        assert_eq!(rows(TargetMode::Auto, "t"), ["aai", "aai", "!!i"]);
        assert_eq!(rows(TargetMode::Auto, "t/"), ["i!i", "aai", "i!i"]);
        assert_eq!(rows(TargetMode::Exact, "t"), ["aa!", "aaa", "!!!"]);
        assert_eq!(rows(TargetMode::Inside, "t"), ["i!i"; 3]);
    }
}
