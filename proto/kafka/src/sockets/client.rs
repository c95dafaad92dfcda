//! The properties, logging and error tracking that all librdkafka clients share.

use super::Sockets;
use super::budget::Permit;
use super::incidents::Throttling;
use crate::logins::{msk, tls, token};
use crate::settings::KafkaSettings;
use crate::settings::properties;
use kfs_base::mutex::lock;
use proto::log::LogError;
use proto::log::is_interruption;
use rdkafka::admin::AdminClient;
use rdkafka::client::{Client, ClientContext, OAuthToken};
use rdkafka::config::{FromClientConfigAndContext, RDKafkaLogLevel};
use rdkafka::consumer::{BaseConsumer, ConsumerContext};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::{ClientConfig, Timestamp};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// librdkafka's defaults are made for throughput; these are for request and reply.
const COMMON: &[(&str, &str)] = &[
    ("socket.nagle.disable", "true"),
    ("socket.keepalive.enable", "true"),
    ("socket.timeout.ms", SOCKET_TIMEOUT_MS),
    // The next address behind a name is tried only after this. Supervised clients detect a dead address themselves, and
    // wait longer.
    ("socket.connection.setup.timeout.ms", "8000"),
    ("reconnect.backoff.ms", "50"),
    ("reconnect.backoff.max.ms", "1000"),
    ("retry.backoff.ms", "50"),
    ("retry.backoff.max.ms", "1000"),
    ("log.connection.close", "false"),
    ("enable.metrics.push", "false"),
    ("allow.auto.create.topics", "false"),
];

/// The request timeout, which bounds the wait for an unresponsive broker.
pub(crate) const SOCKET_TIMEOUT_MS: &str = "10000";

/// The request timeout for content. Two chunks take 8 s at 1 Mbit/s, and a request that times out is sent again in
/// full.
pub(crate) const BULK_TIMEOUT_MS: &str = "20000";

/// The start of the embedded broker's cluster id.
pub(crate) const EMBEDDED_ID_PREFIX: &str = "mockCluster";

/// A client's properties in rising precedence: kfs's defaults, the user's, and `fixed`, which guarantees depend on.
pub(crate) fn config(settings: &KafkaSettings, defaults: &[(&str, &str)], fixed: &[(&str, &str)]) -> ClientConfig {
    let mut config = ClientConfig::new();
    // rdkafka would take the level from the `log` crate, which kfs does not configure.
    let debugging = settings.properties.contains_key("debug");
    config.set_log_level(if debugging { RDKafkaLogLevel::Debug } else { RDKafkaLogLevel::Info });
    set_defaults(&mut config, settings);
    for (key, value) in COMMON.iter().chain(defaults) {
        config.set(*key, *value);
    }
    for (key, value) in settings.properties.iter().filter(|(key, _)| !key.starts_with("kfs.")) {
        let is_iam = msk::MECHANISM_KEYS.contains(&key.as_str()) && value == msk::MECHANISM;
        properties::replace(&mut config, key, if is_iam { "OAUTHBEARER" } else { value.as_str() });
    }
    tls::complete(&mut config);
    properties::enforce(&mut config, "bootstrap.servers", &settings.brokers);
    for (key, value) in fixed {
        properties::enforce(&mut config, key, value);
    }
    config
}

/// Defaults for the client id and SASL.
fn set_defaults(config: &mut ClientConfig, settings: &KafkaSettings) {
    config.set("client.id", settings.client_id(false));
    // librdkafka's kinit command fails without a keytab. The user's ticket cache needs no kinit.
    if ["sasl.kerberos.keytab", "sasl.kerberos.kinit.cmd"].iter().all(|key| settings.property(key).is_none()) {
        config.set("sasl.kerberos.min.time.before.relogin", "0");
    }
    if let Some(source) = token::Source::of(settings) {
        config.set("sasl.oauthbearer.config", token::callback_argument(&source));
    }
}

/// Call this before librdkafka starts. Its threads use OpenSSL even without TLS, and may outlive `main`. If they
/// initialise it, an exit handler frees its state under them.
pub(crate) fn keep_openssl_until_exit() {
    openssl::init();
}

