//! Replaces the cluster key of a stopped server.
//!
//! The new key cannot authenticate what the log holds, so the old key's log must end at a known point:
//!
//! 1. A *fence* goes into each request partition: a record of an epoch that never begins. It stops every server that
//!    has the old key, so nothing behind it is ever acknowledged.
//! 2. This server applies the log up to the fences and stores all uploads, without replying to anyone.
//! 3. The key file is replaced.
//! 4. The caller starts an epoch, which skips the records behind the fences. Their clients send them again.
//!
//! A marker in the data directory spans these steps, so that the next start can finish them.

use super::start::{self, StartupPlan};
use super::{BackgroundRuntime, last_heartbeats, open_packs};
use crate::backup::replay;
use crate::config::ServerConfig;
use crate::error::ServerError;
use crate::state::own_records::OwnRecords;
use crate::state::partition::Partition;
use crate::storage::data;
use crate::storage::data::DataDir;
use crate::storage::data::key;
use crate::storage::data::key::StagedKey;
use crate::storage::packs::Packs;
use anyhow::{Result, bail, ensure};
use futures_util::future::try_join_all;
use kfs_machine::effect::NotApplied;
use proto::frame::Frame;
use proto::log::{Log, Topic};
use proto::message::ServerRecord;
use proto::{Epoch, RunId};
use std::collections::BTreeSet;
use std::sync::Arc;

const FENCE_SENDER: RunId = RunId(*b"cluster key ends");

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Intent {
    Replace,
    /// Finish an interrupted replacement, or drop it if it has not reached the log.
    Resume,
}

/// A stopped server that follows the log under the old key.
pub(super) struct Rekey<'a> {
    config: &'a ServerConfig,
    log: &'a Arc<dyn Log>,
    plan: StartupPlan,
    fenced: BTreeSet<u32>,
    packs: Packs,
    data: DataDir,
    runtime: BackgroundRuntime,
}

/// Returns whether the key was replaced, so that the caller must start an epoch. Blocks.
pub(crate) fn replace_key(config: &ServerConfig, log: &Arc<dyn Log>, intent: Intent) -> Result<bool> {
    let data = DataDir::open(&config.data, config.key_file.as_deref())?;
    if key::ended_epoch(&data)?.is_some() {
        return Ok(true);
    }
    let mut rekey = Rekey::open(config, log, data)?;
    if intent == Intent::Resume && rekey.fenced.is_empty() {
        key::unmark(&rekey.data)?;
        return Ok(false);
    }
    let staged = rekey.prepare()?;
    rekey.fence(0..rekey.plan.partitions.len() as u32)?;
    rekey.catch_up()?;
    ensure!(rekey.fenced.len() == rekey.plan.partitions.len(), "Kafka has lost records; run the command again");
    staged.install()?;
    Ok(true)
}

/// The epoch of the fences behind `last`. The new key's first epoch is higher.
pub(super) fn fence_epoch(last: Epoch) -> Epoch {
    Epoch(last.0 + 1)
}

impl<'a> Rekey<'a> {
    /// Catches up, so that a directory that cannot do so fails before anything has changed.
    pub fn open(config: &'a ServerConfig, log: &'a Arc<dyn Log>, data: DataDir) -> Result<Rekey<'a>> {
        data::epoch(&config.data)?;
        data.expect_content()?;
        let (runtime, cluster) = (BackgroundRuntime::start()?, Arc::new(data.identity.cluster_key.clone()));
        let packs = open_packs(&data, config, runtime.handle())?;
        let plan = start::plan(&data, config, &cluster, &packs, log.as_ref())?;
        let waiting = plan.partitions.iter().flat_map(|partition| partition.machine.waiting_frames()).collect();
        packs.recover(&plan.checkpoints, &waiting)?;
        let mut rekey = Rekey { config, log, plan, fenced: BTreeSet::new(), packs, data, runtime };
        rekey.catch_up()?;
        Ok(rekey)
    }

    /// Writes the new key beside the old one, and the marker.
    pub fn prepare(&self) -> Result<StagedKey> {
        let (epoch, old) = (self.epoch()?, &self.data.identity.cluster_key);
        if !self.fenced.is_empty() {
            last_heartbeats::read(old, self.log.as_ref())?.expect_no_newer_key(epoch)?;
        }
        for (&by, server) in self.plan.partitions[0].machine.servers() {
            for (Partition { number, next_offset, .. }, progress) in
                self.plan.partitions.iter().filter_map(|at| Some((at, server.progress.get(&at.number)?)))
            {
                let (topic, partition, end, applied) =
                    (Topic::Requests.suffix(), *number, *next_offset, progress.applied);
                ensure!(applied <= end, ServerError::EndLost { topic, partition, end, applied, by });
            }
        }
        let staged = StagedKey::write(&self.config.data, self.config.key_file.as_deref(), &old.successor())?;
        key::mark(&self.data, epoch)?;
        Ok(staged)
    }

    pub fn fence(&self, partitions: std::ops::Range<u32>) -> Result<()> {
        let (identity, epoch) = (&self.data.identity, fence_epoch(self.epoch()?));
        let own = OwnRecords::new(self.log.clone(), Arc::new(identity.cluster_key.clone()), FENCE_SENDER);
        let record = ServerRecord::Incarnation { server: identity.server, supports: 0 };
        let appends = async { try_join_all(partitions.map(|at| own.open(at, epoch, record.clone()).appended)).await };
        Ok(self.runtime.handle().block_on(appends).map(drop)?)
    }

    /// Applies each partition up to its fence or its end, and makes that durable with all uploads.
    pub fn catch_up(&mut self) -> Result<()> {
        let runtime = self.runtime.handle();
        let StartupPlan { partitions, consumer, .. } = &mut self.plan;
        // Partition 0 comes first, so that its heartbeats report no offset beyond the other partitions' ends.
        for partition in partitions.iter_mut() {
            partition.existing_end = self.log.bounds(Topic::Requests, partition.number)?.1;
        }
        while !partitions.iter().all(|at| at.is_caught_up() || self.fenced.contains(&at.number)) {
            let record = runtime.block_on(replay::next_record_in_time(consumer))?;
            if self.fenced.contains(&record.partition) {
                continue;
            }
            let Err(error) = replay::apply(&mut partitions[record.partition as usize], &self.packs, &record) else {
                continue;
            };
            let is_fence = matches!(error.downcast_ref(), Some(ServerError::NotApplied(NotApplied::NotBegun { .. })))
                && Frame::parse(record.value).is_ok_and(|frame| frame.header().sender == FENCE_SENDER.0);
            ensure!(is_fence, error);
            self.fenced.insert(record.partition);
        }
        let (epoch, cluster) = (self.epoch()?, &self.data.identity.cluster_key);
        runtime.block_on(replay::ingest_to_end(&self.packs, self.log.as_ref(), cluster, epoch, &self.plan.uploads))?;
        self.plan.partitions.iter_mut().try_for_each(|partition| replay::checkpoint(partition, &self.packs))?;
        Ok(self.packs.flush()?)
    }

    fn epoch(&self) -> Result<Epoch> {
        let epochs = BTreeSet::from_iter(self.plan.partitions.iter().map(|partition| partition.machine.epoch()));
        match Vec::from_iter(epochs)[..] {
            [epoch] => Ok(epoch),
            ref epochs => bail!(ServerError::EpochHalfBegun { epoch: epochs[epochs.len() - 1] }),
        }
    }
}
