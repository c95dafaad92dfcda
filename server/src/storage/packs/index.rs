//! The pack index: a database of chunk locations, staged chunks, freed chunks and ingest positions.
//!
//! A chunk's key is its full name, which starts with its log position, so a partition's chunks are adjacent and are
//! inserted in order. Each change is one durable transaction, and readers see the last committed one.

mod export;
mod keys;
mod scrub;
mod sparse;

pub use keys::CheckpointBoundary;
pub(super) use keys::ChunkLocation;
pub(super) use scrub::ScrubPass;
pub(super) use sparse::Fill;

use super::PackError;
use super::buffers::{IndexUpdates, IngestPosition};
use super::state_copy::ListedChunk;
use crate::storage::disk::Disk;
use crate::storage::disk::verified::is_damage;
use crate::storage::reason::Reason;
use crate::text::panic_reason;
use bytes::Bytes;
use keys::{freed_key, fresh_key, next_session, requests_at, requests_key, split_fresh};
use proto::chunk::ChunkName;
use proto::{Epoch, LogTime, NamespaceId, SessionId};
use redb::{Database, Durability, ReadableDatabase, ReadableTable, TableDefinition};
use redb::{ReadTransaction, WriteTransaction};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;

/// Name -> pack, offset, bytes.
const CHUNKS: TableDefinition<&[u8], &[u8]> = TableDefinition::new("chunks");
/// Name -> content, for chunks that are staged here until there are enough for a pack.
const STAGED: TableDefinition<&[u8], &[u8]> = TableDefinition::new("tail");
/// Partition of `chunks` -> epoch and first offset not ingested.
const INGESTED: TableDefinition<u32, (u32, u64)> = TableDefinition::new("ingested");
/// Partition of `chunks` -> [`IngestPosition::last`].
const LAST_INGESTED: TableDefinition<u32, [u8; 32]> = TableDefinition::new("last ingested");
const META: TableDefinition<&str, &[u8]> = TableDefinition::new("meta");
/// Pack and offset -> the name of the chunk at that location.
const LOCATIONS: TableDefinition<(u64, u32), &[u8]> = TableDefinition::new("places");
/// Pack -> its total bytes, and the bytes of its chunks that are still in [`CHUNKS`].
const PACKS: TableDefinition<u64, (u64, u64)> = TableDefinition::new("packs");
/// Packs that store block hashes after their chunks. Older servers write none.
const WITH_TRAILERS: TableDefinition<u64, ()> = TableDefinition::new("with trailers");
/// Unused packs whose files may not be deleted yet.
const OBSOLETE_PACKS: TableDefinition<u64, ()> = TableDefinition::new("doomed");
/// Pack -> the newest restore point that needs it.
const PINS: TableDefinition<u64, u64> = TableDefinition::new("pins");
/// Session and name -> namespace, for uploads that are not known to be referenced.
const FRESH: TableDefinition<&[u8], u32> = TableDefinition::new("fresh");
/// Session with uploads in [`FRESH`] -> the log time at which it was found to have ended.
const ENDED_SESSIONS: TableDefinition<&[u8], u64> = TableDefinition::new("over");
/// Freed chunks, keyed by [`CheckpointBoundary`] and name.
const FREED: TableDefinition<&[u8], ()> = TableDefinition::new("freed");

const CLUSTER: &str = "cluster";
const NEXT_PACK: &str = "next pack";
/// This key exists once [`LOCATIONS`] and [`PACKS`] cover every chunk.
const HAS_LOCATIONS: &str = "placed";
/// The key for the pack and offset at which the scrub continues.
const SCRUBBED: &str = "scrubbed";

/// The index's file name in the packs directory.
pub(crate) const FILE: &str = "index.redb";

/// One page of a listing covers this much content: about 100,000 chunks if all are small.
const LISTED_BYTES: usize = 256 << 20;

/// Bytes of the index kept in memory.
const CACHE_BYTES: usize = 32 << 20;

/// A newly written pack, to be added to the index.
pub(super) struct NewPack {
    pub pack: u64,
    pub locations: Vec<(ChunkName, ChunkLocation)>,
}

