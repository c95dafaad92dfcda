//! Resolves the shell's paths: remote ones against its working directory, local ones as a Unix shell would.

use crate::location::as_url;
use kfs_base::escape::shown;
use kfs_engines::error::{Result, ensure};
use kfs_engines::remote::{means_directory, strip_scheme};
use std::ffi::{CStr, CString, OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

/// The remote working directory. It is `None` until the first `cd`.
#[derive(Default)]
pub struct WorkingDir(Option<PathBuf>);

impl WorkingDir {
    pub fn path(&self) -> &Path {
        self.0.as_deref().unwrap_or(Path::new("/"))
    }

    pub fn is_set(&self) -> bool {
        self.0.is_some()
    }

    pub fn prompt(&self) -> String {
        self.0.as_ref().map_or("kfs> ".to_owned(), |dir| format!("kfs:{}> ", shown(dir)))
    }

    /// The directory after `cd path`.
    pub fn join(&self, path: &OsStr) -> WorkingDir {
        let mut dir = self.path().to_owned();
        for part in Path::new(path).components() {
            match part {
                Component::CurDir => {}
                Component::ParentDir => _ = dir.pop(),
                part => dir.push(part),
            }
        }
        WorkingDir(Some(dir))
    }

    /// After the first `cd`, a relative path is remote. Any other means what it does in other commands.
    pub fn resolve(&self, path: &OsStr) -> OsString {
        if self.0.is_none() || path.is_empty() || strip_scheme(path).is_some() {
            return path.to_owned();
        }
        let mut resolved = self.join(path).path().to_owned();
        if means_directory(path) || ends_with_dots(path) {
            // Adds the slash that marks a directory.
            resolved.push("");
        }
        if Path::new(path).is_relative() { as_url(resolved.as_os_str()) } else { resolved.into() }
    }
}

/// Whether the last name is `.` or `..`.
pub fn ends_with_dots(path: &OsStr) -> bool {
    matches!(path.as_bytes().split(|byte| *byte == b'/').rfind(|name| !name.is_empty()), Some(b"." | b".."))
}

/// Replaces a leading `~` with the home directory.
pub fn expand_home(path: &OsStr) -> OsString {
    match (path.as_bytes().strip_prefix(b"~"), std::env::home_dir()) {
        (Some(rest @ ([] | [b'/', ..])), Some(home)) => {
            [home.as_os_str(), OsStr::from_bytes(rest)].into_iter().collect()
        }
        _ => path.to_owned(),
    }
}

/// The local paths that match. A path that exists, or that matches nothing, is not a pattern.
pub fn expand_local(path: &OsStr) -> Result<Vec<OsString>> {
    let path = expand_home(path);
    if Path::new(&path).symlink_metadata().is_ok() {
        return Ok(vec![path]);
    }
    let pattern = CString::new(path.as_bytes())?;
    // SAFETY: a zeroed `glob_t` is valid. glob(3) fills it with `gl_pathc` C strings, which are copied before the free.
    let (status, mut matches) = unsafe {
        let mut found: libc::glob_t = std::mem::zeroed();
        let status = libc::glob(pattern.as_ptr(), libc::GLOB_ERR, None, &mut found);
        let copy = |index| OsStr::from_bytes(CStr::from_ptr(*found.gl_pathv.add(index)).to_bytes()).to_owned();
        let matches = Vec::from_iter((0..found.gl_pathc).map(copy));
        libc::globfree(&mut found);
        (status, matches)
    };
    ensure!(matches!(status, 0 | libc::GLOB_NOMATCH), "{}: a local directory is missing or unreadable", shown(&path));
    // glob(3) lets `.*` match `.` and `..`, which would upload the parent directory.
    matches.retain(|found| dot_names(found) == dot_names(&path));
    Ok(if matches.is_empty() { vec![path] } else { matches })
}

fn dot_names(path: &OsStr) -> usize {
    path.as_bytes().split(|byte| *byte == b'/').filter(|name| matches!(*name, b"." | b"..")).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_resolve_only_after_a_cd() {
        let start = WorkingDir::default();
        assert_eq!(start.resolve("./a".as_ref()), "./a");
        let dir = start.join("a/b/".as_ref());
        let resolved = ["c", "c/", ".", "../c", "../../..", "/c", ""].map(|path| dir.resolve(path.as_ref()));
        assert_eq!(resolved, ["kfs:///a/b/c", "kfs:///a/b/c/", "kfs:///a/b/", "kfs:///a/c", "kfs:///", "/c", ""]);
    }
}
