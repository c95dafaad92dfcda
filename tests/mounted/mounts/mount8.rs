//! mount(8), fstab and umount(8) through the helpers in `packaging/`, which are
//! put into /sbin in a mount namespace that only the test sees.

use crate::shared;
use harness::{Scratch, command};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

fn packaging(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../packaging").join(name)
}

/// Runs a bash script as root in a mount namespace whose /sbin has the helpers.
/// `$SOURCE`, `$DIR` and `$OPTIONS` say what to mount.
pub fn in_namespace(user: &str, script: &str) -> String {
    in_namespace_within(command::SCRIPT_BOUND, user, script)
}

/// Like `in_namespace`, with a custom timeout.
pub fn in_namespace_within(bound: Duration, user: &str, script: &str) -> String {
    let cluster = shared();
    cluster.user_add(user).unwrap();
    let scratch = Scratch::new("mount8");
    let prologue = r#"
        sbin=$(readlink -f /sbin)
        cp -a "$sbin/." "$SCRATCH/sbin"
        install -m 755 "$HELPER" "$SCRATCH/sbin/mount.kfs"
        install -m 755 "$HELPER" "$SCRATCH/sbin/mount.fuse.kfs"
        install -m 755 "$UNHELPER" "$SCRATCH/sbin/umount.fuse.kfs"
        mount --bind "$SCRATCH/sbin" "$sbin"
        # The helpers use a fixed PATH, so put the programs into it.
        mount --bind "$PROGRAMS" /usr/local/bin
        mounts() { findmnt -rno TARGET,FSTYPE,SOURCE | grep -F "$DIR" || true; }
        set -x
    "#;
    std::fs::create_dir(scratch.join("sbin")).unwrap();
    let dir = scratch.join("dir");
    std::fs::create_dir(&dir).unwrap();
    let mut shell = Command::new("unshare");
    shell.args([
        "--mount",
        "--propagation",
        "private",
        "bash",
        "-euc",
        &harness::command::strict(&format!("{prologue}\n{script}")),
    ]);
    cluster.set_env(&mut shell);
    shell.env("SCRATCH", scratch.path()).env("DIR", &dir).env("SOURCE", cluster.source(user));
    shell.env("HELPER", packaging("mount.kfs")).env("UNHELPER", packaging("umount.fuse.kfs"));
    shell.env("PROGRAMS", cluster.programs().dir());
    let options = format!(
        "password_file={},config={}",
        cluster.password_file(user).display(),
        cluster.dir().join("config.toml").display()
    );
    shell.env("OPTIONS", options);
    command::run(&mut shell, bound).unwrap().done().unwrap_or_else(|error| panic!("{error:#}")).text()
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to run mount(8) with a type")]
fn umount_does_not_wait_for_a_bind_mount() {
    in_namespace(
        "bound",
        r#"
        mount -t kfs "$SOURCE" "$DIR" -o "$OPTIONS,umount_timeout=600"
        mkdir "$SCRATCH/bound"
        mount --bind "$DIR" "$SCRATCH/bound"
        echo content > "$DIR/file"
        timeout 60 umount "$DIR" 2>&1 | grep "bind mount"
        [ "$(cat "$SCRATCH/bound/file")" = content ]
        kfs status "$SCRATCH/bound" | grep " on $SCRATCH/bound "
        umount "$SCRATCH/bound"
        "#,
    );
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to run mount(8) with a type")]
fn mount_and_umount_work() {
    in_namespace(
        "mount8",
        r#"
        mount -t kfs "$SOURCE" "$DIR" -o "$OPTIONS"
        mounts | grep -F "$DIR fuse.kfs $SOURCE"
        echo content > "$DIR/file"
        umount "$DIR"
        [ -z "$(mounts)" ]
        [ -z "$(ls -A "$DIR")" ]

        # Flags of mount(8): fake, verbose, no mtab, read-only.
        /sbin/mount.kfs --help | grep "^Usage: mount.kfs"
        mount -f -t kfs "$SOURCE" "$DIR" -o "credential=$SCRATCH/missing" 2>&1 | grep "cannot open the credential"
        mount -f -t kfs "$SOURCE" "$DIR" -o "$OPTIONS"
        [ -z "$(mounts)" ]
        mount -n -v -r -t kfs "$SOURCE" "$DIR" -o "$OPTIONS"
        [ "$(cat "$DIR/file")" = content ]
        if touch "$DIR/new" 2>/dev/null; then exit 1; fi
        mount -o remount,rw "$DIR"
        touch "$DIR/new"
        kfs-mount -o remount,notify "$DIR" 2>&1 | grep 'does not change notify.*kfs-mount --replace' >&2
        kfs-mount -o remount,ro "$DIR"
        if touch "$DIR/newer" 2>/dev/null; then exit 1; fi
        umount "$DIR"
        [ -z "$(mounts)" ]

        # A failure prints an error, exits with mount(8)'s code 32 and mounts nothing.
        code=0
        mount -t kfs "$SOURCE" "$DIR" -o "$OPTIONS,password_file=/dev/null" 2> "$SCRATCH/error" || code=$?
        [ "$code" = 32 ]
        [ -s "$SCRATCH/error" ]
        [ -z "$(mounts)" ]
        "#,
    );
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to run mount -a")]
fn an_fstab_line_works() {
    in_namespace(
        "fstab",
        r#"
        echo "$SOURCE $DIR kfs _netdev,nofail,user,x-systemd.automount,comment=test,$OPTIONS 0 0" > "$SCRATCH/fstab"
        mount -a -T "$SCRATCH/fstab"
        mounts | grep -F "$DIR fuse.kfs $SOURCE"
        echo content > "$DIR/file"
        # A second time mounts nothing on top.
        mount -a -T "$SCRATCH/fstab"
        [ "$(mounts | wc -l)" = 1 ]
        umount "$DIR"
        [ -z "$(mounts)" ]
        mount -T "$SCRATCH/fstab" "$DIR"
        [ "$(cat "$DIR/file")" = content ]
        umount -l "$DIR"
        [ -z "$(mounts)" ]
        "#,
    );
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to run mount(8) and to make namespaces")]
fn fstab_and_a_container_replace_a_dead_mount() {
    in_namespace(
        "revived",
        r#"
        mount --bind "$SCRATCH" "$SCRATCH"
        mount --make-shared "$SCRATCH"
        # A container binds the mountpoint's parent, and all its processes die together.
        run_and_kill_container() {
            unshare --mount --propagation unchanged --pid --fork --kill-child bash -euc '
                mount -t proc proc /proc
                mount --rbind "$SCRATCH" /mnt
                kfs-mount -o "$OPTIONS" "$SOURCE" /mnt/dir
                echo container >>/mnt/dir/log
                sync /mnt/dir/log'
            if ls "$DIR"; then exit 1; fi
        }
        run_and_kill_container
        run_and_kill_container
        echo "$SOURCE $DIR kfs _netdev,$OPTIONS 0 0" >"$SCRATCH/fstab"
        mount -T "$SCRATCH/fstab" "$DIR"
        [ "$(xargs <"$DIR/log")" = "container container" ]
        umount "$DIR"
        [ -z "$(mounts)$(ls -A "$DIR")" ]
        "#,
    );
}
