//! What programs do with a file's content.

use super::{ME, PATIENCE, Work, refusal};
use crate::sim::history::{Found, Wrote, as_operation};
use crate::sim::plan::{Content, Place, Range};
use mount::client::Patience;
use mount::error::FsError;
use mount::fs::{COPIED_HERE_BYTES, CreateHow, Stat};
use proto::message::{FallocateHow, FileKind, Refusal};
use std::time::Duration;
use tokio::time::Instant;

/// A session lasts at least this long after its last request was applied.
const SESSION_LASTS: Duration = Duration::from_secs(60);

/// No step makes a larger one, in bytes.
const LARGEST_FILE: u32 = 8 << 20;

/// What was written where, one after the other.
type Pieces = Vec<(u64, Vec<u8>)>;

impl Work {
    pub async fn read(&self, ino: u64) -> Option<Vec<u8>> {
        let is_own = self.is_own(ino);
        let reading = async {
            let p = &Patience::within(PATIENCE);
            let opened = self.fs.open(ino, false, p).await?;
            let content = self.read_all(opened.handle).await;
            self.fs.release(opened.handle)?;
            content
        };
        self.operation(format!("read {ino}"), reading, |result| match result {
            // What is written here meanwhile is shown here at once.
            Ok(content) if !is_own && !self.is_own(ino) => Found::Content { ino, content: content.clone() },
            _ => Found::Nothing,
        })
        .await
    }

    async fn read_all(&self, handle: u64) -> Result<Vec<u8>, FsError> {
        // In one piece: between two, another mount's write may come.
        let read = self.fs.read(handle, 0, LARGEST_FILE, &Patience::within(PATIENCE)).await?;
        Ok(read.to_vec())
    }

    pub(super) async fn write(&self, text: String, at: &Place, contents: &[Content], append: bool, synced: bool) {
        let Some(found) = self.lookup(at).await.filter(|found| found.kind == FileKind::File) else { return };
        let (fill, sets_mode) = (contents.first().map_or(1, |content| content.fill), format!("{text}: chmod"));
        self.writing(text, found.ino, append, async |handle| {
            self.hold(fill).await;
            let mut pieces = Vec::new();
            for content in contents {
                let mut bytes = content.bytes();
                bytes.truncate(self.write_all((found.ino, handle), u64::from(content.offset), &bytes).await?);
                pieces.push((u64::from(content.offset), bytes));
            }
            if self.pace.holds_ms.is_some() && fill.is_multiple_of(3) {
                self.chmod(sets_mode, found.ino, fill % 0o1000).await;
            }
            if synced {
                let begun = self.history.moment();
                self.fs.fsync(handle, &Patience::within(PATIENCE)).await?;
                self.history.synced(self.client, begun);
            }
            Ok(Some(pieces))
        })
        .await;
    }

    /// Lets time pass with files open, in runs that do, if this number of a step is even.
    async fn hold(&self, number: u32) {
        if let Some(ms) = self.pace.holds_ms.filter(|_| number.is_multiple_of(2)) {
            tokio::time::sleep(Duration::from_millis(ms.into())).await;
            self.history.held(ms);
        }
    }

    /// Opens a file, has it written to, and closes it. `write` says what it has written, if it knows.
    async fn writing(
        &self,
        text: String,
        ino: u64,
        append: bool,
        write: impl AsyncFnOnce(u64) -> Result<Option<Pieces>, FsError>,
    ) {
        let own = self.owned(ino);
        let writing = async {
            let p = &Patience::within(PATIENCE);
            let opened = self.fs.open(ino, append, p).await?;
            let written = async {
                let pieces = write(opened.handle).await?;
                self.fs.flush(opened.handle, p).await?;
                Ok(pieces)
            };
            let written = written.await;
            self.fs.release(opened.handle)?;
            written
        };
        let written = self
            .operation(text, writing, |result| match result {
                // With another writer beside it, what is written is not its own alone.
                Ok(Some(pieces)) if own.now == 1 && self.own(ino) == own => {
                    let pieces = pieces.iter().filter(|(_, bytes)| !bytes.is_empty()).cloned().collect();
                    Found::Written { ino, wrote: Wrote { pieces, appended: append } }
                }
                Err(error) if i32::from(error.errno()) == libc::EDQUOT => {
                    // What had been granted may have gone with the log.
                    if self.history.lock().log_lost.is_none() {
                        self.history.violated(format!("the quota is told of after the write: {error}"));
                    }
                    Found::Nothing
                }
                _ => Found::Nothing,
            })
            .await;
        // What has not been answered for stays this mount's own for good.
        if written.is_some() {
            self.disowned(ino);
        }
    }

