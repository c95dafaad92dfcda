//! The state of a server, and the ways in which tasks beside the apply loop read and change it.

pub mod check;
pub(crate) mod counters;
pub(crate) mod health;
pub(crate) mod last_record;
pub(crate) mod live;
pub(crate) mod own_records;
pub(crate) mod partition;
pub(crate) mod query;
pub mod replica;
pub(crate) mod report;
pub(crate) mod sessions;
pub(crate) mod traffic;
