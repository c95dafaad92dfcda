//! POSIX, OFD and flock locks on one mount and across mounts: waiting, deadlocks, kills and session expiry.

use crate::{executable, in_own_process, mounted, shared};
use harness::{Cluster, command, run};
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// A silent session expires after a minute.
const SESSION_EXPIRY_TIMEOUT: Duration = Duration::from_secs(240);
const TIMEOUT: Duration = Duration::from_secs(30);
/// The time that a started program may take on a busy machine.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(120);

/// The owner of a byte-range lock: a process (POSIX) or an open file description (OFD).
#[derive(Clone, Copy, PartialEq, Eq)]
enum Owner {
    Process,
    OpenFile,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Shared = libc::F_RDLCK as isize,
    Exclusive = libc::F_WRLCK as isize,
    None = libc::F_UNLCK as isize,
}

fn request(mode: Mode, start: i64, len: i64) -> libc::flock {
    libc::flock { l_type: mode as i16, l_whence: libc::SEEK_SET as i16, l_start: start, l_len: len, l_pid: 0 }
}

fn fcntl(file: &File, command: i32, request: &mut libc::flock) -> Result<(), i32> {
    // SAFETY: an open descriptor, and a request that lives as long as the call.
    match unsafe { libc::fcntl(file.as_raw_fd(), command, request as *mut libc::flock) } {
        -1 => Err(io::Error::last_os_error().raw_os_error().expect("a system call sets it")),
        _ => Ok(()),
    }
}

/// Locks `len` bytes without waiting. A length of 0 extends to the end of the file.
fn try_lock_range(file: &File, owner: Owner, mode: Mode, start: i64, len: i64) -> Result<(), i32> {
    let command = if owner == Owner::Process { libc::F_SETLK } else { libc::F_OFD_SETLK };
    fcntl(file, command, &mut request(mode, start, len))
}

fn lock_range(file: &File, owner: Owner, mode: Mode, start: i64, len: i64) -> Result<(), i32> {
    let command = if owner == Owner::Process { libc::F_SETLKW } else { libc::F_OFD_SETLKW };
    fcntl(file, command, &mut request(mode, start, len))
}

fn flock(file: &File, operation: i32) -> Result<(), i32> {
    // SAFETY: an open descriptor.
    match unsafe { libc::flock(file.as_raw_fd(), operation) } {
        -1 => Err(io::Error::last_os_error().raw_os_error().expect("a system call sets it")),
        _ => Ok(()),
    }
}

fn open(path: impl AsRef<Path>) -> File {
    OpenOptions::new().read(true).write(true).open(path).unwrap()
}

fn wait_until(what: &str, within: Duration, mut done: impl FnMut() -> bool) {
    run::wait_for(what, within, || done().then_some(())).unwrap();
}

/// A forked child that makes only system calls and exits with 0 on success.
struct ForkedChild(libc::pid_t);

impl ForkedChild {
    fn start(work: impl FnOnce() -> bool) -> ForkedChild {
        // SAFETY: the child makes system calls only.
        match unsafe { libc::fork() } {
            -1 => panic!("{}", io::Error::last_os_error()),
            0 => {
                let code = if work() { 0 } else { 1 };
                // SAFETY: `_exit` ends the child without running the parent's exit handlers.
                unsafe { libc::_exit(code) }
            }
            pid => ForkedChild(pid),
        }
    }

    /// Forks a child that waits for a lock on the whole file.
    fn waiting(file: &File, mode: Mode) -> ForkedChild {
        let fd = file.as_raw_fd();
        ForkedChild::start(|| {
            let mut request = request(mode, 0, 0);
            // SAFETY: an open descriptor, and a request that lives as long as the call.
            unsafe { libc::fcntl(fd, libc::F_SETLKW, &raw mut request) == 0 }
        })
    }

    fn signal(&self, signal: i32) {
        // SAFETY: our own child, not waited for yet.
        assert_eq!(unsafe { libc::kill(self.0, signal) }, 0);
    }

    /// The wait status, if the child has exited.
    fn ended(&self) -> Option<i32> {
        let mut status = 0;
        // SAFETY: our own child.
        let ended = unsafe { libc::waitpid(self.0, &raw mut status, libc::WNOHANG) };
        (ended == self.0).then_some(status)
    }

    /// Whether the child is sleeping, which it does only in the lock call.
    fn waits(&self) -> bool {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.0)).unwrap_or_default();
        stat.rsplit(')').next().is_some_and(|rest| rest.trim_start().starts_with(['S', 'D']))
    }
}

