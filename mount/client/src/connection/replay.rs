//! Replays the journals of earlier clients, and uploads chunks again that the log may have lost.

mod gaps;

use crate::chunks::Uploader;
use crate::context::ClientContext;
use crate::core::attempts::{Attempt, Fate};
use crate::core::content;
use crate::core::incomplete::written_file;
use crate::journal::{Adopted, AdoptedEntry, Journal, ReplayLock};
use crate::retention::{EARLIER_WRITE_LOST, LOCK_LOST, PROVISIONAL, Retention};
use crate::session::failed_calls::{Effect, FailedCalls};
use crate::session::{Request, Session, note_withdrawn};
use crate::types::{CallError, ConnectError};
use gaps::{GapFinder, Withheld};
use proto::message::{Attr, Ended, FeedRequest, Op, Reply, View};
use proto::planted::{Bug, planted};
use proto::{Ino, task};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::task::JoinHandle;

/// A request fails if its session is replaced meanwhile.
const REPORT_ATTEMPTS: usize = 8;

/// How many files' sizes are requested at once.
const MEASURED_AT_ONCE: usize = 1024;

#[derive(Clone)]
pub struct Replayer {
    pub context: Arc<ClientContext>,
    pub session: Arc<Session>,
    pub retention: Arc<Retention>,
    pub uploader: Arc<Uploader>,
    pub failed_calls: Arc<FailedCalls>,
}

impl Replayer {
    /// Replays the unapplied changes in order. The returned task ends with the last reply.
    ///
    /// # Errors
    /// A file cannot be checked, or a chunk uploaded. The client must not start, because a later replay would undo its
    /// changes.
    pub async fn adopt(
        &self,
        adopted: Adopted,
        ended: Vec<Ended>,
        replay_lock: &mut Option<ReplayLock>,
    ) -> Result<JoinHandle<()>, ConnectError> {
        let Some(journal) = self.retention.journal() else { return Ok(task::spawn(async {})) };
        let mut sent = Vec::new();
        // Decided before the first wait, while `ended` describes the server's state.
        let mut unapplied: Vec<AdoptedEntry> =
            adopted.entries.into_iter().filter_map(|entry| self.settle_adopted(journal, entry, &ended)).collect();
        let mut withheld = self.find_gaps(&unapplied, &ended).await.map_err(|error| ConnectError::Left { error })?;
        for entry in unapplied.extract_if(.., |entry| withheld.takes(&entry.op)) {
            note_withdrawn(entry.time, &entry.op);
            self.retention.queue_conflict(journal, entry.journaled, &entry.op, EARLIER_WRITE_LOST.to_owned());
        }
        let open_files = journal.open_files.clone();
        // A server that has forgotten the killed mount would count each replayed write as a finished file.
        let tracking = open_files.has_adopted().then(|| self.session.report(FeedRequest::start_reports()));
        for mut entry in unapplied {
            entry.op = self.reupload_chunks(&entry.op).await.map_err(|error| ConnectError::Left { error })?;
            let done_in = entry.done_in(&ended);
            sent.push(self.session.submit(Request::adopted(entry, done_in)));
        }
        self.session.finish_adoption();
        if !sent.is_empty() {
            tracing::info!("replayed {} requests from an earlier mount's journal", sent.len());
        }
        let (session, replay_lock) = (Arc::clone(&self.session), replay_lock.take());
        let finishing = async move {
            for submitted in tracking.into_iter().chain(sent) {
                // The session saves a rejected change as a conflict.
                let _ = submitted.await;
            }
            session.forget(ended);
            // Only now, because a write that waits on the server could be overtaken.
            for report in open_files.reports(session.writers.files()) {
                report_abandoned(&session, &report).await;
            }
            open_files.forget_abandoned();
            drop(replay_lock);
        };
        Ok(task::spawn(finishing))
    }

    /// Uploads the chunks of an ended epoch or session again, whenever the core asks.
    pub async fn upload_stale_chunks(self) {
        loop {
            let mut names = BTreeMap::new();
            for name in self.session.stale_chunks().await {
                let upload = match self.retention.take_content(&name) {
                    Some(content) => self.uploader.upload_again(content, name.hash).await.ok(),
                    None => None,
                };
                names.insert(name, upload);
            }
            self.session.rename_chunks(&names);
        }
    }

    /// Retains an adopted change or saves it as a conflict. Returns it if it is to be sent instead.
    fn settle_adopted(&self, journal: &Journal, entry: AdoptedEntry, ended: &[Ended]) -> Option<AdoptedEntry> {
        let fate = Fate::of(entry.attempts().iter().filter(|_| !planted(Bug::JournalResendsAll)), ended);
        if entry.only_in == Some(PROVISIONAL) && !entry.is_refused {
            self.settle_provisional(journal, entry, fate, ended);
            return None;
        }
        let is_new_epoch = entry.seen.map(|seen| seen.epoch)
            != self.session.inspect(|core| core.status().position()).seen.map(|seen| seen.epoch);
        let reason = match fate {
            _ if entry.is_refused => "the server rejected the change".to_owned(),
            Fate::Executed(reply) => match reply.and_then(Reply::refusal) {
                Some(refusal) => refusal.to_string(),
                None => {
                    self.session.retain_adopted(journal, entry);
                    return None;
                }
            },
            // The lock that it was written under went with its session.
            Fate::NotExecuted if entry.only_in.is_some() => LOCK_LOST.to_owned(),
            Fate::NotExecuted if entry.follows_unjournaled && is_new_epoch => EARLIER_WRITE_LOST.to_owned(),
            Fate::NotExecuted => return Some(entry),
        };
        self.retention.queue_conflict(journal, entry.journaled, &entry.op, reason);
        None
    }

