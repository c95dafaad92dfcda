//! Daemons and their supervisors, from the caller's point of view.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Output};

use crate::attaching::entry_at;
use crate::filesystem::HELLO;
use crate::roles::role;
use crate::runner::Needs::Mounting;
use crate::runner::{Test, eventually, subdir};

pub const TESTS: &[Test] = &[
    ("daemon::returns_when_usable_and_lets_go_of_the_caller", Mounting, returns_when_usable),
    ("daemon::mounts_in_the_callers_process_group", Mounting, mounts_in_the_callers_group),
    ("daemon::holds_nothing_that_the_caller_had_open", Mounting, closes_inherited_descriptors),
    ("daemon::failures_reach_the_caller", Mounting, failures_reach_the_caller),
    ("daemon::undoes_the_mount_when_the_caller_is_killed", Mounting, undoes_the_mount),
    ("daemon::ctrl_c_on_the_caller_ends_the_daemon", Mounting, ctrl_c_on_the_caller),
    ("supervisor::leaves_a_killed_mount_to_the_next", Mounting, leaves_a_killed_mount),
    ("supervisor::frees_a_stuck_daemon_after_kill_9", Mounting, frees_a_stuck_daemon),
    ("supervisor::holds_nothing_and_outlives_signals", Mounting, supervisor_holds_no_descriptors),
    ("supervisor::works_in_the_foreground", Mounting, works_in_the_foreground),
];

fn daemon(source: &str, mountpoint: &Path, how: &str, pids: &Path) -> Command {
    let mut command = role("daemon", &[OsStr::new(source), mountpoint.as_os_str(), OsStr::new(""), OsStr::new(how)]);
    command.env("KFS_SYS_FACTS", pids);
    command
}

/// Waits for the daemon's pid file. Returns the pids of the daemon and its supervisor.
pub fn pids(file: &Path) -> (i32, i32) {
    assert!(eventually(5, || std::fs::read_to_string(file).is_ok_and(|text| text.ends_with('\n'))));
    let text = std::fs::read_to_string(file).expect("written");
    let (daemon, supervisor) = text.trim().split_once(' ').expect("two numbers");
    (daemon.parse().expect("pid"), supervisor.parse().expect("pid"))
}

fn signal(pid: i32, signal: libc::c_int) {
    // SAFETY: a process of this test's own pid namespace.
    assert_eq!(unsafe { libc::kill(pid, signal) }, 0, "kill {pid}");
}

fn is_alive(pid: i32) -> bool {
    // A zombie counts as dead.
    std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

/// Waits for the supervisor to end. The mount must then be dead, and still cover its directory.
pub fn assert_left_dead(at: &Path, supervisor: i32) {
    assert!(eventually(10, || !is_alive(supervisor)), "the supervisor ends");
    assert!(entry_at(at).is_some(), "the directory is bare");
    assert!(std::fs::read_dir(at).is_err() && std::fs::write(at.join("saved"), "").is_err());
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn returns_when_usable(dir: &Path) {
    let at = subdir(dir, "m");
    // `output` returns only when every process has closed the pipes.
    let output = daemon("h:1", &at, "background", &dir.join("f")).output().expect("runs");
    assert!(output.status.success(), "{}", stderr(&output));
    assert_eq!(std::fs::read(at.join("hello")).expect("usable at once"), HELLO);
    let (daemon, supervisor) = pids(&dir.join("f"));
    let session = |pid: i32| rustix::process::getsid(rustix::process::Pid::from_raw(pid)).expect("lives");
    assert_eq!(session(daemon).as_raw_nonzero().get(), daemon);
    assert_eq!(session(supervisor).as_raw_nonzero().get(), supervisor);
    rustix::mount::unmount(&at, rustix::mount::UnmountFlags::empty()).expect("unmounts");
    assert!(eventually(5, || !is_alive(daemon) && !is_alive(supervisor)), "both end with the mount");
}

/// autofs uses the process group to distinguish the mounting process from those that wait for the mount.
fn mounts_in_the_callers_group(dir: &Path) {
    let at = subdir(dir, "m");
    let mut command = daemon("h:1", &at, "late", &dir.join("f"));
    let caller = command.process_group(0).stdout(std::process::Stdio::piped()).spawn().expect("runs");
    let group = caller.id();
    let output = caller.wait_with_output().expect("ended");
    assert!(output.status.success());
    assert_eq!(String::from_utf8_lossy(&output.stdout), format!("about to report, in group {group}\n"));
    rustix::mount::unmount(&at, rustix::mount::UnmountFlags::empty()).expect("unmounts");
}

/// An inherited descriptor could, for example, keep a script's lock held.
fn closes_inherited_descriptors(dir: &Path) {
    let at = subdir(dir, "m");
    // This pipe is inherited across exec.
    let (read_end, write_end) = rustix::pipe::pipe().expect("a pipe");
    let output = daemon("h:1", &at, "background", &dir.join("f")).output().expect("runs");
    assert!(output.status.success(), "{}", stderr(&output));
    drop(write_end);
    rustix::io::ioctl_fionbio(&read_end, true).expect("set");
    // The read returns end of file only if no other process holds the write end.
    assert!(eventually(2, || rustix::io::read(&read_end, &mut [0; 1]) == Ok(0)), "the daemon has it open");
    rustix::mount::unmount(&at, rustix::mount::UnmountFlags::empty()).expect("unmounts");
}

fn failures_reach_the_caller(dir: &Path) {
    let at = subdir(dir, "m");
    let output = daemon("h:1", &at, "fail", &dir.join("f")).output().expect("runs");
    assert_eq!((output.status.code(), stderr(&output).as_str()), (Some(3), "two lines\n"));
    let output = daemon("h:1", &at, "crash", &dir.join("f")).output().expect("runs");
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr(&output).contains("killed by signal 9"), "{}", stderr(&output));
    assert_eq!(entry_at(&at), None);
    let output = daemon("h:1", &dir.join("none"), "background", &dir.join("f")).output().expect("runs");
    assert!(stderr(&output).contains("does not exist"), "{}", stderr(&output));
}

fn undoes_the_mount(dir: &Path) {
    let at = subdir(dir, "m");
    let mut caller =
        daemon("h:1", &at, "late", &dir.join("f")).stdout(std::process::Stdio::piped()).spawn().expect("runs");
    assert!(eventually(5, || entry_at(&at).is_some()));
    caller.kill().expect("kills");
    caller.wait().expect("ended");
    assert!(eventually(5, || entry_at(&at).is_none()), "the daemon noticed");
    assert!(!dir.join("f").exists(), "it never became ready");
}

fn ctrl_c_on_the_caller(dir: &Path) {
    let at = subdir(dir, "m");
    let mut command = daemon("h:1", &at, "late", &dir.join("f"));
    let mut caller =
        command.stdout(std::process::Stdio::piped()).stderr(std::process::Stdio::piped()).spawn().expect("runs");
    // Wait for the mount. Unlike the real daemon, this one exits immediately on a signal.
    let mut line = String::new();
    BufReader::new(caller.stdout.take().expect("piped")).read_line(&mut line).expect("says something");
    signal(caller.id() as i32, libc::SIGINT);
    let output = caller.wait_with_output().expect("ended");
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr(&output).contains("signal 15"), "{}", stderr(&output));
    assert!(std::fs::read_dir(&at).is_err(), "the daemon has ended");
}

