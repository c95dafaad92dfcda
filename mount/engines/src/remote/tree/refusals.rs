//! Adds the cause and the remedy to a command's "quota exceeded" or "permission denied".
//!
//! An error does not say which namespace refused, so the text covers each one that the command has opened.

use super::Tree;
use crate::error::{Error, Kind};
use crate::remote::place::path_of;
use crate::remote::session::Session;
use indicatif::BinaryBytes;
use kfs_client::reply::Statfs;
use proto::message::{Op, Refusal, Resource, ShareInfo, View};
use std::collections::BTreeMap;
use std::time::Duration;

/// The command has already failed, so the details are not worth a long wait.
const TIMEOUT: Duration = Duration::from_secs(5);

impl Tree {
    /// Call this on the home, before closing its shares. Other errors pass unchanged, without a request.
    pub async fn explain_refusal(&self, error: Error) -> Error {
        let advice = match error.kind() {
            _ if error.has_advice() => return error,
            Kind::Refused(Refusal::QuotaExceeded) => tokio::time::timeout(TIMEOUT, self.quota_advice()).await,
            Kind::Refused(Refusal::NotPermitted) => tokio::time::timeout(TIMEOUT, self.access_advice()).await,
            _ => return error,
        };
        match advice {
            Ok(Some(advice)) => error.with_advice(advice),
            _ => error,
        }
    }

    async fn quota_advice(&self) -> Option<String> {
        let mut sessions = BTreeMap::from([(self.session.own_key().name.to_string(), self.session.clone())]);
        let mut parts = Vec::new();
        for (share, session) in self.opened_shares().await?.into_iter().filter(|(share, _)| !is_read_only(share)) {
            let (path, owner) = (path_of(&share), share.current_owner());
            if share.limit_bytes.is_none() {
                sessions.insert(owner.to_string(), session);
            } else if let Some(free) = free_quota(&session).await {
                parts.push(format!(
                    "{path} has {free} free under its limit, which {owner} can raise with `kfs share --limit`"
                ));
            }
        }
        for (owner, session) in sessions {
            parts.extend(free_quota(&session).await.map(|free| format!("{owner} has {free} free")));
        }
        parts.push("delete files or ask for a larger quota".to_owned());
        Some(parts.join("; "))
    }

    async fn access_advice(&self) -> Option<String> {
        let shares = self.opened_shares().await?.into_iter().filter(|(share, _)| is_read_only(share));
        let parts = Vec::from_iter(shares.map(|(share, _)| {
            format!("{} is read-only for you, so ask {} for write access", path_of(&share), share.current_owner())
        }));
        (!parts.is_empty()).then(|| parts.join("; "))
    }

    async fn opened_shares(&self) -> Option<Vec<(ShareInfo, Session)>> {
        let mut open = self.shares.sessions();
        let shares = if open.is_empty() { Vec::new() } else { self.session.shares().await.ok()? };
        Some(
            shares
                .into_iter()
                .filter_map(|share| open.remove(&share.namespace).map(|session| (share, session)))
                .collect(),
        )
    }
}

fn is_read_only(share: &ShareInfo) -> bool {
    share.role.is_some_and(|role| !role.can_write())
}

/// "FREE of LIMIT" for each resource that has a quota.
async fn free_quota(session: &Session) -> Option<String> {
    let client = session.client();
    // Reservations count as used.
    client.quota().free_unused();
    let Statfs { bytes_total, bytes_used, inodes_total, inodes_used } =
        session.ask(Op::View(View::Statfs), None).await.ok()?;
    let mut parts = Vec::new();
    if client.quota().is_limited(Resource::Bytes) {
        parts.push(format!("{} of {}", BinaryBytes(bytes_total.saturating_sub(bytes_used)), BinaryBytes(bytes_total)));
    }
    if client.quota().is_limited(Resource::Inodes) {
        parts.push(format!("{} of {inodes_total} inodes", inodes_total.saturating_sub(inodes_used)));
    }
    (!parts.is_empty()).then(|| parts.join(" and "))
}
