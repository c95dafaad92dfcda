//! The list of a backup's files with their sizes and hashes. A backup is complete once it has one.

use super::INCOMPLETE;
use super::base::Verified;
use super::progress::Progress;
use crate::storage::packs::{INDEX_FILE, pack_number};
use anyhow::{Context, Result, bail, ensure};
use kfs_base::small_file;
use kfs_base::small_file::Survives;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;
use std::time::SystemTime;

pub(super) const FILE: &str = "manifest.json";
const FORMAT: u32 = 1;
const REMEDY: &str = "use another backup. If the cluster still runs, repeat your `kfs-server backup` command with \
                      --verify, because incremental backups share their files";
const READ_BYTES: usize = 1 << 20;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    format: u32,
    /// RFC 3339. The backup has every change that was synced before this time.
    pub time: String,
    /// The damage that verification found in the cluster's data.
    pub damage: Option<String>,
    pub(super) files: Vec<Entry>,
    /// Counts the backups that this one has built on. It chooses the content that the next one verifies.
    #[serde(default)]
    pub(super) run: u64,
    /// A hash of `time`, `damage` and `files`.
    checksum: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Entry {
    pub path: String,
    pub bytes: u64,
    blake3: String,
    /// The running backup has linked the file without reading it.
    #[serde(skip)]
    pub is_unread: bool,
}

#[derive(Deserialize)]
struct Format {
    format: u32,
}

impl Manifest {
    /// Hashes the files in `dir` and writes their manifest atomically.
    pub(super) fn create(
        dir: &Path,
        time: SystemTime,
        damage: Option<String>,
        verified: &Verified,
        run: u64,
        progress: &Progress,
    ) -> Result<Manifest> {
        let time = format!("{:.0}", jiff::Timestamp::try_from(time)?);
        let files = list(dir).with_context(|| format!("cannot list {dir:?}"))?;
        let mut manifest = Manifest { format: FORMAT, time, damage, files, run, checksum: String::new() };
        progress.start("writing the manifest", Some(manifest.bytes()));
        for entry in &mut manifest.files {
            entry.blake3 = match entry.pack().and_then(pack_number).and_then(|pack| verified.get(&pack)) {
                Some(known) => {
                    progress.add(known.bytes);
                    entry.is_unread = known.is_unread;
                    known.blake3.clone()
                }
                None => copy_and_hash(&dir.join(&entry.path), &mut io::sink(), progress)?,
            };
        }
        manifest.checksum = manifest.compute_checksum()?;
        let path = dir.join(FILE);
        small_file::replace(&path, &dir.join("manifest.new"), serde_json::to_vec_pretty(&manifest)?, Survives::New)
            .with_context(|| format!("cannot write {path:?}"))?;
        Ok(manifest)
    }

    /// Parses the manifest, and checks that every listed file exists and has the listed size.
    pub fn read(dir: &Path) -> Result<Manifest> {
        let manifest = Manifest::parse(dir)?;
        for Entry { path, bytes, .. } in &manifest.files {
            let found = fs::metadata(dir.join(path)).with_context(|| format!("{path} is missing or unreadable"))?.len();
            ensure!(found == *bytes, "{path} is damaged: it has {found} bytes instead of {bytes}; {REMEDY}");
        }
        Ok(manifest)
    }

    pub fn parse(dir: &Path) -> Result<Manifest> {
        let path = dir.join(FILE);
        let text = match fs::read(&path) {
            Err(_) if dir.join(INCOMPLETE).exists() => {
                bail!("the backup is incomplete: `kfs-server backup` was interrupted or is still running")
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound && dir.is_dir() => {
                bail!(
                    "it has no {FILE}, so it is not a backup or was copied incompletely. After --keep, name one of \
                     its subdirectories"
                )
            }
            result => result.with_context(|| format!("cannot read {path:?}"))?,
        };
        let damaged = || format!("{FILE} is damaged; {REMEDY}");
        let Format { format } = serde_json::from_slice(&text).with_context(damaged)?;
        ensure!(
            format == FORMAT,
            "{FILE} has format {format}, but this kfs-server supports {FORMAT}; upgrade kfs-server"
        );
        let manifest: Manifest = serde_json::from_slice(&text).with_context(damaged)?;
        ensure!(
            manifest.checksum == manifest.compute_checksum()?,
            "{FILE} is damaged: its checksum does not match; {REMEDY}"
        );
        for Entry { path, .. } in &manifest.files {
            ensure!(is_backup_file(path), "{FILE} is damaged: it lists {path:?}");
        }
        Ok(manifest)
    }

    pub fn verify(&self, dir: &Path, progress: &Progress) -> Result<()> {
        progress.start("verifying", Some(self.bytes()));
        self.files.iter().try_for_each(|entry| entry.copy(dir, &mut io::sink(), progress))
    }

    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|entry| entry.bytes).sum()
    }

    /// The bytes that the run which wrote this manifest has not verified.
    pub fn unread_bytes(&self) -> u64 {
        self.files.iter().filter(|entry| entry.is_unread).map(|entry| entry.bytes).sum()
    }

    fn compute_checksum(&self) -> Result<String> {
        Ok(blake3::hash(&serde_json::to_vec(&(&self.time, &self.damage, &self.files))?).to_string())
    }
}

