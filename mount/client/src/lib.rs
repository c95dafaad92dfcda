//! The client side of the kfs protocol: login, ordered requests, cache leases, chunk transfers and the journal.
//!
//! Mounts, commands and tests all use [`Client`], a facade over the components that `mount/README.md` lists. The caches
//! of names, attributes and content are in `kfs-fs`.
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
pub mod connect;
mod connection;
mod context;
pub(crate) mod core;
mod journal;
pub mod kafka;
mod leases;
pub mod metrics;
mod ops;
mod reservations;
mod retention;
mod session;
pub mod share_path;
mod transfer;
mod types;

pub use auth::{ContentKeys, KeyError, SealedContent, part};
pub use auth::{KnownKeys, ShareKey, Subject, changed_key, state_dir, try_login};
pub use context::{RequestTimes, without_numbers};
pub use core::RoundTrips;
pub use journal::Links;
pub use journal::{Conflict, ReplayLock, set_aside, unheld as unheld_journals};
pub use leases::{
    Grant, Invalidation, KEEP_MS, KernelEntries, KernelInvalidator, LEASE_MS, LeaseGeneration, Leases, RecallCount,
    RenewedGrant, StaleEntries,
};
pub use ops::{BufferedWrite, conflicts, content, keyring, speed};
pub use session::{FirstResponse, Submitted};
pub use session::{OpenInode, WriteAccess};
pub use transfer::Partial;
pub use transfer::{Download, Reader, UPLOADS_MOST};
pub use types::{
    AccountError, CallError, ClientConfig, ClientStatus, ConnectError, Counters, ExtensionError, Interrupt,
    JournalConfig, JournalStatus, LastFault, PendingChange, Reply, RequestOptions, Secret, SessionPosition,
    UsedDelegations, WaitLimit, describe, describe_inode,
};

use bytes::Bytes;
use connection::Connection;
use core::Core;
use proto::chunk::{BlockSet, ChunkName};
use proto::message::{Op, Resource, SessionOp, View};
use proto::{Ino, NamespaceId, RequestNo, SessionId, Time};
use session::QuotaListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::broadcast;
use tokio::time::Instant;

/// An open session. Clones share it; it ends with [`Client::close`], or some
/// time after the last clone is gone.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Connection>,
    /// Set in the client of a share.
    home: Option<Arc<Client>>,
}

/// Quota that is reserved for a write or a new inode. Dropping it frees the amount.
pub struct Reservation {
    client: Client,
    of: Resource,
    amount: u64,
}

impl Reservation {
    pub fn amount(&self) -> usize {
        self.amount as usize
    }

    /// Leaves the amount reserved for a later [`Client::submit_reserved`].
    pub fn keep(mut self) {
        self.amount = 0;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.amount > 0 {
            self.client.inner.quota.put_back(self.of, self.amount);
        }
    }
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
    pub async fn connect_with_state(config: ClientConfig, state: Option<PathBuf>) -> Result<Client, ConnectError> {
        let check = |login: &mut auth::LoggedIn| {
            if let Some(state) = state {
                login.trust = Arc::new(login.trust.with_pins(&state)?);
            }
            Ok(())
        };
        Client::connect_checked(config, check).await
    }

    async fn connect_checked(
        config: ClientConfig,
        check: impl FnOnce(&mut auth::LoggedIn) -> anyhow::Result<()>,
    ) -> Result<Client, ConnectError> {
        let started = Instant::now();
        Connection::prepare(&config).await;
        let mut login = auth::login(&config, config.timeout).await?;
        check(&mut login)
            .map_err(|error| ConnectError::Keys { user: config.user.clone(), reason: error.to_string() })?;
        Ok(Client { inner: Arc::new(Connection::open(config, login, None, started).await?), home: None })
    }

    pub fn namespace(&self) -> NamespaceId {
        self.inner.context.identity.namespace
    }

    pub fn root(&self) -> Ino {
        Ino::root(self.namespace())
    }

    /// The uid and gid that a root mount shows for files of the namespace's owner.
    pub fn owner_ids(&self) -> (u32, u32) {
        (self.inner.context.identity.uid, self.inner.context.identity.gid)
    }

