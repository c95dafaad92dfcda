//! Finds the parts of a file that the server already has.
//!
//! After a transfer, the client keeps the file's *signature*: the keyed hashes of its content-defined blocks. The next
//! upload clones the blocks that it finds there. A signature is stored under a hash of the file's extent map, and
//! chunks never change, so a signature cannot be stale.

mod index;
mod layout;
mod planner;
mod signature;

pub use index::Index;
pub(super) use index::make_room;
pub use layout::{Extent, Layout, Locator};
pub(super) use planner::{Basis, Planner, Reuse, Segment};
pub use signature::Signature;

/// Whether a file of this size gets a signature and can be sent as a delta. A smaller one is sent faster than compared.
pub fn is_eligible(size: u64) -> bool {
    size > 64 << 10
}
