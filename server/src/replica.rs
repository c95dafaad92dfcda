//! Who answers, of several servers that all apply the same log: decisions only. Time
//! comes in as milliseconds of the server's own monotonic clock, heartbeats as they
//! are applied; out come heartbeats to send and the role to play.
//!
//! * The one that answers keeps it. When no heartbeat that claims to answer has been
//!   heard for [`ReplicaTiming::silence_ms`], the live server with the lowest id claims it, and
//!   answers once its claim has come back in the log. Of two that claim the higher
//!   yields. Two at once say the same at the same positions, so it does no harm.
//! * One that applies nothing (a disk that hangs, a consumer that gives nothing) answers nothing, whatever it claims, and
//!   hears nobody. The others see it: each heartbeat is a record, so whoever applies has come further by the next one. To a
//!   claim that shows no progress nobody yields, and after [`STALLED_MS`] of it nobody counts what that server says. The same
//!   goes for one that is as far behind, since it was cut off, however fast it comes on: until it has, it answers what is long over.
//!   One partition is enough for that: its leader may be a broker that only this server cannot reach. Who hears that it is
//!   so far behind yields, whatever its id: its tickets would be out of date, and its sessions too.
//! * What a quiet server would have said waits in [`reply_buffer`], to be said at a takeover;
//!   [`hashes`] finds servers that differ; [`upkeep`] is what only the answering one does.
//! * A server that was paused has not *observed* the silence: time counts only as far
//!   as it was looked at when it should have been.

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
use proto::{IncarnationId, ServerId};
use resignation::Resignation;
use std::collections::{BTreeMap, VecDeque};

#[doc(hidden)]
pub use AppliedHeartbeat as Heard;
#[doc(hidden)]
pub use PollResult as Look;
#[doc(hidden)]
pub use ReplicaTiming as Rules;
#[doc(hidden)]
pub use RoleChange as Turn;
#[doc(hidden)]
pub use reply_buffer as unsaid;

/// How much later than planned a look may come and still count whole.
const MAX_POLL_DELAY_MS: u64 = 500;

/// For how long something done or learned makes heartbeats frequent.
const BUSY_PERIOD_MS: u64 = 5_000;

/// A server has stalled whose heartbeats show no progress for this long: more than a checkpoint may hold up applying on a busy
/// disk, or a consumer take to go on after an outage.
const STALLED_MS: u64 = 10_000;

/// By partition: the first offset that a server has not applied, where it has told of that.
pub type Offsets = [Option<u64>; REQUEST_PARTITIONS as usize];

/// Whether somebody has not come as far as that in some partition.
fn trails(applied: &Offsets, of: &Offsets) -> bool {
    let compared = if planted(Bug::LagInPartitionZeroOnly) { 1 } else { applied.len() };
    applied.iter().zip(of).take(compared).any(|(applied, of)| applied.is_some() && applied < of)
}

/// Failover timing: a timeout spans several heartbeats, so one late heartbeat causes no failover. Only tests change it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaTiming {
    /// Between heartbeats while there are sessions, or something is happening.
    pub heartbeat_ms: u64,
    /// Between heartbeats otherwise.
    pub idle_heartbeat_ms: u64,
    /// Without a claim for this long while there are sessions, another one takes over.
    pub silence_ms: u64,
    /// Likewise otherwise; more than one idle heartbeat.
    pub idle_silence_ms: u64,
    /// The log is trimmed, silent servers are deregistered and the version is raised at most this often.
    pub upkeep_every_ms: u64,
    /// A server that has brought nothing to disk for this long is waited for no longer.
    pub deregister_after_ms: u64,
    /// And the answering server must have watched it for this long itself: the broker's
    /// clock, which tells the other time, can jump.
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
    /// Applies, and keeps what it would have said.
    Quiet,
    /// Has claimed to answer, and waits for that claim to come back in the log. It
    /// holds the number of the first record that says so, once one was sent.
    Claiming { since_number: Option<u64> },
    /// Speaks to clients, ticks, delivers, serves, trims.
    Answering,
}

/// What has changed by something heard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleChange {
    /// From here on this server answers; what is unsaid is said first.
    Begin,
    /// Another server answers.
    End { to: ServerId },
}

/// What to do now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PollResult {
    /// Send a heartbeat, which claims or not, and tell [`Replica::heartbeat_sent_at`] of it.
    pub heartbeat: Option<bool>,
    /// Look again at this time at the latest.
    pub next_ms: u64,
}

