//! The remote tree by path, across shares, now or at a mark.
//!
//! Paths start at the user's root. Only links to shares are followed: other targets have a meaning only in a mount.

pub mod bookmark;
mod each_share;
mod edit;
mod entry;
mod error;
mod feed;
pub mod git_marker;
mod glob;
pub mod listings;
mod path;
mod pipeline;
pub mod place;
mod remove;
pub mod session;
mod transient;
mod tree;
mod usage;
mod virtual_dirs;
mod walk;
mod wildcard;

pub use each_share::in_each_share;
pub use edit::{Destination, Move, new_inode, umask};
pub use entry::{Child, Entry, MAX_LINKS};
pub use error::{RemoteError, no_directory, wrong};
pub use feed::{PAGE_INTERVAL, hide_paths, hide_temporary};
pub use glob::Pattern;
pub use path::{
    MAX_PATH_BYTES, MOVED_PREFIX, RESTORE_PREFIX, SCHEME, TEMPORARY_PREFIX, check_length, child, is_generated,
    is_moved, is_temporary, join, means_directory, moved_name, names, path_of, strip_scheme,
};
pub use pipeline::{REQUESTS_IN_FLIGHT, files_in_flight, pipeline};
pub(crate) use remove::refuse_dot;
pub use transient::{is_short_lived, is_transient};
pub(crate) use tree::{ExtentPage, Fetch, MOVE_XATTR_PREFIX, disarmed};
pub use tree::{LISTINGS_IN_FLIGHT, Tree};
pub use usage::{Breakdown, Usage};
pub use virtual_dirs::{VIRTUAL_INO, virtual_attr};
pub use walk::{VISITS_IN_FLIGHT, Visited, gather, walk};
pub use wildcard::{Syntax, Wildcard};

use kfs_client::{Client, ConnectError, Start};
use session::Session;
use std::ffi::OsStr;

/// A [`Tree`] with its client.
#[derive(Clone)]
pub struct Remote {
    pub client: Client,
    tree: Tree,
}

impl std::ops::Deref for Remote {
    type Target = Tree;

    fn deref(&self) -> &Tree {
        &self.tree
    }
}

impl Remote {
    pub async fn connect(start: impl Into<Start>) -> Result<Remote, ConnectError> {
        let client =
            Client::connect_with_state(start, kfs_client::state_dir()).await.map_err(kfs_client::kafka::root_cause)?;
        Ok(Remote { tree: Tree::live(Session(client.clone()), client.root()), client })
    }

    /// See [`Tree::enter`]. The result is closed with `self`.
    pub async fn enter(&self, path: &OsStr) -> Result<Remote, RemoteError> {
        Ok(Remote::of(self.tree.enter(path).await?))
    }

    /// Wraps a tree that was reached from a `Remote`.
    pub(crate) fn of(tree: Tree) -> Remote {
        Remote { client: tree.session.client().clone(), tree }
    }
}
