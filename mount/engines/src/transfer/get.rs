//! `kfs get`: lists and creates the directories, then downloads all files.

use super::attributes::{inherit, remote_mode};
use super::delta::{Extent, Layout, Locator, Signature};
use super::download::{Download, Overwritten, only_mtime};
use super::exclude::Root;
use super::flow::Flow;
use super::partial::{Partial, remove_expired};
use super::run::{Run, Scope, Source};
use super::stream::{Stream, followed, write_entry};
use super::target::{Sources, is_inside};
use super::unfinished::Unfinished;
use super::{Effect, Options, ResumeKey, TargetMode, dir_of, is_large, mtime_of, with_path};
use crate::remote::{Entry, TEMPORARY_PREFIX, Tree, Visited, means_directory, umask, walk};
use crate::report::{Reporter, Work};
use anyhow::{Context, Result, bail, ensure};
use indicatif::ProgressBar;
use kfs_base::escape::shown;
use kfs_base::print::PrintError;
use proto::message::{Attr, FileKind, StoredExtent};
use rustix::fs::{AtFlags, CWD, RenameFlags};
use rustix::io::Errno;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use tokio::time::Instant;

/// The most attempts at a file that is overwritten during its download. Each keeps the chunks that are still current.
const MAX_ATTEMPTS: u32 = 3;
/// A download is signed if it has at most this size, or was slower than this per second. Signing reads the file again,
/// which would be noticeable only on a link that hardly needs deltas.
const SIGNED_BYTES: u64 = 64 << 20;

struct Get<'a> {
    run: &'a Run<'a>,
    options: Options<'a>,
    flow: Flow,
    /// By target. The last of several sources with one name wins.
    files: BTreeMap<PathBuf, Item>,
    dirs: Vec<Item>,
    /// Items whose targets `--delete` has to remove first.
    displaced: RefCell<Vec<Item>>,
}

struct Item {
    source: Box<Source>,
    target: PathBuf,
    /// Nothing was at the target before the command.
    is_new: bool,
}

/// What a download does with a local file that differs and is newer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfNewer {
    Postpone,
    Replace,
}

pub async fn get(
    remote: &Tree,
    sources: &[OsString],
    to: &Path,
    options: Options<'_>,
    reporter: &dyn Reporter,
) -> Result<()> {
    let mut run = Run::new(options, reporter);
    if let Some(stream) = Stream::at(to, libc::STDOUT_FILENO).filter(|_| options.target != TargetMode::Inside) {
        return Box::pin(get_into_stream(&run, remote, sources, to, stream)).await;
    }
    let opened = run.open(remote, sources).await?;
    let Some(first) = opened.first() else { return run.failures.finish() };
    let kind = Sources::of(sources.len(), first.entry.is_dir());
    let unfinished =
        Unfinished::of(&format!("get {} {}", remote.root.0, remote.is_past()), to, &sources[0], kind, options);
    let is_empty = async { Ok(fs::read_dir(to).is_ok_and(|mut entries| entries.next().is_none())) };
    if let Some(identity) = identity(to)
        && unfinished.resumes(&identity, is_empty, to.as_os_str(), reporter).await?
    {
        run.options = Options { update: true, target: TargetMode::Exact, ..options };
    }
    let mut inside = is_inside(to.as_os_str(), to.metadata().ok().map(|meta| meta.is_dir()), kind, run.options)?;
    let mut is_new = false;
    if options.dry_run && !inside {
        dir_of(to).join(".").metadata().with_context(|| unwritable(to))?;
    }
    if inside && !to.is_dir() {
        if !options.dry_run {
            fs::create_dir_all(to).with_context(|| uncreatable(to))?;
        }
        options.report(Effect::Create, to, true);
    } else if kind == Sources::Dir && to.symlink_metadata().is_err() && !options.dry_run {
        unfinished.begin(options, reporter);
        is_new =
            create_top(to, &first.entry.attr).inspect_err(|_| unfinished.end()).with_context(|| uncreatable(to))?;
        if is_new {
            unfinished.identify(&identity(to).unwrap_or_default(), reporter);
        } else {
            // Another job was first, so this one acts as if it had started later.
            unfinished.end();
            inside = options.target == TargetMode::Auto;
        }
    }
    run.check_targets(sources, kind, to, inside)?;
    // Only a symlink that the user names is followed: one from an earlier download could lead anywhere.
    let to = &if to.is_dir() || !options.recursive { followed(to) } else { to.to_owned() };
    let mut get = Get::new(&run);
    for mut source in opened {
        let target = source.path.file_name().filter(|_| inside).map_or_else(|| to.clone(), |name| to.join(name));
        if !options.recursive && !options.no_clobber && target.is_symlink() {
            let link = shown(&target);
            reporter.notice(format!("not following the symlink {link}; to write through it, name it as the target"));
        }
        source.scope = Scope::new(source.scope.top.clone(), source.entry.is_dir().then_some(target.as_path()), options);
        run.mirror.keep(|| target.clone());
        get.add_tree(Item { source: Box::new(source), target, is_new }).await?;
    }
    get.download_all().await?;
    run.complete(&sources[0]).await?;
    for item in get.displaced.take() {
        match options.dry_run {
            true => options.report(Effect::Replace, &item.target, item.source.entry.is_dir()),
            false => get.add_tree(item).await?,
        }
    }
    get.download_all().await?;
    run.delete_extras().await?;
    for Item { source, target, .. } in &get.dirs {
        run.failures.check(get.keep_mtime(target, &source.entry.attr).with_context(|| unwritable(target)))?;
    }
    run.failures.finish()?;
    if !options.dry_run {
        unfinished.end();
    }
    Ok(())
}

