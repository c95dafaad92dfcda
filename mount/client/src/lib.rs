//! The client side of the kfs protocol: login, ordered requests, cache leases, chunk transfers and the journal.
//!
//! Mounts, commands and tests all use [`Client`], which hands out the components that `mount/README.md` lists. The
//! caches of names, attributes and content are in `kfs-fs`.
//!
//! # Invariants
//!
//! * The server applies each change at most once, in the order of submission, across resends and new sessions.
//! * A change *completes locally*, before the server replies, only under a delegation and once the journal has it.
//! * The client retains an acknowledged change until a server has it on disk, and replays it if Kafka loses it.
//! * A journaled change that the server rejects after its caller has returned is saved as a conflict.
//! * A lease ends on the client before it ends on the server.
//!
//! # Terms
//!
//! A *view* is a request that reads metadata. A request's *order* is its sequence number within this client, and its
//! *number* is its sequence number within one session. A journal is *orphaned* when its mount has ended; the next
//! client *adopts* and replays it.
//!
//! # Read first
//!
//! 1. `src/core.rs`: the session's decisions, without clocks or I/O.
//! 2. `src/session.rs`: runs the core and carries out its actions.
//! 3. `src/journal.rs`: keeps changes across a crash.

mod account;
mod auth;
mod chunks;
pub mod conflicts;
pub mod connect;
mod connection;
pub mod content;
mod context;
pub(crate) mod core;
mod durability;
mod health;
mod journal;
pub mod kafka;
pub mod keyring;
mod leases;
pub mod lending;
pub mod metrics;
mod recovery;
mod reservations;
mod retention;
mod session;
pub mod share_path;
mod types;

pub use account::{Account, suspension};
pub use auth::{ContentKeys, KeyError, SealedContent, part};
pub use auth::{KnownKeys, ShareKey, Subject, changed_key, state_dir, try_login};
pub use chunks::Reader;
pub use context::{RequestTimes, without_numbers};
pub use core::RoundTrips;
pub use durability::{Durability, LossMark, LostChanges, Unconfirmed};
pub use health::{Health, Speed};
pub use journal::Links;
pub use journal::{Conflict, ReplayLock, set_aside, unheld as unheld_journals};
pub use leases::{
    Grant, Invalidation, KEEP_MS, KernelEntries, KernelInvalidator, LEASE_MS, LeaseGeneration, LeaseState, Leases,
    RecallCount, RenewedGrant, StaleEntries,
};
pub use recovery::{BufferedWrite, Recovery};
pub use reservations::{Quota, Reservation, Spares};
pub use session::{FirstResponse, Handles, OpenInode, Request, Requests, Submitted, WriteAccess};
pub use types::{
    AccountError, CallError, ClientConfig, ClientStatus, ConnectError, Counters, FlushedSessions, Interrupt,
    JournalConfig, JournalStatus, LastFault, Loan, PendingChange, Reply, RequestOptions, Secret, SessionPosition,
    Start, UsedDelegations, WaitLimit, describe, describe_inode, reply,
};

use connection::Connection;
use content::Content;
use journal::NameIndex;
use proto::message::{Mark, Role};
use proto::{Ino, NamespaceId, Time};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// An open session. Clones share it; it ends with [`Client::close`], or some
/// time after the last clone is gone.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Connection>,
    /// Set in the client of a share.
    home: Option<Arc<Client>>,
    /// From the loan, if the client has borrowed its login.
    flushed: Arc<FlushedSessions>,
}

impl Client {
    /// Logs in, opens the session, and adopts the orphaned journals of this user and cluster. Their unapplied changes
    /// are replayed in order, before any new request. Takes at most `config.timeout`, and as long again for the replay.
    ///
    /// Keys are pinned in the journal's directory, if there is one.
    pub async fn connect(config: ClientConfig) -> Result<Client, ConnectError> {
        let state = config.journal.as_ref().map(|journal| journal.dir.clone());
        // Simulations reuse their users' keys.
        #[cfg(feature = "simulation")]
        let state = state.filter(|_| !proto::simulation::is_on());
        Client::connect_with_state(config, state).await
    }

    /// [`Client::connect`] with the pinned keys in the directory `state`.
    pub async fn connect_with_state(start: impl Into<Start>, state: Option<PathBuf>) -> Result<Client, ConnectError> {
        let mut start = start.into();
        let state = start.loan.as_mut().and_then(|loan| loan.state.take()).or(state);
        let check = |login: &mut auth::LoggedIn| {
            if let Some(state) = state {
                login.trust = Arc::new(login.trust.with_pins(&state)?);
            }
            Ok(())
        };
        Client::connect_checked(start, check).await
    }

    async fn connect_checked(
        Start { config, mut loan, is_eager }: Start,
        check: impl FnOnce(&mut auth::LoggedIn) -> anyhow::Result<()>,
    ) -> Result<Client, ConnectError> {
        let started = Instant::now();
        Connection::prepare(&config).await;
        let flushed = Arc::new(loan.as_mut().map(|loan| std::mem::take(&mut loan.flushed)).unwrap_or_default());
        let mut login = match loan {
            Some(loan) => loan.into(),
            None => auth::login(&config, config.timeout).await?,
        };
        check(&mut login)
            .map_err(|error| ConnectError::Keys { user: config.user.clone(), reason: error.to_string() })?;
        let inner = Arc::new(Connection::open(config, login, None, is_eager, started).await?);
        Ok(Client { inner, home: None, flushed })
    }

