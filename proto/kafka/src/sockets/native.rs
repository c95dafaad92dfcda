//! Creates librdkafka clients whose sockets kfs controls, and steers them whatever their kind.

use super::client::{self, Callbacks};
use super::warm_up;
use crate::connection::SETUP_TIMEOUT;
use crate::settings::KafkaSettings;
use crate::sockets;
use proto::log::LogError;
use rdkafka::admin::AdminClient;
use rdkafka::client::{Client, ClientContext};
use rdkafka::config::FromClientConfigAndContext;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::{ClientConfig, bindings};
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::os::fd::{FromRawFd, OwnedFd};
use std::sync::{Arc, Once};
use std::time::Duration;

/// The release whose source shows that [`open`] and [`add_known_broker`] are sound. Check it again before raising this.
const REVIEWED_VERSION: c_int = 0x02_10_00_ff;

/// A producer, consumer or admin client of the `rdkafka` crate.
pub(crate) trait ClientKind: Send + Sync + 'static {
    type Context: ClientContext + AsRef<Callbacks>;
    /// A healthy broker replies within this time.
    const REPLY_TIME: Duration = Duration::from_secs(2);

    fn base(&self) -> &Client<Self::Context>;
}

impl ClientKind for BaseConsumer<Callbacks> {
    type Context = Callbacks;
    /// Longer than the longest wait of a fetch.
    const REPLY_TIME: Duration = Duration::from_secs(4);

    fn base(&self) -> &Client<Callbacks> {
        self.client()
    }
}

impl ClientKind for AdminClient<Callbacks> {
    type Context = Callbacks;

    fn base(&self) -> &Client<Callbacks> {
        self.inner()
    }
}

const RECOVERY_STRATEGY: &str = "metadata.recovery.strategy";

/// The operations on a client of any kind. None of them blocks.
pub(crate) trait Native: Send + Sync + 'static {
    fn callbacks(&self) -> &Callbacks;

    fn reply_time(&self) -> Duration;

    fn knows_cluster(&self) -> bool;

    /// Adds bootstrap addresses. librdkafka forgets them once it has metadata.
    fn add_brokers(&self, addresses: &[String]);

    /// Requests the leaders of the client's topics, or else starts to connect.
    fn refresh_metadata(&self);
}

impl<T: ClientKind> Native for T {
    fn callbacks(&self) -> &Callbacks {
        T::Context::as_ref(self.base().context())
    }

    fn reply_time(&self) -> Duration {
        T::REPLY_TIME
    }

    fn knows_cluster(&self) -> bool {
        cluster_id(self.base()).is_some()
    }

    fn add_brokers(&self, addresses: &[String]) {
        let brokers = CString::new(addresses.join(",")).unwrap_or_default();
        // SAFETY: the client lives, and librdkafka copies the string.
        if unsafe { bindings::rd_kafka_brokers_add(self.base().native_ptr(), brokers.as_ptr()) } == 0 {
            let reason = "the list has no valid address; use HOST:PORT[,HOST:PORT...]";
            self.callbacks().last_error.note(RDKafkaErrorCode::AllBrokersDown, reason);
        }
    }

    fn refresh_metadata(&self) {
        for topic in self.callbacks().topics() {
            // The call times out at once, but librdkafka still applies the reply.
            let _ = self.base().fetch_metadata(Some(&topic), Duration::ZERO);
        }
    }
}

/// The id in the client's latest metadata. The crate's `fetch_cluster_id` leaks its string.
pub(crate) fn cluster_id<C: ClientContext>(client: &Client<C>) -> Option<String> {
    // SAFETY: the client lives. librdkafka returns null or a C string that the caller owns.
    unsafe {
        let id = std::ptr::NonNull::new(bindings::rd_kafka_clusterid(client.native_ptr(), 0))?.as_ptr();
        let copy = CStr::from_ptr(id).to_string_lossy().into_owned();
        bindings::rd_kafka_mem_free(client.native_ptr(), id.cast());
        Some(copy)
    }
}