    /// Whether the broker may lose acknowledged records, as in `kfs dev`.
    pub fn volatile(&self) -> bool {
        self.inner.context.identity.volatile
    }

    /// The keys that encrypt and decrypt the namespace's content and values.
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

    /// Sends one request, with `payload` as raw bytes after it, and waits for the reply. If the caller gives up, a
    /// change other than a write is withdrawn, unless Kafka already has it.
    pub async fn call(&self, op: Op, payload: Bytes, wait_limit: &WaitLimit) -> Result<Reply, CallError> {
        let submitted = self.inner.session.submit_awaited(op, payload, self.inner.context.request_options());
        self.inner.session.wait_for(submitted, wait_limit).await
    }

    /// Waits for `work` that depends on requests. The timeout restarts while earlier requests make progress.
    pub async fn wait<T>(&self, work: impl Future<Output = T>, wait_limit: &WaitLimit) -> Result<T, CallError> {
        wait_limit.wait_while(work, self.gone_up()).await
    }

    /// The live session and the highest log position seen.
    pub fn known(&self) -> SessionPosition {
        self.inner.session.inspect(Core::position)
    }

    /// Sends the requests that are held back for a batch, because a caller waits. Counts in [`Counters::waits`].
    pub fn somebody_waits(&self) {
        self.inner.session.caller_waits();
    }

    /// Counts in [`Counters::waits`] a round trip that needs no held request, such as a download.
    pub fn count_wait(&self) {
        self.inner.context.counters.waits.fetch_add(1, Ordering::Relaxed);
    }

    /// Queues a request. The server applies requests in the order of submission. Dropping the result does not undo the
    /// request. Beyond 65,536 queued requests, the result is [`CallError::Overloaded`].
    pub fn submit(&self, op: Op, payload: Bytes) -> Submitted {
        self.inner.session.submit_now(op, payload)
    }

    /// [`Client::submit`] with explicit options.
    pub fn submit_on(&self, options: RequestOptions, op: Op, payload: Bytes) -> Submitted {
        self.inner.session.submit(op, payload, options)
    }

    /// Submits the request, and spends the reservation, only if the request can complete locally. A clone with a
    /// reservation needs a server that supports [`proto::message::Extension::Reserved`].
    pub fn submit_answered(
        &self,
        options: RequestOptions,
        op: Op,
        reservation: Option<Reservation>,
    ) -> Option<Submitted> {
        let Some(reservation) = reservation else { return self.inner.session.submit_local(op, options, false) };
        self.inner
            .quota
            .submit_local_reserved(options, op, (reservation.of, reservation.amount))
            .inspect(|_| reservation.keep())
    }

    /// Sends a change whose caller is told of success at once, although no delegation covers it.
    pub fn submit_accepted(&self, options: RequestOptions, op: Op) -> Submitted {
        self.inner.session.submit_accepted(op, options)
    }

    /// Submits metadata prefetches in as few records as possible.
    pub fn look_ahead(&self, views: Vec<View>) -> Vec<Submitted> {
        self.inner.session.look_ahead(views)
    }

    /// Whether changes under a delegation may complete locally right now.
    pub fn may_answer(&self) -> bool {
        self.inner.session.may_complete_locally()
    }

    /// A preallocated inode number for a file created under a delegation. `None` while the pool is being refilled.
    pub fn take_ino(&self) -> Option<Ino> {
        self.inner.inodes.take(self.inner.context.link()?.epoch)
    }

    /// Cancels a request that is queued on the server ([`FirstResponse::Parked`]). It ends with
    /// [`proto::message::Refusal::Cancelled`], unless the server executes it first.
    pub fn cancel(&self, session: SessionId, number: RequestNo) {
        self.inner.session.cancel(session, number);
    }

    /// Takes `amount` from the session's reservation without a round trip. Always succeeds without a quota.
    pub fn take_room(&self, of: Resource, amount: usize) -> Option<Reservation> {
        let amount = amount as u64;
        self.inner.quota.try_take(of, amount).then(|| Reservation { client: self.clone(), of, amount })
    }

