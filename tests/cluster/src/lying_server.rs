//! A server that lies: it alters a real server's replies to one machine, and knows only the cluster key.

use bytes::Bytes;
use proto::frame::{Frame, Kind, frames, join};
use proto::keys::{ClusterKey, SessionSecret};
use proto::log::altered::Altered;
use proto::log::{Consumer, Log, Topic};
use proto::login::{AsOf, HALF_STATE_MS, public_key, server_finish};
use proto::message::{AccountResponse, LoginDone, LoginReply, LoginRequest, Reply, Response, ShareInfo};
use proto::seal::{Context, Direction, Head, open, seal};
use proto::{Epoch, LogTime, SessionId};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};

type Alteration<T> = Box<dyn Fn(&mut T) + Send>;
type Sender = [u8; 16];
/// The partition and the hash of a request.
type SentRequest = (u32, [u8; 32]);

#[derive(Clone)]
pub struct LyingServer(Arc<Mutex<State>>);

struct State {
    cluster: ClusterKey,
    /// The sessions, by login attempt id and by session id.
    sessions: HashMap<Sender, (SessionId, SessionSecret)>,
    /// The partition and hash of each request.
    requests: HashMap<(Sender, u64), Vec<SentRequest>>,
    login: Alteration<LoginDone>,
    account: Alteration<AccountResponse>,
}

impl LyingServer {
    pub fn new(cluster: ClusterKey) -> LyingServer {
        let (sessions, requests) = Default::default();
        let state = State { cluster, sessions, requests, login: Box::new(|_| ()), account: Box::new(|_| ()) };
        LyingServer(Arc::new(Mutex::new(state)))
    }

    pub fn alter_logins(&self, alteration: impl Fn(&mut LoginDone) + Send + 'static) {
        self.0.lock().unwrap().login = Box::new(alteration);
    }

    pub fn alter_shares(&self, alteration: impl Fn(&mut ShareInfo) + Send + 'static) {
        self.0.lock().unwrap().account =
            Box::new(move |response| response.shares_mut().iter_mut().for_each(&alteration));
    }

    pub fn in_front_of(&self, log: Arc<dyn Log>) -> Arc<dyn Log> {
        let (up, down, runtime) = (self.clone(), self.clone(), tokio::runtime::Handle::current());
        let log = Altered::new(log).appends(move |log, topic, partition, value| {
            for frame in frames(value.clone()).unwrap() {
                up.0.lock().unwrap().note_request(partition, &frame);
            }
            log.append(topic, partition, value)
        });
        Arc::new(log.reads(move |log, starts| {
            let (mut consumer, double) = (log.read_from(starts)?, down.clone());
            let (sender, records) = tokio::sync::mpsc::channel(Consumer::QUEUE_RECORDS);
            runtime.spawn(async move {
                while let Some(Ok(mut record)) = consumer.next().await {
                    record.value = double.alter(record.topic, record.partition, record.value.clone());
                    if sender.send(Ok(record)).await.is_err() {
                        break;
                    }
                }
            });
            Ok(Consumer::queue(records))
        }))
    }

    fn alter(&self, topic: Topic, partition: u32, record: Bytes) -> Bytes {
        let state = self.0.lock().unwrap();
        let alter = |frame: &Frame| state.alter(topic, partition, frame).unwrap_or_else(|| frame.record().clone());
        join(&Vec::from_iter(frames(record).unwrap().iter().map(alter)))
    }
}

impl State {
    fn note_request(&mut self, partition: u32, frame: &Frame) {
        let header = frame.header();
        self.requests.entry((header.sender, header.number)).or_default().push((partition, frame.hash()));
        let context = Context { direction: Direction::ToServer, topic: Topic::Auth, partition, answers: None };
        let request = open::<LoginRequest>(&public_key(), frame, &context).map(|opened| opened.body);
        let Ok(LoginRequest::Finish { half_state, ke1, ke3 }) = request else { return };
        // The log's time is unknown here.
        let finish = |step| {
            let now = AsOf { time: LogTime(step * HALF_STATE_MS), epoch: Epoch(u32::MAX), applied: u64::MAX };
            server_finish(&self.cluster, &half_state, &ke1, &ke3, now).ok()
        };
        let done = (1..10).find_map(finish).expect("a valid login");
        for sender in [header.sender, done.session.0] {
            self.sessions.insert(sender, (done.session, done.session_secret.clone()));
        }
    }

    fn alter(&self, topic: Topic, partition: u32, frame: &Frame) -> Option<Bytes> {
        let &proto::frame::Header { kind, namespace, epoch, sender, number, .. } = frame.header();
        let (head, (session, secret)) = (Head { kind, namespace, epoch, sender, number }, self.sessions.get(&sender)?);
        self.requests.get(&(sender, number))?.iter().find_map(|(request_partition, hash)| {
            let context = Context { direction: Direction::ToClient, topic, partition, answers: Some(*hash) };
            if kind == Kind::LoginAnswer {
                let reply = open::<LoginReply>(&public_key(), frame, &context).ok()?.body;
                let LoginReply::Done { sealed } = reply else { return None };
                let mut done = LoginDone::open(&secret.login_key(), *session, &sealed).unwrap();
                (self.login)(&mut done);
                let reply = LoginReply::Done { sealed: done.seal(&secret.login_key()).unwrap() };
                return Some(seal(&public_key(), &head, &context, &reply, &[]).unwrap().record);
            }
            let key = secret.partition_key(*request_partition);
            let reply = open::<Reply>(&key, frame, &context).ok()?.body;
            let payload = Response::decrypt_payload(&key, &reply, frame.payload()).unwrap();
            let Response::Account(Ok(mut response)) = Response::decode(&payload)? else { return None };
            (self.account)(&mut response);
            let payload = Response::encrypt_payload(&key, &reply, Response::Account(Ok(response)).encode());
            Some(seal(&key, &head, &context, &reply, &payload).unwrap().record)
        })
    }
}
