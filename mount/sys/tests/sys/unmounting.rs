//! The control socket, the listing of a mount's users, the umount helper and remounts, with an in-process daemon.

use std::ffi::{OsStr, OsString};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kfs_sys::attach::{Attached, attach};
use kfs_sys::control::server::{ControlServer, Controlled, Draining};
use kfs_sys::control::{Hello, Pending, RunDir, connect_all, connect_for, mounted_at};
use kfs_sys::detach::{DetachMode, detach};
use kfs_sys::helper::{RemountError, remount, unchanged};
use kfs_sys::options::MountOptions;
use kfs_sys::umount::{Step, UmountError, parse, umount};
use kfs_sys::users_of::{Use, users_of};

use crate::attaching::{entry_at, options};
use crate::filesystem::serve;
use crate::roles::role;
use crate::runner::Needs::{Mounting, RealRoot};
use crate::runner::{Test, eventually, mount, subdir};

pub const TESTS: &[Test] = &[
    ("control::status_and_drain_get_replies", Mounting, status_and_drain),
    ("control::a_status_that_takes_long_holds_nobody_up", Mounting, slow_status),
    ("control::other_users_are_refused", RealRoot, other_users_are_refused),
    ("control::dead_sockets_are_swept", Mounting, dead_sockets),
    ("users_of::names_programs_without_touching_the_mount", Mounting, users),
    ("umount::drains_then_unmounts_and_waits", Mounting, drains_then_unmounts),
    ("umount::drains_a_mount_that_was_moved", Mounting, drains_moved),
    ("umount::drains_with_the_last_bind_mount", Mounting, drains_last_bound),
    ("umount::does_not_take_a_dead_mount_for_an_older_one", Mounting, |dir| {
        dead_mount_is_not_matched_to_an_older_daemon(dir, false)
    }),
    ("umount::does_not_take_a_dead_mount_for_an_older_bind_mount", Mounting, |dir| {
        dead_mount_is_not_matched_to_an_older_daemon(dir, true)
    }),
    ("umount::is_bounded_and_says_what_is_left", Mounting, is_bounded),
    ("umount::a_lazy_unmount_reports_unsent_changes", Mounting, lazy_unmount_reports_unsent_changes),
    ("umount::a_busy_mount_names_its_users", Mounting, busy_mount_names_its_users),
    ("umount::refuses_foreign_mounts", Mounting, foreign_mounts_are_refused),
    ("remount::changes_ro_and_rw_and_keeps_the_rest", Mounting, remounts),
    ("remount::names_what_it_does_not_change", Mounting, remount_lists_ignored_options),
    ("signals::drain_first_then_at_once", Mounting, signals),
    ("signals::nohup_is_obeyed", Mounting, nohup),
];

/// A daemon with `left` unsent changes. It sends one every 20 ms, or none if `stuck`.
#[derive(Default)]
struct FakeDaemon {
    status_requested: AtomicBool,
    /// A status waits for this lock.
    status_gate: Mutex<()>,
    left: AtomicU64,
    stuck: bool,
    is_served: bool,
}

struct FakeControl(Arc<FakeDaemon>);

impl Controlled for FakeControl {
    fn is_served(&self) -> bool {
        self.0.is_served
    }

    fn status(&self) -> serde_json::Value {
        self.0.status_requested.store(true, Ordering::Relaxed);
        drop(self.0.status_gate.lock());
        serde_json::json!({ "pending": self.0.left.load(Ordering::Relaxed) })
    }

    fn drain(&self, progress: tokio::sync::mpsc::Sender<Pending>) -> Draining {
        let daemon = self.0.clone();
        Box::pin(async move {
            loop {
                let changes = daemon.left.load(Ordering::Relaxed);
                if changes == 0 {
                    return Ok(Pending::default());
                }
                let _ = progress.try_send(Pending { changes, bytes: changes * 10 });
                tokio::time::sleep(Duration::from_millis(20)).await;
                if !daemon.stuck {
                    daemon.left.fetch_sub(1, Ordering::Relaxed);
                }
            }
        })
    }
}

struct Served {
    mounted: kfs_sys::mountinfo::MountIdentity,
    daemon: Arc<FakeDaemon>,
    _runtime: tokio::runtime::Runtime,
}

