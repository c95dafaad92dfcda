//! Decodes and dispatches the requests that machine version 2 adds.

use super::Machine;
use super::command::Decoded;
use super::effect::Stop;
use super::features::Feature;
use proto::frame::Frame;
use proto::message::{Envelope, Refusal, Request};
use proto::seal::Key;

impl Machine {
    /// Before the raise an envelope is refused exactly as a version-1 program refuses it, so that replicas agree.
    pub(super) fn decode_request(&self, key: &Key, frame: &Frame) -> Result<Result<Decoded, Refusal>, Stop> {
        let version = self.cluster.version();
        match self.open::<Request>(key, frame)? {
            Err(_) if Feature::Extensions.is_in(version) => Ok(self
                .open(key, frame)?
                .and_then(|Envelope { request, extension, .. }| Decoded::new(request, Some(extension), version))),
            plain => Ok(plain.and_then(|request| Decoded::new(request, None, version))),
        }
    }
}
