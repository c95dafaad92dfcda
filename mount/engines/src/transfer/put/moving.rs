//! `kfs put --move`: uploads a file, waits until a server has it on disk, and deletes it.
//!
//! Each file is deleted as soon as it is safe, so a killed run has made progress. Runs need no lock: a copy is published
//! only over the target that was there before the source's last check, so an older file never replaces a newer one.

use super::blocks::Blocks;
use super::durability::Durability;
use super::exports::Exports;
use super::source::{self, Source};
use super::{Entry, Put};
use crate::remote::{RemoteError, is_connection_failure};
use crate::transfer::run::Run;
use crate::transfer::upload::{Overwrite, Target};
use crate::transfer::{Effect, STANDARD, age_of, dir_of, with_path};
use anyhow::{Context, Result, anyhow, bail, ensure};
use indicatif::ProgressBar;
use kfs_base::escape::shown;
use proto::chunk::ChunkName;
use proto::message::{Expected, Refusal};
use proto::{Ino, Name};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Chooses the files to move.
pub struct Mover {
    min_age: Duration,
    /// Empty if the user allows them.
    exports: Exports,
    /// The source of each target.
    claims: RefCell<BTreeMap<(Ino, Name), PathBuf>>,
    young: Cell<usize>,
}

impl Mover {
    pub(super) fn new(sources: &[OsString], min_age: Duration, run: &Run<'_>) -> Result<Mover> {
        ensure!(sources.iter().all(|source| source != STANDARD), "--move cannot delete standard input; omit it");
        let (dirs, files): (Vec<&Path>, Vec<&Path>) = sources.iter().map(Path::new).partition(|path| path.is_dir());
        let exports = if run.options.allow_nfs_export { Exports::default() } else { Exports::read()? };
        for dir in dirs {
            source::check_directory(dir).and_then(|()| exports.check(dir)).with_context(|| unmovable(dir))?;
        }
        for dir in BTreeSet::from_iter(files.into_iter().map(dir_of).filter(|_| !run.options.dry_run)) {
            source::recover(dir, run.reporter);
        }
        Ok(Mover { min_age, exports, claims: RefCell::default(), young: Cell::new(0) })
    }

    /// Whether to move this file to `place`.
    pub(super) fn accepts(&self, place: &(Ino, Name), file: &Entry) -> Result<bool> {
        if age_of(&file.meta) < self.min_age {
            self.young.update(|count| count + 1);
            return Ok(false);
        }
        self.exports.check(dir_of(&file.source)).with_context(|| unmovable(&file.source))?;
        let mut claims = self.claims.borrow_mut();
        let first = claims.entry(place.clone()).or_insert_with(|| file.source.clone());
        ensure!(
            *first == file.source,
            "{}: {} has the same target; rename one of them",
            unmovable(&file.source),
            shown(&*first)
        );
        Ok(true)
    }

    pub(super) fn finish(&self, run: &Run<'_>) {
        if let count @ 1.. = self.young.get() {
            run.reporter
                .notice(format!("kept {count} file{} younger than --min-age", if count == 1 { "" } else { "s" }));
        }
    }
}

pub(super) async fn move_file(
    put: &Put<'_>,
    durability: &Durability,
    (place, file): (&(Ino, Name), &Entry),
    bar: &ProgressBar,
) -> Result<()> {
    let Err(error) = transfer(put, durability, place, file, bar).await else { return Ok(()) };
    let error = with_path(&file.target, error);
    let reason = match error.downcast_ref() {
        _ if is_connection_failure(&error) => return Err(error),
        _ if file.source.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound) => {
            anyhow!("another program has moved or deleted it")
        }
        Some(RemoteError::Refused { refusal: Refusal::Exists | Refusal::Conflict, path }) => {
            anyhow!("another client has just changed {path}")
        }
        _ => error,
    };
    Err(reason.context(unmovable(&file.source)))
}

/// [`move_file`] for a dry run.
pub(super) async fn preview(put: &Put<'_>, place: &(Ino, Name), file: &Entry) -> Result<()> {
    if put.options.no_clobber
        && let Some(old) = put.existing(place, file).await?
    {
        let local = File::open(&file.source).with_context(|| unmovable(&file.source))?;
        if !put.keep_if_equal(file, &local, &old, &put.flow.admit(file.meta.len()).await).await? {
            return Err(differs(&file.target).context(unmovable(&file.source)));
        }
    }
    put.upload(place, file, &ProgressBar::hidden()).await?;
    put.options.report(Effect::Delete, &file.source, false);
    Ok(())
}

fn differs(target: &OsStr) -> anyhow::Error {
    anyhow!("{} exists and differs; remove it, or omit -n", shown(target))
}

fn unmovable(source: &Path) -> String {
    format!("cannot move {}", shown(source))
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
        Some(_) if options.no_clobber => bail!(differs(path)),
        Some(old) if put.postpone(place, file, old) => return Ok(()),
        _ => {
            let overwrite = if old.is_some() { Overwrite::Only(Expected::of(old.as_ref())) } else { Overwrite::Never };
            let target = Target { overwrite, ..put.target_of(place, file, old.as_ref())? };
            let mut blocks = Blocks::new(&source.file, meta);
            let uploaded =
                put.send(&target, size, Some(&source.file), async || Ok(blocks.read()?), &allowance, bar).await?;
            // List the chunks first, because a consumer may remove the file as soon as it has its name.
            let is_inline = old.is_none() && size <= put.uploader.client.content().inline_bytes() as u64;
            let chunks = match uploaded.ino().filter(|_| !is_inline) {
                Some(ino) => chunks_of(put, path, ino).await?,
                None => Vec::new(),
            };
            source.check(blocks.digest())?;
            put.uploader.publish(uploaded, &target).await?;
            options.count(path, old.is_some(), size);
            if old.is_some() {
                put.run.reporter.notice(format!("replaced {}; -n keeps existing files", shown(path)));
            }
            chunks
        }
    };
    drop(allowance);
    durability.wait(chunks).await?;
    source.delete(put.run.reporter).await
}

async fn chunks_of(put: &Put<'_>, path: &OsStr, ino: Ino) -> Result<Vec<ChunkName>> {
    let mut chunks = Vec::new();
    put.remote.each_extent(path, ino, 0..u64::MAX, |extent| chunks.push(extent.chunk)).await?;
    Ok(chunks)
}
