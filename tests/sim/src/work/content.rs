//! Steps that read and write file content.

use super::{CALLER, OP_TIMEOUT, Work, failed, not_changed};
use crate::history::{Call, Found, as_operation};
use crate::plan::{Content, Place, Range};
use crate::rng::Rng;
use crate::template::layout;
use kfs_client::WaitLimit;
use kfs_fs::error::FsError;
use kfs_fs::{COPIED_HERE_BYTES, CreateHow, Stat};
use proto::message::{FallocateHow, FileKind, Refusal};
use std::time::Duration;
use tokio::time::Instant;

/// A session lasts at least this long after its last request was applied.
const SESSION_LASTS: Duration = Duration::from_secs(60);

/// No step makes a larger file. It is read in one piece: between two, another mount's write may come.
const WHOLE: Range = Range { offset: 0, len: 8 << 20 };

/// An open file.
#[derive(Clone, Copy)]
struct Open {
    ino: u64,
    handle: u64,
    appends: bool,
}

impl Work {
    pub async fn read(&self, ino: u64) -> Option<Vec<u8>> {
        self.read_part(ino, WHOLE).await
    }

    pub(super) async fn read_part(&self, ino: u64, range: Range) -> Option<Vec<u8>> {
        self.read_or_gone(ino, range).await.0
    }

    /// Reads a range, and also returns whether the read failed with ESTALE.
    async fn read_or_gone(&self, ino: u64, range: Range) -> (Option<Vec<u8>>, bool) {
        let early = Box::pin(self.open_early(ino)).await;
        let reading = async {
            let handle = match early {
                Some(handle) => handle,
                None => self.fs.files().open(ino, false, &WaitLimit::within(OP_TIMEOUT)).await?.handle,
            };
            let content = self.read_from(handle, range).await;
            self.fs.files().release(handle)?;
            content
        };
        let mut is_gone = false;
        let read = self.operation(format!("read {ino}"), reading, |result| match result {
            Ok(content) => Found::Content { ino, range, content: content.clone() },
            Err(error) => {
                is_gone = error.is(Refusal::Stale);
                failed(ino, error)
            }
        });
        (read.await, is_gone)
    }

    /// With `reads_back`, opens half of the files some time before reading, so that data cached at the open may be
    /// gone.
    async fn open_early(&self, ino: u64) -> Option<u64> {
        let mut rng = Rng::new(self.history.now_us(), "open early");
        if !self.pace.reads_back || rng.chance(500) {
            return None;
        }
        let handle = self.fs.files().open(ino, false, &WaitLimit::within(OP_TIMEOUT)).await.ok()?.handle;
        let ms = rng.range(1, 200) as u32;
        tokio::time::sleep(Duration::from_millis(ms.into())).await;
        self.history.exclude_sleep(ms);
        Some(handle)
    }

    async fn read_from(&self, handle: u64, range: Range) -> Result<Vec<u8>, FsError> {
        let read = self.fs.files().read(handle, range.offset.into(), range.len, &WaitLimit::within(OP_TIMEOUT)).await?;
        Ok(read.to_vec())
    }

    pub(super) async fn write(&self, text: String, at: &Place, contents: &[Content], append: bool, synced: bool) {
        let Some(found) = self.lookup(at).await.filter(|found| found.kind == FileKind::File) else { return };
        let (fill, sets_mode) = (contents.first().map_or(1, |content| content.fill), format!("{text}: chmod"));
        self.writing(text, found.ino, append, async |open| {
            self.hold(fill).await;
            let mut calls = Vec::new();
            for content in contents {
                calls.extend(self.write_all(open, u64::from(content.offset), &content.bytes()).await?);
                if self.pace.reads_back {
                    self.read_back(found.ino, content).await;
                }
            }
            if self.pace.holds_ms.is_some() && fill.is_multiple_of(3) {
                self.chmod(sets_mode, found.ino, fill % 0o1000).await;
            }
            if synced {
                let begun = self.history.moment();
                self.fs.files().fsync(open.handle, &WaitLimit::within(OP_TIMEOUT)).await?;
                let partition = layout().partition_of(self.fs.client().namespace());
                self.history.synced(self.client, (partition, found.ino), begun, calls);
            }
            Ok(true)
        })
        .await;
    }

