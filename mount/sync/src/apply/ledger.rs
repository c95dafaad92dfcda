//! Commits the results of actions to the base, and drops the base if the server has lost what it records.
//!
//! Without that, the files that a server restore has lost would look deleted.

use super::journal;
use crate::local::Disk;
use crate::model::Items;
use crate::plan::Action;
use crate::remote::Namespaces;
use crate::state::{Horizons, Note, State, Update};
use kfs_client::Client;
use kfs_engines::error::{self, Context, Error, Result, bail};
use proto::message::{FeedCursor, FeedRequest, FeedResponse};
use proto::{Epoch, NamespaceId};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

pub struct Ledger {
    pub state: State,
    horizons: Horizons,
    /// The results of actions, until a commit succeeds.
    updates: Vec<Update>,
    unflushed: BTreeSet<PathBuf>,
}

fn rolled_back() -> Error {
    Error::new(
        error::Kind::RolledBack,
        "the server has lost changes, as after a restore, so sync merges both sides without deleting",
    )
}

impl Ledger {
    pub fn new(mut state: State) -> Result<Ledger> {
        let horizons = Horizons { top: state.meta().horizon, shares: state.load(Note::ShareHorizons)? };
        Ok(Ledger { horizons, state, updates: Vec::new(), unflushed: BTreeSet::new() })
    }

    /// Takes over the results that a killed sync has not committed.
    pub async fn recover(&mut self, disk: &Disk, remote: &Namespaces) -> Result<()> {
        let results = journal::recover(disk, &mut self.state, remote).await?;
        // The stored horizon may be from an earlier epoch than these results. The next round handles a failure.
        if !results.is_empty() && self.verify(remote).await.is_ok() {
            for (path, update) in results {
                self.unflushed.extend([disk.join(&path), disk.join(&path.parent())]);
                self.updates.push(update);
            }
        }
        Ok(())
    }

    pub fn epoch(&self) -> Option<Epoch> {
        self.horizons.top.map(|(_, epoch)| epoch)
    }

    /// For each feed, the number of a change after everything that the base records.
    pub fn feed_numbers(&self, top: NamespaceId) -> BTreeMap<NamespaceId, u64> {
        let horizons = self.horizons.shares.iter().chain([(&top, &self.horizons.top)]);
        horizons.filter_map(|(feed, horizon)| Some((*feed, horizon.as_ref()?.0.number))).collect()
    }

    /// Commits changes of the base that depend on no action.
    pub fn correct(&mut self, updates: &[Update]) -> Result<()> {
        if updates.is_empty() { Ok(()) } else { self.state.commit(updates, &self.horizons) }
    }

    /// Commits the intents of actions that are about to run.
    pub fn prepare(&mut self, actions: &[Action], items: &Items) -> Result<()> {
        let intent = |action: &Action| Some(Update::Set(action.path.clone(), action.intent(items)?));
        self.correct(&Vec::from_iter(actions.iter().filter_map(intent)))
    }

    pub fn add(&mut self, disk: &Disk, action: &Action, update: Update) {
        // Uploaded files too: one that a power cut took back would look edited or deleted.
        if action.describe().is_some() {
            self.unflushed.extend([disk.join(&action.path), disk.join(&action.path.parent())]);
        }
        self.updates.push(update);
    }

    /// Fails with [`rolled_back`] unless the server has everything that the base and the uncommitted updates record.
    pub async fn verify(&mut self, remote: &Namespaces) -> Result<()> {
        let has_updates = !self.updates.is_empty();
        advance(&mut self.horizons.top, &remote.top.client, has_updates).await?;
        for share in remote.shares() {
            let horizon = self.horizons.shares.entry(share.client.namespace()).or_default();
            advance(horizon, &share.client, has_updates).await?;
        }
        Ok(())
    }

    pub async fn commit(&mut self, disk: &Disk, remote: &Namespaces) -> Result<()> {
        if self.updates.is_empty() {
            return Ok(());
        }
        disk.flush(&self.unflushed).context("cannot flush the local disk")?;
        self.unflushed.clear();
        self.verify(remote).await?;
        self.state.commit(&self.updates, &self.horizons)?;
        self.updates.clear();
        Ok(())
    }

    pub fn reset(&mut self) -> Result<()> {
        self.state.reset(self.state.meta().root)?;
        (self.horizons, self.updates) = (Horizons::default(), Vec::new());
        Ok(())
    }
}

/// Moves a horizon to the head of its feed, unless the server has lost changes.
async fn advance(horizon: &mut Option<(FeedCursor, Epoch)>, client: &Client, has_updates: bool) -> Result<()> {
    let (head, is_proven) =
        match client.requests().feed(FeedRequest::Head { since: horizon.map(|(cursor, _)| cursor) }).await? {
            FeedResponse::Head { cursor, epoch } => ((cursor, epoch), !has_updates),
            FeedResponse::Expired => (client.requests().feed_head().await?, false),
            _ => bail!(rolled_back()),
        };
    // No cursor vouches for these cases, but a server loses changes only between epochs.
    if !is_proven && horizon.is_some_and(|(_, epoch)| epoch != head.1) {
        bail!(rolled_back());
    }
    *horizon = Some(head);
    Ok(())
}
