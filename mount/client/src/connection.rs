//! Builds the components of one client, starts their tasks, and stops them on close or drop.

mod inbox;
mod reconnect;
mod replay;

use super::account::Account;
use super::auth::LoggedIn;
use super::content::Content;
use super::context::ClientContext;
use super::core::Core;
use super::durability::Durability;
use super::health::Health;
use super::journal::{Adopted, Journal, NameIndex, OpenFiles, ReplayLock};
use super::leases::LeaseState;
use super::recovery::Recovery;
use super::reservations::{Quota, Spares};
use super::retention::Retention;
use super::session::{FirstOpen, Handles, QuotaListener, Requests, Session};
use super::types::{ClientConfig, ClientStatus, ConnectError, JournalStatus};
use crate::chunks::{Downloader, Uploader};
use inbox::Inbox;
pub use inbox::Tap;
use kfs_base::mutex::lock;
use proto::clock::monotonic_ms;
use proto::log::Topic;
use proto::message::{Resource, SessionOp};
use proto::task;
use reconnect::{Home, Reconnector};
use replay::Replayer;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// How long closing waits for the reply to the logout.
const CLOSE_WAIT: Duration = Duration::from_secs(2);

pub struct Connection {
    pub context: Arc<ClientContext>,
    pub requests: Requests,
    pub content: Arc<Content>,
    pub quota: Arc<Quota>,
    pub spares: Spares,
    pub handles: Handles,
    pub durability: Durability,
    pub recovery: Recovery,
    pub account: Account,
    pub health: Health,
    pub leases: Arc<LeaseState>,
    /// Shared with the journal, if there is one.
    pub names: Arc<NameIndex>,
    session: Arc<Session>,
    retention: Arc<Retention>,
    pub inbox: Arc<Inbox>,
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
        is_eager: bool,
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
        let mut context = ClientContext::new(config, identity, link.server_ahead_ms, traffic);
        context.is_eager = is_eager && journal.is_none();
        let context = Arc::new(context);
        let (this, first_open) = Connection::new(Arc::clone(&context), journal, &adopted, home);
        let session = || Arc::clone(&this.session);
        let (retention, uploader) = (Arc::clone(&this.retention), Arc::clone(&this.content.uploader));
        let failed_calls = Arc::clone(&this.requests.failed_calls);
        let replayer =
            Replayer { context: Arc::clone(&context), session: session(), retention, uploader, failed_calls };
        let spawn = |task| lock(&this.tasks).push(task);
        spawn(task::spawn(session().run_timers()));
        spawn(task::spawn(Arc::clone(&this.content.downloader).run()));
        spawn(task::spawn(replayer.clone().upload_stale_chunks()));
        spawn(task::spawn(Arc::clone(&this.retention).run()));
        if let Some(home) = home.filter(|_| context.identity.namespace.is_share()) {
            spawn(task::spawn(follow_keys(Arc::clone(&context), session(), home.account.clone())));
        }
        let home = home.map(|home| Home { account: home.account.clone(), inbox: Arc::clone(&home.inbox) });
        let reconnector = Reconnector { context, session: session(), inbox: Arc::clone(&this.inbox), home };

