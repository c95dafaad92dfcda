//! Moves a mount into the background, while the calling process waits until it is usable.
//!
//! * [`daemonize`] forks, and fails if a second thread exists. The parent waits for one line from a pipe: ready, or an
//!   exit code and a message. Only "ready" makes it succeed, and it reports a daemon that dies silently.
//! * The daemon stays in the caller's process group until it is ready. automount and systemd let only that group access
//!   the directory during mounting, and would otherwise block the daemon. It then leaves the terminal's session and
//!   closes the caller's output, so that `$(kfs-mount ...)` returns.
//! * The daemon closes all other inherited descriptors, or it would hold a script's lock for the life of the mount.
//! * If the caller exits early, [`Readiness::ready`] fails and the daemon must unmount. Ctrl-C on the caller reaches
//!   the daemon as SIGTERM, and a second one as SIGKILL.
//! * The caller has no timeout, because `timeout=` bounds the daemon's steps.

use rustix::io::retry_on_intr;
use rustix::process::{Pid, WaitOptions, waitpid};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicI32, AtomicU32, Ordering};

use super::signals::is_ignored;

/// The longest message that passes from daemon to caller, in bytes.
const MESSAGE_BYTES_MAX: u64 = 16 << 10;

/// Which of the two processes this is.
#[derive(Debug)]
pub enum Side {
    /// The caller's process: wait, print, exit.
    Caller(Waiting),
    /// The daemon: start up, then report.
    Daemon(Readiness),
}

/// How the calling process must exit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The exit code: 0 if the mount is usable.
    pub code: u8,
    /// One line to print on stderr.
    pub message: Option<String>,
}

/// The caller's end of the readiness pipe.
#[derive(Debug)]
pub struct Waiting {
    pipe: File,
    daemon: libc::pid_t,
}

/// The daemon's end of the readiness pipe. Dropping it without a report tells the caller that the daemon failed.
#[derive(Debug)]
pub struct Readiness {
    pipe: Option<File>,
}

/// Why the background process could not start.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    #[error("cannot fork after {0} threads have started; this is a bug in kfs")]
    Threads(usize),
    #[error("cannot start a process in the background: {0}; free some memory or processes, or use -f")]
    Fork(io::Error),
    #[error("the calling process exited before the mount was usable")]
    CallerGone,
}

// `#[from]` would also make the error a source, which would print it twice.
impl From<io::Error> for DaemonError {
    fn from(why: io::Error) -> DaemonError {
        DaemonError::Fork(why)
    }
}

/// Forks the daemon. Call it before any thread exists and with no file open, because the daemon keeps only its standard
/// descriptors.
pub fn daemonize() -> Result<Side, DaemonError> {
    single_threaded()?;
    let (read_end, write_end) = pipe()?;
    // The caller's stdio buffers must not be written twice.
    let _ = io::stdout().flush();
    // Block signals until the caller knows the pid to forward them to.
    let blocked = BlockedSignals::new();
    // SAFETY: there is one thread only, so the child may do everything that the parent could.
    match unsafe { libc::fork() } {
        -1 => Err(io::Error::last_os_error().into()),
        0 => {
            drop((read_end, blocked));
            close_all_but(write_end.as_fd())?;
            std::env::set_current_dir("/")?;
            replace_stdio(&[0], None)?;
            Ok(Side::Daemon(Readiness { pipe: Some(write_end.into()) }))
        }
        daemon => {
            forward_signals_to(daemon);
            drop((write_end, blocked));
            Ok(Side::Caller(Waiting { pipe: read_end.into(), daemon }))
        }
    }
}

/// Continues in a background process that holds no terminal, directory or descriptor of the caller, which exits.
/// Returns what standard input was. Call it before any thread exists and with no file open.
pub fn detach() -> Result<OwnedFd, DaemonError> {
    single_threaded()?;
    // SAFETY: there is one thread only, so the child may do everything that the parent could.
    match unsafe { libc::fork() } {
        -1 => return Err(io::Error::last_os_error().into()),
        0 => {}
        _ => std::process::exit(0),
    }
    rustix::process::setsid().map_err(io::Error::from)?;
    let input = io::stdin().as_fd().try_clone_to_owned()?;
    close_all_but(input.as_fd())?;
    replace_stdio(&[0, 1, 2], None)?;
    std::env::set_current_dir("/")?;
    // Python's child process blocks the signals that end a job.
    nix::sys::signal::SigSet::empty().thread_set_mask().map_err(io::Error::from)?;
    Ok(input)
}

impl Waiting {
    /// Waits until the daemon reports or exits.
    pub fn wait(self) -> Outcome {
        let mut text = String::new();
        let read = self.pipe.take(MESSAGE_BYTES_MAX).read_to_string(&mut text);
        match (read, text.split_once(' ')) {
            (Ok(_), Some(("ready", _))) => Outcome { code: 0, message: None },
            (Ok(_), Some(("failed", rest))) => {
                let (code, message) = rest.split_once(' ').unwrap_or(("1", rest));
                let code = code.parse().ok().filter(|code| *code != 0).unwrap_or(1);
                Outcome { code, message: Some(message.trim_end().to_owned()) }
            }
            _ => Outcome {
                code: 1,
                message: Some(format!("nothing was mounted: the daemon {}", describe_exit(self.daemon))),
            },
        }
    }
}

impl Readiness {
    /// For a mount in the foreground (`-f`), which has no waiting caller and keeps its standard descriptors.
    pub fn foreground() -> Self {
        Self { pipe: None }
    }

