//! Uploads a local file under a temporary name.

mod reader;

use super::queue::{Context, Transfer};
use super::signatures;
use crate::local::disk;
use crate::local::git::Index;
use crate::model::{Busy, Content, Node, RelPath, Sketch};
use kfs_engines::error::{Result, ensure};
use kfs_engines::transfer::ResumeKey;
use kfs_engines::transfer::upload::{Block, LocalSource, Target, Uploaded, Uploader};
use proto::Ino;
use reader::Reader;
use std::time::Duration;

pub struct Sending {
    pub path: RelPath,
    pub local: Node,
    pub key: Option<ResumeKey>,
    pub target: Target,
    pub uploader: Uploader,
    /// Remote files of which this one may be a copy.
    pub originals: Vec<Ino>,
}

pub struct Sent {
    pub uploaded: Uploaded,
    /// The state of the file that was sent.
    pub local: Node,
    pub content: Content,
}

impl Transfer for Sending {
    type Output = Sent;
    /// Lets the chunks in flight reach the temporary file.
    const GRACE: Duration = Duration::from_secs(3);

    fn key(&self) -> Option<ResumeKey> {
        self.key
    }

    async fn run(self, context: Context<'_>) -> Result<Sent> {
        let file = disk::open(&context.disk.locate(&self.path)?)?;
        let (mut reader, mut sketch) = (Reader::new(&file, self.local)?, Sketch::default());
        let next = async || {
            ensure!(!(context.is_cancelled)(), Busy::Changed);
            if let len @ 1.. = reader.skip_hole()? {
                return Ok(Some(Block::Hole { len }));
            }
            let Some(plain) = reader.read()? else { return Ok(None) };
            if reader.hashes().len() == 1 {
                sketch = Sketch::of(&plain);
            }
            Ok(Some(Block::Data(plain)))
        };
        let uploader = self.uploader.with_index(signatures(context.disk));
        let source = Some(LocalSource { file: &file, originals: &self.originals });
        let uploaded = uploader.send(&self.target, self.key, source, next, context.allowance, context.progress).await?;
        let (local, blocks) = reader.finish()?;
        let index_digest = Index::digest_of(context.disk, &self.path, local);
        let content = Content { blocks, extents: uploaded.extents().to_vec(), entries: None, sketch, index_digest };
        if self.key.is_some() {
            // The round flushes the file too, and should not have to wait.
            file.sync_data()?;
        }
        Ok(Sent { uploaded, local, content })
    }
}
