//! A file that is read by ranges.

use super::connection::Connection;
use super::reader::ensure_file;
use super::{Metadata, Result};
use kfs_engines::error::{self as engines};
use kfs_engines::remote::Entry;
use kfs_engines::transfer::attributes::remote_mode;
use kfs_engines::transfer::flow::{Flow, Rate};
use kfs_engines::transfer::ranges::PinnedFile;
use std::fmt;
use std::io::Write;
use std::ops::Range;
use std::sync::Arc;

/// The version that a file had when it was opened. Threads can read it concurrently.
///
/// After the file is changed, replaced or removed, a read returns the opened version or fails with
/// [`ErrorKind::Changed`](super::ErrorKind::Changed). It never returns bytes of another version.
pub struct File {
    pinned: PinnedFile,
    connection: Arc<Connection>,
}

impl File {
    pub fn metadata(&self) -> Metadata {
        Metadata::of(&self.pinned.entry().attr)
    }

    /// Downloads the bytes in `range`. The result is shorter if the file ends earlier.
    pub fn read_range(&self, range: Range<u64>) -> Result<Vec<u8>> {
        let mut content = Vec::new();
        self.read_range_into(range, &mut content).map(|()| content)
    }

    /// Like [`File::read_range`], but writes the bytes as they arrive, and holds at most 20 MiB of them.
    pub fn read_range_into(&self, range: Range<u64>, mut output: impl Write) -> Result<()> {
        // With a shared flow, stalled outputs would block all other reads.
        let flow = Flow::new(Rate::default());
        self.connection.run(&self.pinned.entry().path, async |_| {
            self.pinned.read(range, &flow, |content| Ok(output.write_all(content)?)).await
        })
    }

    /// The permissions that a copy without the ACL may have.
    pub(crate) fn copy_mode(&self) -> u32 {
        remote_mode(&self.pinned.entry().attr)
    }

    pub(super) fn new(connection: &Arc<Connection>, pinned: PinnedFile) -> File {
        File { pinned, connection: Arc::clone(connection) }
    }
}

impl fmt::Debug for File {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("File").field("path", &self.pinned.entry().path).finish_non_exhaustive()
    }
}

pub(super) async fn pin(entry: Entry, connection: &Connection) -> engines::Result<PinnedFile> {
    ensure_file(&entry)?;
    PinnedFile::open(entry, &connection.chunks).await
}