fn served(dir: &Path, left: u64, stuck: bool, umount_timeout: Duration) -> Served {
    // A private /run keeps the test away from the machine's real daemons.
    mount(Some(c"run"), Path::new("/run"), Some(c"tmpfs"), 0, Some(c"mode=755"));
    let Attached { fd, identity } = attach(OsStr::new("h:1"), dir, &MountOptions::default()).expect("mounts");
    let daemon = Arc::new(FakeDaemon { left: left.into(), stuck, is_served: true, ..FakeDaemon::default() });
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("runtime");
    serve(fd);
    let hello = Hello::new(&identity, OsStr::new("h:1"), umount_timeout);
    let hello = Hello { options: options("uid=7").of_daemon(), ..hello };
    let server = ControlServer::bind(&RunDir::mine().expect("ours"), hello).expect("binds");
    runtime.spawn({
        let daemon = daemon.clone();
        async move { server.serve(Arc::new(FakeControl(daemon))).await }
    });
    Served { mounted: identity, daemon, _runtime: runtime }
}

impl Drop for Served {
    fn drop(&mut self) {
        let _ = detach(&self.mounted, DetachMode::Lazy);
        let _ = rustix::mount::unmount("/run", rustix::mount::UnmountFlags::DETACH);
    }
}

fn status_and_drain(dir: &Path) {
    let served = served(dir, 3, false, Duration::from_secs(5));
    let mut connection = connect_for(dir).expect("found");
    assert_eq!((connection.hello().pid, connection.hello().source.as_str()), (std::process::id(), "h:1"));
    assert_eq!(mounted_at(&connection).expect("readable").as_deref(), Some(dir));
    assert_eq!(connection.status().expect("answered"), serde_json::json!({ "pending": 3 }));
    let mut seen = Vec::new();
    let left = connection.drain(Duration::from_secs(5), |pending| seen.push(pending.changes)).expect("drained");
    assert_eq!((left, seen.first(), seen.last()), (Pending::default(), Some(&3), Some(&1)));
    assert!(!connection.wait_for_end(Duration::from_millis(10)), "it is this very process");
    // A detached mount's daemon is still found by its directory.
    detach(&served.mounted, DetachMode::Lazy).expect("detached");
    let connection = connect_for(dir).expect("still drains");
    assert_eq!(mounted_at(&connection).expect("readable"), None);
    assert_eq!(connect_all().len(), 1);
    let error = connect_for(&subdir(dir, "other")).expect_err("no daemon").to_string();
    assert!(error.contains("no kfs mount of yours"), "{error}");
}

/// A real status scans all processes. It must not block the runtime, which has only one thread here.
fn slow_status(dir: &Path) {
    let served = served(dir, 1, true, Duration::from_secs(5));
    let gate = served.daemon.status_gate.lock();
    let mut connection = connect_for(dir).expect("found");
    let request = std::thread::spawn(move || connection.status().expect("answered"));
    assert!(crate::runner::eventually(60, || served.daemon.status_requested.load(Ordering::Relaxed)));
    connect_for(dir).expect("answers while the status waits");
    drop(gate);
    request.join().expect("no panic");
}

fn other_users_are_refused(dir: &Path) {
    use std::os::unix::fs::PermissionsExt;
    let _served = served(dir, 0, false, Duration::from_secs(5));
    let socket = std::fs::read_dir("/run/kfs").expect("there").next().expect("one").expect("readable").path();
    assert_eq!(std::fs::metadata(&socket).expect("there").permissions().mode() & 0o777, 0o600);
    // Even with permissive file modes, the peer's credentials decide.
    for (path, mode) in [(Path::new("/run/kfs"), 0o755), (&socket, 0o666)] {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).expect("ours");
    }
    let output = crate::unprivileged::as_nobody(role("ask", &[socket.as_os_str()])).output().expect("runs");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "connected, heard 0 bytes\n");
    let output = role("ask", &[socket.as_os_str()]).output().expect("runs");
    assert!(!String::from_utf8_lossy(&output.stdout).contains("heard 0"), "root is heard");
}

