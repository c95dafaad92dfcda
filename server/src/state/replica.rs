//! Elects the active server among the servers that apply the same log.
//!
//! This module does no I/O. Its inputs are the local monotonic time in milliseconds and the applied heartbeats. Its
//! outputs are the heartbeats to send and the server's role.
//!
//! * The active server keeps its role. After [`ReplicaTiming::silence_ms`] without a heartbeat that claims the role,
//!   the live server with the lowest id claims it, and becomes active when it reads its own claim from the log. Of two
//!   claimants, the higher id yields. Two active servers are harmless, because they send the same replies.
//! * A stalled server, such as one with a hung disk or consumer, may still send heartbeats. Each heartbeat is a record,
//!   so a working server always shows progress by its next one. No server yields to a claim without progress, and after
//!   [`STALLED_MS`] such heartbeats are ignored.
//! * A server that lags by [`STALLED_MS`] is ignored too, however fast it catches up, because its replies are outdated.
//!   One lagging partition is enough: its leader may be unreachable for this server alone. A server that finds itself
//!   so far behind a claimant yields whatever its id, because its tickets and sessions would be out of date.
//! * Timeouts use *observed* time, which leaves out pauses of this process. A paused server has not witnessed the
//!   others' silence.
//!
//! [`reply_buffer`] holds a standby's replies for a failover, [`hashes`] detects diverged states, and [`upkeep`] plans
//! the active server's periodic tasks.

pub mod hashes;
pub(crate) mod lag;
pub mod reply_buffer;
mod resignation;
pub mod upkeep;

#[cfg(test)]
mod tests;

use kfs_machine::Registered;
use proto::log::REQUEST_PARTITIONS;
use proto::planted::{Bug, planted};
use proto::{RunId, ServerId};
use resignation::Resignation;
use std::collections::{BTreeMap, VecDeque};

/// A poll may be this late. Any further delay is a pause of the process, and does not count towards timeouts.
const MAX_POLL_DELAY_MS: u64 = 500;

/// How long heartbeats stay frequent after a request or a server's start.
const BUSY_PERIOD_MS: u64 = 5_000;

/// A server has stalled if its heartbeats show no progress for this long. It exceeds the delay from a checkpoint on a
/// busy disk, or from a consumer's recovery after an outage.
const STALLED_MS: u64 = 10_000;

/// By partition: the first offset that a server has not applied, if it has reported one.
pub type Offsets = [Option<u64>; REQUEST_PARTITIONS as usize];

/// Whether `applied` is behind `of` in any partition that it reports.
fn trails(applied: &Offsets, of: &Offsets) -> bool {
    let compared = if planted(Bug::LagInPartitionZeroOnly) { 1 } else { applied.len() };
    applied.iter().zip(of).take(compared).any(|(applied, of)| applied.is_some() && applied < of)
}

/// Failover timing: a timeout spans several heartbeats, so one late heartbeat causes no failover. Only tests change it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaTiming {
    /// The heartbeat interval while there are sessions or recent requests.
    pub heartbeat_ms: u64,
    /// The heartbeat interval of an idle cluster.
    pub idle_heartbeat_ms: u64,
    /// While there are sessions, a failover starts after this long without a heartbeat from the active server.
    pub silence_ms: u64,
    /// The failover timeout of an idle cluster. It must exceed `idle_heartbeat_ms`.
    pub idle_silence_ms: u64,
    /// The log is trimmed and silent servers are deregistered at most this often.
    pub upkeep_every_ms: u64,
    /// A server whose checkpoints have not advanced for this long is deregistered.
    pub deregister_after_ms: u64,
    /// Before it deregisters a server, the active server must also see no progress for this long on its own clock,
    /// because the broker's clock can jump.
    pub watch_before_ms: u64,
}

