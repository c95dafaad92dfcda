//! `kfs put --move`: uploads a file, waits until a server has it on disk, and deletes it.
//!
//! Each file is deleted as soon as it is safe, so a killed run has made progress. Runs need no lock: a copy is published
//! only over the target that was there before the source's last check, so an older file never replaces a newer one.

use super::durability::Durability;
use super::source::{self, Source};
use super::{Entry, Put, read_block, resume_key};
use crate::remote::RemoteError;
use crate::report::Reporter;
use crate::transfer::upload::{LocalSource, Overwrite, Target};
use crate::transfer::{STANDARD, age_of, dir_of, is_large, with_path};
use anyhow::{Context, Result, bail, ensure};
use indicatif::ProgressBar;
use kfs_sys::text::shown;
use proto::chunk::{ChunkName, INLINE_BYTES};
use proto::message::{Expected, Refusal};
use proto::{Ino, Name};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::ReadDir;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The state of one command, across the namespaces that it uploads to.
pub struct Mover<'a> {
    min_age: Duration,
    reporter: &'a dyn Reporter,
    /// The source of each target.
    claims: RefCell<BTreeMap<(Ino, Name), PathBuf>>,
    young: Cell<usize>,
    failed: Cell<usize>,
    /// A refusal by the server, which the caller can explain further.
    refusal: Cell<Option<anyhow::Error>>,
}

impl<'a> Mover<'a> {
    pub fn new(sources: &[OsString], min_age: Duration, reporter: &'a dyn Reporter) -> Result<Mover<'a>> {
        ensure!(sources.iter().all(|source| source != STANDARD), "--move cannot delete standard input; omit it");
        let (dirs, files): (Vec<&Path>, Vec<&Path>) = sources.iter().map(Path::new).partition(|path| path.is_dir());
        for dir in dirs {
            source::check_directory(dir).with_context(|| format!("cannot move {}", shown(dir)))?;
        }
        BTreeSet::from_iter(files.into_iter().map(dir_of)).into_iter().for_each(|dir| source::recover(dir, reporter));
        let (claims, young, failed, refusal) = Default::default();
        Ok(Mover { min_age, reporter, claims, young, failed, refusal })
    }

    /// A directory that cannot be listed does not stop the others.
    pub fn list(&self, dir: &Entry) -> Option<ReadDir> {
        source::list(&dir.source, &dir.meta, self.reporter).inspect_err(|error| self.keep(dir, &error.to_string())).ok()
    }

    /// Whether to move this file to `place`.
    pub fn accepts(&self, place: &(Ino, Name), file: &Entry) -> bool {
        if age_of(&file.meta) < self.min_age {
            self.young.update(|count| count + 1);
            return false;
        }
        let mut claims = self.claims.borrow_mut();
        let first = claims.entry(place.clone()).or_insert_with(|| file.source.clone());
        if *first != file.source {
            self.keep(file, &format!("{} has the same target; rename one of them", shown(&*first)));
        }
        *first == file.source
    }

    /// Fails only if the connection does. Any other failure keeps just this file.
    pub async fn move_file(
        &self,
        put: &Put<'_>,
        durability: &Durability,
        (place, file): (&(Ino, Name), &Entry),
        bar: &ProgressBar,
    ) -> Result<()> {
        let Err(error) = transfer(put, durability, place, file, bar).await else { return Ok(()) };
        let error = with_path(&file.target, error);
        match error.downcast_ref() {
            Some(RemoteError::Failed { .. }) => return Err(error),
            _ if file.source.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound) => {
                self.keep(file, "another program has moved or deleted it");
            }
            Some(RemoteError::Refused { refusal: Refusal::Exists | Refusal::Conflict, path }) => {
                self.keep(file, &format!("another client has just changed {path}"));
            }
            Some(_) => {
                self.keep(file, &error.to_string());
                self.refusal.set(Some(error));
            }
            None => self.keep(file, &format!("{error:#}")),
        }
        Ok(())
    }

    pub fn finish(&self) -> Result<()> {
        let files = |count: usize| format!("{count} file{}", if count == 1 { "" } else { "s" });
        if self.young.get() > 0 {
            self.reporter.notice(format!("kept {} younger than --min-age", files(self.young.get())));
        }
        let failure = format!("{} could not be moved", files(self.failed.get()));
        if let Some(refusal) = self.refusal.take() {
            return Err(refusal.context(failure));
        }
        ensure!(self.failed.get() == 0, failure);
        Ok(())
    }

    pub fn keep(&self, file: &Entry, reason: &str) {
        self.failed.update(|count| count + 1);
        self.reporter.notice(format!("cannot move {}: {reason}", shown(&file.source)));
    }
}

async fn transfer(
    put: &Put<'_>,
    durability: &Durability,
    place: &(Ino, Name),
    file: &Entry,
    bar: &ProgressBar,
) -> Result<()> {
    let (Entry { target: path, meta, .. }, options, size) = (file, put.options, file.meta.len());
    let old = put.existing(place, file).await?;
    let allowance = put.flow.admit(size).await;
    let source = Source::open(&file.source, meta).await?;
    let compares = options.no_clobber || options.update;
    let chunks = match &old {
        Some(old) if compares && put.keep_if_equal(file, &source.file, old, &allowance).await? => {
            options.skip(size, bar);
            chunks_of(put, path, old.ino).await?
        }
        Some(_) if options.no_clobber => bail!("{} exists and differs; remove it, or omit -n", shown(path)),
        _ => {
            let overwrite = if old.is_some() { Overwrite::Only(Expected::of(old.as_ref())) } else { Overwrite::Never };
            let target = Target { overwrite, ..put.target_of(place, file, old.is_some())? };
            let key = is_large(size).then(|| resume_key(target.dir, &target.name));
            let local = Some(LocalSource { file: &source.file, originals: &[] });
            let next = async || Ok(read_block(&source.file, size)?);
            let uploaded = put.uploader.send(&target, key, local, next, &allowance, bar).await?;
            // List the chunks first, because a consumer may remove the file as soon as it has its name.
            let chunks = match uploaded.ino().filter(|_| old.is_some() || size > INLINE_BYTES as u64) {
                Some(ino) => chunks_of(put, path, ino).await?,
                None => Vec::new(),
            };
            source.check()?;
            put.uploader.publish(uploaded, &target).await?;
            options.count(size);
            if old.is_some() {
                put.reporter.notice(format!("replaced {}; -n keeps existing files", shown(path)));
            }
            chunks
        }
    };
    drop(allowance);
    durability.wait(chunks).await?;
    source.delete(put.reporter).await
}

async fn chunks_of(put: &Put<'_>, path: &OsStr, ino: Ino) -> Result<Vec<ChunkName>> {
    let (mut chunks, mut next) = (Vec::new(), Some(0));
    while let Some(from) = next {
        let page = put.remote.extents(path, ino, from).await?;
        chunks.extend(page.extents.iter().map(|extent| extent.chunk));
        next = page.next;
    }
    Ok(chunks)
}
