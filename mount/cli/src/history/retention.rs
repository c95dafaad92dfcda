//! `kfs history retention`.

use super::manage::confirm_erasure;
use super::purge::erase;
use super::scope::{Erasure, name_shares, own_shares};
use indicatif::BinaryBytes;
use kfs_base::{errln, outln};
use kfs_engines::error::{Context, Result};
use kfs_engines::history::duration_text;
use kfs_engines::remote::Tree;
use proto::message::{HistoryRequest, Op, SessionOp, ShareInfo, ShareUsage};
use std::time::Duration;

pub async fn set(tree: &Tree, duration: Duration, erasure: &Erasure) -> Result<()> {
    let session = &tree.session;
    let retention_ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let current = session.manage(HistoryRequest::Usage).await?;
    let shares = own_shares(tree).await?;
    let longer = select(&shares, |usage| usage.inherits_retention && usage.retention_ms > retention_ms);
    let spares_shares = !longer.is_empty() && !erasure.covers_shares();
    let shortened = if spares_shares { &[][..] } else { &longer };
    if retention_ms < current.retention_ms || !shortened.is_empty() {
        let usages = || shortened.iter().filter_map(|share| share.usage.as_deref());
        let old = duration_text(usages().map(|usage| usage.retention_ms).fold(current.retention_ms, u64::max));
        let size = BinaryBytes(current.bytes + usages().map(|usage| usage.history_bytes).sum::<u64>());
        let also = if shortened.is_empty() { String::new() } else { format!(", also in {}", name_shares(shortened)) };
        let lost = format!(
            "all history older than {} (it is kept for {old}){also}, up to {size}",
            duration_text(retention_ms)
        );
        confirm_erasure(&lost, erasure.yes, "the retention is unchanged").await?;
    }
    let request = match spares_shares {
        true => HistoryRequest::SetRetention { retention_ms },
        false => HistoryRequest::SetRetentionWithShares { retention_ms },
    };
    let usage = erase(session, request).await.context("cannot set the retention")?;
    session.request(Op::Session(SessionOp::Sync), None).await?;
    if spares_shares {
        errln!("kfs: the retention stays longer in {}; add --with-shares to shorten it too", name_shares(&longer));
    }
    let apart = select(&shares, |share| !share.inherits_retention && share.retention_ms != usage.retention_ms);
    if !apart.is_empty() {
        errln!("kfs: a retention of their own applies in {}; change it with --share", name_shares(&apart));
    }
    Ok(outln!("history is kept for {}", duration_text(usage.retention_ms))?)
}

fn select(shares: &[ShareInfo], test: impl Fn(&ShareUsage) -> bool) -> Vec<ShareInfo> {
    shares.iter().filter(|share| share.usage.as_deref().is_some_and(&test)).cloned().collect()
}
