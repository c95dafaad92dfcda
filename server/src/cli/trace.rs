//! Decrypts frames of `requests` and `replies` and describes each in one line, for `kfs-server log dump` and the
//! simulator's traces.
//!
//! The cluster key is enough, because a session's key is in the ticket of its `Open` record. Lines show names, numbers
//! and sizes, but never content, keys or encrypted values.
//!
//! A line shows what a record requests, not whether the state machine accepted it.

mod description;

pub use description::{Description, FieldValue};

use kfs_machine::open_ticket;
use proto::frame::{self, Frame, Header, Kind};
use proto::keys::ClusterKey;
use proto::log::{Record, Topic};
use proto::message::{NotificationBody, Open, Reply, Request, ServerBody, Ticket, UserName};
use proto::seal::{Context, Direction, Key, SealError, open, open_reply};
use proto::{NamespaceId, SessionId};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;

/// The most session keys to remember. The oldest is evicted first.
const MAX_SESSIONS: usize = 1 << 20;

/// The most request hashes to remember for decrypting replies. The oldest is evicted first.
const MAX_REQUESTS: usize = 1 << 16;

/// Describes log records. Each partition's requests must be passed in order, and replies and notifications after the
/// requests that caused them.
pub struct Trace {
    cluster: ClusterKey,
    /// Session keys by partition and session, because a session has one key per partition.
    sessions: Recent<(u32, SessionId), SessionKey>,
    /// The session, number and hash of each request, because its reply is bound to that hash. A retry has the same
    /// number and another hash.
    requests: Recent<(SessionId, u64, [u8; 32]), ()>,
}

/// A bounded map that evicts its oldest entry.
struct Recent<K, V> {
    capacity: usize,
    known: BTreeMap<K, V>,
    order: VecDeque<K>,
}

impl<K: Ord + Copy, V> Recent<K, V> {
    fn new(capacity: usize) -> Recent<K, V> {
        Recent { capacity, known: BTreeMap::new(), order: VecDeque::new() }
    }

    fn remember(&mut self, key: K, value: V) {
        if self.known.insert(key, value).is_some() {
            return;
        }
        self.order.push_back(key);
        if self.order.len() > self.capacity
            && let Some(first) = self.order.pop_front()
        {
            self.known.remove(&first);
        }
    }
}

struct SessionKey {
    key: Key,
    user: Option<UserName>,
}

/// The description of one frame, or of one of several changes in it.
#[derive(Clone, Debug, Serialize)]
pub struct Line {
    pub epoch: u32,
    pub partition: u32,
    pub offset: u64,
    /// The frame's index in its record.
    pub frame: usize,
    /// Kafka's append time in milliseconds since 1970, or 0 if the broker sets none.
    pub append_time_ms: i64,
    /// `None` if the record is not a valid kfs frame.
    #[serde(flatten)]
    pub writer: Option<Writer>,
    /// The frame's description, or the reason why it is unreadable.
    #[serde(flatten)]
    pub said: LineBody,
    /// The size of the frame, or of the whole record if it cannot be parsed.
    pub bytes: usize,
    pub payload_bytes: u32,
}

/// The sender according to a frame's header. It is authentic only if the frame could be decrypted.
#[derive(Clone, Debug, Serialize)]
pub struct Writer {
    #[serde(serialize_with = "lower_case")]
    pub kind: Kind,
    /// The id of a session or a server run.
    #[serde(serialize_with = "hexadecimal")]
    pub sender: [u8; 16],
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<UserName>,
    pub namespace: u32,
    pub number: u64,
}

#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub enum LineBody {
    Words(Description),
    Unread { unread: String },
}

impl Trace {
    pub fn new(cluster: ClusterKey) -> Trace {
        Trace { cluster, sessions: Recent::new(MAX_SESSIONS), requests: Recent::new(MAX_REQUESTS) }
    }

    /// Adds a session key from a checkpoint, for a session whose `Open` record was trimmed.
    pub fn know(&mut self, partition: u32, session: SessionId, key: Key) {
        self.sessions.remember((partition, session), SessionKey { key, user: None });
    }

