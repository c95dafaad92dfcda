//! Implements `umount.fuse.kfs`: drain, unmount, and wait for the daemon to exit.
//!
//! * The kernel's unmount does not wait for a FUSE daemon, and would return with changes still in flight. So the daemon
//!   sends them first, while it is still mounted.
//! * `umount_timeout=` bounds all steps together. After that the filesystem is unmounted anyway. Unsent changes stay in
//!   the journal and are reported.
//! * `-l` and `-f` do not wait. They report the unsent changes, which the daemon sends in the background.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::control::{Connection, ControlError, Pending, connect_for};
use super::detach::{DetachError, DetachMode, Detached, detach};
use super::helper::{CommandLine, RemountError, UsageError, check_type, enter_namespace};
use super::mountinfo::{MountEntry, MountIdentity, read, resolve};
use super::options::UMOUNT_TIMEOUT_DEFAULT;
use super::users_of::{User, users_of};

/// The limit on processes that an error lists.
const USERS_NAMED_MAX: usize = 5;
/// After `-l` or `-f`, changes that are still unsent after this long are reported.
const LAZY_DRAIN_WAIT: Duration = Duration::from_millis(500);
/// A daemon with nothing to send or serve exits within this time. Its logout takes up to 2 s.
const EXIT_WAIT: Duration = Duration::from_secs(3);

/// The parsed arguments from umount(8).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UmountCall {
    /// The directory, or the source of the mount.
    pub what: PathBuf,
    /// `-f`: detach at once, and abort waiting requests.
    pub force: bool,
    /// `-l`: detach at once.
    pub lazy: bool,
    /// `-v`: print each step.
    pub verbose: bool,
    /// `-r`: make a busy mount read-only instead.
    pub read_only_instead: bool,
    /// `-N`: the mount namespace to work in.
    pub namespace: Option<PathBuf>,
}

pub const USAGE: &str = "umount.fuse.kfs DIR|SOURCE [-flnrv] [-N NAMESPACE] [-t TYPE]";

/// Parses the arguments of `umount.fuse.kfs`.
pub fn parse(arguments: &[OsString]) -> Result<UmountCall, UsageError> {
    let line = CommandLine::parse(arguments, "flnrv", "Nt", USAGE)?;
    let [what] = line.words.as_slice() else {
        return Err(UsageError::Count(line.words.len(), "DIR", USAGE));
    };
    let mut call = UmountCall { what: what.into(), ..UmountCall::default() };
    for (flag, value) in line.values {
        match flag {
            b'N' => call.namespace = Some(value.into()),
            _ => check_type(&value)?,
        }
    }
    call.force = line.flags.contains(&b'f');
    call.lazy = line.flags.contains(&b'l');
    call.verbose = line.flags.contains(&b'v');
    call.read_only_instead = line.flags.contains(&b'r');
    Ok(call)
}

/// A progress report of an unmount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// The daemon's unsent changes, and the longest wait for them.
    Draining(Pending, Duration),
    /// Why the drain failed or is incomplete. The unmount continues anyway.
    NotDrained(String),
    /// The unmount has finished.
    Unmounted,
    /// Unmounted, but the daemon did not exit in time and continues in the background.
    StillDraining { pid: u32 },
    /// Unmounted with all changes sent, but the daemon still serves another mount.
    MountedElsewhere { pid: u32 },
    /// Unmounted without waiting for these unsent changes.
    LeftBehind { pid: u32, left: Pending },
    /// The mount was busy and is now read-only (`-r`).
    MadeReadOnly,
}

impl std::fmt::Display for Step {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Draining(left, within) => {
                let seconds = within.as_secs();
                write!(f, "sending {left}; waiting at most {seconds} s (umount -l does not wait)")
            }
            Self::NotDrained(why) => {
                write!(
                    f,
                    "not everything was sent: {why}; the next mount sends the changes in the journal, and \
                     changes that no journal holds are lost when the mount's process ends"
                )
            }
            Self::Unmounted => write!(f, "unmounted"),
            Self::StillDraining { pid } => {
                write!(f, "unmounted; pid {pid} continues sending in the background; see `kfs status`")
            }
            Self::MountedElsewhere { pid } => {
                write!(
                    f,
                    "unmounted, and all changes are sent; pid {pid} keeps running while a bind mount or a container \
                     uses it"
                )
            }
            Self::LeftBehind { pid, left } => {
                write!(f, "unmounted; pid {pid} continues sending {left} in the background; see `kfs status`")
            }
            Self::MadeReadOnly => write!(f, "the mount is busy, so it was made read-only"),
        }
    }
}

