//! Lets commands in a synced folder use the login of its running sync.
//!
//! Both ends must belong to the same user, whatever the socket's mode says.

use super::{Monitor, with_socket};
use kfs_client::Client;
use kfs_engines::remote::relay::{Host, serve};
use kfs_sys::control::server::{CONNECTIONS_MAX, RELAYED_MACHINE_VERSION};
use proto::NamespaceId;
use proto::mutex::lock;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// Sync echoes it with its machine version, or hangs up. Older releases send their status instead.
pub(super) const REQUEST: u8 = b'l';
/// A suspended sync delays the command's own login this long.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(super) struct SyncHost {
    home: Client,
    runtime: Handle,
    places: Arc<Semaphore>,
}

/// A connection for a relay, and the sync's machine version. `None` if the command has to log in itself.
pub fn connect(dir: &Path) -> Option<(UnixStream, u32)> {
    let (mut stream, mut answer) = (with_socket(dir, UnixStream::connect).ok().filter(is_same_user)?, [0; 5]);
    stream.set_read_timeout(Some(ANSWER_TIMEOUT)).ok()?;
    stream.write_all(&[REQUEST]).and_then(|()| stream.read_exact(&mut answer)).ok()?;
    let [echo, version @ ..] = answer;
    (echo == REQUEST).then_some((stream, u32::from_be_bytes(version)))
}

/// Call this inside the runtime, and only in a sync that keeps running. Its exit interrupts the commands.
pub fn enable(monitor: &Monitor, home: Client) {
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    lock(&monitor.live).relay = Some(SyncHost { home, runtime: Handle::current(), places });
}

pub(super) fn accept(mut stream: UnixStream, monitor: &Monitor) -> io::Result<()> {
    let Some(host) = lock(&monitor.live).relay.clone() else { return Ok(()) };
    // The user may have a newer login or address than the sync.
    if !is_same_user(&stream) || host.home.is_offline() || host.home.is_login_refused() {
        return Ok(());
    }
    let Ok(place) = Arc::clone(&host.places).try_acquire_owned() else { return Ok(()) };
    stream.write_all(&[&[REQUEST][..], &RELAYED_MACHINE_VERSION.to_be_bytes()].concat())?;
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
    fn a_command_logs_in_itself_beside_an_older_or_declining_sync() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join(crate::STATE_DIR)).unwrap();
        let listener = with_socket(dir.path(), UnixListener::bind).unwrap();
        for answer in [r#"{"state":"synced"}"#, ""] {
            std::thread::scope(|scope| {
                let command = scope.spawn(|| connect(dir.path()));
                let (mut stream, _) = listener.accept().unwrap();
                stream.read_exact(&mut [0]).unwrap();
                stream.write_all(answer.as_bytes()).unwrap();
                drop(stream);
                assert!(command.join().unwrap().is_none());
            });
        }
    }
}