/// Creates a client. The error names an invalid property.
pub(crate) fn open<C, T: FromClientConfigAndContext<C>>(config: &ClientConfig, context: C) -> Result<T, LogError>
where
    C: ClientContext,
{
    keep_openssl_until_exit();
    config.create_with_context(context).map_err(|error| match error {
        // rdkafka's message would show the value, which may be a password.
        KafkaError::ClientConfig(_, description, key, _) => LogError::Refused {
            tried: format!("accept the client property `{key}` (from [kafka] in the configuration)"),
            reason: description,
        },
        KafkaError::ClientCreation(reason) => {
            let reason = tls::with_file_hint(config, with_feature_hint(reason));
            LogError::Refused { tried: "start a client".to_owned(), reason }
        }
        other => refusal("start a client".to_owned(), &other),
    })
}

/// Validates a property with librdkafka. The error omits the value, which may be secret.
pub fn check_property(property: &str, value: &str) -> Result<(), String> {
    let mut config = ClientConfig::new();
    config.set(property, value);
    match config.create_native_config() {
        Ok(_) => Ok(()),
        Err(KafkaError::ClientConfig(_, description, ..)) => Err(with_feature_hint(description)),
        Err(error) => Err(error.to_string()),
    }
}

/// Adds the fix to librdkafka's complaint about a login mechanism or cipher that this build lacks.
pub(crate) fn with_feature_hint(reason: String) -> String {
    let features = [("No provider for SASL mechanism GSSAPI", "kerberos"), ("OIDC depends on libcurl", "oidc")];
    match features.into_iter().find(|(complaint, _)| reason.contains(complaint)) {
        Some((_, feature)) => {
            format!("{reason}; install the Debian packages of kfs, or build with `--features {feature}`")
        }
        None if reason.contains("RC2") => format!("{reason}; install OpenSSL's legacy provider"),
        None => reason,
    }
}

/// An admin client does not ask for tokens, so it is given one before each use.
pub(crate) fn renew_token(admin: &AdminClient<Callbacks>, settings: &KafkaSettings) -> Result<(), LogError> {
    let Some(source) = token::Source::of(settings) else { return Ok(()) };
    token::install(admin.inner(), &source)
        .map_err(|reason| LogError::Unreachable { brokers: settings.brokers.clone(), reason })
}

/// Serves errors and token requests while nothing is fetched. A log line polls as nothing, so one empty poll is not enough.
pub(crate) fn serve_events(consumer: &BaseConsumer<Callbacks>) {
    for _ in 0..64 {
        while consumer.poll(Duration::ZERO).is_some() {}
    }
}

pub(crate) fn is_embedded<C: ClientContext>(client: &Client<C>, timeout: Duration) -> bool {
    client.fetch_cluster_id(timeout).is_some_and(|id| id.starts_with(EMBEDDED_ID_PREFIX))
}

/// The broker's time. A producer's own timestamp is not trusted.
pub(crate) fn append_time_ms(timestamp: Timestamp) -> Option<i64> {
    if let Timestamp::LogAppendTime(ms) = timestamp { Some(ms) } else { None }
}

/// Converts a permanent Kafka error.
pub(crate) fn refusal(tried: String, error: &KafkaError) -> LogError {
    let reason = match error.rdkafka_error_code() {
        Some(code) => code.to_string(),
        None => error.to_string(),
    };
    LogError::Refused { tried, reason }
}

/// Whether trying again may help.
pub(crate) fn is_transient(code: RDKafkaErrorCode) -> bool {
    use RDKafkaErrorCode::*;
    matches!(
        code,
        BrokerTransportFailure
            | Resolve
            | AllBrokersDown
            | OperationTimedOut
            | MessageTimedOut
            | TimedOutQueue
            | RequestTimedOut
            | Retry
            | WaitCache
            | NetworkException
            | BrokerNotAvailable
            | LeaderNotAvailable
            | NotLeaderForPartition
            | ReplicaNotAvailable
            | OffsetNotAvailable
            | FencedLeaderEpoch
            | UnknownLeaderEpoch
            | NotController
            | RebootstrapRequired
            | UnknownBroker
            | DestroyBroker
            | KafkaStorageError
            | Authentication
            | SSL
    )
}

pub(crate) fn is_no_topic(error: &KafkaError) -> bool {
    use RDKafkaErrorCode::*;
    matches!(error.rdkafka_error_code(), Some(UnknownTopicOrPartition | UnknownTopic | UnknownPartition))
}

