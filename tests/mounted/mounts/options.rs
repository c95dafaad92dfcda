//! The mount options `idmap=user` and `compat32`.

use crate::{mounted, shared};
use harness::sh;
use rustix::fs::{RawDir, StatVfsMountFlags, statvfs};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::mem::MaybeUninit;
use std::os::unix::fs::MetadataExt;

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to act as other users")]
fn idmap_user_gives_all_files_to_each_machines_user() {
    let plain = mounted("idmap");
    sh(plain.path(), "install -m 600 -o 7 -g 8 /dev/null file", &[]).unwrap();
    for id in [1001, 1002] {
        let mount = shared().mount_with("idmap", &format!("allow_other,suid,idmap=user,uid={id},gid={id}")).unwrap();
        let work = format!("echo {id} | tee -a file >> new; chmod 600 *; stat -c %u:%g . *");
        let script = format!("setpriv --reuid {id} --regid {id} --clear-groups sh -ec '{work}'");
        assert_eq!(sh(mount.path(), &script, &[]).unwrap(), format!("{id}:{id}\n").repeat(3));
        assert!(statvfs(mount.path()).unwrap().f_flag.contains(StatVfsMountFlags::NOSUID));
        mount.unmount().unwrap();
    }
    assert_eq!(sh(plain.path(), "stat -c %u:%g file; cat new", &[]).unwrap(), "7:8\n1001\n1002\n");
}

#[test]
fn compat32_keeps_inode_numbers_offsets_and_counts_within_32_bits() {
    let plain = mounted("compat32");
    let mount = shared().mount_with("compat32", "compat32").unwrap();
    sh(mount.path(), "mkdir dir; touch dir/{1..300}; echo old > dir/1; cat dir/1", &[]).unwrap();
    // Invalidations must use the short numbers too.
    sh(plain.path(), "echo newer > dir/1; mv dir/2 dir/moved", &[]).unwrap();
    assert_eq!(sh(mount.path(), "test ! -e dir/2; cat dir/1", &[]).unwrap(), "newer\n");

    let (mut buffer, mut inodes) = ([MaybeUninit::uninit(); 512], BTreeSet::new());
    let mut dir = RawDir::new(File::open(mount.join("dir")).unwrap(), &mut buffer);
    while let Some(entry) = dir.next() {
        let entry = entry.unwrap();
        let path = mount.join("dir").join(entry.file_name().to_str().unwrap());
        assert_eq!(fs::metadata(path).unwrap().ino(), entry.ino());
        assert!(entry.ino() < 1 << 32 && entry.next_entry_cookie() < 1 << 31, "{entry:?}");
        assert!(inodes.insert(entry.ino()), "{entry:?}");
    }
    assert_eq!(inodes.len(), 302);
    let space = statvfs(mount.path()).unwrap();
    for count in [space.f_blocks, space.f_bavail, space.f_files, space.f_ffree] {
        assert!((1..1 << 32).contains(&count), "{count}");
    }
}
