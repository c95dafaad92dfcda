//! Fills a mount's cache with the content of a tree, for `kfs warm`.
//!
//! It works through the mount's own paths, which caches their metadata too. A second pass checks that nothing has been
//! evicted or changed meanwhile.

mod scan;

use anyhow::{Context, Result, anyhow, bail, ensure};
use indicatif::BinaryBytes;
use kfs_base::escape::shown;
use kfs_engines::report::{Reporter, Work};
use kfs_sys::warm::{self, Capacity, Reply, Request};
use proto::chunk::CHUNK_BYTES;
use scan::{FoundFile, Inventory, Step, has_vanished};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Enough concurrent steps to fill the largest download window.
const THREADS: usize = 32;
/// Each cached chunk takes up to this much beyond its content.
const DISK_OVERHEAD_BYTES: u64 = 4096;
const MEMORY_OVERHEAD_BYTES: u64 = 256;

pub struct Warmed {
    pub files: usize,
    pub bytes: u64,
    /// `None` if there were no files.
    pub cache: Option<Capacity>,
}

/// Caches the tree at `path`, which must be in a kfs mount.
pub fn warm(path: &Path, reporter: &dyn Reporter) -> Result<Warmed> {
    let device = path.metadata()?.dev();
    let inventory = Inventory::scan(path, reporter)?;
    let (files, bytes) = (inventory.files.len(), inventory.files.iter().map(|file| file.data_bytes).sum());
    let cache = capacity(&inventory)?;
    if let Some(cache) = cache {
        ensure_fits(&inventory, bytes, cache)?;
    }
    let steps = inventory.steps()?;

    let bar = reporter.progress(Work::Transfer { files, bytes });
    run_all(&steps, |step| send(step.file, Request::Fetch { offset: step.offset }).map(|_| bar.inc(step.bytes)))?;
    run_all(&inventory.paths, |path| cache_xattrs(path))?;
    drop(bar);
    let bar = reporter.progress(Work::Entries("checking"));
    bar.set_length(steps.len() as u64);
    run_all(&steps, |step| check(step).map(|()| bar.inc(1)))?;

    // A renamed tree, or a mount that has ended, must not count as warmed.
    ensure!(path.metadata().is_ok_and(|now| now.dev() == device), "it was moved, removed or unmounted meanwhile");
    let (vanished, cached): (Vec<_>, Vec<_>) = inventory.files.iter().partition(|file| file.has_vanished());
    for file in vanished {
        reporter.notice(format!("skipped {}, which was moved or removed meanwhile", shown(&file.path)));
    }
    let unreadable = inventory.unreadable;
    ensure!(unreadable == 0, "the paths above could not be read ({unreadable}); everything else is cached");
    Ok(Warmed { files: cached.len(), bytes: cached.iter().map(|file| file.data_bytes).sum(), cache })
}

fn capacity(inventory: &Inventory) -> Result<Option<Capacity>> {
    match inventory.files.iter().find_map(|file| send(file, Request::Capacity).transpose()).transpose()? {
        None => Ok(None),
        Some(Reply::Capacity(capacity)) => Ok(Some(capacity)),
        _ => bail!("the mount gave an unexpected reply; unmount it and mount again"),
    }
}

fn ensure_fits(inventory: &Inventory, bytes: u64, cache: Capacity) -> Result<()> {
    let chunks: u64 = inventory.files.iter().map(|file| file.data_bytes.div_ceil(CHUNK_BYTES as u64)).sum();
    let (overhead, name, advice) = match cache.is_on_disk {
        true => (DISK_OVERHEAD_BYTES, "disk", "raise cache_dir_size= and keep a tenth of its disk free"),
        false => (MEMORY_OVERHEAD_BYTES, "memory", "mount with cache_dir= or a larger cache="),
    };
    let needed = bytes + chunks * overhead;
    ensure!(
        needed <= cache.bytes,
        "it does not fit: it needs {}, and the {name} cache has room for {}; warm a smaller tree, or {advice}",
        BinaryBytes(needed),
        BinaryBytes(cache.bytes)
    );
    ensure!(
        chunks <= cache.chunks,
        "it does not fit: it has {chunks} chunks, and the {name} cache has room for {}; warm a smaller tree",
        cache.chunks
    );
    Ok(())
}