    /// Reserves `amount` on the server, or with `part` as much as is left. Returns `None` if the quota is used up, and
    /// whether more may become available.
    pub async fn ask_for_room(
        &self,
        of: Resource,
        amount: usize,
        part: bool,
        wait_limit: &WaitLimit,
    ) -> Result<(Option<Reservation>, bool), CallError> {
        let reserved = self.wait(self.inner.quota.reserve(of, amount as u64, part), wait_limit).await??;
        let reservation =
            (reserved.taken > 0).then(|| Reservation { client: self.clone(), of, amount: reserved.taken });
        Ok((reservation, reserved.more))
    }

    /// Frees the reservation of content that is not written after all, or that needs no additional space.
    pub fn return_room(&self, bytes: usize) {
        if bytes > 0 {
            self.inner.quota.put_back(Resource::Bytes, bytes as u64);
        }
    }

    /// [`Client::submit_on`] for a request that spends an amount from [`Reservation::keep`].
    pub fn submit_reserved(
        &self,
        options: RequestOptions,
        op: Op,
        payload: Bytes,
        (of, amount): (Resource, usize),
    ) -> Submitted {
        self.inner.quota.spending((of, amount as u64), || self.inner.session.submit(op, payload, options))
    }

    /// [`Client::submit_reserved`] for a write, followed by a metadata read in the same record.
    pub fn write_with_view(
        &self,
        options: RequestOptions,
        op: Op,
        payload: Bytes,
        bytes: usize,
        view: View,
    ) -> [Submitted; 2] {
        let submit = || self.inner.session.submit_with_view(op, payload, options, view);
        self.inner.quota.spending((Resource::Bytes, bytes as u64), submit)
    }

    /// Whether the resource has a quota.
    pub fn is_limited(&self, of: Resource) -> bool {
        self.inner.quota.is_limited(of)
    }

    /// Under a quota, releases deleted files and unused reservations before any later request.
    pub fn free_unused(&self) {
        for of in Resource::ALL.into_iter().filter(|of| self.is_limited(*of)) {
            self.inner.session.release_now();
            self.inner.quota.return_unused(of);
        }
    }

    /// The timestamp for a change: the local clock, corrected by its offset from the server's at login.
    pub fn now(&self) -> Time {
        self.inner.context.now()
    }

    /// Uploads sealed content as a chunk and returns its name. Waits while too many uploaded bytes are in no
    /// acknowledged request. Uploads again if the log reports no offset.
    pub async fn upload_chunk(&self, content: &SealedContent, wait_limit: &WaitLimit) -> Result<ChunkName, CallError> {
        let upload = self.inner.uploader.upload(content, self.inner.wait_for_copy_space());
        wait_limit.wait_for_content(upload, self.gone_up()).await?
    }

    /// Frees the copy of an uploaded chunk that no request will reference.
    pub fn discard_chunk(&self, name: &ChunkName) {
        self.inner.uploader.take_copy(name);
    }

