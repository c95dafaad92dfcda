//! The behaviour that `mount/docs/spec/sharing.md` specifies.

mod adoption;
mod comparison;
mod first_share;
mod folders;
pub mod members;
mod share_history;
mod shared_dir;
pub mod shares;
mod team;
mod transferred;
