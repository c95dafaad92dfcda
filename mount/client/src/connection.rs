//! Builds the components of one client, starts their tasks, and stops them on close or drop.

pub(super) mod failed_calls;
mod inbox;
mod reconnect;
mod replay;

use super::account::Account;
use super::auth::LoggedIn;
use super::context::ClientContext;
use super::core::Core;
use super::journal::{Adopted, Journal, NameIndex, OpenFiles, ReplayLock};
use super::leases::LeaseState;
use super::reservations::{InodePool, Quota};
use super::retention::Retention;
use super::session::{FirstOpen, QuotaListener, Session};
use super::transfer::{Bandwidth, Downloader, Uploader};
use super::types::{ClientConfig, ClientStatus, ConnectError, JournalStatus};
use bytes::Bytes;
use failed_calls::FailedCalls;
use inbox::Inbox;
use proto::clock::monotonic_ms;
use proto::log::Topic;
use proto::message::{Op, Resource, SessionOp};
use proto::mutex::lock;
use proto::{Ino, task};
use reconnect::{Home, Reconnector};
use replay::Replayer;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// How long closing waits for the reply to the logout.
const CLOSE_WAIT: Duration = Duration::from_secs(2);

/// How long a closing client waits for a checkpoint if its journal keeps all changes for the next mount.
const JOURNALED_CLOSE_WAIT: Duration = Duration::from_secs(5);

const POLL: Duration = Duration::from_millis(5);

pub struct Connection {
    pub context: Arc<ClientContext>,
    pub leases: Arc<LeaseState>,
    pub session: Arc<Session>,
    /// Shared with the journal, if there is one.
    pub names: Arc<NameIndex>,
    pub uploader: Arc<Uploader>,
    pub downloader: Arc<Downloader>,
    pub bandwidth: Arc<Bandwidth>,
    pub quota: Arc<Quota>,
    pub inodes: Arc<InodePool>,
    pub account: Account,
    pub failed_calls: Arc<FailedCalls>,
    /// The files that killed mounts had open for writing, in the home and its shares, until they are reported.
    pub interrupted: Arc<Mutex<BTreeSet<Ino>>>,
    retention: Arc<Retention>,
    inbox: Arc<Inbox>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

impl Connection {
    /// Lets the session's Kafka clients connect during the login.
    pub async fn prepare(config: &ClientConfig) {
        let log = Arc::clone(&config.log);
        let _ = task::offload(move || {
            log.prepare_read(Topic::Replies);
            if log.expects_downloads() {
                log.prepare_read(Topic::Bulk);
            }
            log.prepare_append(Topic::Requests, None);
        })
        .await;
    }

    /// Opens a session and replays the journals of earlier clients. A share's connection needs its `home` to stay open.
    pub async fn open(
        config: ClientConfig,
        login: LoggedIn,
        home: Option<&Connection>,
        started: Instant,
    ) -> Result<Connection, ConnectError> {
        let timeout = config.timeout;
        let (identity, link, ticket) = login.into();
        let (journal, adopted, mut replay_lock) = match &config.journal {
            Some(journal) => {
                let key = identity.keys.journal_key();
                let replay_lock = ReplayLock::wait(journal, key, &config.prefix, started, timeout).await?;
                let (journal, adopted) = Journal::open(journal, key, &config.prefix, &config.clock);
                let replay_lock = (!adopted.entries.is_empty()).then_some(replay_lock);
                (Some(Arc::new(journal)), adopted, replay_lock)
            }
            None => (None, Adopted::default(), None),
        };
        // The wait for another client's replay may have used up the timeout.
        let started = Instant::now();
        let traffic = home.map_or_else(Arc::default, |home| Arc::clone(&home.context.traffic));
        let context = Arc::new(ClientContext::new(config, identity, link.server_ahead_ms, traffic));
        let (this, first_open) = Connection::new(Arc::clone(&context), journal, &adopted, home);
        lock(&this.interrupted).extend(this.open_files().iter().flat_map(OpenFiles::abandoned));
        let session = || Arc::clone(&this.session);
        let (retention, uploader) = (Arc::clone(&this.retention), Arc::clone(&this.uploader));
        let failed_calls = Arc::clone(&this.failed_calls);
        let replayer =
            Replayer { context: Arc::clone(&context), session: session(), retention, uploader, failed_calls };
        // The simulator's recorded seeds depend on the order of these tasks.
        let spawn = |task| lock(&this.tasks).push(task);
        spawn(task::spawn(session().run_timers()));
        spawn(task::spawn(Arc::clone(&this.downloader).run()));
        spawn(task::spawn(replayer.clone().upload_stale_chunks()));
        spawn(task::spawn(Arc::clone(&this.retention).run()));
        if let Some(home) = home {
            spawn(task::spawn(follow_keys(Arc::clone(&context), session(), home.account.clone())));
        }
        let home = home.map(|home| Home { account: home.account.clone(), inbox: Arc::clone(&home.inbox) });
        let reconnector = Reconnector { context, session: session(), inbox: Arc::clone(&this.inbox), home };

        let startup = async {
            reconnector.open_session(link, ticket).await?;
            // From here on a failing open is replaced by another login.
            spawn(task::spawn(reconnector.run()));
            let remaining = timeout.saturating_sub(started.elapsed()).max(Duration::from_secs(1));
            let Ok(Ok((ended, limited))) = tokio::time::timeout(remaining, first_open).await else {
                return Err(ConnectError::NoServer {
                    brokers: this.context.config.brokers.clone(),
                    prefix: this.context.config.prefix.clone(),
                    waited: started.elapsed(),
                });
            };
            Ok((replayer.adopt(adopted, ended, &mut replay_lock).await?, limited))
        };
        let (adopting, limited) = match startup.await {
            Ok(startup) => startup,
            Err(error) => {
                // Keep the replay lock until the journals are unlocked, so that the next client finds them.
                match error {
                    ConnectError::Left { .. } => this.close_locally().await,
                    _ => this.close().await,
                }
                return Err(error);
            }
        };
        // This returns unused reservations, so it follows the replayed changes that need them.
        Resource::ALL.into_iter().filter(|of| limited[*of]).for_each(|of| this.quota.on_quota_set(of));
        // A longer replay continues in the background.
        if tokio::time::timeout(timeout, adopting).await.is_ok() {
            // The checkpoint removes the adopted journals, which would otherwise look unsent.
            this.wait_until_durable().await;
        }
        Ok(this)
    }

