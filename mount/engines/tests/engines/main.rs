//! Transfers and history commands against a real server, in virtual time.

mod deltas;
mod first_share;
mod folders;
mod paths;
mod private_files;
mod rsync;
mod tree_commands;

use kfs_cluster::simulated::{self, cluster, link, trace, users};
