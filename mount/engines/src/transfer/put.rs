//! Uploads one local file, symlink or stream of a transfer.

mod blocks;
mod durability;
mod exports;
mod moving;
mod order;
pub(super) mod source;

pub(super) use moving::Mover;

use super::copies::CopyState;
use super::mirror::Stamp;
use super::run::{Direction, Transfer};
use super::sources::open_file;
use super::stream::Stream;
use super::upload::{Block, Inherit, LocalSource, MAX_SMALL_BYTES, Overwrite, Target, Uploaded, Uploader};
use super::{ResumeKey, is_large, read_chunk, with_path};
use crate::error::{self, Error, Result, bail, ensure, message};
use crate::job::plan::{Existing, Facts, Kind};
use crate::job::{Copied, Node, Place, Selection, Source, Step};
use crate::remote::{Remote, Tree, pipeline};
use blocks::Blocks;
use indicatif::ProgressBar;
use kfs_base::escape::shown;
use kfs_base::mutex::lock;
use kfs_client::Client;
use proto::chunk::CHUNK_BYTES;
use proto::message::{Attr, Expected, Refusal};
use proto::{Ino, Name, Position};
use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Mutex;

/// One uploader per namespace. They outlive an interrupted transfer, to remove its temporary files.
#[derive(Default)]
pub struct Uploaders {
    by_root: Mutex<BTreeMap<Ino, Uploader>>,
    tag: Option<String>,
}

impl Uploaders {
    /// See [`Uploader::tagged`].
    pub fn tagged(tag: String) -> Uploaders {
        Uploaders { tag: Some(tag), ..Uploaders::default() }
    }

    pub fn clients(&self) -> Vec<Client> {
        lock(&self.by_root).values().map(|uploader| uploader.client.clone()).collect()
    }

    /// Removes the temporary files. Returns the bytes that stay on the server for resuming.
    pub async fn clean_up(&self) -> u64 {
        let mut kept = 0;
        let all = std::mem::take(&mut *lock(&self.by_root));
        for uploader in all.into_values() {
            kept += uploader.temporaries.close().await;
        }
        kept
    }

    /// Removes the temporary files of cancelled uploads that cannot resume. Other uploads may be running.
    pub async fn remove_garbage(&self) {
        let all = lock(&self.by_root).clone();
        for uploader in all.into_values() {
            uploader.temporaries.clean_up().await;
        }
    }

    pub fn of(&self, tree: &Tree) -> Uploader {
        let new = || {
            let client = Remote::of(tree.clone()).client;
            match &self.tag {
                Some(tag) => Uploader::tagged(client, tag),
                None => Uploader::new(client),
            }
        };
        lock(&self.by_root).entry(Ino::root(tree.root.namespace())).or_insert_with(new).clone()
    }
}

