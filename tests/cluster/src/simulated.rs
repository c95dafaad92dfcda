//! One real server and its clients on one thread, in virtual time.

pub mod cluster;
pub mod deltas;
pub mod link;
pub mod trace;
pub mod users;
