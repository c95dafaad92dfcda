//! Routes a mount's calls to the user's home, a share, or a view of their history.
//!
//! Each share is a namespace with its own client and filesystem.

mod directory;
mod dirs;
mod history;
pub mod journals;
mod past_links;
mod router;
mod source;
mod volumes;

pub use directory::is_virtual;
pub use history::{is_past, past_attr_ttl};
pub use router::{Entry, RouteError, Router};
pub use source::{close, enter};
pub use volumes::{Volumes, share_config};
