//! Replaces a data directory's cluster key, and marks a replacement that is under way.

use super::{DataDir, DataError, Identity, ServerFile, checksums, damaged, io, lock, read_recovery};
use anyhow::ensure;
use kfs_base::small_file;
use kfs_base::small_file::Survives;
use proto::Epoch;
use proto::keys::ClusterKey;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};

/// Holds the last epoch of the old key, and that key's generation.
const MARKER: &str = "rekey";

/// A new key in a file beside the current one.
pub(crate) struct StagedKey {
    dir: PathBuf,
    key_file: PathBuf,
}

impl StagedKey {
    pub fn write(dir: &Path, key_file: Option<&Path>, key: &ClusterKey) -> Result<StagedKey, DataError> {
        let given = key_file.map_or_else(|| dir.join("cluster.key"), Path::to_owned);
        let found = given.canonicalize().and_then(|path| Ok((path.metadata()?, path)));
        let (old, key_file) = found.map_err(|e| io("examine", &given, &e))?;
        let staged = StagedKey { dir: dir.to_owned(), key_file };
        let path = staged.path();
        // An interrupted attempt may have left the file. If it cannot be removed, writing fails too.
        let _ = fs::remove_file(&path);
        key.write(&path)?;
        chown(&path, Some(old.uid()), Some(old.gid())).map_err(|e| io("set the owner of", &path, &e))?;
        Ok(staged)
    }

    /// At every moment, the directory opens with the key that its key file holds.
    pub fn install(self) -> Result<(), DataError> {
        checksums::suspend_for_key(&self.dir)?;
        let parent = self.key_file.parent().expect("a canonical path of a file");
        let renamed = fs::rename(self.path(), &self.key_file).and_then(|()| File::open(parent)?.sync_all());
        renamed.map_err(|e| io("replace", &self.key_file, &e))?;
        checksums::add_if_missing(&self.dir, &Identity::read(&self.dir, Some(&self.key_file))?)
    }

    fn path(&self) -> PathBuf {
        self.key_file.with_added_extension("new")
    }
}

/// Gives a directory the key that another server has made, after which it needs a state copy. Returns `false` if it
/// has that key already.
pub(crate) fn adopt(dir: &Path, key_file: Option<&Path>, from: &Identity) -> anyhow::Result<bool> {
    // The directory need not open: the operator may have copied the new key over the old one.
    let (stored, new) = (ServerFile::read(dir)?, &from.cluster_key);
    ensure!(stored.cluster == new.id().to_string() && read_recovery(dir)? == from.recovery, "it is another cluster's");
    let generation = match Identity::read(dir, key_file) {
        Ok(own) if new.generation() > 0 && own.cluster_key.checksum() == new.checksum() => return Ok(false),
        own => own.map_or(0, |own| own.cluster_key.generation()),
    };
    ensure!(
        new.generation() >= generation.max(1),
        "it is not newer than this server's; copy the keys from the server on which `kfs-server rekey` ran. If that \
         one was restored from a backup, give this server a new directory with `kfs-server init --join`"
    );
    let data = DataDir { path: dir.to_owned(), identity: from.clone(), _lock: lock(dir)? };
    let staged = StagedKey::write(dir, key_file, new)?;
    data.begin_state_copy()?;
    staged.install()?;
    Ok(true)
}

pub(crate) fn is_marked(dir: &Path) -> bool {
    dir.join(MARKER).exists()
}

/// Records that the key is about to end with `epoch`.
pub(crate) fn mark(data: &DataDir, epoch: Epoch) -> Result<(), DataError> {
    let marker = data.path.join(MARKER);
    let text = format!("{} {}\n", epoch.0, data.identity.cluster_key.generation());
    small_file::replace_private(&marker, text, Survives::OldOrNew).map_err(|e| io("write", &marker, &e))?;
    data.make_durable()
}

pub(crate) fn unmark(data: &DataDir) -> Result<(), DataError> {
    if is_marked(&data.path) { data.remove_marker(MARKER) } else { Ok(()) }
}

/// The last epoch of the old key, from the installation of a new key until its first epoch has begun.
pub(crate) fn ended_epoch(data: &DataDir) -> Result<Option<Epoch>, DataError> {
    let marker = data.path.join(MARKER);
    let text = match fs::read_to_string(&marker) {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
        text => text.map_err(|e| io("read", &marker, &e))?,
    };
    let [Ok(epoch), Ok(generation)] = Vec::from_iter(text.split_whitespace().map(str::parse::<u32>))[..] else {
        return Err(damaged(&marker, &"it is not two numbers; delete it, and run `kfs-server rekey` again"));
    };
    Ok((data.identity.cluster_key.generation() > generation).then_some(Epoch(epoch)))
}
