//! The first connection of a doctor or a login, and the cause and fix of its failure.

use super::listener::{self, Finding};
use super::{FIX_BROKERS, Inspector, KafkaSettings, Survey};
use proto::log::LogError;
use rdkafka::error::RDKafkaErrorCode;
use std::time::{Duration, Instant};

/// How long a connection may take before the listeners are examined. It doubles with each round.
const FIRST_WAIT: Duration = Duration::from_millis(1500);
const FIX_TLS: &str = "in [kafka], set ssl.ca.location to the brokers' CA certificate and check the other ssl.* \
                       properties; connect by a name that the broker's certificate lists";
const FIX_LOGIN: &str = "check sasl.mechanism and its password, keytab, ticket or token source in [kafka]";

/// Connects once, and adds the fix to an error. `on_wait` gets the likely cause of a delay.
pub fn test_connection(settings: &KafkaSettings, on_wait: &dyn Fn(&str)) -> Result<(), LogError> {
    connect(settings, on_wait).map(drop).map_err(|Failure { mut error, fix, .. }| {
        // An error that names its file has its own fix.
        if let LogError::Unreachable { reason, .. } | LogError::Refused { reason, .. } = &mut error
            && !reason.starts_with("cannot read ")
        {
            *reason += &format!("; {fix}");
        }
        error
    })
}

pub(super) struct Failure {
    pub check: &'static str,
    pub error: LogError,
    pub fix: String,
}

pub(super) fn connect(settings: &KafkaSettings, on_wait: &dyn Fn(&str)) -> Result<(Inspector, Survey), Failure> {
    let inspector = Inspector::new(settings).map_err(|error| Failure::of(error, None))?;
    let deadline = Instant::now() + settings.timeout;
    let left = || deadline.saturating_duration_since(Instant::now());
    let first_wait = FIRST_WAIT.min(settings.timeout / 2);
    let mut wait = first_wait;
    let mut found = None;
    let error = loop {
        let error = match inspector.survey_within(wait.min(left())) {
            Ok(survey) => return Ok((inspector, survey)),
            Err(error) => error,
        };
        if matches!(error, LogError::Refused { .. }) {
            found = listener::examine(settings, settings.timeout / 4);
            break error;
        }
        if left().is_zero() {
            break error;
        }
        found = listener::examine(settings, wait.min(left() / 4)).or(found);
        let cause = match &found {
            Some(Finding::Protocol { .. }) => break error,
            Some(Finding::Closed(reason)) => format!(": {reason}; check the address, the port and the firewall"),
            _ => String::new(),
        };
        // A broker may be starting, or far away.
        if wait == first_wait {
            on_wait(&format!("waiting up to {} s for Kafka at {}{cause}", left().as_secs(), settings.brokers));
        }
        wait *= 2;
    };
    Err(explain(settings, error, inspector.failure(), found))
}

fn explain(
    settings: &KafkaSettings,
    error: LogError,
    code: Option<RDKafkaErrorCode>,
    found: Option<Finding>,
) -> Failure {
    let (check, address, reason, fix) = match found {
        Some(Finding::Protocol { address, configured, actual }) => {
            let fix = match configured.ends_with("SSL") && !actual.ends_with("SSL") {
                true => format!("use the broker's port for {configured}, because this one does not encrypt"),
                false => format!("set security.protocol to {actual} in [kafka], or ask for an invitation"),
            };
            ("brokers", address, format!("that port uses {actual}, but security.protocol is {configured}"), fix)
        }
        Some(Finding::Name { address, names })
            if code == Some(RDKafkaErrorCode::SSL) && unverified_by(settings).is_none() =>
        {
            let reason = format!("the broker's certificate is not for that host, but for {names}");
            ("tls", address, reason, "connect by a name that the certificate lists".to_owned())
        }
        _ => return Failure::of(error, code),
    };
    Failure { check, error: LogError::Refused { tried: format!("accept the connection at {address}"), reason }, fix }
}

impl Failure {
    fn of(error: LogError, code: Option<RDKafkaErrorCode>) -> Failure {
        let (check, fix) = match (code, &error) {
            (Some(RDKafkaErrorCode::SSL), _) => ("tls", FIX_TLS),
            (Some(RDKafkaErrorCode::Authentication), _) => ("login", FIX_LOGIN),
            (None, LogError::Refused { reason, .. }) if reason.contains("ssl.") => ("tls", FIX_TLS),
            (None, LogError::Refused { .. }) => ("config", "correct the table [kafka] of the configuration"),
            _ => ("brokers", FIX_BROKERS),
        };
        Failure { check, error, fix: fix.to_owned() }
    }
}

/// The property that switches off the verification of brokers, if one does.
pub(super) fn unverified_by(settings: &KafkaSettings) -> Option<&'static str> {
    let switches =
        [("enable.ssl.certificate.verification", "false"), ("ssl.endpoint.identification.algorithm", "none")];
    let is_off = |key, off| settings.property(key).is_some_and(|value| value.eq_ignore_ascii_case(off));
    switches.into_iter().find(|(key, off)| is_off(key, off)).map(|(key, _)| key)
}
