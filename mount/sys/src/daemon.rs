//! Going into the background, with the caller waiting until the mount is usable.
//!
//! * [`daemonize`] forks before any thread exists (it refuses otherwise). The parent waits for one
//!   line through a pipe: ready, or an exit code and a message. Ready means ready: nothing else
//!   ends the parent with success, and a daemon that dies without a word is reported as such.
//! * The daemon stays in the caller's process group until it reports ready: automount and systemd
//!   know by that who may touch a directory while it is being mounted; everybody else waits there,
//!   and so would the daemon. Then it leaves the terminal's session and lets go of the caller's
//!   output, so that `$(kfs-mount ...)` returns.
//! * It holds nothing else of the caller's: a lock of a script would stay held as long as the mount.
//! * If the caller goes away before that, the daemon learns it ([`Readiness::ready`] fails) and
//!   must undo what it did. Ctrl-C on the caller reaches the daemon as SIGTERM, a second one as
//!   SIGKILL.
//! * There is no bound of its own on the wait: the daemon's steps are bounded by `timeout=`.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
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

/// What the caller is to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The exit code: 0 if the mount is usable.
    pub code: u8,
    /// What to print on stderr, if anything; one line.
    pub message: Option<String>,
}

/// The caller's end.
#[derive(Debug)]
pub struct Waiting {
    pipe: File,
    daemon: libc::pid_t,
}

/// The daemon's end. Dropped without a report, the caller hears that the daemon failed.
#[derive(Debug)]
pub struct Readiness {
    pipe: Option<File>,
}

/// Why there is no second process.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    #[error("cannot fork after {0} threads have started; this is a bug in kfs")]
    Threads(usize),
    #[error("cannot start a process in the background: {0}; free some memory or processes, or use -f")]
    Fork(io::Error),
    #[error("the calling process exited before the mount was usable")]
    CallerGone,
}

// Not by `#[from]`, which would make it a source, too, and have it said twice.
impl From<io::Error> for DaemonError {
    fn from(why: io::Error) -> DaemonError {
        DaemonError::Fork(why)
    }
}

/// Splits this process in two. Call it before any thread exists, and with no file open: the daemon
/// has only its standard descriptors.
pub fn daemonize() -> Result<Side, DaemonError> {
    single_threaded()?;
    let (read_end, write_end) = pipe()?;
    // The caller's stdio buffers must not be written twice.
    let _ = io::stdout().flush();
    // Until the caller knows whom to pass a signal on to, one waits.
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

impl Waiting {
    /// The daemon's process id.
    pub fn daemon_pid(&self) -> u32 {
        self.daemon.unsigned_abs()
    }

    /// Waits for the daemon's report, or its end.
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
    /// For staying in the foreground (`-f`): nobody waits, nothing is let go.
    pub fn foreground() -> Self {
        Self { pipe: None }
    }

    /// For a guardian that has become the daemon, whose descriptors are closed already: nobody waits any more, and what it says
    /// goes to `log`.
    pub fn of_successor(self, log: Option<File>) -> Self {
        std::mem::forget(self);
        // Without a log it goes nowhere, as before.
        let _ = replace_stdio(&[2], log.as_ref().map(AsFd::as_fd));
        Self::foreground()
    }

    /// Reports that the mount is usable, after letting go of the caller's input and output; what
    /// is written to stderr goes to `log` from then on, if given.
    ///
    /// # Errors
    /// [`DaemonError::CallerGone`]: nobody waits any more; the mount must be undone.
    pub fn ready(mut self, log: Option<BorrowedFd<'_>>) -> Result<(), DaemonError> {
        let Some(mut pipe) = self.pipe.take() else { return Ok(()) };
        let _ = io::stdout().flush();
        // Away from the terminal: its signals and its hang-up are not for the daemon.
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
            None => proto::errln!("{message}"),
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

/// Closes everything but the standard descriptors and `kept`: what the caller had open is not ours to hold.
pub(super) fn close_all_but(kept: BorrowedFd<'_>) -> io::Result<()> {
    let open =
        std::fs::read_dir("/proc/self/fd")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    // Collected first: the directory that is being read has a descriptor, too.
    let open: Vec<i32> = open.filter(|number| *number > 2 && *number != kept.as_raw_fd()).collect();
    for number in open {
        // SAFETY: a process that has just been forked from one that has no file open of its own: nobody
        // here uses what it has inherited.
        unsafe { libc::close(number) };
    }
    Ok(())
}

/// Signals that end a program wait until this is dropped.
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
        // SAFETY: as above.
        unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &self.before, std::ptr::null_mut()) };
    }
}

const FORWARDED_SIGNALS: [i32; 3] = [libc::SIGINT, libc::SIGTERM, libc::SIGHUP];

static FORWARD_TO: AtomicI32 = AtomicI32::new(0);
static FORWARDED: AtomicU32 = AtomicU32::new(0);

extern "C" fn forward(_signal: libc::c_int) {
    let again = FORWARDED.fetch_add(1, Ordering::Relaxed) > 0;
    // SAFETY: kill is async-signal-safe; the number is our own child's, not yet waited for.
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
    let mut status = 0;
    loop {
        // SAFETY: our own child, not yet waited for. Its end of the pipe has closed, so it has
        // ended or is about to.
        match unsafe { libc::waitpid(child, &mut status, 0) } {
            -1 if io::Error::last_os_error().kind() == io::ErrorKind::Interrupted => {}
            -1 => return "exited without an error message".to_owned(),
            _ => break,
        }
    }
    let status = ExitStatus::from_raw(status);
    match status.signal() {
        Some(signal) => format!("was killed by signal {signal} before the mount was usable"),
        None => format!("exited with code {} before the mount was usable", status.code().unwrap_or(1)),
    }
}