    /// Describes a record, with one line per frame, or per change if a request has several. An `Open` record makes its
    /// session's later records readable.
    pub fn lines(&mut self, record: &Record) -> Vec<Line> {
        let unread = |reason: String| Line {
            epoch: 0,
            partition: record.partition,
            offset: record.offset,
            frame: 0,
            append_time_ms: record.append_time_ms,
            writer: None,
            said: LineBody::Unread { unread: reason },
            bytes: record.value.len(),
            payload_bytes: 0,
        };
        let frames = match record.topic {
            Topic::Requests | Topic::Replies => frame::frames(record.value.clone()),
            _ => Frame::parse(record.value.clone()).map(|frame| vec![frame]),
        };
        let frames = match frames {
            Ok(frames) => frames,
            Err(error) => return vec![unread(error.to_string())],
        };
        let line = |(number, frame): (usize, &Frame)| {
            let Header { kind, namespace, epoch, sender, number: numbered, payload_bytes, .. } = *frame.header();
            let mut user = None;
            let read = match record.topic {
                Topic::Replies => {
                    self.read_reply(record.partition, frame, &mut user).map(|description| vec![description])
                }
                _ => self.read(record.partition, frame, &mut user),
            };
            let said = match read {
                Ok(all) => all.into_iter().map(LineBody::Words).collect(),
                Err(unread) => vec![LineBody::Unread { unread }],
            };
            let writer = Some(Writer { kind, sender, user, namespace: namespace.0, number: numbered });
            let (epoch, bytes) = (epoch.0, frame.record().len());
            let line = Line { epoch, frame: number, writer, bytes, payload_bytes, ..unread(String::new()) };
            said.into_iter().map(move |said| Line { said, ..line.clone() })
        };
        frames.iter().enumerate().flat_map(line).collect()
    }

    /// The user and namespace of the session that this record opens, if it opens one.
    pub fn opened(&self, record: &Record) -> Option<(UserName, NamespaceId)> {
        let frame = frame::frames(record.value.clone()).ok()?.into_iter().next()?;
        if frame.header().kind != Kind::Open {
            return None;
        }
        let ticket = open_ticket(&self.cluster, &frame.payload()).ok()?;
        Some((ticket.user, ticket.namespace))
    }

    fn read(&mut self, partition: u32, frame: &Frame, user: &mut Option<UserName>) -> Result<Vec<Description>, String> {
        let header = frame.header();
        let session = SessionId(header.sender);
        match header.kind {
            Kind::Server => {
                let key = self.cluster.server_key(header.epoch);
                let description = match decrypt::<ServerBody>(&key, frame, partition, Direction::ServerToLog) {
                    Ok(body) => Description::server(&body.record),
                    Err(error) => Description::account_record(
                        &decrypt(&key, frame, partition, Direction::ServerToLog).or(Err(error))?,
                    ),
                };
                Ok(vec![description])
            }
            Kind::Open => {
                let ticket = open_ticket(&self.cluster, &frame.payload()).map_err(|error| unread(&error))?;
                let body: Open = decrypt(&ticket.key, frame, partition, Direction::ToServer)?;
                let description = Description::open(&body, &ticket);
                let Ticket { key, user: name, .. } = ticket;
                *user = Some(name.clone());
                self.sessions.remember((partition, session), SessionKey { key, user: Some(name) });
                self.requests.remember((session, header.number, frame.hash()), ());
                Ok(vec![description])
            }
            Kind::Request => {
                self.requests.remember((session, header.number, frame.hash()), ());
                let Some(known) = self.sessions.known.get(&(partition, session)) else {
                    return Err("encrypted for a session whose first record is missing".to_owned());
                };
                let description = match decrypt::<Request>(&known.key, frame, partition, Direction::ToServer) {
                    Ok(request) => Description::request(&request),
                    Err(error) => Description::extended(
                        &decrypt(&known.key, frame, partition, Direction::ToServer).or(Err(error))?,
                    ),
                };
                user.clone_from(&known.user);
                Ok(description)
            }
            _ => Err("invalid record kind for the request log".to_owned()),
        }
    }