pub(super) struct Index {
    path: PathBuf,
    database: Database,
    exporting: AtomicBool,
}

impl Index {
    pub fn open(dir: &Path, cluster: [u8; 16], disk: &Disk) -> Result<Index, PackError> {
        let path = dir.join(FILE);
        let database = guarded(&path, "open", || Ok(disk.database(&path, CACHE_BYTES)?))?;
        let index = Index { path, database, exporting: AtomicBool::new(false) };
        let stored = index.run("open", || {
            let mut write = index.database.begin_write()?;
            write.set_quick_repair(true);
            // Create every table, so that read transactions can open them.
            write.open_table(CHUNKS)?;
            write.open_table(STAGED)?;
            write.open_table(INGESTED)?;
            write.open_table(LAST_INGESTED)?;
            write.open_table(LOCATIONS)?;
            write.open_table(PACKS)?;
            write.open_table(WITH_TRAILERS)?;
            write.open_table(OBSOLETE_PACKS)?;
            write.open_table(PINS)?;
            write.open_table(FRESH)?;
            write.open_table(ENDED_SESSIONS)?;
            write.open_table(FREED)?;
            let stored = {
                let mut meta = write.open_table(META)?;
                let stored = meta.get(CLUSTER)?.map(|v| v.value().to_vec());
                if stored.is_none() {
                    meta.insert(CLUSTER, cluster.as_slice())?;
                }
                stored
            };
            backfill_locations(&write)?;
            sparse::reconcile(&write)?;
            write.commit()?;
            Ok(stored)
        })?;
        match stored {
            Some(other) if other != cluster => Err(PackError::Index {
                tried: "use",
                path: index.path.display().to_string(),
                reason: Reason::other("it belongs to another cluster (another cluster.key)"),
            }),
            _ => Ok(index),
        }
    }

    pub fn find(&self, name: &ChunkName) -> Result<Option<ChunkLocation>, PackError> {
        self.read(|read| {
            let chunks = read.open_table(CHUNKS)?;
            Ok(chunks.get(name.to_bytes().as_slice())?.map(|value| ChunkLocation::decode(value.value())))
        })?
        .map(|location| {
            location
                .ok_or_else(|| self.error("understand", &"an entry has an unexpected length; run a newer kfs-server"))
        })
        .transpose()
    }

    pub fn has_trailers(&self, pack: u64) -> Result<bool, PackError> {
        self.read(|read| Ok(read.open_table(WITH_TRAILERS)?.get(pack)?.is_some()))
    }

    /// The staged chunks with their content, sorted by name.
    pub fn staged(&self) -> Result<Vec<(ChunkName, Bytes)>, PackError> {
        let rows = self.read(|read| {
            let staged = read.open_table(STAGED)?;
            let rows =
                staged.iter()?.map(|row| row.map(|(name, content)| (name.value().to_vec(), content.value().to_vec())));
            Ok(rows.collect::<Result<Vec<_>, _>>()?)
        })?;
        rows.into_iter().map(|(name, content)| Ok((self.name(&name)?, Bytes::from(content)))).collect()
    }

