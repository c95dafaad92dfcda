//! Opens saved conflicts with the keys of the user's own files, or of any current or former share.

use crate::Client;
use crate::auth::ContentKeys;
use crate::journal::{Saved, is_damaged_journal};
use proto::message::ShareInfo;
use std::cell::OnceCell;
use std::io;
use std::path::Path;

pub struct Keyring<'a> {
    home: &'a Client,
    /// Keys are derived when they are first needed.
    shares: Vec<(&'a ShareInfo, OnceCell<Option<ContentKeys>>)>,
}

/// The namespace that a conflict belongs to.
pub struct Origin<'a> {
    pub share: Option<&'a ShareInfo>,
    pub keys: &'a ContentKeys,
}

impl<'a> Keyring<'a> {
    pub fn new(home: &'a Client, shares: &'a [ShareInfo]) -> Keyring<'a> {
        // An unfinished share has no conflicts. It may be created again, so its key must not be pinned.
        let finished = shares.iter().filter(|share| share.is_committed);
        Keyring { home, shares: finished.map(|share| (share, OnceCell::new())).collect() }
    }

    /// Reads a conflict file and finds its namespace. Returns `None` if no key fits.
    pub fn open(&self, path: &Path) -> io::Result<Option<(Saved, Origin<'_>)>> {
        for origin in self.origins() {
            if let Some(saved) = Saved::read(path, origin.keys.journal_key())? {
                return Ok(Some((saved, origin)));
            }
        }
        Ok(None)
    }

    /// Whether the name is that of one of the user's damaged journals. Does not read the file, which may be large.
    pub fn is_damaged_journal(&self, path: &Path) -> bool {
        self.origins().any(|origin| is_damaged_journal(path, origin.keys.journal_key()))
    }

    fn origins(&self) -> impl Iterator<Item = Origin<'_>> {
        let shares = self.shares.iter().filter_map(move |(share, keys)| {
            Some(Origin {
                share: Some(share),
                keys: keys.get_or_init(|| self.home.account().share_keys(share).ok()).as_ref()?,
            })
        });
        std::iter::once(Origin { share: None, keys: self.home.keys() }).chain(shares)
    }
}

impl Origin<'_> {
    /// The namespace's root, relative to the user's root.
    pub fn dir(&self) -> std::path::PathBuf {
        self.share.map(crate::share_path::relative_path).unwrap_or_default()
    }
}
