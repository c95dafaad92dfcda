//! Publishes a small new file with one request, which shares its record with those of other files.

use super::requests::{entry, new_inode};
use super::{Inherit, Overwrite, Target};
use crate::remote::session::SessionError;
use crate::transfer::extents::is_zero;
use anyhow::Result;
use kfs_client::Client;
use proto::message::{Attr, Extension, FileKind, InitialContent, Op, Refusal, Upload};
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::OnceCell;

/// The largest file that is created with one request. A larger one would fill a Kafka record alone.
pub const MAX_BYTES: usize = 64 << 10;

#[derive(Default)]
pub struct SmallFiles {
    /// The cluster was below machine version 3.
    is_unsupported: AtomicBool,
    probed: OnceCell<()>,
}

impl SmallFiles {
    pub fn accepts(&self, target: &Target) -> bool {
        let is_new = target.inherit == Inherit::Nothing && !matches!(target.overwrite, Overwrite::Only(_));
        is_new && !self.is_unsupported.load(Ordering::Relaxed)
    }

    /// Creates the file with its content. `None` if nothing was created, and the upload needs a temporary file after
    /// all.
    pub async fn create(&self, client: &Client, target: &Target, plain: &[u8]) -> Result<Option<Attr>> {
        // The first file goes alone, or an older cluster would receive a whole window of content twice.
        let mut result = None;
        let probe = async { result = Some(self.send(client, target, plain).await) };
        self.probed.get_or_init(|| Box::pin(probe)).await;
        match result {
            Some(result) => result,
            None => self.send(client, target, plain).await,
        }
    }

    async fn send(&self, client: &Client, target: &Target, plain: &[u8]) -> Result<Option<Attr>> {
        if !self.accepts(target) {
            return Ok(None);
        }
        let encrypted = (!is_zero(plain)).then(|| client.keys().seal_content(plain)).transpose()?;
        let (key, payload) = encrypted.map(|content| (content.key, content.sealed)).unzip();
        let content = Extension::Content(Box::new(InitialContent::new(plain.len() as u32, key, target.mtime)));
        let new = new_inode(FileKind::File, target.mode);
        let create = Op::Upload(Upload::Create { dir: target.dir, name: target.name.clone(), new });
        let reply = client.call_batched(create, Some(content), payload.unwrap_or_default(), &client.patience()).await;
        match reply.map_err(SessionError::from) {
            Err(SessionError::Refused(Refusal::NotUnderstood)) => {
                self.is_unsupported.store(true, Ordering::Relaxed);
                Ok(None)
            }
            Err(SessionError::Refused(Refusal::Exists)) if matches!(target.overwrite, Overwrite::Always) => Ok(None),
            reply => Ok(Some(entry(reply?.outcome)?)),
        }
    }
}
