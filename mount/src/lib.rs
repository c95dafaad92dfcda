//! The client of kfs, an encrypted filesystem over Kafka. [`Kfs`] reads, writes and watches files without a mount:
//!
//! ```no_run
#![doc = include_str!("../examples/hello.rs")]
//! ```
//!
//! `examples/drop_folder.rs` processes the files that arrive in a folder, and resumes after a restart.
//!
//! The package is `kfs-mount`. Its default feature `jemalloc` sets the global allocator and replaces `malloc`. To keep
//! your own, set `default-features = false`. The features `kerberos` and `oidc` add those Kafka logins.
//!
//! # Working on this crate
//!
//! The crate also holds the programs `kfs` and `kfs-mount`. It connects the command line and the kernel to the inner
//! crates, which implement the filesystem, the protocol client and the commands. Its invariants:
//!
//! * The library never prompts, and does not depend on the command line's modules.
//! * A FUSE callback never blocks on the server, and each call gets exactly one reply.
//! * A mount forks before it starts a thread or a Kafka client.
//! * A mount that stops sends its pending changes, or reports those that it could not send.
//!
//! Read these files first:
//!
//! 1. `library.rs`: the calls of [`Kfs`].
//! 2. `program.rs`: how a mount starts.
//! 3. `fuse.rs`: how a kernel call reaches the filesystem.

mod cli;
mod dev;
// Public for tests and benchmarks.
#[doc(hidden)]
pub mod fuse;
mod library;
mod locate;
mod location;
mod metrics;
mod mounted;
mod notify;
mod program;
mod recovery;
mod warm;

#[doc(inline)]
pub use kfs_client::connect::Access;
pub use library::{
    DirEntry, Error, ErrorKind, Event, File, Kfs, Metadata, Reader, Result, Version, View, Watcher, Writer,
};
pub use proto::message::{Author, ChangeKind, FeedCursor, FileKind};

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

/// Runs `kfs`, `kfs-mount`, or the helper for mount(8) or umount(8), depending on the program's name. Both binaries
/// call this function, so a link with another name provides any of these programs.
#[doc(hidden)]
pub fn main() -> ExitCode {
    // SAFETY: every command loads its configuration before it starts a thread that calls a C library.
    unsafe { proto::config::ticket_cache::enable() };
    proto::config::enable_reloading();
    let args: Vec<OsString> = std::env::args_os().collect();
    let name = args.first().map(Path::new).and_then(Path::file_name);
    let is_kfs = name.is_some_and(|name| name == "kfs") && kfs_sys::helper::called_as(&args).is_none();
    if is_kfs { cli::main(args) } else { program::main(args) }
}
