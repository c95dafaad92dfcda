//! Simulates recovery from log loss. All servers stop, an administrator starts a new epoch from the most advanced
//! server, and the others copy its state.

use super::stored::checkpoint_offsets;
use super::{Activity, Process, Servers};
use crate::plan::Lost;
use kfs_machine::effect::NotApplied;
use proto::log::Topic;
use proto::simulation::Node;
use server::{NewLog, ServerConfig, ServerError, Tasks};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The administrator's reaction time after all servers have stopped.
const ADMIN_DELAY_US: u64 = 1_000_000;

/// The administrator's progress in starting a new epoch.
pub struct NewEpoch {
    /// When all servers were first seen stopped.
    stopped_at_us: Option<u64>,
    /// The server that starts the epoch.
    from: Option<usize>,
    /// The starting server has become ready in the new epoch.
    is_ready: bool,
    has_begun: bool,
    /// Starts the epoch even if another server had applied more.
    is_forced: bool,
    /// By partition, the first offset of the lost log that the new epoch's state lacks.
    kept: BTreeMap<u32, u64>,
    lost: Lost,
}

/// The action required before a server can restart.
pub enum StartAction {
    Nothing,
    BeginEpoch,
    /// The new epoch has not begun yet.
    Wait,
}

/// Whether the error reports a mismatch between the log and the server's state.
fn concerns_the_log(error: &ServerError) -> bool {
    matches!(
        error,
        ServerError::LogChanged { .. }
            | ServerError::EndLost { .. }
            | ServerError::RecordsGone { .. }
            | ServerError::New { .. }
            | ServerError::EpochOver { .. }
            | ServerError::EpochHalfBegun { .. }
    ) || is_of_another_state(error)
}

/// Whether an epoch has stopped the server, since its log is not the one that the server has applied.
pub(super) fn is_of_another_state(error: &ServerError) -> bool {
    matches!(
        error,
        ServerError::NotApplied(
            NotApplied::OtherState { .. }
                | NotApplied::Unproven { .. }
                | NotApplied::NotBegun { .. }
                | NotApplied::UploadsLost { .. }
        )
    )
}

impl Servers {
    pub fn log_is_lost(&mut self, lost: Lost) {
        self.new_epoch = Some(NewEpoch {
            stopped_at_us: None,
            from: None,
            is_ready: false,
            has_begun: false,
            // Retention may have deleted only what the server has on disk.
            is_forced: lost.is_expiry(),
            kept: BTreeMap::new(),
            lost,
        });
    }

    /// Whether the log may have lost chunks that requests reference and no server had ingested.
    pub fn has_lost_uploads(&self) -> bool {
        let takes_some = |lost| {
            matches!(lost, Lost::Uploads | Lost::Ends | Lost::ExpiredUploads | Lost::Expired)
                || lost == Lost::All && self.may_miss_uploads
        };
        self.new_epoch.as_ref().is_some_and(|epoch| takes_some(epoch.lost)) || self.bus.has_lost_in_flight()
    }

    pub(super) fn is_epoch_due(&self) -> bool {
        self.new_epoch.as_ref().is_some_and(|epoch| !epoch.has_begun)
    }

    /// After a log loss: for each partition, the first offset that the new epoch's state lacks.
    pub fn epoch_cutoffs(&self) -> Option<&BTreeMap<u32, u64>> {
        self.new_epoch.as_ref().map(|epoch| &epoch.kept)
    }

    pub(super) fn is_about_lost_log(&self, error: &ServerError) -> bool {
        self.new_epoch.is_some() && concerns_the_log(error)
    }

    pub(super) fn start_action(&self, number: usize) -> StartAction {
        match &self.new_epoch {
            Some(epoch) if !epoch.has_begun && epoch.from == Some(number) => StartAction::BeginEpoch,
            Some(epoch) if !epoch.has_begun => StartAction::Wait,
            _ => StartAction::Nothing,
        }
    }

