//! The quota and usage of a namespace.

use serde::{Deserialize, Serialize};
use std::ops::{Index, IndexMut};

/// A resource that a quota limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Resource {
    /// Bytes of content, without history.
    Bytes,
    /// Files, directories and everything else that has an inode, the root included.
    Inodes,
}

impl Resource {
    pub const ALL: [Resource; 2] = [Resource::Bytes, Resource::Inodes];
}

/// One value for each [`Resource`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PerResource<T> {
    pub bytes: T,
    pub inodes: T,
}

impl<T> PerResource<T> {
    /// Calls `of` for each resource.
    pub fn of(mut of: impl FnMut(Resource) -> T) -> PerResource<T> {
        PerResource { bytes: of(Resource::Bytes), inodes: of(Resource::Inodes) }
    }
}

impl<T> Index<Resource> for PerResource<T> {
    type Output = T;

    fn index(&self, of: Resource) -> &T {
        match of {
            Resource::Bytes => &self.bytes,
            Resource::Inodes => &self.inodes,
        }
    }
}

impl<T> IndexMut<Resource> for PerResource<T> {
    fn index_mut(&mut self, of: Resource) -> &mut T {
        match of {
            Resource::Bytes => &mut self.bytes,
            Resource::Inodes => &mut self.inodes,
        }
    }
}

/// A namespace's limits. `None` means unlimited.
pub type Quota = PerResource<Option<u64>>;

/// The resources that a namespace uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    pub bytes: u64,
    pub inodes: u64,
    /// The quota that the namespace's partition currently enforces.
    pub quota: Quota,
}
