//! Mounting as an unprivileged user (uid 65534), through fusermount3.

use std::ffi::OsStr;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use crate::attaching::entry_at;
use crate::filesystem::HELLO;
use crate::roles::role;
use crate::runner::Needs::RealRoot;
use crate::runner::{Test, mount, subdir};

pub const TESTS: &[Test] = &[
    ("unprivileged::mounts_and_unmounts_through_fusermount3", RealRoot, mounts_and_unmounts),
    ("unprivileged::a_killed_mount_stays_until_the_next_one_works", RealRoot, kill_9),
    ("unprivileged::refusals_say_what_to_do", RealRoot, refusals),
    ("unprivileged::has_a_private_directory_for_control_sockets", RealRoot, run_dir),
    ("unprivileged::does_not_take_hidden_callers_for_dead_ones", RealRoot, hidden_callers),
];

const NOBODY: u32 = 65534;

pub fn as_nobody(mut command: Command) -> Command {
    command.uid(NOBODY).gid(NOBODY).env_remove("XDG_RUNTIME_DIR").current_dir("/");
    command
}

/// Creates a directory that the unprivileged user owns and can reach.
fn own_dir(dir: &Path, name: &str) -> std::path::PathBuf {
    let path = subdir(dir, name);
    std::os::unix::fs::chown(&path, Some(NOBODY), Some(NOBODY)).expect("root may");
    // tempfile made the scratch directory's parent accessible only to root.
    for above in path.ancestors().skip(1).take(2) {
        std::fs::set_permissions(above, std::fs::Permissions::from_mode(0o755)).expect("ours");
    }
    path
}

/// Runs `body` with a /dev/fuse of mode `mode`.
fn with_dev_fuse(dir: &Path, mode: libc::mode_t, body: impl FnOnce()) {
    assert!(Path::new("/usr/bin/fusermount3").exists(), "this test needs fusermount3: apt install fuse3");
    let node = dir.join("fuse");
    let path = std::ffi::CString::new(node.to_str().expect("text")).expect("no NUL");
    // SAFETY: plain system calls with a path that ends in NUL.
    unsafe {
        assert_eq!(libc::mknod(path.as_ptr(), libc::S_IFCHR | mode, libc::makedev(10, 229)), 0);
        assert_eq!(libc::chmod(path.as_ptr(), mode), 0);
    }
    mount(Some(&path), Path::new("/dev/fuse"), None, libc::MS_BIND, None);
    struct Undo;
    impl Drop for Undo {
        fn drop(&mut self) {
            let _ = rustix::mount::unmount("/dev/fuse", rustix::mount::UnmountFlags::DETACH);
        }
    }
    let _undo = Undo;
    body();
}

fn daemon(source: &str, at: &Path, options: &str, pids: &Path) -> Command {
    let mut command =
        role("daemon", &[OsStr::new(source), at.as_os_str(), OsStr::new(options), OsStr::new("background")]);
    command.env("KFS_SYS_FACTS", pids);
    as_nobody(command)
}

fn stderr(mut command: Command) -> String {
    String::from_utf8_lossy(&command.output().expect("runs").stderr).into_owned()
}

fn mounts_and_unmounts(dir: &Path) {
    let home = own_dir(dir, "home");
    let at = home.join("a b,c");
    std::fs::create_dir(&at).expect("new");
    std::os::unix::fs::chown(&at, Some(NOBODY), None).expect("root may");
    with_dev_fuse(dir, 0o666, || {
        let source = r"ann@h:1,[::1]:2/x\y z";
        assert_eq!(stderr(daemon(source, &at, "noexec", &home.join("f"))), "");
        let entry = entry_at(&at).expect("mounted");
        assert_eq!((entry.fstype.as_str(), entry.source.as_os_str()), ("fuse.kfs", OsStr::new(source)));
        assert_eq!(entry.user_id(), Some(NOBODY));
        for flag in ["nosuid", "nodev", "noexec"] {
            assert!(entry.options.split(',').any(|o| o == flag), "{flag} in {}", entry.options);
        }
        assert!(entry.super_options.contains("default_permissions"));
        let mut cat = Command::new("cat");
        cat.arg(at.join("hello"));
        assert_eq!(as_nobody(cat).output().expect("runs").stdout, HELLO);
        assert_eq!(stderr(as_nobody(role("detach", &[at.as_os_str()]))), "");
        assert_eq!(entry_at(&at), None);
    });
}