/// Downloads one file, into a directory if that is named. `name` is no pattern.
pub async fn get_one(remote: &Tree, name: &OsStr, file: &Path, reporter: &dyn Reporter) -> Result<()> {
    ensure!(remote.open(name).await?.attr.kind == FileKind::File, "{} is not a file", shown(name));
    // Here, `-` is a name.
    let file = if file == Path::new(super::STANDARD) { Path::new("./-") } else { file };
    get(remote, &[name.to_owned()], file, Options::default(), reporter).await
}

/// Downloads a file that the caller has opened to exactly `target`.
pub async fn get_entry(entry: Entry, target: &Path) -> Result<()> {
    let run = Run::new(Options::default(), &crate::report::Silent);
    let item = Item {
        source: Box::new(Source::named(entry, Root::remote(target, false, 1))),
        target: target.into(),
        is_new: false,
    };
    Get::new(&run).update(&item, IfNewer::Replace, &ProgressBar::hidden()).await.map(drop)
}

/// Writes the files one after another.
async fn get_into_stream(run: &Run<'_>, remote: &Tree, sources: &[OsString], to: &Path, stream: Stream) -> Result<()> {
    let options = run.options;
    if stream == Stream::Special {
        // An earlier download may have created the link.
        ensure!(
            !(options.recursive && to.is_symlink()),
            "{} links to a device or fifo; omit -r to write to it",
            shown(to)
        );
        if options.no_clobber {
            options.skip(0, &ProgressBar::hidden());
            return Ok(());
        }
    }
    if options.dry_run {
        run.open(remote, sources).await?.iter().for_each(|_| options.report(Effect::Replace, to, false));
        return run.failures.finish();
    }
    // The reader of a fifo must see its end even if a source is missing.
    let path = to.to_owned();
    let output =
        tokio::task::spawn_blocking(move || stream.open(&path, true)).await?.with_context(|| unwritable(to))?;
    for source in run.open(remote, sources).await? {
        match run.failures.check(write_entry(&source.entry, options.bwlimit, &output).await) {
            // Only the reader of standard output may stop early without an error.
            Err(error) if stream != Stream::Descriptor(libc::STDOUT_FILENO) => match error.downcast()? {
                PrintError::Closed => bail!("{}: its reader has closed it", unwritable(to)),
                PrintError::Failed(error) => return Err(error).context(unwritable(to)),
            },
            // Nothing is reported, because the report could end up in the stream.
            written => written?
                .iter()
                .for_each(|()| Options { on_change: None, ..options }.count(to, true, source.entry.attr.size)),
        }
    }
    if output.metadata()?.file_type().is_block_device() {
        output.sync_all().with_context(|| unwritable(to))?;
    }
    run.failures.finish()
}

