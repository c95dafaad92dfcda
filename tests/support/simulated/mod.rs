//! One real server and its clients on one thread, in virtual time.
//!
//! The tests of the engines and of sync include this by its path. As a part of `kfs-support`, it would make every
//! crate's tests wait for the server to compile.
#![allow(dead_code, reason = "each test program uses a part")]

pub mod cluster;
pub mod deltas;
pub mod link;
pub mod trace;
pub mod users;
