//! Encodes a value as MessagePack, followed by its hash. Earlier versions wrote no hash.

use super::hash;
use serde::de::DeserializeOwned;

pub fn append(mut encoded: Vec<u8>) -> Vec<u8> {
    encoded.extend(hash(&encoded).into_array());
    encoded
}

/// Removes one value from the start of `input`. `None` if it is damaged or incomplete.
pub fn take<T: DeserializeOwned>(input: &mut &[u8], has_hash: bool) -> Option<T> {
    let whole = *input;
    let value = proto::msgpack::take(input).ok()?;
    if has_hash {
        let (encoded, rest) = whole.split_at(whole.len() - input.len());
        *input = rest.strip_prefix(&hash(encoded).into_array())?;
    }
    Some(value)
}
