//! `kfs-server user history`.

use super::{Cluster, connected, quota};
use anyhow::Context;
use indicatif::BinaryBytes;
use kfs_base::consent;
use kfs_base::consent::ADD_YES;
use kfs_base::outln;
use kfs_config::parse_size;
use kfs_machine::{HistoryLimit, PolicyChange};
use proto::message::{HistoryPressure, HistoryUsage, UserName};
use std::time::Duration;

#[derive(clap::Args)]
pub struct HistoryArgs {
    /// The user's name.
    name: String,
    /// The size above which history is thinned, such as 50G; `none`, or `default` for twice the quota.
    #[arg(long, value_name = "SIZE", value_parser = limit)]
    limit: Option<HistoryLimit>,
    /// Let no client erase history younger than this, such as 7d; `none` ends the protection.
    #[arg(long, value_name = "DURATION", value_parser = protect_ms)]
    protect: Option<u64>,
    /// Confirm that the change may erase history.
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    cluster: Cluster,
}

pub fn run(args: &HistoryArgs) -> anyhow::Result<()> {
    let (name, change) = (UserName::new(&args.name)?, PolicyChange { limit: args.limit, protect_ms: args.protect });
    let setting = args.cluster.setting()?;
    let failure = || format!("cannot manage the history of {name}");
    let (quota, mut usage) = connected(&setting, async |mut admin| {
        let usage = admin.user_history(&name, PolicyChange::default()).await.with_context(failure)?;
        Ok((admin.usage(&name).await?.0.quota.bytes, usage))
    })?;
    if change != PolicyChange::default() {
        if let bytes @ 1.. = erased_bytes(&usage, quota, change) {
            let all = BinaryBytes(usage.status.unwrap_or_default().owner_bytes);
            // Whole versions expire, so the loss can far exceed the excess.
            let excess = BinaryBytes(bytes);
            let effect = format!("this erases up to all {all} of {name}'s history, to remove {excess}");
            consent::require(args.yes, &effect, ADD_YES).context("nothing was changed")?;
        }
        usage = connected(&setting, async |mut admin| admin.user_history(&name, change).await.with_context(failure))?;
    }
    let status = usage.status.unwrap_or_default();
    let limit = quota::of_limit(usage.limit_bytes);
    let protection = match status.protect_ms {
        0 => "not protected".to_owned(),
        ms => format!("protected for {}", humantime::format_duration(Duration::from_millis(ms))),
    };
    outln!("{name}: {} of history ({limit}), {protection}", quota::format_bytes(status.owner_bytes, " bytes"))?;
    if status.pressure != HistoryPressure::Normal {
        outln!("{}; raise --limit or shorten --protect", status.pressure)?;
    }
    Ok(())
}

/// The history that no longer fits after a change of the policy.
fn erased_bytes(usage: &HistoryUsage, quota_bytes: Option<u64>, change: PolicyChange) -> u64 {
    let status = usage.status.unwrap_or_default();
    let is_less_protected = change.protect_ms.is_some_and(|ms| ms < status.protect_ms);
    // The protection may be all that has kept history beyond the user's retention.
    if is_less_protected && usage.retention_ms <= status.protect_ms {
        return status.owner_bytes;
    }
    let old_limit = usage.limit_bytes.unwrap_or(u64::MAX);
    let new_limit = change.limit.map_or(old_limit, |limit| limit.bytes(quota_bytes, 0).unwrap_or(u64::MAX));
    if is_less_protected || new_limit < old_limit { status.owner_bytes.saturating_sub(new_limit) } else { 0 }
}

fn limit(text: &str) -> Result<HistoryLimit, String> {
    match text {
        "default" => Ok(HistoryLimit::Default),
        "none" => Ok(HistoryLimit::Unlimited),
        _ => parse_size(text).map(HistoryLimit::Bytes).map_err(|error| format!("{error}, none or default")),
    }
}

fn protect_ms(text: &str) -> Result<u64, String> {
    if text == "none" {
        return Ok(0);
    }
    let ms = humantime::parse_duration(text).ok().and_then(|duration| u64::try_from(duration.as_millis()).ok());
    ms.ok_or_else(|| "expected a duration such as 12h or 7d, or none".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::message::HistoryStatus;

    #[test]
    fn only_a_change_that_can_erase_history_counts() {
        let erased = |limit_bytes, protect_ms, limit, new_protect_ms| {
            let mut status = HistoryStatus::default();
            (status.owner_bytes, status.protect_ms) = (100, protect_ms);
            let mut usage = HistoryUsage::default();
            (usage.limit_bytes, usage.retention_ms, usage.status) = (limit_bytes, 30, Some(status));
            erased_bytes(&usage, Some(20), PolicyChange { limit, protect_ms: new_protect_ms })
        };
        assert_eq!(erased(None, 0, Some(HistoryLimit::Bytes(100)), None), 0);
        assert_eq!(erased(None, 0, Some(HistoryLimit::Bytes(30)), None), 70);
        assert_eq!(erased(Some(500), 0, Some(HistoryLimit::Default), None), 60);
        assert_eq!(erased(Some(10), 7, Some(HistoryLimit::Bytes(20)), Some(8)), 0, "both are raised");
        assert_eq!(erased(Some(10), 7, None, Some(0)), 90);
        assert_eq!(erased(None, 7, None, Some(0)), 0);
        assert_eq!(erased(None, 30, None, Some(0)), 100);
    }
}