    /// A progress counter for the caller of the last submitted request. It rises while chunks are uploaded and earlier
    /// requests advance. Later requests do not count, because they could keep a call from timing out in a server
    /// outage.
    pub fn gone_up(&self) -> impl Fn() -> u64 + use<'_> {
        self.inner.session.progress()
    }

    /// The number of chunks downloaded so far, which readers use as a progress counter.
    pub fn downloaded_chunks(&self) -> u64 {
        self.inner.context.counters.downloaded.load(Ordering::Relaxed)
    }

    /// Rises while downloads advance. On a slow link, that starts long before a chunk is complete.
    pub fn download_progress(&self) -> u64 {
        self.downloaded_chunks()
            + self.inner.context.config.log.link_status().slow_download_bytes
            + self.inner.downloader.throttle_ticks()
            + self.inner.downloader.delays()
    }

    /// Announces content that will soon cross `topic`, so that the connections which helped before open at once.
    pub fn prepare_transfer(&self, topic: proto::log::Topic, bytes: u64) {
        let bandwidth = &self.inner.bandwidth;
        if bandwidth.up.rate().or(bandwidth.down.rate()).is_none() {
            self.inner.context.config.log.prepare_transfer(topic, bytes);
        }
    }

    /// [`Self::prepare_transfer`] for a writer that knows no size in advance: a large write queues many chunks at once.
    pub fn prepare_queued_uploads(&self) {
        self.prepare_transfer(proto::log::Topic::Chunks, self.inner.uploader.bytes_in_flight());
    }

    /// How many concurrent chunk uploads fill the link, from 2 to [`UPLOADS_MOST`].
    pub fn uploads_at_once(&self) -> usize {
        self.inner.uploader.uploads_at_once()
    }

    /// Whether uploads are blocked until the server acknowledges the writes that reference earlier chunks.
    pub fn uploads_wait(&self) -> bool {
        self.inner.uploader.uploads_wait()
    }

    /// Downloads a sealed chunk and verifies its hash. Without a `reader`, it has the priority of read-ahead.
    /// Concurrent downloads of one chunk share a request, and the bytes in flight are bounded.
    pub async fn download(
        &self,
        chunk: &ChunkName,
        reader: Option<Reader>,
        wait_limit: &WaitLimit,
    ) -> Result<Bytes, CallError> {
        let started = self.inner.downloader.download(std::slice::from_ref(chunk), reader).pop();
        self.downloaded(started.ok_or(CallError::Closed)?, wait_limit).await
    }

    /// Begins to download several chunks, in as few records as they fit in.
    pub fn download_all(&self, chunks: &[ChunkName], reader: Option<Reader>) -> Vec<Download> {
        self.inner.downloader.download(chunks, reader)
    }

    /// Downloads part of a chunk. Returns `None` if the whole chunk must be downloaded instead.
    pub async fn download_blocks(
        &self,
        name: &ChunkName,
        blocks: BlockSet,
        wait_limit: &WaitLimit,
    ) -> Result<Option<Partial>, CallError> {
        transfer::download_blocks(&self.inner.downloader, name, blocks, wait_limit).await
    }

    /// Moves the queued downloads of these chunks before read-ahead, because `reader` now waits for them.
    pub fn hurry(&self, chunks: &[ChunkName], reader: Reader) {
        self.inner.downloader.prioritize(chunks, reader);
    }

    /// Waits for a download's sealed content.
    pub async fn downloaded(&self, download: Download, wait_limit: &WaitLimit) -> Result<Bytes, CallError> {
        wait_limit.wait_for_content(download.done(), || self.download_progress()).await?
    }

    /// The session that opened last. Its id is part of the chunk names of inline content.
    pub fn session(&self) -> Option<SessionId> {
        self.inner.context.link().map(|link| link.session)
    }

    /// Whether a request submitted now would be sent without noticeable queueing.
    pub fn sends_at_once(&self) -> bool {
        self.inner.session.inspect(Core::sends_at_once)
    }

    /// The session's round-trip times.
    pub fn trips(&self) -> RoundTrips {
        self.inner.session.inspect(|core| core.round_trips.unwrap_or_default())
    }

    /// The limit on uploaded bytes that no acknowledged request references; 0 while no session is open.
    pub fn window_bytes(&self) -> u64 {
        self.inner.context.link().map_or(0, |link| link.window_bytes)
    }

    /// The session's cache leases.
    pub fn promises(&self) -> &Leases {
        &self.inner.leases.table
    }

    /// The names and attributes that the kernel may cache.
    pub fn shown(&self) -> &KernelEntries {
        &self.inner.leases.kernel
    }

    /// Sets the callback that invalidates kernel entries. It must only queue the work, and call its second argument
    /// when the work is done. Only the first callback set is used.
    pub fn set_forgetter(&self, invalidator: KernelInvalidator) {
        self.inner.leases.set_kernel_invalidator(invalidator);
    }

    /// Subscribes to invalidations. A receiver that lags by more than 1024 must drop its whole cache.
    pub fn invalidations(&self) -> broadcast::Receiver<Invalidation> {
        self.inner.leases.invalidations()
    }

    /// Counts a new handle. While it is open, leases are renewed and the inode survives its last unlink.
    pub fn set_open(&self, ino: Ino) {
        self.inner.session.set_open(ino);
    }

    pub fn write_access(&self, ino: Ino) -> WriteAccess {
        let slot = self.inner.open_files().and_then(|list| list.add(ino));
        self.inner.session.writers.add(ino, slot)
    }

    /// Counts a closed handle. Closing the last handle of an unlinked inode releases the inode.
    pub fn set_closed(&self, ino: Ino) {
        self.inner.session.set_closed(ino);
    }

    /// Lists the orphaned journals of this user and cluster in `dir`. The next client with a journal there replays
    /// them.
    pub fn left_journals(&self, dir: &Path) -> std::io::Result<Vec<PathBuf>> {
        journal::orphaned(dir, self.keys().journal_key(), &self.inner.context.config.prefix)
    }

    /// Takes the lock that a client holds while it replays orphaned journals. A client with a journal takes it as it
    /// connects.
    ///
    /// # Errors
    /// [`ConnectError::Left`] after this client's timeout.
    pub async fn turn(&self, journals: &JournalConfig) -> Result<ReplayLock, ConnectError> {
        let ClientConfig { prefix, timeout, .. } = &self.inner.context.config;
        ReplayLock::wait(journals, self.keys().journal_key(), prefix, Instant::now(), *timeout).await
    }

    pub fn status(&self) -> ClientStatus {
        self.inner.status()
    }

    /// Whether the server has been silent for too long while a reply was expected.
    pub fn is_offline(&self) -> bool {
        self.inner.session.inspect(Core::offline_since_ms).is_some()
    }

    /// The first half of an fsync: waits until the log has all locally completed changes. After `false`, the log cannot
    /// guarantee them, and the caller must wait for the server's replies.
    ///
    /// # Errors
    /// `wait_limit` has ended. Its timeout restarts while the log acknowledges requests.
    pub async fn stored(&self, wait_limit: &WaitLimit) -> Result<bool, CallError> {
        if self.volatile() {
            return Ok(false);
        }
        wait_limit.wait_for_content(self.inner.session.stored(), self.gone_up()).await
    }

    /// The second half of an fsync, after the replies to its changes. Waits for the server's checkpoint if the broker
    /// is volatile, and otherwise returns at once.
    pub async fn sync(&self, wait_limit: &WaitLimit) -> Result<(), CallError> {
        if self.volatile() {
            self.call(Op::Session(SessionOp::Sync), Bytes::new(), wait_limit).await?;
        }
        Ok(())
    }

    /// Waits until every request has its reply, at most for `limit`.
    pub async fn drain(&self, limit: Duration) {
        self.inner.drain(limit).await;
    }

    /// Returns once the changes that the server has refused so far are saved as conflicts.
    ///
    /// # Errors
    /// The disk refuses some. They stay in the journal, and the client keeps trying.
    pub async fn save_conflicts(&self) -> std::io::Result<()> {
        self.inner.save_conflicts().await
    }

    /// Why conflicts cannot be saved at present.
    pub fn unsaved_conflicts(&self) -> Option<String> {
        self.inner.unsaved_conflicts()
    }

    /// The cluster's topic prefix.
    pub fn prefix(&self) -> &str {
        &self.inner.context.config.prefix
    }

    /// Counts the acknowledged changes that Kafka has lost, that could not be replayed, and that no journal holds.
    pub fn lost_changes(&self) -> u64 {
        self.inner.context.counters.lost_changes.load(Ordering::Relaxed)
    }

    /// The changes that the server has not acknowledged, oldest first.
    pub fn unanswered(&self) -> Vec<PendingChange> {
        self.inner.session.inspect(|core| {
            let changes = core.pending().filter(|entry| entry.op.outlives_session() && !entry.is_withdrawn);
            changes.map(|entry| PendingChange { op: entry.op.clone(), is_kept: entry.journaled.is_some() }).collect()
        })
    }

    /// Ends the session: waits for a checkpoint of its changes, then up to 2 s for the logout. The journal is removed,
    /// unless it has pending changes for the next start.
    pub async fn close(self) {
        self.inner.close().await;
    }
}