    /// Lists the chunks after `after`, up to about `bytes` of content but at least one, and whether the list ends
    /// there.
    ///
    /// Packed and staged chunks are merged in name order, so a paged listing misses none that move to a pack meanwhile.
    pub fn names(&self, after: Option<&ChunkName>, bytes: usize) -> Result<(Vec<ListedChunk>, bool), PackError> {
        let after = after.map(|name| name.to_bytes());
        let (rows, end) = self.read(|read| {
            let from = after.as_ref().map_or(Bound::Unbounded, |after| Bound::Excluded(after.as_slice()));
            let (chunks, staged) = (read.open_table(CHUNKS)?, read.open_table(STAGED)?);
            let range = (from, Bound::Unbounded);
            let (mut packed, mut waiting) = (chunks.range(range)?, staged.range(range)?);
            let (mut next_packed, mut next_waiting) = (packed.next().transpose()?, waiting.next().transpose()?);
            let (mut rows, mut sum) = (Vec::new(), 0);
            loop {
                let is_packed = match (&next_packed, &next_waiting) {
                    (Some((packed, _)), Some((waiting, _))) => packed.value() < waiting.value(),
                    (Some(_), None) => true,
                    (None, Some(_)) => false,
                    (None, None) => return Ok((rows, true)),
                };
                let (source, next) =
                    if is_packed { (&mut packed, &mut next_packed) } else { (&mut waiting, &mut next_waiting) };
                let Some((name, value)) = std::mem::replace(next, source.next().transpose()?) else { continue };
                let location = is_packed.then(|| ChunkLocation::decode(value.value())).flatten();
                sum += location.map_or(value.value().len(), |location| location.bytes as usize);
                if sum > bytes && !rows.is_empty() {
                    return Ok((rows, false));
                }
                rows.push(name.value().to_vec());
            }
        })?;
        let names: Vec<ChunkName> = rows.iter().map(|name| self.name(name)).collect::<Result<_, _>>()?;
        let listed = self.read(|read| {
            let fresh = read.open_table(FRESH)?;
            let of = |name: &ChunkName| {
                let found = fresh.get(fresh_key(name).as_slice())?;
                Ok::<_, redb::Error>((*name, found.map(|namespace| NamespaceId(namespace.value()))))
            };
            names.iter().map(of).collect()
        })?;
        Ok((listed, end))
    }

    /// A partition's inline chunks from this epoch and offset on, including later epochs.
    pub fn inline_chunks_from(
        &self,
        partition: u32,
        epoch: Epoch,
        offset: u64,
    ) -> Result<BTreeSet<ChunkName>, PackError> {
        let names = self.read(|read| {
            let (chunks, staged) = (read.open_table(CHUNKS)?, read.open_table(STAGED)?);
            let mut found = Vec::new();
            for table in [chunks, staged] {
                let mut from = Some((epoch, offset));
                // Keys sort by epoch first, so seek to this partition within each epoch.
                while let Some((epoch, offset)) = from.take() {
                    for row in table.range(requests_key(epoch, partition, offset).as_slice()..)? {
                        let (name, _) = row?;
                        match requests_at(name.value()) {
                            Some((at, of)) if (at, of) == (epoch, partition) => found.push(name.value().to_vec()),
                            Some((at, of)) => {
                                let passed = at == epoch || of > partition;
                                from = at.0.checked_add(passed.into()).map(|next| (Epoch(next), 0));
                                break;
                            }
                            None => break,
                        }
                    }
                }
            }
            Ok(found)
        })?;
        names.iter().map(|name| self.name(name)).collect()
    }

    pub fn ingested(&self) -> Result<BTreeMap<u32, IngestPosition>, PackError> {
        self.read(|read| {
            let (ingested, lasts) = (read.open_table(INGESTED)?, read.open_table(LAST_INGESTED)?);
            let mut all = BTreeMap::new();
            for row in ingested.iter()? {
                let (partition, at) = row?;
                let (partition, (epoch, next_offset)) = (partition.value(), at.value());
                let last = lasts.get(partition)?.map(|last| last.value());
                all.insert(partition, IngestPosition { epoch: Epoch(epoch), next_offset, last });
            }
            Ok(all)
        })
    }

    /// The number of the pack to be written next.
    pub fn next_pack(&self) -> Result<u64, PackError> {
        self.read(|read| {
            let meta = read.open_table(META)?;
            let stored = meta.get(NEXT_PACK)?;
            Ok(stored.and_then(|v| v.value().try_into().ok()).map_or(1, u64::from_be_bytes))
        })
    }

    /// Each pack's number, total bytes and used bytes.
    pub fn packs(&self) -> Result<Vec<(u64, u64, u64)>, PackError> {
        self.read(|read| {
            let packs = read.open_table(PACKS)?;
            let rows = packs.iter()?.map(|row| row.map(|(pack, of)| (pack.value(), of.value().0, of.value().1)));
            Ok(rows.collect::<Result<_, _>>()?)
        })
    }

