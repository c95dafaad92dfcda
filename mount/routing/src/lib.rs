//! Routes a mount's calls to the user's home, a share, or a view of their history.
//!
//! # Invariants
//!
//! * Each share is a namespace with its own client and filesystem. It is opened on first use and closed when idle.
//! * An inode number identifies its namespace. The virtual inodes of `/Shared` and `.kfs-history` are in namespace 0,
//!   and are read-only.
//! * A rename, link or server-side copy never crosses namespaces.
//! * When the user loses a share, its unsent changes are saved as conflicts.
//!
//! # Read first
//!
//! * `router.rs`: which filesystem serves a call.
//! * `volumes.rs`: how shares are opened and closed.
//! * `folders.rs`: how a share appears in its owner's home.
//! * `history.rs`: how `.kfs-history` shows the past.

mod directory;
mod folders;
mod history;
pub mod journals;
mod router;
mod shared_links;
mod source;
mod volumes;

pub use directory::{is_shared_link, is_virtual};
pub use history::{is_past, past_attr_ttl};
pub use router::{Entry, RouteError, Router};
pub use source::{close, enter};
pub use volumes::{ShareStatus, Volumes, share_config};