/// Whether a login has failed for a reason that passes: MSK's limit on new connections, or an OIDC token endpoint that
/// libcurl cannot reach. librdkafka retries both, but reports them like wrong credentials.
fn is_login_outage(reason: &str) -> bool {
    const CURL_ERRORS: [&str; 8] = [
        "Could not resolve",
        "Resolving timed out",
        "Failed to connect",
        "Connection time",
        "Operation timed out",
        "Send failure",
        "Recv failure",
        "Empty reply",
    ];
    let token_error = reason.split_once("Failed to acquire SASL OAUTHBEARER token: ").map_or("", |(_, error)| error);
    reason.contains("Too many connects") || CURL_ERRORS.iter().any(|start| token_error.starts_with(start))
}

/// The latest error that a client has reported.
#[derive(Clone, Default)]
pub(crate) struct LastError {
    error: Arc<Mutex<Option<(RDKafkaErrorCode, String)>>>,
    /// Whether the monitor has yet to see the error.
    is_new: Arc<AtomicBool>,
}

impl LastError {
    pub(crate) fn note(&self, code: RDKafkaErrorCode, reason: &str) {
        let mut last = lock(&self.error);
        // "1/1 brokers are down" says less than why each of them is.
        if code == RDKafkaErrorCode::AllBrokersDown && last.is_some() {
            return;
        }
        *last = Some((code, reason.to_owned()));
        self.is_new.store(true, Ordering::Relaxed);
    }

    /// [`Self::refused`], once for each error.
    pub(crate) fn take_new_refusal(&self) -> Option<String> {
        self.is_new.swap(false, Ordering::Relaxed).then(|| self.refused()).flatten()
    }

    pub(crate) fn code(&self) -> Option<RDKafkaErrorCode> {
        lock(&self.error).as_ref().map(|(code, _)| *code)
    }

    pub(crate) fn reason(&self) -> Option<String> {
        lock(&self.error).as_ref().map(|(_, reason)| reason.clone())
    }

    /// The message of a TLS or SASL failure, which a retry will not fix.
    pub(crate) fn refused(&self) -> Option<String> {
        match &*lock(&self.error) {
            Some((RDKafkaErrorCode::Authentication | RDKafkaErrorCode::SSL, reason))
                if !is_interruption(reason) && !is_login_outage(reason) =>
            {
                Some(reason.clone())
            }
            _ => None,
        }
    }

    pub(crate) fn clear(&self) {
        *lock(&self.error) = None;
    }
}

/// A client's callbacks. They send librdkafka's log to `tracing` at debug level, and keep the latest error.
#[derive(Clone, Default)]
pub(crate) struct Callbacks {
    pub(crate) last_error: LastError,
    pub(crate) sockets: Arc<Sockets>,
    pub(crate) throttling: Arc<Throttling>,
    /// Whether the client is a [lane](crate::io::pool).
    is_lane: bool,
    /// The view's generation when the client was opened.
    pub(crate) generation: Arc<AtomicU64>,
    /// The topics whose leaders the client needs.
    topics: Arc<Mutex<BTreeSet<String>>>,
}

impl Callbacks {
    pub(crate) fn for_lane(permit: Permit) -> Callbacks {
        Callbacks { sockets: permit.0, is_lane: true, ..Callbacks::default() }
    }

    pub(crate) fn is_lane(&self) -> bool {
        self.is_lane
    }

    pub(crate) fn add_topic(&self, name: &str) {
        let mut topics = lock(&self.topics);
        if !topics.contains(name) {
            topics.insert(name.to_owned());
        }
    }

    pub(crate) fn topics(&self) -> BTreeSet<String> {
        lock(&self.topics).clone()
    }
}

impl AsRef<Callbacks> for Callbacks {
    fn as_ref(&self) -> &Callbacks {
        self
    }
}

impl ClientContext for Callbacks {
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = true;

    fn generate_oauth_token(&self, config: Option<&str>) -> Result<OAuthToken, Box<dyn std::error::Error>> {
        Ok(token::for_callback(config)?)
    }

    /// The default would parse and log the statistics that a user has enabled.
    fn stats_raw(&self, _: &[u8]) {}

    fn log(&self, level: RDKafkaLogLevel, facility: &str, line: &str) {
        tracing::debug!(target: "kafka", ?level, facility, "{line}");
    }

    fn error(&self, error: KafkaError, reason: &str) {
        tracing::debug!(target: "kafka", %error, "{reason}");
        if let Some(code) = error.rdkafka_error_code() {
            self.last_error.note(code, reason);
        }
    }
}

impl ConsumerContext for Callbacks {}
