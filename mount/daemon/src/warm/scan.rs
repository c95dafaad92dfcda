//! Lists the files of a tree in a mount, and divides their data into steps.
//!
//! The walk is depth-first in listing order, which the mount prefetches. It stays on one filesystem, and follows no
//! symlink but the one that it starts at.

use anyhow::{Context, Result};
use kfs_base::escape::shown;
use kfs_engines::report::{Reporter, Work};
use kfs_sys::warm::STEP_BYTES;
use rustix::fs::{Access, SeekFrom};
use rustix::io::Errno;
use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Default)]
pub struct Inventory {
    pub files: Vec<FoundFile>,
    /// One path for each inode, of any kind.
    pub paths: Vec<PathBuf>,
    /// The number of paths that the user may not read. Each has been reported.
    pub unreadable: usize,
    inodes: HashSet<u64>,
}

pub struct FoundFile {
    pub path: PathBuf,
    pub size: u64,
    /// The file's size without holes.
    pub data_bytes: u64,
    vanished: AtomicBool,
}

/// The part of a file that one request downloads.
pub struct Step<'a> {
    pub file: &'a FoundFile,
    pub offset: u64,
    /// This step's part of the file's data, for the progress bar.
    pub bytes: u64,
}

impl Inventory {
    pub fn scan(root: &Path, reporter: &dyn Reporter) -> Result<Inventory> {
        let (device, bar) = (root.metadata()?.dev(), reporter.progress(Work::Entries("listing")));
        // The slash leads through a symlink such as `Shared`.
        let root = if root.is_dir() { root.join("") } else { root.to_owned() };
        let (mut inventory, mut pending) = (Inventory::default(), vec![root]);
        while let Some(path) = pending.pop() {
            match inventory.visit(&path, device) {
                Ok(children) => {
                    bar.inc_length(children.len() as u64);
                    pending.extend(children.into_iter().rev());
                }
                Err(error) if has_vanished(&path, &error) => {}
                Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                    reporter.notice(format!("cannot read {}: {error}", shown(&path)));
                    inventory.unreadable += 1;
                }
                Err(error) => return Err(error).with_context(|| format!("cannot read {}", shown(&path))),
            }
            bar.inc(1);
        }
        Ok(inventory)
    }

    pub fn steps(&self) -> Result<Vec<Step<'_>>> {
        let mut steps = Vec::new();
        for file in &self.files {
            let offsets = file.data_offsets()?;
            let bytes = file.data_bytes / offsets.len().max(1) as u64;
            steps.extend(offsets.into_iter().map(|offset| Step { file, offset, bytes }));
        }
        Ok(steps)
    }

    /// Adds a path to the inventory. Returns its entries if it is a directory.
    fn visit(&mut self, path: &Path, device: u64) -> io::Result<Vec<PathBuf>> {
        let meta = path.symlink_metadata()?;
        if meta.dev() != device || !self.inodes.insert(meta.ino()) {
            return Ok(Vec::new());
        }
        self.paths.push(path.to_owned());
        if meta.is_dir() {
            return fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect();
        }
        if meta.is_file() {
            rustix::fs::access(path, Access::READ_OK)?;
            let data_bytes = meta.len().min(meta.blocks() * 512);
            self.files.push(FoundFile { path: path.to_owned(), size: meta.len(), data_bytes, vanished: false.into() });
        }
        Ok(Vec::new())
    }
}

impl FoundFile {
    /// Opens the file for reading. Returns `None` if it has vanished.
    pub fn open(&self) -> Result<Option<File>> {
        // Another program may have replaced it with a FIFO or a symlink.
        let opened = File::options().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOFOLLOW).open(&self.path);
        match opened {
            Err(error) if self.note_if_vanished(&error) => Ok(None),
            opened => opened.map(Some).with_context(|| format!("cannot open {}", shown(&self.path))),
        }
    }

    pub fn note_if_vanished(&self, error: &io::Error) -> bool {
        let is_gone = has_vanished(&self.path, error);
        self.vanished.fetch_or(is_gone, Ordering::Relaxed);
        is_gone
    }

    pub fn has_vanished(&self) -> bool {
        self.vanished.load(Ordering::Relaxed)
    }

    pub fn has_grown(&self) -> bool {
        self.path
            .metadata()
            .is_ok_and(|now| now.len() > self.size || now.len().min(now.blocks() * 512) > self.data_bytes)
    }

    fn data_offsets(&self) -> Result<Vec<u64>> {
        if self.size - self.data_bytes <= STEP_BYTES {
            return Ok((0..self.size).step_by(STEP_BYTES as usize).collect());
        }
        let mut offsets = Vec::<u64>::new();
        let Some(file) = self.open()? else { return Ok(offsets) };
        loop {
            match rustix::fs::seek(&file, SeekFrom::Data(offsets.last().map_or(0, |last| last + STEP_BYTES))) {
                Ok(offset) if offset < self.size => offsets.push(offset),
                Ok(_) | Err(Errno::NXIO) => return Ok(offsets),
                Err(error) => return Err(error).with_context(|| format!("cannot read {}", shown(&self.path))),
            }
        }
    }
}

/// Whether a call failed because the path was removed after it had been listed.
pub fn has_vanished(path: &Path, error: &io::Error) -> bool {
    let is_absent = |error: &io::Error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory);
    is_absent(error)
        || error.kind() == ErrorKind::StaleNetworkFileHandle
            && path.symlink_metadata().is_err_and(|now| is_absent(&now))
}
