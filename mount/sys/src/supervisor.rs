//! The guardian: a small process that takes care of the mount when its daemon has been killed.
//!
//! * A FUSE daemon that is killed leaves a directory that answers ENOTCONN, on which `mount -a`,
//!   automount and autofs all stumble. The guardian holds the read end of a pipe whose write end
//!   only the daemon has; end of file means that the daemon has gone, however it went.
//! * It becomes the daemon then, with all that had been read and asked for before the fork, and mounts again. Until it can,
//!   the dead mount stays: what programs save there fails, instead of going into the directory below.
//! * It detaches the mount instead where somebody else will mount again: an automount below, or whoever watches a daemon in
//!   the foreground.
//! * One that was killed may be unable to go: a thread of it waits in the kernel for a page that only the daemon could have
//!   brought, and holds all descriptors. So the guardian looks for that now and then, and aborts what waits.
//! * It is told the mount's [`MountIdentity`] after attach, and never touches any other mount.
//! * It ignores the signals that a terminal or a service manager sends to a whole group, is in a
//!   session of its own, and holds nothing of the caller's: no descriptor, no directory.
//! * Fork it in the daemon (after [`super::daemon::daemonize`]) and before any thread exists.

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

/// What a terminal or a service manager sends to a whole group.
const IGNORED_SIGNALS: [libc::c_int; 6] =
    [libc::SIGINT, libc::SIGHUP, libc::SIGTERM, libc::SIGQUIT, libc::SIGUSR1, libc::SIGUSR2];

/// A daemon that lived for less is succeeded only when that much has passed: one that cannot live must not take the machine.
const MIN_RESTART_INTERVAL: Duration = Duration::from_secs(5);

/// How long a killed daemon may take to go before it is succeeded all the same, in milliseconds: a thread of it may be waiting for
/// a disk.
const EXIT_TIMEOUT_MS: libc::c_int = 60_000;

/// How often it looks whether the daemon is dead and cannot go, in milliseconds.
const POLL_MS: libc::c_int = 5_000;

/// The daemon's handle. The guardian acts when it is dropped, which the daemon's end does as well.
#[derive(Debug)]
pub struct Supervisor {
    pipe: File,
    pid: u32,
}

#[doc(hidden)]
pub use Supervisor as Guardian;

/// Which of the two processes this is, after a fork of one that can be succeeded.
#[derive(Debug)]
pub enum Role {
    /// The daemon.
    Watched(Supervisor),
    /// The guardian: the daemon has been killed, and this process is to serve in its place, where its dead mount is.
    Successor(MountIdentity),
}

impl Supervisor {
    /// Starts a guardian that detaches what the daemon leaves. Call it before any thread exists.
    pub fn fork() -> Result<Self, DaemonError> {
        let forked = fork(|mut watch| {
            if let Some(identity) = watch.wait_for_last_mount().flatten() {
                // There is nobody to tell. Who mounts there next finds it dead and detaches it.
                let _ = detach(&identity, DetachMode::Force);
            }
            None::<Infallible>
        });
        forked.map(|Ok(supervisor)| supervisor)
    }

    /// Starts one that succeeds the daemon when it is killed; `dead_mount` is the dead mount that this daemon is to replace, if it is a
    /// successor itself. Call it before any thread exists, and with no file open: the successor has only its standard
    /// descriptors.
    pub fn fork_successor(dead_mount: Option<MountIdentity>) -> Result<Role, DaemonError> {
        Ok(match fork(|watch| wait_to_restart(watch, dead_mount))? {
            Ok(supervisor) => Role::Watched(supervisor),
            Err(dead_mount) => Role::Successor(dead_mount),
        })
    }

    /// Tells the guardian which mount is the daemon's. To be called right after attach.
    ///
    /// # Errors
    /// The guardian has been killed.
    pub fn watch(&mut self, identity: &MountIdentity) -> io::Result<()> {
        let mut line = serde_json::to_vec(identity)?;
        line.push(b'\n');
        self.pipe
            .write_all(&line)
            .map_err(|e| io::Error::new(e.kind(), format!("the supervisor process (pid {}) has exited: {e}", self.pid)))
    }

