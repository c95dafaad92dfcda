//! A write that times out fails the next `fsync`, `close` and flush, unless the program repeats it.

use super::saves::{OUTAGE, TIMEOUT};
use super::*;
use kfs_fs::SetAttr;
use proto::message::RenameHow;

const BLOCK_BYTES: usize = 256 << 10;

/// A file whose last write has timed out because the buffer was full. The link works again.
struct Gap<'a> {
    file: File<'a>,
    offset: u64,
    block: Vec<u8>,
}

impl<'a> Gap<'a> {
    async fn new(laptop: &'a Mount, append: bool) -> Gap<'a> {
        Gap::of(laptop, append, |offset| offset.to_le_bytes().repeat(BLOCK_BYTES / 8)).await
    }

    async fn of(laptop: &'a Mount, append: bool, block: fn(u64) -> Vec<u8>) -> Gap<'a> {
        let how = CreateHow { append, ..CreateHow::default() };
        let handle =
            laptop.fs.files().create(USER, ROOT, b"file", 0o644, how, &wait_limit()).await.expect("creates").1.handle;
        laptop.fs.flusher().wait_for_replies(&wait_limit()).await.expect("is acknowledged");
        laptop.disconnect(OUTAGE);
        let mut gap = Gap { file: File { mount: laptop, handle }, offset: 0, block: block(0) };
        while laptop.fs.files().write(handle, gap.offset, &gap.block, &WaitLimit::within(TIMEOUT)).await.is_ok() {
            gap.offset += BLOCK_BYTES as u64;
            gap.block = block(gap.offset);
        }
        laptop.fs.flusher().wait_for_replies(&wait_limit()).await.expect("the accepted writes arrive");
        gap
    }

    async fn write(&mut self, data: &[u8]) {
        self.file
            .mount
            .fs
            .files()
            .write(self.file.handle, self.offset, data, &wait_limit())
            .await
            .expect("is accepted");
        self.offset += data.len() as u64;
    }

    async fn close(&self) -> Result<(), FsError> {
        self.file.mount.fs.files().flush(self.file.handle, &wait_limit()).await
    }
}

#[test]
fn a_dropped_write_fails_close_and_one_fsync_but_no_later_write_and_no_reader() {
    for append in [false, true] {
        with_laptop(async |_, laptop| {
            let (fs, p) = (&laptop.fs, &wait_limit());
            let mut gap = Gap::new(&laptop, append).await;
            gap.write(&[0; BLOCK_BYTES]).await;
            fs.files().flush(File::open(&laptop, "file").await.handle, p).await.expect("only reads");
            for _ in 0..2 {
                assert_eq!(gap.close().await.expect_err("has a gap").errno(), libc::ETIMEDOUT);
            }
            fs.files().fsync(gap.file.handle, p).await.expect_err("has a gap");
            gap.write(b"the log recovers").await;
            fs.files().fsync(gap.file.handle, p).await.expect("was reported");
            fs.files().release(gap.file.handle).expect("closes");
            let losses = fs.flusher().losses().take_unreported();
            assert!(
                matches!(&losses[..], [loss] if loss.contains("file") && loss.contains("incomplete")),
                "{losses:?}"
            );
        });
    }
}

#[test]
fn a_file_with_an_unreported_gap_replaces_nothing() {
    with_laptop(async |_, laptop| {
        let _gap = Gap::new(&laptop, false).await;
        let renamed =
            laptop.fs.names().rename((ROOT, b"file"), (ROOT, b"target"), RenameHow::Replace, &wait_limit()).await;
        renamed.expect_err("is incomplete");
    });
}

#[test]
fn a_repeated_write_or_a_fresh_start_is_no_loss() {
    for (append, starts_again) in [(false, false), (true, false), (false, true)] {
        with_laptop(async |_, laptop| {
            let (fs, p) = (&laptop.fs, &wait_limit());
            let mut gap = Gap::new(&laptop, append).await;
            assert!(fs.flusher().losses().has_unreported());
            if starts_again {
                let ino = fs.names().lookup(ROOT, b"file", p).await.expect("exists").ino;
                fs.attributes()
                    .setattr(ino, SetAttr { size: Some(0), ..SetAttr::default() }, p)
                    .await
                    .expect("truncates");
            } else {
                for part in gap.block.clone().chunks(100_000) {
                    gap.write(part).await;
                }
            }
            gap.close().await.expect("is complete");
            fs.files().fsync(gap.file.handle, p).await.expect("is complete");
            assert_eq!(fs.flusher().losses().described(), [""; 0]);
        });
    }
}

#[test]
fn repetitive_content_stays_named_because_its_repeat_cannot_be_recognised() {
    for block in [|_| vec![0; BLOCK_BYTES], |_| b"yes\n".repeat(BLOCK_BYTES / 4)] as [fn(u64) -> Vec<u8>; 2] {
        with_laptop(async |_, laptop| {
            let mut gap = Gap::of(&laptop, false, block).await;
            gap.write(&block(0)).await;
            gap.close().await.expect("may be complete");
            assert!(laptop.fs.flusher().losses().has_unreported());
        });
    }
}

#[test]
fn the_status_follows_a_closed_file_until_it_is_saved_again() {
    with_laptop(async |_, laptop| {
        let (fs, p) = (&laptop.fs, &wait_limit());
        let gap = Gap::new(&laptop, false).await;
        gap.close().await.expect_err("has a gap");
        fs.files().release(gap.file.handle).expect("closes");
        fs.names().rename((ROOT, b"file"), (ROOT, b"final"), RenameHow::Replace, p).await.expect("was reported");
        assert!(fs.flusher().losses().described()[0].contains("final"), "{:?}", fs.flusher().losses().described());
        let _open = File::open(&laptop, "final").await;
        let ino = fs.names().lookup(ROOT, b"final", p).await.expect("exists").ino;
        fs.attributes().truncate_on_open(ino, SetAttr::default(), p).await.expect("truncates");
        assert_eq!(fs.flusher().losses().described(), [""; 0]);
    });
}
