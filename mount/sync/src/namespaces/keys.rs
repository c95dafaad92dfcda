//! Remembers the key of each share that the folder has synced.
//!
//! The machine's pins do not last as long as a folder: a password reset or another state directory starts without them.
//! Sync would then upload its whole copy under a key that the server has chosen.

use crate::state::{Note, State, Stored};
use anyhow::{Result, ensure};
use kfs_client::{Client, changed_key};
use std::collections::BTreeMap;

/// Fingerprints by the share's path, because the server chooses its number.
pub struct ShareKeys(Stored<BTreeMap<String, String>>);

impl ShareKeys {
    pub fn load(state: &mut State) -> Result<ShareKeys> {
        Stored::load(state, Note::ShareKeys).map(ShareKeys)
    }

    /// Fails if `client` is in a share whose key has changed, unless the user has accepted the new key.
    pub fn check(&mut self, client: &Client) -> Result<()> {
        let Some(key) = client.share_key() else { return Ok(()) };
        let is_known = self.0.get(&key.path).is_none_or(|known| *known == key.fingerprint);
        ensure!(is_known || key.is_accepted, changed_key(&key.path));
        self.0.insert(key.path, key.fingerprint);
        Ok(())
    }

    pub fn save(&mut self, state: &mut State) -> Result<()> {
        self.0.save(state)
    }
}