/// Why unmounting failed; exit with [`super::helper::FAILED`].
#[derive(Debug, thiserror::Error)]
pub enum UmountError {
    #[error("{} is not mounted", .0.display())]
    NotMounted(PathBuf),
    #[error("{} is a {fstype} mount, not a kfs mount; unmount it: umount -i {}", .dir.display(), .dir.display())]
    NotKfs { dir: PathBuf, fstype: String },
    #[error("{} is in use: {users}; stop those processes, or detach it: umount -l {}", .dir.display(), .dir.display())]
    Busy { dir: PathBuf, users: String },
    #[error(transparent)]
    Detach(DetachError),
    #[error(transparent)]
    Remount(#[from] RemountError),
    #[error("cannot find out what is mounted at {}: {why}", .what.display())]
    Mounts { what: PathBuf, why: io::Error },
}

/// Unmounts, and passes every [`Step`] to `report`.
pub fn umount(call: &UmountCall, mut report: impl FnMut(&Step)) -> Result<(), UmountError> {
    if let Some(namespace) = &call.namespace {
        enter_namespace(namespace)?;
    }
    let entry = find(&call.what)?;
    let mounts = |why: io::Error| UmountError::Mounts { what: call.what.clone(), why };
    let identity = MountIdentity::of(&entry).map_err(mounts)?;
    if call.force || call.lazy {
        detach(&identity, if call.force { DetachMode::Force } else { DetachMode::Lazy })
            .map_err(UmountError::Detach)?;
        report(&unsent_after_detach(&entry.mountpoint, &identity).unwrap_or(Step::Unmounted));
        return Ok(());
    }

    let begin = Instant::now();
    let (connection, timeout) = drain(&entry, &identity, &mut report);
    match detach(&identity, DetachMode::Idle) {
        Ok(Detached::Done | Detached::WasGone) => {}
        Err(DetachError::Busy(dir)) if call.read_only_instead => {
            let options = super::options::MountOptions { read_only: Some(true), ..Default::default() };
            super::helper::remount(&dir, &options)?;
            report(&Step::MadeReadOnly);
            return Ok(());
        }
        Err(DetachError::Busy(dir)) => return Err(UmountError::Busy { dir, users: named(&users_of(&identity)) }),
        Err(e) => return Err(UmountError::Detach(e)),
    }
    report(&connection.map_or(Step::Unmounted, |daemon| await_end(daemon, begin, timeout)));
    Ok(())
}

/// Waits for the daemon to exit after the unmount, unless it has sent everything and serves another mount.
fn await_end(mut daemon: Connection, begin: Instant, timeout: Duration) -> Step {
    let pid = daemon.hello().pid;
    let left = || timeout.saturating_sub(begin.elapsed());
    // A daemon whose time is up still needs a moment to exit.
    if daemon.wait_for_end(timeout.min(EXIT_WAIT)) {
        return Step::Unmounted;
    }
    let has_sent = !left().is_zero() && daemon.drain(left(), |_| ()).is_ok_and(|left| left == Pending::default());
    match daemon.wait_for_end(if has_sent { left().min(EXIT_WAIT) } else { left() }) {
        true => Step::Unmounted,
        false if has_sent => Step::MountedElsewhere { pid },
        false => Step::StillDraining { pid },
    }
}

/// Reports the changes that a detached mount's daemon has not sent after a short wait.
fn unsent_after_detach(dir: &Path, identity: &MountIdentity) -> Option<Step> {
    let mut daemon = connect_for(dir).ok().filter(|daemon| daemon.hello().mount.is_same(identity))?;
    let left = daemon.drain(LAZY_DRAIN_WAIT, |_| ()).ok().filter(|left| *left != Pending::default())?;
    Some(Step::LeftBehind { pid: daemon.hello().pid, left })
}

fn find(what: &Path) -> Result<MountEntry, UmountError> {
    let failed = |why: io::Error| UmountError::Mounts { what: what.to_owned(), why };
    let mounts = read().map_err(failed)?;
    // umount(8) also accepts a source, which means its latest mount.
    let by_source = || mounts.iter().rev().find(|m| m.is_kfs() && m.source == what.as_os_str()).cloned();
    let found = match resolve(what, &mounts) {
        Ok((dir, None)) => by_source().ok_or(UmountError::NotMounted(dir)),
        Ok((_, Some(entry))) => Ok(entry),
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            by_source().ok_or_else(|| UmountError::NotMounted(what.to_owned()))
        }
        Err(e) => Err(failed(e)),
    }?;
    match found.is_kfs() {
        true => Ok(found),
        false => Err(UmountError::NotKfs { dir: found.mountpoint, fstype: found.fstype }),
    }
}

