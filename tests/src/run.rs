//! The resources of one run of a test binary, and their cleanup.
//!
//! A run has a temporary directory, and sets the marker `KFS_TEST_RUN` in the environment of every process that it
//! starts. Daemons that leave their process group inherit the marker too.
//!
//! A cleanup shell outside the run's process group detects the binary's exit through a pipe, so it also works after a
//! panic, an abort, Ctrl-C or kill -9. It kills the marked processes, detaches the mounts below the directory and
//! removes the directory. It selects processes and mounts only by that marker and path.

use kfs_base::mutex::lock;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

/// The environment variable that every process of a run carries.
pub const MARK: &str = "KFS_TEST_RUN";

/// `$1` is the run's directory. Bounded: 50 rounds of at most 0.1 s for the kills.
const CLEANUP_SCRIPT: &str = r#"
trap '' INT TERM HUP QUIT
cat >/dev/null
round=0
while [ "$round" -lt 50 ]; do
    # grep also fails if a process exits meanwhile, so use only its output.
    left=$(grep -lz -e "^KFS_TEST_RUN=$1" /proc/[0-9]*/environ 2>/dev/null)
    [ -n "$left" ] || break
    for file in $left; do
        pid=${file#/proc/}
        kill -9 "${pid%/environ}" 2>/dev/null
    done
    round=$((round + 1))
    sleep 0.1
done
cut -d' ' -f5 /proc/self/mountinfo | grep -F -e "$1/" | sort -r | while read -r mount; do
    umount -l "$mount" 2>/dev/null || fusermount3 -u -z "$mount" 2>/dev/null
done
[ -n "$KFS_TEST_KEEP" ] || rm -rf --one-file-system "$1"
"#;

struct Run {
    root: PathBuf,
    /// Never waited for: it must outlive this process.
    cleanup: Mutex<Child>,
}

fn run() -> &'static Run {
    static RUN: OnceLock<Run> = OnceLock::new();
    RUN.get_or_init(|| {
        reset_signal_handlers();
        let root = tempfile::Builder::new()
            .prefix("kfs-tests-")
            // Tests that run as uid 65534 need access to the directory.
            .permissions(std::os::unix::fs::PermissionsExt::from_mode(0o755))
            .tempdir()
            .expect("the temporary directory is writable")
            .keep();
        let mut cleanup = Command::new("/bin/sh");
        cleanup.args(["-c", CLEANUP_SCRIPT, "janitor"]).arg(&root);
        cleanup.env_remove(MARK).current_dir("/").stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        // SAFETY: setsid is async-signal-safe and touches nothing of the parent's.
        unsafe {
            std::os::unix::process::CommandExt::pre_exec(&mut cleanup, || {
                libc::setsid();
                Ok(())
            });
        }
        let cleanup = cleanup.spawn().expect("/bin/sh starts");
        Run { root, cleanup: Mutex::new(cleanup) }
    })
}

/// Restores the default action of termination signals for this process and its children. A shell starts background jobs
/// with some of them ignored.
fn reset_signal_handlers() {
    for signal in [libc::SIGINT, libc::SIGQUIT, libc::SIGTERM] {
        // SAFETY: this sets the default action and installs no handler.
        unsafe { libc::signal(signal, libc::SIG_DFL) };
    }
}

/// The run's directory. Removed when this process has ended, unless `KFS_TEST_KEEP` is set.
pub fn root() -> &'static Path {
    crate::watchdog::watch();
    &run().root
}

/// Fails the test binary. Starts the cleanup first, because a thread that waits on a mount keeps the process alive.
pub(crate) fn abort() -> ! {
    drop(lock(&run().cleanup).stdin.take());
    std::process::exit(101)
}

/// A temporary directory of the run, named after its purpose and removed on drop.
#[derive(Debug)]
pub struct Scratch {
    path: PathBuf,
}

impl Scratch {
    pub fn new(purpose: &str) -> Scratch {
        static NUMBER: AtomicU32 = AtomicU32::new(1);
        let path = root().join(format!("{purpose}-{}", NUMBER.fetch_add(1, Ordering::Relaxed)));
        std::fs::create_dir(&path).expect("the run's directory is writable");
        Scratch { path }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn join(&self, name: impl AsRef<Path>) -> PathBuf {
        self.path.join(name)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // Keep a failed test's files for diagnosis until the run's final cleanup.
        if !std::thread::panicking() {
            let _ = std::fs::remove_dir_all(&self.path);
        }
    }
}

/// A topic prefix for a shared broker. Process ids can repeat while that broker runs.
pub fn unique_prefix() -> String {
    format!("t{:08x}", u32::from_le_bytes(proto::seal::random()))
}

/// A port on 127.0.0.1 that nobody listens on.
///
/// Below the range from which the kernel takes ports for outgoing connections,
/// so that a program that is stopped and started again finds it still free.
pub fn free_port() -> u16 {
    const FIRST: u32 = 18_000;
    const PORTS: u32 = 14_000;
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let start = std::process::id().wrapping_mul(97);
    for _ in 0..PORTS {
        let port = FIRST + (start + NEXT.fetch_add(1, Ordering::Relaxed)) % PORTS;
        // The name reserves the port against other test processes until this one exits.
        let name = SocketAddr::from_abstract_name(format!("kfs-tests-port-{port}")).expect("the name is short");
        if let Ok(reservation) = UnixDatagram::bind_addr(&name)
            && std::net::TcpListener::bind(("127.0.0.1", port as u16)).is_ok()
        {
            std::mem::forget(reservation);
            return port as u16;
        }
    }
    panic!("no port on 127.0.0.1 is free between {FIRST} and {}", FIRST + PORTS);
}

/// Polls `ready` until it returns a value. After `bound`, fails with an error that names `what`.
pub fn wait_for<T>(what: &str, bound: Duration, mut ready: impl FnMut() -> Option<T>) -> anyhow::Result<T> {
    let start = Instant::now();
    loop {
        let probed_at = Instant::now();
        if let Some(value) = ready() {
            return Ok(value);
        }
        anyhow::ensure!(start.elapsed() < bound, "timed out after {bound:?} waiting for {what}");
        // A probe that starts a program would otherwise occupy a core throughout a long wait.
        let pause = (3 * probed_at.elapsed()).min(start.elapsed() / 4);
        std::thread::sleep(pause.clamp(Duration::from_millis(20), Duration::from_millis(500)));
    }
}
