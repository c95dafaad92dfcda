//! The supervisor: a small process that restarts a mount whose daemon was killed.
//!
//! * The supervisor reads a pipe whose write end only the daemon has, so end of file means that the daemon has exited.
//! * The dead mount stays, and returns ENOTCONN, until the next mount replaces it. Programs would take the directory
//!   below for an empty tree, and save files in it.
//! * The supervisor becomes the daemon, with the settings and secrets from before the fork, and mounts again. A
//!   foreground daemon is restarted by its caller instead.
//! * Only a mount on an automount is detached, because the next access mounts it again.
//! * A killed daemon may be unable to exit: one of its threads waits in the kernel for a page of its own mount, and
//!   keeps all descriptors open. The supervisor polls for that, and aborts the waiting requests.
//! * It gets the [`MountIdentity`] after mounting, and never touches another mount.
//! * It has its own session, ignores signals to the process group, and holds no descriptor or directory of the caller.
//! * Fork it in the daemon, after [`super::daemon::daemonize`] and before any thread exists.

use std::convert::Infallible;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::panic::AssertUnwindSafe;
use std::time::{Duration, Instant};

use super::daemon::{DaemonError, close_all_but, pipe, replace_stdio, single_threaded};
use super::detach::{DetachMode, abort, detach};
use super::interrupt::is_ending;
use super::mountinfo::{MountIdentity, PROBE_TIMEOUT, ProbeResult, probe, read};

/// The signals that a terminal or a service manager sends to a whole process group.
const IGNORED_SIGNALS: [libc::c_int; 6] =
    [libc::SIGINT, libc::SIGHUP, libc::SIGTERM, libc::SIGQUIT, libc::SIGUSR1, libc::SIGUSR2];

/// Keeps a daemon that crashes at once from overloading the machine with restarts.
const MIN_RESTART_INTERVAL: Duration = Duration::from_secs(5);

/// How long a restart waits for a killed daemon to exit. One of its threads may be waiting for a disk.
const EXIT_TIMEOUT_MS: libc::c_int = 60_000;

/// How often the supervisor checks for a killed daemon that cannot exit.
const POLL_MS: libc::c_int = 5_000;

/// The daemon's handle. The supervisor acts when the handle is dropped or the daemon exits.
#[derive(Debug)]
pub struct Supervisor {
    pipe: File,
    pid: u32,
}

/// The process in which [`Supervisor::fork_successor`] has returned.
#[derive(Debug)]
pub enum Role {
    /// The daemon.
    Watched(Supervisor),
    /// The supervisor, after the daemon was killed. It must now replace this dead mount.
    Successor(MountIdentity),
}

impl Supervisor {
    /// Starts a supervisor that only aborts the requests of a killed daemon. Call it before any thread exists.
    pub fn fork() -> Result<Self, DaemonError> {
        let forked = fork(|mut watch| {
            if let Some(dead) = watch.wait_for_last_mount().flatten().and_then(|identity| identity.now()) {
                abort(&dead);
            }
            None::<Infallible>
        });
        forked.map(|Ok(supervisor)| supervisor)
    }

    /// Starts a supervisor that replaces a killed daemon. If this daemon is itself a replacement, `dead_mount` is the
    /// mount that it replaces. Call it before any thread exists and with no file open, because the supervisor keeps
    /// only its standard descriptors.
    pub fn fork_successor(dead_mount: Option<MountIdentity>) -> Result<Role, DaemonError> {
        Ok(match fork(|watch| wait_to_restart(watch, dead_mount))? {
            Ok(supervisor) => Role::Watched(supervisor),
            Err(dead_mount) => Role::Successor(dead_mount),
        })
    }

    /// Tells the supervisor which mount is the daemon's. Call it right after mounting.
    ///
    /// # Errors
    /// The supervisor has been killed.
    pub fn watch(&mut self, identity: &MountIdentity) -> io::Result<()> {
        let mut line = serde_json::to_vec(identity)?;
        line.push(b'\n');
        self.pipe
            .write_all(&line)
            .map_err(|e| io::Error::new(e.kind(), format!("the supervisor process (pid {}) has exited: {e}", self.pid)))
    }

    /// Tells the supervisor that the mount is gone. The kernel may reuse its ids, and before Linux 6.8 a new mount
    /// would be indistinguishable from it.
    pub fn forget(&mut self) {
        // The write fails only if the supervisor is dead, and then it cannot touch any mount.
        let _ = self.pipe.write_all(b"null\n");
    }

    /// The supervisor's process id.
    pub fn pid(&self) -> u32 {
        self.pid
    }
}

/// Forks, and runs `in_child` in the child. The child returns that value as the inner `Err`, or exits after `None`.
fn fork<T>(in_child: impl FnOnce(DaemonPipe) -> Option<T>) -> Result<Result<Supervisor, T>, DaemonError> {
    single_threaded()?;
    let (read_end, write_end) = pipe()?;
    let daemon = std::process::id();
    // SAFETY: there is one thread only, so the child may do everything that the parent could.
    match unsafe { libc::fork() } {
        -1 => Err(io::Error::last_os_error().into()),
        0 => {
            drop(write_end);
            // A panic must not unwind into the caller's stack, which is not this process's.
            let done = std::panic::catch_unwind(AssertUnwindSafe(|| {
                let file = become_supervisor(read_end).ok()?;
                in_child(DaemonPipe { file, daemon })
            }));
            match done {
                Ok(Some(given)) => Ok(Err(given)),
                // SAFETY: ends the process without running the caller's exit handlers.
                _ => unsafe { libc::_exit(0) },
            }
        }
        pid => Ok(Ok(Supervisor { pipe: write_end.into(), pid: pid.unsigned_abs() })),
    }
}