fn kill_9(dir: &Path) {
    let at = own_dir(dir, "m");
    let home = own_dir(dir, "home");
    with_dev_fuse(dir, 0o666, || {
        for pids in [home.join("first"), home.join("second")] {
            assert_eq!(stderr(daemon("h:1", &at, "", &pids)), "");
            let (pid, supervisor) = crate::lifecycle::pids(&pids);
            // SAFETY: a process of this test's own pid namespace.
            assert_eq!(unsafe { libc::kill(pid, libc::SIGKILL) }, 0);
            crate::lifecycle::assert_left_dead(&at, supervisor);
            let message = stderr(daemon("h:1", &at, "allow_other", &pids));
            assert!(message.contains("user_allow_other"), "{message}");
            assert!(entry_at(&at).is_some(), "a failed mount has left the directory bare");
        }
        rustix::mount::unmount(&at, rustix::mount::UnmountFlags::DETACH).expect("unmounts");
        assert_eq!(entry_at(&at), None);
    });
}

fn refusals(dir: &Path) {
    let at = own_dir(dir, "m");
    let roots = subdir(dir, "roots");
    let home = own_dir(dir, "home");
    let pids = home.join("f");
    with_dev_fuse(dir, 0o600, || {
        let message = stderr(daemon("h:1", &at, "", &pids));
        assert!(message.contains("uid 65534 may not open /dev/fuse") && message.contains("chmod 666"), "{message}");
    });
    std::fs::remove_file(dir.join("fuse")).expect("there");
    with_dev_fuse(dir, 0o666, || {
        let message = stderr(daemon("h:1", &at, "allow_other", &pids));
        assert!(message.contains("user_allow_other to /etc/fuse.conf"), "{message}");
        let message = stderr(daemon("h:1", &roots, "", &pids));
        assert!(message.contains("not permitted to mount on") && message.contains("that you own"), "{message}");
        let message = stderr(daemon("h:1", &at, "dev", &pids));
        assert!(message.contains("`dev` requires root"), "{message}");
        let nothing = dir.join("nothing");
        std::fs::write(&nothing, "").expect("written");
        let nothing = std::ffi::CString::new(nothing.to_str().expect("text")).expect("no NUL");
        for path in ["/usr/bin/fusermount3", "/bin/fusermount3"] {
            mount(Some(&nothing), Path::new(path), None, libc::MS_BIND, None);
        }
        let message = stderr(daemon("h:1", &at, "", &pids));
        for path in ["/bin/fusermount3", "/usr/bin/fusermount3"] {
            rustix::mount::unmount(path, rustix::mount::UnmountFlags::DETACH).expect("unmounts");
        }
        assert!(message.contains("apt install fuse3"), "{message}");
        assert_eq!((entry_at(&at), entry_at(&roots)), (None, None), "nothing is left mounted");
    });
}

fn run_dir(_: &Path) {
    // Use a private /tmp, because the machine's /tmp/kfs-65534 may be in use.
    mount(Some(c"tmp"), Path::new("/tmp"), Some(c"tmpfs"), 0, Some(c"mode=1777"));
    let path = Path::new("/tmp/kfs-65534");
    let check_run_dir =
        || String::from_utf8(as_nobody(role("rundir", &[])).output().expect("runs").stdout).expect("text");
    let first = check_run_dir();
    let meta = std::fs::metadata(path);
    let _ = std::fs::remove_dir(path);
    std::fs::create_dir(path).expect("new");
    let second = check_run_dir();
    rustix::mount::unmount("/tmp", rustix::mount::UnmountFlags::DETACH).expect("unmounts");
    assert_eq!((first.as_str(), meta.expect("made").permissions().mode() & 0o777), ("fine\n", 0o700));
    assert!(second.contains("directory of yours"), "someone else made it: {second}");
}

/// With hidepid=, an unprivileged mount cannot see other users' processes, although they may use it.
fn hidden_callers(_: &Path) {
    let mut other = Command::new("sleep").arg("60").spawn().expect("runs");
    mount(Some(c"proc"), Path::new("/proc"), Some(c"proc"), 0, Some(c"hidepid=2"));
    let watch = |pid: u32| {
        let output = as_nobody(role("watch", &[OsStr::new(&pid.to_string())])).output().expect("runs");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let hidden = watch(other.id());
    other.kill().expect("ours");
    other.wait().expect("ended");
    let dead = watch(other.id());
    rustix::mount::unmount("/proc", rustix::mount::UnmountFlags::DETACH).expect("unmounts");
    assert_eq!((hidden.as_str(), dead.as_str()), ("Err(Elapsed(()))\n", "Ok(Ending)\n"));
}
