//! Access to a namespace's history, shared by the command line and by mounts of the past.

pub mod relay;
pub mod session;
pub mod when;