    /// The unused packs that no restore point needs.
    pub fn obsolete(&self) -> Result<Vec<u64>, PackError> {
        // Checked before the transaction begins, because an export writes its pins before it ends.
        if self.is_exporting() {
            return Ok(Vec::new());
        }
        self.read(|read| {
            let (obsolete, pins, mut packs) = (read.open_table(OBSOLETE_PACKS)?, read.open_table(PINS)?, Vec::new());
            for row in obsolete.iter()? {
                let pack = row?.0.value();
                packs.extend(pins.get(pack)?.is_none().then_some(pack));
            }
            Ok(packs)
        })
    }

    /// Chunks of a single pack in storage order, starting at the pack and offset `from`: about `bytes`, but at least
    /// one.
    pub fn locations(&self, from: (u64, u32), bytes: u64) -> Result<Vec<(ChunkName, ChunkLocation)>, PackError> {
        let rows = self.read(|read| {
            let (locations, chunks) = (read.open_table(LOCATIONS)?, read.open_table(CHUNKS)?);
            let (mut found, mut sum): (Vec<(Vec<u8>, ChunkLocation)>, u64) = (Vec::new(), 0);
            for row in locations.range(from..)? {
                let (location, name) = row?;
                let (pack, _) = location.value();
                if found.first().is_some_and(|(_, first)| first.pack != pack) || (sum >= bytes && !found.is_empty()) {
                    break;
                }
                if let Some(at) = chunks.get(name.value())?.and_then(|value| ChunkLocation::decode(value.value())) {
                    sum += u64::from(at.bytes);
                    found.push((name.value().to_vec(), at));
                }
            }
            Ok(found)
        })?;
        rows.into_iter().map(|(name, at)| Ok((self.name(&name)?, at))).collect()
    }

    /// The saved pack and offset at which the scrub continues.
    pub fn scrubbed(&self) -> Result<(u64, u32), PackError> {
        self.read(|read| {
            let meta = read.open_table(META)?;
            let stored = meta.get(SCRUBBED)?;
            let location = stored.and_then(|v| ChunkLocation::decode(v.value()));
            Ok(location.map_or((0, 0), |location| (location.pack, location.offset)))
        })
    }

    /// Up to `limit` sessions after `after` that have uploads in [`FRESH`]. Each comes with one upload's partition, and
    /// the time when the session was found to have ended.
    pub fn fresh_sessions(
        &self,
        after: Option<SessionId>,
        limit: usize,
    ) -> Result<Vec<(SessionId, u32, Option<LogTime>)>, PackError> {
        self.read(|read| {
            let (fresh, ended) = (read.open_table(FRESH)?, read.open_table(ENDED_SESSIONS)?);
            let mut from = after.map_or(Some(vec![0; 16]), next_session);
            let mut found = Vec::new();
            while let Some(start) = from.take()
                && found.len() < limit
            {
                let Some(row) = fresh.range(start.as_slice()..)?.next() else { break };
                let (key, _) = row?;
                let Some((session, name)) = split_fresh(key.value()) else { break };
                let ended_at = ended.get(session.0.as_slice())?.map(|at| LogTime(at.value()));
                found.push((session, name.partition, ended_at));
                from = next_session(session);
            }
            Ok(found)
        })
    }

    /// Up to `limit` of a session's uploads that are not known to be referenced, each with its namespace.
    pub fn fresh_of(
        &self,
        session: SessionId,
        after: Option<ChunkName>,
        limit: usize,
    ) -> Result<Vec<(NamespaceId, ChunkName)>, PackError> {
        self.read(|read| {
            let fresh = read.open_table(FRESH)?;
            let mut found = Vec::new();
            let start = after.as_ref().map_or_else(|| session.0.to_vec(), fresh_key);
            for row in fresh.range((Bound::Excluded(start.as_slice()), Bound::Unbounded))? {
                let (key, namespace) = row?;
                match split_fresh(key.value()) {
                    Some((of, name)) if of == session && found.len() < limit => {
                        found.push((NamespaceId(namespace.value()), name));
                    }
                    _ => break,
                }
            }
            Ok(found)
        })
    }