fn flock_program(path: &Path, args: &[&str]) -> Child {
    Command::new("flock").args(args).arg(path).args(["echo", "has it"]).stdout(Stdio::piped()).spawn().unwrap()
}

#[test]
fn locks_of_the_same_kind_conflict_across_mounts() {
    let one = mounted("kinds");
    let other = shared().mount("kinds").unwrap();
    fs::write(one.join("file"), "0123456789").unwrap();
    let (a, b) = (open(one.join("file")), open(other.join("file")));
    for owner in [Owner::Process, Owner::OpenFile] {
        assert_eq!(try_lock_range(&a, owner, Mode::Exclusive, 0, 5), Ok(()));
        assert_eq!(try_lock_range(&b, owner, Mode::Shared, 4, 1), Err(libc::EAGAIN));
        assert_eq!(try_lock_range(&b, owner, Mode::Exclusive, 5, 0), Ok(()));
        // After a downgrade both can hold shared locks. An upgrade needs the only lock on the range.
        assert_eq!(try_lock_range(&a, owner, Mode::Shared, 0, 5), Ok(()));
        assert_eq!(try_lock_range(&b, owner, Mode::Shared, 0, 0), Ok(()));
        assert_eq!(try_lock_range(&a, owner, Mode::Exclusive, 0, 1), Err(libc::EAGAIN));
        assert_eq!(try_lock_range(&b, owner, Mode::None, 0, 1), Ok(()));
        assert_eq!(try_lock_range(&a, owner, Mode::Exclusive, 0, 1), Ok(()));
        for file in [&a, &b] {
            assert_eq!(try_lock_range(file, owner, Mode::None, 0, 0), Ok(()));
        }
    }
    // Within one process and mount, an OFD lock conflicts with locks through another open file.
    let a2 = open(one.join("file"));
    assert_eq!(try_lock_range(&a, Owner::OpenFile, Mode::Exclusive, 0, 0), Ok(()));
    assert_eq!(try_lock_range(&a2, Owner::OpenFile, Mode::Exclusive, 0, 0), Err(libc::EAGAIN));
    assert_eq!(try_lock_range(&a2, Owner::Process, Mode::Exclusive, 0, 0), Err(libc::EAGAIN));

    // flock locks are independent of byte-range locks, and belong to one open file.
    assert_eq!(flock(&a2, libc::LOCK_EX | libc::LOCK_NB), Ok(()));
    assert_eq!(flock(&b, libc::LOCK_SH | libc::LOCK_NB), Err(libc::EAGAIN));
    assert_eq!(flock(&a, libc::LOCK_SH | libc::LOCK_NB), Err(libc::EAGAIN));
    assert_eq!(flock(&a2, libc::LOCK_UN), Ok(()));
    assert_eq!(flock(&b, libc::LOCK_SH | libc::LOCK_NB), Ok(()));
    assert_eq!(flock(&a, libc::LOCK_SH | libc::LOCK_NB), Ok(()));

    // GETLK returns the conflicting lock, with its pid if the holder uses the same mount.
    let mut query = request(Mode::Exclusive, 0, 0);
    fcntl(&b, libc::F_OFD_GETLK, &mut query).unwrap();
    assert_eq!((query.l_type, query.l_start, query.l_len), (libc::F_WRLCK as i16, 0, 0));
    assert_eq!(try_lock_range(&a, Owner::OpenFile, Mode::None, 0, 0), Ok(()));
    query = request(Mode::Exclusive, 0, 0);
    fcntl(&b, libc::F_OFD_GETLK, &mut query).unwrap();
    assert_eq!(query.l_type, libc::F_UNLCK as i16);
    assert_eq!(try_lock_range(&a, Owner::Process, Mode::Shared, 3, 4), Ok(()));
    query = request(Mode::Exclusive, 0, 0);
    fcntl(&b, libc::F_GETLK, &mut query).unwrap();
    assert_eq!((query.l_type, query.l_start, query.l_len), (libc::F_RDLCK as i16, 3, 4));
    assert_eq!(query.l_pid, 0, "a process of another mount");
    let reporter = ForkedChild::start(|| {
        let mut query = request(Mode::Exclusive, 0, 0);
        // SAFETY: an open descriptor, and a request that lives as long as the call.
        let done = unsafe { libc::fcntl(a.as_raw_fd(), libc::F_GETLK, &raw mut query) };
        // SAFETY: cannot fail.
        done == 0 && query.l_pid == unsafe { libc::getppid() }
    });
    wait_until("another process is told whose it is", TIMEOUT, || reporter.ended() == Some(0));
}

