//! The path of a request through the components: from its caller into the queue, and from there into the window.

use super::content::rename;
use super::lifecycle::Phase;
use super::{Action, Core, Entry, Waiter};
use crate::client::types::CallError;
use proto::chunk::ChunkName;
use proto::message::{Extension, Op};
use std::collections::{BTreeMap, BTreeSet};

impl<W: Waiter> Core<W> {
    /// Enters a request behind all entered before it, a view before what waits and does not concern it. Gives its order; a
    /// view's comes with its answer.
    pub(crate) fn submit(&mut self, now_ms: u64, mut entry: Entry<W>, out: &mut Vec<Action<W>>) -> u64 {
        self.entered += 1;
        entry.order = self.entered;
        if let Some(mark) = self.pinned.filter(|_| !matches!(entry.op, Op::Session(_))) {
            entry.extension.get_or_insert_with(|| Box::new(Extension::At { mark, cache: true }));
        }
        self.readers.mark_view(now_ms, &mut entry);
        if matches!(self.lifecycle.phase(), Phase::Closed) {
            out.push(Action::Done { entry, result: Err(CallError::Closed) });
        } else if !self.has_room_for(&entry.op) {
            out.push(Action::Done { entry, result: Err(CallError::Overloaded) });
        } else {
            self.renewals.submitted(now_ms);
            self.may_have_asked |= entry.may_be_parked();
            self.note_lock_request(&entry);
            self.line_up(entry);
            self.pump(now_ms, out);
        }
        self.entered
    }

    /// Chunks to be uploaded again before anything else can be sent; empty if there are none.
    pub(crate) fn wants_content(&self) -> BTreeSet<ChunkName> {
        self.waiting
            .front()
            .map(|entry| self.lifecycle.stale_chunks(entry, self.liveness.heard_ms()))
            .unwrap_or_default()
    }

    /// What became of [`Core::wants_content`]: each chunk's new name, or `None` if this client has no copy.
    pub(crate) fn content_uploaded(
        &mut self,
        now_ms: u64,
        names: &BTreeMap<ChunkName, Option<ChunkName>>,
        out: &mut Vec<Action<W>>,
    ) {
        for entry in &mut self.waiting {
            entry.uncopied.extend(rename(&mut entry.op, names));
        }
        self.pump(now_ms, out);
    }
}
