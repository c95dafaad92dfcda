//! Servers' own records: incarnations, epochs, and everything else routed on.
//!
//! Each start of a server is a new incarnation, whose records are numbered. Late
//! or replayed records of an ended one are void, and so is whatever comes from an
//! incarnation that never opened here.

use super::Machine;
use super::effect::Stop;
use super::features::Feature;
use super::rows::{Jump, Key, Turn, after, is_dated, table};
use super::session::LEASE_MS;
use proto::frame::Frame;
use proto::message::{Admin, ServerRecord};
use proto::{Epoch, IncarnationId, ServerId, SessionId};
use serde::{Deserialize, Serialize};

/// Incarnations kept at once. Programs of administrators open one each and never
/// say that they have ended: of those the one that has spoken least recently goes first. A
/// server may have nothing to say in a partition for long.
const MAX_INCARNATIONS: usize = 1024;

/// Why a server's record is skipped once a later start of the same server has ended
/// the incarnation that wrote it.
pub const OF_NO_INCARNATION: &str = "sent by an unknown or ended server run";

#[derive(Clone, Serialize, Deserialize)]
pub struct Incarnation {
    pub server: ServerId,
    pub supports: u32,
    last_number: u64,
    /// Offset of its last record.
    last_offset: u64,
    /// Whether it has sent its first tick, which moves nothing.
    pub ticked: bool,
}

impl Machine {
    pub(super) fn server_record(
        &mut self,
        turn: &mut Turn,
        frame: &Frame,
        record: ServerRecord,
        append_time_ms: i64,
    ) -> Result<(), Stop> {
        let header = frame.header();
        let id = IncarnationId(header.sender);
        let opens = header.epoch == self.cluster.state.epoch;
        match record {
            ServerRecord::Epoch { server, supports, append_time, volatile, from, uploads_lost } => {
                if header.number != 0 || opens {
                    return Err(Stop::Skip("outdated epoch"));
                }
                if self.cluster.unproven.is_some() {
                    return Err(Stop::Unproven { epoch: header.epoch, by: server });
                }
                if let Some(from) = from.filter(|from| *from != self.dump_hash()) {
                    return Err(Stop::OtherState { epoch: header.epoch, by: server, from });
                }
                if uploads_lost && self.server.is_some_and(|this| this != server) {
                    return Err(Stop::UploadsLost { epoch: header.epoch, by: server });
                }
                if is_dated(header.epoch) {
                    self.raise_version(Feature::DatedEpochs.since())?;
                }
                self.begin_epoch(turn, header.epoch, append_time, volatile);
                self.begin_incarnation(turn, id, server, supports);
                return Ok(());
            }
            // Whoever wrote it has begun the epoch here, or seen it begin.
            _ if !opens => return Err(Stop::NotBegun(header.epoch)),
            ServerRecord::Incarnation { server, supports } => {
                if header.number != 0 || turn.rows.get_bytes(&seen_key(id)).is_some() {
                    return Err(Stop::Skip("duplicate server start"));
                }
                self.begin_incarnation(turn, id, server, supports);
                return Ok(());
            }
            _ => {}
        }

        self.admit_server_record(turn, id, header.number)?;
        self.numbered_record(turn, id, frame, record, append_time_ms)
    }

    /// Skips duplicates and the records of ended server runs.
    pub(super) fn admit_server_record(&mut self, turn: &Turn, id: IncarnationId, number: u64) -> Result<(), Stop> {
        let incarnation = self.cluster.state.incarnations.get_mut(&id).ok_or(Stop::Skip(OF_NO_INCARNATION))?;
        if number <= incarnation.last_number {
            return Err(Stop::Skip("duplicate server record"));
        }
        incarnation.last_number = number;
        incarnation.last_offset = turn.ctx.at.offset;
        if self.cluster.unproven.as_ref().is_some_and(|known| known.contains(&id)) {
            self.cluster.unproven = None;
        }
        Ok(())
    }

    fn numbered_record(
        &mut self,
        turn: &mut Turn,
        id: IncarnationId,
        frame: &Frame,
        record: ServerRecord,
        append_time_ms: i64,
    ) -> Result<(), Stop> {
        match record {
            ServerRecord::Tick { elapsed_ms, disk } => {
                self.tick(turn, id, elapsed_ms, append_time_ms, disk);
            }
            ServerRecord::Version { version } => self.raise_version(version)?,
            ServerRecord::UserEnded { user, decision } => self.user_ended(turn, &user, decision),
            ServerRecord::Quota { namespace, quota, decision } => self.set_quota(turn, namespace, quota, decision),
            ServerRecord::Admin(request) if matches!(request.admin, Admin::Usage { .. }) => {
                self.admin(turn, id, frame, request, append_time_ms);
            }
            ServerRecord::LoginAttempt { .. }
            | ServerRecord::LoginSuccess { .. }
            | ServerRecord::Admin(_)
            | ServerRecord::Landed { .. }
            | ServerRecord::Heartbeat(_)
            | ServerRecord::Deregister { .. }
                if self.partition != 0 => {}
            ServerRecord::Heartbeat(heartbeat) => self.heartbeat(turn, id, frame, heartbeat, append_time_ms),
            ServerRecord::Deregister { server } => self.deregister(turn, server),
            ServerRecord::LoginAttempt { attempt, user, credential } => {
                self.login_attempt(turn, attempt, user, credential);
            }
            ServerRecord::LoginSuccess { user, credential, .. } => {
                self.login_success(&user);
                turn.note_login(&user, &credential);
            }
            ServerRecord::Admin(request) => self.admin(turn, id, frame, request, append_time_ms),
            ServerRecord::Landed { decision } => self.landed(turn, decision),
            ServerRecord::Incarnation { .. } | ServerRecord::Epoch { .. } => {
                unreachable!("the caller has handled what opens an incarnation")
            }
        }
        Ok(())
    }