impl Transfer<'_> {
    /// Frees the quota that interrupted uploads take, except those that these steps can resume.
    pub(super) async fn remove_leftovers(&self, steps: &[Step]) -> Result<()> {
        let (mut dirs, mut wanted, mut needed_bytes) = (BTreeMap::new(), Vec::new(), 0);
        for step in steps {
            let is_named = step.ends.source.as_ref().is_some_and(|source| source.is_named);
            let littered = step.own_dir().filter(|_| step.has_dir_source() && !step.ends.litter.is_empty());
            let receiver = step.dir().filter(|_| is_named && !step.has_dir_source());
            for place in step.dir().into_iter().chain(step.own_dir()) {
                let Place::Remote(tree, _) = place else { continue };
                dirs.insert(Ino::root(tree.root.namespace()), tree);
            }
            for place in littered.into_iter().chain(receiver) {
                let Place::Remote(tree, dir) = place else { continue };
                dirs.insert(*dir, tree);
            }
            let Some(file) = step.source.filter(|_| step.writes() && self.direction == Direction::Put) else {
                continue;
            };
            needed_bytes = file.bytes.saturating_add(needed_bytes);
            if let Some(dir) = step.dir().filter(|_| is_large(file.bytes) || file.kind == Kind::Special) {
                wanted.extend(dir.slot(&step.path).map(|(_, dir, name)| resume_key(dir, &name)));
            }
        }
        let sweep = async |(dir, tree)| Ok(self.uploaders.of(tree).temporaries.sweep(dir, needed_bytes, &wanted).await);
        pipeline(dirs.into_iter().map(&sweep)).await.map(drop)
    }

    /// A job of small files looks for leftovers only once the quota is in its way.
    pub(super) async fn with_space(&self, step: &Step, send: impl AsyncFn() -> Result<Attr>) -> Result<Attr> {
        match send().await {
            Err(error) if self.is_small && error.kind().lacks_space() => {
                Box::pin(self.remove_leftovers(std::slice::from_ref(step))).await?;
                Box::pin(send()).await
            }
            sent => sent,
        }
    }

    pub(super) async fn upload(&self, step: &Step, progress: &ProgressBar) -> Result<Copied> {
        let (source, facts) = (step.input(), step.source.expect("a copy has a source"));
        let published = if let Some(stream) = self.stream(source) {
            let _slot = self.slot().await;
            let (uploader, target) = self.target(step, &facts)?;
            Box::pin(self.send_stream(&uploader, &source.path, stream, &target)).await
        } else if facts.kind == Kind::Symlink {
            let _slot = self.slot().await;
            let link = fs::read_link(&source.path).map_err(unreadable(&source.path))?;
            let (uploader, target) = self.target(step, &facts)?;
            uploader.symlink(&target, link.as_os_str().as_bytes()).await
        } else {
            self.with_space(step, async || self.send_file(step, progress).await).await
        };
        match published {
            // Saving a small file takes only a moment, and sending it again costs little.
            Err(error) if error.kind() == (error::Kind::Rewritten { is_large: false }) => Ok(Copied::Outdated(error)),
            published => self.published(step, published),
        }
    }

    async fn send_file(&self, step: &Step, progress: &ProgressBar) -> Result<Attr> {
        let path = &step.input().path;
        let slot = self.slot().await;
        let file = open_file(path).map_err(unreadable(path))?;
        let meta = file.metadata().map_err(unreadable(path))?;
        ensure!(meta.is_file(), "{} is not a file", shown(path));
        // The file may have become private since it was listed.
        let (uploader, target) =
            self.target(step, &self.facts(&Source { node: meta.clone().into(), ..step.input().clone() })?)?;
        let original = self.original_of(&meta, &target);
        if let Some((ino, version)) = original
            && let Some(attr) = Box::pin(uploader.copy_version(ino, version, &target)).await?
        {
            progress.inc(attr.size);
            self.note_equal(Some(Stamp::of(&meta)), &attr);
            return Ok(attr);
        }
        let stamp = self.witness(&file, &step.input().node);
        let (allowance, mut blocks) = (self.flow.admit(meta.len()).await, Blocks::new(&file, &meta));
        let next = async || blocks.read().map_err(unreadable(path));
        let originals = original.map(|(ino, _)| ino);
        let source = Some(LocalSource { file: &file, originals: originals.as_slice() });
        let uploaded = uploader.send(&target, key_of(&target, meta.len()), source, next, &allowance, progress).await?;
        if !blocks.are_current().await.map_err(unreadable(path))? {
            let text = format!("{} changed during the upload, so {} is left as it was", shown(path), shown(&step.path));
            let error = Error::new(error::Kind::Rewritten { is_large: is_large(meta.len()) }, text);
            bail!(error.with_path(shown(path)).with_advice("repeat the command when nothing writes to it"));
        }
        // Thousands of small files wait for their replies at once.
        if matches!(uploaded, Uploaded::Buffered(_)) {
            drop((file, slot));
        }
        let attr = uploader.publish(uploaded, &target).await?;
        self.note_equal(stamp, &attr);
        Ok(attr)
    }

    /// A remote file that had this file's content in an earlier run, as after the rename of a local directory.
    fn original_of(&self, meta: &Metadata, target: &Target) -> Option<(Ino, Position)> {
        let versions = self.mirror.as_ref()?.equal.versions(Stamp::of(meta));
        let version = versions.into_iter().rfind(|version| version.ino.namespace() == target.dir.namespace())?;
        Some((version.ino, version.at))
    }

    /// A thread opens and reads the stream, so that Ctrl-C is handled while that blocks.
    async fn send_stream(&self, uploader: &Uploader, source: &Path, stream: Stream, target: &Target) -> Result<Attr> {
        let ((sender, mut chunks), local) = (tokio::sync::mpsc::channel(1), source.to_owned());
        std::thread::Builder::new().name("kfs-input".to_owned()).spawn(move || {
            let input = match stream.open(&local, false) {
                Ok(input) => input,
                Err(error) => return drop(sender.blocking_send(Err(error))),
            };
            let read = || match stream {
                // The buffer of standard input may hold what followed a password.
                Stream::Descriptor(libc::STDIN_FILENO) => read_chunk(std::io::stdin().lock(), u64::MAX),
                _ => read_chunk(&input, u64::MAX),
            };
            while let Some(chunk) = read().transpose() {
                // A terminal reports the end only once.
                let is_full = chunk.as_ref().is_ok_and(|chunk| chunk.len() == CHUNK_BYTES);
                if sender.blocking_send(chunk).is_err() || !is_full {
                    return;
                }
            }
        })?;
        let mut read = async || chunks.recv().await.transpose().map_err(unreadable(source));
        let mut first = read().await?;
        let size = Some(first.as_ref().map_or(0, Vec::len)).filter(|len| *len < CHUNK_BYTES);
        let size = size.map_or(u64::MAX, |len| len as u64);
        let next = async || Ok(if first.is_some() { first.take() } else { read().await? }.map(Block::Data));
        let allowance = self.flow.admit(size).await;
        let uploaded =
            uploader.send(target, key_of(target, size), None, next, &allowance, &ProgressBar::hidden()).await?;
        uploader.publish(uploaded, target).await
    }

    /// Where and how the copy of `source` is published.
    pub(super) fn target(&self, step: &Step, source: &Facts) -> Result<(Uploader, Target)> {
        let (policy, (tree, dir, name)) = (self.job.policy, step.parent().slot(&step.path)?);
        let attributes = policy.attributes(step.action, source, step.replaced());
        let overwrite = match step.replaced() {
            None if policy.existing == Existing::Skip => Overwrite::Never,
            // A stream cannot be read again.
            _ if source.kind == Kind::Special => Overwrite::Always,
            None if policy.existing != Existing::Replace || policy.keeps_newer => Overwrite::Never,
            Some(old) if policy.protects(old) => Overwrite::Only(expected(step.ends.target.as_ref())),
            _ => Overwrite::Always,
        };
        let inherit = if attributes.mode.is_some() { Inherit::AllButMode } else { Inherit::All };
        let mode = attributes.mode.unwrap_or(source.mode);
        let uploader = self.uploaders.of(tree).with_index(self.index.clone());
        Ok((
            uploader,
            Target { dir, name, mode, mtime: attributes.mtime, overwrite, inherit, guards: step.name_guards()? },
        ))
    }

    /// Only the condition of [`Transfer::target`] causes `Exists` and `Conflict`.
    pub(super) fn published(&self, step: &Step, result: Result<Attr>) -> Result<Copied> {
        let error = match result {
            Ok(attr) => {
                // A file from a stream counts as an edit, because the next stream with that path has other content.
                if self.stream(step.input()).is_none() {
                    self.copies.add(step.input(), &CopyState::from(&attr));
                }
                return Ok(Copied::Bytes(attr.size));
            }
            Err(error) => error,
        };
        match error.kind() {
            error::Kind::Refused(Refusal::Exists) if self.options.no_clobber => Ok(Copied::Skipped),
            error::Kind::Refused(Refusal::Exists | Refusal::Conflict) => Ok(Copied::Outdated(changed(&step.path))),
            _ => Err(with_path(step.path.as_os_str(), error)),
        }
    }
}