#[test]
fn close_releases_locks_as_on_linux() {
    let one = mounted("closing");
    let other = shared().mount("closing").unwrap();
    fs::write(one.join("file"), "content").unwrap();
    let b = open(other.join("file"));
    // Closing any descriptor of a file releases the process's POSIX locks on it.
    let (a, a2) = (open(one.join("file")), open(one.join("file")));
    assert_eq!(try_lock_range(&a, Owner::Process, Mode::Exclusive, 0, 0), Ok(()));
    assert_eq!(try_lock_range(&b, Owner::Process, Mode::Exclusive, 0, 0), Err(libc::EAGAIN));
    drop(a2);
    assert_eq!(try_lock_range(&b, Owner::Process, Mode::Exclusive, 0, 0), Ok(()));
    assert_eq!(try_lock_range(&b, Owner::Process, Mode::None, 0, 0), Ok(()));

    // OFD and flock locks end with the last duplicate descriptor. The kernel reports that close asynchronously.
    let again = a.try_clone().unwrap();
    assert_eq!(try_lock_range(&a, Owner::OpenFile, Mode::Exclusive, 0, 0), Ok(()));
    assert_eq!(flock(&a, libc::LOCK_EX), Ok(()));
    drop(a);
    assert_eq!(try_lock_range(&b, Owner::OpenFile, Mode::Shared, 0, 0), Err(libc::EAGAIN));
    assert_eq!(flock(&b, libc::LOCK_SH | libc::LOCK_NB), Err(libc::EAGAIN));
    drop(again);
    wait_until("the range", TIMEOUT, || try_lock_range(&b, Owner::OpenFile, Mode::Exclusive, 0, 0).is_ok());
    wait_until("the flock", TIMEOUT, || flock(&b, libc::LOCK_EX | libc::LOCK_NB).is_ok());
}

#[test]
fn a_counter_under_a_lock_loses_no_increment() {
    const ROUNDS: u64 = 25;
    let one = mounted("counter");
    let other = shared().mount("counter").unwrap();
    for (name, owner) in [("open-file", Some(Owner::OpenFile)), ("flock", None)] {
        fs::write(one.join(name), 0_u64.to_le_bytes()).unwrap();
        std::thread::scope(|scope| {
            for mount in [&one, &other, &one, &other] {
                scope.spawn(move || {
                    let file = open(mount.join(name));
                    for _ in 0..ROUNDS {
                        match owner {
                            Some(owner) => lock_range(&file, owner, Mode::Exclusive, 0, 0).unwrap(),
                            None => flock(&file, libc::LOCK_EX).unwrap(),
                        }
                        let mut bytes = [0; 8];
                        file.read_exact_at(&mut bytes, 0).unwrap();
                        let next = u64::from_le_bytes(bytes) + 1;
                        file.write_all_at(&next.to_le_bytes(), 0).unwrap();
                        match owner {
                            Some(owner) => lock_range(&file, owner, Mode::None, 0, 0).unwrap(),
                            None => flock(&file, libc::LOCK_UN).unwrap(),
                        }
                    }
                });
            }
        });
        for mount in [&one, &other] {
            assert_eq!(fs::read(mount.join(name)).unwrap(), (4 * ROUNDS).to_le_bytes(), "{name}");
        }
    }
}

#[test]
fn a_deadlock_between_processes_is_reported() {
    let one = mounted("circle");
    let other = shared().mount("circle").unwrap();
    fs::write(one.join("file"), "content").unwrap();
    let (a, b) = (open(one.join("file")), open(other.join("file")));
    // This process counts as a different lock owner on each mount.
    lock_range(&a, Owner::Process, Mode::Exclusive, 0, 1).unwrap();
    lock_range(&b, Owner::Process, Mode::Exclusive, 1, 1).unwrap();
    // The thread that gets EDEADLK unlocks, which lets the other one finish.
    let take = |file: &File, from| {
        let result = lock_range(file, Owner::Process, Mode::Exclusive, from, 1);
        lock_range(file, Owner::Process, Mode::None, 0, 0).unwrap();
        result
    };
    let results = std::thread::scope(|scope| {
        let (first, second) = (scope.spawn(|| take(&a, 1)), scope.spawn(|| take(&b, 0)));
        (first.join().unwrap(), second.join().unwrap())
    });
    assert!(
        matches!(results, (Ok(()), Err(libc::EDEADLK)) | (Err(libc::EDEADLK), Ok(()))),
        "one of them is told: {results:?}"
    );
}

