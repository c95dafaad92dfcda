//! Lets a process use the login and the Kafka connections of another, which saves a short job most of its round trips.
//!
//! A *host* is a mount, a sync or a [`helper`]. It gives each *guest* a [`Loan`], and passes the guest's encrypted
//! records to and from Kafka. The guest runs its own client in its own session. So it opens local files itself, its work
//! ends with it, and it learns from the server, not from the host, whether a change is stored.

mod guest;
pub mod helper;
mod host;

pub use host::Host;

use crate::connect::Login;
use crate::{ClientConfig, ConnectError, Loan, Secret, Start};
use guest::Guest;
use kfs_kafka::settings::properties::is_path;
use kfs_kafka::{KafkaLog, MIN_PREPARED_BYTES};
use kfs_sys::control::{RELEASE, logins};
use kfs_sys::socket::Channel;
use proto::clock::Clock;
use proto::log::{LinkStatus, Log, LogError, Topic};
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A host sends a message at least this often.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// A guest that can log in itself gives up a host that is silent for this long. Any other waits for its timeout.
const STALL_TIMEOUT: Duration = Duration::from_secs(4);
/// A host applies its own timeout to a loan. This one only bounds the wait.
const LOAN_TIMEOUT: Duration = Duration::from_secs(600);
const TIMED_OUT: &str =
    "timed out waiting for the mount or sync; if this was a change, it may still take effect; see `kfs status`";
const ENDED: &str = "the mount or sync ended before this command finished; run the command again";

/// A guest's messages. Both ends run the same release, so these may change freely.
#[derive(Serialize, Deserialize)]
enum Ask {
    /// The payload is the record.
    Append {
        id: u64,
        topic: Topic,
        partition: u32,
        is_ordered: bool,
    },
    /// Starts a stream at the partition's end.
    Read {
        id: u64,
        topic: Topic,
        partition: u32,
    },
    Stop {
        id: u64,
    },
    Hurry(Topic),
    Abort(Topic),
    Transfer(Topic, u64),
}

/// A host's messages after the loan. Before it, the host sends `null` as its heartbeat.
#[derive(Serialize, Deserialize)]
enum Event {
    Alive(LinkStatus),
    /// The offset of an append, or 0 once a stream has started.
    Done {
        id: u64,
        result: Result<u64, LogError>,
    },
    /// The payload is the record.
    Record {
        id: u64,
        offset: u64,
        append_time_ms: i64,
    },
    Failed {
        id: u64,
        error: LogError,
    },
}

/// [`Login::connect`] through a host of the same login. Starts a helper if there is no host, and else connects itself.
pub fn borrow_or_connect(login: Login) -> Result<Start, ConnectError> {
    let (config, loan) = match find_host(&login)? {
        Some((guest, loan)) => (login.with_log(Arc::new(guest)), Some(Loan { state: None, ..loan })),
        None => (login.connect()?, None),
    };
    Ok(Start { config, loan, is_eager: true })
}

/// Borrows the login of the mount or sync that `connect` reaches, for a command without a credential of its own. The
/// future completes if that host ends.
pub fn borrow_from(
    channel: Channel,
    connect: impl Fn() -> Option<Channel> + Send + Sync + 'static,
    timeout: Option<Duration>,
) -> Result<(Start, impl Future<Output = ConnectError>), ConnectError> {
    let limit = timeout.unwrap_or(LOAN_TIMEOUT);
    let silence = timeout.unwrap_or(kfs_config::DEFAULT_TIMEOUT).max(STALL_TIMEOUT);
    let mut loan = receive_loan(&channel, limit, silence)?;
    let silence = timeout.unwrap_or(loan.timeout).max(STALL_TIMEOUT);
    // Root must not create files in another user's directory.
    loan.state.take_if(|_| channel.peer_uid() != Some(rustix::process::geteuid().as_raw()));
    let guest = Guest::start(channel, None, &loan, silence).ok_or_else(|| lost(ENDED))?;
    let ended = guest.ended();
    let config = ClientConfig {
        log: Arc::new(guest),
        brokers: loan.brokers.clone(),
        prefix: loan.prefix.clone(),
        user: loan.user.clone(),
        secret: Secret::Lent(Arc::new(move || receive_loan(&connect().ok_or_else(|| lost(ENDED))?, limit, silence))),
        timeout: timeout.unwrap_or(loan.timeout),
        hard: false,
        journal: None,
        clock: Clock::default(),
    };
    Ok((Start { config, loan: Some(loan), is_eager: true }, async { lost(ended.await) }))
}

/// Identifies a release, a configuration and a credential. A password is never shared between processes.
fn key_of(login: &Login) -> Option<String> {
    let Secret::Device(device) = &login.secret else { return None };
    // A certificate can change under its name.
    let changed = |key, file| is_path(key, file).then(|| std::fs::metadata(file).ok()?.modified().ok());
    let properties =
        Vec::from_iter(login.kafka.configured_properties().map(|(key, value)| (key, value, changed(key, value))));
    let settings = (RELEASE, &login.kafka.brokers, &login.kafka.prefix, properties, &device.user, &device.device);
    let key = blake3::derive_key("kfs 2027-01 login socket name v1", device.secret.as_password());
    Some(blake3::keyed_hash(&key, &serde_json::to_vec(&settings).ok()?).to_hex()[..16].to_owned())
}

fn find_host(login: &Login) -> Result<Option<(Guest, Loan)>, ConnectError> {
    let Some(key) = key_of(login) else { return Ok(None) };
    let (mut own, mut hosts) = (KafkaLog::unconnected(login.kafka.clone()), Vec::from_iter(logins::connect_all(&key)));
    let (linger, mut has_started) = (helper::linger()?, false);
    // A large upload opens its extra connections during its own login.
    if hosts.is_empty() && login.kafka.upload_bytes() < MIN_PREPARED_BYTES {
        (hosts, has_started) = helper::start(login, &key, linger);
    }
    if has_started && !login.kafka.is_metadata_only() {
        own.prepare_read(Topic::Bulk);
    }
    let started = Instant::now();
    for channel in hosts {
        // A helper has the timeout once for Kafka, and once for the server.
        match receive_loan(&channel, 2 * login.timeout + STALL_TIMEOUT, STALL_TIMEOUT) {
            Ok(loan) => {
                own.start_as_guest(loan.ticket.done.volatile, loan.round_trip);
                return Ok(Guest::start(channel, Some(own), &loan, STALL_TIMEOUT).map(|guest| (guest, loan)));
            }
            // Another attempt would count as another guess.
            Err(error @ ConnectError::WrongLogin { .. }) if has_started => return Err(error),
            Err(ConnectError::Lender { .. }) => {}
            Err(error) if started.elapsed() >= login.timeout => return Err(error),
            // The failure may be the host's alone.
            Err(_) => {}
        }
    }
    Ok(None)
}

fn receive_loan(channel: &Channel, limit: Duration, silence: Duration) -> Result<Loan, ConnectError> {
    let started = Instant::now();
    while let Some(left) = limit.checked_sub(started.elapsed()) {
        match channel.receive(left.min(silence)) {
            Ok(None) => {}
            Ok(Some(loan)) => return loan,
            Err(error) => return Err(lost(reason_of(&error))),
        }
    }
    Err(lost(TIMED_OUT))
}

fn reason_of(error: &std::io::Error) -> &'static str {
    if error.kind() == ErrorKind::TimedOut { TIMED_OUT } else { ENDED }
}

fn lost(reason: &str) -> ConnectError {
    ConnectError::Lender { reason: reason.to_owned() }
}
