//! Takes the actions out of a plan that must wait for a second scan, another action or the user.

mod checkouts;
mod deletions;
mod dependencies;
mod differences;
mod filling;
mod guard;
mod merge;
mod replacements;
mod repositories;

pub use {deletions::*, dependencies::*, differences::*, filling::*, guard::*, merge::*, repositories::*};