/// The read end of the pipe that carries the mount's identity, and closes when the daemon exits.
struct DaemonPipe {
    file: File,
    daemon: u32,
}

impl DaemonPipe {
    /// Waits until the daemon has exited or was killed. Returns its last message, if any: its mount, or `None` after an
    /// unmount.
    fn wait_for_last_mount(&mut self) -> Option<Option<MountIdentity>> {
        let lines = BufReader::new(self).lines().map_while(Result::ok);
        lines.filter_map(|line| serde_json::from_str(&line).ok()).last()
    }

    /// Waits at most [`EXIT_TIMEOUT_MS`] until the daemon's last thread has exited, which unlocks its journal.
    fn wait_for_exit(&self) {
        let mut pipe = libc::pollfd { fd: self.file.as_raw_fd(), events: 0, revents: 0 };
        // SAFETY: one descriptor, which is open.
        unsafe { libc::poll(&mut pipe, 1, EXIT_TIMEOUT_MS) };
    }
}

impl Read for DaemonPipe {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let mut pipe = libc::pollfd { fd: self.file.as_raw_fd(), events: libc::POLLIN, revents: 0 };
        // SAFETY: one descriptor, which is open.
        while unsafe { libc::poll(&mut pipe, 1, POLL_MS) } == 0 {
            // Messages that the daemon wrote before it died must still be read.
            // SAFETY: one descriptor, which is open.
            if is_ending(self.daemon) && unsafe { libc::poll(&mut pipe, 1, 0) } == 0 {
                return Ok(0);
            }
        }
        self.file.read(into)
    }
}

/// Waits until the daemon has died and a restart is due. Returns the mount to replace.
fn wait_to_restart(mut watch: DaemonPipe, dead_mount: Option<MountIdentity>) -> Option<MountIdentity> {
    let begun = Instant::now();
    let identity = watch.wait_for_last_mount().unwrap_or(dead_mount)?.now()?;
    if is_on_automount(&identity) {
        // An error cannot be reported here. The next mount on this directory replaces the dead one.
        let _ = detach(&identity, DetachMode::Force);
        return None;
    }
    // A daemon thread that is blocked in the kernel keeps the mount alive, and often waits for this very mount.
    abort(&identity);
    watch.wait_for_exit();
    if matches!(probe(identity.mountpoint(), PROBE_TIMEOUT), Ok(ProbeResult::Yes)) {
        // It was unmounted or replaced meanwhile.
        return None;
    }
    std::thread::sleep(MIN_RESTART_INTERVAL.saturating_sub(begun.elapsed()));
    become_daemon();
    Some(identity)
}

/// Whether an automount will mount the directory again at the next access.
fn is_on_automount(identity: &MountIdentity) -> bool {
    let Ok(mounts) = read() else { return false };
    let below = identity.find(&mounts).and_then(|entry| mounts.iter().find(|below| below.id == entry.parent));
    below.is_some_and(|below| below.fstype == "autofs" && below.mountpoint == identity.mountpoint())
}

/// Restores the daemon's signal handling and process name.
fn become_daemon() {
    for signal in IGNORED_SIGNALS {
        // SAFETY: the default action runs no code of ours.
        unsafe { libc::signal(signal, libc::SIG_DFL) };
    }
    let _ = rustix::thread::set_name(c"kfs-mount");
}

/// Leaves the caller's session, directory and descriptors, and returns the pipe under its new descriptor.
fn become_supervisor(pipe: OwnedFd) -> io::Result<File> {
    const PIPE: i32 = 3;
    rustix::process::setsid()?;
    for signal in IGNORED_SIGNALS {
        // SAFETY: ignoring a signal runs no code.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
    // SAFETY: this only resets the inherited signal mask and SIGCHLD handler to their defaults.
    unsafe {
        libc::signal(libc::SIGCHLD, libc::SIG_DFL);
        let mut none: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&mut none);
        libc::sigprocmask(libc::SIG_SETMASK, &none, std::ptr::null_mut());
    }
    std::env::set_current_dir("/")?;
    replace_stdio(&[0, 1, 2], None)?;
    rustix::thread::set_name(c"kfs-guardian")?;
    // SAFETY: nothing else in this process uses these descriptors. Only a restart returns to the stack frames that own
    // them, and it forgets them. The `File` alone owns the new descriptor.
    unsafe {
        if pipe.as_raw_fd() != PIPE && libc::dup3(pipe.as_raw_fd(), PIPE, libc::O_CLOEXEC) < 0 {
            return Err(io::Error::last_os_error());
        }
        std::mem::forget(pipe);
        let pipe = File::from_raw_fd(PIPE);
        close_all_but(pipe.as_fd())?;
        Ok(pipe)
    }
}
