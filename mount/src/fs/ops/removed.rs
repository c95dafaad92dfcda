//! Attributes of a directory that was removed or renamed over while a program uses it. The server frees it at once.

use super::Stat;
use crate::client::Patience;
use crate::error::FsError;
use crate::fs::Fs;
use proto::message::{FileKind, Refusal};

impl Fs {
    /// Like [`Fs::getattr`], but a removed directory shows its last cached attributes, without links.
    pub(crate) async fn getattr_in_use(&self, ino: u64, patience: &Patience) -> Result<Stat, FsError> {
        match self.getattr(ino, patience).await {
            Err(error) if error.is(Refusal::Stale) => {
                let ino = self.ino(ino);
                let dir = self.volume(ino).meta().last_attr(ino).filter(|attr| attr.kind == FileKind::Dir);
                Ok(Stat { nlink: 0, covering: None, ..self.stat(&dir.ok_or(error)?) })
            }
            result => result,
        }
    }
}
