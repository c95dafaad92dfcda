//! The filesystems of one mount: its root, and each share while it is in use.
//!
//! An unused share costs only its entry in the list. A share that the user has lost is closed, and its unsent changes
//! are saved as conflicts.

use super::history::{Trees, pin_share};
use super::journals;
use futures_util::future::join_all;
use kfs_base::mutex::lock;
use kfs_client::lending::Host;
use kfs_client::{
    AccountError, BufferedWrite, CallError, Client, FlushedSessions, JournalConfig, LossMark, WaitLimit, describe_inode,
};
use kfs_engines::history::when::Moment;
use kfs_engines::remote::Tree;
use kfs_engines::remote::place::{is_own, is_visible, share_path};
use kfs_engines::remote::session::Session;
use kfs_fs::error::FsError;
use kfs_fs::{Fs, FsConfig, Kernel, KernelInvalidation, Owners, ROOT, Unsent};
use proto::message::{Folder, ShareInfo};
use proto::{Ino, NamespaceId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::{Notify, OnceCell, watch};
use tokio::time::{Instant, sleep, timeout};

/// After this long, a lookup uses the last list of shares.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(5);
const UPKEEP_INTERVAL: Duration = Duration::from_secs(2);
/// Each open share has a session, a journal and a metadata cache. Only this many stay open for [`LONG_IDLE`].
const KEPT_OPEN: usize = 8;
const LONG_IDLE: Duration = Duration::from_secs(600);
/// The idle time after which shares beyond [`KEPT_OPEN`] close. It exceeds the kernel's TTL for names and attributes.
const SHORT_IDLE: Duration = Duration::from_secs(3);
/// With `offline_reads`, this many shares with cached names stay open however long they are idle.
const KEPT_FOR_OFFLINE: usize = 128;
/// The pause after a registration of folders has failed. Each attempt may read the whole home.
const REGISTRATION_RETRY: Duration = Duration::from_secs(300);
pub const SETID_BITS: u32 = 0o6000;

pub struct Volumes {
    root: Fs,
    /// See [`Volumes::home_fs`].
    home_fs: OnceCell<Fs>,
    /// The location of earlier mounts' journals, set even if this mount keeps no journal.
    journals: Option<JournalConfig>,
    kernel: OnceLock<Arc<dyn Kernel>>,
    /// The time that a mount of the past shows.
    at: OnceLock<Moment>,
    shares: Mutex<Arc<[ShareInfo]>>,
    /// Orders the updates of `shares`.
    refreshing: tokio::sync::Mutex<()>,
    /// Fires once the server announces a change that `shares` lacks.
    announcements: Mutex<Option<watch::Receiver<()>>>,
    /// Makes the many links of a listing wait for one refresh.
    following: tokio::sync::Mutex<()>,
    is_outdated: AtomicBool,
    refreshed: Notify,
    /// Locked while folders are being registered.
    next_registration: Arc<tokio::sync::Mutex<Instant>>,
    slots: Mutex<BTreeMap<NamespaceId, Slot>>,
    /// The filesystems of `.kfs-history`.
    pub(crate) past: OnceLock<Weak<Trees>>,
    openings: AtomicU64,
    /// Whether the journals that a killed mount has left for shares are sent.
    replayed: watch::Sender<bool>,
}

#[derive(Default)]
struct Slot {
    /// The share's filesystem and the time of its last use.
    open: Option<(Fs, Instant)>,
    /// Held while the share opens or closes.
    gate: Arc<tokio::sync::Mutex<()>>,
}

/// A share's settings. Other users' numeric owners mean nothing here, and their setuid programs are not trusted.
pub fn share_config(home: &FsConfig, share: &Client) -> FsConfig {
    let role = share.role();
    // Root may set any group, but another machine's number must not admit a group of this one.
    let every_gid = !(home.owners.keep_numbers && home.is_private);
    let owners = match share.keys().is_creator() {
        true => home.owners,
        false => Owners { keep_numbers: false, every_uid: true, every_gid, ..home.owners },
    };
    FsConfig {
        owners: Owners { umask: owners.umask | SETID_BITS, ..owners },
        relatime: home.relatime && role.can_write(),
        merge_from: home.merge_from.filter(|_| role.can_write()),
        ..home.clone()
    }
}

#[derive(Default, Serialize, Deserialize)]
pub struct ShareStatus {
    pub path: String,
    pub access: String,
    pub client: kfs_client::ClientStatus,
}

impl Volumes {
    /// Creates the set without background tasks, unlike [`Volumes::start`]. It learns of shares only when a lookup
    /// misses, and never closes them.
    pub fn new(root: Fs, journals: Option<JournalConfig>) -> Arc<Volumes> {
        Arc::new(Volumes {
            root,
            home_fs: OnceCell::new(),
            journals,
            kernel: OnceLock::new(),
            at: OnceLock::new(),
            shares: Mutex::default(),
            refreshing: tokio::sync::Mutex::default(),
            announcements: Mutex::default(),
            following: tokio::sync::Mutex::default(),
            is_outdated: AtomicBool::new(true),
            refreshed: Notify::new(),
            next_registration: Arc::new(Instant::now().into()),
            slots: Mutex::default(),
            past: OnceLock::new(),
            openings: AtomicU64::new(1),
            replayed: watch::Sender::new(true),
        })
    }

    /// Loads the user's shares, and follows them for as long as the runtime runs.
    pub async fn start(root: Fs, journals: Option<JournalConfig>) -> Arc<Volumes> {
        let volumes = Volumes::new(root, journals);
        let mut changes = volumes.home().account().share_changes();
        volumes.refresh().await;
        let kept = volumes.clone();
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    Ok(()) = changes.changed() => {
                        // The new list comes too late for an `rm -r` that directly follows a transfer.
                        kept.expire_folders(kept.shares().iter().filter(|share| is_own(share)));
                        kept.refresh().await;
                    }
                    () = kept.refreshed.notified() => {}
                    () = sleep(UPKEEP_INTERVAL) => if kept.needs_refresh() { kept.refresh().await },
                }
                kept.close_unused();
            }
        });
        let registering = volumes.clone();
        tokio::spawn(async move {
            while !registering.root.client().namespace().is_share() {
                registering.register_folders().await;
                sleep(UPKEEP_INTERVAL).await;
            }
        });
        if let Some(config) = volumes.journals.clone() {
            let (listed, replayed) = (volumes.clone(), volumes.replayed.clone());
            replayed.send_replace(false);
            let shares = move || (!listed.is_outdated.load(Ordering::Relaxed)).then(|| listed.shares());
            tokio::spawn(journals::watch(volumes.home().clone(), config, replayed, shares));
        }
        volumes
    }

    pub fn root(&self) -> &Fs {
        &self.root
    }

    pub fn home(&self) -> &Client {
        self.root.client().home()
    }

    /// The home's filesystem, for reading its history. A mount of a share opens it on first use.
    pub async fn home_fs(&self, timeout: &WaitLimit) -> Result<Fs, FsError> {
        if !self.root.client().namespace().is_share() {
            return Ok(self.root.clone());
        }
        let open = || self.root.open_beside(self.home().clone(), self.root.config().clone(), self.next_generation());
        Box::pin(timeout.wait(self.home_fs.get_or_try_init(open))).await?.cloned()
    }

    /// Gives a new filesystem handle numbers of its own.
    pub fn next_generation(&self) -> u64 {
        self.openings.fetch_add(1, Ordering::Relaxed)
    }

    /// Makes the mount a lender of its login. `state` is the directory in which it pins keys.
    pub fn host(self: &Arc<Self>, state: Option<PathBuf>) -> Arc<Host> {
        let volumes = self.clone();
        Host::new(self.home().clone(), state, move || {
            let clients = Vec::from_iter(volumes.all().iter().map(|fs| fs.client().clone()));
            let session_of = |client: &Client| Some((client.namespace(), client.requests().session()?));
            let sessions = clients.iter().chain([volumes.home()]).filter_map(session_of).collect();
            if volumes.unsent().is_empty() { sessions } else { FlushedSessions::new() }
        })
    }

    pub fn set_kernel(&self, kernel: Arc<dyn Kernel>) {
        self.root.set_kernel(self.kernel.get_or_init(|| kernel).clone());
    }

    /// Makes the shares show the past that the root is pinned to. Call this before any is opened.
    pub fn set_moment(&self, at: Moment) {
        self.at.get_or_init(|| at);
    }

    /// The namespace of an inode that is not virtual.
    pub fn namespace(&self, ino: u64) -> NamespaceId {
        if ino == ROOT { self.root.client().namespace() } else { Ino(ino).namespace() }
    }

    /// The last known list of shares, including unfinished and former ones.
    pub fn shares(&self) -> Arc<[ShareInfo]> {
        lock(&self.shares).clone()
    }

    pub fn is_accessible(&self, namespace: NamespaceId) -> bool {
        self.share(namespace).is_some_and(|share| is_visible(&share))
    }

    /// Reloads the list of shares. Keeps the last list if the server does not reply.
    pub async fn refresh(&self) {
        let load = async {
            let _ordered = self.refreshing.lock().await;
            let announcements = self.home().account().share_changes();
            let shares = self
                .home()
                .account()
                .shares()
                .await
                .inspect_err(|error| tracing::debug!("cannot list shares: {error}"));
            shares.map(|shares| self.set_shares(shares, announcements)).is_ok()
        };
        let is_loaded = !self.home().health().is_offline() && timeout(REFRESH_TIMEOUT, load).await == Ok(true);
        self.is_outdated.store(!is_loaded, Ordering::Relaxed);
        self.refreshed.notify_one();
    }

    /// Reloads the list of shares if the server has announced a change, unless the last attempt has failed.
    pub async fn follow_announcement(&self) {
        let _turn = self.following.lock().await;
        let is_announced = lock(&self.announcements).as_ref().is_some_and(|it| it.has_changed().unwrap_or(false));
        if is_announced && !self.is_outdated.load(Ordering::Relaxed) {
            self.refresh().await;
        }
    }

    /// Whether the server has yet to learn where the user's folder for this share is.
    pub fn is_unregistered(&self, share: &ShareInfo) -> bool {
        share.folder == Folder::Unknown && is_own(share)
    }

    /// Registers the folders of the shares that 0.1 has made, or waits for the attempt that is running.
    pub async fn register_folders(self: &Arc<Self>) {
        let mut next = self.next_registration.clone().lock_owned().await;
        if !self.has_unregistered() || Instant::now() < *next || self.home().health().is_offline() {
            return;
        }
        let volumes = self.clone();
        // A task, so that an interrupted caller does not end the search.
        let attempt = self.root.runtime().spawn(async move {
            if let Err(error) = Box::pin(register(volumes.home())).await {
                tracing::warn!("cannot register the shared folders, so some may appear as symlinks for now: {error:#}");
            }
            volumes.refresh().await;
            if volumes.has_unregistered() {
                *next = Instant::now() + REGISTRATION_RETRY;
            }
        });
        let _ = attempt.await;
    }

    /// The namespace's filesystem, if it is open.
    pub fn get(&self, namespace: NamespaceId) -> Option<Fs> {
        if namespace == self.root.client().namespace() {
            return Some(self.root.clone());
        }
        let mut slots = lock(&self.slots);
        let (fs, used) = slots.get_mut(&namespace)?.open.as_mut()?;
        *used = Instant::now();
        Some(fs.clone())
    }

    pub async fn open(self: &Arc<Self>, namespace: NamespaceId, timeout: &WaitLimit) -> Result<Fs, FsError> {
        match self.get(namespace) {
            Some(fs) => Ok(fs),
            None => Box::pin(timeout.wait(self.clone().open_once(namespace))).await?,
        }
    }

    /// The root and the open shares.
    pub fn all(&self) -> Vec<Fs> {
        std::iter::once(self.root.clone()).chain(self.open_shares()).collect()
    }

    /// Makes all changes so far durable, in the root and in every share. A failure in one does not stop the others.
    pub async fn fsync_all(&self, timeout: &WaitLimit) -> Result<(), FsError> {
        let mut all = self.all();
        // A share that the user cannot change must not fail the call, unless it has earlier changes.
        all.retain(|fs| {
            let client = fs.client();
            !client.namespace().is_share()
                || client.role().can_write() && !client.health().is_login_refused()
                || !fs.flusher().unsent().is_empty()
        });
        join_all(all.iter().map(|fs| fs.flusher().fsync_all(timeout))).await.into_iter().collect::<Result<(), _>>()?;
        let mut replayed = self.replayed.subscribe();
        // The channel cannot close: `self` holds the sender.
        timeout.wait(async { drop(replayed.wait_for(|is_done| *is_done).await) }).await?;
        Ok(timeout.wait(self.wait_for_closing()).await?)
    }

    /// Saves the rejected changes as conflicts, including those that closed shares have left in their journals.
    pub async fn save_conflicts(&self) -> anyhow::Result<()> {
        let saved = join_all(self.all().iter().map(|fs| fs.client().durability().save_conflicts())).await;
        saved.into_iter().collect::<Result<(), _>>()?;
        match &self.journals {
            Some(config) => journals::settle_all(self.home(), &self.shares(), config).await,
            None => Ok(()),
        }
    }

    /// Whether an ended mount of this user has left changes that no client has replayed yet.
    pub async fn has_orphaned_journals(&self) -> anyhow::Result<bool> {
        let Some(journals) = &self.journals else { return Ok(false) };
        // Wait for the replay lock, because a journal that another client is replaying does not appear orphaned.
        let _turn = self.home().recovery().turn(journals).await?;
        let (home, dir) = (self.home().clone(), journals.dir.clone());
        Ok(!tokio::task::spawn_blocking(move || home.recovery().left_journals(&dir)).await??.is_empty())
    }

    pub fn unsent(&self) -> Vec<Unsent> {
        let mut all = self.root.flusher().unsent();
        for fs in self.open_shares() {
            let path = self.path(&fs);
            let unsent = fs.flusher().unsent().into_iter();
            all.extend(unsent.map(|unsent| Unsent { what: format!("{} in {path:?}", unsent.what), ..unsent }));
        }
        all
    }

    /// [`kfs_client::Requests::failed_calls`] of the home and of all shares, including closed ones.
    pub fn failed_calls(&self) -> Vec<String> {
        let mut all = self.root.client().requests().failed_calls();
        for share in self.shares().iter().filter(|share| share.namespace != self.root.client().namespace()) {
            let path = String::from_utf8_lossy(&share_path(share)).into_owned();
            all.extend(
                self.home()
                    .requests()
                    .failed_calls_in(share.namespace)
                    .iter()
                    .map(|call| format!("{call} in {path:?}")),
            );
        }
        all
    }

    /// The open shares, for `kfs status`.
    pub fn status(&self) -> Vec<ShareStatus> {
        let status = |fs: &Fs| ShareStatus {
            path: self.path(fs),
            access: fs.client().role().to_string(),
            client: fs.client().status(),
        };
        self.open_shares().iter().map(status).collect()
    }

    /// At an unmount: a session that the server refuses can never upload its buffers, so they become conflicts.
    pub async fn save_refused(&self) {
        let _ = timeout(self.home().timeout(), self.wait_for_closing()).await;
        for fs in self.all().iter().filter(|fs| fs.client().health().is_login_refused()) {
            self.save(fs, fs.flusher().take_buffered_writes(), false).await;
        }
    }

    /// Ends all sessions.
    pub async fn close(&self) {
        let past = self.past.get().and_then(Weak::upgrade).map(|trees| trees.clients()).unwrap_or_default();
        join_all(self.open_shares().iter().map(|fs| fs.client().clone()).chain(past).map(Client::close)).await;
        super::close(self.root.client()).await;
    }

    /// Waits for the shares that are closing, which may still be sending or saving their changes.
    async fn wait_for_closing(&self) {
        let gates = Vec::from_iter(lock(&self.slots).values().map(|slot| slot.gate.clone()));
        for gate in gates {
            drop(gate.lock().await);
        }
    }

    async fn open_once(self: Arc<Self>, namespace: NamespaceId) -> Result<Fs, FsError> {
        let gate = lock(&self.slots).entry(namespace).or_default().gate.clone();
        let gate = gate.lock_owned().await;
        if let Some(fs) = self.get(namespace) {
            return Ok(fs);
        }
        // A task, so that an interrupted caller leaves no half-open session.
        let opening = self.root.runtime().clone().spawn(async move {
            let fs = self.connect(namespace).await?;
            lock(&self.slots).entry(namespace).or_default().open = Some((fs.clone(), Instant::now()));
            drop(gate);
            Ok(fs)
        });
        opening.await.map_err(|_| CallError::Closed)?
    }

    async fn connect(&self, namespace: NamespaceId) -> Result<Fs, FsError> {
        let share = self.share(namespace).filter(is_visible).ok_or(CallError::ShutOut)?;
        let client = journals::open(self.home(), &share, self.journals.as_ref()).await.map_err(|error| {
            tracing::warn!("cannot open the share {:?} of {}: {error}", share.name, share.owner);
            open_error(error, self.home())
        })?;
        let config = share_config(self.root.config(), &client);
        let open = async {
            if let (Some(at), Some(mark)) = (self.at.get(), self.root.client().requests().pinned()) {
                pin_share(&client, at, mark).await?;
            }
            self.root.open_beside(client.clone(), config, self.next_generation()).await
        };
        let opened = open.await;
        match (&opened, self.kernel.get()) {
            (Ok(fs), Some(kernel)) => fs.set_kernel(kernel.clone()),
            (Ok(_), None) => {}
            (Err(_), _) => client.close().await,
        }
        opened
    }

    fn set_shares(&self, shares: Vec<ShareInfo>, announcements: watch::Receiver<()>) {
        let earlier = std::mem::replace(&mut *lock(&self.shares), shares.into());
        *lock(&self.announcements) = Some(announcements);
        let has_new_role = |old: &&ShareInfo| self.share(old.namespace).is_some_and(|new| new.role != old.role);
        self.expire_folders(earlier.iter().filter(has_new_role));
    }

    /// Expires the kernel's entries for these shares' links, which a transfer turns from folders into symlinks, or back.
    fn expire_folders<'a>(&self, shares: impl Iterator<Item = &'a ShareInfo>) {
        let place = |link| Some((self.root.cached().last_parent(link)?, self.root.client().names().get(link)?.1));
        let names = Vec::from_iter(shares.filter_map(|share| place(share.folder.link()?)));
        if let Some(kernel) = self.kernel.get().filter(|_| !names.is_empty()) {
            kernel.forget(KernelInvalidation { inodes: Vec::new(), names }, Box::new(|| ()));
        }
    }

    fn has_unregistered(&self) -> bool {
        self.shares().iter().any(|share| self.is_unregistered(share))
    }

    /// Whether to reload the list of shares. A refused login means that a share was revoked, even if the announcement
    /// was lost.
    fn needs_refresh(&self) -> bool {
        let is_suspect = self.is_outdated.load(Ordering::Relaxed)
            || self.open_shares().iter().any(|fs| fs.client().health().is_login_refused());
        is_suspect && !self.home().health().is_login_refused()
    }

    /// Starts closing revoked and idle shares.
    fn close_unused(self: &Arc<Self>) {
        let mut slots = lock(&self.slots);
        let mut by_use = Vec::from_iter(slots.iter_mut().filter(|(_, slot)| slot.open.is_some()));
        by_use.sort_by_key(|(_, slot)| std::cmp::Reverse(slot.open.as_ref().map(|(_, used)| *used)));
        let mut kept_for_offline = 0;
        for (rank, (namespace, slot)) in by_use.into_iter().enumerate() {
            let is_revoked = !self.is_accessible(*namespace);
            let has_names = slot.open.as_ref().is_some_and(|(fs, _)| fs.cached().has_offline_names());
            if has_names && !is_revoked && kept_for_offline < KEPT_FOR_OFFLINE {
                kept_for_offline += 1;
                continue;
            }
            let limit = if rank < KEPT_OPEN { LONG_IDLE } else { SHORT_IDLE };
            let is_due = |(fs, used): &mut (Fs, Instant)| {
                // The next `kfs flush` must still find a failed write.
                let is_idle = || {
                    fs.is_idle()
                        && !fs.flusher().losses().has_unreported()
                        && fs.client().durability().check(LossMark::LOGIN).is_ok()
                };
                is_revoked || used.elapsed() > limit && is_idle() && !self.home().health().is_offline()
            };
            let Ok(gate) = slot.gate.clone().try_lock_owned() else { continue };
            let Some((fs, _)) = slot.open.take_if(is_due) else { continue };
            let volumes = self.clone();
            tokio::spawn(async move {
                if is_revoked {
                    volumes.abandon(&fs).await
                } else {
                    fs.client().clone().close().await
                }
                drop(gate);
            });
        }
    }

    async fn abandon(&self, fs: &Fs) {
        fs.flusher().losses().take_unreported().iter().for_each(|what| self.inherit_loss(fs, what));
        let buffered = fs.flusher().take_buffered_writes();
        fs.client().clone().close().await;
        self.save(fs, buffered, true).await;
    }

    async fn save(&self, fs: &Fs, buffered: Vec<BufferedWrite>, with_journal: bool) {
        let written = BTreeSet::from_iter(buffered.iter().map(|write| write.ino));
        let (config, client) = (self.journals.clone(), fs.client().clone());
        let saving = tokio::task::spawn_blocking(move || {
            let config = config?;
            let lost = if buffered.is_empty() {
                BTreeSet::new()
            } else {
                client.recovery().abandon_writes(&buffered, &config)
            };
            // The next flush tries again.
            if with_journal && let Err(error) = client.recovery().abandon_journals(client.keys(), &config) {
                tracing::warn!("{error}");
            }
            Some(lost)
        });
        for ino in saving.await.ok().flatten().unwrap_or(written) {
            let file = describe_inode(ino, |ino| fs.client().names().path(ino));
            let reason = "access was revoked, and the state directory cannot be written";
            self.inherit_loss(fs, &format!("{file} lacks a change that could not be saved: {reason}"));
        }
    }

    /// Lists a loss of a volume that is closing with those of the root, where the next flush finds it.
    fn inherit_loss(&self, fs: &Fs, what: &str) {
        match fs.client().namespace().is_share() {
            true => self.root.flusher().note_loss(&format!("in {:?}: {what}", self.path(fs))),
            false => self.root.flusher().note_loss(what),
        }
    }

    pub fn share(&self, namespace: NamespaceId) -> Option<ShareInfo> {
        self.shares().iter().find(|share| share.namespace == namespace).cloned()
    }

    fn open_shares(&self) -> Vec<Fs> {
        lock(&self.slots).values().filter_map(|slot| Some(slot.open.as_ref()?.0.clone())).collect()
    }

    fn path(&self, fs: &Fs) -> String {
        String::from_utf8_lossy(&self.share(fs.client().namespace()).as_ref().map(share_path).unwrap_or_default())
            .into_owned()
    }
}

/// The error of the call that needed a session which could not be opened.
pub fn open_error(error: AccountError, beside: &Client) -> CallError {
    match error {
        AccountError::Request(error) => error,
        AccountError::Connect(_) => CallError::TimedOut { waited: beside.timeout() },
        _ => CallError::ShutOut,
    }
}

/// Uses another session, which is never pinned, and whose changes invalidate the mount's caches.
async fn register(home: &Client) -> anyhow::Result<()> {
    let client = home.sibling().await?;
    let tree = Tree::live(Session(client.clone()), client.root());
    let listed = tree.shares().await;
    client.close().await;
    Ok(listed.map(drop)?)
}
