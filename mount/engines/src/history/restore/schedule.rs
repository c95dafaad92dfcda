//! Orders a restore's entries, so that it needs free quota for one file only.
//!
//! Files that shrink go before those that grow. Many are restored at once; those that exceed the quota are retried with
//! fewer beside them, and finally alone.

use super::Mode;
use super::entry::{Entry, Restorer};
use super::progress::Progress;
use crate::history::original::qualify;
use crate::history::when::version_id;
use crate::remote::session::{Session, SessionError};
use crate::remote::{RemoteError, VISITS_IN_FLIGHT, Visited, walk};
use anyhow::{Result, bail};
use futures_util::stream::{self, StreamExt};
use indicatif::BinaryBytes;
use kfs_base::escape::shown;
use proto::message::{FileKind, Op, Outcome, Refusal, Resource, SessionOp};
use proto::{Ino, Position};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

const RETRIES_IN_FLIGHT: usize = 8;
/// How long a file waits for mounts to release replaced files and reserved quota. A killed client takes a minute.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(75);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A file and its further hard links. The replaced file frees its quota only with its last name.
struct File {
    entry: Box<Entry>,
    links: Vec<Entry>,
}

/// Work for after the walk.
enum Deferred {
    File(Box<Entry>),
    /// The attributes of the directory with this live inode.
    Directory(Box<Entry>, Ino),
}

pub async fn run(restorer: &Restorer<'_>, entries: Vec<Entry>, progress: &Progress<'_>) -> Result<()> {
    let (mut files, mut directories) = (BTreeMap::<(Ino, Position), File>::new(), Vec::new());
    let defer = |work| {
        match work {
            Deferred::Directory(entry, ino) => directories.push((entry, ino)),
            Deferred::File(entry) => {
                progress.expect(1);
                match files.get_mut(&(entry.old.ino, entry.old.version)) {
                    Some(file) => file.links.push(*entry),
                    None => drop(files.insert((entry.old.ino, entry.old.version), File { entry, links: Vec::new() })),
                }
            }
        }
        Ok(())
    };
    progress.expect(entries.len());
    walk(entries, &progress.bar, |entry| visit(restorer, entry, progress), defer).await?;
    if restorer.mode == Mode::Keep {
        warn_of_split_links(restorer, &files, progress);
    }
    let (mut growing, mut shrinking): (Vec<_>, Vec<_>) = files.into_values().partition(|file| grows(&file.entry));
    // In these orders the free quota that is needed at any time is smallest.
    shrinking.sort_by_key(|file| file.entry.old.allocated);
    growing.sort_by_key(|file| Reverse(current_bytes(&file.entry)));
    for files in [shrinking, growing] {
        restore_files(restorer, &files, progress).await?;
    }
    // Last, because restoring entries changes a directory's mtime.
    Ok(progress.record_all(directories.iter().map(|(entry, ino)| restorer.finish_directory(entry, *ino))).await?)
}

/// Warns of files that return without some of their hard links. An undelete cannot link to a name that exists, because
/// nothing records which inode that name was restored from.
fn warn_of_split_links(restorer: &Restorer<'_>, files: &BTreeMap<(Ino, Position), File>, progress: &Progress<'_>) {
    let split = Vec::from_iter(files.values().filter(|file| file.links.len() + 1 < file.entry.old.nlink as usize));
    let Some(file) = split.iter().min_by_key(|file| file.entry.mark.at) else { return };
    let others = if split.len() > 1 { format!(" ({} files lack links)", split.len()) } else { String::new() };
    progress.reporter.notice(format!(
        "warning: {} comes back with {} of its {} hard links{others}; to join them, run `kfs restore DIR --at {}` on a \
         directory that held them all, which also reverts later changes there",
        shown(&file.entry.path),
        file.links.len() + 1,
        file.entry.old.nlink,
        qualify(
            version_id(&file.entry.mark),
            restorer.original.as_ref().is_some_and(|tree| !tree.root.namespace().is_share())
        )
    ));
}

