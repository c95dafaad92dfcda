//! Sends the requests that machine version 2 adds.

use crate::Client;
use crate::session::{OpenInode, Submitted};
use crate::types::{AccountError, CallError, ClientConfig, ConnectError, ExtensionError, Reply, WaitLimit};
use bytes::Bytes;
use proto::NamespaceId;
use proto::message::{Extension, Mark, Op, Response};

impl Client {
    /// Sends a call after all earlier requests and waits for its response.
    pub async fn request(&self, call: Extension, wait_limit: &WaitLimit) -> Result<Response, ExtensionError> {
        self.inner.session.request(call, wait_limit).await
    }

    /// [`Client::call`] with a modifier. The request is not journaled.
    pub async fn call_extended(
        &self,
        op: Op,
        extension: Extension,
        wait_limit: &WaitLimit,
    ) -> Result<Reply, ExtensionError> {
        Ok(self.inner.session.wait_for(self.inner.session.submit_extended(op, extension), wait_limit).await?)
    }

    /// [`Client::call`] in a record that concurrent calls share. The request is not journaled, and later ones can
    /// overtake it.
    pub async fn call_batched(
        &self,
        op: Op,
        modifier: Option<Extension>,
        payload: Bytes,
        wait_limit: &WaitLimit,
    ) -> Result<Reply, CallError> {
        let submitted = self.inner.session.submit_batched(op, modifier, payload).await;
        self.inner.session.wait_for(submitted, wait_limit).await
    }

    /// [`Client::call_extended`] without waiting for the reply.
    pub fn submit_modified(&self, op: Op, modifier: Extension) -> Submitted {
        self.inner.session.submit_extended(op, modifier)
    }

    /// [`Client::submit_modified`] for several requests, in as few records as possible.
    pub fn submit_all_modified(&self, requests: Vec<(Op, Extension)>) -> Vec<Submitted> {
        self.inner.session.submit_all_extended(requests)
    }

    /// Returns a guard that delays the release of unlinked inodes. Call this before a lookup with [`Extension::Open`].
    pub fn expect_open_inode(&self) -> OpenInode {
        OpenInode::expect(&self.inner.session)
    }

    /// Makes all reads show the tree at `mark`; changes and locks are refused. Call this before the first read, on a
    /// client without a journal.
    pub fn pin(&self, mark: Mark) {
        self.inner.session.pin(mark);
    }

    /// The mark given to [`Client::pin`].
    pub fn pinned(&self) -> Option<Mark> {
        self.inner.session.inspect(|core| core.pinned)
    }

    /// Opens another session for the same user and namespace, without a journal.
    pub async fn sibling(&self) -> Result<Client, ConnectError> {
        let config = self.sibling_config();
        let check = |login: &mut crate::auth::LoggedIn| {
            let is_same = login.keys.journal_key().as_bytes() == self.keys().journal_key().as_bytes();
            anyhow::ensure!(is_same, "the home key has changed since the first login; mount again");
            login.trust = self.inner.context.identity.trust.clone();
            Ok(())
        };
        let Some(home) = &self.home else { return Client::connect_checked(config, check).await };
        home.open_share_with(self.namespace(), config).await.map_err(|error| home.inner.account.login_error(error))
    }

    /// [`Client::sibling`] in a share. It needs no login.
    pub async fn sibling_in(&self, share: NamespaceId) -> Result<Client, AccountError> {
        self.open_share_with(share, self.sibling_config()).await
    }

    fn sibling_config(&self) -> ClientConfig {
        ClientConfig { journal: None, hard: false, ..self.inner.context.config.clone() }
    }
}
