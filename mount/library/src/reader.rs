//! A download as [`Read`].

use super::connection::{Connection, Transfer};
use super::{Error, Result};
use crate::error::error_at;
use bytes::{Buf, Bytes};
use kfs_engines::error::{self as engines, Kind};
use kfs_engines::remote::Entry;
use kfs_engines::transfer::flow::Rate;
use kfs_engines::transfer::write_entry;
use proto::message::{FileKind, Refusal};
use std::fmt;
use std::io::{self, BufRead, Read, Write};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use tokio::sync::oneshot;

/// A file's content, downloaded a few megabytes ahead.
///
/// A stream that reaches its end has delivered one state of the file. If another client overwrites or removes the file
/// meanwhile, a read can fail instead. After an error, open the file again.
pub struct Reader {
    current: Bytes,
    // These two fields must drop before `transfer`, because closing them ends the thread that it waits for.
    blocks: Receiver<Bytes>,
    _cancel: oneshot::Sender<()>,
    transfer: Transfer,
}

struct Sink(SyncSender<Bytes>);

impl Reader {
    pub(super) fn start(connection: &Arc<Connection>, entry: Entry) -> Result<Reader> {
        ensure_file(&entry).map_err(Error::from_engine)?;
        let ((sender, blocks), (cancel, cancelled)) = (sync_channel(1), oneshot::channel::<()>());
        let connection = Arc::clone(connection);
        let transfer = Transfer::start(move || {
            connection.run(&entry.path, async |_| {
                tokio::select! {
                    result = write_entry(&entry, Rate::default(), Sink(sender)) => result,
                    _ = cancelled => Ok(()),
                }
            })
        })?;
        Ok(Reader { current: Bytes::new(), blocks, _cancel: cancel, transfer })
    }
}

pub(super) fn ensure_file(entry: &Entry) -> engines::Result<()> {
    match entry.attr.kind {
        FileKind::File => Ok(()),
        FileKind::Dir => Err(error_at(&entry.path, Kind::Refused(Refusal::IsDirectory), "is a directory")),
        _ => Err(error_at(&entry.path, Kind::InvalidInput, "not a regular file")),
    }
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.fill_buf()?.read(buffer)?;
        self.consume(len);
        Ok(len)
    }
}

impl BufRead for Reader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.current.is_empty() {
            match self.blocks.iter().find(|block| !block.is_empty()) {
                Some(block) => self.current = block,
                None => self.transfer.wait()?,
            }
        }
        Ok(&self.current)
    }

    fn consume(&mut self, len: usize) {
        self.current.advance(len.min(self.current.len()));
    }
}

impl fmt::Debug for Reader {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Reader").finish_non_exhaustive()
    }
}

impl Write for Sink {
    fn write(&mut self, content: &[u8]) -> io::Result<usize> {
        self.0.send(Bytes::copy_from_slice(content)).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(content.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
