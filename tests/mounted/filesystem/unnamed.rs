//! Inodes without names (`O_TMPFILE`, removed directories), and whiteouts.

use crate::{mounted, shared};
use harness::tree::Random;
use rustix::fs::{AtFlags, CWD, RenameFlags};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

fn tmpfile(dir: &Path) -> io::Result<File> {
    File::options().read(true).write(true).custom_flags(libc::O_TMPFILE).open(dir)
}

fn link(file: &File, path: &Path) -> Result<(), Errno> {
    rustix::fs::linkat(CWD, format!("/proc/self/fd/{}", file.as_raw_fd()), CWD, path, AtFlags::SYMLINK_FOLLOW)
}

#[test]
fn a_tmpfile_is_hidden_until_it_is_linked_and_freed_if_it_is_not() {
    let (one, other) = (mounted("tmpfile"), shared().mount("tmpfile").unwrap());
    shared().server_command(&["user", "quota", "tmpfile", "--inodes", "4"]).finish().unwrap();
    fs::write(one.join("taken"), "").unwrap();
    let content = Random::new(1).bytes(700_000);
    let (kept, dropped) = (tmpfile(one.path()).unwrap(), tmpfile(one.path()).unwrap());
    assert_eq!(tmpfile(one.path()).unwrap_err().raw_os_error(), Some(libc::EDQUOT));
    for mut file in [&kept, &dropped] {
        file.write_all(&content).unwrap();
        assert_eq!(file.metadata().unwrap().nlink(), 0);
    }
    assert_eq!([&one, &other].map(|mount| fs::read_dir(mount.path()).unwrap().count()), [1, 1]);
    assert_eq!(link(&kept, &one.join("taken")), Err(Errno::EXIST));
    link(&kept, &one.join("kept")).unwrap();
    assert_eq!(kept.metadata().unwrap().nlink(), 1);
    assert!(fs::read(other.join("kept")).unwrap() == content);

    drop((kept, dropped));
    harness::run::wait_for("a free inode", harness::cluster::READY_BOUND, || tmpfile(one.path()).ok()).unwrap();
    assert!(fs::read(shared().mount("tmpfile").unwrap().join("kept")).unwrap() == content);
}

#[test]
fn a_rename_can_leave_a_whiteout() {
    let (one, other) = (mounted("whiteout"), shared().mount("whiteout").unwrap());
    fs::write(one.join("from"), "new").unwrap();
    fs::write(one.join("to"), "old").unwrap();
    let rename = |flags| rustix::fs::renameat_with(CWD, one.join("from"), CWD, one.join("to"), flags);
    assert_eq!(rename(RenameFlags::WHITEOUT | RenameFlags::NOREPLACE), Err(Errno::EXIST));
    rename(RenameFlags::WHITEOUT).unwrap();
    for mount in [&one, &other] {
        let whiteout = fs::metadata(mount.join("from")).unwrap();
        assert!(whiteout.file_type().is_char_device() && whiteout.rdev() == 0, "{whiteout:?}");
        assert_eq!(fs::read(mount.join("to")).unwrap(), b"new");
    }
}

#[test]
fn fstat_works_on_a_directory_that_was_removed_or_renamed_over() {
    let (one, other) = (mounted("removed-dir"), shared().mount("removed-dir").unwrap());
    for remover in [&one, &other] {
        let dirs = ["old", "new"].map(|name| {
            fs::create_dir(one.join(name)).unwrap();
            File::open(one.join(name)).unwrap()
        });
        let links = || dirs.each_ref().map(|dir| dir.metadata().unwrap().nlink());
        fs::rename(remover.join("new"), remover.join("old")).unwrap();
        assert_eq!(links(), [0, 2]);
        fs::remove_dir(remover.join("old")).unwrap();
        assert_eq!(links(), [0, 0]);
    }
}
