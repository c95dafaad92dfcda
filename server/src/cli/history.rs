//! `kfs-server user history`.

use super::{Cluster, connected, quota};
use anyhow::Context;
use kfs_machine::{HistoryLimit, PolicyChange};
use proto::config::parse_size;
use proto::message::{HistoryPressure, UserName};
use proto::outln;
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
    #[command(flatten)]
    cluster: Cluster,
}

pub fn run(args: &HistoryArgs) -> anyhow::Result<()> {
    let (name, change) = (UserName::new(&args.name)?, PolicyChange { limit: args.limit, protect_ms: args.protect });
    let usage = connected(&args.cluster.setting()?, async |mut admin| {
        admin.user_history(&name, change).await.with_context(|| format!("cannot manage the history of {name}"))
    })?;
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
