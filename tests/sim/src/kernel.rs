//! Simulates the kernel's side of FUSE: entry and attribute caches with timeouts, slow invalidations, inode references
//! and inode locks.

use super::rng::Rng;
use kfs_base::mutex::lock;
use kfs_client::WaitLimit;
use kfs_fs::error::FsError;
use kfs_fs::{DirEntry, Fs, KernelInvalidation, Stat};
use proto::message::Refusal;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The delay of an invalidation that is blocked by a lookup in flight. It exceeds every cache timeout.
const BLOCKED: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub struct Kernel(Arc<Mutex<State>>);

struct State {
    rng: Rng,
    names: BTreeMap<(u64, Vec<u8>), (Option<Stat>, Instant)>,
    inodes: BTreeMap<u64, (Stat, Instant)>,
    /// Counts changes made through this kernel, so that a reply that raced with one is not cached.
    changes: u64,
    /// Per-inode locks, which serialise modifying calls.
    locks: BTreeMap<u64, Arc<tokio::sync::Mutex<()>>>,
    /// Inodes for which the kernel holds a reference.
    referenced: BTreeSet<u64>,
    /// The number of running steps. Each may use any referenced inode.
    busy: u32,
}

impl State {
    /// The cached result of a lookup, if both entry and attributes are valid. Fetching only the attributes could find
    /// the inode gone.
    fn known(&self, dir: u64, name: &[u8]) -> Option<Option<Stat>> {
        let now = Instant::now();
        match self.names.get(&(dir, name.to_vec())).filter(|(_, until)| *until > now)? {
            (None, _) => Some(None),
            (Some(found), _) => {
                self.inodes.get(&found.ino).filter(|(_, until)| *until > now).map(|(stat, _)| Some(stat.clone()))
            }
        }
    }
}

impl Kernel {
    /// Creates a kernel and registers it with the mount.
    pub fn attach(fs: &Fs, client: usize, pace_ms: u32) -> Kernel {
        let rng = Rng::new(u64::from(pace_ms) << 16 | client as u64, "kernel");
        let state = State {
            rng,
            names: BTreeMap::new(),
            inodes: BTreeMap::new(),
            changes: 0,
            locks: BTreeMap::new(),
            referenced: BTreeSet::new(),
            busy: 0,
        };
        let kernel = Kernel(Arc::new(Mutex::new(state)));
        fs.set_kernel(Arc::new(kernel.clone()));
        kernel
    }

    /// Runs one step. Once no step is running, forgets the inodes that no cached entry refers to.
    pub async fn serve(&self, fs: &Fs, program: impl Future<Output = ()>) {
        self.state().busy += 1;
        program.await;
        let mut state = self.state();
        state.busy -= 1;
        if state.busy > 0 {
            return;
        }
        let named: BTreeSet<u64> = state.names.values().flat_map(|(found, _)| found).map(|found| found.ino).collect();
        let (kept, gone): (BTreeSet<u64>, BTreeSet<u64>) =
            std::mem::take(&mut state.referenced).into_iter().partition(|ino| named.contains(ino));
        state.referenced = kept;
        state.inodes.retain(|ino, _| !gone.contains(ino));
        drop(state);
        for ino in gone {
            fs.cached().forgotten(ino);
        }
    }

    /// Takes a reference to an inode.
    pub fn refer_to(&self, ino: u64) {
        self.state().referenced.insert(ino);
    }

    pub async fn lookup(&self, fs: &Fs, dir: u64, name: &[u8], p: &WaitLimit) -> Result<Option<Stat>, FsError> {
        if let Some(known) = self.state().known(dir, name) {
            return Ok(known);
        }
        let (showing, changes) = (fs.showing(), self.state().changes);
        let found = match fs.names().lookup(dir, name, p).await {
            Ok(stat) => Some(stat),
            Err(error) if error.is(Refusal::NotFound) => None,
            Err(error) => return Err(error),
        };
        let mut state = self.state();
        state.referenced.extend(found.iter().map(|stat| stat.ino));
        if state.changes == changes {
            let now = Instant::now();
            if let Some(stat) = &found {
                state.inodes.insert(stat.ino, (stat.clone(), now + showing.attributes(stat)));
            }
            state.names.insert((dir, name.to_vec()), (found.clone(), now + showing.name(dir, name)));
        }
        Ok(found)
    }

