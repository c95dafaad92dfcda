//! Splits and joins remote paths.

use super::RemoteError;
use kfs_base::escape::printable;
use proto::{Name, NamespaceId};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

/// The longest path that can be looked up. A mount can create deeper entries, and walks reach them.
pub const MAX_PATH_BYTES: usize = 32_767;
/// Starts an argument that is always a remote path.
pub const SCHEME: &str = "kfs://";
/// Starts the name of a file whose transfer is incomplete.
pub const TEMPORARY_PREFIX: &str = ".kfs-part-";
const MIN_GENERATED_BYTES: usize = 16;
/// Starts the name of a file that a restore is building.
pub const RESTORE_PREFIX: &str = ".kfs-restore-";
/// Starts each [`moved_name`].
pub const MOVED_PREFIX: &str = ".kfs-moved-";

/// While a folder becomes a share, this names the link before their exchange and the original folder after it.
pub fn moved_name(share: NamespaceId) -> Name {
    Name::new(format!("{MOVED_PREFIX}{}", share.0).as_bytes()).expect("a valid name")
}

/// Whether this is a [`moved_name`], which listings omit.
pub fn is_moved(name: &[u8]) -> bool {
    let number = name.strip_prefix(MOVED_PREFIX.as_bytes()).and_then(|rest| str::from_utf8(rest).ok()?.parse().ok());
    number.map(NamespaceId).is_some_and(|share| share.is_share() && moved_name(share).as_bytes() == name)
}

/// Whether a transfer has chosen this name. A user's own file with the prefix is never removed.
pub fn is_generated(name: &[u8]) -> bool {
    let rest = name.strip_prefix(TEMPORARY_PREFIX.as_bytes()).unwrap_or_default();
    rest.len() >= MIN_GENERATED_BYTES && rest.iter().all(|byte| byte.is_ascii_hexdigit() || b"-.".contains(byte))
}

pub fn is_temporary(name: &[u8]) -> bool {
    name.starts_with(TEMPORARY_PREFIX.as_bytes())
}

pub fn join(dir: &OsStr, name: &OsStr) -> OsString {
    let mut path = dir.to_owned();
    if !dir.as_bytes().ends_with(b"/") {
        path.push("/");
    }
    path.push(name);
    path
}

pub fn child(dir: &OsStr, name: &Name) -> OsString {
    join(dir, OsStr::from_bytes(name.as_bytes()))
}

/// The absolute path with these names.
pub fn path_of(names: &[Name]) -> OsString {
    join("/".as_ref(), OsStr::from_bytes(&Vec::from_iter(names.iter().map(Name::as_bytes)).join(&b'/')))
}

/// The rest of an argument that starts with [`SCHEME`].
pub fn strip_scheme(argument: &OsStr) -> Option<&OsStr> {
    argument.as_bytes().strip_prefix(SCHEME.as_bytes()).map(OsStr::from_bytes)
}

/// Whether the path ends in a slash, and so must name a directory.
pub fn means_directory(path: &OsStr) -> bool {
    path.as_bytes().ends_with(b"/")
}

/// Refuses a path beyond [`MAX_PATH_BYTES`]. Every lookup from the root starts with this.
pub fn check_length(path: &OsStr) -> Result<(), RemoteError> {
    const SHOWN_BYTES: usize = 60;
    if path.len() <= MAX_PATH_BYTES {
        return Ok(());
    }
    let start = String::from_utf8_lossy(&path.as_bytes()[..SHOWN_BYTES]);
    Err(RemoteError::BadName {
        path: format!("{}...", printable(start.as_bytes())),
        reason: "a path has at most 32,767 bytes; reach a deeper entry through a mount",
    })
}

/// The names in a path from the root; `.` and empty ones count for nothing.
pub fn names(path: &OsStr) -> Result<Vec<Name>, RemoteError> {
    let mut names = Vec::new();
    for part in path.as_bytes().split(|b| *b == b'/').filter(|part| !part.is_empty() && *part != b".") {
        let bad = |reason| RemoteError::BadName { path: printable(path.as_bytes()), reason };
        if part == b".." {
            return Err(bad("`..` is not supported"));
        }
        names.push(Name::new(part).map_err(|_| bad("a name has at most 255 bytes and no NUL"))?);
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_name_of_a_moved_folder_is_hidden() {
        assert!(is_moved(moved_name(NamespaceId::FIRST_SHARE).as_bytes()));
        for rest in ["", "1", "notes", "+4194304", "4194304.txt"] {
            assert!(!is_moved(format!("{MOVED_PREFIX}{rest}").as_bytes()), "{rest}");
        }
    }

    #[test]
    fn paths_are_walked_by_their_names() {
        let parts = |path: &str| names(OsStr::new(path)).map(|names| names.len());
        assert_eq!(parts("/").expect("the root"), 0);
        assert_eq!(parts("a//./b/").expect("a path"), 2);
        assert!(parts("a/../b").is_err());
    }
}
