//! Lists the packs with unused space, so that garbage collection does not scan all packs.

use super::{Index, PACKS, Tables};
use crate::storage::packs::PackError;
use redb::{ReadableTable, TableDefinition, WriteTransaction};

/// [`Fill`], used bytes and pack.
pub(super) type SparseKey = (u8, u64, u64);

/// The packs with unused space, each with its size. It changes in the same transactions as [`PACKS`].
pub(super) const SPARSE: TableDefinition<SparseKey, u64> = TableDefinition::new("sparse");

/// How much of a pack is in use. A pack belongs to the first class that fits.
#[derive(Clone, Copy)]
pub enum Fill {
    Empty = 0,
    BelowHalf = 1,
    BelowNineTenths = 2,
}

impl Index {
    /// Up to `limit` packs of one class, each with its size and its used bytes. The least used come first.
    pub fn sparse(&self, fill: Fill, limit: usize) -> Result<Vec<(u64, u64, u64)>, PackError> {
        self.read(|read| {
            let (sparse, mut packs) = (read.open_table(SPARSE)?, Vec::new());
            for row in sparse.range((fill as u8, 0u64, 0u64)..=(fill as u8, u64::MAX, u64::MAX))?.take(limit) {
                let (key, bytes) = row?;
                let (_, used, pack) = key.value();
                packs.push((pack, bytes.value(), used));
            }
            Ok(packs)
        })
    }
}

impl Tables<'_> {
    /// Sets a pack's size and used bytes, or removes the pack.
    pub(super) fn set_usage(&mut self, pack: u64, usage: Option<(u64, u64)>) -> Result<(), redb::Error> {
        let before = match usage {
            Some(usage) => self.packs.insert(pack, usage)?,
            None => self.packs.remove(pack)?,
        };
        if let Some((key, _)) = before.and_then(|before| sparse_row(pack, before.value())) {
            self.sparse.remove(key)?;
        }
        if let Some((key, bytes)) = usage.and_then(|usage| sparse_row(pack, usage)) {
            self.sparse.insert(key, bytes)?;
        }
        Ok(())
    }
}

/// Makes [`SPARSE`] match [`PACKS`], writing only the differences. Runs at every start, because an older server may
/// have changed the packs.
pub(super) fn reconcile(write: &WriteTransaction) -> Result<(), redb::Error> {
    let (packs, mut sparse) = (write.open_table(PACKS)?, write.open_table(SPARSE)?);
    let mut stale = Vec::new();
    for row in sparse.iter()? {
        let (key, bytes) = row?;
        let (key, bytes) = (key.value(), bytes.value());
        let (.., pack) = key;
        if packs.get(pack)?.and_then(|usage| sparse_row(pack, usage.value())) != Some((key, bytes)) {
            stale.push(key);
        }
    }
    for key in stale {
        sparse.remove(key)?;
    }
    for row in packs.iter()? {
        let (pack, usage) = row?;
        let Some((key, bytes)) = sparse_row(pack.value(), usage.value()) else { continue };
        if sparse.get(key)?.is_none() {
            sparse.insert(key, bytes)?;
        }
    }
    Ok(())
}

fn sparse_row(pack: u64, (bytes, used): (u64, u64)) -> Option<(SparseKey, u64)> {
    let fill = match used {
        0 => Fill::Empty,
        _ if used * 2 < bytes => Fill::BelowHalf,
        _ if used * 10 < bytes * 9 => Fill::BelowNineTenths,
        _ => return None,
    };
    Some(((fill as u8, used, pack), bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::disk::Disk;
    use crate::storage::packs::buffers::IndexUpdates;

    #[test]
    fn only_sparse_packs_are_listed_also_after_a_downgrade() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Index::open(dir.path(), [7; 16], &Disk::default()).unwrap();
        let listed = |index: &Index| {
            [Fill::Empty, Fill::BelowHalf, Fill::BelowNineTenths]
                .map(|fill| Vec::from_iter(index.sparse(fill, 10).unwrap().into_iter().map(|(pack, ..)| pack)))
        };
        let index = open();
        let current = |write: &WriteTransaction| -> Result<(), redb::Error> {
            let mut tables = Tables::open(write)?;
            for (pack, used) in [(1, 90), (2, 50), (3, 49), (4, 60), (4, 1), (5, 0), (6, 0)] {
                tables.set_usage(pack, Some((100, used)))?;
            }
            tables.set_usage(6, None)
        };
        index.change(&IndexUpdates::default(), current).unwrap();
        assert_eq!(listed(&index), [vec![5], vec![4, 3], vec![2]]);

        let older = |write: &WriteTransaction| -> Result<(), redb::Error> {
            let mut packs = write.open_table(PACKS)?;
            packs.remove(5)?;
            packs.insert(1, (100, 89))?;
            packs.insert(2, (100, 0))?;
            Ok(())
        };
        index.change(&IndexUpdates::default(), older).unwrap();
        drop(index);
        assert_eq!(listed(&open()), [vec![2], vec![4, 3], vec![1]]);
    }
}
