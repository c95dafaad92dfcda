//! What `put -u` and `get -u` remember between runs, so that a run costs only what has changed.
//!
//! The record is a cache in the state directory: the files that were found equal, and the remote listings. Each part is
//! checked before its use, against the file's stamp or the change feed. Without the record, a run compares everything.

mod equal;
mod stamp;

pub(super) use stamp::Stamp;

use super::delta::make_room;
use super::dir_of;
use super::run::{Direction, Transfer};
use crate::error::{Result, ensure};
use crate::job::plan::Action;
use crate::job::{Node, Step, mtime_of};
use crate::remote::listings::{Listings, SavedListings};
use crate::remote::{names, path_of};
use equal::{EqualFiles, SavedFiles, Version};
use proto::Time;
use proto::message::Attr;
use rustix::process::{Resource, getrlimit};
use stamp::Disks;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File};
use std::io::{Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

const DIR: &str = "mirrors";
/// Enough for about a million files.
const MAX_FILE_BYTES: u64 = 192 << 20;
/// A smaller file is downloaded as fast as it is compared.
const MIN_LOOKALIKE_BYTES: u64 = 16 << 10;
/// A change of the record's layout needs a new context.
const CHECKSUM_CONTEXT: &str = "kfs 2027-01 mirror record v1";

type Record = (SavedFiles, SavedListings);
type Checksum = [u8; 32];

pub(super) struct Mirror {
    pub equal: EqualFiles,
    pub listings: Listings,
    pub disks: Disks,
    /// The local files that the run will delete, by the remote version that each equals.
    leaving: BTreeMap<Version, (PathBuf, Stamp)>,
    /// The same files by name, size and mtime. An upload of a renamed directory gives its files new versions.
    lookalikes: BTreeMap<(OsString, u64, Time), (PathBuf, Stamp)>,
    /// `None` in a dry run.
    file: Option<PathBuf>,
    loaded: Option<Checksum>,
}

impl Transfer<'_> {
    /// `None` unless the transfer compares local files with remote ones, and has a state directory.
    pub(super) fn open_mirror(&self, paths: &[OsString], to: &Path) -> Option<Mirror> {
        let options = &self.options;
        if !options.update || options.move_after.is_some() || self.direction == Direction::Copy {
            return None;
        }
        let state_dir = options.state_dir.map(Path::to_owned).or_else(kfs_client::state_dir)?;
        let file = state_dir.join(DIR).join(self.record_name(paths, to)?);
        let saved = if options.checksum { None } else { load(&file) };
        let (record, loaded) = saved.unzip();
        let (files, listings) = record.unwrap_or_default();
        Some(Mirror {
            equal: EqualFiles::new(files),
            listings: Listings::new(listings, !options.dry_run),
            disks: Disks::default(),
            leaving: BTreeMap::new(),
            lookalikes: BTreeMap::new(),
            file: if options.dry_run { None } else { Some(file) },
            loaded,
        })
    }

    /// The stamp with which to record a file that is about to be read, unless it has changed since its listing.
    pub(super) fn witness(&self, file: &File, listed: &Node) -> Option<Stamp> {
        let Node::Local(listed) = listed else { return None };
        let stamp = self.mirror.as_ref()?.disks.witness(file, &file.metadata().ok()?)?;
        if stamp == Stamp::of(listed) { Some(stamp) } else { None }
    }

    pub(super) fn note_equal(&self, local: Option<Stamp>, remote: &Attr) {
        if let Some((mirror, local)) = self.mirror.as_ref().zip(local) {
            mirror.equal.add(local, remote);
        }
    }

    /// Whether an earlier run has uploaded the file as it is now.
    pub(super) fn was_uploaded(&self, node: &Node) -> bool {
        let (Some(mirror), Node::Local(meta)) = (&self.mirror, node) else { return false };
        self.direction == Direction::Put && !mirror.equal.versions(Stamp::of(meta)).is_empty()
    }

    fn record_name(&self, paths: &[OsString], to: &Path) -> Option<String> {
        // The matches of a pattern change from run to run, but their directory does not.
        let source = match paths {
            [only] => Path::new(only),
            _ => dir_of(Path::new(paths.first()?)),
        };
        let (local, remote) = if self.direction == Direction::Put { (source, to) } else { (to, source) };
        let local = PathBuf::from_iter(&std::path::absolute(local).ok()?);
        let remote = path_of(&names(remote.as_os_str()).ok()?);
        let client = self.home.session.client();
        let account = format!("{:?}:{}:{}", self.direction, client.prefix(), client.keys().fingerprint());
        let key = [account.as_bytes(), local.as_os_str().as_bytes(), remote.as_bytes()].join(&0);
        Some(blake3::hash(&key).to_hex()[..32].to_owned())
    }
}

