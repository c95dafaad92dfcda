//! Transfers and history commands against a real server, in virtual time.

mod deltas;
mod paths;
mod private_files;
#[path = "../../../../tests/support/simulated/mod.rs"]
mod simulated;
mod tree_commands;

use simulated::{cluster, trace, users};
