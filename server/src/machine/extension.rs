//! Decodes and dispatches the requests that machine version 2 adds.

use super::features::{Feature, is_understood};
use super::request::{Asked, Done};
use super::rows::Turn;
use super::{Machine, Stop};
use bytes::Bytes;
use proto::frame::Frame;
use proto::message::{
    Burst, Delete, Envelope, Expected, Extension, Op, Outcome, Promise, Refusal, Relocate, Request, Response, Upload,
    View,
};
use proto::seal::Key;
use std::collections::BTreeSet;

/// A request with its extension, or the reason to refuse it.
pub(super) type Decoded = Result<(Request, Option<Box<Extension>>), Refusal>;

impl Machine {
    /// Before the raise an envelope is refused exactly as a version-1 program refuses it, so that replicas agree.
    pub(super) fn decode_request(&self, key: &Key, frame: &Frame) -> Result<Decoded, Stop> {
        match self.open::<Request>(key, frame)? {
            Err(_) if Feature::Extensions.is_in(self.live.version) => {
                Ok(self.open(key, frame)?.and_then(|envelope| unwrap_envelope(envelope, self.live.version)))
            }
            plain => Ok(plain.map(|request| (request, None))),
        }
    }

    /// Executes an extension in place of the operation that it wraps. `Err` lists delegations to recall first.
    pub(super) fn execute_extension(
        &mut self,
        turn: &mut Turn,
        asked: &Asked,
        extension: &Extension,
    ) -> Result<Done, BTreeSet<Promise>> {
        match extension {
            Extension::Barrier => {
                // A parked barrier ignores newer delegations, or a busy writer would starve it.
                let has_waited = turn.at != asked.stands;
                let held = if has_waited { BTreeSet::new() } else { self.delegated.of_others(turn.namespace, turn.by) };
                if held.is_empty() { Ok((Ok(Outcome::Done), Bytes::new())) } else { Err(held) }
            }
            Extension::Relocate(Relocate::Begin { pass, linked }) => {
                Ok((self.live.v2.relocations.begin(turn, *pass, linked), Bytes::new()))
            }
            Extension::History(request) => {
                Ok(respond(self.guarded_history_request(turn, request).map(Response::History)))
            }
            Extension::Burst(call) => Ok((self.burst_call(turn, *call), Bytes::new())),
            Extension::Reclaim(files) => Ok(respond(self.reclaim(turn, files).map(Response::Reclaimed))),
            _ => Ok((Err(Refusal::NotUnderstood), Bytes::new())),
        }
    }
}

pub(super) fn respond(result: Result<Response, Refusal>) -> Done {
    let payload = result.as_ref().map(Response::encode).unwrap_or_default();
    (result.map(|_| Outcome::Done), payload)
}

fn unwrap_envelope(Envelope { request, extension, .. }: Envelope, version: u32) -> Decoded {
    if !is_understood(&extension, version) {
        return Err(Refusal::NotUnderstood);
    }
    let fits = match (&extension, &request.op) {
        (Extension::Burst(Burst::Acquire), op) => matches!(op, Op::View(View::Getattr { .. })),
        (Extension::NoRecall, op) => matches!(op, Op::View(_)),
        (Extension::At { .. }, Op::View(_)) => true,
        (Extension::At { .. }, _) => return Err(Refusal::NotPermitted),

        (Extension::Content(_), op) => matches!(op, Op::Upload(Upload::Create { .. })),
        (Extension::Tmpfile, op) => matches!(op, Op::Upload(Upload::Create { .. } | Upload::Link { .. })),
        (Extension::Whiteout { .. }, op) => matches!(op, Op::Upload(Upload::Rename { .. })),
        (Extension::Checked(_), op) => matches!(op, Op::Upload(Upload::Rename { .. }) | Op::Delete(_)),
        (Extension::Relocate(Relocate::Copy(_) | Relocate::Commit(_) | Relocate::Discard), op) => {
            matches!(op, Op::Upload(_) | Op::Delete(_))
        }
        (_, op) => *op == Extension::CARRIER,
    };
    if fits && !request.local { Ok((request, Some(Box::new(extension)))) } else { Err(Refusal::Invalid) }
}

impl Asked {
    pub fn is_barrier(&self) -> bool {
        self.extension.as_deref() == Some(&Extension::Barrier)
    }
}

impl Turn<'_> {
    /// Checks the request's [`Extension::Checked`], if it has one.
    pub fn check_precondition(&mut self, asked: &Asked) -> Result<(), Refusal> {
        let Some(Extension::Checked(expected)) = asked.extension.as_deref() else { return Ok(()) };
        let (Op::Upload(Upload::Rename { to_dir: dir, to: name, .. })
        | Op::Delete(Delete::Unlink { dir, name } | Delete::Rmdir { dir, name })) = &asked.op
        else {
            return Err(Refusal::Invalid);
        };
        self.reads.push(Promise::Dir(*dir));
        self.dir(*dir)?;
        let found = self.dirent(*dir, name).map(|dirent| self.named(&dirent).attr);
        found.iter().for_each(|attr| self.reads_attr(attr));
        if Expected::of(found.as_ref()) == *expected { Ok(()) } else { Err(Refusal::Conflict) }
    }
}
