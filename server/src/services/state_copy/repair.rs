//! Fetches single chunks from other servers. It uses the state copy requests, which every version serves.

use super::receive::{PullClient, StateCopyError, begin};
use crate::state::query::{Peers, Query, QuerySender};
use crate::storage::packs::Packs;
use anyhow::Result;
use kfs_machine::Registered;
use proto::chunk::ChunkName;
use proto::keys::ClusterKey;
use proto::log::Log;
use proto::message::{StateCopyPart, StateCopyReply, Stored};
use proto::task::offload;
use proto::{Epoch, ServerId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A server counts as running for this long after a heartbeat. It exceeds the idle heartbeat interval.
const MAX_SILENCE_MS: i64 = 15_000;

impl Peers {
    pub fn of(me: ServerId, epoch: Epoch, registered: &BTreeMap<ServerId, Registered>) -> Option<Peers> {
        let now_ms = registered.values().map(|server| server.heard_ms).max()?;
        let is_running = |server: &Registered| !server.ended && now_ms - server.heard_ms <= MAX_SILENCE_MS;
        let running = registered.iter().filter(|(id, server)| **id != me && is_running(server));
        let servers: Vec<ServerId> = running.map(|(id, _)| *id).collect();
        (!servers.is_empty()).then_some(Peers { epoch, servers })
    }

    /// Stores each chunk of `wanted` that some peer has intact, and removes it from the set. Returns whether all
    /// peers that were asked have replied.
    pub async fn repair(
        &self,
        log: &Arc<dyn Log>,
        cluster: &Arc<ClusterKey>,
        packs: &Arc<Packs>,
        wanted: &mut BTreeSet<ChunkName>,
    ) -> bool {
        let mut all_replied = true;
        for &peer in &self.servers {
            let before = wanted.len();
            if before == 0 {
                break;
            }
            if let Err(error) = self.fetch(peer, log.clone(), cluster.clone(), packs, wanted).await {
                all_replied = false;
                // Replace the text of `Silent`, whose advice applies only to `bootstrap`.
                let is_silent = matches!(error.downcast_ref(), Some(StateCopyError::Silent { .. }));
                let reason = if is_silent { "it does not reply".to_owned() } else { error.to_string() };
                tracing::warn!("cannot fetch unreadable chunks from the server {peer}: {reason}");
            }
            if wanted.len() < before {
                tracing::info!("repaired {} unreadable chunks from the server {peer}", before - wanted.len());
            }
        }
        all_replied
    }

    async fn fetch(
        &self,
        peer: ServerId,
        log: Arc<dyn Log>,
        cluster: Arc<ClusterKey>,
        packs: &Arc<Packs>,
        wanted: &mut BTreeSet<ChunkName>,
    ) -> Result<()> {
        let epoch = self.epoch;
        let mut pulls = offload(move || PullClient::open(log, cluster, epoch, peer).map(Box::new)).await??;
        begin(&mut pulls).await?;
        for next in wanted.clone() {
            // One reply can hold many small chunks.
            if !wanted.contains(&next) {
                continue;
            }
            let just_before = ChunkName { hash: [0; 32], ..next };
            let StateCopyReply::Content { chunks, .. } =
                pulls.pull(StateCopyPart::Content { after: Some(just_before) }).await?
            else {
                return Err(pulls.unusable("it did not send content").into());
            };
            for Stored { name, content, .. } in chunks {
                if let Some(content) = content
                    && wanted.contains(&name)
                    && blake3::hash(&content) == name.hash
                {
                    let packs = packs.clone();
                    offload(move || packs.heal(name, content)).await??;
                    wanted.remove(&name);
                }
            }
        }
        pulls.pull(StateCopyPart::End).await?;
        Ok(())
    }
}

/// Whether a peer may still supply this damaged chunk, so that its reader should wait instead of failing.
pub(crate) async fn is_pending(packs: &Packs, queries: &QuerySender, name: &ChunkName) -> bool {
    !packs.is_unrepairable(name) && queries.send(Query::Peers).await.flatten().is_some()
}
