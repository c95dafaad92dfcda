//! The protocol as a library, for the mount, the command line and the tests.
//!
//! [`Client`] is a facade over the components that `mount/README.md` lists. The caches of names, attributes and
//! content are in `fs`.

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
pub use auth::{KnownKeys, Subject, state_dir, try_login};
pub use context::{RequestTimes, without_numbers};
pub use core::RoundTrips;
pub use journal::Links;
pub use journal::{Conflict, ReplayLock, set_aside, unheld as unheld_journals};
pub use leases::{
    Grant, Invalidation, KEEP_MS, KernelEntries, KernelInvalidator, LEASE_MS, LeaseGeneration, Leases, RecallCount,
    RenewedGrant, StaleEntries,
};
pub use ops::{BufferedWrite, conflicts, keyring};
pub use session::{FirstResponse, Submitted};
pub use session::{OpenInode, WriteAccess};
pub use transfer::Partial;
pub use transfer::{Download, Reader, UPLOADS_MOST};
pub use types::{
    AccountError, CallError, ClientConfig, ClientStatus, ConnectError, Counters, ExtensionError, Interrupt,
    JournalConfig, JournalStatus, LastFault, PendingChange, Reply, RequestOptions, Secret, SessionPosition,
    UsedDelegations, WaitLimit, describe, describe_inode,
};

