//! Checks live and ended sessions: their leases, open files, notifications and locks, and the derived indexes.

use super::{Check, name_in};
use crate::Machine;
use crate::queue::WaitReason;
use crate::rows::{StoredUser, table};
use proto::SessionId;
use serde::de::IgnoredAny;
use std::collections::BTreeSet;

impl Check<'_> {
    pub(super) fn sessions(&mut self) {
        let machine = self.machine;
        let live = self.live;
        let violations = &mut self.report.violations;
        for (id, session) in &live.sessions {
            let lives_only = !live.ended.contains_key(id) && !live.upload_deadlines.contains_key(id);
            violations.check(lives_only, || format!("session {id} is both live and ended"));
            violations.check(session.lineage.first() == Some(id), || {
                format!("session {id} is not the first entry of its own lineage")
            });
            violations.check(session.admitted_at <= live.now, || format!("session {id} was last active in the future"));
            let number = session.reply_cache.last_key_value().map(|(number, _)| *number);
            violations.check(number.is_none_or(|number| number <= session.admitted), || {
                format!("session {id} has a result of {number:?}, and was admitted up to {:?}", session.admitted)
            });
            let notification = session.pending.last_key_value().map(|(number, _)| *number);
            violations.check(notification.is_none_or(|notification| notification <= session.last_notification), || {
                format!(
                    "session {id} has the unconfirmed notification {notification:?}, but the last one sent is {:?}",
                    session.last_notification
                )
            });
            let ordered: BTreeSet<_> = session.lease_order.iter().map(|(order, lease)| (*lease, *order)).collect();
            let leased: BTreeSet<_> = session.leases.iter().map(|(lease, order)| (*lease, *order)).collect();
            violations
                .check(ordered == leased, || format!("session {id} has leases that do not match its lease order"));
            let delegations = &session.delegations;
            for (lease, recall) in &delegations.held {
                let is_leased = session.leases.contains_key(lease);
                violations.check(is_leased == recall.is_none(), || {
                    format!(
                        "session {id} has a delegation of {lease:?} that is inconsistent with its leases and recalls"
                    )
                });
                let has_notification =
                    recall.is_none_or(|number| session.pending.get(&number).is_some_and(|p| p.is_awaited));
                violations.check(has_notification, || {
                    format!("session {id} has a recall of {lease:?} without a notification")
                });
                let is_alone = machine.clients.sessions.holders_of(*lease).all(|holder| holder == *id);
                violations.check(is_alone, || {
                    format!("session {id} has a delegation of {lease:?}, but other sessions have leases on it")
                });
                let is_own = machine.clients.sessions.delegated().holder(lease) == Some(*id);
                violations
                    .check(is_own, || format!("session {id} and another session both have a delegation of {lease:?}"));
            }
            let may_have = delegations.held.is_empty() || delegations.is_supported;
            violations.check(may_have, || format!("session {id} has a delegation but is not eligible for one"));
        }
        for (ino, holders) in &live.unlinked {
            for id in holders {
                let has = live
                    .sessions
                    .get(id)
                    .is_some_and(|session| session.may_have_any_open || session.opened.contains(ino))
                    || live.v2.courtesy.keeps_files_for(*id);
                violations
                    .check(has, || format!("inode {} is kept for session {id}, which does not have it open", ino.0));
            }
            let awaits_tick = live.pending_free.contains(ino) || live.v2.displaced.is_edited(*ino);
            violations
                .check(!holders.is_empty() || awaits_tick, || format!("inode {} is retained for no session", ino.0));
        }
        for id in live.reservations.values().flat_map(std::collections::BTreeMap::keys) {
            let may_use = live.sessions.contains_key(id) || live.upload_deadlines.contains_key(id);
            violations.check(may_use, || format!("session {id} has an unusable quota reservation"));
        }
        let order: BTreeSet<_> = live.ended.iter().map(|(id, mark)| (mark.at, *id)).collect();
        violations.check(order == live.ended_order, || "the session expiry index is inconsistent".into());
        match Machine::restore(machine.partition, machine.secrets.clone(), &machine.dump()) {
            Ok(again) => {
                violations.check(again.clients.sessions.holders() == machine.clients.sessions.holders(), || {
                    "the lease index is inconsistent".into()
                });
                violations.check(
                    again.clients.sessions.notification_index() == machine.clients.sessions.notification_index(),
                    || "the notification index is inconsistent".into(),
                );
                violations.check(again.clients.locks.lock_counts() == machine.clients.locks.lock_counts(), || {
                    "the lock index is inconsistent".into()
                });
                violations.check(again.clients.sessions.delegated() == machine.clients.sessions.delegated(), || {
                    "the delegation index is inconsistent".into()
                });
                violations.check(again.clients.queue.waits() == machine.clients.queue.waits(), || {
                    "the index of waiting requests is inconsistent".into()
                });
                violations.check(again.clients.sessions.retained() == machine.clients.sessions.retained(), || {
                    "the size of retained replies is inconsistent".into()
                });
                violations
                    .check(again.clients.uploads.expiry_order() == machine.clients.uploads.expiry_order(), || {
                        "the upload expiry index is inconsistent".into()
                    });
            }
            Err(error) => violations.add(|| error.to_string()),
        }
        self.locks();
        self.waiting();
        self.ended();
        self.freed();
        self.users();
    }

    /// Checks that locks belong to live sessions and do not conflict, and that each waiter is queued.
    fn locks(&mut self) {
        let live = self.live;
        let violations = &mut self.report.violations;
        let mut waiting = BTreeSet::new();
        for (ino, file) in &live.locks {
            for (index, held) in file.held().iter().enumerate() {
                let lives = live.sessions.contains_key(&held.session);
                violations.check(lives, || format!("inode {} is locked by a session that has ended", ino.0));
                let rivals = file.held()[index + 1..].iter().any(|other| other.conflicts(held));
                violations.check(!rivals, || format!("inode {} is locked twice", ino.0));
            }
            for waiter in file.waiting() {
                waiting.insert((waiter.wants.session, waiter.number));
                let is_blocked = file.blockers(&waiter.wants).next().is_some();
                violations
                    .check(is_blocked, || format!("a request waits for inode {} without a conflicting lock", ino.0));
            }
            violations.check(!file.is_empty(), || format!("inode {} has an empty list of locks", ino.0));
        }
        let queued = live.queued.iter().filter(|(_, reason)| matches!(reason, WaitReason::Lock(_)));
        let queued: BTreeSet<_> = queued.map(|(request, _)| *request).collect();
        violations.check(waiting == queued, || "lock waiters do not match the queued requests".into());
    }

    /// Checks that each request that waits for a recall is queued, has a live session and is still blocked.
    fn waiting(&mut self) {
        let (machine, live) = (self.machine, self.live);
        let violations = &mut self.report.violations;
        let mut orders = BTreeSet::new();
        for (request, reason) in &live.queued {
            violations.check(live.sessions.contains_key(&request.0), || {
                format!("session {} has ended but still has a waiting request", request.0)
            });
            if let WaitReason::Delegation(order) = reason {
                let waits = live.waiting.get(order).map(|waiting| (waiting.to.session, waiting.to.number));
                violations.check(waits == Some(*request), || format!("{request:?} is queued but not waiting"));
                orders.insert(*order);
            }
        }
        for (order, waiting) in &live.waiting {
            violations.check(orders.contains(order), || format!("the request {order} is waiting but not queued"));
            violations.check(*order < live.next_waiting, || {
                format!("the request {order} has a queue number that was not issued yet")
            });
            // If many requests are ready at once, some resume in later transactions.
            let is_stuck =
                machine.clients.queue.is_ready(&machine.clients.sessions, *order, waiting) && !live.has_more_ready;
            violations.check(!is_stuck, || format!("the request {order} waits for nothing"));
        }
    }

    /// Checks that the expiry index lists exactly the rows of ended sessions.
    fn ended(&mut self) {
        let (mut by_id, mut by_time) = (BTreeSet::new(), BTreeSet::new());
        self.rows::<IgnoredAny>(&[table::ENDED], |_, key, _| {
            by_id.insert(key[1..].to_vec());
        });
        self.rows::<IgnoredAny>(&[table::ENDED_BY_TIME], |_, key, _| {
            by_time.insert(key.get(9..).unwrap_or_default().to_vec());
        });
        self.report.violations.check(by_id == by_time, || "the expiry index of ended sessions is inconsistent".into());
    }

    /// Checks that a freed-chunk marker exists only while a session could still reference the chunk.
    fn freed(&mut self) {
        let live = self.live;
        self.rows::<IgnoredAny>(&[table::FREED], |violations, key, _| {
            let session: Option<&[u8; 16]> = key.get(1..).and_then(<[u8]>::first_chunk);
            let name = key.get(17..).and_then(name_in);
            let Some((session, name)) = session.map(|id| SessionId(*id)).zip(name) else {
                return violations.add(|| "a freed-chunk marker has an invalid chunk name".into());
            };
            let is_referenceable = live.sessions.contains_key(&session) || live.upload_deadlines.contains_key(&session);
            violations.check(is_referenceable && name.session == session, || {
                format!("the chunk {name} is marked as freed, but no session could reference it")
            });
        });
    }

    fn users(&mut self) {
        let mut namespaces = BTreeSet::new();
        self.rows::<StoredUser>(&[table::USER], |violations, key, user| {
            violations.check(&key[1..] == user.name.as_str().as_bytes(), || {
                format!("{} is stored under the wrong key", user.name)
            });
            violations.check(namespaces.insert(user.namespace), || format!("{} shares a namespace", user.name));
        });
        let partition = self.machine.partition;
        let stray = partition != 0 && !namespaces.is_empty();
        self.report
            .violations
            .check(!stray, || format!("partition {partition} has users, which belong in partition 0"));
    }
}
