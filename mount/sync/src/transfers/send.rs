//! Uploads a local file under a temporary name. The server copies the blocks that known remote files already have.

mod reader;

use super::queue::{Context, Transfer};
use super::{extent_ids, has_several_blocks};
use crate::disk;
use crate::node::{Base, Content, Hash, Node, hash};
use crate::path::RelPath;
use crate::retry::Busy;
use crate::sketch::Sketch;
use anyhow::{Result, ensure};
use kfs_engines::remote::Tree;
use kfs_engines::transfer::ResumeKey;
use kfs_engines::transfer::upload::{Block, Target, Uploaded, Uploader};
use proto::chunk::CHUNK_BYTES;
use reader::Reader;
use std::collections::BTreeMap;
use std::time::Duration;

/// Sending less again is cheaper than the requests that copy it.
const MIN_TAIL_BYTES: usize = 16 << 10;
/// Each append adds an extent. About one in this many sends the whole last block, which merges them.
const APPENDS_PER_MERGE: u8 = 64;

pub struct Sending {
    pub path: RelPath,
    pub local: Node,
    pub key: Option<ResumeKey>,
    pub target: Target,
    pub tree: Tree,
    pub uploader: Uploader,
    /// Files in the target's namespace that may have some of the content.
    pub known: Vec<Base>,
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
        let (mut reader, mut appended, mut sources) = (Reader::new(&file, self.local)?, None, BTreeMap::new());
        let mut sketch = Sketch::default();
        let next = async || {
            ensure!(!(context.is_cancelled)(), Busy::Changed);
            if let Some(rest) = appended.take() {
                return Ok(Some(Block::Data(rest)));
            }
            if let len @ 1.. = reader.skip_hole()? {
                return Ok(Some(Block::Hole { len }));
            }
            let Some(mut plain) = reader.read()? else { return Ok(None) };
            if reader.hashes().len() == 1 {
                sketch = Sketch::of(&plain);
            }
            let in_file = |base: &Base| Some((base.nodes.remote, known_bytes(base, reader.hashes(), &plain)?));
            let Some((source, len)) = self.known.iter().filter_map(in_file).max_by_key(|(_, len)| *len) else {
                return Ok(Some(Block::Data(plain)));
            };
            sources.insert(source.ino(), source);
            appended = Some(plain.split_off(len)).filter(|rest| !rest.is_empty());
            Ok(Some(Block::Unchanged { ino: source.ino(), len: len as u64 }))
        };
        let uploaded =
            self.uploader.send(&self.target, self.key, Some(&file), next, context.allowance, context.progress).await?;
        for source in sources.into_values() {
            ensure!(is_current(&self.uploader, source).await, Busy::Changed);
        }
        let (local, blocks) = reader.finish()?;
        let mut content = Content { blocks, extents: Vec::new(), sketch };
        if let Some(ino) = uploaded.ino().filter(|_| has_several_blocks(local.size)) {
            content.extents = extent_ids(&self.tree, &self.path, ino, local.size).await?;
        }
        if self.key.is_some() {
            // The round flushes the file too, and should not have to wait.
            file.sync_data()?;
        }
        Ok(Sent { uploaded, local, content })
    }
}

/// Whether a remote file certainly still has this version.
pub async fn is_current(uploader: &Uploader, remote: Node) -> bool {
    uploader.attributes(remote.ino()).await.is_ok_and(|attr| Node::remote(&attr).stamp == remote.stamp)
}

/// How many leading bytes of `plain` a known file has at the same offset. `hashes` end with that of `plain`.
fn known_bytes(known: &Base, hashes: &[Hash], plain: &[u8]) -> Option<usize> {
    let (new, old) = (hashes.last()?, known.content.blocks.get(hashes.len() - 1)?);
    if new == old {
        return Some(plain.len());
    }
    let tail = (known.nodes.remote.size % CHUNK_BYTES as u64) as usize;
    let merges = plain.len() == CHUNK_BYTES || new[0].is_multiple_of(APPENDS_PER_MERGE);
    (!merges && tail >= MIN_TAIL_BYTES && hash(plain.get(..tail)?) == *old).then_some(tail)
}