impl Default for ReplicaTiming {
    fn default() -> ReplicaTiming {
        ReplicaTiming {
            heartbeat_ms: 500,
            idle_heartbeat_ms: 10_000,
            silence_ms: 2_000,
            idle_silence_ms: 12_000,
            upkeep_every_ms: 30_000,
            deregister_after_ms: 24 * 3_600_000,
            watch_before_ms: 3_600_000,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Standby: applies the log and buffers its replies.
    Quiet,
    /// Has claimed the active role, and waits to read that claim from the log. `since_number` is the number of the
    /// first claiming heartbeat, once it is sent.
    Claiming { since_number: Option<u64> },
    /// Active: replies to clients, serves downloads, appends ticks, delivers decisions between partitions and trims the
    /// log.
    Answering,
}

/// A change of this server's role, caused by a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleChange {
    /// This server becomes active. It must send its buffered replies first.
    Begin,
    /// This server becomes a standby, and `to` is active.
    End { to: ServerId },
}

/// The actions that [`Replica::look`] asks of its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PollResult {
    /// If set, send a heartbeat and call [`Replica::sent`]. The value says whether the heartbeat claims the active
    /// role.
    pub heartbeat: Option<bool>,
    /// The latest time for the next call of [`Replica::look`].
    pub next_ms: u64,
}

/// Another server's state according to its heartbeats. Times are on the scale of `Replica::observed`.
#[derive(Clone, Copy, Debug)]
struct PeerState {
    run_id: RunId,
    last_heartbeat_at: u64,
    claims_active: bool,
    /// The peer's applied offset in partition 0, which it first reported at `progressed_at`.
    applied: Option<u64>,
    progressed_at: u64,
    /// When the peer first reported offsets that this server has not reached yet, and those offsets.
    ahead: Option<(u64, Offsets)>,
}

/// A heartbeat that has been applied.
#[derive(Clone, Copy, Debug)]
pub struct AppliedHeartbeat {
    pub server: ServerId,
    pub incarnation: RunId,
    pub number: u64,
    pub answers: bool,
    /// The sender's applied offsets when it sent the heartbeat.
    pub there: Offsets,
    /// This server's applied offsets as of its own preceding heartbeat in the log. They stay comparable with `there`
    /// even if heartbeats are read late.
    pub here: Offsets,
}

/// One server's state in the election. It is created once the server's run is open in all partitions.
pub struct Replica {
    me: ServerId,
    run_id: RunId,
    rules: ReplicaTiming,
    role: Role,
    others: BTreeMap<ServerId, PeerState>,
    /// Timed samples of this server's applied offsets, at most one per [`MAX_POLL_DELAY_MS`]. Only the first is older
    /// than [`STALLED_MS`].
    offset_history: VecDeque<(u64, Offsets)>,
    /// Milliseconds since the start, without pauses of this process. The next two fields use the caller's clock.
    observed: u64,
    polled_ms: u64,
    next_poll_ms: u64,
    /// When the current period of frequent heartbeats began. `None` while the cluster is idle.
    busy_since: Option<u64>,
    busy_until: u64,
    heartbeat_sent_at: Option<u64>,
    is_heartbeat_due: bool,
    is_active_known: bool,
    resignation: Resignation,
}

impl Replica {
    /// Starts as a standby. `known` holds the state machine's registered servers.
    pub fn new(
        me: ServerId,
        run_id: RunId,
        rules: ReplicaTiming,
        known: &BTreeMap<ServerId, Registered>,
        now_ms: u64,
    ) -> Replica {
        let other = |known: &Registered| PeerState {
            run_id: known.incarnation,
            last_heartbeat_at: 0,
            claims_active: known.answers,
            applied: known.applied()[0],
            progressed_at: 0,
            ahead: None,
        };
        Replica {
            me,
            run_id,
            rules,
            role: Role::Quiet,
            others: known.iter().filter(|(id, _)| **id != me).map(|(id, known)| (*id, other(known))).collect(),
            offset_history: VecDeque::new(),
            observed: 0,
            polled_ms: now_ms,
            next_poll_ms: now_ms,
            busy_since: Some(0),
            // Start with the short timeouts: the active server responds at once to a new server's first heartbeat.
            busy_until: BUSY_PERIOD_MS,
            heartbeat_sent_at: None,
            is_heartbeat_due: false,
            is_active_known: false,
            resignation: Resignation::default(),
        }
    }

    pub fn role(&self) -> Role {
        self.role
    }

    pub fn is_answering(&self) -> bool {
        self.role == Role::Answering
    }

    /// Whether an active server is known: this one, or another whose heartbeat has claimed the role.
    pub fn is_settled(&self) -> bool {
        self.is_active_known
    }

    /// Whether this server is active and a standby with a recent heartbeat could replace it.
    pub fn can_be_replaced(&self) -> bool {
        self.can_be_replaced_by(|_| true)
    }

