//! `kfs get`: lists and creates the directories, then downloads all files.

use super::attributes::{inherit, remote_mode};
use super::delta::{Extent, Layout, Locator, Signature};
use super::download::{Download, Overwritten, only_mtime};
use super::flow::{Flow, Rate};
use super::partial::{Partial, remove_expired};
use super::unfinished::Unfinished;
use super::{Options, ResumeKey, dir_of, is_large, own_files, same_target};
use crate::remote::place::{may_link_to_share, unfollowed_warning};
use crate::remote::{Entry, TEMPORARY_PREFIX, Tree, Visited, is_temporary, means_directory, pipeline, walk};
use crate::report::{Reporter, Work};
use anyhow::{Context, Result, bail, ensure};
use futures_util::TryStreamExt;
use indicatif::ProgressBar;
use kfs_sys::text::{printable, shown};
use proto::message::{Attr, FileKind, StoredExtent};
use proto::print::PrintError;
use rustix::fs::{AtFlags, CWD, RenameFlags};
use rustix::io::Errno;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use tokio::time::Instant;

/// The most attempts at a file that is overwritten during its download. Each keeps the chunks that are still current.
const MAX_ATTEMPTS: u32 = 3;
/// A download is signed if it has at most this size, or was slower than this per second. Signing reads the file again,
/// which would be noticeable only on a link that hardly needs deltas.
const SIGNED_BYTES: u64 = 64 << 20;

struct Get<'a> {
    options: Options<'a>,
    reporter: &'a dyn Reporter,
    flow: Flow,
    /// By target, so that the last of several sources with one name wins.
    files: BTreeMap<PathBuf, Box<Entry>>,
    dirs: Vec<Item>,
    /// The first directory that could not be created. The rest of its tree is still downloaded.
    failure: OnceCell<anyhow::Error>,
}

/// A local target and its source.
type Item = (PathBuf, Box<Entry>);

pub async fn get(
    remote: &Tree,
    sources: &[OsString],
    to: &Path,
    options: Options<'_>,
    reporter: &dyn Reporter,
) -> Result<()> {
    let unfinished = match sources {
        [source] if options.recursive => {
            Unfinished::of(&format!("get {} {}", remote.root.0, remote.is_past()), to, source)
        }
        _ => Unfinished::default(),
    };
    let is_empty = async { Ok(fs::read_dir(to).is_ok_and(|mut entries| entries.next().is_none())) };
    let resumes = match identity(to) {
        Some(identity) => unfinished.resumes(&identity, is_empty, to.as_os_str(), reporter).await?,
        None => false,
    };
    let options = Options { update: options.update || resumes, ..options };
    let is_exact = resumes || options.no_target_directory;
    ensure!(
        to.is_dir() || means_directory(to.as_os_str()) || sources.len() == 1,
        "{}: no such directory; to create it for several files, end it with /",
        shown(to)
    );
    let mut get = Get::new(options, reporter);
    let listed = async {
        let mut into_dir = to.is_dir() && !is_exact;
        let mut opened = Vec::new();
        let result = remote.open_all(sources).map_ok(|entry| opened.push(entry)).try_collect::<()>().await;
        for entry in opened {
            let (source, is_dir) = (&entry.path, entry.attr.kind == FileKind::Dir);
            if options.excludes_source(source.as_ref(), is_dir, sources.len(), reporter) {
                continue;
            }
            if is_dir && sources.len() == 1 {
                if options.recursive && to.symlink_metadata().is_err() {
                    unfinished.begin(options, reporter);
                    create_dir(to, &entry.attr).inspect_err(|_| unfinished.end())?;
                    unfinished.identify(&identity(to).unwrap_or_default(), reporter);
                }
            } else if !into_dir && !is_exact && means_directory(to.as_os_str()) {
                fs::create_dir_all(to).with_context(|| format!("cannot create {}", shown(to)))?;
                into_dir = true;
            }
            let name = Path::new(source).file_name().filter(|_| into_dir);
            let target = name.map_or_else(|| to.to_owned(), |name| to.join(name));
            // Only symlinks that the user names are followed: one from an earlier download could lead anywhere.
            let is_followed = name.is_none() && (to.is_dir() || !options.recursive);
            let target = if is_followed { followed(&target) } else { target };
            if !options.recursive && !options.no_clobber && target.is_symlink() && !is_followed {
                reporter.notice(format!(
                    "not following the symlink {}; to write through it, name it as the target",
                    shown(&target)
                ));
            }
            get.add_tree(target, entry).await?;
        }
        anyhow::Ok(result?)
    };
    // The sources before a bad one are still downloaded.
    let listed = listed.await.and(get.failure.take().map_or(Ok(()), Err));
    listed.and(get.finish().await).inspect(|()| unfinished.end())
}