/// [`client::config`] for a long-lived client. A connection in the broker's queue is subject to both timeouts.
pub(crate) fn supervised_config(
    settings: &KafkaSettings,
    defaults: &[(&str, &str)],
    fixed: &[(&str, &str)],
) -> ClientConfig {
    let setup_ms = SETUP_TIMEOUT.as_millis().to_string();
    let setup = ["socket.connection.setup.timeout.ms", "api.version.request.timeout.ms"].map(|key| (key, &*setup_ms));
    client::config(settings, &[&setup, defaults].concat(), fixed)
}

pub(crate) fn can_track_sockets(config: &ClientConfig) -> bool {
    static WARNING: Once = Once::new();
    // SAFETY: the function returns a constant.
    if unsafe { bindings::rd_kafka_version() } != REVIEWED_VERSION {
        WARNING
            .call_once(|| tracing::warn!("with this librdkafka, kfs detects hung brokers late; build with --locked"));
        return false;
    }
    // librdkafka resolves canonical names only for the brokers that it is created with.
    config.get("client.dns.lookup").is_none_or(|lookup| lookup == "use_all_dns_ips")
}

/// Opens a client whose first metadata request includes `topic`.
///
/// The `rdkafka` crate cannot set socket callbacks before it creates a client. So the client starts without brokers,
/// and gets them after the callbacks. `id` belongs to the only address, if that is known to be a broker's.
pub(crate) fn open<C, T>(
    config: &ClientConfig,
    context: C,
    topic: Option<&str>,
    addresses: &[String],
    id: Option<i32>,
) -> Result<T, LogError>
where
    C: ClientContext + AsRef<Callbacks>,
    T: ClientKind<Context = C> + FromClientConfigAndContext<C>,
{
    let mut config = config.clone();
    if !can_track_sockets(&config) {
        return client::open(config.set("bootstrap.servers", addresses.join(",")), context);
    }
    // librdkafka would bootstrap beside each reconnection, and so double the connections to an overloaded broker.
    if config.get(RECOVERY_STRATEGY).is_none() {
        config.set(RECOVERY_STRATEGY, "none");
    }
    // A new bootstrap drops each broker that was added by its id, which can leave the client without any.
    let id = if config.get(RECOVERY_STRATEGY) == Some("none") { id } else { None };
    context.as_ref().sockets.start_tracking();
    let opened: T = client::open(config.remove("bootstrap.servers"), context)?;
    let client = opened.base();
    // SAFETY: rdkafka.h calls this configuration read-only, but in the reviewed version it is a mutable part of the live
    // client. Only the threads of brokers and their events read these fields, and none exists yet. The callbacks get the context, which
    // `Client` drops after those threads have ended.
    unsafe {
        let opaque = bindings::rd_kafka_opaque(client.native_ptr());
        assert!(std::ptr::addr_eq(opaque, Arc::as_ptr(client.context())), "rdkafka passes its context to callbacks");
        let native_config = bindings::rd_kafka_conf(client.native_ptr()).cast_mut();
        bindings::rd_kafka_conf_set_socket_cb(native_config, Some(open_socket::<C>));
        bindings::rd_kafka_conf_set_connect_cb(native_config, Some(connect_socket::<C>));
        bindings::rd_kafka_conf_set_closesocket_cb(native_config, Some(close_socket::<C>));
        bindings::rd_kafka_conf_set_throttle_cb(native_config, Some(note_throttle::<C>));
    }
    if let Some(topic) = topic {
        warm_up::expect_topic(client, topic);
    }
    if id.zip(addresses.first()).and_then(|(id, address)| add_known_broker(client, &config, id, address)).is_none() {
        opened.add_brokers(addresses);
    }
    Ok(opened)
}

unsafe extern "C" {
    /// Private in librdkafka, which calls it for each broker in a metadata reply.
    fn rd_kafka_broker_update(
        client: *mut bindings::rd_kafka_t,
        protocol: c_int,
        broker: *const bindings::rd_kafka_metadata_broker,
        added: *mut *mut c_void,
    );
}