impl<'a> Get<'a> {
    fn new(run: &'a Run<'a>) -> Get<'a> {
        let (files, dirs, displaced) = Default::default();
        Get { run, options: run.options, flow: Flow::new(run.options.bwlimit), files, dirs, displaced }
    }

    async fn add_tree(&mut self, top: Item) -> Result<()> {
        let Get { run, files, dirs, displaced, .. } = self;
        let (run, displaced, listing) = (*run, &*displaced, Work::Entries("listing"));
        let progress = if top.source.entry.is_dir() { run.reporter.progress(listing) } else { listing.counter() };
        let visit = |item: Item| async move {
            anyhow::Ok(run.failures.check(prepare(run, item, displaced).await)?.unwrap_or(Visited::leaf(None)))
        };
        let add = |item: Item| {
            if item.source.entry.is_dir() {
                dirs.push(item);
            } else {
                files.get(&item.target).iter().for_each(|earlier| run.clash(&earlier.source.path, &item.source.path));
                files.insert(item.target.clone(), item);
            }
            Ok(())
        };
        walk(vec![top], &progress, visit, add).await
    }

    async fn download_all(&mut self) -> Result<()> {
        let files = std::mem::take(&mut self.files);
        let newer = self.download_each(files.values().collect(), IfNewer::Postpone).await?;
        if !newer.is_empty() && self.run.may_replace_newer(newer.iter().map(|file| &*file.target).collect()).await {
            self.download_each(newer, IfNewer::Replace).await?;
        }
        if !self.options.dry_run {
            BTreeSet::from_iter(files.keys().map(|target| dir_of(target))).into_iter().for_each(remove_expired);
        }
        Ok(())
    }

    /// Returns the postponed files.
    async fn download_each<'f>(&self, files: Vec<&'f Item>, if_newer: IfNewer) -> Result<Vec<&'f Item>> {
        let attrs = files.iter().map(|file| &file.source.entry.attr).filter(|attr| attr.kind == FileKind::File);
        let bytes = attrs.fold(0, |sum, attr| attr.size.saturating_add(sum));
        let bar = self.run.reporter.progress(Work::Transfer { files: files.len(), bytes });
        let download = async |file: &'f Item| {
            let mut attempts = 1;
            let result = loop {
                match self.update(file, if_newer, &bar).await {
                    Err(error) if error.is::<Overwritten>() && attempts < MAX_ATTEMPTS => attempts += 1,
                    Err(error) if error.is::<io::Error>() => return Err(error.context(unwritable(&file.target))),
                    result => break result.map_err(|error| with_path(&file.source.entry.path, error)),
                }
            };
            file.source.unless_vanished(result).await
        };
        Ok(self.run.each(files, download).await?.into_iter().flatten().collect())
    }

    /// Brings one target up to date. Returns the file if it is postponed.
    async fn update<'f>(&self, file: &'f Item, if_newer: IfNewer, bar: &ProgressBar) -> Result<Option<&'f Item>> {
        let Item { source, target, is_new } = file;
        let Entry { tree, path, attr } = &source.entry;
        let options = self.options;
        // A dry run has left any symlink that a directory above this file would replace.
        let found = fs::symlink_metadata(target).ok().filter(|_| !(*is_new && options.dry_run));
        let existing = found.as_ref().filter(|meta| !meta.is_symlink());
        ensure!(
            existing.is_none_or(|meta| meta.is_file()),
            "{} is not a file; refusing to overwrite it",
            shown(target)
        );
        let is_newer = found.as_ref().is_some_and(|meta| mtime_of(meta) > attr.mtime);
        if is_newer && options.keep_newer {
            options.skip(attr.size, bar);
            return Ok(None);
        }
        let link = if attr.kind == FileKind::Symlink { Some(tree.readlink(attr.ino).await?) } else { None };
        let link = link.as_deref().map(OsStr::from_bytes);
        let allowance = &self.flow.admit(attr.size).await;
        let download = Download { tree, path, ino: attr.ino, allowance, progress: bar };
        let is_equal = match &link {
            _ if !options.update || found.is_none() || if_newer == IfNewer::Replace => false,
            Some(link) => fs::read_link(target).is_ok_and(|old| old.as_os_str() == *link),
            None => match existing.and_then(|_| fs::File::open(target).ok()) {
                Some(local) => download.equals(attr, &local).await?,
                None => false,
            },
        };
        let mode = existing.filter(|_| link.is_none()).and_then(|old| carried_mode(options, source, old));
        // A mirror also rolls back its own untouched copies.
        let is_edited = is_newer && existing.is_some_and(|meta| !(options.delete && is_untouched_copy(meta)));
        if is_equal {
            options.skip(attr.size, bar);
            if options.preserve {
                self.keep_mtime(target, attr)?;
            }
        } else if options.dry_run {
            options.count(target, found.is_some(), attr.size);
        } else if options.update && is_edited && if_newer == IfNewer::Postpone {
            return Ok(Some(file));
        } else if let Some(link) = link {
            let scratch = Scratch::beside(target);
            std::os::unix::fs::symlink(link, &scratch.0)?;
            self.install(&scratch.0, target, attr)?;
        } else {
            // The new content inherits the old file's mode, and each content must stay as private as it was.
            set_mode(self.run, target, mode.zip(existing).map(|(mode, old)| mode & old.mode()));
            self.download(&download, target, attr, existing.is_some()).await?;
        }
        set_mode(self.run, target, mode);
        Ok(None)
    }

    async fn download(&self, download: &Download<'_>, target: &Path, attr: &Attr, replaces: bool) -> Result<()> {
        let scratch = Scratch::beside(target);
        let key = is_large(attr.size).then(|| ResumeKey::of(&[target.file_name().unwrap_or_default().as_bytes()]));
        let (filled, partial) = match key.and_then(|key| Partial::resume(dir_of(target), key).ok()) {
            Some(partial) => {
                let filled = Box::pin(self.fill_and_sign(download, &partial)).await;
                (filled, partial)
            }
            None => {
                let mode = if replaces { 0o600 } else { remote_mode(attr) };
                let (read, partial) = download.create(&scratch.0, mode).await?;
                (Ok(read), partial)
            }
        };
        let is_resumable = partial.path != scratch.0;
        let result = filled.and_then(|read| {
            if fs::symlink_metadata(target).is_ok_and(|meta| meta.is_file()) {
                inherit(target, &partial.file)?;
            } else if is_resumable {
                // An empty file shows what the umask or the directory's default ACL leaves of the mode.
                inherit(&Partial::create(&scratch.0, remote_mode(attr))?.path, &partial.file)?;
            }
            self.install(&partial.path, target, &read)
        });
        // Keep nothing for resuming after a success, or after a local error, which may mean a full disk.
        if is_resumable && result.as_ref().err().is_none_or(|error| error.is::<io::Error>()) {
            partial.remove();
        }
        result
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
            self.options.index().save(&download.tree.session, layout, signature).await;
        }
        Ok(attr)
    }

    fn install(&self, complete: &Path, target: &Path, attr: &Attr) -> Result<()> {
        self.keep_mtime(complete, attr)?;
        let has_replaced = target.symlink_metadata().is_ok();
        let count = |()| self.options.count(target, has_replaced, attr.size);
        if self.options.no_clobber {
            match rustix::fs::renameat_with(CWD, complete, CWD, target, RenameFlags::NOREPLACE) {
                Err(Errno::EXIST) => return Ok(()),
                // NFS lacks the flag, so the check before the download has to do.
                Err(Errno::INVAL) => {}
                renamed => return Ok(renamed.map(count).map_err(io::Error::from)?),
            }
        }
        Ok(fs::rename(complete, target).map(count)?)
    }

    fn keep_mtime(&self, path: &Path, attr: &Attr) -> io::Result<()> {
        if self.options.keeps_mtimes() && !self.options.dry_run {
            rustix::fs::utimensat(CWD, path, &only_mtime(attr.mtime), AtFlags::SYMLINK_NOFOLLOW)?;
        }
        Ok(())
    }
}

