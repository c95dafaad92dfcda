//! The filesystem against a whole server in this process: over the log in memory
//! through its functions, and over the embedded broker through real mounts.

mod acls;
mod atime;
mod cluster;
mod content;
mod counts;
mod delegation;
mod full_server;
mod locks;
mod logs;
mod mounted;
mod names;
mod owners;
mod quota;
mod slow;

use server::testing;