    /// The checkpoint boundaries that have freed chunks.
    pub fn boundaries(&self) -> Result<BTreeSet<CheckpointBoundary>, PackError> {
        self.read(|read| {
            let freed = read.open_table(FREED)?;
            let rows = freed.iter()?.map(|row| row.map(|(key, _)| CheckpointBoundary::decode(key.value())));
            Ok(rows.collect::<Result<Vec<_>, _>>()?.into_iter().flatten().collect())
        })
    }

    /// Up to `limit` of the freed chunks that are assigned to this boundary.
    pub fn freed(&self, boundary: CheckpointBoundary, limit: usize) -> Result<Vec<ChunkName>, PackError> {
        let names = self.read(|read| {
            let freed = read.open_table(FREED)?;
            let prefix = boundary.encode();
            let mut names = Vec::new();
            for row in freed.range(prefix.as_slice()..)? {
                let (key, _) = row?;
                if !key.value().starts_with(&prefix) || names.len() == limit {
                    break;
                }
                names.push(key.value()[prefix.len()..].to_vec());
            }
            Ok(names)
        })?;
        names.iter().map(|name| self.name(name)).collect()
    }

    /// Visits every chunk's name with its location.
    pub fn each(&self, mut visit: impl FnMut(ChunkName, ChunkLocation)) -> Result<(), PackError> {
        self.read(|read| {
            for row in read.open_table(CHUNKS)?.iter()? {
                let (name, location) = row?;
                let location = ChunkLocation::decode(location.value())
                    .ok_or_else(|| self.error("understand", &"a chunk location has an invalid length"));
                match location.and_then(|location| Ok((self.name(name.value())?, location))) {
                    Ok((name, location)) => visit(name, location),
                    Err(error) => return Ok(Err(error)),
                }
            }
            Ok(Ok(()))
        })?
    }

    /// Drops the chunks after `after` that fail `is_needed`, and clears the ingest positions and the lists of uploads
    /// and freed chunks. Stops after about `limit` drops, and returns the name at which to resume.
    pub fn keep_only(
        &self,
        mut after: Option<ChunkName>,
        mut is_needed: impl FnMut(&ListedChunk) -> bool,
        limit: usize,
    ) -> Result<Option<ChunkName>, PackError> {
        let mut gone = Vec::new();
        let end = loop {
            let (listed, end) = self.names(after.as_ref(), LISTED_BYTES)?;
            after = listed.last().map(|(name, _)| *name);
            gone.extend(listed.into_iter().filter(|chunk| !is_needed(chunk)).map(|(name, _)| name));
            if end || gone.len() >= limit {
                break end;
            }
        };
        self.change(&IndexUpdates::default(), |write| {
            let mut tables = Tables::open(write)?;
            let mut staged = write.open_table(STAGED)?;
            for name in &gone {
                tables.forget(name)?;
                staged.remove(name.to_bytes().as_slice())?;
            }
            write.open_table(INGESTED)?.retain(|_, _| false)?;
            write.open_table(LAST_INGESTED)?.retain(|_, _| false)?;
            // The next call still needs to recognise uploads.
            if end {
                write.open_table(FRESH)?.retain(|_, _| false)?;
            }
            write.open_table(ENDED_SESSIONS)?.retain(|_, _| false)?;
            write.open_table(FREED)?.retain(|_, _| false)?;
            Ok(())
        })?;
        Ok(after.filter(|_| !end))
    }

    /// Durably marks the pack numbers below `next` as used.
    pub fn reserve_packs_below(&self, next: u64) -> Result<(), PackError> {
        self.change(&IndexUpdates::default(), |write| set_next_pack(write, next))
    }

