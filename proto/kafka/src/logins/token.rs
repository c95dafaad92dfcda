//! OAUTHBEARER tokens from the configured `token_command`, or for MSK's IAM login.
//!
//! All Kafka clients of a process share one token. Once half its lifetime has passed, the next request starts a renewal
//! in the background, so the source blocks a polling thread only when there is no valid token.

use super::command::{COMMAND_TIMEOUT, run};
use super::msk;
use crate::settings::KafkaSettings;
use crate::settings::properties;
use kfs_base::mutex::lock;
use kfs_base::print::escape_controls;
use rdkafka::client::{Client, ClientContext, OAuthToken};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ffi::CString;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

const DEFAULT_LIFETIME: Duration = Duration::from_secs(300);
/// Keeps the clients from each running a command that has just failed.
const FAILURE_LIFETIME: Duration = Duration::from_secs(5);
/// Tells a source from other content of `sasl.oauthbearer.config`, which must never be run.
const MARKER: &str = "kfs.token.source=";
/// librdkafka requires a name, but brokers take the principal from the token.
const PRINCIPAL: &std::ffi::CStr = c"kfs";

static CACHES: Mutex<BTreeMap<Source, Arc<Mutex<Cache>>>> = Mutex::new(BTreeMap::new());

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Source {
    Command(String),
    Msk(msk::Login),
}

impl Source {
    pub fn of(settings: &KafkaSettings) -> Option<Source> {
        let command = settings.property(properties::TOKEN_COMMAND).map(|command| Source::Command(command.to_owned()));
        command.or_else(|| msk::Login::of(settings).map(Source::Msk))
    }

    /// The subject of error messages.
    fn name(&self) -> &'static str {
        match self {
            Source::Command(_) => "token_command",
            Source::Msk(_) => "the IAM login",
        }
    }

    fn token(&self, now: SystemTime) -> Result<(String, Duration), String> {
        match self {
            Source::Command(command) => parse(&run(command, COMMAND_TIMEOUT)?),
            Source::Msk(login) => login.token(now).map_err(|reason| format!("failed: {}", escape_controls(&reason))),
        }
    }
}

/// The `sasl.oauthbearer.config` that librdkafka hands back to [`for_callback`].
pub(crate) fn callback_argument(source: &Source) -> String {
    format!("{MARKER}{}", serde_json::to_string(source).expect("strings serialize"))
}

pub(crate) fn for_callback(argument: Option<&str>) -> Result<OAuthToken, String> {
    let source: Option<Source> =
        argument.and_then(|argument| serde_json::from_str(argument.strip_prefix(MARKER)?).ok());
    get(&source.ok_or(
        "no token source is configured; in [kafka], set sasl.oauthbearer.method to oidc, \
         or set token_command and remove sasl.oauthbearer.config",
    )?)
}

/// Gives a token to a client whose events nobody polls, such as rdkafka's admin client.
pub(crate) fn install<C: ClientContext>(client: &Client<C>, source: &Source) -> Result<(), String> {
    let OAuthToken { token, lifetime_ms, .. } = get(source)?;
    let token = CString::new(token).map_err(|error| error.to_string())?;
    let mut reason = [0; 256];
    // SAFETY: the client and both strings outlive the call, which copies them. `reason` has the stated length.
    let code = unsafe {
        rdkafka::bindings::rd_kafka_oauthbearer_set_token(
            client.native_ptr(),
            token.as_ptr(),
            lifetime_ms,
            PRINCIPAL.as_ptr(),
            std::ptr::null_mut(),
            0,
            reason.as_mut_ptr(),
            reason.len(),
        )
    };
    match code.into() {
        rdkafka::error::RDKafkaErrorCode::NoError => Ok(()),
        code => Err(format!(
            "{code}; {} needs a SASL protocol, OAUTHBEARER and a token that has not expired",
            source.name()
        )),
    }
}

/// Why there is no token. Neither asks the source nor waits for it.
pub(crate) fn failure(source: &Source) -> Option<String> {
    let cache = lock(&CACHES).get(source)?.clone();
    match cache.try_lock() {
        Ok(cache) => cache.current.as_ref()?.token.clone().err(),
        Err(_) => Some(format!("{} has not finished yet", source.name())),
    }
}

fn get(source: &Source) -> Result<OAuthToken, String> {
    let cache = lock(&CACHES).entry(source.clone()).or_default().clone();
    let Fetched { token, expires, .. } = lock(&cache).get(source, SystemTime::now());
    Ok(OAuthToken {
        token: token?,
        principal_name: PRINCIPAL.to_string_lossy().into_owned(),
        lifetime_ms: expires.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as i64),
    })
}

#[derive(Default)]
struct Cache {
    current: Option<Fetched>,
    renewal: Option<JoinHandle<Fetched>>,
}