/// Another server, as far as it has been heard. Times are observed ones.
#[derive(Clone, Copy, Debug)]
struct PeerState {
    run_id: IncarnationId,
    last_heartbeat_at: u64,
    claims_active: bool,
    /// How far it has come in the partition of the heartbeats, and when it was first heard to be there.
    applied: Option<u64>,
    progressed_at: u64,
    /// When it was first heard to be where this server has not come yet, and where that is.
    ahead: Option<(u64, Offsets)>,
}

/// A heartbeat that has been applied.
#[derive(Clone, Copy, Debug)]
pub struct AppliedHeartbeat {
    pub server: ServerId,
    pub incarnation: IncarnationId,
    pub number: u64,
    pub answers: bool,
    /// How far that server had come when it sent this.
    pub there: Offsets,
    /// How far this one had come by its own last heartbeat before that: also who reads heartbeats late compares like with like.
    pub here: Offsets,
}

/// One server's view of who answers. It begins once the server is open everywhere.
pub struct Replica {
    me: ServerId,
    run_id: IncarnationId,
    rules: ReplicaTiming,
    role: Role,
    others: BTreeMap<ServerId, PeerState>,
    /// When heartbeats were applied, and how far this server had come then: one of each [`MAX_POLL_DELAY_MS`], up to the first before
    /// [`STALLED_MS`].
    offset_history: VecDeque<(u64, Offsets)>,
    /// How much time has been observed, and the clock's and the planned next look.
    observed: u64,
    polled_ms: u64,
    next_poll_ms: u64,
    /// When frequent heartbeats began to be due, if they are.
    busy_since: Option<u64>,
    busy_until: u64,
    heartbeat_sent_at: Option<u64>,
    is_heartbeat_due: bool,
    /// Somebody is known to answer.
    is_active_known: bool,
    resignation: Resignation,
}

impl Replica {
    /// `known` are the registered servers as of the state.
    pub fn new(
        me: ServerId,
        run_id: IncarnationId,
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
            // Whoever hears this one's first heartbeat says at once that it answers.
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

    /// Whether it is known who answers: this server, or another that has been heard.
    pub fn is_settled(&self) -> bool {
        self.is_active_known
    }

    /// Whether another server would answer if this one ended: it keeps quiet, and has been heard lately.
    pub fn can_be_replaced(&self) -> bool {
        self.can_be_replaced_by(|_| true)
    }

    pub(crate) fn can_be_replaced_by(&self, is_suitable: impl Fn(&ServerId) -> bool) -> bool {
        // What the state knew at the start counts as heard at 0, and may be long dead.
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

    /// The other server that claims to answer, as far as is known.
    pub fn answering_other(&self) -> Option<ServerId> {
        let claims = self.others.iter().filter(|(_, other)| other.claims_active);
        claims.max_by_key(|(id, other)| (other.last_heartbeat_at, std::cmp::Reverse(**id))).map(|(id, _)| *id)
    }

    /// Somebody asks for something, so it matters that somebody answers.
    pub fn active(&mut self, now_ms: u64) {
        self.observe(now_ms);
        self.busy_until = self.observed + BUSY_PERIOD_MS;
    }

    /// A heartbeat has been applied, this server's own ones too.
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
            // A start of a server: it wants to know who answers.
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
                // It yields as soon as it hears this.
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

    /// Whether somebody who says that now has somewhere not come as far as this server had long ago.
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

    /// A server stops in good order, or is no longer registered: nobody waits for its silence.
    pub fn ended(&mut self, server: ServerId) {
        self.others.remove(&server);
    }

    /// What is due. `busy` says that there are sessions, or anything else that time
    /// in the log matters to.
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
            // It may be idle from then on.
            next = next.min(self.busy_until + 1);
        }
        if self.role == Role::Quiet {
            // One that waits for a lower server looks again soon.
            let failover_at = self.failover_at();
            next = next.min(if failover_at > self.observed { failover_at } else { self.observed + MAX_POLL_DELAY_MS });
        }
        self.next_poll_ms = now_ms + (next - self.observed);
        PollResult { heartbeat, next_ms: self.next_poll_ms }
    }

    /// The heartbeat that was due has left, with this number.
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

    /// When the silence about who answers has lasted long enough; at once where
    /// nobody is known to claim it.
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

    /// Whether no server with a lower id has been heard lately.
    fn has_lowest_live_id(&self) -> bool {
        let timeout_ms = match self.busy_since {
            Some(since) if self.observed - since >= self.rules.silence_ms => self.rules.silence_ms,
            _ if self.others.values().any(|other| other.claims_active) => self.rules.idle_silence_ms,
            // Nobody has ever answered, or the one that did has said that it ends.
            _ => self.rules.silence_ms,
        };
        !self.others.range(..self.me).any(|(_, other)| self.observed < other.last_heartbeat_at + timeout_ms)
    }
}
