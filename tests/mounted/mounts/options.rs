//! The mount options `idmap=` and `compat32`, and the default of `journal=`.

use super::mount8::in_namespace;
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
#[cfg_attr(unprivileged, ignore = "needs root to act as other users")]
fn a_plain_users_mount_gives_her_all_files_and_shows_her_groups() {
    let script = r#"
        cd "$SCRATCH"
        kfs-mount -o "$OPTIONS" "$SOURCE" dir
        install -d -o 2001 -g 2001 dir/docs
        install -m 600 -o 2001 -g 2001 /dev/null dir/docs/secret
        umount dir

        mkdir node home
        mount -t tmpfs tmpfs node
        mknod -m 666 node/fuse c 10 229
        mount --bind node/fuse /dev/fuse
        cp "$KFS_CONFIG" home/config.toml
        cp "$(grep -oP 'password_file=\K[^,]*' <<<"$OPTIONS")" home/password
        cp -L "$PROGRAMS/kfs-mount" home
        chown -R 65534:65534 home dir
        chmod 755 .
        setpriv --reuid 65534 --regid 65534 --groups 2500 env -i HOME="$PWD/home" XDG_RUNTIME_DIR="$PWD/home" bash -euxc '
            mount() { ~/kfs-mount -o "config=~/config.toml,password_file=~/password,$1" "$0" dir; }
            mount ""
            echo more | tee -a dir/docs/secret >dir/docs/new
            chgrp 2500 dir/docs/new
            chmod 660 dir/docs/new
            stat -c %u:%g:%a dir/docs/{secret,new}
            fusermount3 -u dir
            mount idmap=none
            stat -c %u:%g:%a dir/docs/{secret,new}
            fusermount3 -u dir' "$SOURCE"
        "#;
    assert_eq!(in_namespace("traveller", script), "65534:65534:600\n65534:2500:660\n2001:2001:600\n65534:2500:660\n");
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to mount a tmpfs and an overlay")]
fn without_a_lasting_state_directory_closed_files_need_no_journal() {
    let script = r#"
        cd "$SCRATCH"
        mkdir memory overlay disk
        mount -t tmpfs tmpfs memory
        mkdir memory/{lower,upper,work}
        mount -t overlay -o lowerdir=memory/lower,upperdir=memory/upper,workdir=memory/work overlay overlay
        truncate -s 64M image
        mkfs.ext4 -qF image
        mount -o loop image disk
        grep -v '^journal' "$KFS_CONFIG" >default.toml
        mount_with() { XDG_STATE_HOME=$PWD/$1/new kfs-mount -o "$OPTIONS,$2" "$SOURCE" "$DIR"; }
        has_journal() { find "$1" -name '*.journal' | grep -q .; }

        head -c 3M /dev/urandom >content
        for state in memory overlay; do
            mount_with $state config=default.toml
            if has_journal $state; then exit 1; fi
            cp content "$DIR/$state"
            pid=$(kfs status "$DIR" | grep -oP -m1 '\(pid \K\d+')
            kill -KILL "$(pgrep --parent "$pid")" "$pid"
            umount -il "$DIR"
        done
        mount_with disk config=default.toml
        has_journal disk
        cmp content "$DIR/memory"
        cmp content "$DIR/overlay"
        umount "$DIR"

        # A size in the options or in the configuration keeps the journal.
        mount_with memory config=default.toml,journal=8M
        has_journal memory
        umount "$DIR"
        mount_with overlay ""
        has_journal overlay
        umount "$DIR"
        "#;
    in_namespace("volumeless", script);
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to act as other users")]
fn allow_other_admits_only_the_owner_of_a_new_home() {
    ["private", "private-peer"].iter().for_each(|user| shared().user_add(user).unwrap());
    let mount = shared().mount_with("private", "allow_other,uid=1001,gid=1001").unwrap();
    sh(mount.path(), "umask 022; echo text > file; mkdir team", &[]).unwrap();
    let reads = |id: u32| sh(mount.path(), &format!("setpriv --reuid {id} --regid {id} --clear-groups cat file"), &[]);
    assert_eq!(reads(1001).unwrap(), "text\n");
    assert!(format!("{:#}", reads(1002).unwrap_err()).contains("Permission denied"));
    shared().kfs("private", &["share", "/team", "private-peer"]).finish().unwrap();
    assert_eq!(sh(mount.path(), "stat -Lc %a . Shared/private/team", &[]).unwrap(), "700\n755\n");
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