/// The result of one run. Times are wall-clock, because tokens also expire while the machine sleeps.
#[derive(Clone)]
struct Fetched {
    token: Result<String, String>,
    renew: SystemTime,
    expires: SystemTime,
}

impl Cache {
    fn get(&mut self, source: &Source, now: SystemTime) -> Fetched {
        // A login takes time, so a token is retired shortly before it expires.
        let is_valid = |fetched: &Fetched| now + Duration::from_secs(1) < fetched.expires;
        let current = self.current.take().filter(is_valid);
        let renewal = self.renewal.take_if(|renewal| renewal.is_finished() || current.is_none());
        let renewed = renewal.and_then(|renewal| renewal.join().ok());
        let renewed = renewed.filter(|renewed| renewed.token.is_ok() && is_valid(renewed));
        let current = renewed.or(current).unwrap_or_else(|| fetch(source, now));
        if now >= current.renew && self.renewal.is_none() {
            let source = source.clone();
            self.renewal = std::thread::Builder::new().name("kfs-token".into()).spawn(move || fetch(&source, now)).ok();
        }
        self.current.insert(current).clone()
    }
}

fn fetch(source: &Source, now: SystemTime) -> Fetched {
    let started = Instant::now();
    match source.token(now) {
        Ok((token, lifetime)) => Fetched { token: Ok(token), renew: now + lifetime / 2, expires: now + lifetime },
        Err(reason) => {
            let expires = now + started.elapsed() + FAILURE_LIFETIME;
            Fetched { token: Err(format!("{} {reason}", source.name())), renew: expires, expires }
        }
    }
}

/// Errors never quote the output, which is secret.
fn parse(output: &str) -> Result<(String, Duration), String> {
    let mut lines = output.trim().lines().map(str::trim);
    let token = lines.next().filter(|token| token.bytes().all(|byte| byte.is_ascii_graphic()));
    let lifetime = match lines.next().map(str::parse::<u64>) {
        None => Some(DEFAULT_LIFETIME),
        // The bound rejects an expiry time given in place of a lifetime.
        Some(Ok(seconds @ 1..=31_536_000)) => Some(Duration::from_secs(seconds)),
        Some(_) => None,
    };
    match (token, lifetime, lines.next()) {
        (Some(token), Some(lifetime), None) => Ok((token.to_owned(), lifetime)),
        _ => Err("must print a token and, optionally on a second line, its lifetime in seconds".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contract_tests::lock_children;

    #[test]
    fn a_token_is_shared_and_renewed_before_it_expires() {
        let _children = lock_children();
        let dir = tempfile::tempdir().unwrap();
        let command = Source::Command(format!("cd {:?}; echo >>runs; wc -l <runs; echo 100", dir.path()));
        let mut cache = Cache::default();
        let tokens = [0, 49, 80, 100, 500].map(|at| cache.get(&command, UNIX_EPOCH + Duration::from_secs(at)));
        assert_eq!(tokens[3].expires, UNIX_EPOCH + Duration::from_secs(180));
        assert_eq!(tokens.map(|fetched| fetched.token.unwrap()), ["1", "1", "1", "2", "3"]);
    }

    #[test]
    fn failures_give_the_cause_and_never_the_output() {
        let _children = lock_children();
        for (command, cause) in [
            ("echo secret; echo no credentials >&2; exit 3", "no credentials"),
            ("true", "must print a token"),
            ("echo secret; echo 1900000000", "lifetime in seconds"),
            ("yes secret", "more than 65536 bytes"),
        ] {
            let error = fetch(&Source::Command(command.to_owned()), UNIX_EPOCH).token.unwrap_err();
            assert!(error.contains(cause) && !error.contains("secret"), "{error}");
        }
        assert!(run("sleep 600", Duration::from_millis(50)).unwrap_err().contains("did not finish"));
    }

    #[test]
    fn other_oauthbearer_configuration_is_not_run() {
        assert!(for_callback(Some("echo token")).is_err());
    }

    #[test]
    fn an_outage_without_a_token_blames_the_command() {
        use crate::sockets::client::LastError;
        use crate::view::cluster::Cluster;
        let _children = lock_children();
        for (command, start) in [
            ("exit 7", "cannot log in to Kafka at b:1: token_command failed"),
            ("echo token", "no Kafka broker is reachable at b:1"),
        ] {
            let mut settings = KafkaSettings::new("b:1", "t");
            settings.properties.insert(properties::TOKEN_COMMAND.to_owned(), command.to_owned());
            drop(get(&Source::of(&settings).unwrap()));
            let message = Cluster::new(settings).unreachable(&LastError::default()).to_string();
            assert!(message.starts_with(start), "{message}");
        }
    }
}
