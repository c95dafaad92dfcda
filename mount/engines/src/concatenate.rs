//! Writes files to one output in order, like `cat`. Small files download ahead, and large ones stream in their turn.

use crate::error::Result;
use crate::remote::{Entry, Tree};
use crate::report::Failures;
use crate::transfer::flow::Rate;
use crate::transfer::write_range;
use futures_util::{StreamExt, stream};
use kfs_base::print::PrintError;
use std::ffi::OsString;
use std::io::Write;
use std::ops::Range;
use tokio::sync::{Mutex, watch};

const FILES_AHEAD: usize = 64;
/// The most that a file holds in memory before its turn.
const AHEAD_BYTES: u64 = 1 << 20;

/// Writes the bytes that `select` chooses of each entry. A path that fails goes to `failures`.
pub async fn run(
    tree: &Tree,
    paths: &[OsString],
    select: impl Fn(&Entry) -> Result<Range<u64>>,
    output: impl Write,
    failures: &Failures<'_>,
) -> Result<()> {
    let output = Mutex::new(output);
    let turn = watch::Sender::new(0);
    // Each job writes its own file, so that the downloads behind a large one are still polled.
    let job = async |index: usize| {
        let mut file = tree.open_file(&paths[index]).await?;
        let mut range = select(&file)?;
        if *turn.borrow() < index {
            let content = Box::pin(read_ahead(&file, range)).await?;
            drop(turn.subscribe().wait_for(|turn| *turn == index).await);
            if let Some(content) = content {
                let mut output = output.lock().await;
                return Ok(output.write_all(&content).and_then(|()| output.flush()).map_err(PrintError::from)?);
            }
            // The extents that came with the entry may be old by now.
            file = tree.open_file(&paths[index]).await?;
            range = select(&file)?;
        }
        Box::pin(write_range(&file, range, Rate::default(), &mut *output.lock().await)).await
    };
    let mut results = stream::iter(0..paths.len()).map(&job).buffered(FILES_AHEAD);
    while let Some(result) = results.next().await {
        failures.check(result)?;
        turn.send_modify(|turn| *turn += 1);
    }
    Ok(())
}

/// `None` if the file must stream instead: it is large, has grown, or is readable only in part.
async fn read_ahead(file: &Entry, range: Range<u64>) -> Result<Option<Vec<u8>>> {
    let bytes = range.end.min(file.attr.size).saturating_sub(range.start);
    if bytes > AHEAD_BYTES {
        return Ok(None);
    }
    let mut content = vec![0; bytes as usize];
    let mut unused = &mut content[..];
    match write_range(file, range, Rate::default(), &mut unused).await {
        Ok(()) if unused.is_empty() => Ok(Some(content)),
        Err(error) if error.kind().is_connection_failure() => Err(error),
        _ => Ok(None),
    }
}