    pub async fn getattr(&self, fs: &Fs, ino: u64, p: &WaitLimit) -> Result<Stat, FsError> {
        let now = Instant::now();
        if let Some((stat, _)) = self.state().inodes.get(&ino).filter(|(_, until)| *until > now) {
            return Ok(stat.clone());
        }
        let (showing, changes) = (fs.showing(), self.state().changes);
        let stat = fs.attributes().getattr(ino, p).await?;
        let mut state = self.state();
        if state.changes == changes {
            state.inodes.insert(ino, (stat.clone(), Instant::now() + showing.attributes(&stat)));
        }
        Ok(stat)
    }

    /// Reads directory entries after `offset` and caches them, like readdirplus.
    pub async fn list(
        &self,
        fs: &Fs,
        dir: u64,
        (handle, offset): (u64, u64),
        p: &WaitLimit,
    ) -> Result<Vec<DirEntry>, FsError> {
        let (showing, changes) = (fs.showing(), self.state().changes);
        let entries = fs.directories().readdir(handle, offset, true, p).await?;
        let mut state = self.state();
        state.referenced.extend(entries.iter().flat_map(|entry| &entry.stat).map(|stat| stat.ino));
        if state.changes == changes {
            for entry in &entries {
                let Some(stat) = &entry.stat else { continue };
                let until = Instant::now() + showing.entry(dir, &entry.name, stat);
                state.inodes.insert(stat.ino, (stat.clone(), until));
                state.names.insert((dir, entry.name.clone()), (Some(stat.clone()), until));
            }
        }
        Ok(entries)
    }

    /// Drops all caches after a local change. A real kernel drops only the affected entries.
    pub fn changed(&self) {
        let mut state = self.state();
        state.changes += 1;
        state.names.clear();
        state.inodes.clear();
    }

    /// Runs a change of names or of a mode. Linux locks the directories throughout, so no program sees the new state
    /// and then the old. To match that, the caches are dropped after every poll, including the one that sends the
    /// request.
    pub fn changing<T>(&self, change: impl Future<Output = T>) -> impl Future<Output = T> {
        let mut change = Box::pin(change);
        std::future::poll_fn(move |context| {
            let polled = change.as_mut().poll(context);
            self.changed();
            polled
        })
    }

    /// Runs a modifying call under the inode's lock, then drops the inode's cached attributes.
    pub fn with_inode_lock<T>(&self, ino: u64, call: impl Future<Output = T>) -> impl Future<Output = T> {
        let call = Box::pin(call);
        let lock = self.state().locks.entry(ino).or_default().clone();
        let kernel = self.clone();
        async move {
            let _alone = lock.lock().await;
            let done = call.await;
            let mut state = kernel.state();
            state.changes += 1;
            state.inodes.remove(&ino);
            done
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }
}

impl kfs_fs::Kernel for Kernel {
    /// Pages are not simulated.
    fn inval_inode(&self, _ino: u64, _done: Option<oneshot::Sender<()>>) {}

    fn forget(&self, forget: KernelInvalidation, done: Box<dyn FnOnce() + Send>) {
        let takes = match self.state().rng.below(20) {
            0 => BLOCKED,
            more => Duration::from_micros(more * more * 50),
        };
        let kernel = self.clone();
        proto::task::spawn(async move {
            tokio::time::sleep(takes).await;
            let mut state = kernel.state();
            for ino in &forget.inodes {
                state.inodes.remove(ino);
            }
            for (dir, name) in &forget.names {
                state.names.remove(&(*dir, name.as_bytes().to_vec()));
            }
            drop(state);
            done();
        });
    }

    fn attributes_changed(&self, ino: u64) {
        self.state().inodes.remove(&ino);
    }

    fn forgets_names(&self) -> bool {
        true
    }
}