    /// Adds packs that are durable in the object store, and removes the staged copies of the chunks in `were_staged`.
    pub fn add_packs(
        &self,
        packs: &[NewPack],
        were_staged: &[ChunkName],
        updates: &IndexUpdates,
    ) -> Result<(), PackError> {
        self.change(updates, |write| {
            let mut tables = Tables::open(write)?;
            for new in packs {
                for (name, location) in &new.locations {
                    // A repaired chunk gives up the location of its damaged copy.
                    tables.forget(name)?;
                    tables.set_location(name, *location)?;
                }
                let bytes = new.locations.iter().map(|(_, location)| u64::from(location.bytes)).sum();
                tables.set_usage(new.pack, Some((bytes, bytes)))?;
                write.open_table(WITH_TRAILERS)?.insert(new.pack, ())?;
                set_next_pack(write, new.pack + 1)?;
            }
            let mut staged = write.open_table(STAGED)?;
            for name in were_staged {
                staged.remove(name.to_bytes().as_slice())?;
            }
            Ok(())
        })
    }

    /// Stores chunks in the index database until there are enough for a pack.
    pub fn stage(&self, chunks: &[(ChunkName, Bytes)], updates: &IndexUpdates) -> Result<(), PackError> {
        self.change(updates, |write| {
            let mut tables = Tables::open(write)?;
            let mut staged = write.open_table(STAGED)?;
            for (name, content) in chunks {
                // A repaired chunk gives up the location of its damaged copy.
                tables.forget(name)?;
                staged.insert(name.to_bytes().as_slice(), &content[..])?;
            }
            Ok(())
        })
    }

    /// Points the live chunks of the packs in `from` at their copies in `packs`, and marks the old packs as obsolete.
    pub fn replace_packs(&self, from: &[u64], packs: &[NewPack], updates: &IndexUpdates) -> Result<(), PackError> {
        self.change(updates, |write| {
            let mut tables = Tables::open(write)?;
            for new in packs {
                let (mut bytes, mut used) = (0, 0);
                for (name, location) in &new.locations {
                    bytes += u64::from(location.bytes);
                    if tables.find(name)?.is_some_and(|at| from.contains(&at.pack)) {
                        tables.forget(name)?;
                        tables.set_location(name, *location)?;
                        used += u64::from(location.bytes);
                    }
                }
                tables.set_usage(new.pack, Some((bytes, used)))?;
                write.open_table(WITH_TRAILERS)?.insert(new.pack, ())?;
                set_next_pack(write, new.pack + 1)?;
            }
            let mut obsolete = write.open_table(OBSOLETE_PACKS)?;
            for pack in from {
                tables.set_usage(*pack, None)?;
                write.open_table(WITH_TRAILERS)?.remove(pack)?;
                obsolete.insert(pack, ())?;
            }
            Ok(())
        })
    }

    /// Records that the files of these obsolete packs are deleted.
    pub fn forget_obsolete(&self, packs: &[u64], updates: &IndexUpdates) -> Result<(), PackError> {
        self.change(updates, |write| {
            let mut obsolete = write.open_table(OBSOLETE_PACKS)?;
            for pack in packs {
                obsolete.remove(pack)?;
            }
            Ok(())
        })
    }

    /// Removes chunks from the index, including the freed list of `boundary`.
    pub fn drop_chunks(
        &self,
        names: &[ChunkName],
        boundary: CheckpointBoundary,
        updates: &IndexUpdates,
    ) -> Result<(), PackError> {
        self.change(updates, |write| {
            let mut tables = Tables::open(write)?;
            let mut staged = write.open_table(STAGED)?;
            let mut fresh = write.open_table(FRESH)?;
            let mut freed = write.open_table(FREED)?;
            for name in names {
                tables.forget(name)?;
                staged.remove(name.to_bytes().as_slice())?;
                fresh.remove(fresh_key(name).as_slice())?;
                freed.remove(freed_key(boundary, name).as_slice())?;
            }
            Ok(())
        })
    }

