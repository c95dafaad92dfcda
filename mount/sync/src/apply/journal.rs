//! Records what a batch does until the base has it, so that the start after a kill knows sync's changes from a user's.
//!
//! The file is never flushed, so it counts only until the machine restarts. Without it, sync compares both sides, which
//! loses nothing but can make a needless conflict copy or bring a deleted file back. Write errors are therefore ignored,
//! and a damaged record ends the journal.

use crate::local::{Disk, stat};
use crate::model::{Base, Content, Items, Node, RelPath, STATE_DIR, Side, Sides, checksum, hash};
use crate::plan::{Action, Step};
use crate::remote::Namespaces;
use crate::state::{Meta, Snapshot, State, Update};
use futures_util::{StreamExt, stream};
use kfs_engines::error::Result;
use kfs_engines::remote::LISTINGS_IN_FLIGHT;
use proto::Epoch;
use proto::message::FileKind;
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;

const JOURNAL_FILE: &str = "journal";
/// Starts a journal whose records have hashes.
const MAGIC: &[u8] = b"kfs5";
/// A larger upload is not read back for its hashes, so its file counts as edited.
const MAX_READ_BYTES: u64 = 4 << 20;

#[derive(Default)]
pub struct Journal(RefCell<Option<File>>);

#[derive(Serialize, Deserialize)]
struct Header {
    boot: String,
    /// A server loses changes only between epochs.
    epoch: Option<Epoch>,
    meta: Meta,
}

#[derive(Serialize, Deserialize)]
enum Record<U> {
    Started(RelPath, Attempt),
    Done(RelPath, U),
}

/// A remote change, which can succeed without sync hearing of it.
#[derive(Serialize, Deserialize)]
enum Attempt {
    Create { local: Node },
    Rename { from: RelPath, remote: Node },
}

impl Journal {
    pub fn begin_batch(&self, disk: &Disk, meta: Meta, epoch: Option<Epoch>) {
        // Truncating it would make ext4 flush it.
        let _ = fs::remove_file(file(disk));
        self.0.replace(File::create_new(file(disk)).and_then(|mut file| file.write_all(MAGIC).map(|()| file)).ok());
        self.append(&Header { boot: boot_id(), epoch, meta });
    }

    pub fn started(&self, Action { path, step }: &Action, items: &Items) {
        let attempt = match step {
            Step::Copy(Side::Remote) | Step::Mkdir(Side::Remote) => {
                items[path].now.local.map(|local| Attempt::Create { local })
            }
            Step::Rename { side: Some(Side::Remote), from } => {
                items[from].now.remote.map(|remote| Attempt::Rename { from: from.clone(), remote })
            }
            _ => None,
        };
        if let Some(attempt) = attempt {
            self.append(&Record::<()>::Started(path.clone(), attempt));
        }
    }

    pub fn done(&self, action: &Action, update: &Update) {
        self.append(&Record::Done(action.path.clone(), update));
    }

    pub fn end_batch(&self, disk: &Disk) {
        self.0.take();
        let _ = fs::remove_file(file(disk));
    }

    fn append(&self, record: &impl Serialize) {
        self.0.borrow_mut().take_if(|file| {
            !rmp_serde::to_vec(record).is_ok_and(|bytes| file.write_all(&checksum::append(bytes)).is_ok())
        });
    }
}

