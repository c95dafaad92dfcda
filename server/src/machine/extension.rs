//! Decodes and dispatches the requests that machine version 2 adds.

use super::Machine;
use super::command::{Asked, Decoded, Modifier};
use super::effect::Stop;
use super::features::Feature;
use super::rows::Turn;
use proto::frame::Frame;
use proto::message::{Delete, Envelope, Expected, Op, Promise, Refusal, Request, Upload};
use proto::seal::Key;

impl Machine {
    /// Before the raise an envelope is refused exactly as a version-1 program refuses it, so that replicas agree.
    pub(super) fn decode_request(&self, key: &Key, frame: &Frame) -> Result<Result<Decoded, Refusal>, Stop> {
        let version = self.live.version;
        match self.open::<Request>(key, frame)? {
            Err(_) if Feature::Extensions.is_in(version) => Ok(self
                .open(key, frame)?
                .and_then(|Envelope { request, extension, .. }| Decoded::new(request, Some(extension), version))),
            plain => Ok(plain.and_then(|request| Decoded::new(request, None, version))),
        }
    }
}

impl Turn<'_> {
    /// Checks the request's [`Modifier::Checked`], if it has one.
    pub fn check_precondition(&mut self, asked: &Asked) -> Result<(), Refusal> {
        let Some(Modifier::Checked(expected)) = asked.modifier() else { return Ok(()) };
        let Some(
            Op::Upload(Upload::Rename { to_dir: dir, to: name, .. })
            | Op::Delete(Delete::Unlink { dir, name } | Delete::Rmdir { dir, name }),
        ) = asked.op()
        else {
            return Err(Refusal::Invalid);
        };
        self.results.reads.push(Promise::Dir(*dir));
        self.dir(*dir)?;
        let found = self.rows.dirent(*dir, name).map(|dirent| self.rows.named(&dirent).attr);
        found.iter().for_each(|attr| self.results.reads_attr(attr));
        if Expected::of(found.as_ref()) == *expected { Ok(()) } else { Err(Refusal::Conflict) }
    }
}