/// Downloads one file, into a directory if that is named.
pub async fn get_one(remote: &Tree, name: &OsStr, file: &Path, reporter: &dyn Reporter) -> Result<()> {
    let entry = open_file(remote, name).await?;
    let name = Path::new(name).file_name().filter(|_| file.is_dir());
    let mut get = Get::new(Options::default(), reporter);
    get.files.insert(name.map_or_else(|| file.to_owned(), |name| file.join(name)), Box::new(entry));
    get.finish().await
}

/// The target of a symlink, which `cp` would write too.
pub fn followed(file: &Path) -> PathBuf {
    file.canonicalize().unwrap_or_else(|_| file.to_owned())
}

async fn open_file(tree: &Tree, source: &OsStr) -> Result<Entry> {
    let entry = tree.open(source).await?;
    ensure!(entry.attr.kind == FileKind::File, "{} is not a file", shown(source));
    Ok(entry)
}

/// Creates and lists a directory. The output is the item, unless it is skipped.
async fn prepare((target, entry): Item, options: Options<'_>) -> Result<Visited<Item, Item>> {
    let existing = || fs::symlink_metadata(&target).ok();
    let is_dir = entry.attr.kind == FileKind::Dir;
    match entry.attr.kind {
        FileKind::Dir if !options.recursive => bail!("{} is a directory; -r downloads directories", shown(&entry.path)),
        FileKind::Symlink if !options.recursive => bail!(
            "{} is a symlink to {}; download its target, or the link itself with -r",
            shown(&entry.path),
            printable(&entry.tree.readlink(entry.attr.ino).await?)
        ),
        _ if options.no_clobber && existing().is_some_and(|meta| !(is_dir && meta.is_dir())) => {
            options.skip(0, &ProgressBar::hidden());
            return Ok(Visited::leaf(None));
        }
        FileKind::Dir => {}
        _ => return Ok(Visited::leaf(Some((target, entry)))),
    }
    create_dir(&target, &entry.attr)?;
    let mut children = Vec::new();
    for (name, child) in entry.children().await? {
        if child.attr.kind == FileKind::Dir || !is_temporary(name.as_bytes()) {
            children.push((target.join(OsStr::from_bytes(name.as_bytes())), Box::new(child)));
        }
    }
    Ok(Visited { output: Some((target, entry)), children })
}