        let startup = async {
            reconnector.open_session(link, ticket).await?;
            // From here on a failing open is replaced by another login.
            spawn(task::spawn(reconnector.run()));
            if this.context.is_eager {
                return Ok(None);
            }
            let remaining = timeout.saturating_sub(started.elapsed()).max(Duration::from_secs(1));
            let Ok(Ok((ended, limited))) = tokio::time::timeout(remaining, first_open).await else {
                return Err(ConnectError::NoServer {
                    brokers: this.context.config.brokers.clone(),
                    prefix: this.context.config.prefix.clone(),
                    waited: started.elapsed(),
                });
            };
            Ok(Some((replayer.adopt(adopted, ended, &mut replay_lock).await?, limited)))
        };
        let (adopting, limited) = match startup.await {
            Ok(Some(startup)) => startup,
            Ok(None) => return Ok(this),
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
            this.durability.wait_until_durable().await;
        }
        Ok(this)
    }

    pub fn status(&self) -> ClientStatus {
        let now_ms = monotonic_ms();
        let (upload_bytes, download_bytes) =
            (self.content.uploader.bytes_in_flight(), self.content.downloader.bytes_in_flight());
        self.session.inspect(|core| {
            let oldest = core.status().pending().map(|entry| entry.submitted_ms).min();
            let retained = core.retained.entries().filter(|entry| entry.journaled.is_some()).count();
            ClientStatus {
                user: self.context.config.user.to_string(),
                brokers: self.context.config.brokers.clone(),
                prefix: self.context.config.prefix.clone(),
                namespace: self.context.identity.namespace.0,
                session: core.session().map(|session| session.to_string()),
                online: core.is_live() && core.status().offline_since_ms().is_none(),
                offline_ms: core.status().offline_since_ms().map(|since| now_ms.saturating_sub(since)),
                last_heard_ms: now_ms.saturating_sub(core.status().last_received_ms()),
                unanswered: core.status().pending().count(),
                oldest_unanswered_ms: oldest.map(|submitted_ms| now_ms.saturating_sub(submitted_ms)),
                upload_bytes,
                download_bytes,
                promises: self.leases.table.held(),
                open_inodes: core.status().open_inodes(),
                journal: self.retention.journal().map(|journal| {
                    let status = journal.status();
                    JournalStatus { entries: status.entries.saturating_sub(retained), ..status }
                }),
                last_trouble: self.context.faults.current(now_ms),
                counters: self.context.counters.snapshot(),
            }
        })
    }

    pub async fn close(&self) {
        if self.context.is_eager {
            self.session.cancel_releases();
        }
        self.durability.wait_until_durable().await;
        if self.session.inspect(|core| core.status().needs_logout(monotonic_ms())) {
            // Logging out would report these files as finished. The reports are kept until the logout's reply.
            let mut reports = OpenFiles::reports_of(&self.session.writers.files());
            reports.extend(self.retention.open_files().iter().flat_map(|list| list.reports(Vec::new())));
            let _reports = Vec::from_iter(reports.into_iter().map(|report| self.session.report(report)));
            let is_idle = |core: &Core<_>| core.is_live() && core.status().pending().next().is_none();
            // If the logout is lost, the session expires by itself.
            if self.context.config.log.is_relayed() && self.session.inspect(is_idle) {
                self.session.notify(SessionOp::Quit);
            } else {
                let _ = tokio::time::timeout(CLOSE_WAIT, self.session.submit(SessionOp::Close.into())).await;
            }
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

    fn new(
        context: Arc<ClientContext>,
        journal: Option<Arc<Journal>>,
        adopted: &Adopted,
        home: Option<&Connection>,
    ) -> (Connection, oneshot::Receiver<FirstOpen>) {
        let is_share = context.identity.namespace.is_share();
        let leases = Arc::new(LeaseState::new());
        let names: Arc<NameIndex> = journal.as_ref().map(|journal| journal.names()).unwrap_or_default();
        let uploader = Arc::new(Uploader::new(Arc::clone(&context), journal.clone()));
        let bandwidth = home.map_or_else(Arc::default, |home| Arc::clone(&home.content.bandwidth));
        let downloader = Arc::new(Downloader::new(Arc::clone(&context), Arc::clone(&bandwidth)));
        let retention = Arc::new(Retention::new(journal, Arc::clone(&uploader)));
        let (session, first_open) = Session::new(&context, &leases, &retention, adopted.sessions.clone(), is_share);
        let quota = Quota::new(Arc::clone(&session));
        let failed_calls = home.map_or_else(Arc::default, |home| Arc::clone(&home.requests.failed_calls));
        let inbox = Arc::new(Inbox::new(context.clone(), session.clone(), downloader.clone()));
        let content = Arc::new(Content {
            context: context.clone(),
            session: session.clone(),
            retention: retention.clone(),
            uploader,
            downloader,
            bandwidth,
            slots: Default::default(),
        });
        let connection = Connection {
            requests: Requests::new(session.clone(), names.clone(), failed_calls),
            spares: Spares::new(context.clone(), session.clone(), quota.clone()),
            handles: Handles::new(session.clone(), home.map(|home| &home.handles)),
            durability: Durability { context: context.clone(), session: session.clone(), retention: retention.clone() },
            recovery: Recovery { context: context.clone(), content: content.clone(), names: names.clone() },
            account: Account::new(context.clone(), session.clone()),
            health: Health {
                context: context.clone(),
                session: session.clone(),
                retention: retention.clone(),
                leases: leases.table.clone(),
            },
            tasks: Mutex::default(),
            context,
            content,
            quota,
            leases,
            names,
            session,
            retention,
            inbox,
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