fn leaves_a_killed_mount(dir: &Path) {
    let at = subdir(dir, "m");
    for round in 0..3 {
        let file = dir.join(format!("f{round}"));
        let output = daemon("h:1", &at, "background", &file).output().expect("runs");
        assert!(output.status.success(), "{}", stderr(&output));
        let open = std::fs::File::open(at.join("hello")).expect("opens");
        let (daemon, supervisor) = pids(&file);
        signal(daemon, libc::SIGKILL);
        assert_left_dead(&at, supervisor);
        drop(open);
    }
    rustix::mount::unmount(&at, rustix::mount::UnmountFlags::DETACH).expect("unmounts");
    assert_eq!(std::fs::read_dir(&at).expect("no other mount is below").count(), 0);
}

/// The killed daemon cannot exit, because it waits in the kernel for a page that only it could supply.
fn frees_a_stuck_daemon(dir: &Path) {
    let at = subdir(dir, "m");
    let output = daemon("h:1", &at, "stuck", &dir.join("f")).output().expect("runs");
    assert!(output.status.success(), "{}", stderr(&output));
    let mut read = role("read", &[at.join("slow").as_os_str(), OsStr::new("0")]);
    let mut reader = read.stdout(std::process::Stdio::null()).spawn().expect("runs");
    std::thread::sleep(std::time::Duration::from_millis(300));
    let (daemon, supervisor) = pids(&dir.join("f"));
    signal(daemon, libc::SIGKILL);
    let reader_exited = eventually(15, || reader.try_wait().expect("a child").is_some());
    // Force the unmount before asserting, so that a failure cannot hang the test.
    let _ = rustix::mount::unmount(&at, rustix::mount::UnmountFlags::FORCE);
    assert!(reader_exited, "whoever reads goes on");
    assert!(eventually(5, || !is_alive(daemon) && !is_alive(supervisor)));
}

fn supervisor_holds_no_descriptors(dir: &Path) {
    let at = subdir(dir, "m");
    let output = daemon("h:1", &at, "background", &dir.join("f")).output().expect("runs");
    assert!(output.status.success(), "{}", stderr(&output));
    let (daemon, supervisor) = pids(&dir.join("f"));
    let links = |what: &str| std::fs::read_link(format!("/proc/{supervisor}/{what}")).expect("its parent may look");
    assert_eq!(links("cwd"), Path::new("/"));
    let open: Vec<_> = std::fs::read_dir(format!("/proc/{supervisor}/fd")).expect("readable").collect();
    assert_eq!(open.len(), 4, "stdio and the pipe");
    for number in 0..3 {
        assert_eq!(links(&format!("fd/{number}")), Path::new("/dev/null"));
    }
    assert!(links("fd/3").to_string_lossy().starts_with("pipe:"));
    for number in [libc::SIGINT, libc::SIGTERM, libc::SIGHUP, libc::SIGQUIT] {
        signal(supervisor, number);
    }
    std::thread::sleep(std::time::Duration::from_millis(100));
    assert!(is_alive(supervisor));
    signal(daemon, libc::SIGKILL);
    assert_left_dead(&at, supervisor);
}

fn works_in_the_foreground(dir: &Path) {
    let at = subdir(dir, "m");
    let mut child = daemon("h:1", &at, "foreground", &dir.join("f")).spawn().expect("runs");
    let (daemon, supervisor) = pids(&dir.join("f"));
    assert_eq!(daemon, child.id() as i32);
    assert_eq!(std::fs::read(at.join("hello")).expect("usable"), HELLO);
    child.kill().expect("kills");
    child.wait().expect("ended");
    assert_left_dead(&at, supervisor);
}
