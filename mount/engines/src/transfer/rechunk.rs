//! Rewrites the chunks of current files that still hold bytes which were edited out. A purge would leave those bytes.
//!
//! The files keep their inodes, times and versions.

use super::delta::is_eligible;
use crate::error::{self, Error, Kind, Result, bail};
use crate::remote::session::referenced_prefix;
use crate::remote::{RemoteError, Tree, Visited, child, gather};
use crate::report::{Reporter, Work};
use futures_util::{StreamExt, TryStreamExt, stream};
use kfs_client::part;
use proto::Ino;
use proto::chunk::{CHUNK_BYTES, ChunkName};
use proto::message::{FileKind, Listed, Refusal, StoredExtent, Version};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use tokio::sync::Semaphore;

const FILES_IN_FLIGHT: usize = 32;
const CHUNKS_IN_FLIGHT: usize = 8;
const MAX_PASSES: usize = 4;

/// Rechunks one namespace. Returns whether it has rewritten a chunk, which history keeps if any mark shows it.
pub async fn rechunk(tree: &Tree, reporter: &dyn Reporter) -> Result<bool> {
    let (slots, mut done, mut has_rewritten) = (&Semaphore::new(CHUNKS_IN_FLIGHT), BTreeSet::new(), false);
    for _ in 0..MAX_PASSES {
        let all = list_files(tree, OsString::new(), reporter).await?;
        let files = &BTreeSet::from_iter(all.into_keys()) - &done;
        let progress = reporter.progress(Work::Entries("checking current files"));
        progress.set_length(files.len() as u64);
        let jobs = stream::iter(&files).map(|&ino| async move { (ino, rechunk_file(tree, ino, slots).await) });
        let mut results = jobs.buffer_unordered(FILES_IN_FLIGHT);
        while let Some((ino, result)) = results.next().await {
            progress.inc(1);
            match result {
                // The file's next version may reference the same chunks.
                Err(error) if has_changed(&error) => has_rewritten = true,
                result => {
                    has_rewritten |= result?;
                    done.insert(ino);
                }
            }
        }
        if files.is_subset(&done) {
            return Ok(has_rewritten);
        }
    }
    bail!("files keep changing; stop the programs that write to them")
}

/// The current files whose chunks hide bytes of these versions of `path`. A copy references the same chunks, and
/// either file may have been edited.
pub async fn copies_with_hidden_bytes(
    tree: &Tree,
    path: &OsStr,
    versions: &[Version],
    reporter: &dyn Reporter,
) -> Result<Vec<OsString>> {
    let versions = versions.iter().filter(|it| it.attr.kind == FileKind::File && is_eligible(it.attr.size));
    let mut each = stream::iter(versions).map(|it| coverage(tree.at(it.last), it.attr.ino)).buffered(FILES_IN_FLIGHT);
    let mut ends = BTreeMap::<ChunkName, usize>::new();
    while let Some(chunks) = each.try_next().await? {
        for (chunk, seen) in chunks {
            let end = ends.entry(chunk).or_default();
            *end = seen.end.max(*end);
        }
    }
    if ends.is_empty() {
        return Ok(Vec::new());
    }
    let ends = &ends;
    let check = |(ino, path): (Ino, OsString)| async move {
        let hides = |(chunk, own): (ChunkName, Coverage)| ends.get(&chunk).is_some_and(|end| own.prefix < *end);
        error::ok(Vec::from_iter(coverage(tree.clone(), ino).await?.into_iter().any(hides).then_some(path)))
    };
    let files = list_files(tree, tree.root_path(path)?, reporter).await?;
    stream::iter(files).map(check).buffered(FILES_IN_FLIGHT).try_concat().await
}

/// The part of one chunk that a file references.
#[derive(Clone, Copy)]
struct Coverage {
    /// The bytes before the first gap.
    prefix: usize,
    end: usize,
}

/// Empty if the file is gone.
async fn coverage(tree: Tree, ino: Ino) -> Result<BTreeMap<ChunkName, Coverage>, RemoteError> {
    let mut chunks = BTreeMap::<ChunkName, Coverage>::new();
    let note = |&StoredExtent { chunk, chunk_from, len, .. }: &StoredExtent| {
        let seen = chunks.entry(chunk).or_insert(Coverage { prefix: 0, end: 0 });
        let end = chunk_from as usize + len as usize;
        seen.end = seen.end.max(end);
        if chunk_from as usize <= seen.prefix {
            seen.prefix = seen.prefix.max(end);
        }
    };
    match tree.each_extent(OsStr::new("(file)"), ino, 0..u64::MAX, note).await {
        Err(RemoteError::NotFound { .. } | RemoteError::Expired { .. }) => Ok(BTreeMap::new()),
        listed => listed.map(|()| chunks),
    }
}

/// The files that may have been sent as deltas. `root` is the path of the namespace.
async fn list_files(
    tree: &Tree,
    root: OsString,
    reporter: &dyn Reporter,
) -> Result<BTreeMap<Ino, OsString>, RemoteError> {
    let visit = |(dir, path): (Ino, OsString)| async move {
        let (mut files, mut children) = (Vec::new(), Vec::new());
        let note = |Listed { name, attr, .. }| match attr.kind {
            FileKind::Dir => children.push((attr.ino, child(&path, &name))),
            FileKind::File if is_eligible(attr.size) => files.push((attr.ino, child(&path, &name))),
            _ => {}
        };
        match tree.scan(dir, note).await {
            Ok(()) | Err(RemoteError::NotFound { .. }) => Ok(Visited { output: Some(files), children }),
            Err(error) => Err(error),
        }
    };
    let found = gather(vec![(tree.root, root)], &reporter.progress(Work::Entries("listing")), visit).await?;
    Ok(found.into_iter().flatten().collect())
}

async fn rechunk_file(tree: &Tree, ino: Ino, slots: &Semaphore) -> Result<bool> {
    let (mut next, mut has_rewritten) = (Some(0), false);
    while let Some(from) = next {
        let page = &tree.extents(OsStr::new("(file)"), ino, from).await?;
        let mut chunks = BTreeMap::<ChunkName, Vec<StoredExtent>>::new();
        page.extents.iter().for_each(|extent| chunks.entry(extent.chunk).or_default().push(extent.clone()));
        // Only a download tells whether a short extent covers its chunk. Uploads ensure that a file's last one does.
        let last = page.extents.last().filter(|last| page.next.is_none() && last.chunk_from == 0);
        chunks.retain(|_, extents| referenced_prefix(extents) < CHUNK_BYTES && extents.first() != last);
        let rewrite = |extents: Vec<StoredExtent>| async move {
            let _slot = slots.acquire().await?;
            let inline = extents[0].inline.and_then(|(from, len)| part(&page.payload, from, len));
            error::ok(Box::pin(tree.session.rechunk(ino, extents, inline)).await?)
        };
        let mut results = stream::iter(chunks.into_values()).map(rewrite).buffer_unordered(CHUNKS_IN_FLIGHT);
        while let Some(is_rewritten) = results.try_next().await? {
            has_rewritten |= is_rewritten;
        }
        next = page.next;
    }
    Ok(has_rewritten)
}

fn has_changed(error: &Error) -> bool {
    matches!(error.kind(), Kind::NotFound | Kind::Refused(Refusal::Overtaken | Refusal::Stale))
}
