//! The paths of `--files-from`, which narrow the walk of one source directory.

use crate::error::{Result, ensure};
use kfs_base::escape::shown;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

/// All paths are relative to the source.
pub struct FileList {
    listed: BTreeSet<PathBuf>,
    unseen: RefCell<BTreeSet<PathBuf>>,
    /// A listed directory is copied with its contents.
    is_recursive: bool,
}

impl FileList {
    /// As in rsync, a leading `/` means the source too.
    pub fn parse(list: &[u8], ends_with_nul: bool, is_recursive: bool) -> Result<FileList> {
        // File names need not be text, so a list that is not keeps its bytes.
        let raw = list.strip_prefix("\u{feff}".as_bytes()).filter(|_| !ends_with_nul).unwrap_or(list);
        let decoded = kfs_base::text::decode(list).ok().filter(|_| !ends_with_nul);
        let text = decoded.as_ref().map_or(raw, |text| text.as_bytes());
        ensure!(ends_with_nul || !text.contains(&0), "it contains NUL bytes; add -0, or save it as UTF-8");
        let ends: &[u8] = if ends_with_nul { b"\0" } else { b"\r\n" };
        let (mut listed, mut unseen) = (BTreeSet::new(), BTreeSet::new());
        for line in text.split(|byte| ends.contains(byte)).filter(|line| !line.is_empty()) {
            // A blank line or a comment of rsync and rclone, unless a file has that name.
            let is_blank = line.iter().all(u8::is_ascii_whitespace);
            let may_be_comment = !ends_with_nul && (is_blank || matches!(line[0], b'#' | b';'));
            let line = Path::new(OsStr::from_bytes(line));
            if line.components().any(|part| part == Component::ParentDir) {
                ensure!(may_be_comment, "{} contains `..`", shown(line));
                continue;
            }
            let path = PathBuf::from_iter(line.components().filter(|part| matches!(part, Component::Normal(_))));
            unseen.extend((!may_be_comment && !path.as_os_str().is_empty()).then(|| path.clone()));
            listed.insert(path);
        }
        Ok(FileList { listed, unseen: RefCell::new(unseen), is_recursive })
    }

    /// Whether to copy this entry of the source. Nothing below an excluded entry counts as missing.
    pub(super) fn visit(&self, path: &Path, is_dir: bool, is_excluded: bool) -> bool {
        self.unseen.borrow_mut().remove(path);
        if is_excluded && is_dir && self.has_below(path) {
            self.unseen.borrow_mut().retain(|listed| !listed.starts_with(path));
        }
        self.selects(path, is_dir)
    }

    pub(super) fn selects(&self, path: &Path, is_dir: bool) -> bool {
        let reach = if self.is_recursive { usize::MAX } else { 1 };
        is_dir && self.has_below(path) || path.ancestors().take(reach).any(|path| self.listed.contains(path))
    }

    /// Whether a listed path leads through this one.
    pub(super) fn has_below(&self, path: &Path) -> bool {
        // The NUL sorts before every name.
        self.listed.range(path.join("\0")..).next().is_some_and(|next| next.starts_with(path))
    }

    pub(super) fn take_unseen(&self) -> BTreeSet<PathBuf> {
        self.unseen.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_selects_its_paths_and_the_way_to_them() {
        for is_recursive in [false, true] {
            let list = FileList::parse("\u{feff}/a/b\r\n\n./c/\nd/e\ngone".as_bytes(), false, is_recursive).unwrap();
            let dirs = ["a", "c", "ab", "c/sub"].map(|path| list.visit(path.as_ref(), true, false));
            assert_eq!(dirs, [true, true, false, is_recursive]);
            assert_eq!(["a/b", "a/c", "d"].map(|path| list.visit(path.as_ref(), false, false)), [true, false, false]);
            list.visit("d".as_ref(), true, true);
            assert_eq!(Vec::from_iter(list.take_unseen()), [Path::new("gone")]);
        }
        let list = FileList::parse(b"# see /../docs\n; old\n  \t\r\n#draft#", false, false).unwrap();
        assert!(list.visit("#draft#".as_ref(), false, false) && list.take_unseen().is_empty());
        for (list, name) in
            [(&b"\xff\xfea\0\r\0\n\0"[..], &b"a"[..]), (b"a\xe4\n", b"a\xe4"), (b"\xef\xbb\xbfa\nb\xe4\n", b"a")]
        {
            assert!(FileList::parse(list, false, false).unwrap().visit(OsStr::from_bytes(name).as_ref(), false, false));
        }
        assert!(FileList::parse(b"a\nb\0", true, false).unwrap().visit("a\nb".as_ref(), false, false));
        assert!(FileList::parse(b"a\0", false, false).is_err() && FileList::parse(b"a/../b", false, false).is_err());
    }
}