fn dead_sockets(dir: &Path) {
    let _served = served(dir, 0, false, Duration::from_secs(5));
    let dead = Path::new("/run/kfs/dead-1-1.sock");
    drop(std::os::unix::net::UnixListener::bind(dead).expect("binds"));
    let other = subdir(dir.parent().expect("scratch"), "swept");
    let second = attach(OsStr::new("h:2"), &other, &MountOptions::default()).expect("mounts");
    let hello = Hello::new(&second.identity, OsStr::new("h:2"), Duration::from_secs(1));
    let server = ControlServer::bind(&RunDir::mine().expect("ours"), hello).expect("binds");
    assert!(!dead.exists() && server.path().exists());
    assert!(connect_for(dir).is_ok(), "a living one stays");
    let path = server.path().to_owned();
    drop(server);
    assert!(!path.exists());
    detach(&second.identity, DetachMode::Lazy).expect("detached");
}

struct Holder(Child);

impl Drop for Holder {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn holder(mut command: Command) -> Holder {
    let mut child = command.stdout(Stdio::piped()).spawn().expect("runs");
    let mut line = String::new();
    BufReader::new(child.stdout.take().expect("piped")).read_line(&mut line).expect("read");
    assert_eq!(line, "ready\n");
    Holder(child)
}

fn open_holder(file: &Path) -> Holder {
    holder(role("hold", &[file.as_os_str()]))
}

fn users(dir: &Path) {
    let served = served(dir, 0, false, Duration::from_secs(5));
    assert_eq!(users_of(&served.mounted), []);
    let open = open_holder(&dir.join("hello"));
    let mut inside = role("hold", &[OsStr::new("/dev/null")]);
    inside.current_dir(dir);
    let inside = holder(inside);
    let mut users = users_of(&served.mounted);
    users.sort_by_key(|user| user.how == Use::OpenFile);
    let seen: Vec<_> = users.iter().map(|user| (user.pid, user.how)).collect();
    assert_eq!(seen, [(inside.0.id(), Use::CurrentDirectory), (open.0.id(), Use::OpenFile)]);
    assert!(!users[0].program.is_empty());
    detach(&served.mounted, DetachMode::Lazy).expect("detached");
    let seen: Vec<_> = users_of(&served.mounted).iter().map(|user| (user.pid, user.how)).collect();
    assert_eq!(seen, [(open.0.id(), Use::OpenFile)], "on a detached mount by its id");
}

fn call(words: &[&OsStr]) -> kfs_sys::umount::UmountCall {
    parse(&words.iter().map(|word| OsString::from(*word)).collect::<Vec<_>>()).expect("parses")
}

fn drains_then_unmounts(dir: &Path) {
    let served = served(dir, 4, false, Duration::from_millis(700));
    let mut steps = Vec::new();
    umount(&call(&[OsStr::new("h:1")]), |step| steps.push(step.clone())).expect("unmounts by source");
    assert_eq!(served.daemon.left.load(Ordering::Relaxed), 0);
    assert_eq!(entry_at(dir), None);
    assert!(matches!(steps.first(), Some(Step::Draining(Pending { changes: 4, .. }, _))), "{steps:?}");
    // This process is the daemon, so it does not end; a real one does.
    assert_eq!(steps.last(), Some(&Step::StillDraining { pid: std::process::id() }));
}

fn drains_moved(dir: &Path) {
    let served = served(dir, 4, false, Duration::from_millis(700));
    let moved = subdir(dir.parent().expect("scratch"), "moved");
    rustix::mount::mount_move(dir, &moved).expect("moves");
    let connection = connect_for(&moved).expect("found where it is");
    assert_eq!(mounted_at(&connection).expect("readable"), Some(moved.clone()));
    umount(&call(&[moved.as_os_str()]), |_| ()).expect("unmounts");
    assert_eq!((served.daemon.left.load(Ordering::Relaxed), entry_at(&moved)), (0, None));
}

fn drains_last_bound(dir: &Path) {
    let served = served(dir, 4, false, Duration::from_secs(3));
    let [first, last] = ["bound-first", "bound-last"].map(|name| subdir(dir.parent().expect("scratch"), name));
    for bound in [&first, &last] {
        rustix::mount::mount_bind(dir, bound).expect("binds");
    }
    detach(&served.mounted, DetachMode::Idle).expect("unmounts");
    assert_eq!(mounted_at(&connect_for(&last).expect("found")).expect("readable").as_ref(), Some(&first));
    let mut steps = Vec::new();
    umount(&call(&[first.as_os_str()]), |step| steps.push(step.clone())).expect("unmounts");
    assert_eq!((served.daemon.left.load(Ordering::Relaxed), &steps[..]), (4, &[Step::Unmounted][..]));
    umount(&call(&[last.as_os_str()]), |step| steps.push(step.clone())).expect("unmounts");
    assert_eq!((served.daemon.left.load(Ordering::Relaxed), entry_at(&last)), (0, None));
    // This process is the daemon, so it does not end.
    assert_eq!(steps.last(), Some(&Step::StillDraining { pid: std::process::id() }));
}

/// The kernel reuses the ids of an unmounted mount, whose daemon may still be sending changes.
fn dead_mount_is_not_matched_to_an_older_daemon(dir: &Path, is_id_other: bool) {
    mount(Some(c"run"), Path::new("/run"), Some(c"tmpfs"), 0, Some(c"mode=755"));
    let Attached { fd, mut identity } = attach(OsStr::new("h:1"), dir, &MountOptions::default()).expect("mounts");
    drop(fd);
    // Before Linux 6.8, two mounts with the same id are indistinguishable.
    let has_older = identity.unique.is_some() || is_id_other;
    identity.id += if is_id_other { 1000 } else { 0 };
    identity.unique = identity.unique.map(|unique| unique - 1);
    let hello = Hello::new(&identity, OsStr::new("h:1"), Duration::from_millis(700));
    let server = ControlServer::bind(&RunDir::mine().expect("ours"), hello).expect("binds");
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("runtime");
    runtime.spawn(server.serve(Arc::new(FakeControl(Arc::new(FakeDaemon {
        left: 4.into(),
        stuck: false,
        is_served: false,
        ..FakeDaemon::default()
    })))));
    let mut steps = Vec::new();
    umount(&call(&[dir.as_os_str()]), |step| steps.push(step.clone())).expect("unmounts");
    let _ = rustix::mount::unmount("/run", rustix::mount::UnmountFlags::DETACH);
    assert!(!has_older || steps == [Step::Unmounted], "{steps:?}");
}

fn is_bounded(dir: &Path) {
    let _served = served(dir, 4, true, Duration::from_millis(300));
    let mut steps = Vec::new();
    umount(&call(&[dir.as_os_str()]), |step| steps.push(step.to_string())).expect("unmounts all the same");
    assert!(steps.iter().any(|step| step.contains("the next mount sends the changes in the journal")), "{steps:?}");
    assert_eq!(entry_at(dir), None);
}

fn lazy_unmount_reports_unsent_changes(dir: &Path) {
    let _served = served(dir, 4, true, Duration::from_secs(60));
    let (mut steps, begin) = (Vec::new(), Instant::now());
    umount(&call(&[dir.as_os_str(), OsStr::new("-l")]), |step| steps.push(step.clone())).expect("unmounts");
    assert!(begin.elapsed() < Duration::from_secs(10), "{:?}", begin.elapsed());
    assert!(matches!(steps[..], [Step::LeftBehind { left: Pending { changes: 4, .. }, .. }]), "{steps:?}");
    assert_eq!(entry_at(dir), None);
}

fn busy_mount_names_its_users(dir: &Path) {
    let _served = served(dir, 0, false, Duration::from_secs(1));
    let open = open_holder(&dir.join("hello"));
    let error = umount(&call(&[dir.as_os_str()]), |_| ()).expect_err("in use").to_string();
    assert!(error.contains(&format!("(pid {}) has a file open in it", open.0.id())), "{error}");
    let mut steps = Vec::new();
    umount(&call(&[dir.as_os_str(), OsStr::new("-r")]), |step| steps.push(step.clone())).expect("made read-only");
    assert_eq!(steps, [Step::MadeReadOnly]);
    assert!(entry_at(dir).expect("still mounted").options.starts_with("ro"));
    umount(&call(&[dir.as_os_str(), OsStr::new("-l")]), |_| ()).expect("lazily");
    assert_eq!(entry_at(dir), None);
}

fn foreign_mounts_are_refused(dir: &Path) {
    assert!(matches!(umount(&call(&[dir.as_os_str()]), |_| ()), Err(UmountError::NotMounted(_))));
    assert!(matches!(umount(&call(&[OsStr::new("h:77")]), |_| ()), Err(UmountError::NotMounted(_))));
    mount(Some(c"t"), dir, Some(c"tmpfs"), 0, None);
    assert!(matches!(umount(&call(&[dir.as_os_str()]), |_| ()), Err(UmountError::NotKfs { .. })));
    assert!(matches!(remount(dir, &options("ro")), Err(RemountError::NotKfs { .. })));
    assert_eq!(entry_at(dir).expect("untouched").fstype, "tmpfs");
    rustix::mount::unmount(dir, rustix::mount::UnmountFlags::empty()).expect("unmounts");
    assert!(matches!(remount(dir, &options("ro")), Err(RemountError::NotMounted(_))));
}

fn remounts(dir: &Path) {
    let mounted = attach(OsStr::new("h:1"), dir, &options("nosuid,noexec")).expect("mounts");
    serve(mounted.fd);
    let flags = || {
        let entry = entry_at(dir).expect("mounted");
        let mut flags: Vec<_> = entry.options.split(',').map(str::to_owned).collect();
        flags.retain(|flag| flag != "relatime");
        (flags.join(","), entry.super_options[..2].to_owned())
    };
    assert_eq!(flags(), ("rw,nosuid,noexec".to_owned(), "rw".to_owned()));
    remount(dir, &options("remount,ro")).expect("remounts");
    assert_eq!(flags(), ("ro,nosuid,noexec".to_owned(), "ro".to_owned()));
    remount(dir, &options("remount,rw,exec")).expect("remounts");
    assert_eq!(flags(), ("rw,nosuid".to_owned(), "rw".to_owned()));
    // mount(8) passes the complete set of flags but omits defaults, so an absent flag is cleared.
    for hold in ["rw,nodev,noexec", "rw,nodev", "rw,nosuid"] {
        remount(dir, &options(&format!("remount,{hold}")).by_mount8()).expect("remounts");
        assert_eq!(flags().0, hold);
    }
    let open = std::fs::File::options().write(true).open(dir.join("hello")).expect("opens");
    assert!(matches!(remount(dir, &options("ro")), Err(RemountError::Busy(_))));
    drop(open);
    // The kernel releases the file asynchronously after close(2).
    assert!(eventually(2, || remount(dir, &options("ro")).is_ok()));
    detach(&mounted.identity, DetachMode::Lazy).expect("detached");
}

/// A remount lists the requested options that it cannot change, but not those that already have the requested value.
fn remount_lists_ignored_options(dir: &Path) {
    let _served = served(dir, 0, false, Duration::from_secs(5));
    let unchanged = |text| unchanged(dir, &options(text));
    assert_eq!(unchanged("remount,ro,noexec"), [""; 0]);
    assert_eq!(unchanged("remount,ro,uid=7,hard"), ["hard"]);
    assert_eq!(unchanged("remount,uid=8,timeout=5"), ["timeout", "uid"]);
}

fn signals(_: &Path) {
    let mut child = role("signals", &[]).stdout(Stdio::piped()).spawn().expect("runs");
    let mut lines = BufReader::new(child.stdout.take().expect("piped")).lines().map_while(Result::ok);
    assert_eq!(lines.next().as_deref(), Some("ready"));
    // SAFETY: our own child, not yet waited for.
    let send = |signal| assert_eq!(unsafe { libc::kill(child.id() as i32, signal) }, 0);
    send(libc::SIGINT);
    assert_eq!(lines.next().as_deref(), Some("Drain"));
    send(libc::SIGTERM);
    std::thread::sleep(Duration::from_millis(300));
    send(libc::SIGINT);
    assert_eq!(lines.next().as_deref(), Some("AtOnce"));
    assert!(child.wait().expect("ended").success());
}

fn nohup(_: &Path) {
    let mut command = role("signals", &[]);
    // SAFETY: ignoring a signal runs no code.
    unsafe {
        std::os::unix::process::CommandExt::pre_exec(&mut command, || {
            libc::signal(libc::SIGHUP, libc::SIG_IGN);
            Ok(())
        });
    }
    let mut child = command.stdout(Stdio::piped()).spawn().expect("runs");
    let mut lines = BufReader::new(child.stdout.take().expect("piped")).lines().map_while(Result::ok);
    assert_eq!(lines.next().as_deref(), Some("ready"));
    for signal in [libc::SIGHUP, libc::SIGTERM] {
        // SAFETY: our own child, not yet waited for.
        assert_eq!(unsafe { libc::kill(child.id() as i32, signal) }, 0);
        std::thread::sleep(Duration::from_millis(300));
    }
    assert_eq!(lines.next().as_deref(), Some("Drain"));
    assert!(child.try_wait().expect("ours").is_none(), "the terminal's end was the first request");
    child.kill().expect("ours");
    child.wait().expect("ended");
}