    pub fn status(&self) -> ClientStatus {
        let now_ms = monotonic_ms();
        let (upload_bytes, download_bytes) = (self.uploader.bytes_in_flight(), self.downloader.bytes_in_flight());
        self.session.inspect(|core| {
            let oldest = core.pending().map(|entry| entry.submitted_ms).min();
            let retained = core.retained.entries().filter(|entry| entry.journaled.is_some()).count();
            ClientStatus {
                user: self.context.config.user.to_string(),
                brokers: self.context.config.brokers.clone(),
                prefix: self.context.config.prefix.clone(),
                namespace: self.context.identity.namespace.0,
                session: core.session().map(|session| session.to_string()),
                online: core.is_live() && core.offline_since_ms().is_none(),
                offline_ms: core.offline_since_ms().map(|since| now_ms.saturating_sub(since)),
                last_heard_ms: now_ms.saturating_sub(core.last_received_ms()),
                unanswered: core.pending().count(),
                oldest_unanswered_ms: oldest.map(|submitted_ms| now_ms.saturating_sub(submitted_ms)),
                upload_bytes,
                download_bytes,
                promises: self.leases.table.held(),
                open_inodes: core.open_inodes(),
                journal: self.retention.journal().map(|journal| {
                    let status = journal.status();
                    JournalStatus { entries: status.entries.saturating_sub(retained), ..status }
                }),
                last_trouble: self.context.faults.current(now_ms),
                counters: self.context.counters.snapshot(),
            }
        })
    }

    pub async fn drain(&self, limit: Duration) {
        self.session.send_held();
        let deadline = Instant::now() + limit;
        let is_pending = || self.session.inspect(|core| core.pending().next().is_some());
        while is_pending() && Instant::now() < deadline && !self.context.is_login_refused() {
            sleep(Duration::from_millis(10).min(limit)).await;
        }
    }

    pub fn open_files(&self) -> Option<OpenFiles> {
        self.retention.journal().map(|journal| journal.open_files.clone())
    }

    pub fn is_journal_nearly_full(&self) -> bool {
        self.retention.journal().is_some_and(|journal| journal.is_nearly_full())
    }

    pub async fn save_conflicts(&self) -> std::io::Result<()> {
        self.retention.save_conflicts().await
    }

    pub fn unsaved_conflicts(&self) -> Option<String> {
        self.retention.save_error()
    }

    pub async fn close(&self) {
        self.wait_until_durable().await;
        if self.session.inspect(Core::is_live) {
            // Logging out would report these files as finished. The reports are kept until the logout's reply.
            let mut reports = OpenFiles::reports_of(&self.session.writers.files());
            reports.extend(self.open_files().iter().flat_map(|list| list.reports(Vec::new())));
            let _reports = Vec::from_iter(reports.into_iter().map(|report| self.session.report(report)));
            let closed = self.session.submit_now(Op::Session(SessionOp::Close), Bytes::new());
            // If the logout is lost, the session expires by itself.
            let _ = tokio::time::timeout(CLOSE_WAIT, closed).await;
        }
        self.close_locally().await;
    }

    /// Closes without telling the server, so that a successor inherits the reservations and delegations.
    async fn close_locally(&self) {
        // The journal keeps what cannot be saved, for the next client.
        let _ = self.retention.save_conflicts().await;
        self.stop_tasks();
        // This fails every pending request. Changes that are not known to be applied stay in the journal.
        self.session.close();
        if let Some(journal) = self.retention.journal() {
            journal.close();
        }
    }

