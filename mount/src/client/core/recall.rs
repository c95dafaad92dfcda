//! What the server takes back, by a push or because one was missed, and when it is told that this has been seen to: not before
//! the kernel has forgotten it, and behind all that was answered under it.

use super::kernel::Held;
use super::pushes::Confirm;
use super::{Action, Core, Entry, Waiter};
use crate::client::leases::Invalidation;
use proto::PushNo;
use proto::message::{Push, PushBody, Resource, SessionOp};

impl<W: Waiter> Core<W> {
    /// An authentic push of this session. [`Core::flush`] follows when no more are at hand.
    pub(crate) fn push(&mut self, now_ms: u64, number: PushNo, body: PushBody, out: &mut Vec<Action<W>>) {
        if !self.is_live() {
            return;
        }
        self.liveness.heard(now_ms, !self.window.is_empty());
        self.grants.note_position(body.at);
        // First of all: an outcome may show what a push takes back that has not come.
        let confirm = self.when_to_confirm(now_ms, &body.push);
        // Any may be a recall: the server also counts as delegated what an answer says that was not taken in here.
        if matches!(&body.push, Push::Invalidate(leases) if !leases.is_empty()) && !self.pushes.is_confirmed(number) {
            self.recalls.entry(number).or_insert(self.grants.table().lease_end_ms());
        }
        let is_late = self.pushes.is_late(number);
        if self.pushes.came(now_ms, number, confirm) {
            self.grants.lose_all(now_ms, &mut self.alarm, out);
        }
        match body.push {
            // A flush request.
            Push::Invalidate(promises) if promises.is_empty() => {}
            Push::Invalidate(promises) => self.grants.invalidate(body.at, promises, is_late, out),
            Push::Accessed(inodes) => {
                out.push(Action::Invalidate(Invalidation::Accessed { at: body.at, inodes }));
            }
            Push::LastNameGone(ino) => out.push(Action::Invalidate(Invalidation::LastNameGone(ino))),
            Push::Limited(of) if self.again.puts_off_limit(of) => {}
            Push::Limited(of) => out.push(Action::Limited(of)),
            Push::GiveBack(of) => out.push(Action::GiveBack(of)),
            Push::Outcome { number: of, result } => self.outcome(now_ms, (number, body.at), of, result, out),
        }
    }

    /// Sends what has gathered: confirmations, which go at once and beyond the window.
    pub(crate) fn flush(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        if !self.is_live() {
            return;
        }
        while let Some(pushes) = self.pushes.take_confirmations() {
            self.upkeep(now_ms, SessionOp::Confirm { pushes }, out);
        }
        if self.again.adopting_until_ms().is_none_or(|until_ms| now_ms >= until_ms) {
            self.pushes.adopted();
        }
        self.confirm_flush_requests(now_ms);
        while let Some(pushes) = self.pushes.take_confirmations_forgotten() {
            self.kernel.hold(Held::Ahead(pushes));
        }
        while let Some(pushes) = self.pushes.take_confirmations_behind() {
            self.kernel.hold(Held::Behind(pushes));
        }
        while let Some(held) = self.kernel.release(now_ms) {
            match held {
                Held::Ahead(pushes) => self.upkeep(now_ms, SessionOp::Confirm { pushes }, out),
                Held::Behind(pushes) => {
                    self.behind(now_ms, SessionOp::Confirm { pushes }, out);
                }
            }
        }
        if self.grants.must_give_up() && self.kernel.is_clear(now_ms) {
            let order = self.behind(now_ms, SessionOp::Undelegated, out);
            self.grants.giving_up(order);
        }
        if let Some(deadline_ms) = self.kernel.deadline_ms() {
            self.alarm.wake_at(deadline_ms);
        }
        if self.pushes.deadline_ms().is_some_and(|due| due <= now_ms) {
            self.repeat(now_ms, out);
        }
    }

    /// All that earlier mounts' journals hold has been entered.
    pub(crate) fn adopted(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        let limited = self.again.adopted(self.queue.entered());
        out.extend(Resource::ALL.into_iter().filter(|of| limited[*of]).map(Action::Limited));
        self.flush(now_ms, out);
    }

    /// The kernel is to forget what it was told it may keep, which it does by itself at `until_ms`. Recalls that have been
    /// taken in are not confirmed before that or [`Core::kernel_forgot`].
    pub(crate) fn kernel_forgets(&mut self, until_ms: u64) -> u64 {
        self.alarm.wake_at(until_ms);
        self.kernel.begin(until_ms)
    }

    pub(crate) fn kernel_forgot(&mut self, now_ms: u64, number: u64, out: &mut Vec<Action<W>>) {
        self.kernel.done(number);
        self.flush(now_ms, out);
    }

    /// What was answered for stands in the log before whoever asks about it goes on.
    fn when_to_confirm(&mut self, now_ms: u64, push: &Push) -> Confirm {
        let Push::Invalidate(things) = push else { return Confirm::AtOnce };
        if let Some(until_ms) = self.again.adopting_until_ms().filter(|until_ms| now_ms < *until_ms) {
            self.alarm.wake_at(until_ms);
            return Confirm::Last;
        }
        if things.is_empty() {
            return Confirm::Flush;
        }
        let is_recall = self.grants.table().may_have_answered(things);
        // Where nobody knows any more under what, it may have been under this.
        let is_under = |entry: &Entry<W>| {
            entry.answered && (entry.under.is_empty() || entry.under.iter().any(|thing| things.contains(thing)))
        };
        let is_behind = self.grants.is_giving_up()
            || self.queue.entries().any(|entry| self.again.has(entry.order) || is_recall && is_under(entry));
        match is_recall {
            _ if is_behind => Confirm::Behind,
            true => Confirm::Forgotten,
            false => Confirm::AtOnce,
        }
    }

    fn repeat(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        if let Some(from) = self.pushes.ask_to_repeat(now_ms) {
            self.grants.lose_all(now_ms, &mut self.alarm, out);
            self.upkeep(now_ms, SessionOp::Repeat { from }, out);
        }
    }
}