    /// Finds the changes that build on content which a new epoch lacks, and which no journal has.
    async fn find_gaps(&self, entries: &[AdoptedEntry], ended: &[Ended]) -> Result<Withheld, CallError> {
        let epoch = self.session.inspect(|core| core.status().position()).seen.unwrap_or_default().epoch;
        let epochs_since = |entry: &AdoptedEntry| entry.seen.map_or(0, |seen| epoch.0.saturating_sub(seen.epoch.0));
        // A state that may be an old copy skips epoch numbers. In any other, a write beyond the end was meant so.
        let may_be_restored = entries.iter().any(|entry| epochs_since(entry) > 1);
        let measured = entries.iter().filter(|_| may_be_restored).map(|entry| &entry.op);
        let mut finder = GapFinder::new(self.sizes(gaps::files_to_measure(measured)).await?);
        let is_lost = |attempt: Attempt| {
            ended.iter().any(|ended| ended.session == attempt.0)
                && matches!(Fate::of([attempt], ended), Fate::NotExecuted)
        };
        for entry in entries {
            if let Some(ino) = written_file(&entry.op)
                && epochs_since(entry) > 0
                && entry.follows.is_some_and(is_lost)
            {
                finder.lacks_write(ino);
            }
            finder.add(&entry.op);
        }
        Ok(finder.finish())
    }

    /// The sizes of those files that exist. The server rejects changes to the others.
    async fn sizes(&self, files: BTreeSet<Ino>) -> Result<BTreeMap<Ino, u64>, CallError> {
        let mut sizes = BTreeMap::new();
        let request = |ino: &Ino| self.session.submit(View::Getattr { ino: *ino }.into());
        for files in Vec::from_iter(files).chunks(MEASURED_AT_ONCE) {
            for submitted in Vec::from_iter(files.iter().map(request)) {
                // Mounting times out even with `hard`.
                let wait_limit = self.context.wait_limit().bounded(self.context.config.timeout);
                match self.session.wait_for(submitted, &wait_limit).await.and_then(|reply| reply.typed::<Attr>()) {
                    Ok(reply) => _ = sizes.insert(reply.outcome.ino, reply.outcome.size),
                    Err(CallError::Refused { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(sizes)
    }

    /// The earlier mount ended before the reply to this change, so its caller got an error and it is not sent.
    fn settle_provisional(&self, journal: &Journal, entry: AdoptedEntry, fate: Fate<'_>, ended: &[Ended]) {
        let is_known = |session| ended.iter().any(|ended| ended.session == session && ended.known);
        // After a power loss, the journal may lack the records that the change was sent and acknowledged.
        let has_all_records = entry.unsynced_session.is_none();
        let effect = match fate {
            Fate::Executed(Some(reply)) if reply.refusal().is_some() => Effect::Withdrawn,
            Fate::Executed(Some(_)) if has_all_records => Effect::Applied,
            Fate::NotExecuted if has_all_records && entry.attempts().sessions().all(is_known) => Effect::Withdrawn,
            _ => Effect::Unknown,
        };
        self.failed_calls.add(self.context.identity.namespace, journal.describe(entry.journaled, &entry.op), effect);
        if matches!(fate, Fate::Executed(_)) && effect != Effect::Withdrawn {
            // Later changes may depend on it.
            journal.acknowledged(entry.journaled, None);
            self.session.retain_adopted(journal, entry);
        } else {
            note_withdrawn(entry.time, &entry.op);
            journal.done(entry.journaled);
        }
    }

    /// Uploads the request's journaled chunks again, because they may never have reached the log.
    async fn reupload_chunks(&self, op: &Op) -> Result<Op, CallError> {
        let mut names = BTreeMap::new();
        for name in content::referenced_chunks(op) {
            if let Some(content) = self.retention.take_content(&name) {
                let uploaded = || self.context.counters.uploaded.load(Ordering::Relaxed);
                let upload = self.uploader.upload_again(content, name.hash);
                // Mounting times out even with `hard`.
                let wait_limit = self.context.wait_limit().bounded(self.context.config.timeout);
                let upload = wait_limit.wait_for_content(upload, uploaded).await??;
                names.insert(name, Some(upload));
            }
        }
        let mut op = op.clone();
        content::rename(&mut op, &names);
        Ok(op)
    }
}

async fn report_abandoned(session: &Session, report: &FeedRequest) {
    for _ in 0..REPORT_ATTEMPTS {
        match session.report(report.clone()).await {
            Err(error) if error.refusal().is_none() => {}
            _ => return,
        }
    }
}
