//! Carries the state of earlier machine versions forward: their dump formats, and the rows that an upgrade changes.
//!
//! Rows change at the record that raises the version, never when a checkpoint is opened. Servers checkpoint at different
//! offsets, and must still agree on every state hash.

use super::dump::{MemoryState, append_part};
use super::features::Feature;
use super::rows::Transaction;
use super::sessions::Sessions;
use super::{history, tree};

/// A dump's first byte at machine versions 1 and 2.
const FORMAT_V1: u8 = 2;
const FORMAT_V2: u8 = 3;
/// MessagePack's header for an array of two elements.
const PAIR: u8 = 0x92;

/// Moves `txn` to `version`, and migrates the rows for each feature that it gains.
pub(super) fn upgrade_rows(txn: &mut Transaction, sessions: &mut Sessions, version: u32) {
    let before = std::mem::replace(&mut txn.ctx.version, version);
    let gains = |feature: Feature| !feature.is_in(before) && feature.is_in(version);
    if gains(Feature::Marks) {
        history::note_upgrade(txn);
    }
    if gains(Feature::Authors) {
        sessions.register_live_authors(txn);
    }
    if gains(Feature::XattrQuota) {
        tree::begin_charging_xattrs(txn);
    }
}

/// The dump of a state at version 1 or 2. An old log holds the hashes of such dumps, so replay needs their exact bytes.
pub(super) fn encode_old_dump(state: &MemoryState) -> Option<Vec<u8>> {
    if Feature::ThirdDumpPart.is_in(state.version) {
        return None;
    }
    if !Feature::SecondDumpPart.is_in(state.version) {
        return Some(state.first_part_after(&[FORMAT_V1]));
    }
    let mut dump = state.first_part_after(&[FORMAT_V2, PAIR]);
    append_part(&mut dump, &state.v2);
    Some(dump)
}

/// Decodes what follows the first byte of a dump at version 1 or 2.
pub(super) fn decode_old_dump(format: u8, body: &[u8]) -> Result<MemoryState, String> {
    let state = match format {
        FORMAT_V1 => proto::msgpack::decode(body),
        FORMAT_V2 => proto::msgpack::decode(body).map(|(first, v2)| MemoryState { v2, ..first }),
        _ => return Err(format!("unknown version {format}")),
    };
    state.map_err(|error| error.to_string())
}
