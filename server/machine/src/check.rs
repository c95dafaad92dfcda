//! Checks the invariants of a partition's state: links, counts, extents, chunk references, history and sessions. Tests,
//! the simulator and `kfs-server check` use it.
//!
//! Rows are read in key order, one namespace at a time. Memory grows with the inodes, chunks and history rows of the
//! largest namespace, so long keys are kept as fingerprints. An unreadable row is reported as a violation and causes no panic.

pub mod files;
mod history;
mod identity;
mod sessions;
mod shares;
mod tree;

use super::Machine;
use super::dump::MemoryState;
use super::kv::Kv;
use super::rows::{counted_chunk, is_referenced, prefix_end, table, try_decode};
use proto::chunk::ChunkName;
use proto::log::Topic;
use proto::{NamespaceId, SessionId};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;

/// The most violations that are described. Further violations are only counted.
pub const MAX_TOLD: usize = 100;

/// The statistics and violations of one partition's state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct StateReport {
    pub partition: u32,
    pub epoch: u32,
    /// The last applied record's offset.
    pub applied: Option<u64>,
    pub sessions: u64,
    pub namespaces: u64,
    pub inodes: u64,
    pub names: u64,
    pub extents: u64,
    /// The number of distinct referenced chunks, including those of history.
    pub chunks: u64,
    pub used_bytes: u64,
    pub history_rows: u64,
    pub history_bytes: u64,
    pub violations: Violations,
}

/// The invariant violations that a check has found.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Violations {
    pub count: u64,
    /// One line for each of the first [`MAX_TOLD`] violations.
    pub told: Vec<String>,
}

impl Violations {
    pub fn add(&mut self, violation: impl FnOnce() -> String) {
        self.count += 1;
        if self.told.len() < MAX_TOLD {
            self.told.push(violation());
        }
    }

    /// Notes a violation unless `holds`.
    pub fn check(&mut self, holds: bool, violation: impl FnOnce() -> String) {
        if !holds {
            self.add(violation);
        }
    }

    pub fn extend(&mut self, others: Violations) {
        self.count += others.count;
        self.told.extend(others.told);
        self.told.truncate(MAX_TOLD);
    }
}

const PAGE_ROWS: usize = 1024;

/// Stands for a chunk name or a row key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Fingerprint([u8; 16]);

/// The number of extents that reference each chunk.
type References = BTreeMap<Fingerprint, u64>;

impl Fingerprint {
    fn of(key: &[u8]) -> Fingerprint {
        Fingerprint(*blake3::hash(key).as_bytes().first_chunk().expect("a hash is longer"))
    }

    fn of_chunk(name: &ChunkName) -> Fingerprint {
        Fingerprint::of(&name.to_bytes())
    }
}

/// The state of a running check.
struct Check<'a> {
    machine: &'a Machine,
    live: &'a MemoryState,
    kv: &'a mut dyn Kv,
    report: StateReport,
}

/// Checks a partition's machine and rows. Calls `packed` once per namespace for each referenced chunk that is not
/// stored in a row. Such a chunk must be in a pack file once the server has ingested it.
pub fn check(machine: &Machine, kv: &mut dyn Kv, packed: &mut dyn FnMut(NamespaceId, &ChunkName)) -> StateReport {
    let live = &machine.memory_state();
    let applied = machine.last_applied().map(|at| at.offset);
    let sessions = live.sessions.len() as u64;
    let (partition, epoch) = (machine.partition, live.epoch.0);
    let report = StateReport { partition, epoch, applied, sessions, ..StateReport::default() };
    let mut check = Check { machine, live, kv, report };
    check.tables();
    check.sessions();
    check.shares();
    check.identities();
    let mut owners = BTreeMap::new();
    for namespace in check.namespaces() {
        check.report.namespaces += 1;
        let references = check.namespace(namespace);
        check.references(namespace, references, &mut owners, packed);
    }
    check.content(&owners);
    check.report
}

