//! Fuzzes the parsers of frames, messages and credentials.

mod msgpack;

use bytes::Bytes;
use kfs_support::fuzz::{Choices, run};
use proto::frame::{self, Kind};
use proto::log::Topic;
use proto::login::{DeviceCredential, DeviceSecret};
use proto::message::{
    Download, Envelope, LoginReply, LoginRequest, Notification, PartialDownload, Reply, Request, Response, ServerBody,
};
use proto::seal::{self, Context, Direction, Head, Key};
use serde::Serialize;
use serde::de::DeserializeOwned;

#[test]
fn frames() {
    let key = Key::from_bytes([7; 32]);
    let context = Context { direction: Direction::ToServer, topic: Topic::Requests, partition: 0, answers: None };
    run("frames", |choices| {
        let kind = choices.pick(&[Kind::Request, Kind::Answer, Kind::Push, Kind::Open, Kind::Chunk, Kind::Login]);
        let sealed: Vec<Bytes> = (0..=choices.below(3) as u64)
            .map(|number| {
                let head = Head { kind, namespace: choices.value(), epoch: choices.value(), sender: [1; 16], number };
                let payload = vec![1; choices.below(40)];
                seal::seal(&key, &head, &context, &number, &payload).expect("small").record
            })
            .collect();
        let input = Bytes::from(choices.mutate(&frame::join(&sealed)));
        let Ok(parsed) = frame::frames(input.clone()) else { return false };
        assert_eq!(frame::join(&parsed.iter().map(|frame| frame.record().clone()).collect::<Vec<_>>()), input);
        for frame in &parsed {
            assert_eq!(frame.header().encode(), frame.header_bytes());
            assert_eq!(seal::open::<u64>(&key, frame, &context).is_ok(), sealed.contains(frame.record()));
        }
        true
    });
}

#[test]
fn messages() {
    let kinds: [fn(&mut Choices) -> bool; 10] = [
        message::<Request>,
        message::<Envelope>,
        message::<Reply>,
        message::<Response>,
        message::<Notification>,
        message::<Download>,
        message::<PartialDownload>,
        message::<ServerBody>,
        message::<LoginRequest>,
        message::<LoginReply>,
    ];
    run("messages", |choices| choices.pick(&kinds)(choices));
}

/// Whatever decodes must survive another round trip, because servers and journals encode it again.
fn message<T: Serialize + DeserializeOwned>(choices: &mut Choices) -> bool {
    let encode = |message: &T| rmp_serde::to_vec_named(message).expect("encodes");
    let sample = encode(&choices.value());
    let input = choices.mutate(&sample);
    let Ok(decoded) = proto::msgpack::decode::<T>(&input) else {
        assert_ne!(input, sample, "a valid message was refused");
        return false;
    };
    let encoded = encode(&decoded);
    assert_eq!(encode(&proto::msgpack::decode(&encoded).expect("decodes again")), encoded);
    true
}

#[test]
fn credential() {
    let dir = tempfile::tempdir().expect("made");
    let path = dir.path().join("credential");
    let (user, device, brokers) = ("alice".to_owned(), "laptop".to_owned(), Some("a:1,b:2".to_owned()));
    DeviceCredential { user, device, secret: DeviceSecret::random(), brokers }.write(&path).expect("writes");
    let sample = std::fs::read_to_string(&path).expect("reads");
    let secret = sample.lines().find_map(|line| line.strip_prefix("secret = ")).expect("has a secret");
    run("credential", |choices| {
        let input = choices.mutate(sample.as_bytes());
        std::fs::write(&path, &input).expect("writes");
        let read = DeviceCredential::read(&path);
        match &read {
            Ok(found) => assert!(String::from_utf8_lossy(&input).contains(&found.user)),
            Err(error) => assert!(input != sample.as_bytes() && !error.to_string().contains(&secret[..12]), "{error}"),
        }
        read.is_ok()
    });
}
