//! Starts an incremental backup with the content of an earlier backup, which it only reads.
//!
//! Pack files never change, so backups can share them. A pack is read only in its turn, or if its size or time
//! shows a change. The index comes last: without it, the new backup has no content.

use super::manifest::{self, Entry, Manifest};
use super::progress::Progress;
use crate::storage::data::Identity;
use crate::storage::packs::{INDEX_FILE, pack_number};
use anyhow::{Context, Result, ensure};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// Packs whose chunks need no further verification, by number.
pub(super) type Verified = BTreeMap<u64, Entry>;

/// The earlier backup from which an incremental one starts.
pub(crate) struct Base {
    dir: PathBuf,
    manifest: Manifest,
    /// Packs from before this time can be shared unread.
    trusted_until: Option<SystemTime>,
    /// Each pack is read once in this many runs.
    verified_within: Option<NonZeroUsize>,
}

impl Base {
    /// Fails unless `dir` is a finished backup of this cluster.
    pub fn open(dir: &Path, cluster: &Identity) -> Result<Base> {
        let manifest = Manifest::parse(dir)?;
        let recovery = fs::read_to_string(dir.join("recovery.pub")).context("cannot read its recovery.pub")?;
        ensure!(recovery.trim() == cluster.recovery.to_string(), "it is a backup of another cluster");
        let trusted_until = dir.join(manifest::FILE).metadata().and_then(|manifest| manifest.modified()).ok();
        Ok(Base { dir: dir.to_owned(), manifest, trusted_until, verified_within: None })
    }

    /// Makes this many consecutive backups read all content between them.
    pub fn verified_within(self, runs: NonZeroUsize) -> Base {
        Base { verified_within: Some(runs), ..self }
    }

    /// Chooses between the newest backup of a series and the `seed` that the command names. Starting from an older
    /// seed again would bring back the damaged packs that the series has replaced.
    pub fn or_seed(self, mut seed: Base) -> Base {
        if self.manifest.damage.is_none() && self.manifest.time >= seed.manifest.time {
            return self;
        }
        // The series counts the turns.
        seed.manifest.run = self.manifest.run;
        seed
    }

    pub(super) fn next_run(&self) -> u64 {
        self.manifest.run.wrapping_add(1)
    }

    fn is_due(&self, pack: u64) -> bool {
        self.verified_within.is_some_and(|runs| pack % runs.get() as u64 == self.next_run() % runs.get() as u64)
    }

    fn share_with(&self, dest: &Path, progress: &Progress) -> Result<Verified> {
        progress.start("reusing the earlier backup", Some(self.manifest.bytes()));
        let (files, mut verified) = (&self.manifest.files, Verified::new());
        let index = files.iter().find(|entry| entry.path.strip_prefix("packs/") == Some(INDEX_FILE));
        let Some(index) = index.filter(|index| self.is_intact(index, progress)) else { return Ok(verified) };
        let mut has_links = true;
        for entry in files {
            let Some(number) = entry.pack().and_then(pack_number) else { continue };
            let mut entry = entry.clone();
            entry.is_unread = !self.is_due(number) && self.looks_unchanged(&entry, progress);
            if !entry.is_unread && !self.is_intact(&entry, progress) {
                continue;
            }
            let (source, link) = (self.dir.join(&entry.path).canonicalize()?, dest.join(&entry.path));
            if let Err(error) = fs::hard_link(&source, &link) {
                if std::mem::take(&mut has_links) {
                    tracing::warn!(
                        "cannot make hard links from {:?}: {error}; this backup copies all content, and takes as much \
                         space as the first",
                        self.dir
                    );
                }
                if std::mem::take(&mut entry.is_unread) && !self.is_intact(&entry, progress) {
                    continue;
                }
                copy(&source, &link)?;
            }
            if self.manifest.damage.is_none() {
                verified.insert(number, entry);
            }
        }
        let temporary = dest.join("packs/index.new");
        copy(&self.dir.join(&index.path), &temporary)?;
        File::open(dest.join("packs"))?.sync_all()?;
        fs::rename(temporary, dest.join(&index.path))?;
        Ok(verified)
    }

    fn looks_unchanged(&self, entry: &Entry, progress: &Progress) -> bool {
        let is_old = |file: &fs::Metadata| file.modified().is_ok_and(|modified| Some(modified) <= self.trusted_until);
        let is_same =
            self.dir.join(&entry.path).metadata().is_ok_and(|file| file.len() == entry.bytes && is_old(&file));
        progress.add(if is_same { entry.bytes } else { 0 });
        is_same
    }

    fn is_intact(&self, entry: &Entry, progress: &Progress) -> bool {
        let result = entry.copy(&self.dir, &mut io::sink(), progress);
        let warn = |_: &anyhow::Error| {
            let path = self.dir.join(&entry.path);
            tracing::warn!("{path:?} is damaged or unreadable in each backup that shares it; transferring it again");
        };
        result.inspect_err(warn).is_ok()
    }
}

/// Links or copies the packs of `base` into `dest`, and returns those that are verified. A resumed backup keeps the
/// content that it has instead, and must verify all of it.
pub(super) fn seed(dest: &Path, base: Option<&Base>, progress: &Progress) -> Result<Verified> {
    let packs = dest.join("packs");
    if packs.join(INDEX_FILE).exists() {
        return Ok(Verified::new());
    }
    for leftover in fs::read_dir(&packs).with_context(|| format!("cannot list {packs:?}"))? {
        fs::remove_file(leftover?.path()).with_context(|| format!("cannot empty {packs:?}"))?;
    }
    base.map_or_else(|| Ok(Verified::new()), |base| base.share_with(dest, progress))
}

/// Copies a file durably. Unlike `fs::copy`, it never writes through an existing link, and the copy of a read-only file
/// is writable.
fn copy(source: &Path, dest: &Path) -> Result<()> {
    let copied = File::create_new(dest).and_then(|mut file| {
        io::copy(&mut File::open(source)?, &mut file)?;
        file.sync_all()
    });
    copied.with_context(|| format!("cannot copy {source:?} to {dest:?}"))
}
