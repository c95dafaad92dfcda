//! Decides which of the keys in a server's replies a client may use; see "Key verification" in `proto/SECURITY.md`.
//!
//! Anyone can encrypt a key to the user, so decrypting one proves nothing.

use super::known_keys::{KnownKeys, Subject, path_fingerprint};
use anyhow::{Context, Result, anyhow, ensure};
use kfs_base::escape::quoted;
use kfs_base::mutex::lock;
use proto::keys::{KeyPair, NamespaceKey, ShareSecret};
use proto::message::{HandoverProof, Role, ShareInfo, UserKey, UserName};
use proto::{Ino, Name, NamespaceId};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Mutex;

/// The limit on shares in `Trust::labels`. Further shares are refused, because the server could change an evicted
/// label.
const MAX_LABELS: usize = 1 << 17;

/// Shared by a client, its siblings and its sessions in shares.
pub struct Trust {
    own: UserKey,
    home: NamespaceKey,
    pins: Option<KnownKeys>,
    /// This process's pins by file name, for a client that cannot write them. `labels` bounds their number.
    unwritten: Mutex<BTreeMap<String, String>>,
    /// Each share's creator, name and origin, as first seen.
    labels: Mutex<BTreeMap<NamespaceId, (UserName, Name, Ino)>>,
}

/// The key that a client of a share uses.
pub struct ShareKey {
    /// The share's path, quoted for a shell.
    pub path: String,
    pub fingerprint: String,
    /// The user has created the share on this machine, or accepted this key there.
    pub is_accepted: bool,
}

impl Trust {
    pub fn new(own: UserKey, home: NamespaceKey) -> Trust {
        Trust { own, home, pins: None, unwritten: Mutex::default(), labels: Mutex::default() }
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
        let trust = Trust { pins: Some(pins.inherit(&offered)), ..Trust::new(self.own.clone(), self.home.clone()) };
        if pinned.is_none() {
            trust.try_pin(Subject::Home, &offered);
        }
        Ok(trust)
    }

    pub fn home_key(&self) -> &NamespaceKey {
        &self.home
    }