async fn visit(restorer: &Restorer<'_>, entry: Entry, progress: &Progress<'_>) -> Result<Visited<Entry, Deferred>> {
    if restorer.is_folder(&entry.path, entry.mark, Some(&entry.old), entry.current.as_ref()).await? {
        return Ok(Visited::leaf(None));
    }
    if entry.old.kind == FileKind::Dir {
        let Some((ino, children)) = progress.check(restorer.restore(&entry).await)? else {
            return Ok(Visited::leaf(None));
        };
        return Ok(Visited { output: Some(Deferred::Directory(Box::new(entry), ino)), children });
    }
    if entry.old.nlink <= 1 && (restorer.mode == Mode::Keep || !grows(&entry)) {
        let result = restorer.restore(&entry).await;
        if !exceeds_quota(&result) {
            progress.check(result)?;
            return Ok(Visited::leaf(None));
        }
    }
    Ok(Visited::leaf(Some(Deferred::File(Box::new(entry)))))
}

async fn restore_files(restorer: &Restorer<'_>, files: &[File], progress: &Progress<'_>) -> Result<()> {
    // Retrying within each group keeps the order roughly intact.
    for group in files.chunks(VISITS_IN_FLIGHT) {
        let refused = attempt(restorer, group.iter().collect(), VISITS_IN_FLIGHT, progress).await?;
        for file in attempt(restorer, refused, RETRIES_IN_FLIGHT, progress).await? {
            let (bytes, deadline) = (file.entry.old.allocated, Instant::now() + RELEASE_TIMEOUT);
            while !attempt(restorer, vec![file], 1, progress).await?.is_empty() {
                if !wait_for_quota(&restorer.live.session, bytes, deadline).await? {
                    bail!(
                        "{}: quota exceeded; this file needs {} and one inode of free quota{}. Delete files or ask \
                         for a larger quota or share limit. If a mount or sync has just crashed, retry in a minute",
                        shown(&file.entry.path),
                        BinaryBytes(bytes),
                        if file.entry.old.has_xattrs { ", and more for its extended attributes" } else { "" }
                    );
                }
            }
        }
    }
    Ok(())
}

/// Restores the files, `in_flight` at a time. Returns those that exceeded the quota.
async fn attempt<'f>(
    restorer: &Restorer<'_>,
    files: Vec<&'f File>,
    in_flight: usize,
    progress: &Progress<'_>,
) -> Result<Vec<&'f File>, RemoteError> {
    let restore = |file: &'f File| async move {
        let first = restorer.restore(&file.entry).await.map(|(ino, _)| ino);
        let mut links = Vec::new();
        for link in file.links.iter().filter(|_| !exceeds_quota(&first)) {
            links.push(restorer.link(link, first.as_ref().ok().copied()).await);
        }
        (file, first, links)
    };
    let (mut results, mut refused) = (stream::iter(files).map(restore).buffered(in_flight), Vec::new());
    while let Some((file, first, links)) = results.next().await {
        if exceeds_quota(&first) {
            refused.push(file);
            continue;
        }
        for result in links.into_iter().chain([first.map(drop)]) {
            progress.record(result)?;
        }
    }
    Ok(refused)
}

/// Waits until a file of this size fits the quota, and returns whether it does. Asking for a reservation makes mounts
/// return their unused ones.
async fn wait_for_quota(session: &Session, bytes: u64, deadline: Instant) -> Result<bool, SessionError> {
    for (of, need) in [(Resource::Bytes, bytes), (Resource::Inodes, 1)] {
        let reserve =
            |need| session.request(Op::Session(SessionOp::Reserve { of, keep: 0, need, extra: 0, part: false }), None);
        loop {
            let (outcome, _) = reserve(need).await?;
            reserve(0).await?;
            match outcome {
                _ if Instant::now() >= deadline => return Ok(false),
                Outcome::Reserved { amount, .. } if amount >= need => break,
                Outcome::Reserved { more: true, .. } => tokio::time::sleep(RETRY_INTERVAL).await,
                _ => return Ok(false),
            }
        }
    }
    Ok(true)
}

fn exceeds_quota<T>(result: &Result<T, RemoteError>) -> bool {
    matches!(result, Err(RemoteError::Refused { refusal: Refusal::QuotaExceeded, .. }))
}

fn grows(entry: &Entry) -> bool {
    entry.current.is_none() || entry.old.allocated > current_bytes(entry)
}

fn current_bytes(entry: &Entry) -> u64 {
    entry.current.as_ref().map_or(0, |current| current.allocated)
}
