//! Waits for the quota that one file of a restore needs.

use super::{Place, Step};
use crate::error::{Error, Kind, Result};
use crate::remote::RemoteError;
use crate::remote::session::{Session, SessionError};
use indicatif::BinaryBytes;
use kfs_base::escape::shown;
use proto::message::{Op, Outcome, Refusal, Resource, SessionOp};
use std::time::Duration;
use tokio::time::Instant;

/// How long a file waits for mounts to release replaced files and reserved quota. A killed client takes a minute.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(75);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

pub struct Wait {
    deadline: Instant,
}

impl Wait {
    pub fn start() -> Wait {
        Wait { deadline: Instant::now() + RELEASE_TIMEOUT }
    }

    /// Fails if the step's source cannot fit.
    pub async fn until_free(&self, step: &Step) -> Result<()> {
        let bytes = step.source.map_or(0, |source| source.bytes);
        if let Some(Place::Remote(tree, _)) = step.dir()
            && self.fits(&tree.session, bytes).await?
        {
            return Ok(());
        }
        let has_xattrs = step.input().node.entry().is_some_and(|entry| entry.attr.has_xattrs);
        let advice = format!(
            "this file needs {} and one inode of free quota{}. Delete files or ask for a larger quota or share limit. \
             If a mount or sync has just crashed, retry in a minute",
            BinaryBytes(bytes),
            if has_xattrs { ", and more for its extended attributes" } else { "" }
        );
        let refusal = RemoteError::Refused { path: shown(&step.path), refusal: Refusal::QuotaExceeded };
        Err(Error::from(refusal).with_advice(advice))
    }

    /// Asking for a reservation makes mounts return their unused ones.
    async fn fits(&self, session: &Session, bytes: u64) -> Result<bool, SessionError> {
        for (of, need) in [(Resource::Bytes, bytes), (Resource::Inodes, 1)] {
            let reserve = |need| {
                session.request(Op::Session(SessionOp::Reserve { of, keep: 0, need, extra: 0, part: false }), None)
            };
            loop {
                let (outcome, _) = reserve(need).await?;
                reserve(0).await?;
                match outcome {
                    _ if Instant::now() >= self.deadline => return Ok(false),
                    Outcome::Reserved { amount, .. } if amount >= need => break,
                    Outcome::Reserved { more: true, .. } => tokio::time::sleep(RETRY_INTERVAL).await,
                    _ => return Ok(false),
                }
            }
        }
        Ok(true)
    }
}

pub fn is_exceeded(error: &Error) -> bool {
    error.kind() == Kind::Refused(Refusal::QuotaExceeded)
}
