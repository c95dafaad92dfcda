//! Compares the decoder with `rmp_serde`, which released servers use on the same log.

use bytes::Bytes;
use proto::msgpack;
use serde::de::{DeserializeOwned, IgnoredAny};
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

#[test]
fn every_marker_is_read_alike() {
    for marker in 0..=u8::MAX {
        for start in [&[0][..], &[1], &[16], &[0xff], &[0, 1], &[0, 16], &[0, 0, 0, 1]] {
            let input = [&[marker], start, &[1; 32]].concat();
            [1, 2, 3, 5, input.len()].into_iter().for_each(|length| compare_all_types(&input[..length]));
        }
    }
}

#[test]
fn all_short_inputs_are_read_alike() {
    for first in PIECES {
        for second in PIECES {
            PIECES.into_iter().for_each(|third| compare_all_types(&[first, second, third].concat()));
        }
    }
}

#[test]
fn unknown_fields_may_nest_equally_deep() {
    let compare = || {
        for (last, deepest) in [(&b"\x01"[..], 1022), (b"\x90", 1021), (b"\xd4\x01\x01", 1021)] {
            for depth in 1020..1025 {
                let input = [b"\x81\xa1z", &vec![0x91; depth][..], last].concat();
                assert_eq!(decode_with_both::<Fields>(&input).is_some(), depth <= deepest);
            }
        }
    };
    // Unoptimised, `rmp_serde` needs more than the default stack for this.
    std::thread::Builder::new().stack_size(64 << 20).spawn(compare).unwrap().join().unwrap();
}

fn compare_all_types(input: &[u8]) {
    macro_rules! compare {
        ($($shape:ty),*) => {$(decode_with_both::<$shape>(input);)*};
    }
    compare!((), bool, u8, u64, i64, u128, f64, String, Bytes, ByteBuf, ByteArray<1>, [u8; 2], Duration);
    compare!(Unit, Newtype, Fields, Variants, Option<Option<u8>>, Result<u8, ()>, BTreeMap<u8, u8>);
    compare!(Vec<u8>, Vec<u128>, Vec<Newtype>, Vec<Unit>, Vec<Variants>, Vec<Option<u8>>, Vec<Fields>);
}

/// Both decoders must refuse the input, or agree on its value and on whether another value follows.
pub fn decode_with_both<T: Serialize + DeserializeOwned>(input: &[u8]) -> Option<T> {
    let encode = |value: &T| rmp_serde::to_vec(value).expect("encodes");
    let mut released = rmp_serde::Deserializer::from_read_ref(input);
    let expected = T::deserialize(&mut released).ok().map(|value| {
        let next = IgnoredAny::deserialize(&mut released);
        (encode(&value), matches!(next, Err(rmp_serde::decode::Error::InvalidMarkerRead(_))))
    });
    let mut rest = input;
    let value: Option<T> = msgpack::take(&mut rest).ok();
    let found = value.as_ref().map(|value| (encode(value), msgpack::lacks_value(rest)));
    assert_eq!(found, expected, "{} from {input:02x?}", std::any::type_name::<T>());
    value
}