    fn raise_version(&mut self, version: u32) -> Result<(), Stop> {
        if version > self.cluster.knows {
            return Err(Stop::NotUnderstood(format!(
                "the log requires state machine version {version}, but this program supports {}",
                self.cluster.knows
            )));
        }
        self.cluster.state.version = self.cluster.state.version.max(version);
        Ok(())
    }

    /// Starts an epoch: every session and incarnation of the one before is over.
    ///
    /// Their promises cannot be broken: who holds them hears nothing of this epoch. So they
    /// get the time of a lease to lapse, as after a restart of an NFS server (RFC 8881,
    /// section 8.4.2), also where this state knows of none, since it may lack the last that
    /// was applied. A volatile log lacks only what its server's end cut short.
    fn begin_epoch(&mut self, turn: &mut Turn, epoch: Epoch, append_time: bool, volatile: bool) {
        let nobody_relies =
            self.cluster.state.epoch == Epoch(0) || (volatile && self.clients.sessions.state.live.is_empty());
        if !nobody_relies {
            self.begin_grace(turn);
        }
        // They wait for confirmations that will not come; whoever asked is told by its next session.
        self.keep_back_held();
        self.drop_locks();
        self.drop_dormant_where(turn, |_| true);
        let sessions: Vec<SessionId> = self.clients.sessions.state.live.keys().copied().collect();
        for id in sessions {
            self.end_session(turn, id);
        }
        self.drop_held();
        self.end_incarnations(turn);
        self.users_into_epoch(turn, epoch, self.cluster.state.epoch > Epoch(0) && !volatile);
        if let Some(jump) = Jump::between(self.cluster.state.epoch, epoch) {
            self.skip_shares(turn, jump.skipped_namespaces());
        }
        self.enter_epoch(epoch, append_time, volatile);
        // Their tickets were of the epoch before, so their ids cannot come back.
        self.clear_ended();
    }

    fn begin_incarnation(&mut self, turn: &mut Turn, id: IncarnationId, server: ServerId, supports: u32) {
        let before: Vec<IncarnationId> = self
            .cluster
            .state
            .incarnations
            .iter()
            .filter(|(_, other)| other.server == server)
            .map(|(id, _)| *id)
            .collect();
        for id in before {
            self.end_incarnation(turn, id);
        }
        if self.cluster.state.incarnations.len() >= MAX_INCARNATIONS
            && let Some(idle) = {
                let idle = |(_, other): &(&IncarnationId, &Incarnation)| (other.supports > 0, other.last_offset);
                self.cluster.state.incarnations.iter().min_by_key(idle).map(|(id, _)| *id)
            }
        {
            self.end_incarnation(turn, idle);
        }
        turn.rows.put(&seen_key(id), &());
        let last_offset = turn.ctx.at.offset;
        let incarnation = Incarnation { server, supports, last_number: 0, last_offset, ticked: false };
        self.cluster.state.incarnations.insert(id, incarnation);
    }

    fn end_incarnation(&mut self, turn: &mut Turn, id: IncarnationId) {
        self.cluster.state.incarnations.remove(&id);
        self.unstage(turn, id);
    }

    /// Holds the replies to opens until the previous epoch's leases have expired.
    fn begin_grace(&mut self, turn: &Turn) {
        self.clients.sessions.state.grace_until = Some(turn.ctx.now.plus_ms(LEASE_MS));
    }

    fn clear_ended(&mut self) {
        self.clients.sessions.state.ended.clear();
        self.clients.sessions.state.ended_order.clear();
    }

    fn enter_epoch(&mut self, epoch: Epoch, append_time: bool, volatile: bool) {
        self.cluster.state.epoch = epoch;
        self.cluster.state.append_time = append_time;
        self.cluster.state.volatile = volatile;
        self.cluster.state.last_moved_append_ms = None;
        // The servers' progress is in offsets of the previous epoch.
        self.cluster.state.servers.clear();
    }

    fn end_incarnations(&mut self, turn: &mut Turn) {
        let incarnations: Vec<IncarnationId> = self.cluster.state.incarnations.keys().copied().collect();
        for id in incarnations {
            self.end_incarnation(turn, id);
        }
        let mut seen = Vec::new();
        turn.rows.scan(&[table::INCARNATION], &after(&[table::INCARNATION]), &mut |key, _| {
            seen.push(key.to_vec());
            true
        });
        for key in seen {
            turn.rows.delete(&key);
        }
    }
}

fn seen_key(id: IncarnationId) -> Vec<u8> {
    Key::new(table::INCARNATION).bytes(&id.0).done()
}
