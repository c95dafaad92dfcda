//! Decodes MessagePack with `rmp_serde`, within limits for hostile input.
//!
//! Every release must accept the same log records, including forms that kfs never writes. `proto/tests/fuzz` pins them.

use rmp_serde::Deserializer;
use rmp_serde::decode::{self, ReadRefReader};
use serde::de::{Deserialize, DeserializeOwned, IgnoredAny};

/// Deeper than any value that kfs writes, and safe on every thread's stack.
const USUAL_DEPTH: usize = 64;
/// Released servers accept unknown fields that nest this deep. Unoptimised, that needs a large stack.
const MAX_BODY_DEPTH: usize = 1024;
const LARGE_STACK_BYTES: usize = 64 << 20;
const MAX_ERROR_CHARS: usize = 200;

/// Why bytes are not a value of the expected type. It is short, and omits values because they may be secret.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Error(Box<str>);

/// Decodes the value at the start of `bytes`, and ignores the rest.
pub fn decode<'de, T: Deserialize<'de>>(bytes: &'de [u8]) -> Result<T, Error> {
    T::deserialize(&mut slice_decoder(bytes, USUAL_DEPTH)).map_err(without_values)
}

/// Decodes the body of a log record: one value, and no second.
pub fn decode_body<T: DeserializeOwned + Send>(bytes: &[u8]) -> Result<T, Error> {
    let attempt = |depth| {
        let mut decoder = slice_decoder(bytes, depth);
        let value = T::deserialize(&mut decoder)?;
        expect_end(&mut decoder).map(|()| value)
    };
    let mut result = attempt(USUAL_DEPTH);
    if matches!(result, Err(decode::Error::DepthLimitExceeded)) {
        on_large_stack(&mut || result = attempt(MAX_BODY_DEPTH));
    }
    result.map_err(without_values)
}

/// Removes one value from the start of `input`. Prefer [`decode`]: this copies strings, and compiles `T`'s decoder again.
pub fn take<T: DeserializeOwned>(input: &mut &[u8]) -> Result<T, Error> {
    let mut decoder = Deserializer::new(input);
    decoder.set_max_depth(USUAL_DEPTH);
    T::deserialize(&mut decoder).map_err(without_values)
}

fn slice_decoder(bytes: &[u8], max_depth: usize) -> Deserializer<ReadRefReader<'_, [u8]>> {
    let mut decoder = Deserializer::from_read_ref(bytes);
    decoder.set_max_depth(max_depth);
    decoder
}

fn on_large_stack(work: &mut (dyn FnMut() + Send)) {
    std::thread::scope(|scope| {
        // Refusing the record instead would let replicas diverge.
        std::thread::Builder::new().stack_size(LARGE_STACK_BYTES).spawn_scoped(scope, work).expect("a thread starts");
    });
}

/// Like released servers, this also accepts the first items of an array or map.
fn expect_end(decoder: &mut Deserializer<ReadRefReader<'_, [u8]>>) -> Result<(), decode::Error> {
    match IgnoredAny::deserialize(decoder) {
        Err(decode::Error::InvalidMarkerRead(_)) => Ok(()),
        Err(error @ decode::Error::DepthLimitExceeded) => Err(error),
        _ => Err(decode::Error::Syntax("unexpected bytes after the body".to_owned())),
    }
}

fn without_values(error: decode::Error) -> Error {
    let text = match error {
        // A marker can hold a small number.
        decode::Error::TypeMismatch(_) => "a value has the wrong type".to_owned(),
        decode::Error::InvalidMarkerRead(_) | decode::Error::InvalidDataRead(_) => "the data ends too early".to_owned(),
        error => kfs_base::text::without_value(&error.to_string()),
    };
    Error(text.chars().take(MAX_ERROR_CHARS).collect::<String>().into())
}
