//! Refuses to move a folder into a share if that would expire history.
//!
//! The removed original enters history like any deletion, and the copy takes space on the server's disk.

use super::inventory::Inventory;
use crate::error::{Result, bail, ensure};
use crate::remote::session::{Session, SessionError};
use crate::remote::{LISTINGS_IN_FLIGHT, Tree};
use futures_util::{StreamExt, TryStreamExt, stream};
use indicatif::BinaryBytes;
use proto::Ino;
use proto::message::{HistoryRequest, HistoryUsage, Preflight, PreflightResponse, Role};
use std::collections::BTreeSet;

/// The history row of a name, with some slack for further versions of its directory.
const NAME_BYTES: u64 = 192;
/// The history space for the new versions of the folder's parent and of the link.
const FIXED_BYTES: u64 = 4096;

/// The history space needed to remove a folder.
pub struct HistoryCost {
    /// `None` if history has no limit.
    bytes: Option<u64>,
}

/// The room on the server's disk.
pub struct Disk {
    spare_bytes: Option<u64>,
}

impl HistoryCost {
    pub async fn measure(home: &Session, usage: &HistoryUsage, folder: &Inventory) -> Result<HistoryCost> {
        if usage.limit_bytes.is_none() {
            return Ok(HistoryCost { bytes: None });
        }
        let inodes = BTreeSet::from_iter(folder.items().map(|item| item.attr.ino).chain([folder.top.ino]));
        let pages = stream::iter(inodes).chunks(Preflight::MAX_INODES).map(|inodes| measure_inodes(home, inodes));
        let pages: Vec<u64> = pages.buffer_unordered(LISTINGS_IN_FLIGHT).try_collect().await?;
        let content: u64 = pages.into_iter().sum();
        let names = folder.items().filter_map(|item| item.path.file_name());
        let names: u64 = names.map(|name| NAME_BYTES + name.len() as u64).sum();
        Ok(HistoryCost { bytes: Some(content + names + FIXED_BYTES) })
    }

    /// Fails unless the user's history has enough space now.
    pub async fn check(&self, home: &Tree) -> Result<()> {
        let Some(needed) = self.bytes else { return Ok(()) };
        let usage = home.session.manage(HistoryRequest::Usage).await?;
        let limit = usage.limit_bytes.unwrap_or(u64::MAX);
        let mut used = usage.status.map_or(usage.bytes, |status| status.owner_bytes);
        if used + needed > limit {
            used = used.saturating_sub(thinned_separately(home).await?);
        }
        if used + needed <= limit {
            return Ok(());
        }
        let purge = "delete old versions with `kfs history purge --before WHEN`, which keeps snapshots, or ";
        bail!(
            "the original files would add {} to your history, which has {} of its limit left, so older versions would \
             expire; to make room, {}ask your administrator for `kfs-server user history {} --limit {}M`",
            BinaryBytes(needed),
            BinaryBytes(limit.saturating_sub(used)),
            if needed <= limit { purge } else { "" },
            home.session.own_key().name,
            (used + needed).div_ceil(1 << 20) + 1
        )
    }
}

impl Disk {
    pub async fn measure(home: &Session) -> Result<Disk, SessionError> {
        let spare_bytes = match home.preflight(Preflight::Measure { inodes: Vec::new(), from: 0 }).await? {
            PreflightResponse::Cost(cost) => cost.spare_disk_bytes,
            _ => None,
        };
        Ok(Disk { spare_bytes })
    }

    /// Fails if copying this much would leave the disk so low that the server thins history.
    pub fn check(&self, bytes: u64) -> Result<()> {
        let Some(spare) = self.spare_bytes else { return Ok(()) };
        ensure!(
            bytes <= spare,
            "the copy needs {}, but the server's disk has only {} left before history expires; ask your administrator \
             for more disk space",
            BinaryBytes(bytes),
            BinaryBytes(spare)
        );
        Ok(())
    }
}

/// The bytes that deleting these inodes would add to history.
async fn measure_inodes(home: &Session, mut inodes: Vec<Ino>) -> Result<u64, SessionError> {
    let (mut bytes, mut next) = (0, Some((0, 0)));
    while let Some((index, from)) = next {
        inodes = inodes.get(index as usize..).ok_or_else(SessionError::wrong_reply)?.to_vec();
        match home.preflight(Preflight::Measure { inodes: inodes.clone(), from }).await? {
            PreflightResponse::Cost(cost) => (bytes, next) = (bytes + cost.history_bytes, cost.next),
            _ => return Err(SessionError::wrong_reply()),
        }
    }
    Ok(bytes)
}

/// The bytes of history in received and unfinished shares, which do not make the user's own history expire.
async fn thinned_separately(home: &Tree) -> Result<u64, SessionError> {
    let mut bytes = 0;
    for share in home.session.shares().await? {
        let is_received = share.origin.namespace() != home.root.namespace();
        if share.role == Some(Role::Owner) && (is_received || !share.is_committed) {
            bytes += home.in_share(share.namespace, 0).await?.session.manage(HistoryRequest::Usage).await?.bytes;
        }
    }
    Ok(bytes)
}