    /// The mount has gone. The kernel may give its numbers to the next one, and before Linux 6.8 nothing tells them apart.
    pub fn forget(&mut self) {
        // One that has been killed does nothing any more.
        let _ = self.pipe.write_all(b"null\n");
    }

    /// The guardian's process id.
    pub fn pid(&self) -> u32 {
        self.pid
    }
}

/// Forks. The child does `in_child`; unless that gives something, it ends.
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

/// The end of the pipe that tells of the daemon's life, and of its mount.
struct DaemonPipe {
    file: File,
    daemon: u32,
}

impl DaemonPipe {
    /// Waits until the daemon has ended, however that came. Gives the mount that it told of, or that this has gone, if it told of
    /// any.
    fn wait_for_last_mount(&mut self) -> Option<Option<MountIdentity>> {
        let lines = BufReader::new(self).lines().map_while(Result::ok);
        lines.filter_map(|line| serde_json::from_str(&line).ok()).last()
    }

    /// Waits until no thread of it is left, and so nobody holds its journal; at most [`EXIT_TIMEOUT_MS`].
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
            // What it has said until then counts.
            // SAFETY: as above.
            if is_ending(self.daemon) && unsafe { libc::poll(&mut pipe, 1, 0) } == 0 {
                return Ok(0);
            }
        }
        self.file.read(into)
    }
}

/// Waits for the daemon's end. Gives the mount that is to be mounted again, once it is time for that.
fn wait_to_restart(mut watch: DaemonPipe, dead_mount: Option<MountIdentity>) -> Option<MountIdentity> {
    let begun = Instant::now();
    let identity = watch.wait_for_last_mount().unwrap_or(dead_mount)?.now()?;
    if !is_on_automount(&identity) {
        // A thread of the daemon that still waits in the kernel keeps the mount from being dead, and often waits for the mount.
        abort(&identity);
        watch.wait_for_exit();
        if matches!(probe(identity.mountpoint(), PROBE_TIMEOUT), Ok(ProbeResult::Dead)) {
            std::thread::sleep(MIN_RESTART_INTERVAL.saturating_sub(begun.elapsed()));
            become_daemon();
            return Some(identity);
        }
    }
    let _ = detach(&identity, DetachMode::Force);
    None
}

/// Whether whoever looks at the directory next has it mounted again.
fn is_on_automount(identity: &MountIdentity) -> bool {
    let Ok(mounts) = read() else { return false };
    let below = identity.find(&mounts).and_then(|entry| mounts.iter().find(|below| below.id == entry.parent));
    below.is_some_and(|below| below.fstype == "autofs" && below.mountpoint == identity.mountpoint())
}

/// Takes back what a guardian is and a daemon is not.
fn become_daemon() {
    for signal in IGNORED_SIGNALS {
        // SAFETY: the default action runs no code of ours.
        unsafe { libc::signal(signal, libc::SIG_DFL) };
    }
    let _ = rustix::thread::set_name(c"kfs-mount");
}

/// Lets go of everything that belongs to the caller, and returns the pipe under its new number.
fn become_supervisor(pipe: OwnedFd) -> io::Result<File> {
    const PIPE: i32 = 3;
    rustix::process::setsid()?;
    for signal in IGNORED_SIGNALS {
        // SAFETY: ignoring a signal runs no code.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
    // SAFETY: an empty mask, and default handling for what a caller may have set for itself.
    unsafe {
        libc::signal(libc::SIGCHLD, libc::SIG_DFL);
        let mut none: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&mut none);
        libc::sigprocmask(libc::SIG_SETMASK, &none, std::ptr::null_mut());
    }
    std::env::set_current_dir("/")?;
    replace_stdio(&[0, 1, 2], None)?;
    rustix::thread::set_name(c"kfs-guardian")?;
    // SAFETY: this process has no other user of these descriptors: the stack frames that own them are never returned to, but
    // for a successor's, which has forgotten them. The new descriptor is owned by the `File` alone.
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
