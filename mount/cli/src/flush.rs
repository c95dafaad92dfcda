//! `kfs flush`: waits until all changes of a mount or synced folder are durable.

use crate::location::Origin;
use kfs_base::escape::shown;
use kfs_engines::error::{Context, Kind, Result, ensure, message};
use kfs_sys::control::{self, Connection, Hello};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Caps `--timeout`, so that the deadline cannot overflow.
const MAX_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

#[derive(clap::Args)]
pub(super) struct FlushArgs {
    /// Exit with 1 after this long, such as 30s or 1h.
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = kfs_config::parse_duration)]
    timeout: Duration,
    /// A mount or a synced folder, or a path in one. A folder whose sync is not running is synced once.
    #[arg(default_value = ".")]
    dir: PathBuf,
}

enum Target {
    Mount(Box<Connection>),
    Folder(PathBuf),
}

pub(super) fn run(args: &FlushArgs) -> Result<()> {
    flush(args.dir.clone(), args.timeout.min(MAX_TIMEOUT)).with_context(|| format!("cannot flush {}", shown(&args.dir)))
}

fn flush(dir: PathBuf, timeout: Duration) -> Result<()> {
    let (deadline, (sender, found)) = (Instant::now() + timeout, mpsc::channel());
    // Search on another thread, because resolving a path inside a mount can block on the server.
    let finder = std::thread::Builder::new().spawn(move || drop(sender.send(find(&dir, timeout))))?;
    let target = found.recv_timeout(timeout).ok().context("timed out while looking for its mount; see `kfs status`")?;
    // Join the thread, because loading a configuration may set environment variables, which needs a single thread.
    let _ = finder.join();
    match target? {
        Target::Mount(mut mount) => {
            // Reconnect after a wait, because the mount closes idle connections.
            let hello = mount.hello().clone();
            if flush_replaced(&hello, deadline)? | wait_for_predecessors(&hello, deadline)? {
                *mount = control::connect_for(hello.mount.mountpoint())?;
            }
            mount.flush(deadline.saturating_duration_since(Instant::now()))??;
        }
        Target::Folder(dir) => super::sync::flush(dir, deadline)?,
    }
    Ok(())
}

/// Flushes the earlier mounts of this directory that still serve open files. Returns whether there were any.
fn flush_replaced(mount: &Hello, deadline: Instant) -> Result<bool> {
    let pids = Vec::from_iter(control::connect_replaced(mount).iter().map(|earlier| earlier.hello().pid));
    // A mount closes idle connections, so each flush gets a new one.
    let connect = |pid: &u32| control::connect_replaced(mount).into_iter().find(|it| it.hello().pid == *pid);
    for mut earlier in pids.iter().filter_map(connect) {
        match earlier.flush(deadline.saturating_duration_since(Instant::now())) {
            Ok(Ok(())) => {}
            // Its last file was closed meanwhile.
            Err(_) if earlier.wait_for_end(control::ANSWER_TIMEOUT) => {}
            failed => failed?.map_err(|why| message!("in the earlier mount (pid {}): {why}", earlier.hello().pid))?,
        }
    }
    Ok(!pids.is_empty())
}

/// Waits for earlier mounts of this directory to exit, because each keeps its journal until it has sent it or given up.
/// Returns whether there were any.
fn wait_for_predecessors(mount: &Hello, deadline: Instant) -> Result<bool> {
    let is_earlier = |other: &Hello| other.mountpoint == mount.mountpoint && other.pid != mount.pid && !other.is_served;
    let mut all = control::connect_at(mount.mount.mountpoint());
    all.retain(|other| is_earlier(other.hello()));
    for earlier in &all {
        ensure!(
            earlier.wait_for_end(deadline.saturating_duration_since(Instant::now())),
            "timed out while an earlier mount of this directory is still sending; raise --timeout"
        );
    }
    Ok(!all.is_empty())
}

fn find(dir: &Path, timeout: Duration) -> Result<Target> {
    // Retry after a timeout, because the mount's `timeout=` may be shorter than `--timeout`.
    let origin = loop {
        match Origin::containing(dir) {
            Err(error) if error.kind() == Kind::Local(io::ErrorKind::TimedOut) => {}
            origin => break origin?,
        }
    };
    let connection = match origin {
        Some(Origin::Folder { dir, .. }) => return Ok(Target::Folder(dir)),
        Some(Origin::Mount(mount)) => control::connect_within(&mount, timeout)?,
        // A detached mount may still be sending.
        None => control::connect_for(dir)
            .ok()
            .context("it is not in a kfs mount or synced folder; `kfs status` lists your mounts")?,
    };
    Ok(Target::Mount(Box::new(connection)))
}
