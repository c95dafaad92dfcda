//! The client of kfs, an encrypted filesystem over Kafka. [`Kfs`] reads, writes and watches files without a mount:
//!
//! ```no_run
#![doc = include_str!("../examples/hello.rs")]
//! ```
//!
//! `examples/drop_folder.rs` processes the files that arrive in a folder, and resumes after a restart.
//!
//! The package is `kfs-mount`. Set `default-features = false` to build only the library. The default feature `programs`
//! builds `kfs` and `kfs-mount`, and `jemalloc` sets the global allocator and replaces `malloc`. The features `kerberos`
//! and `oidc` add those Kafka logins.

#[doc(inline)]
pub use kfs_library::{
    Access, Author, ChangeKind, DirEntry, Error, ErrorKind, Event, FeedCursor, File, FileKind, Kfs, Metadata, Reader,
    Result, Version, View, Watcher, Writer,
};