    pub(crate) fn can_be_replaced_by(&self, is_suitable: impl Fn(&ServerId) -> bool) -> bool {
        // A server that is only known from the state at startup has time 0, and may be long dead.
        let is_alive = |other: &PeerState| {
            other.last_heartbeat_at > 0 && self.observed - other.last_heartbeat_at < self.rules.idle_silence_ms
        };
        self.is_answering()
            && self.others.iter().any(|(id, other)| !other.claims_active && is_alive(other) && is_suitable(id))
    }

    /// Whether the heartbeat that was just applied came from a standby that keeps up with the log.
    pub(crate) fn is_current_standby(&self, server: ServerId) -> bool {
        self.others.get(&server).is_some_and(|other| !other.claims_active && other.last_heartbeat_at == self.observed)
    }

    /// Gives up the active role. The next heartbeat is due at once.
    pub(crate) fn resign(&mut self) {
        self.role = Role::Quiet;
        self.is_heartbeat_due = true;
        self.resignation = Resignation::at(self.observed);
    }

    /// Whether heartbeats must tell the others not to count on this server.
    pub(crate) fn has_resigned(&self) -> bool {
        self.role == Role::Quiet && self.resignation.is_in_force(self.observed)
    }

    /// The other server that most recently claimed the active role.
    pub fn answering_other(&self) -> Option<ServerId> {
        let claims = self.others.iter().filter(|(_, other)| other.claims_active);
        claims.max_by_key(|(id, other)| (other.last_heartbeat_at, std::cmp::Reverse(**id))).map(|(id, _)| *id)
    }

    /// Records a request. Heartbeats become frequent for a while, so that a failover is quick.
    pub fn active(&mut self, now_ms: u64) {
        self.observe(now_ms);
        self.busy_until = self.observed + BUSY_PERIOD_MS;
    }

    /// Handles an applied heartbeat, which may be this server's own.
    pub fn heard(&mut self, now_ms: u64, heard: AppliedHeartbeat) -> Option<RoleChange> {
        let AppliedHeartbeat { server, incarnation, number, answers, there, here } = heard;
        self.observe(now_ms);
        let (applied, is_behind) = (there[0], self.is_behind(&there, here));
        if server == self.me {
            if incarnation == self.run_id
                && answers
                && let Role::Claiming { since_number: Some(since) } = self.role
                && number >= since
            {
                self.role = Role::Answering;
                self.is_active_known = true;
                return Some(RoleChange::Begin);
            }
            return None;
        }

        let before = self.others.get(&server).filter(|before| before.run_id == incarnation).copied();
        let stalled_since = before.filter(|before| before.applied == applied).map(|before| before.progressed_at);
        if is_behind || stalled_since.is_some_and(|since| self.observed >= since + STALLED_MS) {
            return None;
        }
        let progressed_at = stalled_since.unwrap_or(self.observed);
        let not_reached = |ahead: &(u64, Offsets)| trails(&here, &ahead.1);
        let ahead = before.and_then(|before| before.ahead).filter(not_reached);
        let ahead = ahead.or(Some((self.observed, there)).filter(not_reached));
        let lags = ahead.is_some_and(|(since, _)| self.observed >= since + STALLED_MS);
        self.others.insert(
            server,
            PeerState {
                run_id: incarnation,
                last_heartbeat_at: self.observed,
                claims_active: answers,
                applied,
                progressed_at,
                ahead,
            },
        );
        if before.is_none() {
            // A server has just started, and needs a prompt heartbeat to learn which server is active.
            self.busy_until = self.observed + BUSY_PERIOD_MS;
        }
        if !answers {
            return None;
        }
        self.is_active_known = true;
        match self.role {
            Role::Quiet => None,
            _ if stalled_since.is_some() => None,
            Role::Claiming { .. } | Role::Answering if server > self.me && !lags || planted(Bug::NeverYields) => {
                // The other claimant yields as soon as it reads this server's next heartbeat.
                self.is_heartbeat_due = true;
                None
            }
            Role::Claiming { .. } => {
                self.role = Role::Quiet;
                None
            }
            Role::Answering => {
                self.role = Role::Quiet;
                Some(RoleChange::End { to: server })
            }
        }
    }

