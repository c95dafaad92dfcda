//! The sockets on which mounts, syncs and helpers lend a login.
//!
//! Their names start with the login's key, so a command finds only those that match its own configuration.

use super::{Connecting, RunDir, lock_within, run_dirs, sockets};
use crate::socket::Channel;
use std::fs::File;
use std::io;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

const SUFFIX: &str = "login";
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Excludes the other processes that create login sockets, until it is dropped.
pub struct Turn {
    dir: PathBuf,
    _lock: File,
}

impl Turn {
    pub fn take() -> io::Result<Turn> {
        let dir = RunDir::mine().map_err(io::Error::other)?.path;
        let lock = File::create(dir.join("logins.lock"))?;
        lock_within(&lock, LOCK_TIMEOUT)?;
        Ok(Turn { dir, _lock: lock })
    }

    /// Creates a socket for `key`, and removes those of dead processes.
    pub fn bind(&self, key: &str) -> io::Result<(UnixListener, PathBuf)> {
        super::server::remove_dead(&self.dir, SUFFIX);
        let path = self.dir.join(format!("{key}-{:.8}.{SUFFIX}", proto::SessionId::random().to_string()));
        Ok((super::server::bind_private(&path)?, path))
    }
}

/// Connects to each of this user's processes that lends the login with this key.
pub fn connect_all(key: &str) -> impl Iterator<Item = Channel> {
    let uid = rustix::process::geteuid().as_raw();
    run_dirs(uid).flat_map(move |dir| sockets(&dir, key, SUFFIX)).filter_map(|path| connect(&path))
}

/// `None` also if the process is suspended, as by Ctrl-Z.
pub fn connect(path: &Path) -> Option<Channel> {
    let Connecting { stream, pid, .. } = Connecting::connect(path, rustix::process::geteuid().as_raw()).ok()?;
    let is_suspended =
        pid.is_some_and(|pid| crate::process::stat(pid.as_raw_pid() as u32).is_ok_and(|stat| stat.state == 'T'));
    (!is_suspended).then(|| Channel::new(stream))
}
