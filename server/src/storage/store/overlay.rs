//! Rows changed since a checkpoint, and reading them together with older ones.

use redb::Range;
use std::collections::BTreeMap;
use std::collections::btree_map;
use std::ops::Bound;

/// From this many consecutive deleted rows on, remembering the gap is cheaper than skipping them in each scan.
const MANY_DELETED: usize = if cfg!(test) { 2 } else { 64 };

/// Changed rows in order; `None` stands for a deleted one.
#[derive(Clone, Default)]
pub(super) struct Overlay {
    rows: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    bytes: usize,
}

/// Up to [`Gaps::MAX_GAPS`] key ranges that scans have found empty. Without them, each scan of a table that is deleted
/// from the front would skip all deletions since the last checkpoint again.
#[derive(Default)]
pub(super) struct Gaps(Vec<Gap>);

struct Gap {
    from: Vec<u8>,
    to: Vec<u8>,
}

impl Gaps {
    const MAX_GAPS: usize = 16;

    /// The first key at or after `from` that may have a row.
    pub fn after<'a>(&'a self, from: &'a [u8]) -> &'a [u8] {
        self.0.iter().find(|gap| gap.from == from).map_or(from, |gap| &gap.to)
    }

    /// Records that `from..to` has no rows.
    pub fn add(&mut self, from: &[u8], to: Vec<u8>) {
        self.0.retain(|gap| gap.from != from);
        if self.0.len() == Gaps::MAX_GAPS {
            self.0.remove(0);
        }
        self.0.push(Gap { from: from.to_vec(), to });
    }

    /// Shortens the gaps that contain a newly written key.
    pub fn fill(&mut self, key: &[u8]) {
        for gap in &mut self.0 {
            if gap.from.as_slice() <= key && key < gap.to.as_slice() {
                gap.to = key.to_vec();
            }
        }
    }
}

impl Overlay {
    /// `Some(None)` means that the row is deleted. `None` means that this overlay has not changed it.
    pub fn get(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        self.rows.get(key).map(Option::as_deref)
    }

    pub fn set(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.bytes += value.map_or(0, <[u8]>::len);
        match self.rows.get_mut(key) {
            Some(old) => {
                self.bytes -= old.as_ref().map_or(0, Vec::len);
                *old = value.map(<[u8]>::to_vec);
            }
            None => {
                self.bytes += key.len();
                self.rows.insert(key.to_vec(), value.map(<[u8]>::to_vec));
            }
        }
    }

    /// Bytes of keys and values.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn iter(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        self.rows.iter().map(|(key, value)| (key.as_slice(), value.as_deref()))
    }

    fn range(&self, from: &[u8], to: &[u8]) -> btree_map::Range<'_, Vec<u8>, Option<Vec<u8>>> {
        self.rows.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to)))
    }
}

/// Visits the rows of `from..to` in key order until `visit` returns `false`. `newer` overrides `older`, which overrides
/// `stored`. If the range starts with many deleted rows, returns the key at which that gap ends.
pub(super) fn merge(
    newer: &Overlay,
    older: Option<&Overlay>,
    mut stored: Option<Range<'_, &'static [u8], &'static [u8]>>,
    from: &[u8],
    to: &[u8],
    visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
) -> Result<Option<Vec<u8>>, redb::StorageError> {
    let mut newer = newer.range(from, to).peekable();
    let mut older = older.map(|overlay| overlay.range(from, to)).into_iter().flatten().peekable();
    let mut next_stored = move || stored.as_mut().and_then(Iterator::next).transpose();
    let mut at_stored = next_stored()?;
    let (mut passed, mut is_seen, mut first) = (0, false, None);

    loop {
        let keys = [
            newer.peek().map(|(key, _)| key.as_slice()),
            older.peek().map(|(key, _)| key.as_slice()),
            at_stored.as_ref().map(|(key, _)| key.value()),
        ];
        let Some(least) = keys.iter().flatten().min().copied() else {
            let is_empty = !is_seen && passed >= MANY_DELETED;
            return Ok(if is_empty { Some(to.to_vec()) } else { first });
        };
        let [in_newer, in_older, in_stored] = keys.map(|key| key == Some(least));

        let value = if in_newer {
            newer.peek().and_then(|(_, value)| value.as_deref())
        } else if in_older {
            older.peek().and_then(|(_, value)| value.as_deref())
        } else {
            at_stored.as_ref().map(|(_, value)| value.value())
        };
        match value {
            None => passed += 1,
            Some(value) => {
                if std::mem::take(&mut passed) >= MANY_DELETED && !is_seen {
                    first = Some(least.to_vec());
                }
                is_seen = true;
                if !visit(least, value) {
                    return Ok(first);
                }
            }
        }
        if in_newer {
            newer.next();
        }
        if in_older {
            older.next();
        }
        if in_stored {
            at_stored = next_stored()?;
        }
    }
}