    /// Fails if a share's creator, name or origin has changed. Callers find a share by its path and open it by its
    /// number, so the two must stay together.
    pub fn check_label(&self, share: &ShareInfo) -> Result<()> {
        let mut labels = lock(&self.labels);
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

    /// Refuses a share's key unless it matches the pin, in every role. The first key that passes is pinned.
    pub fn check_key(&self, share: &ShareInfo, offered: &str) -> Result<()> {
        let path = path(share);
        let accept = format!("run `kfs share --accept {path}`");
        if let Some(pinned) = self.share_pin(share).map_err(|error| anyhow!("{error:#}; {accept}"))? {
            ensure!(pinned == offered, changed_key(&path));
            return Ok(());
        }
        // `admit_secret` has pinned or withdrawn every other secret.
        ensure!(
            share.owner_keys.is_none(),
            "the proof of the transfer of {path} to you is false; tell your administrator, who can transfer it again"
        );
        let is_own = self.looks_own(share) || share.role == Some(Role::Owner);
        ensure!(
            !is_own || self.is_derived(share, offered),
            "the server's key for {path} is not yours; if you created that share, tell your administrator. If a \
             removed user of your name did, {accept}"
        );
        let is_unproven = !is_own && share.transferred_to.as_ref() == Some(&self.own.name);
        self.pin_share(share, if is_unproven { Subject::UnprovenShare(share) } else { Subject::Share(share) }, offered)
    }

    /// Whether the user stays the owner of a transferred share. Pins the secret unless its proof is false, so that
    /// [`Trust::check_key`] refuses that one.
    pub fn admit_secret(&self, share: &ShareInfo, secret: &ShareSecret, pair: &KeyPair) -> Result<bool> {
        let offered = secret.fingerprint();
        if self.share_pin(share)?.is_some_and(|pinned| pinned != offered) {
            return Ok(false);
        }
        if self.pinned(Subject::Share(share))?.is_some() {
            return Ok(true);
        }
        let is_admitted = match share.owner_keys.as_ref().and_then(|keys| keys.proof.as_ref()) {
            _ if self.is_derived(share, &offered) => true,
            Some(proof) if !proof.verify(share, secret, pair, &self.home) => {
                return Ok(self.share_pin(share)?.is_none());
            }
            Some(HandoverProof::Administrator { .. }) => true,
            _ if self.looks_own(share) => false,
            Some(HandoverProof::Giver { user, .. }) => match self.pinned(Subject::User(&user.name))? {
                Some(pinned) => pinned == user.fingerprint(),
                None => self.admit_first_use(share, &format!("{} (key {})", user.name, user.fingerprint()))?,
            },
            _ => self.admit_first_use(share, "an older kfs")?,
        };
        if is_admitted {
            self.pin_share(share, Subject::Share(share), &offered)?;
        }
        Ok(is_admitted)
    }

    /// Pins a key that the user vouches for.
    pub fn accept(&self, share: &ShareInfo, fingerprint: &str) -> Result<()> {
        let pins = self.pins.as_ref().context("no directory for known keys; set XDG_STATE_HOME or HOME")?;
        pins.write(Subject::PathOfKey(fingerprint), &path_fingerprint(share))?;
        pins.write(Subject::Share(share), fingerprint)?;
        pins.write(Subject::AcceptedShare(share), fingerprint)
    }

    /// Pins the key of a share that the user has just created. An earlier share may have had its path.
    pub fn pin_created(&self, share: &ShareInfo) -> Result<()> {
        let fingerprint = ShareSecret::derive(&self.home, share.namespace, &share.salt).fingerprint();
        self.pin_share(share, Subject::Share(share), &fingerprint)?;
        self.try_pin(Subject::AcceptedShare(share), &fingerprint);
        Ok(())
    }

    /// `None` unless the server has described a share with this number.
    pub fn describe(&self, namespace: NamespaceId, fingerprint: String) -> Option<ShareKey> {
        let (owner, name, _) = lock(&self.labels).get(&namespace)?.clone();
        let share = ShareInfo::new(namespace, owner, name, [0; 32]);
        let is_accepted = matches!(self.pinned(Subject::AcceptedShare(&share)), Ok(Some(it)) if it == fingerprint);
        Some(ShareKey { path: path(&share), fingerprint, is_accepted })
    }

    /// Records that this machine has listed the user's shares. A later transfer cannot pass for one that predates pins.
    pub fn note_listing(&self) {
        if self.pins.is_some() && !matches!(self.pinned(Subject::FirstListing), Ok(Some(_))) {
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

    fn share_pin(&self, share: &ShareInfo) -> Result<Option<String>> {
        self.pinned(Subject::Share(share))?
            .map_or_else(|| self.pinned(Subject::UnprovenShare(share)), |it| Ok(Some(it)))
    }

    fn pinned(&self, subject: Subject) -> Result<Option<String>> {
        let unwritten = lock(&self.unwritten).get(&subject.file_name()).cloned();
        Ok(self.pins.as_ref().map_or(Ok(None), |pins| pins.read(subject))?.or(unwritten))
    }

    /// Fails if another share has this key. The server chooses the number and salt from which a key derives.
    fn pin_share(&self, share: &ShareInfo, subject: Subject, fingerprint: &str) -> Result<()> {
        let (holder, this) = (self.pinned(Subject::PathOfKey(fingerprint))?, path_fingerprint(share));
        ensure!(
            holder.is_none_or(|holder| holder == this),
            "the server gives {} the key of another share; tell your administrator",
            path(share)
        );
        self.try_pin(Subject::PathOfKey(fingerprint), &this);
        self.try_pin(subject, fingerprint);
        Ok(())
    }

    /// Falls back to memory, because clients also run without a writable state directory.
    fn try_pin(&self, subject: Subject, fingerprint: &str) {
        match self.pins.as_ref().map(|pins| pins.write(subject, fingerprint)) {
            Some(Ok(())) => return,
            Some(Err(error)) => tracing::info!("a key is pinned only until this program ends: {error:#}"),
            None => {}
        }
        lock(&self.unwritten).insert(subject.file_name(), fingerprint.into());
    }
}

/// The message for a share whose key is not the one that was stored for its `path`.
pub fn changed_key(path: &str) -> String {
    format!(
        "the key of {path} has changed; if that share was created again, run `kfs share --accept {path}` with the \
         --fingerprint that `kfs shares` prints where it was created, and otherwise tell your administrator"
    )
}

/// The share's path, quoted for a shell.
fn path(share: &ShareInfo) -> String {
    quoted(Path::new("/").join(crate::share_path::relative_path(share)))
}