impl<'a> Get<'a> {
    fn new(options: Options<'a>, reporter: &'a dyn Reporter) -> Get<'a> {
        Get {
            options,
            reporter,
            flow: Flow::new(options.bwlimit),
            files: BTreeMap::new(),
            dirs: Vec::new(),
            failure: OnceCell::new(),
        }
    }

    async fn add_tree(&mut self, target: PathBuf, top: Entry) -> Result<()> {
        let (options, reporter) = (self.options, self.reporter);
        let is_dir = top.attr.kind == FileKind::Dir;
        let excluded = &if is_dir { options.exclusions(&target) } else { Default::default() };
        let (root, failure, source) = (&target, &self.failure, &PathBuf::from(&top.path));
        let visit = |item: Item| async move {
            if item.0 != *root && options.excludes(source, item.1.path.as_ref(), item.1.attr.kind == FileKind::Dir) {
                return Ok(Visited::leaf(None));
            }
            if item.0.strip_prefix(root).is_ok_and(|path| excluded.has_path(path)) {
                reporter.notice(own_files::notice(Path::new(&item.1.path)));
                return Ok(Visited::leaf(None));
            }
            match prepare(item, options).await {
                Err(error) if error.is::<io::Error>() => {
                    failure.set(error).unwrap_or_else(|further| reporter.notice(format!("{further:#}")));
                    Ok(Visited::leaf(None))
                }
                visited => visited,
            }
        };
        let add = |(target, entry): Item| {
            match entry.attr.kind {
                FileKind::Dir => self.dirs.push((target, entry)),
                FileKind::File | FileKind::Symlink => {
                    if let Some(earlier) = self.files.get(&target).filter(|earlier| earlier.path != entry.path) {
                        ensure!(
                            !options.refuses_clashes,
                            "{} and {} have the same target; download them separately",
                            shown(&earlier.path),
                            shown(&entry.path)
                        );
                        reporter.notice(same_target(&earlier.path, &entry.path));
                    }
                    self.files.insert(target, entry);
                }
                _ => reporter.notice(format!("skipped {}: not a file, directory or symlink", shown(&entry.path))),
            }
            Ok(())
        };
        let listing = Work::Entries("listing");
        let progress = if is_dir { reporter.progress(listing) } else { listing.counter() };
        walk(vec![(target.clone(), Box::new(top))], &progress, visit, add).await
    }

    async fn finish(self) -> Result<()> {
        let sizes = self.files.values().filter(|file| file.attr.kind == FileKind::File).map(|file| file.attr.size);
        let bar = self
            .reporter
            .progress(Work::Transfer { files: self.files.len(), bytes: sizes.fold(0, u64::saturating_add) });
        let unwritable = |target: &Path| format!("cannot write {}", shown(target));
        let download = async |target: &Path, file: &Entry| {
            let mut attempts = 1;
            loop {
                match self.download(target, file, &bar).await {
                    Err(error) if error.is::<Overwritten>() && attempts < MAX_ATTEMPTS => attempts += 1,
                    Err(error) if error.is::<io::Error>() => return Err(error.context(unwritable(target))),
                    result => return result,
                }
            }
        };
        let downloaded = pipeline(self.files.iter().map(|(target, file)| download(target, file))).await;
        BTreeSet::from_iter(self.files.keys().map(|target| dir_of(target))).into_iter().for_each(remove_expired);
        downloaded?;
        self.dirs
            .iter()
            .try_for_each(|(target, dir)| self.keep_mtime(target, &dir.attr).with_context(|| unwritable(target)))
    }

    async fn download(&self, target: &Path, Entry { tree, path, attr }: &Entry, bar: &ProgressBar) -> Result<()> {
        let existing = fs::symlink_metadata(target).ok().filter(|meta| !meta.is_symlink());
        ensure!(
            existing.as_ref().is_none_or(|meta| meta.is_file()),
            "{} is not a file; refusing to overwrite it",
            shown(target)
        );
        let scratch = Scratch(target.with_file_name(format!("{TEMPORARY_PREFIX}{}", proto::SessionId::random())));
        if attr.kind == FileKind::Symlink {
            let link = tree.readlink(attr.ino).await?;
            if tree.is_past()
                && may_link_to_share(attr)
                && let Some(warning) = unfollowed_warning(&link)
            {
                self.reporter.notice(warning);
            }
            if self.options.update && fs::read_link(target).is_ok_and(|old| *old.as_os_str().as_bytes() == *link) {
                self.options.skip(0, bar);
                return Ok(self.keep_mtime(target, attr)?);
            }
            std::os::unix::fs::symlink(OsStr::from_bytes(&link), &scratch.0)?;
            return self.install(&scratch.0, target, attr);
        }
        let allowance = &self.flow.admit(attr.size).await;
        let key = is_large(attr.size).then(|| ResumeKey::of(&[target.file_name().unwrap_or_default().as_bytes()]));
        let download = Download { tree, path, ino: attr.ino, allowance, progress: bar };
        if self.options.update
            && existing.is_some()
            && let Ok(local) = fs::File::open(target)
            && download.equals(attr, &local).await?
        {
            self.options.skip(attr.size, bar);
            return Ok(self.keep_mtime(target, attr)?);
        }
        let (filled, partial) = match key.and_then(|key| Partial::resume(dir_of(target), key).ok()) {
            Some(partial) => {
                let filled = Box::pin(self.fill_and_sign(&download, &partial)).await;
                (filled, partial)
            }
            None => {
                let mode = if existing.is_some() { 0o600 } else { remote_mode(attr) };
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
        if self.options.no_clobber {
            match rustix::fs::renameat_with(CWD, complete, CWD, target, RenameFlags::NOREPLACE) {
                Err(Errno::EXIST) => return Ok(()),
                // NFS lacks the flag, so the check before the download has to do.
                Err(Errno::INVAL) => {}
                renamed => return Ok(renamed.map(|()| self.options.count(attr.size)).map_err(io::Error::from)?),
            }
        }
        Ok(fs::rename(complete, target).map(|()| self.options.count(attr.size))?)
    }

    fn keep_mtime(&self, path: &Path, attr: &Attr) -> io::Result<()> {
        if self.options.preserve {
            rustix::fs::utimensat(CWD, path, &only_mtime(attr.mtime), AtFlags::SYMLINK_NOFOLLOW)?;
        }
        Ok(())
    }
}

pub async fn write_content(tree: &Tree, source: &OsStr, bwlimit: Rate, output: impl Write) -> Result<()> {
    write_entry(&open_file(tree, source).await?, bwlimit, output).await
}

pub async fn write_entry(file: &Entry, bwlimit: Rate, mut output: impl Write) -> Result<()> {
    let (Entry { tree, path, attr }, mut written) = (file, 0);
    // Gaps are holes.
    let mut fill = |upto: u64, content: &[u8]| {
        io::copy(&mut io::repeat(0).take(upto.saturating_sub(written)), &mut output)?;
        written = upto + content.len() as u64;
        output.write_all(content)?;
        Ok::<(), PrintError>(())
    };
    let (flow, progress) = (Flow::new(bwlimit), &ProgressBar::hidden());
    let download = Download { tree, path, ino: attr.ino, allowance: &flow.admit(attr.size).await, progress };
    let attr = download.read(|_| Ok(false), |extent, content| Ok(fill(extent.offset, content)?), |_| Ok(())).await?;
    fill(attr.size, &[])?;
    output.flush().map_err(PrintError::from)?;
    Ok(())
}

/// The creation time tells a new directory from a deleted one with the same inode number.
fn identity(dir: &Path) -> Option<String> {
    let meta = dir.metadata().ok().filter(fs::Metadata::is_dir)?;
    let created = meta.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    Some(format!("{} {}", meta.ino(), created.unwrap_or_default().as_nanos()))
}

/// The owner must be able to fill the directory.
fn create_dir(target: &Path, attr: &Attr) -> Result<()> {
    if fs::symlink_metadata(target).is_ok_and(|meta| meta.is_symlink()) {
        fs::remove_file(target).with_context(|| format!("cannot replace {}", shown(target)))?;
    }
    if !target.is_dir() {
        let created = fs::DirBuilder::new().mode(remote_mode(attr) | 0o700).create(target);
        created.with_context(|| format!("cannot create {}", shown(target)))?;
    }
    Ok(())
}

/// Removes a download that cannot resume.
struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        // After the rename, nothing is there.
        let _ = fs::remove_file(&self.0);
    }
}