    /// For a supervisor that has become the daemon. Its pipe is already closed, no caller waits, and stderr goes to
    /// `log`.
    pub fn of_successor(self, log: Option<File>) -> Self {
        std::mem::forget(self);
        // Without a log, stderr stays on /dev/null.
        let _ = replace_stdio(&[2], log.as_ref().map(AsFd::as_fd));
        Self::foreground()
    }

    /// Closes the caller's input and output, redirects stderr to `log` if given, and reports that the mount is usable.
    ///
    /// # Errors
    /// After [`DaemonError::CallerGone`], the daemon must unmount.
    pub fn ready(mut self, log: Option<BorrowedFd<'_>>) -> Result<(), DaemonError> {
        let Some(mut pipe) = self.pipe.take() else { return Ok(()) };
        let _ = io::stdout().flush();
        // Leave the terminal's session, so that its signals and hang-up do not reach the daemon.
        rustix::process::setsid().map_err(io::Error::from)?;
        replace_stdio(&[0, 1], None)?;
        replace_stdio(&[2], log)?;
        pipe.write_all(b"ready \n").map_err(|_| DaemonError::CallerGone)
    }

    /// Reports that there will be no mount. `code` is the caller's exit code, at least 1. In the
    /// foreground the message goes to stderr.
    pub fn failed(mut self, code: u8, message: &str) {
        let message = message.replace('\n', " ");
        match self.pipe.take() {
            // If the caller has gone there is nobody to tell.
            Some(mut pipe) => drop(pipe.write_all(format!("failed {} {message}\n", code.max(1)).as_bytes())),
            None => kfs_base::errln!("{message}"),
        }
    }
}

/// Fails if more than one thread runs: a fork would copy locks held by threads that it does not copy.
pub(super) fn single_threaded() -> Result<(), DaemonError> {
    match std::fs::read_dir("/proc/self/task")?.count() {
        1 => Ok(()),
        threads => Err(DaemonError::Threads(threads)),
    }
}

pub(super) fn pipe() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC)?)
}

/// Puts `new` (or /dev/null) in place of these standard descriptors.
pub(super) fn replace_stdio(which: &[i32], new: Option<BorrowedFd<'_>>) -> io::Result<()> {
    let null = File::options().read(true).write(true).open("/dev/null")?;
    let new = new.unwrap_or(null.as_fd());
    for number in which {
        match number {
            0 => rustix::stdio::dup2_stdin(new)?,
            1 => rustix::stdio::dup2_stdout(new)?,
            _ => rustix::stdio::dup2_stderr(new)?,
        }
    }
    Ok(())
}

/// Closes all inherited descriptors except the standard ones and `kept`.
pub(super) fn close_all_but(kept: BorrowedFd<'_>) -> io::Result<()> {
    let open =
        std::fs::read_dir("/proc/self/fd")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    // Collected first: the directory that is being read has a descriptor, too.
    let open: Vec<i32> = open.filter(|number| *number > 2 && *number != kept.as_raw_fd()).collect();
    for number in open {
        // SAFETY: this process was just forked from one that had opened no file, so nothing uses these descriptors.
        unsafe { libc::close(number) };
    }
    Ok(())
}

/// Blocks the termination signals until it is dropped.
struct BlockedSignals {
    before: libc::sigset_t,
}

impl BlockedSignals {
    fn new() -> BlockedSignals {
        // SAFETY: both sets are ours, and are filled in before they are read.
        unsafe {
            let (mut blocked, mut before) = (std::mem::zeroed(), std::mem::zeroed());
            libc::sigemptyset(&mut blocked);
            for signal in FORWARDED_SIGNALS {
                libc::sigaddset(&mut blocked, signal);
            }
            libc::pthread_sigmask(libc::SIG_BLOCK, &blocked, &mut before);
            BlockedSignals { before }
        }
    }
}

impl Drop for BlockedSignals {
    fn drop(&mut self) {
        // SAFETY: `before` is the valid signal set that `pthread_sigmask` returned.
        unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &self.before, std::ptr::null_mut()) };
    }
}

const FORWARDED_SIGNALS: [i32; 3] = [libc::SIGINT, libc::SIGTERM, libc::SIGHUP];

static FORWARD_TO: AtomicI32 = AtomicI32::new(0);
static FORWARDED: AtomicU32 = AtomicU32::new(0);

extern "C" fn forward(_signal: libc::c_int) {
    let again = FORWARDED.fetch_add(1, Ordering::Relaxed) > 0;
    // SAFETY: kill is async-signal-safe, and the pid is that of a child that has not been reaped.
    unsafe { libc::kill(FORWARD_TO.load(Ordering::Relaxed), if again { libc::SIGKILL } else { libc::SIGTERM }) };
}

fn forward_signals_to(daemon: libc::pid_t) {
    FORWARD_TO.store(daemon, Ordering::Relaxed);
    for signal in FORWARDED_SIGNALS {
        if signal == libc::SIGHUP && is_ignored(signal) {
            continue;
        }
        // SAFETY: the handler only uses atomics and kill.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            action.sa_sigaction = forward as extern "C" fn(libc::c_int) as usize;
            action.sa_flags = libc::SA_RESTART;
            libc::sigaction(signal, &action, std::ptr::null_mut());
        }
    }
}

fn describe_exit(child: libc::pid_t) -> String {
    // The child's end of the pipe has closed, so it has exited or is about to.
    let Ok(Some((_, status))) = retry_on_intr(|| waitpid(Pid::from_raw(child), WaitOptions::empty())) else {
        return "exited without an error message".to_owned();
    };
    match status.terminating_signal() {
        Some(signal) => format!("was killed by signal {signal} before the mount was usable"),
        None => format!("exited with code {} before the mount was usable", status.exit_status().unwrap_or(1)),
    }
}
