//! Lets commands in a synced folder use the login of its running sync.
//!
//! Both ends must belong to the same user, whatever the socket's mode says.

use super::{Monitor, with_socket};
use kfs_base::mutex::lock;
use kfs_client::Client;
use kfs_engines::remote::relay::{Host, serve};
use kfs_sys::control::RELEASE;
use kfs_sys::control::server::CONNECTIONS_MAX;
use proto::NamespaceId;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// Sync replies with its [`RELEASE`], or hangs up.
pub(super) const REQUEST: u8 = b'l';
/// A suspended sync delays the command's own login this long.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(super) struct SyncHost {
    home: Client,
    runtime: Handle,
    places: Arc<Semaphore>,
}

/// A connection for a relay. `None` if the command has to log in itself, as beside a sync of another release.
pub fn connect(dir: &Path) -> Option<UnixStream> {
    let (mut stream, mut answer) = (with_socket(dir, UnixStream::connect).ok().filter(is_same_user)?, [0; 64]);
    stream.set_read_timeout(Some(ANSWER_TIMEOUT)).ok()?;
    let len = stream.write_all(&[REQUEST]).and_then(|()| stream.read(&mut answer)).ok()?;
    (answer[..len] == *RELEASE.as_bytes()).then_some(stream)
}

/// Call this inside the runtime, and only in a sync that keeps running. Its exit interrupts the commands.
pub fn enable(monitor: &Monitor, home: Client) {
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    lock(&monitor.live).relay = Some(SyncHost { home, runtime: Handle::current(), places });
}

pub(super) fn accept(mut stream: UnixStream, monitor: &Monitor) -> io::Result<()> {
    let Some(host) = lock(&monitor.live).relay.clone() else { return Ok(()) };
    // The user may have a newer login or address than the sync.
    if !is_same_user(&stream) || host.home.health().is_offline() || host.home.health().is_login_refused() {
        return Ok(());
    }
    let Ok(place) = Arc::clone(&host.places).try_acquire_owned() else { return Ok(()) };
    stream.write_all(RELEASE.as_bytes())?;
    stream.set_nonblocking(true)?;
    host.runtime.clone().spawn(async move {
        if let Ok(stream) = tokio::net::UnixStream::from_std(stream) {
            serve(host, stream).await;
        }
        drop(place);
    });
    Ok(())
}

impl Host for SyncHost {
    fn home(&self) -> &Client {
        &self.home
    }

    fn session(&self, namespace: NamespaceId) -> Option<Client> {
        (namespace == self.home.namespace()).then(|| self.home.clone())
    }
}

fn is_same_user(stream: &UnixStream) -> bool {
    rustix::net::sockopt::socket_peercred(stream).is_ok_and(|peer| peer.uid == rustix::process::geteuid())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixListener;

    #[test]
    fn a_command_logs_in_itself_unless_a_sync_of_its_release_accepts() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join(crate::STATE_DIR)).unwrap();
        let listener = with_socket(dir.path(), UnixListener::bind).unwrap();
        for answer in [RELEASE, "0.0.9", "l\0\0\0\x07", ""] {
            std::thread::scope(|scope| {
                let command = scope.spawn(|| connect(dir.path()));
                let (mut stream, _) = listener.accept().unwrap();
                stream.read_exact(&mut [0]).unwrap();
                stream.write_all(answer.as_bytes()).unwrap();
                drop(stream);
                assert_eq!(command.join().unwrap().is_some(), answer == RELEASE);
            });
        }
    }
}
