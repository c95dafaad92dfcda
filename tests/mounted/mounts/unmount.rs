//! Unmounting with unsent changes.

use crate::executable;
use harness::cluster::READY_BOUND;
use harness::{Cluster, command, run, sh};
use std::fs;
use std::process::Command;

/// A script that stops the server in the middle of a save. The write stays pending even if the close times out.
fn leave_a_save_unsent(cluster: &mut Cluster) -> String {
    let server = cluster.server().pid();
    format!("echo earlier > file; exec 3> file; sync file; kill -STOP {server}; echo unsent >&3 || true")
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to call umount(2)")]
fn a_plain_umount_reports_unsent_changes_and_still_sends_them() {
    let mut cluster = Cluster::start(&executable()).unwrap();
    cluster.user_add("hasty").unwrap();
    let mount = cluster.mount_with("hasty", "timeout=5,umount_timeout=120").unwrap();
    let log = cluster.dir().join("state/kfs/mount.log");
    let expect_logged = |text: &str| {
        run::wait_for(text, READY_BOUND, || fs::read_to_string(&log).unwrap().contains(text).then_some(())).unwrap();
    };
    let script = leave_a_save_unsent(&mut cluster);
    sh(mount.path(), &script, &[]).unwrap();
    rustix::mount::unmount(mount.path(), rustix::mount::UnmountFlags::empty()).unwrap();
    expect_logged("unmounted with unsent changes");
    cluster.server().signal(libc::SIGCONT);
    expect_logged("have reached the server");
    mount.wait_gone().unwrap();
    assert_eq!(fs::read(cluster.mount("hasty").unwrap().join("file")).unwrap(), b"unsent\n");
}

#[test]
fn after_the_helpers_timeout_a_mount_waits_again_only_without_a_journal() {
    let mut cluster = Cluster::start(&executable()).unwrap();
    for (user, journal, waits_again) in [("once", "64M", false), ("twice", "0", true)] {
        cluster.user_add(user).unwrap();
        let mount = cluster.mount_with(user, &format!("timeout=5,umount_timeout=3,journal={journal}")).unwrap();
        let script = leave_a_save_unsent(&mut cluster);
        sh(mount.path(), &script, &[]).unwrap();
        let mut helper = Command::new(cluster.programs().dir().join("kfs-mount"));
        cluster.set_env(helper.args(["--as-helper", "umount.fuse.kfs"]).arg(mount.path()));
        command::run(&mut helper, READY_BOUND).unwrap().done().unwrap();
        mount.wait_gone().unwrap();
        cluster.server().signal(libc::SIGCONT);

        let log = fs::read_to_string(cluster.dir().join("state/kfs/mount.log")).unwrap();
        assert_eq!(log.contains("for up to 3 s"), waits_again, "{log}");
    }
    assert_eq!(fs::read(cluster.mount("once").unwrap().join("file")).unwrap(), b"unsent\n");
}
