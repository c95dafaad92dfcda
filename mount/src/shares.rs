//! Creates shares, manages their members, and shows them beside the user's own files.
//!
//! Each share is a namespace with its own client.

mod directory;
mod dirs;
mod history;
mod inventory;
pub mod journals;
pub mod members;
mod mirror;
mod past_links;
mod pins;
mod primary;
mod privacy;
mod relocate;
mod resets;
mod room;
mod router;
mod source;
mod volumes;
mod writers;

pub use crate::remote::place::shown_mode;
pub use directory::is_virtual;
pub use history::{is_past, past_attr_ttl};
pub use primary::make_primary;
pub use resets::Resets;
pub use router::{Entry, RouteError, Router};
pub use source::{close, enter};
pub use volumes::{Volumes, share_config};
