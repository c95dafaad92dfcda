//! Pins the bytes that the decoder accepts, because servers of every release replay the same log.

use bytes::Bytes;
use proto::msgpack;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_bytes::{ByteArray, ByteBuf};
use std::collections::BTreeMap;
use std::time::Duration;

/// Names, values and headers, also in forms that the encoder never chooses.
const PIECES: [&[u8]; 24] = [
    b"\x00",
    b"\x01",
    b"\x02",
    b"\xff",
    b"\xc0",
    b"\xc3",
    b"\xcd\x00\x01",
    b"\xd0\x01",
    b"\xa1a",
    b"\xa1b",
    b"\xa1z",
    b"\xa1\xff",
    b"\xc4\x00",
    b"\xc4\x01a",
    b"\xc4\x03\x01\x02\x03",
    b"\x90",
    b"\x91",
    b"\x92",
    b"\xdc\x00\x00",
    b"\x80",
    b"\x81",
    b"\x82",
    b"\xde\x00\x01",
    b"\xd4\x01\x01",
];

#[derive(Serialize, Deserialize)]
struct Unit;

#[derive(Serialize, Deserialize)]
struct Newtype(u8);

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Fields {
    a: u8,
    b: Option<u8>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Variants {
    A,
    B(u8),
    C(u8, u8),
    Z { a: u8 },
}

/// If this fails after an update of `rmp_serde` or `serde`, undo the update.
#[test]
fn every_marker_is_read_as_releases_read_it() {
    let mut results = blake3::Hasher::new();
    for marker in 0..=u8::MAX {
        for start in [&[0][..], &[1], &[16], &[0xff], &[0, 1], &[0, 16], &[0, 0, 0, 1]] {
            let input = [&[marker], start, &[1; 32]].concat();
            [1, 2, 3, 5, input.len()]
                .into_iter()
                .for_each(|length| decode_as_all_types(&input[..length], &mut results));
        }
    }
    assert_eq!(&results.finalize().to_hex()[..16], "70ef0fe5411732f0");
}

#[test]
fn all_short_inputs_are_read_as_releases_read_them() {
    let mut results = blake3::Hasher::new();
    for first in PIECES {
        for second in PIECES {
            PIECES.into_iter().for_each(|third| decode_as_all_types(&[first, second, third].concat(), &mut results));
        }
    }
    assert_eq!(&results.finalize().to_hex()[..16], "00a33b6b0ca4378e");
}

#[test]
fn unknown_fields_nest_as_deep_as_in_releases_without_overflowing_the_stack() {
    let check = || {
        for (last, deepest) in [(&b"\x01"[..], 1022), (b"\x90", 1021), (b"\xd4\x01\x01", 1021)] {
            for depth in (60..70).chain(1020..1025).chain([500_000]) {
                let input = [b"\x81\xa1z", &vec![0x91; depth][..], last].concat();
                assert_eq!(msgpack::decode_body::<Fields>(&input).is_ok(), depth <= deepest);
                let is_shallow = depth + 960 <= deepest;
                assert_eq!(msgpack::decode::<Fields>(&input).is_ok(), is_shallow);
                assert_eq!(msgpack::take::<Fields>(&mut &input[..]).is_ok(), is_shallow);
            }
        }
        // Unfinished arrays may follow a value.
        let has_tail = |depth| msgpack::decode_body::<Fields>(&[&[0x80], &vec![0x91; depth][..]].concat()).is_ok();
        assert_eq!([1, 1023, 1024].map(has_tail), [true, true, false]);
    };
    std::thread::Builder::new().stack_size(512 << 10).spawn(check).unwrap().join().unwrap();
}

#[test]
fn a_claimed_length_reserves_no_memory() {
    for marker in [0xc6, 0xdb, 0xdd] {
        let input = [marker, 0xff, 0xff, 0xff, 0xff];
        assert!(msgpack::decode::<Vec<[u128; 32]>>(&input).is_err());
        assert!(msgpack::take::<Vec<[u128; 32]>>(&mut &input[..]).is_err());
    }
}

#[test]
fn errors_are_short_and_omit_values() {
    let secret = rmp_serde::to_vec(&"hunter2, expected hunter2 `\"".repeat(1000)).unwrap();
    assert_eq!(
        msgpack::decode::<Fields>(&secret).err().unwrap().to_string(),
        "invalid type: string, expected struct Fields"
    );
    let error = msgpack::decode::<Variants>(&secret).err().unwrap();
    assert_eq!(error.to_string(), "unknown variant, expected one of `a`, `b`, `c`, `z`");
    assert_eq!(msgpack::decode::<u8>(b"\xcd\x12\x34").unwrap_err().to_string(), "invalid value: integer, expected u8");
    assert_eq!(msgpack::decode::<Variants>(b"\x81\xa1z\x80").err().unwrap().to_string(), "missing field `a`");
}

fn decode_as_all_types(input: &[u8], results: &mut blake3::Hasher) {
    macro_rules! decode {
        ($($shape:ty),*) => {$(results.update(&result_of::<$shape>(input));)*};
    }
    decode!((), bool, u8, u64, i64, u128, f64, String, Bytes, ByteBuf, ByteArray<1>, [u8; 2], Duration);
    decode!(Unit, Newtype, Fields, Variants, Option<Option<u8>>, Result<u8, ()>, BTreeMap<u8, u8>);
    decode!(Vec<u8>, Vec<u128>, Vec<Newtype>, Vec<Unit>, Vec<Variants>, Vec<Option<u8>>, Vec<Fields>);
}

/// Encodes whether the input is accepted, its value, and whether it may be a record's body.
fn result_of<T: Serialize + DeserializeOwned + Send>(input: &[u8]) -> Vec<u8> {
    let result = msgpack::decode::<T>(input).ok().map(|value| (value, msgpack::decode_body::<T>(input).is_ok()));
    rmp_serde::to_vec(&result).expect("encodes")
}