impl Check<'_> {
    /// Checks that every row belongs to a known table.
    fn tables(&mut self) {
        const KNOWN: &[u8] = &[
            table::INODE_RANGES,
            table::CONTENT,
            table::CHUNK,
            table::DIRENT,
            table::EXTENT,
            table::FREED,
            table::STAGED,
            table::HISTORY,
            table::INODE,
            table::LINK,
            table::META,
            table::NAMESPACE,
            table::OUTBOX,
            table::ORPHANED,
            table::SERVER_RUN,
            table::ENDED,
            table::ENDED_BY_TIME,
            table::USER,
            table::USER_ENDED,
            table::PAST,
            table::XATTR,
            table::TIMELINE,
            table::MARK,
            table::PINNED,
            table::SNAPSHOT,
            table::CHANGE,
            table::FEED,
            table::NAME,
            table::LAST_LOGIN,
            table::REVOKED,
            table::SHARES,
            table::AUTHOR,
            table::HISTORY_STATE,
            table::RETAINED,
            table::TOMBSTONE,
            table::DEVICE_ACTIONS,
            table::WRITER,
            table::DELETED_BY_RESTORE,
            table::TRANSFER,
            table::PARTIAL,
            table::IDENTITY,
        ];
        let mut from = vec![0];
        while let Some(key) = self.first(&from, &[0xff]) {
            self.report.violations.check(KNOWN.contains(&key[0]), || format!("a row of the unknown table {}", key[0]));
            from = prefix_end(&key[..1]);
        }
    }

    /// All namespaces that appear in row keys.
    fn namespaces(&mut self) -> Vec<NamespaceId> {
        let mut found = std::collections::BTreeSet::new();
        let by_number = [table::NAMESPACE, table::CHUNK, table::HISTORY, table::PAST];
        for (table, bytes) in by_number.map(|table| (table, 4)).into_iter().chain(
            [table::INODE, table::DIRENT, table::EXTENT, table::XATTR, table::LINK, table::ORPHANED]
                .map(|table| (table, 8)),
        ) {
            let mut from = vec![table];
            while let Some(key) = self.first(&from, &prefix_end(&[table])) {
                let number = key.get(1..5).zip(key.get(1..1 + bytes));
                let Some((short, long)) = number else {
                    self.report.violations.add(|| format!("the key {} is too short", hex::encode(&key)));
                    from = [&key[..], &[0]].concat();
                    continue;
                };
                let namespace = match bytes {
                    4 => NamespaceId(u32_at(short)),
                    _ => proto::Ino(u64_at(long)).namespace(),
                };
                found.insert(namespace);
                from = match bytes {
                    4 => prefix_end(&[&[table], short].concat()),
                    _ => [&[table], &proto::Ino::new(NamespaceId(namespace.0 + 1), 0).0.to_be_bytes()[..]].concat(),
                };
            }
        }
        found.into_iter().collect()
    }

    /// Checks the chunks' reference counts. Only one namespace may reference a chunk, or freeing it would destroy
    /// another namespace's data.
    fn references(
        &mut self,
        namespace: NamespaceId,
        mut references: References,
        owners: &mut BTreeMap<SessionId, NamespaceId>,
        packed: &mut dyn FnMut(NamespaceId, &ChunkName),
    ) {
        let prefix = [&[table::CHUNK][..], &namespace.0.to_be_bytes()].concat();
        self.rows_with_lookups::<u64>(&prefix, |check, key, count| {
            let violations = &mut check.report.violations;
            let Some(name) = counted_chunk(key) else {
                return violations.add(|| format!("a reference count has an invalid chunk name: {}", hex::encode(key)));
            };
            let found = references.remove(&Fingerprint::of_chunk(&name)).unwrap_or(0);
            violations.check(found == count, || {
                format!("the chunk {name} counts {count} references in namespace {}, there are {found}", namespace.0)
            });
            if found == 0 {
                return;
            }
            check.report.chunks += 1;
            let owner = *owners.entry(name.session).or_insert(namespace);
            violations.check(owner == namespace, || {
                format!("session {} has chunks in the namespaces {} and {}", name.session, owner.0, namespace.0)
            });
            let bytes = name.to_bytes();
            if check.kv.get(&[&[table::CONTENT][..], &bytes].concat()).is_none() {
                packed(namespace, &name);
            }
            let is_freed = check.kv.get(&[&[table::FREED][..], &name.session.0, &bytes].concat()).is_some();
            violations.check(!is_freed, || format!("the chunk {name} is referred to, and marked as freed"));
        });
        for count in references.into_values() {
            self.report.chunks += 1;
            self.report
                .violations
                .add(|| format!("a chunk has {count} references in namespace {} and no count", namespace.0));
        }
    }

    /// Checks that each chunk stored in a row matches its hash and is referenced.
    fn content(&mut self, owners: &BTreeMap<SessionId, NamespaceId>) {
        self.paged(&[table::CONTENT], |check, key, content| {
            let violations = &mut check.report.violations;
            let Some(name) = name_in(&key[1..]).filter(|name| name.topic == Topic::Requests) else {
                return violations.add(|| format!("inline content has an invalid name: {}", hex::encode(key)));
            };
            let whole = *blake3::hash(content).as_bytes() == name.hash;
            violations.check(whole, || format!("the content {name} does not match its hash"));
            let referred = owners.get(&name.session).is_some_and(|owner| is_referenced(check.kv, *owner, &name));
            violations.check(referred, || format!("nothing refers to the content {name}"));
        });
    }

    /// Visits all rows under a prefix. They are read in pages, so that `visit` can look up other rows.
    fn paged(&mut self, prefix: &[u8], mut visit: impl FnMut(&mut Self, &[u8], &[u8])) {
        let mut from = prefix.to_vec();
        loop {
            let mut page = Vec::new();
            self.kv.scan(&from, &prefix_end(prefix), &mut |key, value| {
                page.push((key.to_vec(), value.to_vec()));
                page.len() < PAGE_ROWS
            });
            page.iter().for_each(|(key, value)| visit(self, key, value));
            let Some((last, _)) = page.get(PAGE_ROWS - 1) else { return };
            from = [&last[..], &[0]].concat();
        }
    }

    /// Like [`Check::rows`], for a `visit` that looks up other rows.
    fn rows_with_lookups<T: DeserializeOwned>(&mut self, prefix: &[u8], mut visit: impl FnMut(&mut Self, &[u8], T)) {
        self.paged(prefix, |check, key, value| match try_decode(value) {
            Ok(row) => visit(check, key, row),
            Err(reason) => {
                check.report.violations.add(|| format!("the row {} cannot be read: {reason}", hex::encode(key)))
            }
        });
    }

    fn first(&mut self, from: &[u8], to: &[u8]) -> Option<Vec<u8>> {
        let mut found = None;
        self.kv.scan(from, to, &mut |key, _| {
            found = Some(key.to_vec());
            false
        });
        found
    }

    /// Visits all rows under a prefix, and reports those that cannot be decoded.
    fn rows<T: DeserializeOwned>(&mut self, prefix: &[u8], mut visit: impl FnMut(&mut Violations, &[u8], T)) {
        self.rows_with_lookups(prefix, |check, key, row| visit(&mut check.report.violations, key, row));
    }
}

fn name_in(bytes: &[u8]) -> Option<ChunkName> {
    ChunkName::from_bytes(bytes.try_into().ok()?).ok()
}

/// Reads a big-endian key field. Returns 0 if the field is too short.
fn u32_at(bytes: &[u8]) -> u32 {
    bytes.first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes))
}

fn u64_at(bytes: &[u8]) -> u64 {
    bytes.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
}