    /// Whether `there` trails the offsets that this server had [`STALLED_MS`] ago. Also adds `here` to the history.
    fn is_behind(&mut self, there: &Offsets, here: Offsets) -> bool {
        let is_old = |(at, _): &(u64, Offsets)| self.observed >= at + STALLED_MS;
        while self.offset_history.get(1).is_some_and(is_old) {
            self.offset_history.pop_front();
        }
        let is_behind = self.offset_history.front().is_some_and(|first| is_old(first) && trails(there, &first.1));
        if self.offset_history.back().is_none_or(|(at, _)| self.observed >= at + MAX_POLL_DELAY_MS) {
            self.offset_history.push_back((self.observed, here));
        }
        is_behind
    }

    /// Forgets a server that has stopped, resigned or been deregistered, so that a failover needs no timeout.
    pub fn ended(&mut self, server: ServerId) {
        self.others.remove(&server);
    }

    /// Polls the election, and returns whether a heartbeat is due and when to poll again. `busy` says that there are
    /// sessions, or other state that depends on log time.
    pub fn look(&mut self, now_ms: u64, busy: bool) -> PollResult {
        self.observe(now_ms);
        let busy = busy || self.observed < self.busy_until;
        self.busy_since = if busy { self.busy_since.or(Some(self.observed)) } else { None };

        let is_vacant = self.role == Role::Quiet && self.observed >= self.failover_at() && self.has_lowest_live_id();
        if self.resignation.allows_claim(self.observed, is_vacant) {
            self.role = Role::Claiming { since_number: None };
            self.is_heartbeat_due = true;
        }
        let every = if busy { self.rules.heartbeat_ms } else { self.rules.idle_heartbeat_ms };
        let due = self.heartbeat_sent_at.map_or(self.observed, |heartbeat_sent_at| heartbeat_sent_at + every);
        let heartbeat = (self.is_heartbeat_due || due <= self.observed).then_some(self.role != Role::Quiet);

        let mut next = if heartbeat.is_some() { self.observed + every } else { due };
        if self.observed < self.busy_until {
            // Poll when the busy period ends, because the intervals may change then.
            next = next.min(self.busy_until + 1);
        }
        if self.role == Role::Quiet {
            // A standby that leaves the claim to a lower id polls again soon.
            let failover_at = self.failover_at();
            next = next.min(if failover_at > self.observed { failover_at } else { self.observed + MAX_POLL_DELAY_MS });
        }
        self.next_poll_ms = now_ms + (next - self.observed);
        PollResult { heartbeat, next_ms: self.next_poll_ms }
    }

    /// Records that the due heartbeat was sent with this record number.
    pub fn sent(&mut self, number: u64) {
        self.heartbeat_sent_at = Some(self.observed);
        self.is_heartbeat_due = false;
        if let Role::Claiming { since_number: since @ None } = &mut self.role {
            *since = Some(number);
        }
    }

    fn observe(&mut self, now_ms: u64) {
        let passed = now_ms.saturating_sub(self.polled_ms);
        let planned = self.next_poll_ms.saturating_sub(self.polled_ms);
        self.observed += passed.min(planned + MAX_POLL_DELAY_MS);
        self.polled_ms = self.polled_ms.max(now_ms);
    }

    /// The observed time at which the active server times out, or 0 if no server claims the role.
    fn failover_at(&self) -> u64 {
        let Some(claimed) =
            self.others.values().filter(|other| other.claims_active).map(|other| other.last_heartbeat_at).max()
        else {
            return 0;
        };
        if planted(Bug::NeverTakesOver) {
            return u64::MAX;
        }
        let idle = claimed + self.rules.idle_silence_ms;
        self.busy_since.map_or(idle, |since| idle.min(claimed.max(since) + self.rules.silence_ms))
    }

    /// Whether no server with a lower id has sent a recent heartbeat.
    fn has_lowest_live_id(&self) -> bool {
        let timeout_ms = match self.busy_since {
            Some(since) if self.observed - since >= self.rules.silence_ms => self.rules.silence_ms,
            _ if self.others.values().any(|other| other.claims_active) => self.rules.idle_silence_ms,
            // No server has been active yet, or the active one has announced its stop.
            _ => self.rules.silence_ms,
        };
        !self.others.range(..self.me).any(|(_, other)| self.observed < other.last_heartbeat_at + timeout_ms)
    }
}
