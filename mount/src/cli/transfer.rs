//! `kfs put` and `kfs get`: content in pieces of one chunk, several under way,
//! with a progress bar where a person watches.

use super::content::read_chunk;
use super::list::printable;
use super::remote::{Remote, RemoteError, means_directory, no_directory, umask};
use super::tree::Tree;
use crate::connect::Access;
use anyhow::Context;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use proto::chunk::CHUNK_BYTES;
use proto::message::{Attr, FileKind};
use proto::print::PrintError;
use std::ffi::{OsStr, OsString};
use std::fs::OpenOptions;
use std::io::{IsTerminal, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The name of standard input and output.
const STANDARD: &str = "-";

/// What `put` and `get` take.
#[derive(clap::Args)]
pub(super) struct TransferArgs {
    #[command(flatten)]
    pub access: Access,
    /// Copy directories and their contents.
    #[arg(short, long)]
    recursive: bool,
    /// Hide the progress bar.
    #[arg(short, long)]
    quiet: bool,
    /// Sources, then the target file or directory. `-` is standard input or output; use `./-` for a file of that name.
    #[arg(required = true, num_args = 2..)]
    pub paths: Vec<OsString>,
}

pub(super) async fn put(remote: &Remote, args: &TransferArgs) -> anyhow::Result<()> {
    let (to, files) = args.paths.split_last().context("there is nothing to upload")?;
    let into_dir = match remote.resolve(to).await {
        Ok(attr) => attr.kind == FileKind::Dir,
        Err(RemoteError::NotFound { .. }) => false,
        // It may be one.
        Err(error) => return Err(error.into()),
    };
    let shown = printable(to.as_bytes());
    anyhow::ensure!(
        into_dir || files.len() == 1,
        "{shown}: no such directory; uploading several files needs a target directory"
    );
    for file in files {
        if file == STANDARD {
            anyhow::ensure!(!into_dir && !means_directory(to), "{shown}: specify a target file name");
            remote.write_file(to, standard_input()?, 0o666 & !umask(), |_| ()).await?;
            continue;
        }
        let file = Path::new(file);
        // `.` and the like have no name: what is in them goes there.
        let target = local_name(file).ok().filter(|_| into_dir).map_or_else(|| to.clone(), |name| join(to, name));
        let mut left = vec![(file.to_owned(), target)];
        while let Some((file, target)) = left.pop() {
            // As `cp`: a symlink counts as what it leads to, unless whole trees are copied.
            let meta = if args.recursive { std::fs::symlink_metadata(&file) } else { std::fs::metadata(&file) };
            let meta = meta.with_context(|| format!("cannot read {}", file.display()))?;
            if meta.is_dir() {
                anyhow::ensure!(args.recursive, "{} is a directory; -r uploads directories", file.display());
                remote.mkdir(&target, true, meta.permissions().mode() & 0o777).await?;
                for entry in std::fs::read_dir(&file).with_context(|| format!("cannot list {}", file.display()))? {
                    let entry = entry?;
                    left.push((entry.path(), join(&target, &entry.file_name())));
                }
            } else if means_directory(&target) {
                return Err(no_directory(&target).into());
            } else if meta.is_symlink() {
                let link = std::fs::read_link(&file)?;
                if let Err(error) = remote.symlink(link.as_os_str(), &target).await {
                    // An earlier copy may have left it there.
                    remote.remove(&target, false).await.map_err(|_| error)?;
                    remote.symlink(link.as_os_str(), &target).await?;
                }
            } else if meta.is_file() {
                put_one(remote, &file, &target, args.quiet).await?;
            } else {
                anyhow::ensure!(args.recursive, "{} is not a file", file.display());
                proto::errln!("kfs: skipped {}: not a file, directory or symlink", file.display());
            }
        }
    }
    Ok(())
}

pub(super) async fn get(remote: &Tree, args: &TransferArgs) -> anyhow::Result<()> {
    let (to, names) = args.paths.split_last().context("there is nothing to download")?;
    if to == STANDARD {
        for name in names {
            print_one(remote, name).await?;
        }
        return Ok(());
    }
    let to = Path::new(to);
    let into_dir = to.is_dir();
    anyhow::ensure!(
        into_dir || names.len() == 1,
        "{}: no such directory; downloading several files needs a target directory",
        to.display()
    );
    for name in names {
        let target = local_name(Path::new(name)).ok().filter(|_| into_dir);
        let target = target.map_or_else(|| to.to_owned(), |name| to.join(name));
        // What somebody names leads where it leads. Below that the tree says what stands where, and a symlink that it has brought
        // before must not say by its name what else is written.
        let target = if std::fs::metadata(&target).is_ok() && !args.recursive { followed(&target) } else { target };
        let mut left: Vec<(OsString, PathBuf)> = vec![(name.clone(), target)];
        while let Some((name, target)) = left.pop() {
            let attr = remote.resolve(&name).await?;
            match attr.kind {
                FileKind::Dir => {
                    anyhow::ensure!(
                        args.recursive,
                        "{} is a directory; -r downloads directories",
                        printable(name.as_bytes())
                    );
                    if target != to && std::fs::symlink_metadata(&target).is_ok_and(|there| there.is_symlink()) {
                        std::fs::remove_file(&target)
                            .with_context(|| format!("cannot replace {}", target.display()))?;
                    }
                    if !target.is_dir() {
                        // Its owner fills it, whatever it was open to.
                        let mode = (attr.mode & 0o777) | 0o700;
                        let made = std::fs::DirBuilder::new().mode(mode).create(&target);
                        made.with_context(|| format!("cannot create {}", target.display()))?;
                    }
                    remote
                        .each_entry(attr.ino, |entry| {
                            let child = OsStr::from_bytes(entry.name.as_bytes());
                            left.push((join(&name, child), target.join(child)));
                            anyhow::Ok(())
                        })
                        .await?;
                }
                FileKind::File => download(remote, &name, &attr, &target, args.quiet).await?,
                FileKind::Symlink => {
                    let link = remote.readlink(attr.ino).await?;
                    anyhow::ensure!(
                        args.recursive,
                        "{} is a symlink to {}; download its target, or the link itself with -r",
                        printable(name.as_bytes()),
                        printable(&link)
                    );
                    gives_way(&target)?;
                    let partial = partial_name(&target);
                    std::os::unix::fs::symlink(OsStr::from_bytes(&link), &partial)
                        .with_context(|| format!("cannot create the symlink {}", target.display()))?;
                    let _gone_at_the_end = Partial(&partial);
                    std::fs::rename(&partial, &target).with_context(|| format!("cannot write {}", target.display()))?;
                }
                _ => proto::errln!("kfs: skipped {}: not a file, directory or symlink", printable(name.as_bytes())),
            }
        }
    }
    Ok(())
}

/// Standard input in chunks, read by a thread of its own: nobody may write there for long, and an interrupt is to be heard.
fn standard_input() -> anyhow::Result<impl AsyncFnMut() -> std::io::Result<Vec<u8>>> {
    let (read, mut chunks) = tokio::sync::mpsc::channel(1);
    let reading = move || {
        let mut input = std::io::stdin().lock();
        loop {
            let chunk = read_chunk(&mut input);
            let is_last = chunk.as_ref().map_or(true, |chunk| chunk.len() < CHUNK_BYTES);
            if read.blocking_send(chunk).is_err() || is_last {
                return;
            }
        }
    };
    std::thread::Builder::new().name("kfs-input".to_owned()).spawn(reading)?;
    Ok(async move || chunks.recv().await.unwrap_or_else(|| Ok(Vec::new())))
}

/// Writes a file's content to standard output.
async fn print_one(remote: &Tree, name: &OsStr) -> anyhow::Result<()> {
    let attr = remote.resolve(name).await?;
    anyhow::ensure!(attr.kind == FileKind::File, "{} is not a file", printable(name.as_bytes()));
    let (mut output, mut written) = (std::io::stdout().lock(), 0);
    // What is not given is a hole.
    let mut fill = |upto: u64, content: &[u8]| {
        std::io::copy(&mut std::io::repeat(0).take(upto.saturating_sub(written)), &mut output)?;
        written = upto + content.len() as u64;
        output.write_all(content)?;
        Ok::<(), PrintError>(())
    };
    remote.read_file(name, &attr, |offset, content| Ok(fill(offset, content)?)).await?;
    fill(attr.size, &[])?;
    output.flush().map_err(PrintError::from)?;
    Ok(())
}

/// Uploads one file over whatever file has the name now.
pub(super) async fn put_one(remote: &Remote, file: &Path, name: &OsStr, quiet: bool) -> anyhow::Result<()> {
    // Else opening a fifo would wait for its writer.
    let local = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(file);
    let local = local.with_context(|| format!("cannot read {}", file.display()))?;
    let meta = local.metadata()?;
    anyhow::ensure!(meta.is_file(), "{} is not a file", file.display());
    let bar = progress(meta.len(), printable(name.as_bytes()), quiet);
    let local = async || read_chunk(&mut &local);
    remote.write_file(name, local, meta.permissions().mode() & 0o777, |bytes| bar.inc(bytes)).await?;
    bar.finish_and_clear();
    Ok(())
}

/// What a symlink leads to that somebody names: that is written, not the link, as by `cp`.
pub(super) fn followed(file: &Path) -> PathBuf {
    file.canonicalize().unwrap_or_else(|_| file.to_owned())
}

/// Downloads one file, into a directory if that is named.
pub(super) async fn get_one(remote: &Remote, name: &OsStr, file: &Path, quiet: bool) -> anyhow::Result<()> {
    let attr = remote.resolve(name).await?;
    anyhow::ensure!(attr.kind == FileKind::File, "{} is not a file", printable(name.as_bytes()));
    let target = if file.is_dir() { file.join(local_name(Path::new(name))?) } else { file.to_owned() };
    download(remote, name, &attr, &target, quiet).await
}

/// Fails if something is there that neither a file nor a symlink may take the place of: a directory, a device, a pipe.
fn gives_way(target: &Path) -> anyhow::Result<()> {
    let is_other = std::fs::symlink_metadata(target).is_ok_and(|there| !there.is_file() && !there.is_symlink());
    anyhow::ensure!(!is_other, "{} is not a file; refusing to overwrite it", target.display());
    Ok(())
}

/// A name beside the wanted one that no other download has. It has a length of its own: the wanted one may be as long as names
/// can be.
fn partial_name(target: &Path) -> PathBuf {
    target.with_file_name(format!(".{}.kfs-part", proto::SessionId::random()))
}

/// Downloads under a temporary name first, so that a download that stops half-way leaves what was there before.
async fn download(remote: &Tree, name: &OsStr, attr: &Attr, target: &Path, quiet: bool) -> anyhow::Result<()> {
    gives_way(target)?;
    let partial = partial_name(target);
    // Of what is there already the mode; else the file's own, as far as the caller's umask lets it.
    let before = std::fs::symlink_metadata(target).ok().filter(|there| there.is_file());
    let before = before.map(|there| there.permissions());
    let mode = before.as_ref().map_or(attr.mode, |before| before.mode() & attr.mode) & 0o777;
    let new = OpenOptions::new().write(true).create_new(true).mode(mode).open(&partial);
    let local = new.with_context(|| format!("cannot write {}", partial.display()))?;
    let _gone_at_the_end = Partial(&partial);
    let bar = progress(attr.size, printable(name.as_bytes()), quiet);
    let done = remote
        .read_file(name, attr, |offset, content| {
            bar.set_position(offset + content.len() as u64);
            local.write_all_at(content, offset).with_context(|| format!("cannot write {}", partial.display()))
        })
        .await
        .and_then(|()| local.set_len(attr.size).with_context(|| format!("cannot write {}", partial.display())))
        .and_then(|()| {
            before.map_or(Ok(()), |before| local.set_permissions(before))?;
            std::fs::rename(&partial, target).with_context(|| format!("cannot write {}", target.display()))
        });
    bar.finish_and_clear();
    done
}

/// A download that has not got its name: of no use when it fails or is broken off.
struct Partial<'a>(&'a Path);

impl Drop for Partial<'_> {
    fn drop(&mut self) {
        // Once it has its name, nothing is there.
        let _ = std::fs::remove_file(self.0);
    }
}

fn progress(bytes: u64, name: String, quiet: bool) -> ProgressBar {
    if quiet || !std::io::stderr().is_terminal() {
        return ProgressBar::with_draw_target(Some(bytes), ProgressDrawTarget::hidden());
    }
    let style = ProgressStyle::with_template(
        "{msg} {wide_bar} {binary_bytes}/{binary_total_bytes} {binary_bytes_per_sec} {eta}",
    )
    .expect("the template is a constant and well-formed");
    ProgressBar::new(bytes).with_style(style).with_message(name)
}

fn local_name(path: &Path) -> anyhow::Result<&OsStr> {
    path.file_name().with_context(|| format!("{} is not a valid file name", path.display()))
}

pub(super) fn join(dir: &OsStr, name: &OsStr) -> OsString {
    let mut path = dir.to_owned();
    if !dir.as_bytes().ends_with(b"/") {
        path.push("/");
    }
    path.push(name);
    path
}