#[test]
fn a_killed_waiter_does_not_acquire_the_lock() {
    let one = mounted("killed-waiter");
    let other = shared().mount("killed-waiter").unwrap();
    fs::write(one.join("file"), "content").unwrap();
    let (a, b) = (open(one.join("file")), open(other.join("file")));
    assert_eq!(try_lock_range(&a, Owner::Process, Mode::Exclusive, 0, 0), Ok(()));
    assert_eq!(flock(&a, libc::LOCK_EX), Ok(()));
    let waiting = ForkedChild::waiting(&b, Mode::Exclusive);
    let mut flocked = flock_program(&other.join("file"), &[]);
    wait_until("both wait", TIMEOUT, || waiting.waits());
    std::thread::sleep(Duration::from_millis(500));
    assert!(waiting.ended().is_none() && flocked.try_wait().unwrap().is_none());
    waiting.signal(libc::SIGKILL);
    wait_until("the killed process's end", TIMEOUT, || waiting.ended().is_some());
    // The flock program does not handle SIGTERM.
    // SAFETY: our own child, not waited for yet.
    assert_eq!(unsafe { libc::kill(flocked.id() as i32, libc::SIGTERM) }, 0);
    wait_until("the ended program's end", TIMEOUT, || flocked.try_wait().unwrap().is_some());

    // Neither gets the lock that it waited for.
    assert_eq!(try_lock_range(&a, Owner::Process, Mode::None, 0, 0), Ok(()));
    assert_eq!(flock(&a, libc::LOCK_UN), Ok(()));
    wait_until("the range", TIMEOUT, || try_lock_range(&a, Owner::OpenFile, Mode::Exclusive, 0, 0).is_ok());
    wait_until("the flock", TIMEOUT, || flock(&a, libc::LOCK_EX | libc::LOCK_NB).is_ok());
}

#[test]
fn the_program_flock_works_across_mounts() {
    let one = mounted("flock-program");
    let other = shared().mount("flock-program").unwrap();
    fs::write(one.join("file"), "").unwrap();
    let held = open(one.join("file"));
    assert_eq!(flock(&held, libc::LOCK_EX), Ok(()));
    let path = other.join("file");
    let refused =
        command::run(Command::new("flock").args(["-n", "-E", "9"]).arg(&path).arg("true"), PROGRAM_TIMEOUT).unwrap();
    assert_eq!(refused.code(), 9);
    let gave_up =
        command::run(Command::new("flock").args(["-w", "1", "-E", "9"]).arg(&path).arg("true"), PROGRAM_TIMEOUT)
            .unwrap();
    assert_eq!(gave_up.code(), 9, "its timer ends the wait");
    let mut waiting = flock_program(&path, &[]);
    assert_eq!(flock(&held, libc::LOCK_UN), Ok(()));
    wait_until("the program has it", PROGRAM_TIMEOUT, || waiting.try_wait().unwrap().is_some());
    assert!(waiting.wait().unwrap().success());
}

/// One mount is killed, and another is suspended until its session expires. Others then get their locks, and I/O under
/// a lost lock fails.
#[test]
#[cfg_attr(unprivileged, ignore = "needs root to stop and go on a daemon that it did not start itself")]
fn locks_end_with_their_session_and_their_holder_gets_eio() {
    in_own_process(expire_sessions_with_locks);
}

fn expire_sessions_with_locks() {
    let cluster = Cluster::start(&executable()).unwrap();
    cluster.user_add("lost").unwrap();
    let [killed, stopped, other] = [(); 3].map(|()| cluster.mount("lost").unwrap());
    fs::write(other.join("killed"), "content").unwrap();
    fs::write(other.join("stopped"), "content").unwrap();
    let (of_killed, of_stopped) = (open(killed.join("killed")), open(stopped.join("stopped")));
    let unlocked = open(stopped.join("killed"));
    lock_range(&of_killed, Owner::Process, Mode::Exclusive, 0, 0).unwrap();
    lock_range(&of_stopped, Owner::OpenFile, Mode::Exclusive, 0, 0).unwrap();
    of_stopped.write_all_at(b"CONTENT", 0).unwrap();
    of_stopped.sync_all().unwrap();
    stopped.signal(libc::SIGSTOP);
    killed.kill().unwrap();
    let (first, second) = (open(other.join("killed")), open(other.join("stopped")));
    assert_eq!(try_lock_range(&first, Owner::OpenFile, Mode::Shared, 0, 0), Err(libc::EAGAIN));
    assert_eq!(try_lock_range(&second, Owner::OpenFile, Mode::Shared, 0, 0), Err(libc::EAGAIN));
    let ends = std::sync::mpsc::channel();
    for file in [first, second.try_clone().unwrap()] {
        let reporter = ends.0.clone();
        std::thread::spawn(move || reporter.send(lock_range(&file, Owner::OpenFile, Mode::Exclusive, 0, 0)));
    }
    for _ in 0..2 {
        assert_eq!(ends.1.recv_timeout(SESSION_EXPIRY_TIMEOUT).expect("the locks are free after a minute"), Ok(()));
    }
    second.write_all_at(b"another", 0).unwrap();
    second.sync_all().unwrap();

    stopped.signal(libc::SIGCONT);
    let errno = |result: io::Result<()>| result.err().and_then(|error| error.raw_os_error());
    // The first call may still complete under an old lease.
    wait_until("the write is refused", TIMEOUT, || errno(of_stopped.write_all_at(b"too late", 0)) == Some(libc::EIO));
    assert_eq!(errno(of_stopped.sync_all()), Some(libc::EIO));
    assert_eq!(try_lock_range(&of_stopped, Owner::OpenFile, Mode::Exclusive, 0, 0), Err(libc::EIO));
    let mut bytes = [0; 7];
    assert_eq!(errno(of_stopped.read_exact_at(&mut bytes, 0)), Some(libc::EIO));
    // New handles and handles without locks work normally, and the late write was not applied.
    unlocked.read_exact_at(&mut bytes, 0).unwrap();
    assert_eq!(fs::read(stopped.join("stopped")).unwrap(), b"another");
    let again = open(stopped.join("stopped"));
    assert_eq!(try_lock_range(&again, Owner::OpenFile, Mode::Shared, 0, 0), Err(libc::EAGAIN));
    drop(of_stopped);
    assert_eq!(fs::read(other.join("stopped")).unwrap(), b"another");
}