    /// Holds a new upload back during a replay, for a slow server, and while a checkpoint would free space for its copy.
    pub async fn wait_for_copy_space(&self) {
        loop {
            let is_journal_full = self.is_journal_nearly_full();
            let (is_full, is_replaying) = self.session.inspect(|core| {
                let may_release = core.retained.entries().len() > 0 && !core.retained.is_server_full();
                (
                    core.retained.is_full() || core.retained.is_far_ahead() || is_journal_full && may_release,
                    core.is_replaying(),
                )
            });
            if is_full {
                self.session.request_checkpoint();
            } else if !is_replaying {
                return;
            }
            sleep(POLL).await;
        }
    }

    /// Waits until a server has all acknowledged changes on disk, runs out of space, or stops responding.
    pub async fn wait_until_durable(&self) {
        let is_journaled = self.session.inspect(|core| core.retained.entries().all(|entry| entry.journaled.is_some()));
        let timeout = self.context.config.timeout;
        let (limit, silence) = if is_journaled { (JOURNALED_CLOSE_WAIT, CLOSE_WAIT) } else { (timeout, timeout) };
        let (mut started_ms, mut progress) = (monotonic_ms(), 0);
        let since = |ms: u64| Duration::from_millis(monotonic_ms().saturating_sub(ms));
        loop {
            let (is_done, last_received_ms) = self.session.inspect(|core| {
                let is_empty = core.retained.entries().len() == 0;
                (is_empty && !core.pending().any(|entry| entry.is_replay), core.last_received_ms())
            });
            if is_done {
                return;
            }
            let latest = self.session.inspect(|core| core.retained.ingest_progress());
            if std::mem::replace(&mut progress, latest) != latest && !is_journaled {
                started_ms = monotonic_ms();
            }
            let is_silent = since(last_received_ms.max(started_ms)) >= silence;
            let waits_for_space = self.session.inspect(|core| core.retained.waits_for_space());
            if since(started_ms) >= limit || is_silent || waits_for_space || self.context.is_login_refused() {
                break;
            }
            self.session.request_checkpoint();
            sleep(POLL).await;
        }
        let copy = if is_journaled { "the journal keeps them for the next mount" } else { "only Kafka has them" };
        tracing::warn!("no server has confirmed that the last changes are on its disk; {copy}");
    }

    fn new(
        context: Arc<ClientContext>,
        journal: Option<Arc<Journal>>,
        adopted: &Adopted,
        home: Option<&Connection>,
    ) -> (Connection, oneshot::Receiver<FirstOpen>) {
        let is_share = home.is_some();
        let leases = Arc::new(LeaseState::new());
        let names = journal.as_ref().map(|journal| journal.names()).unwrap_or_default();
        let uploader = Arc::new(Uploader::new(Arc::clone(&context), journal.clone()));
        let bandwidth = home.map_or_else(Arc::default, |home| Arc::clone(&home.bandwidth));
        let downloader = Arc::new(Downloader::new(Arc::clone(&context), Arc::clone(&bandwidth)));
        let retention = Arc::new(Retention::new(journal, Arc::clone(&uploader)));
        let (session, first_open) = Session::new(&context, &leases, &retention, adopted.sessions.clone(), is_share);
        let connection = Connection {
            quota: Quota::new(Arc::clone(&session)),
            inodes: Arc::new(InodePool::new(Arc::clone(&session))),
            account: Account::new(Arc::clone(&context), Arc::clone(&session)),
            inbox: Arc::new(Inbox::new(Arc::clone(&context), Arc::clone(&session), Arc::clone(&downloader))),
            failed_calls: home.map_or_else(Arc::default, |home| Arc::clone(&home.failed_calls)),
            interrupted: home.map_or_else(Arc::default, |home| Arc::clone(&home.interrupted)),
            tasks: Mutex::default(),
            context,
            leases,
            session,
            names,
            uploader,
            downloader,
            bandwidth,
            retention,
        };
        (connection, first_open)
    }

    fn stop_tasks(&self) {
        self.inbox.set_consumed_partitions(None);
        self.session.delivery.stop();
        lock(&self.tasks).drain(..).for_each(|task| task.abort());
        self.inbox.replace_readers(Vec::new());
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.stop_tasks();
    }
}

/// Loads a share's keys after each announcement, and for deferred replies.
async fn follow_keys(context: Arc<ClientContext>, session: Arc<Session>, home: Account) {
    let mut changes = home.share_changes();
    loop {
        tokio::select! {
            biased;
            () = session.delivery.keys_wanted() => {}
            _ = changes.changed() => {}
        }
        let deliver = session.delivery.take_deferred();
        match home.share(context.identity.namespace).await.and_then(|share| home.share_keys(&share)) {
            Ok(keys) => context.identity.keys.update(&keys),
            Err(error) => tracing::debug!("cannot load the keys of a share: {error}"),
        }
        deliver();
    }
}
