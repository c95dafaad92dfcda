//! The names and attributes that the kernel may cache under this session's delegations.
//!
//! * An entry outlasts neither [`KEEP_MS`] nor the leases. There are at most [`MAX_ENTRIES`] entries.
//! * An entry is recorded in the step that checks its delegation, and a recall collects entries after the delegation
//!   has ended, so it misses none.
//! * The result of an operation that began before a recall is not cached.
//! * The core confirms a recall once the kernel has dropped the entries, or they have expired.

use super::table::Leases;
use foldhash::{HashMap, HashSet};
use kfs_base::mutex::lock;
use proto::message::Lease;
use proto::planted::{Bug, planted};
use proto::{Ino, Name};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

/// How long the kernel may cache an entry. A recall waits this long if the invalidation blocks, as it does during a
/// lookup in the entry's directory.
pub const KEEP_MS: u64 = 1_000;

/// The limit on recorded names and inodes.
const MAX_ENTRIES: usize = 1 << 16;

/// The entries that the kernel must drop.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StaleEntries {
    /// The inodes whose attributes are stale.
    pub inodes: Vec<Ino>,
    pub names: Vec<(Ino, Name)>,
    /// When the entries expire anyway, by [`proto::clock::monotonic_ms`].
    pub until_ms: u64,
}

impl StaleEntries {
    pub fn is_empty(&self) -> bool {
        self.inodes.is_empty() && self.names.is_empty()
    }
}

/// The number of recalls at the start of an operation; see [`KernelEntries::since`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecallCount(u64);

#[derive(Default)]
pub struct KernelEntries {
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    by_lease: HashMap<Lease, Entries>,
    /// The number of names and inodes under all leases.
    count: usize,
    recalls: u64,
    until_ms: u64,
}

#[derive(Default)]
struct Entries {
    until_ms: u64,
    inodes: HashSet<Ino>,
    names: HashSet<Name>,
}

impl KernelEntries {
    /// The current recall count. Call this before an operation reads anything that the kernel may cache.
    pub fn since(&self) -> RecallCount {
        RecallCount(self.table().recalls)
    }

    /// How long the kernel may cache the attributes of an inode under the lease `covering`.
    pub fn attributes(&self, leases: &Leases, since: RecallCount, covering: Lease, ino: Ino) -> Duration {
        self.record(leases, since, covering, |entries| entries.inodes.insert(ino))
    }

    /// How long the kernel may cache a directory entry, or its absence.
    pub fn name(&self, leases: &Leases, since: RecallCount, dir: Ino, name: &Name) -> Duration {
        self.record(leases, since, Lease::Dir(dir), |entries| entries.names.insert(name.clone()))
    }

    fn record(
        &self,
        leases: &Leases,
        since: RecallCount,
        lease: Lease,
        note: impl FnOnce(&mut Entries) -> bool,
    ) -> Duration {
        let now_ms = proto::clock::monotonic_ms();
        let mut table = self.table();
        let table = &mut *table;
        if table.recalls != since.0 {
            return Duration::ZERO;
        }
        let Some(until_ms) = leases.delegated_until_ms(now_ms, &lease) else { return Duration::ZERO };
        if table.count >= MAX_ENTRIES {
            table.remove_expired(now_ms);
            if table.count >= MAX_ENTRIES {
                return Duration::ZERO;
            }
        }
        let until_ms = until_ms.min(now_ms + KEEP_MS);
        table.until_ms = table.until_ms.max(until_ms);
        let entries = table.by_lease.entry(lease).or_default();
        if entries.until_ms <= now_ms {
            table.count -= std::mem::take(entries).len();
        }
        entries.until_ms = entries.until_ms.max(until_ms);
        table.count += usize::from(note(entries));
        Duration::from_millis(until_ms.saturating_sub(now_ms))
    }

    /// Removes and returns the entries under these delegations, which must have ended.
    pub fn recall(&self, leases: &[Lease]) -> StaleEntries {
        let mut table = self.table();
        let by_lease: Vec<_> =
            leases.iter().filter_map(|lease| table.by_lease.remove(lease).map(|entries| (*lease, entries))).collect();
        table.take_stale(by_lease)
    }

    /// Removes and returns all entries.
    pub fn recall_all(&self) -> StaleEntries {
        let mut table = self.table();
        let by_lease = std::mem::take(&mut table.by_lease);
        table.take_stale(by_lease)
    }

