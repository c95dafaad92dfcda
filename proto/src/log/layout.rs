//! How many partitions of each topic a cluster uses.
//!
//! A cluster keeps the layout that it was created with. Servers use additional partitions only in `replies` and
//! `bulk`. Clients do not need the layout, because a login names their partitions.

use super::Topic;
use crate::ids::NamespaceId;
use std::fmt;
use std::str::FromStr;

/// The partition counts of a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Layout {
    /// 177 partitions.
    #[default]
    Standard,
    /// 12 partitions.
    Small,
}

impl Layout {
    /// Never more than [`Topic::partitions`], so tables of that size fit every layout.
    pub fn partitions(self, topic: Topic) -> u32 {
        match (self, topic) {
            (Layout::Standard, _) => topic.partitions(),
            // A client receives all traffic of its reply partitions, so these topics gain most from having several.
            (Layout::Small, Topic::Replies | Topic::Bulk) => 4,
            (Layout::Small, Topic::Requests | Topic::Chunks | Topic::Reads | Topic::Auth) => 1,
        }
    }

    /// The count that `requests`, `chunks` and `reads` share.
    pub fn request_partitions(self) -> u32 {
        self.partitions(Topic::Requests)
    }

    /// The count that `replies` and `bulk` share.
    pub fn reply_partitions(self) -> u32 {
        self.partitions(Topic::Replies)
    }

    /// The request partition that holds a namespace.
    pub fn partition_of(self, namespace: NamespaceId) -> u32 {
        namespace.0 % self.request_partitions()
    }
}

impl fmt::Display for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Layout::Standard => "standard",
            Layout::Small => "small",
        })
    }
}

impl FromStr for Layout {
    type Err = String;

    fn from_str(name: &str) -> Result<Layout, String> {
        match name {
            "standard" => Ok(Layout::Standard),
            "small" => Ok(Layout::Small),
            _ => Err(format!("unknown layout {name:?}; the layouts are `standard` and `small`")),
        }
    }
}
