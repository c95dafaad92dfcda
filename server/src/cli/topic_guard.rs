//! Keeps a new cluster off unsafe topics, and rechecks the topic settings while a server runs.
//!
//! A cluster that has run before only gets warnings: while its server is down, retention is more likely to delete data.

use super::Setting;
use crate::admin;
use crate::storage::data;
use crate::storage::data::Identity;
use anyhow::bail;
use kfs_kafka::admin::audit;
use kfs_kafka::admin::audit::{Issue, Severity};
use kfs_kafka::settings::policy;
use kfs_kafka::sockets::incidents;
use kfs_kafka::{KafkaLog, KafkaSettings};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// The shortest time between checks while Kafka refuses records.
const RECHECK_AFTER_REFUSAL: Duration = Duration::from_secs(10);

/// Fails if the cluster has never run and a topic setting is unusable, or unsafe and not accepted.
pub fn admit(setting: &Setting, identity: &Identity, log: &KafkaLog) -> anyhow::Result<()> {
    if data::epoch(&setting.data).is_ok() {
        return Ok(());
    }
    let blocking: Vec<Issue> = audit::check(&setting.kafka)?.into_iter().filter(Issue::is_blocking).collect();
    if blocking.is_empty() {
        return Ok(());
    }
    // A new standby of an existing cluster has no epoch of its own yet.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    if runtime.block_on(admin::epoch_of(&identity.cluster_key, log))?.is_some() {
        return Ok(());
    }
    let mut lines: Vec<String> = blocking.iter().map(|issue| format!("  {issue}")).collect();
    let acceptable = blocking.iter().filter(|issue| issue.severity == Severity::Unsafe);
    let acceptable: BTreeSet<&str> = acceptable.filter_map(|issue| issue.setting).collect();
    if !acceptable.is_empty() {
        let names = Vec::from_iter(acceptable).join(",");
        lines.push(format!("To accept the risk of data loss instead, add --accept-unsafe {names}"));
    }
    bail!("cannot start a new cluster with these topic settings:\n{}", lines.join("\n"))
}

/// Logs each issue when it appears and when it is fixed, until the process ends.
pub fn monitor(kafka: KafkaSettings) -> std::io::Result<()> {
    let watch = move || {
        let (mut known, mut failing) = (Vec::new(), false);
        loop {
            let checked = Instant::now();
            let result = audit::check(&kafka);
            let was_failing = std::mem::replace(&mut failing, result.is_err());
            match result {
                Ok(issues) => {
                    log_changes(&known, &issues);
                    known = issues;
                }
                Err(error) if !was_failing => tracing::warn!("cannot check the topic settings: {error}"),
                Err(_) => {}
            }
            wait_until_due(checked, policy::check_interval(&kafka));
        }
    };
    std::thread::Builder::new().name("kfs-topics".into()).spawn(watch).map(drop)
}

/// The current issues, for a command that has other things to show even if the check fails.
pub fn issues(kafka: &KafkaSettings) -> Vec<Issue> {
    audit::check(kafka)
        .inspect_err(|error| tracing::warn!("cannot check the topic settings: {error}"))
        .unwrap_or_default()
}

fn log_changes(before: &[Issue], now: &[Issue]) {
    for issue in now.iter().filter(|issue| !before.contains(issue)) {
        tracing::warn!("{issue}");
    }
    for old in before {
        let persists = |new: &Issue| new.topic == old.topic && (new.setting == old.setting || new.setting.is_none());
        if !now.iter().any(persists) {
            tracing::info!("topic {}: {} is fixed", old.topic, old.setting.unwrap_or("DescribeConfigs"));
        }
    }
}

fn wait_until_due(checked: Instant, interval: Duration) {
    loop {
        std::thread::sleep(Duration::from_secs(1));
        let elapsed = checked.elapsed();
        let was_refused = incidents::last_refusal().is_some_and(|(_, age)| age < elapsed);
        if elapsed >= interval || (was_refused && elapsed >= RECHECK_AFTER_REFUSAL) {
            return;
        }
    }
}