/// Connects to a broker under its id. librdkafka closes a bootstrap connection, even to the broker that it needs next.
/// The first metadata correct a wrong id.
fn add_known_broker<C: ClientContext>(client: &Client<C>, config: &ClientConfig, id: i32, address: &str) -> Option<()> {
    // In the order of `rd_kafka_secproto_t`.
    const PROTOCOLS: [&str; 4] = ["plaintext", "ssl", "sasl_plaintext", "sasl_ssl"];
    let configured = config.get("security.protocol").unwrap_or(PROTOCOLS[0]);
    let protocol = PROTOCOLS.iter().position(|name| name.eq_ignore_ascii_case(configured))?;
    let (host, port) = address.rsplit_once(':').filter(|_| id >= 0)?;
    let (host, port) = (CString::new(host.trim_matches(['[', ']'])).ok()?, port.parse::<u16>().ok()?);
    let broker = bindings::rd_kafka_metadata_broker { id, host: host.as_ptr().cast_mut(), port: port.into() };
    // SAFETY: the client lives. In the reviewed version, the function has this signature, takes the client's lock itself,
    // and copies the host.
    unsafe { rd_kafka_broker_update(client.native_ptr(), protocol as c_int, &broker, std::ptr::null_mut()) };
    // Without a connection, the call sends nothing and only starts to connect.
    let _ = client.fetch_metadata(None, Duration::ZERO);
    Some(())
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

/// Returns 0 or an errno.
unsafe extern "C" fn connect_socket<C: AsRef<Callbacks>>(
    fd: c_int,
    peer: *const libc::sockaddr,
    peer_bytes: c_int,
    name: *const c_char,
    context: *mut c_void,
) -> c_int {
    // SAFETY: `open` has checked that `context` is a `C`, and `name` is the broker's HOST:PORT as a C string.
    let (context, name) = unsafe { (&*context.cast::<C>(), CStr::from_ptr(name).to_string_lossy()) };
    let (host, port) = name.rsplit_once(':').unwrap_or_default();
    if !context.as_ref().sockets.admit(fd, sockets::address(host, port)) {
        return libc::EHOSTDOWN;
    }
    // SAFETY: librdkafka passes an open socket and an address of that length.
    match unsafe { libc::connect(fd, peer, peer_bytes as libc::socklen_t) } {
        0 => 0,
        _ => std::io::Error::last_os_error().raw_os_error().filter(|errno| *errno != libc::EINPROGRESS).unwrap_or(0),
    }
}

unsafe extern "C" fn close_socket<C: AsRef<Callbacks>>(fd: c_int, context: *mut c_void) -> c_int {
    // SAFETY: `open` has checked that `context` is a `C`.
    unsafe { &*context.cast::<C>() }.as_ref().sockets.close(fd);
    0
}

/// Runs when the client is polled.
unsafe extern "C" fn note_throttle<C: AsRef<Callbacks>>(
    client: *mut bindings::rd_kafka_t,
    _broker: *const c_char,
    _broker_id: i32,
    delay_ms: c_int,
    context: *mut c_void,
) {
    // SAFETY: `open` has checked that `context` is a `C`. The client lives, and owns its name.
    let (context, name) = unsafe { (&*context.cast::<C>(), CStr::from_ptr(bindings::rd_kafka_name(client))) };
    if let Ok(delay_ms @ 1..) = u32::try_from(delay_ms) {
        // The name is the client id and `#producer-1` or the like.
        let name = name.to_string_lossy();
        let (client_id, kind) = name.rsplit_once('#').unwrap_or((&name, ""));
        context.as_ref().throttling.note(client_id, kind.starts_with("consumer"), delay_ms);
    }
}

#[test]
fn the_linked_librdkafka_is_the_reviewed_one() {
    assert!(can_track_sockets(&ClientConfig::new()), "check this file's safety comments, then raise REVIEWED_VERSION");
}