    /// Clears the freed list of `boundary` but keeps its chunks. The replay of the log frees them again.
    pub fn forget_boundary(&self, boundary: CheckpointBoundary, updates: &IndexUpdates) -> Result<(), PackError> {
        self.change(updates, |write| {
            let mut freed = write.open_table(FREED)?;
            let prefix = boundary.encode();
            let keys: Vec<Vec<u8>> = freed
                .range(prefix.as_slice()..)?
                .map(|row| row.map(|(key, _)| key.value().to_vec()))
                .take_while(|key| key.as_ref().is_ok_and(|key| key.starts_with(&prefix)))
                .collect::<Result<_, _>>()?;
            for key in keys {
                freed.remove(key.as_slice())?;
            }
            Ok(())
        })
    }

    /// Stores the end times of the sessions in `seen`, forgets the sessions in `done`, and removes the referenced
    /// uploads in `settled` from [`FRESH`].
    pub fn update_ended_sessions(
        &self,
        seen: &[(SessionId, LogTime)],
        done: &[SessionId],
        settled: &[ChunkName],
        updates: &IndexUpdates,
    ) -> Result<(), PackError> {
        self.change(updates, |write| {
            let mut ended = write.open_table(ENDED_SESSIONS)?;
            for (session, at) in seen {
                ended.insert(session.0.as_slice(), at.0)?;
            }
            for session in done {
                ended.remove(session.0.as_slice())?;
            }
            let mut fresh = write.open_table(FRESH)?;
            for name in settled {
                fresh.remove(fresh_key(name).as_slice())?;
            }
            Ok(())
        })
    }

    fn change(
        &self,
        updates: &IndexUpdates,
        change: impl FnOnce(&WriteTransaction) -> Result<(), redb::Error>,
    ) -> Result<(), PackError> {
        self.run("write to", || {
            let mut write = self.database.begin_write()?;
            write.set_durability(Durability::Immediate)?;
            write.set_quick_repair(true);
            change(&write)?;
            {
                let (mut ingested, mut lasts) = (write.open_table(INGESTED)?, write.open_table(LAST_INGESTED)?);
                for (partition, reached) in &updates.ingested {
                    ingested.insert(partition, (reached.epoch.0, reached.next_offset))?;
                    match reached.last {
                        Some(last) => lasts.insert(partition, last)?,
                        None => lasts.remove(partition)?,
                    };
                }
                let mut fresh = write.open_table(FRESH)?;
                for (namespace, name) in &updates.fresh {
                    fresh.insert(fresh_key(name).as_slice(), namespace.0)?;
                }
                let mut freed = write.open_table(FREED)?;
                for (boundary, name) in &updates.freed {
                    freed.insert(freed_key(*boundary, name).as_slice(), ())?;
                }
                if let Some((pack, offset)) = updates.scrubbed {
                    let location = ChunkLocation { pack, offset, bytes: 0 };
                    write.open_table(META)?.insert(SCRUBBED, location.encode().as_slice())?;
                }
            }
            write.commit()?;
            Ok(())
        })
    }

    fn read<T>(&self, read: impl FnOnce(&ReadTransaction) -> Result<T, redb::Error>) -> Result<T, PackError> {
        self.run("read", || read(&self.database.begin_read()?))
    }

    pub(super) fn run<T>(
        &self,
        tried: &'static str,
        work: impl FnOnce() -> Result<T, redb::Error>,
    ) -> Result<T, PackError> {
        guarded(&self.path, tried, work)
    }

    pub fn name(&self, bytes: &[u8]) -> Result<ChunkName, PackError> {
        let bytes = bytes.try_into().map_err(|e| self.error("understand", &e))?;
        ChunkName::from_bytes(bytes).map_err(|e| self.error("understand", &e))
    }

    pub fn error(&self, tried: &'static str, reason: &dyn std::fmt::Display) -> PackError {
        PackError::Index { tried, path: self.path.display().to_string(), reason: Reason::other(reason) }
    }
}

/// Raises the next pack number. It never falls, because a refused upload may have reserved a higher one.
fn set_next_pack(write: &WriteTransaction, next: u64) -> Result<(), redb::Error> {
    let (mut meta, next) = (write.open_table(META)?, next.to_be_bytes());
    if meta.get(NEXT_PACK)?.is_none_or(|stored| stored.value() < next.as_slice()) {
        meta.insert(NEXT_PACK, next.as_slice())?;
    }
    Ok(())
}

