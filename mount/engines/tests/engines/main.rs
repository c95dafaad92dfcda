//! Transfers and history commands against a real server, in virtual time.

mod deltas;
mod first_share;
mod folders;
mod large_trees;
mod many_paths;
mod mirrors;
mod paths;
mod private_files;
mod properties;
mod races;
mod rsync;
mod small_files;
mod tree_commands;
mod undelete;
mod watches;

use kfs_cluster::simulated::{self, cluster, link, trace, users};
