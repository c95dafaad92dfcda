//! Copies one file or symlink: finds the files that may already have its content, orders the transfer, and publishes it.

use super::transfers::fetch::{Fetched, Fetching, LocalFile};
use super::transfers::send::Sending;
use super::transfers::{Order, Subject, extent_ids, has_several_blocks};
use super::{Executor, Outcome, node};
use crate::local::git::{self, Index, Kind};
use crate::local::{disk, hash_blocks, modes, rules, stat};
use crate::model::{Base, Content, Hash, Item, Node, RelPath, Side, Sides, Stamp, hash};
use crate::state::Update;
use kfs_engines::error::Result;
use kfs_engines::transfer::upload::MAX_SMALL_BYTES;
use kfs_engines::transfer::upload::{Inherit, Overwrite, Target};
use kfs_engines::transfer::{ResumeKey, is_large, read_chunk};
use proto::message::FileKind;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

impl Executor<'_> {
    pub(super) async fn upload(&self, path: &RelPath, item: &Item) -> Result<Base> {
        self.await_local_close(path, item)?;
        let (local, target) = (node(item, Side::Local), self.target(path, item).await?);
        let uploader = &self.remote.of(target.dir).uploader;
        if local.kind == FileKind::Symlink {
            let link = fs::read_link(self.disk.locate(path)?)?.into_os_string();
            let remote = Node::remote(&uploader.symlink(&target, link.as_bytes()).await?);
            return Ok(Base { nodes: Sides { local, remote }, content: link_content(link.as_bytes()) });
        }
        let order = self.order(
            path,
            Side::Local,
            Subject::Upload { ino: local.id.ino, mode: local.mode, to: target.dir.namespace() },
        );
        let sent = self.transfers.uploads.get(order, async || self.sending(path, item, target.clone()).await).await?;
        // The upload takes growth for an append, but a program may have begun to overwrite the file meanwhile.
        if sent.local.size != local.size {
            self.await_local_close(path, item)?;
        }
        let attr = uploader.publish(sent.uploaded, &Target { mtime: Some(sent.local.mtime), ..target }).await?;
        Ok(Base { nodes: Sides { local: sent.local, remote: Node::remote(&attr) }, content: sent.content })
    }

    /// With `compares`, nothing is staged if the local file has the same content.
    pub(super) async fn download(&self, path: &RelPath, item: &Item, compares: bool) -> Result<Outcome> {
        if let Some(old) = item.now.local {
            self.disk.ensure_idle(path, old)?;
        }
        let (scanned, compared) = (node(item, Side::Remote), item.now.local.filter(|_| compares));
        let fetch = async {
            if scanned.kind == FileKind::Symlink {
                return self.fetch_link(path, scanned, compared).await;
            }
            let subject = Subject::Download { mode: scanned.mode, replaces: item.now.local, compares };
            let order = self.order(path, Side::Remote, subject);
            self.transfers.downloads.get(order, async || self.fetching(path, item, compared).await).await
        };
        // A small file costs less than the round trip that would tell whether it is needed yet.
        let Fetched { remote, mut content, copy } = if scanned.size <= MAX_SMALL_BYTES as u64 {
            let (closed, fetched) = futures_util::future::join(self.await_close(item), fetch).await;
            closed.and(fetched)?
        } else {
            self.await_close(item).await?;
            fetch.await?
        };
        if remote.stamp != scanned.stamp {
            self.await_close(item).await?;
        }
        let local_digest = compared.and_then(|local| Index::digest_of(self.disk, path, local));
        let keep = |nodes, content| Ok(Outcome::Done(Update::Set(path.clone(), Box::new(Base { nodes, content }))));
        let Some(staged) = copy else {
            // With this base, the next round copies the remote time.
            let local = node(item, Side::Local);
            let nodes = Sides { local, remote: Node { mtime: local.mtime, ..remote } };
            return keep(nodes, Content { index_digest: local_digest, ..content });
        };
        let new = stat(&staged.0)?;
        content.index_digest = Index::digest_of_copy(self.disk, path, &staged.0, new);
        if let Some(local) = compared.filter(|_| content.index_digest.is_some() && git::is_beside_head(self.disk, path))
        {
            if content.index_digest == local_digest {
                return keep(Sides { local, remote }, content);
            }
            // A mount or an earlier release has only refreshed the index. The next round uploads the local one.
            if item.base.as_ref().is_some_and(|base| base.content.index_digest == content.index_digest) {
                return keep(Sides { local: Node { stamp: Stamp::Outdated, ..local }, remote }, content);
            }
        }
        let mut is_conflict = compares && !self.remote.is_stale(path, item, self.disk).await?;
        if let Some(local) = compared.filter(|it| is_conflict && it.kind == FileKind::File && it.kind == remote.kind) {
            let prefers_local = item.frozen.map_or(local.mtime > remote.mtime, |side| side == Side::Local);
            match git::kind(self.disk, path) {
                Some(Kind::Rebuilt) if prefers_local => {
                    return keep(Sides { local: Node { stamp: Stamp::Outdated, ..local }, remote }, content);
                }
                Some(Kind::Rebuilt) => is_conflict = false,
                Some(Kind::Log) => is_conflict = !git::merge_logs(&self.disk.locate(path)?, &staged.0)?,
                _ => {}
            }
        }
        if remote.kind == FileKind::File {
            if is_conflict && path.is_ignore_file() {
                rules::merge(&self.disk.locate(path)?, &staged.0)?;
            }
            fs::set_permissions(&staged.0, fs::Permissions::from_mode(item.merged_mode(Side::Remote, remote)))?;
        }
        // With this base, the next round uploads a local change of the mode.
        let local = Node { mode: remote.mode, ..new }.unverified();
        Ok(Outcome::Staged { staged, base: Box::new(Base { nodes: Sides { local, remote }, content }), is_conflict })
    }

    fn order<'a>(&'a self, path: &'a RelPath, source: Side, subject: Subject) -> Order<'a> {
        let size = node(&self.items[path], source).size;
        let has_grown = self.items[path].before(source).is_some_and(|before| before.size < size);
        Order { path, subject, size, has_grown, disk: self.disk, progress: self.progress }
    }

    async fn target(&self, path: &RelPath, item: &Item) -> Result<Target> {
        let ((dir, name), mode) = (self.place(path)?, item.merged_mode(Side::Local, node(item, Side::Local)));
        let overwrite = item.now.remote.map_or(Overwrite::Never, |old| Overwrite::Only(Node::expected(Some(old))));
        let (mode, inherit) = match item.now.remote.filter(|old| old.kind == FileKind::File) {
            None => (mode, Inherit::Nothing),
            Some(old) if old.mode == mode => (mode, Inherit::All),
            Some(old) => {
                let real = self.remote.of(dir).stat(path, old.ino()).await?.mode;
                (modes::changed(real, old, mode), Inherit::AllButMode)
            }
        };
        Ok(Target { dir, name, mode, mtime: None, overwrite, inherit, guards: Vec::new() })
    }

    async fn sending(&self, path: &RelPath, item: &Item, target: Target) -> Result<Sending> {
        let (local, namespace) = (node(item, Side::Local), self.remote.of(target.dir));
        let first_block = async || {
            let block = read_chunk(disk::open(&self.disk.locate(path)?)?, local.size)?;
            Ok(block.as_deref().map(hash))
        };
        let similar = self.similar(path, local.size, first_block).await?;
        let originals = similar.iter().map(|(_, other)| other.nodes.remote.ino()).collect();
        let key = is_large(local.size).then(|| self.upload_key(path)).transpose()?;
        Ok(Sending { path: path.clone(), local, key, target, uploader: namespace.uploader.clone(), originals })
    }

    /// The inode number survives a rename, but hard links share it.
    fn upload_key(&self, path: &RelPath) -> Result<ResumeKey> {
        let meta = fs::symlink_metadata(self.disk.join(path))?;
        Ok(ResumeKey::of(&[
            &Node::local(&meta).id.ino.to_le_bytes(),
            if meta.nlink() > 1 { path.bytes() } else { b"" },
        ]))
    }

    async fn fetching(&self, path: &RelPath, item: &Item, compared: Option<Node>) -> Result<Fetching> {
        let remote = node(item, Side::Remote);
        let namespace = self.remote.of(remote.ino());
        let mut ids = Vec::new();
        let lowest_extent = async || {
            if has_several_blocks(remote.size) {
                ids = extent_ids(&namespace.tree, path, remote.ino(), remote.size).await?;
            }
            Ok(ids.first().copied())
        };
        let mut others = self.similar(path, remote.size, lowest_extent).await?;
        if others.is_empty() && !ids.is_empty() {
            // The copy of an edited file has only some of its extents.
            others = self.similar(path, remote.size, async || Ok(None)).await?;
            others.retain(|(_, base)| base.content.extents.iter().any(|id| ids.binary_search(id).is_ok()));
        }
        let own = item.now.local.filter(|local| local.kind == FileKind::File).map(|_| {
            LocalFile::new(path.clone(), item.base.as_ref().map(|base| base.content.clone()).unwrap_or_default())
        });
        let others = others.into_iter().map(|(path, base)| LocalFile::new(path, base.content));
        let (known, staged) = (own.into_iter().chain(others).collect(), self.disk.stage());
        let (tree, client) = (namespace.tree.clone(), namespace.client.clone());
        let fetching = Fetching { path: path.clone(), remote, compared, tree, client, staged, known };
        self.transfers.follow_rename(&fetching, self.disk, namespace).await?;
        Ok(fetching)
    }

    async fn fetch_link(&self, path: &RelPath, remote: Node, compared: Option<Node>) -> Result<Fetched> {
        let link = self.remote.of(remote.ino()).tree.readlink(remote.ino()).await?;
        let content = link_content(&link);
        if let Some(local) = compared.filter(|local| local.kind == FileKind::Symlink)
            && hash_blocks(&self.disk.locate(path)?, local)? == content.blocks
        {
            return Ok(Fetched { remote, content, copy: None });
        }
        let staged = self.disk.stage();
        std::os::unix::fs::symlink(OsStr::from_bytes(&link), &staged.0)?;
        Ok(Fetched { remote, content, copy: Some(staged) })
    }

    /// Other synced files of which this one may be a copy. The fingerprint is computed only if one has its size.
    async fn similar(
        &self,
        path: &RelPath,
        size: u64,
        fingerprint: impl AsyncFnOnce() -> Result<Option<Hash>>,
    ) -> Result<Vec<(RelPath, Box<Base>)>> {
        let mut found = Vec::new();
        if self.base.find(size, None)?.iter().any(|other| other != path) {
            for other in self.base.find(size, fingerprint().await?)?.into_iter().filter(|other| other != path) {
                found.extend(self.base.get(&other)?.map(|base| (other, base)));
            }
        }
        Ok(found)
    }
}

fn link_content(target: &[u8]) -> Content {
    Content { blocks: vec![hash(target)], ..Content::default() }
}
