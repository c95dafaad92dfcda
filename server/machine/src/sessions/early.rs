//! Keeps the requests that have overtaken earlier ones on another connection, until it is their turn.

use super::Sessions;
use bytes::Bytes;
use proto::frame::{Frame, GROUP_FRAMES, MAX_FRAMES};
use proto::{RequestNo, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// All of them get frame numbers in the record that fills the gap.
const MAX_SESSION_FRAMES: usize = MAX_FRAMES - GROUP_FRAMES;
const MAX_SESSION_BYTES: usize = 4 << 20;
const MAX_BYTES: usize = 64 << 20;

/// Authentic frames that are not admitted yet. A frame beyond the limits gets `Gap`, and is sent again.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct EarlyFrames {
    frames: BTreeMap<SessionId, BTreeMap<RequestNo, Bytes>>,
    bytes: usize,
}

impl EarlyFrames {
    pub fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    pub(super) fn forget(&mut self, id: SessionId) {
        if let Some(frames) = self.frames.remove(&id) {
            self.bytes -= frames.values().map(Bytes::len).sum::<usize>();
        }
    }

    fn accepts(&self, id: SessionId, number: RequestNo, bytes: usize) -> bool {
        let fits_session = |frames: &BTreeMap<RequestNo, Bytes>| {
            let held: usize = frames.values().map(Bytes::len).sum();
            frames.len() < MAX_SESSION_FRAMES && held + bytes <= MAX_SESSION_BYTES && !frames.contains_key(&number)
        };
        self.bytes + bytes <= MAX_BYTES && self.frames.get(&id).is_none_or(fits_session)
    }
}

impl Sessions {
    /// Keeps a request if earlier ones are missing. Returns whether it did.
    pub fn keep_early(&mut self, id: SessionId, frame: &Frame) -> bool {
        let number = RequestNo(frame.header().number);
        let early = &mut self.state.early;
        if number <= self.state.live[&id].admitted.next() || !early.accepts(id, number, frame.record().len()) {
            return false;
        }
        early.bytes += frame.record().len();
        // A copy, so that the frame does not keep its whole record in memory.
        early.frames.entry(id).or_default().insert(number, Bytes::copy_from_slice(frame.record()));
        true
    }

    /// Takes the kept request whose turn has come.
    pub fn take_early(&mut self, id: SessionId) -> Option<Frame> {
        let early = &mut self.state.early;
        let frames = early.frames.get_mut(&id)?;
        let next = self.state.live.get(&id)?.admitted.next();
        let mut due = None;
        for (number, record) in frames.extract_if(..=next, |_, _| true) {
            early.bytes -= record.len();
            if number == next {
                due = Frame::parse(record).ok();
            }
        }
        if frames.is_empty() {
            early.frames.remove(&id);
        }
        due
    }
}
