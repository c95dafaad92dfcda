//! Detects diverged replicas by comparing this server's recent state hashes with those that the active server reports.

use proto::message::Progress;
use std::collections::{BTreeMap, VecDeque};

/// Hashes kept for each partition: those of the last 65,536 records.
const MAX_RECENT_HASHES: usize = 1024;

/// Per partition: the most reported hashes to keep for offsets that this server has not reached.
const MAX_PENDING_HASHES: usize = 1024;

/// Two servers have different state hashes at the same offset of a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HashMismatch {
    pub partition: u32,
    /// Both hashes cover all records before this offset.
    pub at: u64,
    pub here: [u8; 32],
    pub there: [u8; 32],
}

#[derive(Default)]
pub struct Hashes {
    partitions: BTreeMap<u32, Partition>,
}

#[derive(Default)]
struct Partition {
    /// The next offset to apply, and the current state hash.
    applied: (u64, [u8; 32]),
    /// Offsets and hashes at multiples of [`Progress::HASH_EVERY`], oldest first.
    recent: VecDeque<(u64, [u8; 32])>,
    /// The active server's hashes for offsets beyond `applied`.
    ahead: BTreeMap<u64, [u8; 32]>,
    agreed: u64,
    /// The applied offset at the time of the last report.
    reported: Option<u64>,
}

impl Hashes {
    /// Records the state hash after all records before `next`, and compares it with the active server's if that is
    /// known.
    pub fn applied(&mut self, partition: u32, next: u64, hash: [u8; 32]) -> Result<(), HashMismatch> {
        let of = self.partitions.entry(partition).or_default();
        of.applied = (next, hash);
        if next.is_multiple_of(Progress::HASH_EVERY) {
            if of.recent.len() == MAX_RECENT_HASHES {
                of.recent.pop_front();
            }
            of.recent.push_back((next, hash));
        }
        while let Some(first) = of.ahead.first_entry()
            && *first.key() <= next
        {
            let (at, there) = first.remove_entry();
            if at == next {
                of.compare(partition, at, hash, there)?;
            }
        }
        Ok(())
    }

    /// Compares the active server's hash at offset `at` with the local one, now or when this server gets there.
    pub fn told(&mut self, partition: u32, at: u64, there: [u8; 32]) -> Result<(), HashMismatch> {
        let of = self.partitions.entry(partition).or_default();
        if at == 0 {
            return Ok(());
        }
        if at > of.applied.0 {
            of.ahead.insert(at, there);
            if of.ahead.len() > MAX_PENDING_HASHES {
                of.ahead.pop_first();
            }
            return Ok(());
        }
        let here = if at == of.applied.0 {
            Some(of.applied.1)
        } else {
            of.recent.binary_search_by_key(&at, |(at, _)| *at).ok().map(|found| of.recent[found].1)
        };
        here.map_or(Ok(()), |here| of.compare(partition, at, here, there))
    }

    /// The offset and hash for the next heartbeat, chosen so that other servers can compare them. All zeros if there is
    /// none yet.
    pub fn report(&mut self, partition: u32) -> (u64, [u8; 32]) {
        let of = self.partitions.entry(partition).or_default();
        let is_idle = of.reported.replace(of.applied.0) == Some(of.applied.0);
        if is_idle { of.applied } else { of.recent.back().copied().unwrap_or_default() }
    }

    /// The last offset at which the state hash matched the active server's, or 0 if none was compared.
    pub fn agreed(&self, partition: u32) -> u64 {
        self.partitions.get(&partition).map_or(0, |of| of.agreed)
    }
}

impl Partition {
    fn compare(&mut self, partition: u32, at: u64, here: [u8; 32], there: [u8; 32]) -> Result<(), HashMismatch> {
        if here != there {
            return Err(HashMismatch { partition, at, here, there });
        }
        self.agreed = self.agreed.max(at);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(of: u64) -> [u8; 32] {
        *blake3::hash(&of.to_le_bytes()).as_bytes()
    }

    fn at(next: u64) -> Hashes {
        let mut hashes = Hashes::default();
        for next in 1..=next {
            hashes.applied(3, next, hash(next)).expect("nothing was told");
        }
        hashes
    }

    #[test]
    fn hashes_are_compared_whichever_server_is_ahead() {
        let mut ahead = at(200);
        let mut behind = at(100);
        let (told, there) = ahead.report(3);
        assert_eq!((told, there), (192, hash(192)));
        behind.told(3, told, there).expect("not reached yet");
        assert_eq!(behind.agreed(3), 0);
        for next in 101..=192 {
            behind.applied(3, next, hash(next)).expect("the same");
        }
        assert_eq!(behind.agreed(3), 192);
        // Now the receiver is ahead, and its partition is idle.
        ahead.told(3, 64, hash(64)).expect("the same");
        ahead.told(3, 65, [0; 32]).expect("forgotten, so not compared");
        assert_eq!(ahead.agreed(3), 64);
        assert_eq!(ahead.report(3), (200, hash(200)));
        assert_eq!(at(10).report(3), (0, [0; 32]));
    }

    #[test]
    fn a_mismatch_is_reported() {
        let mut hashes = at(130);
        let mismatch = hashes.told(3, 128, [9; 32]).expect_err("another state");
        assert_eq!((mismatch.at, mismatch.here, mismatch.there), (128, hash(128), [9; 32]));
        hashes.told(3, 192, [9; 32]).expect("not reached yet");
        for next in 131..192 {
            hashes.applied(3, next, hash(next)).expect("nothing told of it");
        }
        assert!(hashes.applied(3, 192, hash(192)).is_err());
    }
}
