//! Applies the [connection policy](crate::log::connection) to librdkafka clients.

use super::client::{self, Callbacks};
use super::sockets::Sockets;
use super::warm_up;
use crate::log::connection::{Action, FetchSize, Policy, SAMPLE_INTERVAL, Sample};
use crate::log::{LinkStatus, LogError};
use rdkafka::client::{Client, ClientContext};
use rdkafka::config::FromClientConfigAndContext;
use rdkafka::{ClientConfig, bindings};
use std::ffi::{CString, c_int, c_void};
use std::os::fd::{FromRawFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

/// The state of the network link, shared by the clients of one log.
#[derive(Clone, Default)]
pub(super) struct Link(Arc<Mutex<LinkState>>);

#[derive(Default)]
struct LinkState {
    disrupted_at: Option<Instant>,
    slow_download_bytes: u64,
    /// New bulk consumers start with the size that the last one chose.
    bulk_fetch_size: Option<FetchSize>,
}

impl Link {
    pub fn status(&self) -> LinkStatus {
        let LinkState { disrupted_at, slow_download_bytes, .. } = *self.state();
        LinkStatus { since_disruption: disrupted_at.map(|at| at.elapsed()), slow_download_bytes }
    }

    fn state(&self) -> MutexGuard<'_, LinkState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Samples one consumer or producer, and its successors.
pub(super) struct Supervisor {
    pub policy: Policy,
    link: Link,
    is_bulk: bool,
    sampled_at: Instant,
}

impl Supervisor {
    pub fn new(link: &Link, is_bulk: bool) -> Supervisor {
        let fetch_size = link.state().bulk_fetch_size.filter(|_| is_bulk).unwrap_or(FetchSize::Large);
        let policy = Policy::new(fetch_size, u64::from_le_bytes(crate::random::random()));
        Supervisor { policy, link: link.clone(), is_bulk, sampled_at: Instant::now() }
    }

    /// Call this for a new client, and after a pause.
    pub fn restart(&mut self) {
        self.sampled_at = Instant::now();
        self.policy.restart();
    }

    /// Calls `sample` if one is due, and adds the time and the traffic to it.
    pub fn check(&mut self, sockets: &Sockets, sample: impl FnOnce() -> Sample) -> Action {
        let elapsed = self.sampled_at.elapsed();
        if elapsed < SAMPLE_INTERVAL {
            return Action::Wait;
        }
        self.sampled_at += elapsed;
        let sample = Sample { elapsed, traffic: sockets.take_traffic(), ..sample() };
        let action = self.policy.observe(sample);
        if action != Action::Wait {
            tracing::debug!(target: "kafka", ?action, ?sample, "the connection policy intervenes");
        }
        let mut link = self.link.state();
        match self.is_bulk {
            true if action == Action::Resize => link.bulk_fetch_size = Some(self.policy.fetch_size()),
            true if self.policy.is_link_busy() => link.slow_download_bytes += sample.traffic.received_bytes,
            false if self.policy.is_disrupted() => link.disrupted_at = Some(self.sampled_at),
            _ => {}
        }
        action
    }
}

/// Opens a client whose sockets its [`Callbacks`] tracks.
///
/// The `rdkafka` crate cannot set socket callbacks before it creates a client. So the client starts without brokers,
/// and gets them after the callbacks. Its first metadata request includes `topic`.
pub(super) fn open<C, T>(
    config: &ClientConfig,
    context: C,
    client_of: fn(&T) -> &Client<C>,
    topic: Option<&str>,
) -> Result<T, LogError>
where
    C: ClientContext + AsRef<Callbacks>,
    T: FromClientConfigAndContext<C>,
{
    // librdkafka resolves canonical names only for the brokers that it is created with.
    if config.get("client.dns.lookup").is_some_and(|lookup| lookup != "use_all_dns_ips") {
        return client::open(config, context);
    }
    let mut without_brokers = config.clone();
    without_brokers.remove("bootstrap.servers");
    // librdkafka would bootstrap beside each reconnection, and so double the connections to an overloaded broker.
    without_brokers.set("metadata.recovery.strategy", config.get("metadata.recovery.strategy").unwrap_or("none"));
    context.as_ref().sockets.start_tracking();
    let opened = client::open(&without_brokers, context)?;
    let client = client_of(&opened);
    // SAFETY: the configuration is a mutable part of the live client. Only the threads of brokers read these two
    // fields, and none exists yet. The callbacks get the context, which `Client` drops after those threads have ended.
    unsafe {
        let opaque = bindings::rd_kafka_opaque(client.native_ptr());
        assert!(std::ptr::addr_eq(opaque, Arc::as_ptr(client.context())), "rdkafka passes its context to callbacks");
        let native_config = bindings::rd_kafka_conf(client.native_ptr()).cast_mut();
        bindings::rd_kafka_conf_set_socket_cb(native_config, Some(open_socket::<C>));
        bindings::rd_kafka_conf_set_closesocket_cb(native_config, Some(close_socket::<C>));
    }
    if let Some(topic) = topic {
        warm_up::expect_topic(client, topic);
    }
    bootstrap(client, config);
    Ok(opened)
}

/// Gives a client the configured addresses. librdkafka forgets them once it has metadata.
pub(super) fn bootstrap<C: ClientContext + AsRef<Callbacks>>(client: &Client<C>, config: &ClientConfig) {
    let brokers = CString::new(config.get("bootstrap.servers").unwrap_or_default()).unwrap_or_default();
    // SAFETY: the client lives, and librdkafka copies the string.
    if unsafe { bindings::rd_kafka_brokers_add(client.native_ptr(), brokers.as_ptr()) } == 0 {
        let reason = "the list has no valid address; use HOST:PORT[,HOST:PORT...]";
        C::as_ref(client.context()).last_error.note(rdkafka::error::RDKafkaErrorCode::AllBrokersDown, reason);
    }
}

unsafe extern "C" fn open_socket<C: AsRef<Callbacks>>(
    domain: c_int,
    kind: c_int,
    protocol: c_int,
    context: *mut c_void,
) -> c_int {
    // SAFETY: `open` has checked that `context` is a `C`. A new descriptor has no other owner.
    unsafe {
        match libc::socket(domain, kind | libc::SOCK_CLOEXEC, protocol) {
            ..0 => -1,
            fd => (*context.cast::<C>()).as_ref().sockets.add(OwnedFd::from_raw_fd(fd)).unwrap_or(-1),
        }
    }
}

unsafe extern "C" fn close_socket<C: AsRef<Callbacks>>(fd: c_int, context: *mut c_void) -> c_int {
    // SAFETY: `open` has checked that `context` is a `C`.
    unsafe { &*context.cast::<C>() }.as_ref().sockets.close(fd);
    0
}
