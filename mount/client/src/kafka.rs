//! How a mount identifies itself to Kafka, and how it reports Kafka's refusals, faults and throttling.

use crate::{ClientConfig, ConnectError};
use kfs_kafka::KafkaSettings;
use kfs_kafka::sockets::incidents;
use kfs_kafka::view::faults;
use proto::log::{LogError, Topic};
use serde_json::{Value, json};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

/// Gives the mount its own client ids, and so its own quota. They survive a remount and do not show the path.
pub fn for_mount(settings: KafkaSettings, mountpoint: &Path) -> KafkaSettings {
    let host = std::fs::read("/proc/sys/kernel/hostname").unwrap_or_default();
    let hash = blake3::Hasher::new().update(&host).update(mountpoint.as_os_str().as_bytes()).finalize();
    settings.with_client_name(&format!("kfs-mount-{}", &hash.to_hex()[..8]))
}

/// A server also seems absent when Kafka refuses the request or withholds the reply. Names that cause instead.
pub fn root_cause(error: ConnectError) -> ConnectError {
    match (&error, incidents::last_refusal()) {
        (ConnectError::NoServer { waited, .. }, Some((refusal, age))) if age <= *waited => refusal.into(),
        (ConnectError::NoServer { brokers, .. } | ConnectError::Log(LogError::Unreachable { brokers, .. }), _) => {
            let mut found = faults::current();
            found.retain(|fault| matches!(fault.topic, Topic::Auth | Topic::Requests | Topic::Replies));
            faults::outage(brokers, &found).map_or(error, Into::into)
        }
        _ => error,
    }
}

/// The error that a login would get, for a session that has had no reply.
pub(crate) fn outage(config: &ClientConfig, is_kafka_silent: bool, waited: Duration) -> ConnectError {
    let (brokers, prefix) = (config.brokers.clone(), config.prefix.clone());
    match incidents::last_refusal().filter(|(_, age)| *age <= waited) {
        Some((refusal, _)) => refusal.into(),
        None if is_kafka_silent => {
            let reason = format!("no reply within {} s", waited.as_secs());
            root_cause(LogError::Unreachable { brokers, reason }.into())
        }
        None => root_cause(ConnectError::NoServer { brokers, prefix, waited }),
    }
}

/// The descriptions of the partitions that this process has found unavailable.
pub fn blocking_faults() -> Vec<String> {
    faults::summarize(faults::current().iter().filter(|fault| fault.is_blocking()))
}

/// The key `kafka` of a mount's status.
pub fn status() -> Value {
    let refused = incidents::last_refusal()
        .map(|(error, age)| json!({ "what": error.to_string(), "ago_ms": age.as_millis() as u64 }));
    let throttled = incidents::last_throttle().map(|(throttle, age)| {
        json!({ "client_id": throttle.client_id, "delay_ms": throttle.delay_ms, "ago_ms": age.as_millis() as u64 })
    });
    json!({ "refused": refused, "throttled": throttled, "faults": blocking_faults() })
}

/// The lines of `kfs status` for a value of [`status`].
pub fn status_lines(status: &Value) -> impl Iterator<Item = String> {
    let seconds = |incident: &Value| incident["ago_ms"].as_u64().unwrap_or(0) / 1000;
    let (refused, throttled) = (&status["refused"], &status["throttled"]);
    let refused = refused["what"].as_str().map(|what| format!("  refused {} s ago: {what}", seconds(refused)));
    let throttled = throttled["delay_ms"].as_u64().map(|delay_ms| {
        let (ago, client) = (seconds(throttled), &throttled["client_id"]);
        format!("  throttled {ago} s ago: a Kafka quota delayed the client {client} by up to {delay_ms} ms")
    });
    let faults = status["faults"].as_array().into_iter().flatten().filter_map(Value::as_str);
    refused.into_iter().chain(throttled).chain(faults.map(|fault| format!("  Kafka is degraded: {fault}")))
}