/// The results of an interrupted batch that the base lacks.
pub async fn recover(disk: &Disk, state: &mut State, remote: &Namespaces) -> Result<Vec<(RelPath, Update)>> {
    let Some((header, records)) = read(disk) else { return Ok(Vec::new()) };
    let (meta, (_, epoch)) = (state.meta(), remote.top.client.requests().feed_head().await?);
    let is_same_pair = (header.meta.root, header.meta.identity) == (meta.root, meta.identity);
    if !is_same_pair || header.boot.is_empty() || header.boot != boot_id() || header.epoch != Some(epoch) {
        return Ok(Vec::new());
    }
    let is_committed = (header.meta.commits, header.meta.horizon) != (meta.commits, meta.horizon);
    let (mut updates, mut attempts) = (Vec::new(), BTreeMap::new());
    for record in records {
        match record {
            Record::Started(path, attempt) => _ = attempts.insert(path, attempt),
            Record::Done(path, update) => {
                attempts.remove(&path);
                updates.extend((!is_committed).then_some((path, update)));
            }
        }
    }
    let base = state.snapshot()?;
    let checks = stream::iter(&attempts).map(|(path, attempt)| attempt.result(path, disk, &base, remote));
    let results: Vec<Option<Update>> = checks.buffered(LISTINGS_IN_FLIGHT).collect().await;
    updates.extend(attempts.into_keys().zip(results).filter_map(|(path, update)| Some((path, update?))));
    Ok(updates)
}

impl Attempt {
    /// `None` unless the server shows that it has succeeded.
    async fn result(&self, path: &RelPath, disk: &Disk, base: &Snapshot, remote: &Namespaces) -> Option<Update> {
        // A comparison finds an untouched file equal, without a download.
        if matches!(self, Attempt::Create { local } if local.size > MAX_READ_BYTES && stat(&disk.join(path)).is_ok_and(|now| local.matches(now)))
        {
            return None;
        }
        let (namespace, found) = remote.find(path).await.ok()??;
        if base.get(path).ok()?.is_some_and(|base| base.nodes.remote.id == found.id) {
            return None;
        }
        match self {
            Attempt::Rename { from, remote } => (remote.id == found.id && base.get(from).ok()?.is_some())
                .then(|| Update::Move { from: from.clone(), to: path.clone() }),
            Attempt::Create { local } => {
                let attributes = |node: Node| (node.kind, node.mode, node.size, node.mtime);
                if attributes(*local) != attributes(found) || found.kind == FileKind::Symlink {
                    return None;
                }
                let mut content = Content::default();
                if !found.is_dir() && found.size <= MAX_READ_BYTES {
                    namespace.read_blocks(path, found, |block| content.blocks.push(hash(block))).await.ok()?;
                }
                let nodes = Sides { local: local.unverified(), remote: found };
                Some(Update::Set(path.clone(), Box::new(Base { nodes, content })))
            }
        }
    }
}

fn read(disk: &Disk) -> Option<(Header, Vec<Record<Update>>)> {
    let bytes = fs::read(file(disk)).ok()?;
    let (mut rest, has_hashes) = (bytes.strip_prefix(MAGIC).unwrap_or(&bytes), bytes.starts_with(MAGIC));
    let header = checksum::take(&mut rest, has_hashes)?;
    Some((header, std::iter::from_fn(|| checksum::take(&mut rest, has_hashes)).collect()))
}

fn file(disk: &Disk) -> PathBuf {
    disk.root.join(STATE_DIR).join(JOURNAL_FILE)
}

fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_journal_gives_only_records_that_were_written() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, journal) = (Disk::new(dir.path()), Journal::default());
        fs::create_dir(dir.path().join(STATE_DIR)).unwrap();
        journal.begin_batch(&disk, Meta::default(), None);
        for path in (0..40).map(|number| RelPath::new(format!("dir/file{number}").as_bytes())) {
            journal.append(&Record::Done(path.clone(), Update::Remove(path)));
        }
        let parts = || {
            let Some((header, records)) = read(&disk) else { return Vec::new() };
            let parts = std::iter::once(rmp_serde::to_vec(&header)).chain(records.iter().map(rmp_serde::to_vec));
            Vec::from_iter(parts.map(Result::unwrap))
        };
        let intact = parts();
        assert_eq!(intact.len(), 41);
        kfs_support::damage::for_each(&file(&disk), 100, |_| assert!(intact.starts_with(&parts())));
        fs::write(file(&disk), intact.concat()).unwrap();
        assert_eq!(parts(), intact, "the format of 0.1.2");
    }
}
