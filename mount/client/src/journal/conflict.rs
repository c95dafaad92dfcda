//! The files in `conflicts/`: rejected changes, each in its own file, and damaged journals.
//!
//! A name is `NAME.OWNER.EXTENSION`, where the owner is a tag of the key. Without it, as in releases up to 0.1.2, a
//! file in which no record decrypts cannot be told from another user's.

use super::file::{JournalFile, Pending};
use super::{CONFLICTS, Links, make_dir, tag_of};
use crate::auth::{ContentKeys, KeyError, part};
use bytes::Bytes;
use kfs_base::escape::shown;
use proto::Time;
use proto::message::{Op, Piece, Source};
use proto::seal::{Key, hash_of};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

const DAMAGED: &str = "damaged";

/// A rejected change that is saved on this machine.
#[derive(Clone)]
pub struct Conflict {
    file: Arc<JournalFile>,
    change: Arc<Pending>,
}

/// The readable changes in one file.
pub struct Saved {
    pub changes: Vec<Conflict>,
    /// The message for the user, if the file is damaged.
    pub damage: Option<String>,
}

/// Why a conflict's content cannot be recovered.
#[derive(Debug, thiserror::Error)]
pub enum ContentLost {
    #[error("the journal had no space for this content, or has lost it to damage")]
    NotKept,
    #[error("this content is damaged")]
    Damaged,
    #[error(transparent)]
    Key(#[from] KeyError),
}

/// Lists the conflict files of the mounts whose journals are in `dir`.
///
/// # Errors
/// The directory cannot be read. A missing directory has no conflicts.
pub fn set_aside(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(dir.join(CONFLICTS)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    entries.map(|entry| Ok(entry?.path())).collect()
}

/// Moves a file from the journals' directory to the conflicts.
pub(super) fn keep(file: &Path, name: &str, extension: &str, key: &Key) -> io::Result<PathBuf> {
    let dir = file.with_file_name(CONFLICTS);
    let kept = dir.join(format!("{name}.{}.{extension}", tag_of(key, CONFLICTS)));
    make_dir(&dir)?;
    fs::rename(file, &kept)?;
    fs::File::open(dir)?.sync_all()?;
    Ok(kept)
}

/// Moves a damaged journal to the conflicts. If that fails, the journal stays orphaned, which also fails `kfs flush`.
pub(super) fn keep_damaged_journal(path: &Path, key: &Key) {
    let why = match keep(path, &path.file_stem().unwrap_or_default().to_string_lossy(), DAMAGED, key) {
        Ok(kept) => damage_notice(&kept),
        Err(error) => {
            format!("it is damaged, and moving it failed ({error}); move it to {CONFLICTS}/ for `kfs recover`")
        }
    };
    tracing::warn!("cannot recover the journal {}: {why}", shown(path));
}

/// Whether the name is that of a damaged journal with this key.
pub(crate) fn is_damaged_journal(path: &Path, key: &Key) -> bool {
    path.extension().is_some_and(|end| end == DAMAGED) && is_owner(path, key) == Some(true)
}

pub(crate) fn damage_notice(path: &Path) -> String {
    format!("{} is damaged, so changes may be lost; `kfs recover DIR` writes the readable ones to DIR", shown(path))
}

/// Whether the owner tag in a conflict's file name matches `key`; `None` if the name has no tag.
fn is_owner(path: &Path, key: &Key) -> Option<bool> {
    let (owner, own) = (Path::new(path.file_stem()?).extension()?.to_str()?, tag_of(key, CONFLICTS));
    (owner.len() == own.len()).then_some(owner == own)
}

impl Saved {
    /// Reads a conflict file. Returns `None` if the file belongs to another key.
    pub fn read(path: &Path, key: &Key) -> io::Result<Option<Saved>> {
        let is_own = is_owner(path, key);
        if is_own == Some(false) {
            return Ok(None);
        }
        let file = Arc::new(JournalFile::read_only(path, key)?);
        if is_own.is_none() && file.has_header() && !file.has_records() {
            return Ok(None);
        }
        let saved = |change: Pending| Conflict { file: Arc::clone(&file), change: Arc::new(change) };
        let changes = Vec::from_iter(file.requests(key)?.into_iter().map(saved));
        let is_damaged = file.is_damaged() || changes.len() != 1 || is_damaged_journal(path, key);
        Ok(Some(Saved { changes, damage: is_damaged.then(|| damage_notice(path)) }))
    }
}

impl Conflict {
    /// Reads a file from [`set_aside`]. Returns `None` if it is another user's, or predates the user's current keys.
    ///
    /// # Errors
    /// The file is unreadable or damaged.
    pub fn open(path: &Path, keys: &ContentKeys) -> io::Result<Option<Conflict>> {
        match Saved::read(path, keys.journal_key())? {
            Some(Saved { damage: Some(notice), .. }) => Err(io::Error::new(io::ErrorKind::InvalidData, notice)),
            saved => Ok(saved.and_then(|mut saved| saved.changes.pop())),
        }
    }

    /// A sort key that gives the order of submission. Two files with the same key hold the same change.
    pub fn order(&self) -> impl Ord + use<> {
        (self.file.created_ms(), self.file.id(), self.change.request.entry)
    }

    pub fn op(&self) -> &Op {
        &self.change.request.op
    }

    pub fn links(&self) -> &Links {
        &self.change.request.links
    }

    /// When the change was made.
    pub fn time(&self) -> Time {
        self.change.request.time
    }

    /// Decrypts the data of one piece of this write.
    ///
    /// # Errors
    /// See [`ContentLost`].
    pub fn content(&mut self, piece: &Piece, keys: &ContentKeys) -> Result<Bytes, ContentLost> {
        let sealed = match piece.source {
            Source::Chunk(name) => self.file.content(keys.journal_key(), &name).ok_or(ContentLost::NotKept)?,
            Source::Inline { payload_from, payload_len } => {
                part(&self.change.payload, payload_from, payload_len).ok_or(ContentLost::Damaged)?
            }
        };
        let plain = keys.open_content(&piece.key, &hash_of(&sealed), &sealed)?;
        part(&plain, piece.chunk_from, piece.len).ok_or(ContentLost::Damaged)
    }
}
