//! Maps inode numbers one-to-one into the range that programs can hold: 53 bits for JavaScript, or 32 with `compat32`.
//!
//! A number keeps its low bits. Its high bits, the block, become a slot that is derived from the block, so numbers are
//! the same on every mount unless two blocks want one slot. Slots are never freed: the kernel may still use them.

use foldhash::HashMap;
use fuser::INodeNo;
use kfs_base::mutex::{read_lock, write_lock};
use proto::Ino;
use std::sync::RwLock;

pub(super) struct InodeNumbers {
    low_bits: u32,
    /// The number of slots, without slot 0, which holds the root. It is prime, because namespaces and epochs advance
    /// inode numbers by powers of two.
    slots: u64,
    table: RwLock<Table>,
}

#[derive(Default)]
struct Table {
    slot_of: HashMap<u64, u64>,
    block_in: HashMap<u64, u64>,
}

/// The bit set in an inode number if no slot is free. The result is unique but large. No [`Ino`] has this bit.
const UNMAPPED: u64 = 1 << 63;

impl InodeNumbers {
    pub fn of_53_bits() -> InodeNumbers {
        InodeNumbers { low_bits: Ino::COUNTER_BITS, slots: 8191, table: RwLock::default() }
    }

    pub fn of_32_bits() -> InodeNumbers {
        InodeNumbers { low_bits: 16, slots: 65_521, table: RwLock::default() }
    }

    pub fn to_kernel(&self, ino: u64) -> INodeNo {
        INodeNo(self.slot(ino >> self.low_bits).map_or(ino | UNMAPPED, |slot| self.with_high_bits(ino, slot)))
    }

    pub fn to_fs(&self, INodeNo(ino): INodeNo) -> INodeNo {
        let table = read_lock(&self.table);
        let block = table.block_in.get(&(ino >> self.low_bits));
        INodeNo(block.map_or(ino & !UNMAPPED, |block| self.with_high_bits(ino, *block)))
    }

    fn with_high_bits(&self, ino: u64, high: u64) -> u64 {
        (high << self.low_bits) | (ino & ((1 << self.low_bits) - 1))
    }

    fn slot(&self, block: u64) -> Option<u64> {
        if block == 0 {
            return Some(0);
        }
        if let Some(slot) = read_lock(&self.table).slot_of.get(&block) {
            return Some(*slot);
        }
        let mut table = write_lock(&self.table);
        let mut probes = (0..self.slots).map(|step| (block - 1 + step) % self.slots + 1);
        let slot = probes.find(|slot| table.block_in.get(slot).is_none_or(|owner| *owner == block))?;
        table.slot_of.insert(block, slot);
        table.block_in.insert(slot, block);
        Some(slot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::NamespaceId;

    fn round_trip(numbers: &InodeNumbers, inos: &[u64]) -> Vec<u64> {
        let shown: Vec<u64> = inos.iter().map(|ino| numbers.to_kernel(*ino).0).collect();
        assert_eq!(Vec::from_iter(shown.iter().map(|ino| numbers.to_fs(INodeNo(*ino)).0)), inos);
        shown
    }

    #[test]
    fn numbers_of_any_namespace_and_epoch_fit() {
        let namespaces = [1, 2, 8191, 8192, 8193, 65_522, NamespaceId::MAX.0].map(NamespaceId);
        let inos = namespaces.map(|id| [1, 2, 70_000, 300 << 24].map(|counter| Ino::new(id, counter).0)).concat();
        for (numbers, bits) in [(InodeNumbers::of_53_bits(), 53), (InodeNumbers::of_32_bits(), 32)] {
            assert!(round_trip(&numbers, &inos).iter().all(|ino| (2..1 << bits).contains(ino)));
        }
    }

    #[test]
    fn numbers_below_2_to_the_53_do_not_change() {
        let inos = [1, (1 << 40) + 2, (1 << 53) - 1];
        assert_eq!(round_trip(&InodeNumbers::of_53_bits(), &inos), inos);
    }

    #[test]
    fn numbers_stay_unique_when_the_table_is_full() {
        let numbers = InodeNumbers { low_bits: 4, slots: 2, table: RwLock::default() };
        assert_eq!(round_trip(&numbers, &[0x31, 0x51, 0x11]), [0x11, 0x21, 0x11 | UNMAPPED]);
    }
}