    /// Performs the administrator's next recovery step.
    pub(super) fn supervise_epoch(&mut self) -> Result<(), String> {
        let now_us = self.bus.now_us();
        let all_stopped = self.machines.iter().all(|machine| machine.process.is_none());
        let Some(epoch) = self.new_epoch.as_mut().filter(|epoch| !epoch.has_begun) else { return Ok(()) };
        let Some(number) = epoch.from else {
            if !all_stopped {
                return Ok(());
            }
            let since_us = *epoch.stopped_at_us.get_or_insert(now_us);
            return if now_us > since_us + ADMIN_DELAY_US { self.choose() } else { Ok(()) };
        };
        let is_ready = epoch.is_ready;
        let Some(tasks) = self.machines[number].tasks() else {
            // The server was killed. Its restart begins the epoch again.
            return Ok(());
        };
        match tasks.ended() {
            None if tasks.is_ready() => {
                tasks.stop();
                if let Some(epoch) = &mut self.new_epoch {
                    epoch.is_ready = true;
                }
            }
            None => {}
            Some(Ok(())) => {
                self.kill(number);
                // A restart fault may have stopped the server before it was ready.
                return if is_ready { self.epoch_has_begun(number) } else { self.begin_epoch(number) };
            }
            Some(Err(error)) => {
                self.kill(number);
                self.failed(number, &error, "does not begin an epoch")?;
            }
        }
        Ok(())
    }

    /// Begins the epoch from the server that has applied the most records.
    fn choose(&mut self) -> Result<(), String> {
        let mut best = None;
        for (number, machine) in self.machines.iter().enumerate() {
            let checkpoint_offsets = match checkpoint_offsets(machine.data.path(), &machine.disk) {
                Ok(checkpoint_offsets) => checkpoint_offsets,
                // The next poll retries.
                Err(_) if machine.disk.take_had_fault() => return Ok(()),
                Err(error) => return Err(error),
            };
            let sum: u64 = checkpoint_offsets.values().sum();
            if best.as_ref().is_none_or(|(most, _, _)| sum > *most) {
                best = Some((sum, number, checkpoint_offsets));
            }
        }
        let Some((_, number, kept)) = best else { return Ok(()) };
        if let Some(epoch) = &mut self.new_epoch {
            epoch.from = Some(number);
            // Requests that remain in the log are applied before the epoch begins.
            epoch.kept = if epoch.lost.takes(Topic::Requests) { kept } else { BTreeMap::new() };
            if epoch.lost.is_expiry() {
                epoch.kept.retain(|partition, kept| *kept < self.bus.first(Topic::Requests, *partition));
            }
        }
        self.begin_epoch(number)
    }

    /// Starts a new epoch, like `kfs-server epoch --from`.
    pub(super) fn begin_epoch(&mut self, number: usize) -> Result<(), String> {
        self.bus.trace(format_args!("server {number} begins an epoch"));
        // Cancel any restart scheduled after a recent failure.
        self.machines[number].restart_at_us = None;
        if let Some(epoch) = &mut self.new_epoch {
            // An earlier attempt may have been killed after it became ready.
            epoch.is_ready = false;
        }
        let node = Node::new();
        let log = self.bus.log(&format!("server{number}"), node.clone());
        // The server cannot detect a tail loss if it had applied none of the lost records.
        let anyway = self.new_epoch.as_ref().is_some_and(|epoch| epoch.lost == Lost::Ends || epoch.is_forced);
        let on_new_log = if anyway { NewLog::NewEpochAnyway } else { NewLog::NewEpochOnly };
        let config = ServerConfig { on_new_log, ..self.config(number) };
        match node.enter(|| Tasks::start(&config, Arc::new(log.clone()))) {
            Ok(tasks) => {
                let activity = Activity::Serving(tasks);
                self.machines[number].process = Some(Process { node, log, activity, is_stopping: false });
                Ok(())
            }
            // An earlier attempt began the epoch before it was killed.
            Err(ServerError::SameLog) => {
                node.kill();
                self.epoch_has_begun(number)
            }
            // The more advanced server has lost its disk, so this state is the best that remains.
            Err(error @ ServerError::OtherHadMore { .. }) if !anyway => {
                node.kill();
                self.bus.trace(format_args!("{}", self.describe_error(number, &error)));
                if let Some(epoch) = &mut self.new_epoch {
                    epoch.is_forced = true;
                }
                self.begin_epoch(number)
            }
            Err(error) => {
                node.kill();
                self.failed(number, &error, "does not begin an epoch")
            }
        }
    }

    fn epoch_has_begun(&mut self, from: usize) -> Result<(), String> {
        self.bus.trace(format_args!("the epoch has begun from server {from}"));
        if let Some(epoch) = &mut self.new_epoch {
            epoch.has_begun = true;
        }
        for number in 0..self.machines.len() {
            self.machines[number].is_lost |= number != from;
            self.start(number)?;
        }
        Ok(())
    }
}