impl Mirror {
    /// Notes the local files that a download can copy, because their directory was renamed on the server.
    pub fn note_deletions(&mut self, steps: &[Step]) {
        for step in steps.iter().filter(|step| step.action == Action::Delete) {
            let Some(Node::Local(meta)) = &step.ends.target else { continue };
            let stamp = Stamp::of(meta);
            if meta.is_file() && meta.len() >= MIN_LOOKALIKE_BYTES {
                let name = step.path.file_name().unwrap_or_default().to_owned();
                self.lookalikes.insert((name, meta.len(), mtime_of(meta)), (step.path.clone(), stamp));
            }
            for version in self.equal.versions(stamp) {
                self.leaving.insert(version, (step.path.clone(), stamp));
            }
        }
    }

    /// A local file that has the content of `remote` while it keeps this stamp.
    pub fn local_copy(&self, remote: &Attr) -> Option<&(PathBuf, Stamp)> {
        self.leaving.get(&Version::of(remote))
    }

    /// A local file that probably has the content of `remote`, which will be downloaded to `target`.
    pub fn lookalike(&self, target: &Path, remote: &Attr) -> Option<&(PathBuf, Stamp)> {
        self.lookalikes.get(&(target.file_name()?.to_owned(), remote.size, remote.mtime))
    }

    fn save(&self, file: &Path) -> Result<()> {
        let mut bytes = rmp_serde::to_vec(&(self.equal.take(), self.listings.take()))?;
        let checksum = blake3::derive_key(CHECKSUM_CONTEXT, &bytes);
        if self.loaded == Some(checksum) {
            // The oldest records go first.
            return Ok(File::open(file)?.set_modified(SystemTime::now())?);
        }
        bytes.extend(checksum);
        // A write beyond `ulimit -f` kills a program that uses the library.
        let limit = getrlimit(Resource::Fsize).current.unwrap_or(u64::MAX).min(MAX_FILE_BYTES);
        ensure!(bytes.len() as u64 <= limit, "the record is too large");
        DirBuilder::new().recursive(true).mode(0o700).create(dir_of(file))?;
        make_room(dir_of(file), bytes.len() as u64);
        let temporary = file.with_extension(proto::SessionId::random().to_string());
        let written = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?.write_all(&bytes);
        Ok(written.and_then(|()| fs::rename(&temporary, file)).or_else(|_| fs::remove_file(&temporary))?)
    }
}

/// An interrupted run keeps what it has learnt too.
impl Drop for Mirror {
    fn drop(&mut self) {
        if let Some(file) = &self.file {
            let _ = self.save(file);
        }
    }
}

fn load(file: &Path) -> Option<(Record, Checksum)> {
    let mut bytes = Vec::new();
    super::sources::open_file(file).ok()?.take(MAX_FILE_BYTES).read_to_end(&mut bytes).ok()?;
    let (body, checksum) = bytes.split_last_chunk()?;
    if blake3::derive_key(CHECKSUM_CONTEXT, body) != *checksum {
        return None;
    }
    Some((proto::msgpack::decode(body).ok()?, *checksum))
}
