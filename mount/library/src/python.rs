//! `kfs serve-python`: the child process of the Python package in `mount/python`.
//!
//! Stdin is a socket on which Python passes one more socket for each call or open file. All share one login, and
//! have a thread only during a request. Closing such a socket cancels its work and discards its upload. The process
//! ends with stdin or its parent.

mod lists;
mod replies;
mod requests;

use crate::{Kfs, Result};
use clap::Parser;
use kfs_client::connect::Access;
use kfs_engines::error::{self as engines, ensure, message};
use kfs_sys::socket::Channel;
use replies::receive_descriptor;
use requests::Stream;
use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::process::parent_id;
use std::sync::{Arc, OnceLock, mpsc};
use std::thread;
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::Semaphore;

/// Must equal `PROTOCOL` in `_child.py`. Raise both with any change to the messages.
const PROTOCOL: u32 = 7;
/// Enough for the paths of a million files.
const MAX_REQUEST_BYTES: usize = 256 << 20;
/// A process that C code has forked from Python can keep stdin open, so the parent is checked too.
const PARENT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A request can wait for as long as Python does, so each needs a thread. The limit on descriptors bounds them.
const MAX_THREADS: usize = 1 << 20;
/// Python does not wait for the end of a closed file, so it could start thousands of threads at once.
static CLOSING: Semaphore = Semaphore::const_new(16);
/// After this, the session expires instead.
const LOGOUT_TIMEOUT: Duration = Duration::from_secs(3);

/// Serves the Python package, which starts this command itself.
#[derive(Parser)]
struct Args {
    #[arg(long)]
    protocol: u32,
    #[command(flatten)]
    access: Access,
}

/// `args` start with the command's name.
pub fn serve(args: &[OsString]) -> engines::Result<()> {
    let Args { protocol, access } = Args::parse_from(args);
    ensure!(protocol == PROTOCOL, "this program and the Python package differ in version; install one wheel");
    let (parent, control) = (parent_id(), io::stdin());
    set_socket_timeout(&control, Timeout::Recv, Some(PARENT_CHECK_INTERVAL))
        .map_err(|_| message!("stdin is not a socket; only the Python package can start this command"))?;
    // The first channel logs in, so that this thread can notice Python's exit meanwhile.
    let login = Arc::new(OnceLock::<Result<Kfs>>::new());
    let channels = std::iter::from_fn(|| {
        while parent_id() == parent {
            match receive_descriptor(&control) {
                Ok(Some(socket)) => return Some(Channel::new(socket.into()).with_limit(MAX_REQUEST_BYTES)),
                // Without a descriptor to spare, the socket closes, which Python reports.
                Ok(None) | Err(Errno::AGAIN | Errno::INTR) => {}
                Err(_) => break,
            }
        }
        None
    });
    // Python may raise its own limit later, to open thousands of files.
    let maximum = getrlimit(Resource::Nofile).maximum;
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .max_blocking_threads(MAX_THREADS)
        .enable_io()
        .build()?;
    let access = Arc::new(access);
    for channel in channels {
        let login = Arc::clone(&login);
        let access = Arc::clone(&access);
        runtime.spawn(serve_channel(channel, move |channel, stream| {
            requests::serve(login.get_or_init(|| Kfs::connect_only_handle(&access)), channel, stream)
        }));
    }
    // Dropping the runtime would wait for the running requests.
    std::mem::forget(runtime);
    let (done, logout) = mpsc::channel();
    thread::Builder::new().spawn(move || match login.get() {
        Some(Ok(kfs)) => done.send(kfs.log_out()),
        _ => Ok(()),
    })?;
    logout.recv_timeout(LOGOUT_TIMEOUT).unwrap_or(Ok(())).map_err(engines::Error::other)
}

/// Calls `answer` on a thread for each request, until it fails.
async fn serve_channel(
    mut channel: Channel,
    mut answer: impl Fn(&Channel, &mut Stream) -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    let mut stream = Stream::None;
    loop {
        // SAFETY: the borrowed descriptor stays open and the same while it is registered.
        let watched = unsafe { AsyncFd::register_with_interest(channel.as_fd(), Interest::READABLE) }?;
        let is_closed = watched.readable().await?.ready().is_read_closed();
        drop(watched);
        let _turn = if is_closed { CLOSING.acquire().await.ok() } else { None };
        // After a failure, that thread drops the stream, which waits for its upload.
        let work = move || answer(&channel, &mut stream).map(|()| (channel, stream, answer));
        (channel, stream, answer) = tokio::task::spawn_blocking(work).await??;
    }
}