/// Runs a database operation and turns a panic into an error. redb can panic on a damaged file, which would poison a
/// lock that other threads need to see the failure.
fn guarded<T>(path: &Path, tried: &'static str, work: impl FnOnce() -> Result<T, redb::Error>) -> Result<T, PackError> {
    let path = || path.display().to_string();
    let error = match std::panic::catch_unwind(AssertUnwindSafe(work)) {
        Ok(Ok(done)) => return Ok(done),
        Ok(Err(error)) => error,
        Err(panic) => return Err(PackError::IndexDamaged { path: path(), reason: panic_reason(&*panic) }),
    };
    Err(match is_damage(&error) {
        true => PackError::IndexDamaged { path: path(), reason: error.to_string() },
        false => PackError::Index { tried, path: path(), reason: Reason::of(&error) },
    })
}

/// The tables of chunk locations and pack usage, which must change together.
struct Tables<'a> {
    chunks: redb::Table<'a, &'static [u8], &'static [u8]>,
    locations: redb::Table<'a, (u64, u32), &'static [u8]>,
    packs: redb::Table<'a, u64, (u64, u64)>,
    sparse: redb::Table<'a, sparse::SparseKey, u64>,
}

impl<'a> Tables<'a> {
    fn open(write: &'a WriteTransaction) -> Result<Tables<'a>, redb::Error> {
        let (chunks, locations, packs) =
            (write.open_table(CHUNKS)?, write.open_table(LOCATIONS)?, write.open_table(PACKS)?);
        Ok(Tables { chunks, locations, packs, sparse: write.open_table(sparse::SPARSE)? })
    }

    fn find(&self, name: &ChunkName) -> Result<Option<ChunkLocation>, redb::Error> {
        let found = self.chunks.get(name.to_bytes().as_slice())?;
        Ok(found.and_then(|value| ChunkLocation::decode(value.value())))
    }

    /// Removes a chunk's location, and subtracts its size from its pack's used bytes.
    fn forget(&mut self, name: &ChunkName) -> Result<(), redb::Error> {
        let Some(at) = self.find(name)? else { return Ok(()) };
        self.chunks.remove(name.to_bytes().as_slice())?;
        self.locations.remove((at.pack, at.offset))?;
        let of = self.packs.get(at.pack)?.map(|of| of.value());
        if let Some((bytes, used)) = of {
            self.set_usage(at.pack, Some((bytes, used.saturating_sub(u64::from(at.bytes)))))?;
        }
        Ok(())
    }

    /// Records a chunk's location. The caller updates the pack's usage.
    fn set_location(&mut self, name: &ChunkName, at: ChunkLocation) -> Result<(), redb::Error> {
        let name = name.to_bytes();
        self.chunks.insert(name.as_slice(), at.encode().as_slice())?;
        self.locations.insert((at.pack, at.offset), name.as_slice())?;
        Ok(())
    }
}

/// Fills [`LOCATIONS`] and [`PACKS`] once, for an index that predates them.
fn backfill_locations(write: &WriteTransaction) -> Result<(), redb::Error> {
    let mut meta = write.open_table(META)?;
    if meta.get(HAS_LOCATIONS)?.is_some() {
        return Ok(());
    }
    let (chunks, mut locations) = (write.open_table(CHUNKS)?, write.open_table(LOCATIONS)?);
    let mut sums: BTreeMap<u64, u64> = BTreeMap::new();
    for row in chunks.iter()? {
        let (name, at) = row?;
        if let Some(at) = ChunkLocation::decode(at.value()) {
            locations.insert((at.pack, at.offset), name.value())?;
            *sums.entry(at.pack).or_default() += u64::from(at.bytes);
        }
    }
    let mut packs = write.open_table(PACKS)?;
    for (pack, bytes) in sums {
        packs.insert(pack, (bytes, bytes))?;
    }
    meta.insert(HAS_LOCATIONS, [1].as_slice())?;
    Ok(())
}
