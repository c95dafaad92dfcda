//! Decides which of the keys in a server's replies a client may use; see "Key verification" in `proto/SECURITY.md`.
//!
//! Anyone can encrypt a key to the user, so decrypting one proves nothing.

use super::known_keys::{KnownKeys, Subject};
use anyhow::{Context, Result, anyhow, bail, ensure};
use kfs_sys::text::quoted;
use proto::keys::{KeyPair, NamespaceKey, ShareSecret};
use proto::message::{ShareInfo, TransferProof, UserKey, UserName};
use proto::{Ino, Name, NamespaceId};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

/// The limit on shares in `Trust::labels`. Further shares are refused, because the server could change an evicted
/// label.
const MAX_LABELS: usize = 1 << 17;

/// Shared by a client, its siblings and its sessions in shares.
pub struct Trust {
    own: UserKey,
    home: NamespaceKey,
    pins: Option<KnownKeys>,
    /// Each share's creator, name and origin, as first seen.
    labels: Mutex<BTreeMap<NamespaceId, (UserName, Name, Ino)>>,
}

impl Trust {
    pub fn new(own: UserKey, home: NamespaceKey) -> Trust {
        Trust { own, home, pins: None, labels: Mutex::default() }
    }

    /// Uses the pins in `state`. Every login pins the home key, because a server can bring back an older credential.
    pub fn with_pins(&self, state: &Path) -> Result<Trust> {
        let (pins, offered) = (KnownKeys::new(state, &self.own), self.home.fingerprint());
        let pinned = pins.read(Subject::Home).map_err(|error| anyhow!("{error:#}; remove it to pin the key again"))?;
        ensure!(
            pinned.as_ref().is_none_or(|pinned| *pinned == offered),
            "the server's home key differs from the one pinned in {:?}; tell your administrator, and remove that \
             file only if it is damaged",
            pins.file(Subject::Home)
        );
        let trust = Trust { pins: Some(pins), ..Trust::new(self.own.clone(), self.home.clone()) };
        if pinned.is_none() {
            trust.try_pin(Subject::Home, &offered);
        }
        Ok(trust)
    }

    /// Fails if a share's creator, name or origin has changed. Callers find a share by its path and open it by its
    /// number, so the two must stay together.
    pub fn check_label(&self, share: &ShareInfo) -> Result<()> {
        let mut labels = self.labels.lock().unwrap_or_else(PoisonError::into_inner);
        let label = (share.owner.clone(), share.name.clone(), share.origin);
        ensure!(
            labels.len() < MAX_LABELS || labels.contains_key(&share.namespace),
            "the server has listed more than {MAX_LABELS} shares; mount again"
        );
        ensure!(
            share.namespace.is_share() && *labels.entry(share.namespace).or_insert_with(|| label.clone()) == label,
            "the server gives {} the number of another namespace; repeat the command or mount again",
            path(share)
        );
        Ok(())
    }

    /// Refuses the key in a member's entry if this machine knows the share's real key.
    pub fn check_member_key(&self, share: &ShareInfo, key: &NamespaceKey) -> Result<()> {
        let (offered, path) = (key.fingerprint(), path(share));
        if self.is_derived(share, &offered) {
            return Ok(());
        }
        let accept = format!("run `kfs share --accept {path}`");
        match self.pinned(Subject::Share(share)).map_err(|error| anyhow!("{error:#}; {accept}"))? {
            Some(pinned) if pinned != offered => bail!(
                "the key of {path} has changed; if its owner confirms that the share was created again, {accept}, and \
                 otherwise tell your administrator"
            ),
            None if self.looks_own(share) => bail!(
                "the server's key for {path} is not yours; if you created that share, tell your administrator. If a \
                 removed user of your name did, {accept}"
            ),
            _ => Ok(()),
        }
    }

    /// Whether the user may act as the owner of a transferred share. Pins the secret if so.
    pub fn admit_secret(&self, share: &ShareInfo, secret: &ShareSecret, pair: &KeyPair) -> Result<bool> {
        let offered = secret.fingerprint();
        if self.is_derived(share, &offered) {
            return Ok(true);
        }
        if let Some(pinned) = self.pinned(Subject::Share(share))? {
            return Ok(pinned == offered);
        }
        let proof = share.owner_keys.as_ref().and_then(|keys| keys.proof.as_ref());
        let is_admitted = match proof {
            Some(proof) if !proof.verify(share, secret, pair, &self.home) => false,
            Some(TransferProof::Administrator { .. }) => true,
            _ if self.looks_own(share) => false,
            Some(TransferProof::Giver { user, .. }) => match self.pinned(Subject::User(&user.name))? {
                Some(pinned) => pinned == user.fingerprint(),
                None => self.admit_first_use(share, &format!("{} (key {})", user.name, user.fingerprint()))?,
            },
            _ => self.admit_first_use(share, "an older kfs")?,
        };
        if is_admitted {
            self.try_pin(Subject::Share(share), &offered);
        }
        Ok(is_admitted)
    }

    /// Pins a key that the user vouches for.
    pub fn accept(&self, share: &ShareInfo, key: &NamespaceKey) -> Result<()> {
        let pins = self.pins.as_ref().context("no directory for known keys; set XDG_STATE_HOME or HOME")?;
        pins.write(Subject::Share(share), &key.fingerprint())
    }

    /// Records that this machine has listed the user's shares. A later transfer cannot pass for one that predates pins.
    pub fn note_listing(&self) {
        if !matches!(self.pinned(Subject::FirstListing), Ok(Some(_))) {
            self.try_pin(Subject::FirstListing, &self.home.fingerprint());
        }
    }

    /// Whether to trust an unverifiable transfer on first use. Without a pin of the creator, demanding a proof is
    /// useless: the server could invent the giver's key.
    fn admit_first_use(&self, share: &ShareInfo, giver: &str) -> Result<bool> {
        if self.pinned(Subject::User(&share.owner))?.is_some() && self.pinned(Subject::FirstListing)?.is_some() {
            return Ok(false);
        }
        if self.pins.is_some() {
            // Commands keep no log.
            let path = path(share);
            kfs_sys::logs::say(format_args!("kfs: {path} was transferred to you by {giver}; trusting it on first use"));
        }
        Ok(true)
    }

    fn looks_own(&self, share: &ShareInfo) -> bool {
        share.owner == self.own.name || share.origin.namespace() == self.own.home
    }

    /// Whether the share's key with this fingerprint derives from the user's home key.
    fn is_derived(&self, share: &ShareInfo, fingerprint: &str) -> bool {
        self.looks_own(share)
            && ShareSecret::derive(&self.home, share.namespace, &share.salt).fingerprint() == fingerprint
    }

    fn pinned(&self, subject: Subject) -> Result<Option<String>> {
        self.pins.as_ref().map_or(Ok(None), |pins| pins.read(subject))
    }

    /// Pins a key and only logs a failure, because clients also run without a writable state directory.
    fn try_pin(&self, subject: Subject, fingerprint: &str) {
        if let Some(Err(error)) = self.pins.as_ref().map(|pins| pins.write(subject, fingerprint)) {
            tracing::info!("a key stays unpinned: {error:#}");
        }
    }
}

/// The share's path, quoted for a shell.
fn path(share: &ShareInfo) -> String {
    quoted(Path::new("/").join(crate::share_path::relative_path(share)))
}