    /// Reads the file, or the range around a write, before, while or after the write is sent.
    async fn read_back(&self, ino: u64, content: &Content) {
        let mut rng = Rng::new(content.fill.into(), "read back");
        let ms = *rng.pick(&[0, 0, 60, 80, 110, 300]);
        tokio::time::sleep(Duration::from_millis(ms.into())).await;
        self.history.exclude_sleep(ms);
        let around = Range { offset: content.offset + rng.below(content.len.into()) as u32 / 2, len: content.len };
        if rng.chance(300) {
            Box::pin(self.stat(ino)).await;
        }
        Box::pin(self.read_part(ino, if rng.chance(700) { WHOLE } else { around })).await;
    }

    /// Sleeps with the files open, if the plan has `holds_ms` and `number` is even.
    async fn hold(&self, number: u32) {
        if let Some(ms) = self.pace.holds_ms.filter(|_| number.is_multiple_of(2)) {
            tokio::time::sleep(Duration::from_millis(ms.into())).await;
            self.history.exclude_sleep(ms);
        }
    }

    /// Opens a file, runs `write` and closes the file. `write` returns whether all bytes that it wrote are known.
    async fn writing(
        &self,
        text: String,
        ino: u64,
        appends: bool,
        write: impl AsyncFnOnce(Open) -> Result<bool, FsError>,
    ) {
        self.add_writer(ino);
        let writing = async {
            let p = &WaitLimit::within(OP_TIMEOUT);
            let handle = self.fs.files().open(ino, appends, p).await?.handle;
            let written = async {
                let is_known = write(Open { ino, handle, appends }).await?;
                self.fs.files().flush(handle, p).await?;
                Ok(is_known)
            };
            let written = written.await;
            self.fs.files().release(handle)?;
            written
        };
        self.operation(text, writing, |result| match result {
            Ok(is_known) => self
                .remove_writer(ino, *is_known)
                .map_or(Found::Nothing, |write_span| Found::Written { spell: write_span }),
            // The writes may be unacknowledged, so the writer stays registered for good.
            Err(error) => {
                // The reservation may have been lost with the log.
                if error.errno() == libc::EDQUOT && self.history.lock().log_lost.is_none() {
                    self.history.violated(format!("the quota is told of after the write: {error}"));
                }
                failed(ino, error)
            }
        })
        .await;
    }

    /// Repeats short writes until all bytes are written or space runs out.
    async fn write_all(&self, open: Open, offset: u64, bytes: &[u8]) -> Result<Vec<Call>, FsError> {
        let p = &WaitLimit::within(OP_TIMEOUT);
        let (mut calls, mut written) = (Vec::new(), 0);
        while written < bytes.len() {
            let (begun, offset, rest) = (self.history.moment(), offset + written as u64, &bytes[written..]);
            let more = match self
                .kernel
                .with_inode_lock(open.ino, self.fs.files().write(open.handle, offset, rest, p))
                .await
            {
                Ok(more) => more as usize,
                Err(error) if is_out_of_space(&error) => break,
                Err(error) => return Err(error),
            };
            let (returned, offset) = (self.history.moment(), (!open.appends).then_some(offset));
            calls.push(self.wrote(open.ino, Call { begun, returned, offset, bytes: rest[..more].into() }));
            written += more;
        }
        Ok(calls)
    }

    /// Records a write in its file's current write span.
    fn wrote(&self, ino: u64, call: Call) -> Call {
        let (write_span, mut history) = (self.writers(ino).write_span, self.history.lock());
        let calls = &mut history.write_spans[write_span].calls;
        calls.insert(calls.partition_point(|before| before.returned < call.returned), call.clone());
        call
    }

