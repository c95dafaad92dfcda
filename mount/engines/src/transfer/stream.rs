//! Sources and targets that are read or written in order, and never replaced: descriptors, fifos and devices.

use super::download::Download;
use super::flow::{Flow, Rate};
use super::{STANDARD, dir_of, with_path};
use crate::error::{Error, Kind, Result, ensure};
use crate::remote::{Entry, MAX_LINKS};
use indicatif::ProgressBar;
use kfs_base::escape::shown;
use kfs_base::print::PrintError;
use proto::message::{FileKind, StoredExtent};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::fd::{BorrowedFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// The descriptors that were open at the start. Later ones would pass for a source or a target: Rust's runtime opens
/// `/dev/null` in place of a closed standard stream, and librdkafka's pipes lack FD_CLOEXEC.
static INHERITED: OnceLock<Vec<RawFd>> = OnceLock::new();

#[used]
#[unsafe(link_section = ".init_array")]
static BEFORE_RUNTIME: extern "C" fn() = {
    extern "C" fn record() {
        INHERITED.get_or_init(open_descriptors);
    }
    record
};

fn open_descriptors() -> Vec<RawFd> {
    let entries = fs::read_dir("/proc/self/fd").into_iter().flatten();
    let listed = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    // The standard streams work without /proc.
    let mut descriptors = Vec::from_iter(listed.chain(0..=libc::STDERR_FILENO));
    // This also drops the listing's own descriptor.
    // SAFETY: this command takes no pointer, and fails for a closed descriptor.
    descriptors.retain(|fd| unsafe { libc::fcntl(*fd, libc::F_GETFD) } == 0);
    descriptors
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stream {
    /// A descriptor that this process has inherited. Opening its path would lose its position, and fails for a socket.
    Descriptor(RawFd),
    /// Another process's descriptor, such as a container's log.
    Foreign,
    /// A fifo or a device.
    Special,
}

impl Stream {
    /// `None` if `path` leads to a file, a directory or nothing. `-` means the descriptor `standard`.
    pub fn at(path: &Path, standard: RawFd) -> Option<Stream> {
        if path.as_os_str() == STANDARD {
            return Some(Stream::Descriptor(standard));
        }
        let descriptor = |link: PathBuf| {
            let fd = link.file_name()?.to_str()?.parse().ok()?;
            let dir =
                dir_of(&link).canonicalize().ok().filter(|dir| dir.starts_with("/proc") && dir.ends_with("fd"))?;
            let is_own = fs::canonicalize("/proc/self").is_ok_and(|own| dir.starts_with(own));
            Some(if is_own { Stream::Descriptor(fd) } else { Stream::Foreign })
        };
        match path.metadata() {
            Ok(meta) if meta.is_dir() => None,
            meta => {
                links(path).find_map(descriptor).or(meta.is_ok_and(|meta| !meta.is_file()).then_some(Stream::Special))
            }
        }
    }

    /// Blocks until a fifo has its other end.
    pub fn open(self, path: &Path, writes: bool) -> io::Result<File> {
        let Stream::Descriptor(fd) = self else {
            let appends = writes && self == Stream::Foreign;
            return File::options().read(!writes).write(writes).append(appends).custom_flags(libc::O_NOCTTY).open(path);
        };
        if !INHERITED.get().is_some_and(|inherited| inherited.contains(&fd)) {
            return Err(Errno::BADF.into());
        }
        // SAFETY: the descriptor is open, and nothing closes an inherited one.
        Ok(unsafe { BorrowedFd::borrow_raw(fd) }.try_clone_to_owned()?.into())
    }
}

pub fn is_standard_input(path: &OsStr) -> bool {
    Stream::at(path.as_ref(), libc::STDIN_FILENO) == Some(Stream::Descriptor(libc::STDIN_FILENO))
}

/// The path at the end of a chain of symlinks, which need not exist.
pub(super) fn followed(path: &Path) -> PathBuf {
    links(path).last().unwrap_or_default()
}

fn links(path: &Path) -> impl Iterator<Item = PathBuf> {
    std::iter::successors(Some(path.to_owned()), |link| Some(dir_of(link).join(fs::read_link(link).ok()?)))
        .take(MAX_LINKS)
}

pub async fn write_entry(file: &Entry, bwlimit: Rate, output: impl Write) -> Result<()> {
    write_range(file, 0..u64::MAX, bwlimit, output).await
}

/// Writes the bytes that the file has in `range`, and downloads only their chunks.
///
/// If a save has replaced the file before its first byte was read, it writes the new version.
pub async fn write_range(file: &Entry, range: Range<u64>, bwlimit: Rate, mut output: impl Write) -> Result<()> {
    let mut has_begun = false;
    let result = write_version(file, range.clone(), bwlimit, &mut output, &mut has_begun).await;
    let is_gone = |error: &Error| error.kind() == Kind::NotFound;
    if !has_begun
        && result.as_ref().is_err_and(is_gone)
        && let Some(successor) = file.successor().await?
    {
        return Box::pin(write_version(&successor, range, bwlimit, output, &mut has_begun)).await;
    }
    result
}

async fn write_version(
    file: &Entry,
    range: Range<u64>,
    bwlimit: Rate,
    mut output: impl Write,
    has_begun: &mut bool,
) -> Result<()> {
    let (Entry { tree, path, attr }, mut written) = (file, range.start);
    ensure!(attr.kind == FileKind::File, "{} is not a file", shown(path));
    // Gaps are holes.
    let mut fill = |offset: u64, content: &[u8]| {
        *has_begun = true;
        let [from, to] = [offset, offset + content.len() as u64].map(|at| at.clamp(range.start, range.end));
        io::copy(&mut io::repeat(0).take(from.saturating_sub(written)), &mut output)?;
        written = to;
        if from < to {
            output.write_all(&content[(from - offset) as usize..(to - offset) as usize])?;
        }
        Ok::<(), PrintError>(())
    };
    let (flow, progress) = (Flow::new(bwlimit), &ProgressBar::hidden());
    let download = Download { tree, path, ino: attr.ino, allowance: &flow.admit(attr.size).await, progress };
    let data = |extent: &StoredExtent, content: &[u8]| Ok(fill(extent.offset, content)?);
    let read = download.read(range.clone(), |_| Ok(false), data, |_| Ok(()));
    let attr = read.await.map_err(|error| with_path(path, error))?;
    fill(attr.size, &[])?;
    output.flush().map_err(PrintError::from)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsRawFd;

    #[test]
    fn a_descriptor_is_recognised_behind_links_but_must_be_inherited() {
        let dir = tempfile::tempdir().unwrap();
        let [file, link] = ["1", "link"].map(|name| dir.path().join(name));
        let own = File::create(&file).unwrap();
        std::os::unix::fs::symlink(format!("/dev/fd/{}", own.as_raw_fd()), &link).unwrap();
        assert_eq!([file.as_path(), dir.path()].map(|path| Stream::at(path, 1)), [None, None]);
        let stream = Stream::at(&link, 1).unwrap();
        assert_eq!(stream, Stream::Descriptor(own.as_raw_fd()));
        assert!(stream.open(&link, true).is_err());
        rustix::io::fcntl_setfd(&own, rustix::io::FdFlags::empty()).unwrap();
        assert!(stream.open(&link, true).is_err());
        assert!(Stream::Descriptor(libc::STDERR_FILENO).open(&link, true).is_ok());
    }
}