impl Entry {
    /// Copies the file from the backup in `dir`, and then fails if it was damaged.
    pub fn copy(&self, dir: &Path, to: &mut impl Write, progress: &Progress) -> Result<()> {
        let hash = copy_and_hash(&dir.join(&self.path), to, progress)?;
        ensure!(hash == self.blake3, "{} is damaged: its checksum does not match; {REMEDY}", self.path);
        Ok(())
    }

    /// The entry for the file as it is now, with a warning if that differs. `None` if it cannot be read.
    pub fn as_found(&self, dir: &Path) -> Option<Entry> {
        let hash = File::open(dir.join(&self.path))
            .and_then(|file| Ok(blake3::Hasher::new().update_reader(file)?.finalize().to_string()));
        if hash.as_ref().ok() != Some(&self.blake3) {
            tracing::warn!("{} is damaged or unreadable; `kfs-server check` names the affected files", self.path);
        }
        Some(Entry { blake3: hash.ok()?, bytes: dir.join(&self.path).metadata().ok()?.len(), ..self.clone() })
    }

    /// The file's name, if it is a pack.
    pub fn pack(&self) -> Option<&str> {
        self.path.strip_prefix("packs/").filter(|name| pack_number(name).is_some())
    }
}

fn list(dir: &Path) -> io::Result<Vec<Entry>> {
    let mut files = Vec::new();
    for prefix in ["", "state/", "packs/"] {
        for file in fs::read_dir(dir.join(prefix))? {
            let file = file?;
            let path = format!("{prefix}{}", file.file_name().display());
            if is_backup_file(&path) {
                files.push(Entry { path, bytes: file.metadata()?.len(), blake3: String::new(), is_unread: false });
            }
        }
    }
    files.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(files)
}

/// Whether a backup may contain this path. This keeps a restore with an edited manifest inside the data directory.
fn is_backup_file(path: &str) -> bool {
    match path.split_once('/') {
        None => matches!(path, "cluster.key" | "recovery.pub"),
        Some(("state", name)) => name.strip_suffix(".redb").is_some_and(|number| number.parse::<u32>().is_ok()),
        Some(("packs", name)) => name == INDEX_FILE || pack_number(name).is_some(),
        Some(_) => false,
    }
}

fn copy_and_hash(path: &Path, to: &mut impl Write, progress: &Progress) -> Result<String> {
    let unreadable = || format!("cannot read {path:?}");
    let mut file = BufReader::with_capacity(READ_BYTES, File::open(path).with_context(unreadable)?);
    let mut hasher = blake3::Hasher::new();
    loop {
        let block = file.fill_buf().with_context(unreadable)?;
        let bytes = block.len();
        if bytes == 0 {
            return Ok(hasher.finalize().to_string());
        }
        hasher.update(block);
        to.write_all(block).with_context(|| format!("cannot write the copy of {path:?}"))?;
        file.consume(bytes);
        progress.add(bytes as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_damage_is_refused_with_its_reason() {
        let (dir, progress) = (tempfile::tempdir().unwrap(), Progress::new());
        let (dir, rows) = (dir.path(), dir.path().join("state/0.redb"));
        ["state", "packs"].iter().for_each(|name| fs::create_dir(dir.join(name)).unwrap());
        let verify = || Manifest::read(dir).and_then(|manifest| manifest.verify(dir, &progress));
        let assert_refused = |reason: &str| {
            let error = verify().unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        };
        assert_refused("not a backup");
        fs::write(&rows, "rows").unwrap();
        let mut manifest = Manifest::create(dir, SystemTime::UNIX_EPOCH, None, &Verified::new(), 0, &progress).unwrap();
        verify().unwrap();

        for (content, reason) in [("rowz", "0.redb is damaged: its checksum"), ("row", "3 bytes instead of 4")] {
            fs::write(&rows, content).unwrap();
            assert_refused(reason);
        }
        fs::remove_file(&rows).unwrap();
        assert_refused("0.redb is missing");

        manifest.files[0].path = "state/../../0.redb".into();
        let edited = serde_json::to_string(&manifest).unwrap();
        let escaping = edited.replace(&manifest.checksum, &manifest.compute_checksum().unwrap());
        for (text, reason) in [
            (&edited[..40], "manifest.json is damaged"),
            (&edited[..], "manifest.json is damaged: its checksum"),
            (&escaping[..], "it lists"),
            (r#"{"format": 2}"#, "upgrade kfs-server"),
        ] {
            fs::write(dir.join(FILE), text).unwrap();
            assert_refused(reason);
        }
    }
}