    pub(super) async fn fallocate(&self, text: String, at: &Place, range: Range, how: FallocateHow) {
        let Some(found) = self.lookup(at).await.filter(|found| found.kind == FileKind::File) else { return };
        let changing = async {
            let p = &WaitLimit::within(OP_TIMEOUT);
            let opened = self.fs.files().open(found.ino, false, p).await?;
            let (offset, len) = (u64::from(range.offset), u64::from(range.len));
            let call = self.fs.files().fallocate(opened.handle, offset, len, how, p);
            let changed = self.with_inode_lock(found.ino, call).await;
            self.fs.files().release(opened.handle)?;
            changed
        };
        let done = |_: &()| match how {
            FallocateHow::Extend => Found::Extended { ino: found.ino, end: u64::from(range.offset + range.len) },
            _ => Found::Changed(Ok(())),
        };
        self.change_as(text, Vec::new(), changing, done).await;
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
            let p = &WaitLimit::within(OP_TIMEOUT);
            let source = self.fs.files().open(from.ino, false, p).await?.handle;
            let target = self.fs.files().open(to.ino, false, p).await;
            let copied = match &target {
                Ok(target) => {
                    self.hold(to_offset).await;
                    let (source, target) = ((source, range.offset.into()), (target.handle, to_offset.into()));
                    self.with_inode_lock(to.ino, self.fs.files().copy_range(source, target, range.len.into(), p)).await
                }
                Err(error) => Err(error.clone()),
            };
            for handle in [Some(source), target.ok().map(|target| target.handle)].into_iter().flatten() {
                self.fs.files().release(handle)?;
            }
            copied
        };
        self.change(text, changing).await;
    }

    /// Copies a short range, which the mount reads and writes instead of cloning.
    async fn copy(&self, text: String, (from, range): (u64, Range), (to, to_offset): (u64, u32)) {
        let p = &WaitLimit::within(OP_TIMEOUT);
        let Ok(source) = self.fs.files().open(from, false, p).await else { return };
        let part = async || self.fs.files().read(source.handle, range.offset.into(), range.len, p).await;
        let copy = async |target: Open| {
            let before = part().await?;
            let (begun, target) = (self.history.moment(), (target.handle, u64::from(to_offset)));
            let copying = self.fs.files().copy_range((source.handle, range.offset.into()), target, range.len.into(), p);
            match self.kernel.with_inode_lock(to, copying).await {
                Ok(len) => {
                    let (returned, offset) = (self.history.moment(), Some(target.1));
                    let is_known = part().await? == before && len <= before.len() as u64;
                    if is_known && len > 0 {
                        self.wrote(to, Call { begun, returned, offset, bytes: before[..len as usize].into() });
                    }
                    Ok(is_known)
                }
                Err(error) if is_out_of_space(&error) => Ok(false),
                Err(error) => Err(error),
            }
        };
        self.writing(text, to, false, async |target| match copy(target).await {
            // ESTALE may refer to the source rather than the target. A checked read of the source decides that.
            Err(error) if error.is(Refusal::Stale) && Box::pin(self.read_or_gone(from, range)).await.1 => Ok(false),
            copied => copied,
        })
        .await;
        // The source was only read, so a failed release loses nothing.
        let _ = self.fs.files().release(source.handle);
    }

    /// Writes and reads a temporary file that is unlinked while open.
    pub(super) async fn unlinked(&self, text: String, at: &Place, content: &Content) {
        let p = &WaitLimit::within(OP_TIMEOUT);
        let how = CreateHow::default();
        // A unique name keeps other workers from writing to the file.
        let private = format!("t{}-{}", self.client, content.fill).into_bytes();
        let begun = Instant::now();
        let operation = self.history.invoked(self.client, format!("{text}: create"));
        let creating = self.kernel.changing(self.fs.files().create(CALLER, self.dir(at), &private, 0o600, how, p));
        let created = as_operation(operation, creating).await;
        self.history.returned(operation, created.as_ref().map_or_else(not_changed, |_| Found::Changed(Ok(()))));
        let Ok((stat, opened)) = created else { return };
        self.add_writer(stat.ino);
        self.kernel.refer_to(stat.ino);
        self.change_names(format!("{text}: unlink"), Vec::new(), self.fs.names().unlink(self.dir(at), &private, p))
            .await;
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
                let open = Open { ino: stat.ino, handle: opened.handle, appends: false };
                let calls = self.write_all(open, from as u64, bytes).await?;
                if calls.iter().map(|call| call.bytes.len()).sum::<usize>() < bytes.len() {
                    return Err(FsError::QuotaExceeded);
                }
            }
            let before = self.read_from(opened.handle, WHOLE).await?;
            self.fs.files().flush(opened.handle, p).await?;
            Ok::<_, FsError>((before, self.read_from(opened.handle, WHOLE).await?))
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
        // Release fails only for a handle that is not open.
        let _ = self.fs.files().release(opened.handle);
    }
}

/// Whether the error reports an exhausted quota or a full server disk.
fn is_out_of_space(error: &FsError) -> bool {
    matches!(error, FsError::QuotaExceeded) || error.is(Refusal::NoSpace)
}