#[test]
fn an_ofd_lock_ends_with_the_last_close_after_dup_and_fork() {
    in_own_process(|| {
        let mount = mounted("ofd-close");
        let path = mount.join("file");
        fs::write(&path, "content").unwrap();
        let observer = open(&path);
        let is_locked = || {
            let mut query = request(Mode::Exclusive, 0, 0);
            fcntl(&observer, libc::F_OFD_GETLK, &mut query).unwrap();
            query.l_type != libc::F_UNLCK as i16
        };
        for round in 0..60 {
            let mut holder = open(&path);
            assert_eq!(try_lock_range(&holder, Owner::OpenFile, Mode::Exclusive, 0, 0), Ok(()), "round {round}");
            assert_eq!(flock(&holder, libc::LOCK_EX | libc::LOCK_NB), Ok(()), "round {round}");
            // The unlock has to wait for this write.
            holder.write_all_at(b"new", 0).unwrap();
            if round % 30 == 0 {
                holder = holder.try_clone().unwrap();
                assert!(Command::new("true").status().unwrap().success());
            }
            assert!(is_locked(), "round {round}");
            drop(holder);
            // Odd rounds go straight to the next lock.
            assert!(round % 2 == 1 || !is_locked(), "round {round}");
        }
    });
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to read the caller's system call")]
fn ofd_locks_wait_instead_of_reporting_a_deadlock() {
    let mount = mounted("ofd-cycle");
    fs::write(mount.join("file"), "content").unwrap();
    let (a, b) = (open(mount.join("file")), open(mount.join("file")));
    let set = |file: &File, mode, start| lock_range(file, Owner::OpenFile, mode, start, 1).unwrap();
    set(&a, Mode::Exclusive, 0);
    set(&b, Mode::Exclusive, 1);
    std::thread::scope(|scope| {
        scope.spawn(|| set(&a, Mode::Exclusive, 1));
        scope.spawn(|| set(&b, Mode::Exclusive, 0));
        std::thread::sleep(Duration::from_millis(500));
        set(&a, Mode::None, 0);
        set(&b, Mode::None, 1);
    });
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to create a pid namespace")]
fn a_signal_ends_the_lock_wait_of_a_process_that_the_mount_cannot_see() {
    shared().user_add("hidden-caller").unwrap();
    let dir = shared().mountpoint().unwrap();
    let mount = shared().mount_command("hidden-caller", "", &dir).command;
    let mut unshare = Command::new("unshare");
    shared().set_env(&mut unshare);
    unshare.args(["--pid", "--kill-child"]).arg(mount.get_program()).arg("-f").args(mount.get_args());
    let mut daemon = unshare.stderr(Stdio::null()).spawn().unwrap();
    wait_until("the mount", PROGRAM_TIMEOUT, || harness::cluster::is_mounted(&dir));
    let status = harness::sh(&dir, "flock file flock -w 0.3 -E 42 file true || echo $?", &[]);
    harness::sh(shared().dir(), r#"umount -l "$1""#, &[&dir]).unwrap();
    assert_eq!(status.unwrap(), "42\n");
    daemon.wait().unwrap();
}
