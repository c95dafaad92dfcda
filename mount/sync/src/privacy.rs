//! Keeps ignored files and secrets on this machine, also after their rules have changed.

mod copies;
mod exposed;
mod ignored;
mod lookout;
mod memory;
pub mod pauses;
mod secrets;
mod sources;
mod tracked;
mod withheld;
mod work_trees;

pub use {
    exposed::*, lookout::*, memory::*, secrets::*, sources::*, tracked::may_upload_tracked, withheld::*, work_trees::*,
};