/// Caches a path's extended attributes by listing them. The mount fetches the values along with the names, and only for
/// inodes that have any.
fn cache_xattrs(path: &Path) -> Result<()> {
    match rustix::fs::llistxattr(path, &mut [0u8; 0][..]) {
        Err(error) if error != rustix::io::Errno::OPNOTSUPP && !has_vanished(path, &error.into()) => {
            bail!("cannot read the extended attributes of {}: {error}; run this again", shown(path))
        }
        _ => Ok(()),
    }
}

fn check(step: &Step) -> Result<()> {
    let Some(reply) = send(step.file, Request::Check { offset: step.offset })? else { return Ok(()) };
    let name = shown(&step.file.path);
    ensure!(!step.file.has_grown(), "{name} has grown meanwhile; run this again");
    ensure!(
        matches!(reply, Reply::Cached),
        "{name} was changed or evicted meanwhile; run this again, or mount with a larger cache"
    );
    Ok(())
}

/// Sends a request about a file to its mount. Returns `None` if the file has vanished.
fn send(file: &FoundFile, request: Request) -> Result<Option<Reply>> {
    let Some(opened) = file.open()? else { return Ok(None) };
    match warm::call(&opened, request) {
        Ok(Reply::Failed(why)) => {
            bail!("the disk cache failed: {why}; free space on its disk, or choose another cache_dir=")
        }
        Ok(reply) => Ok(Some(reply)),
        Err(error) if file.note_if_vanished(&error) => Ok(None),
        Err(error) => Err(match error.raw_os_error() {
            Some(libc::EOPNOTSUPP) => {
                anyhow!(".kfs-history is not cached; mount that version with at= and warm it there")
            }
            _ => anyhow!("cannot download {}: {error}; see `kfs status`, then run this again", shown(&file.path)),
        }),
    }
}

/// Runs `work` on all steps in parallel, and stops at the first error.
fn run_all<T: Sync>(steps: &[T], work: impl Fn(&T) -> Result<()> + Sync) -> Result<()> {
    let (next, failure) = (AtomicUsize::new(0), OnceLock::<anyhow::Error>::new());
    let run = || {
        while failure.get().is_none()
            && let Some(step) = steps.get(next.fetch_add(1, Ordering::Relaxed))
        {
            if let Err(error) = work(step) {
                failure.get_or_init(|| error);
            }
        }
    };
    std::thread::scope(|scope| {
        (0..THREADS.min(steps.len())).try_for_each(|_| std::thread::Builder::new().spawn_scoped(scope, run).map(drop))
    })
    .context("cannot start a thread")?;
    failure.into_inner().map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kfs_engines::report::Silent;
    use std::fs;

    #[test]
    fn every_stage_skips_files_that_vanish_after_the_scan() -> Result<()> {
        let root = tempfile::tempdir()?;
        let dir = root.path().join("dir");
        fs::create_dir(&dir)?;
        fs::write(dir.join("small"), "text")?;
        fs::File::create(dir.join("sparse"))?.set_len(4 * warm::STEP_BYTES)?;
        let inventory = Inventory::scan(root.path(), &Silent)?;
        fs::remove_dir_all(&dir)?;

        assert!(capacity(&inventory)?.is_none());
        run_all(&inventory.steps()?, check)?;
        run_all(&inventory.paths, |path| cache_xattrs(path))?;
        assert_eq!(inventory.files.iter().filter(|file| file.has_vanished()).count(), 2);
        Ok(())
    }
}
