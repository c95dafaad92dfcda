//! Compresses large replies before their encryption, for sessions that accept it.
//!
//! A compressed body is a MessagePack binary with one zstd frame, followed by zeros. No other body is a binary.

use super::{Context, Head, Key, SealError, Sealed, decrypt_record, encrypt_record, hash_of, random, read_body};
use crate::frame::{Frame, HEADER_BYTES};
use crate::log::MAX_RECORD_BYTES;
use crate::msgpack;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::cell::RefCell;
use zstd::bulk::{Compressor, Decompressor};

/// Smaller replies gain too little.
const MIN_BYTES: usize = 1024;
/// The size of a compressed body is a multiple of this, so that it says less about the names in it.
const PADDING_BYTES: usize = 256;
const ZSTD_LEVEL: i32 = 1;

thread_local! {
    static COMPRESSOR: RefCell<Compressor<'static>> =
        RefCell::new(Compressor::new(ZSTD_LEVEL).expect("only a lack of memory prevents it"));
    static DECOMPRESSOR: RefCell<Decompressor<'static>> =
        RefCell::new(Decompressor::new().expect("only a lack of memory prevents it"));
}

/// [`seal`](super::seal) that compresses the reply if it is large.
pub fn seal_compressed(
    key: &Key,
    head: &Head,
    context: &Context,
    reply: &impl Serialize,
    payload: &[u8],
) -> Result<Sealed, SealError> {
    let mut record = vec![0; HEADER_BYTES];
    rmp_serde::encode::write_named(&mut record, reply).map_err(unwritable)?;
    let body = &record[HEADER_BYTES..];
    if (MIN_BYTES..=MAX_RECORD_BYTES).contains(&body.len()) {
        let packed = COMPRESSOR.with_borrow_mut(|zstd| zstd.compress(body)).map_err(unwritable)?;
        record.truncate(HEADER_BYTES);
        rmp_serde::encode::write(&mut record, serde_bytes::Bytes::new(&packed)).map_err(unwritable)?;
        let padded_bytes = (record.len() - HEADER_BYTES).next_multiple_of(PADDING_BYTES);
        record.resize(HEADER_BYTES + padded_bytes, 0);
    }
    encrypt_record(key, head, context, record, payload, hash_of(payload), random())
}

/// [`open`](super::open) for a reply that may be compressed. It unpacks to at most the size of a record.
pub fn open_reply<T: DeserializeOwned + Send>(key: &Key, frame: &Frame, context: &Context) -> Result<T, SealError> {
    let body = decrypt_record(key, frame, context, hash_of(&frame.payload()))?;
    // MessagePack's three markers of a binary.
    if !matches!(body.first(), Some(0xc4..=0xc6)) {
        return read_body(&body);
    }
    let packed: &serde_bytes::Bytes = msgpack::decode(&body).map_err(unreadable)?;
    let stated = zstd::zstd_safe::get_frame_content_size(packed).ok().flatten();
    let Some(bytes) = stated.filter(|bytes| *bytes <= MAX_RECORD_BYTES as u64) else {
        return Err(unreadable("the compressed reply has no valid size"));
    };
    let plain = DECOMPRESSOR.with_borrow_mut(|zstd| zstd.decompress(packed, bytes as usize)).map_err(unreadable)?;
    read_body(&plain)
}

fn unwritable(error: impl ToString) -> SealError {
    SealError::Unwritable { reason: error.to_string() }
}

fn unreadable(error: impl ToString) -> SealError {
    SealError::Unreadable { reason: error.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::{Kind, TAG_BYTES};
    use crate::log::Topic;
    use crate::message::{Outcome, Reply};
    use crate::seal::{Direction, seal};
    use crate::{Epoch, NamespaceId, NotificationNo, Position};

    const HEAD: Head =
        Head { kind: Kind::Answer, namespace: NamespaceId(1), epoch: Epoch(1), sender: [1; 16], number: 1 };
    const CONTEXT: Context =
        Context { direction: Direction::ToClient, topic: Topic::Replies, partition: 0, answers: None };

    fn reply_of(results: usize) -> Reply {
        Reply::bare(Position::default(), NotificationNo(0), Ok(Outcome::Each(vec![Ok(Outcome::Done); results])))
    }

    #[test]
    fn a_large_reply_is_compressed_and_padded() {
        let key = Key::random();
        for results in [1, 10_000] {
            let sealed = seal_compressed(&key, &HEAD, &CONTEXT, &reply_of(results), b"payload").unwrap();
            let frame = Frame::parse(sealed.record).unwrap();
            assert_eq!(frame.body().len() - TAG_BYTES == PADDING_BYTES, results > 1);
            assert_eq!(open_reply::<Reply>(&key, &frame, &CONTEXT).unwrap(), reply_of(results));
        }
    }

    #[test]
    fn a_reply_that_unpacks_beyond_a_record_is_refused() {
        let key = Key::random();
        let huge = rmp_serde::to_vec_named(&reply_of(MAX_RECORD_BYTES)).unwrap();
        let packed = serde_bytes::ByteBuf::from(zstd::bulk::compress(&huge, 1).unwrap());
        let frame = Frame::parse(seal(&key, &HEAD, &CONTEXT, &packed, &[]).unwrap().record).unwrap();
        assert!(matches!(open_reply::<Reply>(&key, &frame, &CONTEXT), Err(SealError::Unreadable { .. })));
    }
}