/// A copy has its source's earlier time, whereas an edit is no older than the file itself.
fn is_untouched_copy(meta: &fs::Metadata) -> bool {
    matches!((meta.modified(), meta.created()), (Ok(modified), Ok(created)) if modified < created)
}

/// Creates and lists a directory. The output is the item, unless it is skipped.
async fn prepare(run: &Run<'_>, item: Item, displaced: &RefCell<Vec<Item>>) -> Result<Visited<Item, Item>> {
    let (Item { source, target, .. }, options, is_dir) = (&item, run.options, item.source.entry.is_dir());
    let existing = if item.is_new { None } else { fs::symlink_metadata(target).ok() };
    let has_dir = existing.as_ref().is_some_and(fs::Metadata::is_dir);
    if options.no_clobber && existing.is_some() && !(is_dir && has_dir) {
        options.skip(0, &ProgressBar::hidden());
        return Ok(Visited::leaf(None));
    }
    if is_dir != has_dir && existing.as_ref().is_some_and(|meta| !meta.is_symlink()) {
        let problem = if is_dir { "directory" } else { "file" };
        ensure!(run.displace(source, target).await?, "{} is not a {problem}; refusing to overwrite it", shown(target));
        displaced.borrow_mut().push(item);
        return Ok(Visited::leaf(None));
    }
    if !is_dir {
        return Ok(Visited::leaf(Some(item)));
    }
    if let Some(old) = existing.filter(|_| has_dir) {
        // Before the directory gets new files, which its old mode may expose.
        set_mode(run, target, carried_mode(options, source, &old));
    } else {
        if !options.dry_run {
            create_dir(target, &source.entry.attr)?;
        }
        options.report(Effect::Create, target, true);
    }
    let child = |(name, source): (proto::Name, Source)| Item {
        source: Box::new(source),
        target: target.join(OsStr::from_bytes(name.as_bytes())),
        is_new: !has_dir,
    };
    let children = run.children(source, target).await?.into_iter().map(child).collect();
    if has_dir {
        run.mirror.add_dir(&source.scope, &source.path, target, None);
    }
    Ok(Visited { output: Some(item), children })
}

