//! Fetches and caches the extent maps of files, and applies this mount's acknowledged changes to them.

use super::Meta;
use super::stamps::Life;
use crate::client::{Patience, Reply, Submitted};
use crate::error::FsError;
use crate::fs::context::{ExtentMap, Part};
use bytes::Bytes;
use proto::message::{Attr, Op, Outcome, View};
use proto::{Ino, Position};

/// Extents asked for when a file is opened: most files have fewer.
const OPEN_EXTENTS: u32 = 64;
/// Extents asked for at once: 128 MiB of a file written in sequence.
const READ_EXTENTS: u32 = 256;
/// So often a map that takes several answers is begun anew because the file has changed between them. Then the read goes on
/// with parts of several versions, or it would never end while another mount writes.
const MAP_AGAIN: u32 = 4;

impl Meta {
    /// The file's size on the server, and what makes up `from..to` before its end.
    pub async fn content(
        &self,
        ino: Ino,
        from: u64,
        to: u64,
        patience: &Patience,
    ) -> Result<(u64, Vec<Part>), FsError> {
        if let Some(content) = self.cache.content(self.context.promises(), ino, from, to)
            && let Ok(parts) = content.parts
        {
            return Ok((content.size, parts));
        }
        // Asked page by page; kept here too, for the case that nothing is promised.
        let mut map = ExtentMap::default();
        let (mut next, mut version, mut again) = (from, None, 0);
        loop {
            let reply = self.context.view(View::Extents { ino, from: next, limit: READ_EXTENTS }, patience).await?;
            let Outcome::Extents { attr, extents, end } = &reply.outcome else {
                return Err(FsError::WrongAnswer { op: "read" });
            };
            let size = attr.size;
            self.kernel.promised_or_leaves(ino, &reply);
            let has_changed = version.replace(attr.version).is_some_and(|before| before != attr.version);
            if has_changed && again < MAP_AGAIN {
                self.learn_extents(next, reply);
                (map, next, version, again) = (ExtentMap::default(), from, None, again + 1);
                continue;
            }
            let reached = map.learn(next, extents, *end);
            let stuck = reached <= next;
            self.learn_extents(next, reply);
            let to = to.min(size);
            if from >= to {
                return Ok((size, Vec::new()));
            }
            match map.parts(from, to) {
                Ok(parts) => return Ok((size, parts)),
                Err(_) if stuck => return Err(FsError::WrongAnswer { op: "read" }),
                Err(_) => next = reached,
            }
        }
    }

    /// Takes an answer about extents into the caches, with the content that came along.
    pub fn learn_extents(&self, from: u64, reply: Reply) {
        let Outcome::Extents { attr, extents, end } = &reply.outcome else { return };
        // Content first: whoever finds the map before its content asks for that by name.
        self.chunks.cache_inline(extents, &reply.payload);
        self.cache.learn(self.context.promises(), &reply, |l| l.extents(attr, from, extents, *end));
        self.chunks.merge_later(attr.ino, extents, from == 0 && *end);
    }

    /// The version of a file's content, if that is known without asking.
    pub fn known_version(&self, ino: Ino) -> Option<Position> {
        self.cache.content(self.context.promises(), ino, 0, 0).map(|content| content.version)
    }

    /// Asks for it, and for what comes along; somebody waits for that.
    pub fn ask_version(&self, ino: Ino) -> Submitted {
        let asked = self.context.client().submit(Op::View(content_view(ino)), Bytes::new());
        self.context.client().somebody_waits();
        asked
    }

    /// Takes in the answer.
    pub async fn content_version(&self, asked: Submitted, patience: &Patience) -> Result<Position, FsError> {
        let reply = self.context.client().wait(asked, patience).await??;
        let Outcome::Extents { attr, .. } = &reply.outcome else { return Err(FsError::WrongAnswer { op: "open" }) };
        let version = attr.version;
        self.learn_extents(0, reply);
        Ok(version)
    }

    /// Of the promise about a file's content, if that counts.
    pub fn content_life(&self, ino: Ino) -> Option<Life> {
        self.cache.content_life(self.context.promises(), ino)
    }

    /// Applies an acknowledged change of content to the cached map. The kernel's pages already reflect it.
    pub fn content_changed(&self, reply: &Reply, attr: &Attr, change: impl FnOnce(&mut ExtentMap)) {
        let mut before = None;
        self.cache.learn(self.context.promises(), reply, |l| before = l.content_changed(attr, change));
        self.kernel.pages_follow(attr.ino, before, attr.version);
    }
}

/// Asks for what opening a file takes.
pub fn content_view(ino: Ino) -> View {
    View::Extents { ino, from: 0, limit: OPEN_EXTENTS }
}
