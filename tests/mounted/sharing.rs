//! The behaviour that `mount/docs/spec/sharing.md` specifies.

mod adoption;
mod comparison;
mod first_share;
mod folders;
pub mod members;
mod own_shares;
mod share_history;
mod shared_dir;
pub mod shares;
mod team;
mod transferred;
