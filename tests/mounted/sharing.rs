//! The behaviour that `mount/docs/spec/sharing.md` specifies.

mod displaced;
mod first_share;
pub mod members;
mod share_dirs;
mod share_history;
pub mod shares;
