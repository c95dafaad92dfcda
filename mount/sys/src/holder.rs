//! Finds the path of a process's open file, for messages. It never accesses the mount, which may be the caller.

use std::fs;
use std::path::PathBuf;

/// The path by which the process has opened the inode, if `/proc` shows it.
pub fn path_of(pid: u32, ino: u64) -> Option<PathBuf> {
    let open = fs::read_dir(format!("/proc/{pid}/fdinfo")).ok()?;
    let has_inode =
        |info: &str| info.lines().any(|line| line.strip_prefix("ino:").map(str::trim) == Some(&ino.to_string()));
    open.filter_map(Result::ok).find_map(|entry| {
        // Neither read accesses the file itself.
        let info = fs::read_to_string(entry.path()).ok()?;
        let path = || fs::read_link(format!("/proc/{pid}/fd/{}", entry.file_name().to_str()?)).ok();
        has_inode(&info).then(path)?
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn an_open_file_is_found_by_its_inode() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("open");
        let file = fs::File::create(&path).expect("makes");
        let ino = file.metadata().expect("is there").ino();
        assert_eq!(path_of(std::process::id(), ino).as_deref(), Some(path.as_path()));
        drop(file);
        assert_ne!(path_of(std::process::id(), ino).as_deref(), Some(path.as_path()));
    }
}
