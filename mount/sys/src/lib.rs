//! The operating-system side of a mount: options, mounting and unmounting, processes and signals. It has no filesystem
//! logic, no protocol and no `fuser` session.
//!
//! | Module | Job |
//! |---|---|
//! | [`options`] | Parses `-o` and the source |
//! | [`helper`], [`umount`] | The helpers that mount(8) and umount(8) call |
//! | [`mountinfo`] | Reads the mount table, and checks mountpoints |
//! | [`attach`], [`detach`] | Mounts and unmounts |
//! | [`daemon`], [`supervisor`] | Starts the background process, and restarts it after a crash |
//! | [`exposed`] | Finds files that were saved below a restarting mount |
//! | [`socket`] | The protocol and the server loop of all local sockets |
//! | [`control`] | The socket for `kfs status`, flushes and the drain before an unmount |
//! | [`signals`], [`interrupt`] | Signals to the daemon, and to programs that wait for it |
//! | [`users_of`] | Finds the processes that keep a mount busy |
//!
//! # Invariants
//!
//! * Forks come before threads; `daemonize` and `Supervisor::fork` fail otherwise. So the tokio runtime, Kafka clients
//!   and log threads start after them. The password prompt comes before them, while there is a terminal.
//! * The calling process exits with success only after the daemon has reported that it is ready.
//! * Unmounting goes by a [`mountinfo::MountIdentity`], so it leaves a newer mount on the same directory alone.
//!
//! # Read first
//!
//! 1. `src/attach.rs`: creates the mount.
//! 2. `src/supervisor.rs`: handles the death of the daemon.
//! 3. `src/umount.rs`: sends pending changes, then unmounts.
//!
//! # Example
//!
//! ```no_run
//! # fn fuse_session(fd: std::os::fd::OwnedFd) -> std::io::Result<()> { Ok(()) }
//! # struct Mine;
//! # impl kfs_sys::control::server::Controlled for Mine {
//! #     fn is_served(&self) -> bool { true }
//! #     fn status(&self) -> serde_json::Value { serde_json::Value::Null }
//! #     fn drain(&self, _: tokio::sync::mpsc::Sender<kfs_sys::control::Pending>)
//! #         -> kfs_sys::control::server::Draining { Box::pin(async { Ok(Default::default()) }) }
//! # }
//! use kfs_sys::control::{Hello, RunDir, server::ControlServer};
//! use kfs_sys::daemon::{Readiness, Side, daemonize};
//! use kfs_sys::options::{MountOptions, Source, UMOUNT_TIMEOUT_DEFAULT};
//! use kfs_sys::signals::{Signals, Stop};
//! use kfs_sys::{attach, detach, supervisor::Supervisor};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let options = MountOptions::parse("ro,timeout=10".as_ref())?;
//! let source = Source::parse("ann@localhost:9092".as_ref())?;
//! let dir = attach::preflight("/mnt".as_ref(), &options)?;
//! // ...ask for the password here, if one is needed.
//! let in_foreground = false;
//! let readiness = if in_foreground {
//!     Readiness::foreground()
//! } else {
//!     match daemonize()? {
//!         Side::Daemon(readiness) => readiness,
//!         Side::Caller(waiting) => {
//!             let outcome = waiting.wait();
//!             outcome.message.inspect(|message| eprintln!("kfs-mount: {message}"));
//!             std::process::exit(outcome.code.into());
//!         }
//!     }
//! };
//! let mut supervisor = Supervisor::fork()?;
//! // Threads may start now. Until `ready`, report any failure with `readiness.failed(code, message)`.
//! let runtime = tokio::runtime::Runtime::new()?;
//! let attached = attach::attach(&source.text, &dir, &options)?;
//! supervisor.watch(&attached.identity)?;
//! // `Session::from_fd(filesystem, attached.fd, SessionACL::All, config)`: the kernel already checks
//! // permissions, and read-ahead can be set once the handshake is done.
//! fuse_session(attached.fd)?;
//! if attach::set_read_ahead(&attached.identity).is_err() { /* unprivileged users stay at 128 KiB */ }
//! let hello = Hello::new(&attached.identity, &source.text, UMOUNT_TIMEOUT_DEFAULT);
//! let control = ControlServer::bind(&RunDir::mine()?, hello)?;
//! runtime.block_on(async {
//!     let mut signals = Signals::listen()?;
//!     tokio::spawn(control.serve(std::sync::Arc::new(Mine)));
//!     // ...the first authenticated getattr, and only then:
//!     readiness.ready(None)?;
//!     if signals.next().await == Stop::Drain {
//!         // drain; a second signal (`Stop::AtOnce`) ends that
//!         detach::detach(&attached.identity, detach::DetachMode::Lazy)?;
//!     }
//!     Ok::<(), Box<dyn std::error::Error>>(())
//! })?;
//! # Ok(())
//! # }
//! ```

pub mod attach;
pub mod automount;
pub mod control;
pub mod daemon;
pub mod detach;
pub mod dir_list;
pub mod exposed;
pub mod group;
pub mod helper;
pub mod holder;
pub mod interrupt;
pub mod lock_call;
pub mod logs;
pub mod mountinfo;
pub mod options;
pub mod process;
pub mod rate;
pub mod signals;
pub mod socket;
pub mod supervisor;
pub mod syscall;
pub mod systemd;
pub mod umount;
pub mod users_of;
pub mod utab;
pub mod warm;
pub mod worker;

/// The mount options, for `--help`.
pub const OPTIONS_HELP: &str = include_str!("options/help.txt");