/// The new mode of the existing target `old`, if a mirror changes it. The umask limits only the bits that it adds.
fn carried_mode(options: Options<'_>, source: &Source, old: &fs::Metadata) -> Option<u32> {
    let mode = remote_mode(&source.entry.attr) | if old.is_dir() { 0o700 } else { 0 };
    let carry = |mode| options.carried_mode(old.mode(), mode, source.is_top_dir());
    // Reading the umask takes time, so unchanged files avoid it.
    carry(mode).and_then(|_| carry(mode & (old.mode() | !umask())))
}

/// Some filesystems have no modes, so a failure is only a warning.
fn set_mode(run: &Run<'_>, target: &Path, mode: Option<u32>) {
    if let Some(mode) = mode
        && let Err(error) = fs::set_permissions(target, fs::Permissions::from_mode(mode))
    {
        run.reporter.notice(format!("warning: cannot give {} the mode {mode:o}: {error}", shown(target)));
    }
}

/// The creation time tells a new directory from a deleted one with the same inode number.
fn identity(dir: &Path) -> Option<String> {
    let meta = dir.metadata().ok().filter(fs::Metadata::is_dir)?;
    let created = meta.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    Some(format!("{} {}", meta.ino(), created.unwrap_or_default().as_nanos()))
}

/// Creates the directory that a single source becomes. False if another process has just created it.
fn create_top(target: &Path, attr: &Attr) -> io::Result<bool> {
    if means_directory(target.as_os_str()) {
        fs::create_dir_all(dir_of(target))?;
    }
    create_new(target, attr)
}

fn create_dir(target: &Path, attr: &Attr) -> Result<()> {
    if fs::symlink_metadata(target).is_ok_and(|meta| meta.is_symlink()) {
        fs::remove_file(target).with_context(|| format!("cannot replace {}", shown(target)))?;
    }
    create_new(target, attr).map(drop).with_context(|| uncreatable(target))
}

/// False if the directory exists. Its owner must be able to fill it.
fn create_new(target: &Path, attr: &Attr) -> io::Result<bool> {
    match fs::DirBuilder::new().mode(remote_mode(attr) | 0o700).create(target) {
        Err(_) if fs::symlink_metadata(target).is_ok_and(|meta| meta.is_dir()) => Ok(false),
        created => created.map(|()| true),
    }
}

fn uncreatable(target: &Path) -> String {
    format!("cannot create {}", shown(target))
}

fn unwritable(target: &Path) -> String {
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