    /// As programs write: until all is written, or there is no room. Says how much was.
    async fn write_all(&self, (ino, handle): (u64, u64), offset: u64, bytes: &[u8]) -> Result<usize, FsError> {
        let p = &Patience::within(PATIENCE);
        let mut written = 0;
        while written < bytes.len() {
            let call = self.fs.write(handle, offset + written as u64, &bytes[written..], p);
            match self.kernel.alone(ino, call).await {
                Ok(more) => written += more as usize,
                Err(error) if has_no_room(&error) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(written)
    }

    pub(super) async fn fallocate(&self, text: String, at: &Place, range: Range, how: FallocateHow) {
        let Some(found) = self.lookup(at).await.filter(|found| found.kind == FileKind::File) else { return };
        let changing = async {
            let p = &Patience::within(PATIENCE);
            let opened = self.fs.open(found.ino, false, p).await?;
            let (offset, len) = (u64::from(range.offset), u64::from(range.len));
            let call = self.fs.fallocate(opened.handle, offset, len, how, p);
            let changed = self.alone(found.ino, call).await;
            self.fs.release(opened.handle)?;
            changed
        };
        self.change(text, changing).await;
    }

    pub(super) async fn clone_range(
        &self,
        text: String,
        (from, range): (&Place, Range),
        (to, to_offset): (&Place, u32),
    ) {
        let (from, to) = (self.lookup(from).await, self.lookup(to).await);
        let file = |found: Option<Stat>| found.filter(|found| found.kind == FileKind::File);
        let (Some(from), Some(to)) = (file(from), file(to)) else { return };
        if from.ino != to.ino && u64::from(range.len) <= COPIED_HERE_BYTES {
            return self.copy(text, (from.ino, range), (to.ino, to_offset)).await;
        }
        let changing = async {
            let p = &Patience::within(PATIENCE);
            let source = self.fs.open(from.ino, false, p).await?.handle;
            let target = self.fs.open(to.ino, false, p).await;
            let copied = match &target {
                Ok(target) => {
                    self.hold(to_offset).await;
                    let (source, target) = ((source, range.offset.into()), (target.handle, to_offset.into()));
                    self.alone(to.ino, self.fs.copy_range(source, target, range.len.into(), p)).await
                }
                Err(error) => Err(error.clone()),
            };
            for handle in [Some(source), target.ok().map(|target| target.handle)].into_iter().flatten() {
                self.fs.release(handle)?;
            }
            copied
        };
        self.change(text, changing).await;
    }

    /// What is as short as this is not cloned: the mount reads and writes it.
    async fn copy(&self, text: String, (from, range): (u64, Range), (to, to_offset): (u64, u32)) {
        let p = &Patience::within(PATIENCE);
        let Ok(source) = self.fs.open(from, false, p).await else { return };
        let part = async || self.fs.read(source.handle, range.offset.into(), range.len, p).await;
        self.writing(text, to, false, async |target| {
            let before = part().await?;
            let target = (target, u64::from(to_offset));
            let copying = self.fs.copy_range((source.handle, range.offset.into()), target, range.len.into(), p);
            match self.kernel.alone(to, copying).await {
                Ok(len) => {
                    let is_same = part().await? == before && len <= before.len() as u64;
                    Ok(is_same.then(|| vec![(u64::from(to_offset), before[..len as usize].to_vec())]))
                }
                Err(error) if has_no_room(&error) => Ok(None),
                Err(error) => Err(error),
            }
        })
        .await;
        // Nothing was written through it.
        let _ = self.fs.release(source.handle);
    }

    /// A temporary file that loses its name while it is open.
    pub(super) async fn unlinked(&self, text: String, at: &Place, content: &Content) {
        let p = &Patience::within(PATIENCE);
        let how = CreateHow::default();
        // Nobody else knows the name, or it could be written by others.
        let private = format!("t{}-{}", self.client, content.fill).into_bytes();
        let begun = Instant::now();
        let operation = self.history.invoked(self.client, format!("{text}: create"));
        let created = as_operation(operation, self.fs.create(ME, self.dir(at), &private, 0o600, how, p)).await;
        let found = match &created {
            Ok(_) => Found::Changed(Ok(())),
            Err(error) => refusal(error).map_or(Found::Nothing, |refusal| Found::Changed(Err(refusal))),
        };
        self.history.returned(operation, found);
        let Ok((stat, opened)) = created else { return };
        self.owned(stat.ino);
        self.kernel.refer_to(stat.ino);
        self.change(format!("{text}: unlink"), self.fs.unlink(self.dir(at), &private, p)).await;
        self.stat(stat.ino).await;
        let expected = {
            let mut expected = vec![0; content.offset as usize];
            expected.extend_from_slice(&content.bytes());
            // The first half is written over.
            for byte in expected.iter_mut().skip(content.offset as usize).take(content.len as usize / 2) {
                *byte ^= 0x55;
            }
            expected
        };
        let using = async {
            let (from, half) = (content.offset as usize, content.len as usize / 2);
            for bytes in [&content.bytes(), &expected[from..from + half]] {
                if self.write_all((stat.ino, opened.handle), from as u64, bytes).await? < bytes.len() {
                    return Err(FsError::QuotaExceeded);
                }
            }
            let before = self.read_all(opened.handle).await?;
            self.fs.flush(opened.handle, p).await?;
            Ok::<_, FsError>((before, self.read_all(opened.handle).await?))
        };
        let operation = self.history.invoked(self.client, format!("{text}: use"));
        let used = as_operation(operation, using).await;
        self.history.returned(operation, Found::Nothing);
        match used {
            Ok((before, after))
                if (before != expected || after != expected) && !self.history.has_lost_write(stat.ino) =>
            {
                self.history.violated(format!("{text}: inode {} is not read as it was written", stat.ino));
            }
            // An epoch ends every session.
            Err(error)
                if error.is(Refusal::Stale)
                    && begun.elapsed() < SESSION_LASTS
                    && self.history.lock().log_lost.is_none() =>
            {
                self.history.violated(format!("{text}: inode {} has gone although it is open", stat.ino));
            }
            _ => {}
        }
        // Its failure would be the handle's, which was open.
        let _ = self.fs.release(opened.handle);
    }
}

/// A quota is used up, or the server's disk.
fn has_no_room(error: &FsError) -> bool {
    matches!(error, FsError::QuotaExceeded) || error.is(Refusal::NoSpace)
}
