//! Bounds the chunks that each user's transfers have uploaded and never referenced.
//!
//! A chunk counts once two rounds have found it unused. Beyond the bound, the active server asks the state machine to
//! free the oldest, so all servers drop the same ones.

use super::{Maintenance, SESSIONS_PER_QUERY, UPLOADS_PER_QUERY};
use crate::error::ServerError;
use crate::state::query::Query;
use proto::chunk::ChunkName;
use proto::log::REQUEST_PARTITIONS;
use proto::{NamespaceId, SessionId};
use std::collections::BTreeMap;
use std::time::Duration;

pub(super) const INTERVAL: Duration = Duration::from_secs(30);
/// The most unused chunks that one user may keep: up to 64 MiB, twice what one client has in flight.
pub(crate) const MAX_UNUSED_CHUNKS: usize = 128;
/// The most pages of one session's uploads that a round examines.
const MAX_PAGES: usize = 32;
/// Further chunks wait for a later round.
const MAX_TRACKED_CHUNKS: usize = 1 << 17;

#[derive(Default)]
pub(crate) struct UnusedUploads {
    sessions: BTreeMap<SessionId, Scan>,
    rounds: u64,
    /// The number of uploads at the last round.
    ingested: u64,
    has_work: bool,
}

/// The progress of the search through one session's uploads.
#[derive(Default)]
struct Scan {
    last: Option<ChunkName>,
    /// The unused chunks, each with the round that found it.
    unused: BTreeMap<ChunkName, u64>,
}

/// An unused chunk. Candidates sort in the order in which they are freed; those of live sessions come last, because
/// they may still be referenced.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    is_live: bool,
    round: u64,
    name: ChunkName,
}

impl UnusedUploads {
    pub async fn round(&mut self, maintenance: &Maintenance) -> Result<(), ServerError> {
        let ingested: u64 = (0..REQUEST_PARTITIONS).map(|partition| maintenance.packs.next_to_ingest(partition)).sum();
        let has_new = self.ingested != ingested && ingested > MAX_UNUSED_CHUNKS as u64;
        // New uploads reach the index only with a checkpoint, so one more round follows them.
        if !std::mem::replace(&mut self.has_work, has_new) && !has_new {
            return Ok(());
        }
        (self.ingested, self.rounds) = (ingested, self.rounds + 1);
        let mut excess: BTreeMap<(u32, SessionId), Vec<ChunkName>> = BTreeMap::new();
        for mut chunks in self.scan_all(maintenance).await?.into_values() {
            self.has_work |= chunks.len() > MAX_UNUSED_CHUNKS;
            chunks.retain(|chunk| chunk.round < self.rounds);
            chunks.sort_unstable();
            for Candidate { name, .. } in chunks.into_iter().rev().skip(MAX_UNUSED_CHUNKS) {
                excess.entry((name.partition, name.session)).or_default().push(name);
            }
        }
        for ((partition, session), chunks) in excess {
            for chunks in chunks.chunks(UPLOADS_PER_QUERY).map(<[ChunkName]>::to_vec) {
                maintenance.queries.send(|reply| Query::Discard { partition, session, chunks, reply }).await;
            }
        }
        Ok(())
    }

    /// The unused chunks by their user's home.
    async fn scan_all(
        &mut self,
        maintenance: &Maintenance,
    ) -> Result<BTreeMap<NamespaceId, Vec<Candidate>>, ServerError> {
        let (mut earlier, mut after) = (std::mem::take(&mut self.sessions), None);
        let mut capacity = MAX_TRACKED_CHUNKS.saturating_sub(earlier.values().map(|scan| scan.unused.len()).sum());
        let mut by_user: BTreeMap<NamespaceId, Vec<Candidate>> = BTreeMap::new();
        loop {
            let sessions = maintenance.packs.fresh_sessions(after, SESSIONS_PER_QUERY)?;
            let Some((last, ..)) = sessions.last() else { return Ok(by_user) };
            after = Some(*last);
            for (session, partition, _) in sessions {
                let unused = async |chunks| {
                    maintenance
                        .queries
                        .send(|reply| Query::Unused { partition, session, chunks, reply })
                        .await
                        .flatten()
                };
                let mut scan = earlier.remove(&session).unwrap_or_default();
                let Some((home, is_live, still)) = unused(scan.unused.keys().copied().collect()).await else {
                    continue;
                };
                scan.unused.retain(|name, _| still.binary_search(name).is_ok());
                for _ in 0..MAX_PAGES {
                    let page = maintenance.packs.fresh_after(session, scan.last, UPLOADS_PER_QUERY.min(capacity))?;
                    let Some((_, last)) = page.last() else { break };
                    (scan.last, self.has_work) = (Some(*last), true);
                    let Some((.., found)) = unused(page.into_iter().map(|(_, name)| name).collect()).await else {
                        break;
                    };
                    capacity -= found.len();
                    scan.unused.extend(found.into_iter().map(|name| (name, self.rounds)));
                }
                by_user.entry(home).or_default().extend(scan.unused.iter().map(|(&name, &round)| Candidate {
                    is_live,
                    round,
                    name,
                }));
                self.sessions.insert(session, scan);
            }
        }
    }
}
