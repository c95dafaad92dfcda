//! Opens a filesystem for each mark that is being read, as a mount with `at=` does, and closes it when it is idle.
//!
//! The server tracks no lease on the past. Instead, the live session holds one lease on its whole history, which ends
//! with a purge, a change of snapshots or a revocation. Whatever was cached under an earlier grant of it is dropped.

use crate::volumes::{Volumes, open_error};
use kfs_base::mutex::lock;
use kfs_client::{CallError, Client, Grant, WaitLimit};
use kfs_fs::Fs;
use kfs_fs::error::FsError;
use proto::NamespaceId;
use proto::message::{Extension, HistoryRequest, Lease, Mark, MarkId};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep};

/// Each tree has a session and a metadata cache. Beyond this many, idle ones close at once.
const KEPT_OPEN: usize = 8;
const MAX_OPEN: usize = 256;
const IDLE_TIME: Duration = Duration::from_secs(30);

/// A grant of a live session's lease on its history. Equal ones prove that nothing was purged in between.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Watch(Option<(proto::SessionId, Grant)>);

type Key = (NamespaceId, MarkId);

pub struct Trees {
    volumes: Arc<Volumes>,
    open: Mutex<BTreeMap<Key, (Arc<Tree>, Instant)>>,
}

#[derive(Default)]
struct Tree {
    fs: OnceCell<Fs>,
    cached_under: Mutex<Option<Watch>>,
}

impl Watch {
    /// Asks for the lease unless the session has it.
    pub async fn of(live: &Fs, timeout: &WaitLimit) -> Result<Watch, FsError> {
        let client = live.client();
        let held = || client.requests().session().zip(client.promises().grant(&Lease::history(client.namespace())));
        if held().is_none() {
            client.requests().call(Extension::History(HistoryRequest::Watch), timeout).await?;
        }
        Ok(Watch(held()))
    }

    /// Whether data that was cached under `earlier` is still valid.
    pub fn continues(self, earlier: Watch) -> bool {
        self.0.is_some() && self == earlier
    }
}

impl Trees {
    pub fn new(volumes: Arc<Volumes>) -> Arc<Trees> {
        let trees = Arc::new(Trees { volumes, open: Mutex::default() });
        trees.volumes.past.get_or_init(|| Arc::downgrade(&trees));
        trees
    }

    pub fn clients(&self) -> Vec<Client> {
        lock(&self.open).values().filter_map(|(tree, _)| Some(tree.fs.get()?.client().clone())).collect()
    }

    /// The namespace of `live` at `mark`. `watch` is that of the current call.
    pub async fn at(self: &Arc<Self>, live: &Fs, mark: Mark, watch: Watch, timeout: &WaitLimit) -> Result<Fs, FsError> {
        let tree = self.entry((live.client().namespace(), mark.id))?;
        let open = async || {
            let client = live.client().at(mark).await.map_err(|error| open_error(error, live.client()))?;
            Ok::<_, FsError>(self.volumes.root().open_past(client, live, self.volumes.next_generation()))
        };
        let fs = match tree.fs.get() {
            Some(fs) => fs,
            None => Box::pin(timeout.wait(tree.fs.get_or_try_init(open))).await??,
        };
        let mut cached_under = lock(&tree.cached_under);
        if cached_under.replace(watch).is_some_and(|earlier| !watch.continues(earlier)) {
            fs.client().promises().forget_all();
        }
        Ok(fs.clone())
    }

    fn entry(self: &Arc<Self>, key: Key) -> Result<Arc<Tree>, FsError> {
        if !lock(&self.open).contains_key(&key) {
            self.close_idle();
        }
        let mut open = lock(&self.open);
        if open.len() >= MAX_OPEN && !open.contains_key(&key) {
            return Err(CallError::Overloaded.into());
        }
        let (tree, used) = open.entry(key).or_insert_with(|| {
            let tree = Arc::default();
            self.volumes.root().runtime().spawn(close_when_idle(Arc::downgrade(self), Arc::downgrade(&tree)));
            (tree, Instant::now())
        });
        *used = Instant::now();
        Ok(tree.clone())
    }

    fn close_idle(&self) {
        let mut open = lock(&self.open);
        let mut uses = Vec::from_iter(open.values().map(|(_, used)| *used));
        uses.sort_unstable();
        let oldest_kept = uses.len().checked_sub(KEPT_OPEN).map(|index| uses[index]);
        let closed = open.extract_if(.., |_, (tree, used)| {
            let is_due = used.elapsed() >= IDLE_TIME || Some(*used) < oldest_kept;
            is_due && Arc::strong_count(tree) == 1 && tree.fs.get().is_none_or(Fs::is_idle)
        });
        for client in closed.filter_map(|(_, (tree, _))| Some(tree.fs.get()?.client().clone())) {
            self.volumes.root().runtime().spawn(client.close());
        }
    }
}

async fn close_when_idle(trees: Weak<Trees>, tree: Weak<Tree>) {
    while tree.strong_count() > 0 {
        sleep(IDLE_TIME / 2).await;
        trees.upgrade().inspect(|trees| trees.close_idle());
    }
}
