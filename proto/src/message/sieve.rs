//! Leaves files out of a listing on the server (machine version 9).

use super::{Cursor, FileKind, Listed, Listing};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Selects the regular files that meet all conditions. Every other kind of entry passes. So do hard links, which must
/// be counted once, and kfs's own files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sieve {
    /// Bytes that the name contains.
    #[serde(with = "serde_bytes")]
    pub name_part: Vec<u8>,
    pub sizes: Range<u64>,
    pub mtime_secs: Range<i64>,
}

/// The files that a [`Sieve`] has left out of a page.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Omitted {
    pub files: u64,
    /// Their allocated bytes.
    pub bytes: u64,
    /// The last entry of the whole page.
    pub last: Cursor,
}

impl Sieve {
    /// A sieve that leaves out all that it can.
    pub fn totals_only() -> Sieve {
        Sieve { name_part: Vec::new(), sizes: 0..0, mtime_secs: 0..0 }
    }

    pub fn apply(&self, listing: &mut Listing) {
        let Some(last) = listing.entries.last().map(Listed::cursor) else { return };
        let mut omitted = Omitted { files: 0, bytes: 0, last };
        for entry in listing.entries.extract_if(.., |entry| !self.passes(entry)) {
            omitted.files += 1;
            omitted.bytes = omitted.bytes.saturating_add(entry.attr.allocated);
        }
        if omitted.files > 0 {
            listing.omitted = Some(Box::new(omitted));
        }
    }

    fn passes(&self, Listed { name, attr, .. }: &Listed) -> bool {
        let name = name.as_bytes();
        if attr.kind != FileKind::File || attr.nlink != 1 || name.starts_with(b".kfs-") {
            return true;
        }
        let part = &self.name_part[..];
        self.sizes.contains(&attr.size)
            && self.mtime_secs.contains(&attr.mtime.secs)
            && (part.is_empty() || name.windows(part.len()).any(|window| window == part))
    }
}