    /// For a command that only reads: its reads recall no delegation from the mount that has lent the login. They
    /// show all that this mount had changed before the loan, and may lack its later changes.
    pub fn read_as_of_loan(&self) {
        self.requests().set_lender(self.flushed.get(&self.namespace()).copied());
    }

    /// Opens a session in a share over this client's Kafka connections. Close it before this client.
    ///
    /// After a revocation its calls fail with [`CallError::ShutOut`], until the user is a member again.
    pub async fn open_share(&self, share: NamespaceId, journal: Option<JournalConfig>) -> Result<Client, AccountError> {
        self.open_share_with(share, ClientConfig { journal, ..self.inner.context.config.clone() }).await
    }

    /// Opens a session that shows this namespace at `mark`, over this client's Kafka connections.
    pub async fn at(&self, mark: Mark) -> Result<Client, AccountError> {
        let past = self.home().open_beside(self.namespace(), self.sibling_config(), true).await?;
        past.requests().pin(mark);
        Ok(past)
    }

    /// Opens another session for the same user and namespace, without a journal.
    pub async fn sibling(&self) -> Result<Client, ConnectError> {
        let config = self.sibling_config();
        let check = |login: &mut auth::LoggedIn| {
            let is_same = login.keys.journal_key().as_bytes() == self.keys().journal_key().as_bytes();
            anyhow::ensure!(is_same, "the home key has changed since the first login; mount again");
            login.trust = self.inner.context.identity.trust.clone();
            Ok(())
        };
        let Some(home) = &self.home else { return Client::connect_checked(config.into(), check).await };
        home.open_share_with(self.namespace(), config).await.map_err(|error| home.inner.account.login_error(error))
    }

    pub fn requests(&self) -> &Requests {
        &self.inner.requests
    }

    pub fn content(&self) -> &Arc<Content> {
        &self.inner.content
    }

    pub fn quota(&self) -> &Arc<Quota> {
        &self.inner.quota
    }

    pub fn spares(&self) -> &Spares {
        &self.inner.spares
    }

    pub fn handles(&self) -> &Handles {
        &self.inner.handles
    }

    pub fn durability(&self) -> &Durability {
        &self.inner.durability
    }

    pub fn recovery(&self) -> &Recovery {
        &self.inner.recovery
    }

    pub fn account(&self) -> &Account {
        &self.inner.account
    }

    pub fn health(&self) -> &Health {
        &self.inner.health
    }

    pub fn lease_state(&self) -> &LeaseState {
        &self.inner.leases
    }

    /// The session's cache leases.
    pub fn promises(&self) -> &Leases {
        &self.inner.leases.table
    }

    /// The names and attributes that the kernel may cache.
    pub fn shown(&self) -> &KernelEntries {
        &self.inner.leases.kernel
    }

    /// The index of inodes' last known names. They are journaled with each change, in case it becomes a conflict.
    pub fn names(&self) -> &NameIndex {
        &self.inner.names
    }

    /// The client of the user's own namespace, which may be this one.
    pub fn home(&self) -> &Client {
        self.home.as_deref().unwrap_or(self)
    }

    pub fn namespace(&self) -> NamespaceId {
        self.inner.context.identity.namespace
    }

    pub fn root(&self) -> Ino {
        Ino::root(self.namespace())
    }

    /// The role of the latest session. At home it is [`Role::Owner`].
    pub fn role(&self) -> Role {
        self.inner.context.link().map_or(Role::Reader, |link| link.role)
    }

    /// The uid and gid that a root mount shows for files of the namespace's owner.
    pub fn owner_ids(&self) -> (u32, u32) {
        (self.inner.context.identity.uid, self.inner.context.identity.gid)
    }

    /// The cluster's topic prefix.
    pub fn prefix(&self) -> &str {
        &self.inner.context.config.prefix
    }

    /// The keys that encrypt and decrypt the namespace's values. For chunks, use [`Client::content`].
    pub fn keys(&self) -> &ContentKeys {
        &self.inner.context.identity.keys
    }

    /// The configured wait limit: `timeout`, or none with `hard`. It has no interrupt.
    pub fn patience(&self) -> WaitLimit {
        self.inner.context.wait_limit()
    }

    /// How long a caller waits for a silent server, unless the mount is `hard`.
    pub fn timeout(&self) -> Duration {
        self.inner.context.config.timeout
    }

    /// The timestamp for a change: the local clock, corrected by its offset from the server's at login.
    pub fn now(&self) -> Time {
        self.inner.context.now()
    }

    pub fn status(&self) -> ClientStatus {
        self.inner.status()
    }

    /// Ends the session: waits for a checkpoint of its changes, then up to 2 s for the logout. The journal is removed,
    /// unless it has pending changes for the next start.
    pub async fn close(self) {
        self.inner.close().await;
    }

    async fn open_share_with(&self, share: NamespaceId, config: ClientConfig) -> Result<Client, AccountError> {
        self.open_beside(share, config, self.inner.context.is_eager).await
    }

    async fn open_beside(&self, of: NamespaceId, config: ClientConfig, is_eager: bool) -> Result<Client, AccountError> {
        let login = self.inner.account.share_login(of).await?;
        let connection = Connection::open(config, login, Some(&self.inner), is_eager, Instant::now()).await?;
        let client =
            Client { inner: Arc::new(connection), home: Some(Arc::new(self.clone())), flushed: self.flushed.clone() };
        if self.requests().has_lender() {
            client.read_as_of_loan();
        }
        Ok(client)
    }

    fn sibling_config(&self) -> ClientConfig {
        ClientConfig { journal: None, hard: false, ..self.inner.context.config.clone() }
    }
}