    /// When all entries that the kernel has now will have expired.
    pub(crate) fn until_ms(&self) -> u64 {
        self.table().until_ms
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        // After any step, the table lists at least the entries that the kernel has, so a panic leaves it safe.
        lock(&self.table)
    }
}

impl Table {
    /// Counts a recall, and collects the entries that were removed for it.
    fn take_stale(&mut self, by_lease: impl IntoIterator<Item = (Lease, Entries)>) -> StaleEntries {
        self.recalls += 1;
        let mut stale = StaleEntries::default();
        for (lease, entries) in by_lease {
            self.count -= entries.len();
            entries.add_to(&lease, &mut stale);
        }
        if planted(Bug::KernelKeepsRecalled) { StaleEntries::default() } else { stale }
    }

    fn remove_expired(&mut self, now_ms: u64) {
        self.by_lease.retain(|_, entries| entries.until_ms > now_ms);
        self.count = self.by_lease.values().map(Entries::len).sum();
    }
}

impl Entries {
    fn len(&self) -> usize {
        self.inodes.len() + self.names.len()
    }

    fn add_to(self, lease: &Lease, stale: &mut StaleEntries) {
        stale.until_ms = stale.until_ms.max(self.until_ms);
        stale.inodes.extend(self.inodes);
        if let Lease::Dir(dir) = lease {
            stale.names.extend(self.names.into_iter().map(|name| (*dir, name)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LEASE_MS;
    use proto::{Epoch, Position};

    const D: Lease = Lease::Dir(Ino(1));

    fn delegated() -> Leases {
        let leases = Leases::default();
        let (now_ms, at) = (proto::clock::monotonic_ms(), Position { epoch: Epoch(1), ..Position::default() });
        leases.extend(now_ms, now_ms, at);
        leases.granted(at, &[D, Lease::Dir(Ino(2))]);
        leases.add_delegations(&[D]);
        leases
    }

    fn name() -> Name {
        Name::new(b"n").expect("a name")
    }

    #[test]
    fn only_delegated_entries_are_cached_and_a_recall_invalidates_them() {
        let (cache, leases) = (KernelEntries::default(), delegated());
        let since = cache.since();
        assert_eq!(cache.name(&leases, since, Ino(2), &name()), Duration::ZERO, "leased, but not delegated");
        let kept = cache.name(&leases, since, Ino(1), &name());
        assert!(kept > Duration::from_millis(KEEP_MS / 2) && kept <= Duration::from_millis(KEEP_MS), "{kept:?}");
        assert!(!cache.attributes(&leases, since, D, Ino(7)).is_zero());
        assert!(cache.recall(&[Lease::Dir(Ino(2))]).is_empty());
        leases.invalidate(Position::default(), &[D], false);
        let stale = cache.recall(&[D]);
        assert_eq!((stale.inodes, stale.names), (vec![Ino(7)], vec![(Ino(1), name())]));
        assert!(cache.recall(&[D]).is_empty(), "once");
    }

    /// The operation may have read its data before the recall, and finish after the directory is delegated again.
    #[test]
    fn the_result_of_an_operation_from_before_a_recall_is_not_cached() {
        let (cache, leases) = (KernelEntries::default(), delegated());
        let since = cache.since();
        cache.recall(&[D]);
        assert_eq!(cache.attributes(&leases, since, D, Ino(7)), Duration::ZERO);
        assert!(!cache.attributes(&leases, cache.since(), D, Ino(7)).is_zero());
    }

    #[test]
    fn no_entry_outlasts_the_leases() {
        let (cache, leases) = (KernelEntries::default(), Leases::default());
        let (now_ms, at) = (proto::clock::monotonic_ms(), Position { epoch: Epoch(1), ..Position::default() });
        leases.extend(now_ms, (now_ms + 100).saturating_sub(LEASE_MS), at);
        leases.granted(at, &[D]);
        leases.add_delegations(&[D]);
        assert!(cache.attributes(&leases, cache.since(), D, Ino(7)) <= Duration::from_millis(100));
    }

    #[test]
    fn the_number_of_entries_is_bounded() {
        let cache = KernelEntries::default();
        let leases = delegated();
        let since = cache.since();
        let record = |ino| cache.attributes(&leases, since, D, Ino(ino));
        let kept = (0..2 * MAX_ENTRIES as u64).filter(|ino| !record(*ino).is_zero()).count();
        // On a slow machine, the first entries may expire.
        assert!(kept >= MAX_ENTRIES && cache.recall_all().inodes.len() <= MAX_ENTRIES, "{kept}");
        assert_eq!(cache.table().count, 0);
    }
}
