//! Downloads one file or symlink of a transfer, or writes files to a stream.

use super::attributes::{inherit, remote_mode};
use super::copies::CopyState;
use super::delta::{Extent, Layout, Locator, Signature};
use super::download::Download;
use super::mirror::Stamp;
use super::partial::{Partial, remove_expired};
use super::run::Transfer;
use super::sources::open_file;
use super::stream::{Stream, write_entry};
use super::{ResumeKey, dir_of, is_large, with_path};
use crate::error::{self, Context, Hint, Result, bail, ensure, message};
use crate::job::plan::{Attributes, Facts, Kind};
use crate::job::{Copied, Effect, Node, Place, Settings, Step, ensure_spelled, only_mtime};
use crate::remote::{Entry, TEMPORARY_PREFIX, Tree};
use indicatif::ProgressBar;
use kfs_base::escape::shown;
use proto::message::{Attr, FileKind, StoredExtent};
use rustix::fs::{AtFlags, CWD, RenameFlags};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use tokio::time::Instant;

/// A download is signed if it has at most this size, or was slower than this per second. Signing reads the file again,
/// which would be noticeable only on a link that hardly needs deltas.
const SIGNED_BYTES: u64 = 64 << 20;

impl Transfer<'_> {
    /// Writes the files one after another.
    pub(super) async fn get_into_stream(&mut self, paths: &[OsString], to: &Path, stream: Stream) -> Result<()> {
        let (options, settings) = (self.options, self.job.settings);
        if stream == Stream::Special {
            // An earlier download may have created the link.
            ensure!(
                !(options.recursive && to.is_symlink()),
                message!("{} links to a device or fifo", shown(to)).with_hint(Hint::WriteIntoSpecialFile)
            );
            if options.no_clobber {
                settings.skip();
                return Ok(());
            }
        }
        if options.dry_run {
            self.open(paths).await?.iter().flatten().for_each(|_| settings.report(Effect::Replace, to, false, 0));
            return Ok(());
        }
        // The reader of a fifo must see its end even if a source is missing.
        let path = to.to_owned();
        let output =
            tokio::task::spawn_blocking(move || stream.open(&path, true)).await?.with_context(|| unwritable(to))?;
        for source in self.open(paths).await?.iter().flatten().filter_map(|source| source.node.entry()) {
            match self.job.failures.check(write_entry(source, options.bwlimit, &output).await) {
                // Only the reader of standard output may stop early without an error.
                Err(error) if stream != Stream::Descriptor(libc::STDOUT_FILENO) => bail!(match error.kind() {
                    error::Kind::Output { is_closed: true } => message!("{}: its reader has closed it", unwritable(to)),
                    error::Kind::Output { is_closed: false } => error.context(unwritable(to)),
                    _ => error,
                }),
                // Nothing is reported, because the report could end up in the stream.
                written => written?.iter().for_each(|()| {
                    Settings { on_change: None, ..settings }.report(Effect::Replace, to, false, source.attr.size)
                }),
            }
        }
        if output.metadata()?.file_type().is_block_device() {
            output.sync_all().with_context(|| unwritable(to))?;
        }
        Ok(())
    }

    pub(super) async fn download(&self, step: &Step, progress: &ProgressBar) -> Result<Copied> {
        let source = step.input().node.entry().expect("a download has a remote source");
        match self.replace(step, source, progress).await {
            // The next attempt keeps the chunks that are still current.
            Err(error) if error.kind() == error::Kind::Overwritten => Ok(Copied::Outdated(error)),
            Err(error) if error.kind().is_local() => Err(error.context(unwritable(&step.path))),
            copied => copied.map_err(|error| with_path(&source.path, error)),
        }
    }

    async fn replace(&self, step: &Step, Entry { tree, path, attr }: &Entry, progress: &ProgressBar) -> Result<Copied> {
        // Thousands of small files wait for their replies at once, and need a slot only to be written.
        let prefetches =
            attr.kind == FileKind::File && self.flow.may_prefetch(attr.size) && self.local_copy(attr).is_none();
        let tree = &if prefetches { tree.prefetch_extents(path, attr.ino).await? } else { tree.clone() };
        let _slot = self.slot().await;
        Box::pin(self.write(step, tree, (path, attr), progress)).await
    }

    async fn write(
        &self,
        step: &Step,
        tree: &Tree,
        (path, attr): (&OsStr, &Attr),
        progress: &ProgressBar,
    ) -> Result<Copied> {
        let (target, allowance) = (&step.path, &self.flow.admit(attr.size).await);
        if let Some(outdated) = self.check_target(step)? {
            return Ok(outdated);
        }
        if attr.kind == FileKind::Symlink {
            let (link, scratch) = (tree.readlink(attr.ino).await?, Scratch::beside(target));
            std::os::unix::fs::symlink(OsStr::from_bytes(&link), &scratch.0)?;
            return self.install(step, &scratch.0, None, attr);
        }
        let mode = self.job.attributes(step).mode;
        let set_mode = async |mode| {
            Place::Local.set(target, Vec::new(), Attributes { mode, mtime: None }, self.job.reporter).await
        };
        // The new content inherits the old file's mode, and each content must stay as private as it was.
        set_mode(mode.zip(step.replaced()).map(|(mode, old)| mode & old.mode)).await?;
        let copied = self.fetch(step, &Download { tree, path, ino: attr.ino, allowance, progress }, attr).await?;
        set_mode(mode.filter(|_| matches!(copied, Copied::Bytes(_)))).await?;
        Ok(copied)
    }

    /// The result of a step whose target has changed since the plan in a way that matters.
    fn check_target(&self, step: &Step) -> Result<Option<Copied>> {
        let now = step.path.symlink_metadata().ok().map(|meta| Node::from(meta).facts());
        if now.is_some() && step.replaced().is_none() {
            ensure_spelled(&step.path)?;
        }
        let is_same = |(now, old): (Facts, &Facts)| match self.job.policy.protects(old) {
            true => now.is_unchanged(old),
            false => now.kind == old.kind,
        };
        let is_current = now.zip(step.replaced()).map_or(now.is_none(), is_same);
        if is_current {
            return Ok(None);
        }
        Ok(Some(Copied::Outdated(message!("another program keeps changing {}", shown(&step.path)))))
    }

    async fn fetch(&self, step: &Step, download: &Download<'_>, attr: &Attr) -> Result<Copied> {
        let (target, replaces) = (&step.path, step.replaced().is_some_and(|old| old.kind == Kind::File));
        let scratch = Scratch::beside(target);
        let key = is_large(attr.size).then(|| ResumeKey::of(&[target.file_name().unwrap_or_default().as_bytes()]));
        let mode = if replaces { 0o600 } else { remote_mode(attr) };
        let (filled, partial) =
            if let Some((read, partial)) = self.reuse(download, attr, target, &scratch.0, mode).await? {
                download.progress.inc(attr.size);
                (Ok(read), partial)
            } else if let Some(partial) = key.and_then(|key| Partial::resume(dir_of(target), key).ok()) {
                let filled = Box::pin(self.fill_and_sign(download, &partial)).await;
                (filled, partial)
            } else {
                let (read, partial) = download.create(&scratch.0, mode).await?;
                (Ok(read), partial)
            };
        let is_resumable = partial.path != scratch.0;
        let result = filled.and_then(|read| {
            if fs::symlink_metadata(target).is_ok_and(|meta| meta.is_file()) {
                inherit(target, &partial.file)?;
            } else if is_resumable {
                // An empty file shows what the umask or the directory's default ACL leaves of the mode.
                inherit(&Partial::create(&scratch.0, remote_mode(attr))?.path, &partial.file)?;
            }
            self.install(step, &partial.path, Some(&partial.file), &read)
        });
        // Keep nothing for resuming after a success, or after a local error, which may mean a full disk.
        if is_resumable && result.as_ref().err().is_none_or(|error| error.kind().is_local()) {
            partial.remove();
        }
        result
    }

    fn local_copy(&self, attr: &Attr) -> Option<&(PathBuf, Stamp)> {
        self.mirror.as_ref()?.local_copy(attr)
    }

    /// Fills `scratch` from a local file with the same content that the run will delete. Returns the version it has.
    async fn reuse(
        &self,
        download: &Download<'_>,
        attr: &Attr,
        target: &Path,
        scratch: &Path,
        mode: u32,
    ) -> Result<Option<(Attr, Partial)>> {
        if let Some(known) = self.local_copy(attr) {
            return Ok(Self::copy_locally(known, attr, scratch, mode).await.map(|partial| (attr.clone(), partial)));
        }
        let lookalike = self.mirror.as_ref().and_then(|mirror| mirror.lookalike(target, attr));
        let Some(lookalike) = lookalike else { return Ok(None) };
        let Some(partial) = Self::copy_locally(lookalike, attr, scratch, mode).await else { return Ok(None) };
        let equal = download.equal_version(attr, &partial.file).await?;
        if equal.is_none() {
            fs::remove_file(scratch)?;
        }
        Ok(equal.map(|read| (read, partial)))
    }

    async fn copy_locally((path, stamp): &(PathBuf, Stamp), attr: &Attr, scratch: &Path, mode: u32) -> Option<Partial> {
        // A copy would fill the holes.
        if attr.allocated < attr.size {
            return None;
        }
        let mut original = open_file(path).ok()?;
        let partial = Partial::create(scratch, mode).ok()?;
        let stamp = *stamp;
        let copy = move || {
            io::copy(&mut original, &mut &partial.file).ok()?;
            if Stamp::of(&original.metadata().ok()?) == stamp { Some(partial) } else { None }
        };
        let copied = proto::task::offload(copy).await.ok().flatten();
        if copied.is_none() {
            let _ = fs::remove_file(scratch);
        }
        copied
    }

    /// The signature lets a later `put` of the file send a delta.
    async fn fill_and_sign(&self, download: &Download<'_>, partial: &Partial) -> Result<Attr> {
        let (started, mut extents) = (Instant::now(), Vec::new());
        let note = |extent: &StoredExtent| {
            extents.push(Extent::from(extent));
            Ok(None)
        };
        let attr = download.fill(partial, note).await?;
        if attr.allocated <= SIGNED_BYTES * started.elapsed().as_secs().max(1)
            && let Ok(file) = partial.file.try_clone()
            && let Ok(signature) = proto::task::offload(move || Signature::of_file(&file)).await?
        {
            let layout = Layout::new(extents, &Locator::default());
            self.index.save(&download.tree.session, layout, signature).await;
        }
        Ok(attr)
    }

    /// `file` is open for `complete`, unless that is a symlink.
    fn install(&self, step: &Step, complete: &Path, file: Option<&File>, attr: &Attr) -> Result<Copied> {
        if self.job.attributes(step).mtime.is_some() {
            rustix::fs::utimensat(CWD, complete, &only_mtime(attr.mtime), AtFlags::SYMLINK_NOFOLLOW)
                .map_err(io::Error::from)?;
        }
        // This is the copy's state once it has its name.
        let written = complete.symlink_metadata()?;
        self.copies.add(step.input(), &CopyState::from(&written));
        if self.options.no_clobber {
            match rustix::fs::renameat_with(CWD, complete, CWD, &step.path, RenameFlags::NOREPLACE) {
                Err(Errno::EXIST) => return ensure_spelled(&step.path).map(|()| Copied::Skipped),
                // NFS lacks the flag, so the check below has to do.
                Err(Errno::INVAL) => {}
                renamed => return Ok(renamed.map(|()| Copied::Bytes(attr.size)).map_err(io::Error::from)?),
            }
        }
        // A long download must not replace an edit that was made meanwhile, nor a new file another spelling of its name.
        let is_careful = self.options.update || self.options.keep_newer || self.options.no_clobber;
        if (is_careful || step.replaced().is_none())
            && let Some(outdated) = self.check_target(step)?
        {
            return Ok(outdated);
        }
        fs::rename(complete, &step.path)?;
        if let Some((mirror, file)) = self.mirror.as_ref().zip(file) {
            self.note_equal(mirror.disks.witness_own(file, &written), attr);
        }
        Ok(Copied::Bytes(attr.size))
    }
}

/// Removes the expired parts of interrupted downloads from the directories that have sources.
pub(super) fn remove_leftovers(steps: &[Step]) {
    let files = steps.iter().filter(|step| step.source.is_some() && !step.has_dir_source() && step.dir().is_some());
    BTreeSet::from_iter(files.map(|step| dir_of(&step.path))).into_iter().for_each(remove_expired);
}

pub(super) fn unwritable(target: &Path) -> String {
    format!("cannot write {}", shown(target))
}

/// Removes a download that cannot resume.
struct Scratch(PathBuf);

impl Scratch {
    fn beside(target: &Path) -> Scratch {
        Scratch(target.with_file_name(format!("{TEMPORARY_PREFIX}{}", proto::SessionId::random())))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // After the rename, nothing is there.
        let _ = fs::remove_file(&self.0);
    }
}
