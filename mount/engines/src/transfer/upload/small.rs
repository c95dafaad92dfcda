//! Publishes a small new file with one request, which shares its record with those of other files.

use super::{Inherit, Overwrite, Target};
use crate::remote::new_inode;
use crate::remote::session::SessionError;
use crate::transfer::extents::is_zero;
use anyhow::Result;
use kfs_client::{Client, Request};
use proto::message::{Attr, Extension, FileKind, InitialContent, Op, Refusal, Upload};

/// The largest file that is created with one request. A larger one would fill a Kafka record alone.
pub const MAX_BYTES: usize = 64 << 10;

/// Whether one request can create the target, if its content is small.
pub fn accepts(target: &Target) -> bool {
    target.inherit == Inherit::Nothing && !matches!(target.overwrite, Overwrite::Only(_))
}

/// Creates the file with its content. `None` if nothing was created, and the upload needs a temporary file after all.
pub async fn create(client: &Client, target: &Target, plain: &[u8]) -> Result<Option<Attr>> {
    if !accepts(target) {
        return Ok(None);
    }
    let encrypted = (!is_zero(plain)).then(|| client.content().encrypt_now(plain)).transpose()?;
    let (key, payload) = encrypted.map(|content| (content.key, content.sealed)).unzip();
    let content = Extension::Content(Box::new(InitialContent::new(plain.len() as u32, key, target.mtime)));
    let new = new_inode(FileKind::File, target.mode);
    let create = Op::Upload(Upload::Create { dir: target.dir, name: target.name.clone(), new });
    let request = Request::new(create).with_modifier(content).with_payload(payload.unwrap_or_default());
    let reply = client.requests().call_batched(request, &client.patience()).await;
    match reply.map_err(SessionError::from) {
        Err(SessionError::Refused(Refusal::Exists)) if matches!(target.overwrite, Overwrite::Always) => Ok(None),
        reply => Ok(Some(reply?.typed()?.outcome)),
    }
}