// The names under which these types were released.
#[doc(hidden)]
pub use self::{
    Conflict as SetAside, FirstResponse as First, KernelEntries as Shown, KernelInvalidator as Forgetter,
    LastFault as Trouble, LeaseGeneration as AsOf, Leases as Promises, PendingChange as Unanswered,
    RecallCount as Since, RenewedGrant as Continued, ReplayLock as Turn, RequestOptions as Terms, Reservation as Room,
    RoundTrips as Trips, SessionPosition as Known, StaleEntries as Forget, UsedDelegations as Own,
    WaitLimit as Patience,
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

/// Room taken for what is about to be written or made; free again when it is dropped.
pub struct Reservation {
    client: Client,
    of: Resource,
    amount: u64,
}

impl Reservation {
    pub fn amount(&self) -> usize {
        self.amount as usize
    }

    /// A request will use the room ([`Client::submit_reserved`]).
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
    /// Logs in, opens the session, and adopts the journals that earlier clients
    /// of this user and cluster left: what was never applied is sent again, in
    /// order, before anything else. Takes at most `config.timeout`, and as long
    /// again for the adopted requests' answers.
    ///
    /// Keys are pinned in the journal's directory, if there is one.
    pub async fn connect(config: ClientConfig) -> Result<Client, ConnectError> {
        let state = config.journal.as_ref().map(|journal| journal.dir.clone());
        Client::connect_with_state(config, state).await
    }

    /// [`Client::connect`] with the pinned keys in the directory `state`.
    pub async fn connect_with_state(config: ClientConfig, state: Option<PathBuf>) -> Result<Client, ConnectError> {
        // Simulations reuse their users' keys.
        #[cfg(feature = "simulation")]
        let state = state.filter(|_| !proto::simulation::is_on());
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

    /// The uid and gid that a root mount shows for what the namespace owns.
    pub fn owner_ids(&self) -> (u32, u32) {
        (self.inner.context.identity.uid, self.inner.context.identity.gid)
    }

    /// The broker may forget what it has acknowledged (`kfs dev`).
    pub fn volatile(&self) -> bool {
        self.inner.context.identity.volatile
    }

    /// Seals and opens content, values and keys of the namespace.
    pub fn keys(&self) -> &ContentKeys {
        &self.inner.context.identity.keys
    }

    /// The configured patience: `timeout`, or none when `hard`; no interrupt.
    pub fn patience(&self) -> WaitLimit {
        self.inner.context.wait_limit()
    }

    /// How long a caller waits in silence that need not wait for ever.
    pub fn timeout(&self) -> Duration {
        self.inner.context.config.timeout
    }

    /// Sends one request and waits for its answer. `payload` travels raw beside
    /// it. If the caller gives up, a change other than a write is withdrawn, unless Kafka already has it.
    pub async fn call(&self, op: Op, payload: Bytes, wait_limit: &WaitLimit) -> Result<Reply, CallError> {
        let submitted = self.inner.session.submit_awaited(op, payload, self.inner.context.request_options());
        self.inner.session.wait_for(submitted, wait_limit).await
    }

    /// Waits for what hangs on requests: on a slow link as long as others still get there that go before.
    pub async fn wait<T>(&self, work: impl Future<Output = T>, wait_limit: &WaitLimit) -> Result<T, CallError> {
        wait_limit.wait_while(work, self.gone_up()).await
    }

    /// What is known now.
    pub fn known(&self) -> SessionPosition {
        self.inner.session.inspect(Core::position)
    }

    /// Somebody waits for answers to what has been submitted: none of it is held back any longer. Counted for
    /// whoever wants to know how often.
    pub fn somebody_waits(&self) {
        self.inner.session.caller_waits();
    }

    /// Enters the request into the ordered stream now: requests submitted one
    /// after the other are applied in that order. Dropping the result does not
    /// undo the request. At most 65,536 wait; more are [`CallError::Overloaded`].
    pub fn submit(&self, op: Op, payload: Bytes) -> Submitted {
        self.inner.session.submit_now(op, payload)
    }

    /// The same on terms of its own.
    pub fn submit_on(&self, options: RequestOptions, op: Op, payload: Bytes) -> Submitted {
        self.inner.session.submit(op, payload, options)
    }

    /// The same if whoever asked may be answered at once on these terms, and else not at all. It uses this room.
    pub fn submit_answered(
        &self,
        options: RequestOptions,
        op: Op,
        reservation: Option<Reservation>,
    ) -> Option<Submitted> {
        let Some(reservation) = reservation else { return self.inner.session.submit_local(op, options) };
        self.inner
            .quota
            .submit_local_reserved(options, op, (reservation.of, reservation.amount))
            .inspect(|_| reservation.keep())
    }

    /// Sends a change whose caller is told of success at once, although no delegation covers it.
    pub fn submit_accepted(&self, options: RequestOptions, op: Op) -> Submitted {
        self.inner.session.submit_accepted(op, options)
    }

    /// Enters looks that nobody waits for yet, in as few records as they fit in.
    pub fn look_ahead(&self, views: Vec<View>) -> Vec<Submitted> {
        self.inner.session.look_ahead(views)
    }

    /// Whether what is delegated may be answered for here, right now.
    pub fn may_answer(&self) -> bool {
        self.inner.session.may_complete_locally()
    }

    /// A number for what is made under a delegation, if one is at hand; else one is on its way.
    pub fn take_ino(&self) -> Option<Ino> {
        self.inner.inodes.take(self.inner.context.link()?.epoch)
    }

    /// Lets a request that waits in the server ([`FirstResponse::Parked`]) end soon: with what it waits for,
    /// if that comes first, else with [`proto::message::Refusal::Cancelled`].
    pub fn cancel(&self, session: SessionId, number: RequestNo) {
        self.inner.session.cancel(session, number);
    }

    /// Takes so much room, if it is there without asking: always, where there is no quota.
    pub fn take_room(&self, of: Resource, amount: usize) -> Option<Reservation> {
        let amount = amount as u64;
        self.inner.quota.try_take(of, amount).then(|| Reservation { client: self.clone(), of, amount })
    }

    /// Asks the server for so much room, or with `part` for what there is. `None` says that there is none,
    /// and whether some may come.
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

    /// Content that had room is not written after all, or takes no more than before.
    pub fn return_room(&self, bytes: usize) {
        if bytes > 0 {
            self.inner.quota.put_back(Resource::Bytes, bytes as u64);
        }
    }

    /// [`Client::submit_on`] for a request without content, which uses this room.
    pub fn submit_with(&self, options: RequestOptions, op: Op, reservation: Option<Reservation>) -> Submitted {
        let Some(reservation) = reservation else { return self.submit_on(options, op, Bytes::new()) };
        let reserved = (reservation.of, reservation.amount());
        reservation.keep();
        self.submit_reserved(options, op, Bytes::new(), reserved)
    }

    /// [`Client::submit_on`] for a request for which so much room was taken and kept.
    pub fn submit_reserved(
        &self,
        options: RequestOptions,
        op: Op,
        payload: Bytes,
        (of, amount): (Resource, usize),
    ) -> Submitted {
        self.inner.quota.spending((of, amount as u64), || self.inner.session.submit(op, payload, options))
    }

    /// [`Client::submit_reserved`] for a write, followed by a view in the same record.
    pub fn write_and_look(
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

    /// Whether there is a quota of this.
    pub fn is_limited(&self, of: Resource) -> bool {
        self.inner.quota.is_limited(of)
    }

    /// Under a quota: what is deleted and what is reserved without need is free before whatever is asked next.
    pub fn free_unused(&self) {
        for of in Resource::ALL.into_iter().filter(|of| self.is_limited(*of)) {
            self.inner.session.release_now();
            self.inner.quota.return_unused(of);
        }
    }

    /// The civil time for changes: this machine's clock, corrected by how it
    /// differed from the server's at login.
    pub fn now(&self) -> Time {
        self.inner.context.now()
    }

    /// Uploads sealed content as a chunk and gives its name. Waits while too many
    /// uploaded bytes are not yet quoted by an answered request. Where the log
    /// cannot tell the offset it is uploaded again.
    pub async fn upload_chunk(&self, content: &SealedContent, wait_limit: &WaitLimit) -> Result<ChunkName, CallError> {
        let upload = self.inner.uploader.upload(content, self.inner.wait_for_copy_space());
        wait_limit.wait_for_content(upload, self.gone_up()).await?
    }

    /// Frees the copy of an uploaded chunk that no request will reference.
    pub fn discard_chunk(&self, name: &ChunkName) {
        self.inner.uploader.take_copy(name);
    }

    /// What rises while chunks are uploaded, and while requests get to the log that were entered before the last one until
    /// now: whoever waits for that one waits as long. What others ask for later moves nothing, or nobody would ever hear that a server
    /// is away.
    pub fn gone_up(&self) -> impl Fn() -> u64 + use<'_> {
        self.inner.session.progress()
    }

    /// Chunks that have been downloaded since, for whoever waits to read.
    pub fn downloaded_chunks(&self) -> u64 {
        self.inner.context.counters.downloaded.load(Ordering::Relaxed)
    }

    /// Rises while downloads advance. On a slow link, that starts long before a chunk is complete.
    pub fn download_progress(&self) -> u64 {
        self.downloaded_chunks()
            + self.inner.context.config.log.link_status().slow_download_bytes
            + self.inner.downloader.throttle_ticks()
    }

    /// Chunks that had better be uploaded side by side: more than that would only wait for each other. From 2 to
    /// [`UPLOADS_MOST`].
    pub fn uploads_at_once(&self) -> usize {
        self.inner.uploader.uploads_at_once()
    }

    /// Whether uploads wait until earlier ones are quoted by an answered request.
    pub fn uploads_wait(&self) -> bool {
        self.inner.uploader.uploads_wait()
    }

    /// Downloads sealed content, for who waits for it or to have it ahead; its hash is verified. Asks for the same chunk
    /// at the same time are one; bytes under way are bounded.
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

    /// `None` if the whole chunk must be downloaded instead.
    pub async fn download_blocks(
        &self,
        name: &ChunkName,
        blocks: BlockSet,
        wait_limit: &WaitLimit,
    ) -> Result<Option<Partial>, CallError> {
        transfer::download_blocks(&self.inner.downloader, name, blocks, wait_limit).await
    }

    /// Somebody waits for these now, as far as they are being downloaded.
    pub fn hurry(&self, chunks: &[ChunkName], reader: Reader) {
        self.inner.downloader.prioritize(chunks, reader);
    }

    /// What a download gives.
    pub async fn downloaded(&self, download: Download, wait_limit: &WaitLimit) -> Result<Bytes, CallError> {
        wait_limit.wait_for_content(download.done(), || self.download_progress()).await?
    }

    /// The session that is open now: part of the names of content that its requests carry.
    pub fn session(&self) -> Option<SessionId> {
        self.inner.context.link().map(|link| link.session)
    }

    /// The session that the next request would be sent in. What only counted in another one is over.
    pub fn sends_in(&self) -> Option<SessionId> {
        self.inner.session.inspect(Core::session)
    }

    /// Whether what is submitted now is sent at once, and not behind much else.
    pub fn sends_at_once(&self) -> bool {
        self.inner.session.inspect(Core::sends_at_once)
    }

    /// How long requests take until they are answered.
    pub fn trips(&self) -> RoundTrips {
        self.inner.session.inspect(|core| core.round_trips.unwrap_or_default())
    }

    /// Bytes of content that may be uploaded and not yet quoted by an answered
    /// request; 0 while no session is open.
    pub fn window_bytes(&self) -> u64 {
        self.inner.context.link().map_or(0, |link| link.window_bytes)
    }

    /// What may be cached, right now.
    pub fn promises(&self) -> &Leases {
        &self.inner.leases.table
    }

    /// What the kernel may keep.
    pub fn shown(&self) -> &KernelEntries {
        &self.inner.leases.kernel
    }

    /// Who makes the kernel forget. It must only queue, and call what it is given when that is done.
    /// Only the first one counts.
    pub fn set_forgetter(&self, invalidator: KernelInvalidator) {
        self.inner.leases.set_kernel_invalidator(invalidator);
    }

    /// Invalidations from now on. A receiver that lags behind (1024) must drop everything.
    pub fn invalidations(&self) -> broadcast::Receiver<Invalidation> {
        self.inner.leases.invalidations()
    }

    /// One more handle on the inode is open: promises are kept up, and the inode
    /// outlives its last name.
    pub fn set_open(&self, ino: Ino) {
        self.inner.session.set_open(ino);
    }

    pub fn write_access(&self, ino: Ino) -> WriteAccess {
        let slot = self.inner.open_files().and_then(|list| list.add(ino));
        self.inner.session.writers.add(ino, slot)
    }

    /// One handle less; with the last one a nameless inode is released.
    pub fn set_closed(&self, ino: Ino) {
        self.inner.session.set_closed(ino);
    }

    /// The journals in `dir` of clients of this user and cluster that have ended, with changes that nobody sends: the next
    /// client that connects with a journal there does. Reads the directory.
    pub fn left_journals(&self, dir: &Path) -> std::io::Result<Vec<PathBuf>> {
        journal::orphaned(dir, self.keys().journal_key(), &self.inner.context.config.prefix)
    }

    /// Waits until no other client sends such journals, and keeps all from beginning with that. A client with a journal does so
    /// as it connects.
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

    /// Whether the server has been asked and not heard for a while.
    pub fn is_offline(&self) -> bool {
        self.inner.session.inspect(Core::offline_since_ms).is_some()
    }

    /// The first half of an fsync: waits until all that was answered under delegations is safe in the log. `false` says
    /// that it cannot be told from there, so that the server's answers are to be waited for.
    ///
    /// # Errors
    /// As `wait_limit` ends; not as long as the log tells of more and more requests.
    pub async fn stored(&self, wait_limit: &WaitLimit) -> Result<bool, CallError> {
        if self.volatile() {
            return Ok(false);
        }
        wait_limit.wait_for_content(self.inner.session.stored(), self.gone_up()).await
    }

    /// The second half of an fsync, after the answers to all that it covers: with a
    /// volatile broker it waits for the server's checkpoint, else it is done at once.
    pub async fn sync(&self, wait_limit: &WaitLimit) -> Result<(), CallError> {
        if self.volatile() {
            self.call(Op::Session(SessionOp::Sync), Bytes::new(), wait_limit).await?;
        }
        Ok(())
    }

    /// Waits until nothing is unanswered, at most `limit`.
    pub async fn drain(&self, limit: Duration) {
        self.inner.drain(limit).await;
    }

    /// Returns once the changes that the server has refused so far are saved as conflicts.
    pub async fn save_conflicts(&self) {
        self.inner.save_conflicts().await;
    }

    /// The cluster's topic prefix.
    pub fn prefix(&self) -> &str {
        &self.inner.context.config.prefix
    }

    /// Counts the acknowledged changes that Kafka has lost, that could not be replayed, and that no journal holds.
    pub fn lost_changes(&self) -> u64 {
        self.inner.context.counters.lost_changes.load(Ordering::Relaxed)
    }

    /// Changes that the server has not answered for, the oldest first.
    pub fn unanswered(&self) -> Vec<PendingChange> {
        self.inner.session.inspect(|core| {
            let changes = core.pending().filter(|entry| entry.op.outlives_session() && !entry.is_withdrawn);
            changes.map(|entry| PendingChange { op: entry.op.clone(), is_kept: entry.journaled.is_some() }).collect()
        })
    }

    /// Ends the session: waits for a checkpoint of its changes, then up to 2 s for the server to hear of it. The
    /// journal goes if nothing is pending; else it stays for the next start.
    pub async fn close(self) {
        self.inner.close().await;
    }
}