/// Whether the step needs no temporary file.
pub(super) fn is_small(step: &Step) -> bool {
    step.source.is_some_and(|source| source.kind == Kind::File && source.bytes <= MAX_SMALL_BYTES as u64)
}

fn expected(target: Option<&Node>) -> Expected {
    Expected::of(target.and_then(Node::entry).map(|entry| &entry.attr))
}

fn changed(target: &Path) -> Error {
    message!("another client has just changed {}", shown(target))
}

/// Only a large upload can resume. `size` is an estimate.
fn key_of(target: &Target, size: u64) -> Option<ResumeKey> {
    is_large(size).then(|| resume_key(target.dir, &target.name))
}

fn resume_key(dir: Ino, name: &Name) -> ResumeKey {
    ResumeKey::of(&[&dir.0.to_le_bytes(), name.as_bytes()])
}

/// Returns a function that names the local source in an error.
pub(super) fn unreadable<E: Into<Error>>(path: &Path) -> impl Fn(E) -> Error {
    move |error| {
        let error = error.into().context(format!("cannot read {}", shown(path))).with_path(shown(path));
        let is_missing = error.kind() == error::Kind::Local(std::io::ErrorKind::NotFound);
        if is_missing { error.with_kind(error::Kind::NoSource) } else { error }
    }
}
