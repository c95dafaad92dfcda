//! Tells all running servers that a backup has finished.
//!
//! The notice is an `End` request with the backup's time as its payload. It is addressed to no server, so older servers
//! ignore it.

use super::{PARTITION, head, pull_context};
use anyhow::Result;
use proto::frame::Kind;
use proto::keys::ClusterKey;
use proto::log::{Log, Topic};
use proto::message::{StateCopyPart, StateCopyRequest};
use proto::seal::seal;
use proto::{Epoch, ServerId};

const NO_SERVER: ServerId = ServerId([0; 16]);

pub(crate) async fn send(log: &dyn Log, cluster: &ClusterKey, epoch: Epoch, unix_s: u64) -> Result<()> {
    let pull = StateCopyRequest { of: NO_SERVER, bulk_partition: 0, hold: 0, what: StateCopyPart::End, pages: 0 };
    let head = head(Kind::Read, epoch, NO_SERVER.0, 1);
    let sealed = seal(&cluster.admin_key(), &head, &pull_context(), &pull, &unix_s.to_le_bytes())?;
    log.append(Topic::Reads, PARTITION, sealed.record).await?;
    Ok(())
}

/// The backup's Unix time, if the request is a notice.
pub(super) fn parse(pull: &StateCopyRequest, payload: &[u8]) -> Option<u64> {
    payload.try_into().ok().map(u64::from_le_bytes).filter(|_| pull.of == NO_SERVER && pull.what == StateCopyPart::End)
}
