//! The mount option `notify`: inotify events for the changes of other clients.
//!
//! The kernel creates events only for system calls. So a helper process repeats each change as a call on the mount, and
//! the mount replies to that process from memory.
//!
//! * The kernel caches no names on such a mount, so no other process can use an entry that was made for the helper.
//! * The feed is the queue: a follower reads one page at a time, on a session that holds no leases and recalls nothing.

mod dirs;
mod emitter;
mod follower;
pub mod helper;
mod items;
mod names;
mod planner;
mod script;
mod usage;

pub use emitter::Emitter;
pub use script::{ScriptedReply, is_placeholder};

use follower::Follower;
use kfs_base::mutex::lock;
use kfs_client::RequestTimes;
use kfs_fs::Stat;
use kfs_routing::Volumes;
use proto::{Ino, NamespaceId};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// How long a mount, or the first lookup of a share, waits for its feed.
const START_TIMEOUT: Duration = Duration::from_secs(15);
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const UNUSED_INTERVAL: Duration = Duration::from_secs(30);

/// Runs a follower for the mount's root, and for each share that the kernel knows.
pub struct Notifier {
    pub emitter: Arc<Emitter>,
    volumes: Arc<Volumes>,
    /// The timestamps of this mount's requests, which identify its own changes in the feed.
    own_times: Arc<RequestTimes>,
    /// Whether each namespace's follower has tried to open its feed, and the deadline for waiting for that.
    followed: Mutex<BTreeMap<NamespaceId, (watch::Receiver<bool>, Instant)>>,
    is_stopped: watch::Sender<bool>,
}

impl Notifier {
    /// Starts following the change feed of the mount's root. Call this before the mount changes anything.
    pub async fn start(volumes: Arc<Volumes>) -> Arc<Notifier> {
        let (root, own_times) = (volumes.root().clone(), Arc::<RequestTimes>::default());
        root.client().requests().record_times(own_times.clone());
        let emitter = Arc::new(Emitter::new(root.cached().last_root_stat()));
        let (followed, is_stopped) = Default::default();
        let notifier = Arc::new(Notifier { emitter, volumes, own_times, followed, is_stopped });
        notifier.follow(root.mounted_dir()).await;
        let (emitter, mut is_stopped) = (notifier.emitter.clone(), notifier.is_stopped.subscribe());
        root.runtime().spawn(async move {
            while timeout(RETRY_INTERVAL, is_stopped.changed()).await.is_err() {
                emitter.retry_deferred().await;
            }
        });
        notifier
    }

    /// Records a name that a lookup found and, for a share's root, follows that share's change feed. Call this before
    /// replying, so that a new inotify watch on the share misses nothing.
    pub async fn found(self: &Arc<Self>, dir: u64, name: &[u8], stat: &Stat) {
        self.emitter.names().add(dir, name, stat);
        self.emitter.wait_for_real_name(stat.ino).await;
        let ino = Ino(stat.ino);
        if ino.namespace().is_share() && ino == Ino::root(ino.namespace()) {
            self.follow(ino).await;
        }
    }

    /// Ends the followers' sessions.
    pub async fn stop(&self) {
        self.is_stopped.send_replace(true);
        let _ = timeout(STOP_TIMEOUT, self.is_stopped.closed()).await;
        self.emitter.pause().await;
    }

    async fn follow(self: &Arc<Self>, root: Ino) {
        let spawn = || {
            let (started, start) = watch::channel(false);
            self.volumes.root().runtime().spawn(self.clone().run(root, started));
            (start, Instant::now() + START_TIMEOUT)
        };
        let (mut start, deadline) = lock(&self.followed).entry(root.namespace()).or_insert_with(spawn).clone();
        let _ = timeout_at(deadline, start.wait_for(|has_tried| *has_tried)).await;
    }

    async fn run(self: Arc<Self>, root: Ino, started: watch::Sender<bool>) {
        let (mut is_stopped, mut follower) = (self.is_stopped.subscribe(), None);
        let work = async {
            let opened = self.open_follower(root, &started).await;
            follower.insert(opened).run().await;
        };
        tokio::select! {
            () = work => {}
            () = self.until_unused(root) => {}
            () = async { drop(is_stopped.wait_for(|is_stopped| *is_stopped).await) } => {}
        }
        if let Some(follower) = follower {
            follower.close().await;
        }
    }

    async fn open_follower(self: &Arc<Self>, root: Ino, started: &watch::Sender<bool>) -> Follower {
        let started_at = Instant::now();
        loop {
            match Follower::open(self.clone(), root).await {
                Ok(follower) => {
                    // After a late start, ask for a rescan: programs may have added watches before the feed opened.
                    if started.send_replace(true) || started_at.elapsed() > START_TIMEOUT / 2 {
                        follower.touch_all().await;
                    }
                    return follower;
                }
                Err(error) => {
                    if !started.send_replace(true) {
                        tracing::warn!("no events until the change feed opens: {error:#}; trying again");
                    }
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Waits until the share at `root` is inaccessible or the kernel has dropped its inode. An inotify watch pins its
    /// inode, so nobody watches a dropped share. Never returns for the mount's root.
    async fn until_unused(&self, root: Ino) {
        if root == self.volumes.root().mounted_dir() {
            return std::future::pending().await;
        }
        loop {
            sleep(UNUSED_INTERVAL).await;
            let mut followed = lock(&self.followed);
            if !self.volumes.is_accessible(root.namespace()) || self.emitter.names().stat(root.0).is_none() {
                followed.remove(&root.namespace());
                return;
            }
        }
    }
}
