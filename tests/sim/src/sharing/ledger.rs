//! The model of the sharing scenario: who may have had which role when, and which files were written.
//!
//! A grant counts from the start of its command, and a revocation from the end of its command.

use crate::bus::Bus;
use kfs_base::mutex::lock;
use proto::NamespaceId;
use proto::message::Role;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::time::Instant;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeviceId {
    pub user: usize,
    pub number: usize,
}

impl fmt::Display for DeviceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "user{}-device{}", self.user, self.number)
    }
}

/// A file that a device has tried to write. Each has its own name and never changes.
#[derive(Clone)]
pub struct File {
    pub name: String,
    pub content: Vec<u8>,
    pub author: DeviceId,
    pub started: Instant,
    pub is_synced: bool,
}

#[derive(Clone)]
pub struct Ledger {
    bus: Bus,
    state: Arc<Mutex<State>>,
}

/// A role, with its start and end.
type Period = (Option<Role>, Instant, Option<Instant>);

#[derive(Default)]
struct State {
    roles: BTreeMap<(NamespaceId, usize), Vec<Period>>,
    revoked: BTreeMap<DeviceId, Instant>,
    files: BTreeMap<NamespaceId, Vec<File>>,
    successes: usize,
}

impl Ledger {
    pub fn new(bus: Bus) -> Ledger {
        Ledger { bus, state: Arc::default() }
    }

    pub async fn change_role<T>(
        &self,
        share: NamespaceId,
        user: usize,
        role: Option<Role>,
        command: impl Future<Output = T>,
    ) -> T {
        self.state().roles.entry((share, user)).or_default().push((role, Instant::now(), None));
        let result = command.await;
        if let [.., (_, _, end), _] = &mut self.state().roles.entry((share, user)).or_default()[..] {
            *end = Some(Instant::now());
        }
        self.succeeded(format_args!("user{user} is {role:?} in {}", share.0));
        result
    }

    pub async fn revoke_device(&self, device: DeviceId, command: impl Future<Output = ()>) {
        command.await;
        self.state().revoked.insert(device, Instant::now());
        self.succeeded(format_args!("{device} is revoked"));
    }

    /// The highest role that a device may have had between `since` and now.
    pub fn highest_role(&self, share: NamespaceId, device: DeviceId, since: Instant) -> Option<Role> {
        let state = self.state();
        let until = state.revoked.get(&device).copied().unwrap_or_else(Instant::now);
        let overlaps = |(_, start, end): &&Period| since.max(*start) <= end.map_or(until, |end| end.min(until));
        state.roles.get(&(share, device.user))?.iter().filter(overlaps).map(|(role, ..)| *role).max()?
    }

    pub fn add_file(&self, share: NamespaceId, file: File) {
        self.state().files.entry(share).or_default().push(file);
    }

    pub fn files(&self, share: NamespaceId) -> Vec<File> {
        self.state().files.get(&share).cloned().unwrap_or_default()
    }

    pub fn succeeded(&self, operation: fmt::Arguments<'_>) {
        self.bus.trace(operation);
        self.state().successes += 1;
    }

    pub fn successes(&self) -> usize {
        self.state().successes
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}
