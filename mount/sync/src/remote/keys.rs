//! Remembers the key of each share that the folder has synced.
//!
//! The machine's pins do not last as long as a folder: a password reset or another state directory starts without them.
//! Sync would then upload its whole copy under a key that the server has chosen.

use crate::state::{Note, State, Stored};
use kfs_client::{Client, changed_key};
use kfs_engines::error::{Result, ensure};
use proto::NamespaceId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub struct ShareKeys(Stored<Known>);

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Known {
    /// By the share's path, because the server chooses its number.
    fingerprints: BTreeMap<String, String>,
    /// The paths of the shares that have held the folder's root.
    roots: BTreeMap<NamespaceId, String>,
}

impl ShareKeys {
    pub fn load(state: &mut State) -> Result<ShareKeys> {
        Stored::load(state, Note::ShareKeys).map(ShareKeys)
    }

    /// Fails if `client` is in a share whose key has changed, unless the user has accepted the new key.
    pub fn check(&mut self, client: &Client) -> Result<()> {
        let Some(key) = client.account().share_key() else { return Ok(()) };
        let is_known = self.0.fingerprints.get(&key.path).is_none_or(|known| *known == key.fingerprint);
        ensure!(is_known || key.is_accepted, changed_key(&key.path));
        self.0.fingerprints.insert(key.path, key.fingerprint);
        Ok(())
    }

    /// [`ShareKeys::check`] for the folder's root. Sync recognises that by its inode, so another share with the same
    /// number would pass for it, and bring a key of its own.
    pub fn check_root(&mut self, client: &Client, is_init: bool) -> Result<()> {
        let Some(key) = client.account().share_key() else { return Ok(()) };
        let id = client.namespace();
        if let Some(known_path) = self.0.roots.get(&id) {
            ensure!(
                is_init || *known_path == key.path,
                "this folder was synced with {known_path}, but the server now leads it to {}; the local files are \
                 kept. If you expect that, pair them again with --init REMOTE, and otherwise tell your administrator",
                key.path
            );
        }
        self.0.roots.insert(id, key.path);
        self.check(client)
    }

    pub fn save(&mut self, state: &mut State) -> Result<()> {
        self.0.save(state)
    }
}