    /// Describes a notification, or a reply to a request that was read earlier.
    fn read_reply(&self, partition: u32, frame: &Frame, user: &mut Option<UserName>) -> Result<Description, String> {
        let header = frame.header();
        let session = SessionId(header.sender);
        // A reply with namespace 0 reports an ended session, and uses the chunk key, which outlives the session.
        let known = self.sessions.known.get(&(self.cluster.layout().partition_of(header.namespace), session));
        let key = match known {
            _ if header.namespace.0 == 0 => self.cluster.chunk_key(session),
            Some(known) => {
                user.clone_from(&known.user);
                known.key.clone()
            }
            None => return Err("encrypted for a session whose first record is missing".to_owned()),
        };
        let context = |answers| Context { direction: Direction::ToClient, topic: Topic::Replies, partition, answers };
        match header.kind {
            Kind::Push => open::<NotificationBody>(&key, frame, &context(None))
                .map(|opened| Description::push(&opened.body.push))
                .map_err(|error| unread(&error)),
            Kind::Answer => {
                let of_number = (session, header.number, [0; 32])..=(session, header.number, [0xff; 32]);
                let requests = self.requests.known.range(of_number).map(|((_, _, hash), ())| *hash);
                requests
                    .filter_map(|hash| open_reply::<Reply>(&key, frame, &context(Some(hash))).ok())
                    .map(|reply| Description::answer(&reply))
                    .next()
                    .ok_or_else(|| "reply to an unknown request".to_owned())
            }
            _ => Err("neither a reply nor a notification to a session".to_owned()),
        }
    }
}

fn decrypt<T: DeserializeOwned + Send>(
    key: &Key,
    frame: &Frame,
    partition: u32,
    direction: Direction,
) -> Result<T, String> {
    let context = Context { direction, topic: Topic::Requests, partition, answers: None };
    open(key, frame, &context).map(|opened| opened.body).map_err(|error| unread(&error))
}

fn unread(error: &SealError) -> String {
    error.to_string()
}

fn lower_case<S: serde::Serializer>(kind: &Kind, out: S) -> Result<S::Ok, S::Error> {
    out.serialize_str(&format!("{kind:?}").to_lowercase())
}

fn hexadecimal<S: serde::Serializer>(id: &[u8; 16], out: S) -> Result<S::Ok, S::Error> {
    out.collect_str(&SessionId(*id))
}

/// The text format, with times in UTC and ids shortened to 8 digits.
impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}@{}", self.epoch, self.partition, self.offset)?;
        if self.frame > 0 {
            write!(f, "+{}", self.frame)?;
        }
        write!(f, " ")?;
        match jiff::Timestamp::from_millisecond(self.append_time_ms) {
            Ok(at) if self.append_time_ms != 0 => write!(f, "{at:.3} ")?,
            _ => write!(f, "- ")?,
        }
        write!(f, "{}", self.told())
    }
}

struct Summary<'a>(&'a Line);

impl Line {
    /// Formats the sender and the description, without the log position and time.
    pub fn told(&self) -> impl fmt::Display + '_ {
        Summary(self)
    }
}

impl fmt::Display for Summary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Summary(line) = self;
        if let Some(writer) = &line.writer {
            let who = match (&writer.user, writer.kind) {
                (Some(user), _) => user.as_str(),
                (None, Kind::Server) => "server",
                (None, _) => "session",
            };
            write!(f, "{who} {} #{} ", description::short(&writer.sender), writer.number)?;
        }
        match &line.said {
            LineBody::Words(description) => write!(f, "{description}")?,
            LineBody::Unread { unread } => write!(f, "UNREAD ({unread}) bytes={}", line.bytes)?,
        }
        if line.payload_bytes > 0 {
            write!(f, " payload={}", line.payload_bytes)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