/// Drains as far as possible. Returns the daemon to wait for, and the time limit of the whole unmount.
fn drain(
    entry: &MountEntry,
    identity: &MountIdentity,
    report: &mut impl FnMut(&Step),
) -> (Option<Connection>, Duration) {
    let mut connection = match connect_for(&entry.mountpoint) {
        Ok(connection) if connection.hello().mount.is_same(identity) => connection,
        Ok(connection) if connection.hello().serves(entry) && is_last(entry) => connection,
        // The daemon is dead, continues for other mounts, or does not admit this user.
        Ok(_) | Err(ControlError::NoDaemon(_) | ControlError::Mute(_)) => return (None, UMOUNT_TIMEOUT_DEFAULT),
        Err(e) => {
            report(&Step::NotDrained(e.to_string()));
            return (None, UMOUNT_TIMEOUT_DEFAULT);
        }
    };
    let requested = Duration::from_millis(connection.hello().umount_timeout_ms);
    // Another user's daemon does not decide for how long a shutdown waits.
    let is_own = entry.user_id() == Some(rustix::process::geteuid().as_raw());
    let timeout = if is_own { requested } else { requested.min(UMOUNT_TIMEOUT_DEFAULT) };
    let mut reported = Pending::default();
    let mut progress = |pending| {
        if std::mem::replace(&mut reported, pending) != pending {
            report(&Step::Draining(pending, timeout));
        }
    };
    match connection.drain(timeout, &mut progress) {
        Ok(left) if left == Pending::default() => {}
        Ok(left) => report(&Step::NotDrained(format!("{left} are left"))),
        Err(e) => report(&Step::NotDrained(e.to_string())),
    }
    (Some(connection), timeout)
}

/// Whether `entry` is the only mount of its filesystem in this mount namespace.
fn is_last(entry: &MountEntry) -> bool {
    let is_same_filesystem = |other: &MountEntry| other.device == entry.device && other.id != entry.id;
    read().is_ok_and(|all| !all.iter().any(is_same_filesystem))
}

/// Lists the processes that use a mount, for an error message.
pub fn named(users: &[User]) -> String {
    if users.is_empty() {
        return "by a process that cannot be seen from here".to_owned();
    }
    let mut names: Vec<String> = users.iter().take(USERS_NAMED_MAX).map(User::to_string).collect();
    if users.len() > USERS_NAMED_MAX {
        names.push(format!("and {} more", users.len() - USERS_NAMED_MAX));
    }
    names.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn umount_8_s_command_lines_parse() {
        let words = |line: &str| line.split_ascii_whitespace().map(OsString::from).collect::<Vec<_>>();
        let call = parse(&words("/mnt -flv -n -r -t fuse.kfs")).expect("parses");
        assert!(call.force && call.lazy && call.verbose && call.read_only_instead);
        assert_eq!(call.what, Path::new("/mnt"));
        for bad in ["", "a b", "a -x", "a -t nfs", "a -N"] {
            parse(&words(bad)).expect_err(bad);
        }
    }
}
