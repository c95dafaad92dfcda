//! Works on the remote tree by path, for the commands, the library and sync.
//!
//! Engines parse no flags and print nothing: they report through [`report::Reporter`].

pub mod history;
pub mod remote;
pub mod report;
pub mod shares;
pub mod transfer;
pub mod watch;
