//! Reads everything that a namespace's history shows, and compares it with what a release showed.

use super::{Node, client_config, filesystem, tree, wait_limit};
use anyhow::{Context, Result, bail, ensure};
use kfs_client::{Client, ClientConfig};
use proto::log::Log;
use proto::message::{
    Extension, FileKind, HistoryRequest, HistoryResponse, Mark, MarkId, Refusal, Response, Snapshot, UserName, When,
};
use proto::{Ino, Name, Position};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

type Tree = BTreeMap<String, Node>;

#[derive(Serialize, Deserialize)]
pub struct History {
    /// The marks from id 1 to the newest snapshot's, each with its tree. `None` if expired.
    pub marks: Vec<Option<(Mark, Tree)>>,
    pub snapshots: Vec<Snapshot>,
    /// The inodes and content versions that those marks show under each file's path.
    versions: BTreeSet<(String, Ino, Position)>,
    retention_ms: u64,
    pub pinned_bytes: u64,
}

impl History {
    /// `namespace` is `USER`, or `USER/SHARE`.
    pub(super) async fn read(log: Arc<dyn Log>, namespace: &str) -> Result<History> {
        let (user, share) = namespace.split_once('/').unwrap_or((namespace, ""));
        let home = Client::connect(ClientConfig { user: UserName::new(user)?, ..client_config(log)? }).await?;
        let client = match home.account().shares().await?.iter().find(|info| info.name.as_bytes() == share.as_bytes()) {
            Some(info) => home.open_share(info.namespace, None).await?,
            None => home.clone(),
        };
        let history = History::read_with(&client).await;
        if client.namespace().is_share() {
            client.close().await;
        }
        home.close().await;
        history
    }

    pub(super) fn ensure_kept_in(&self, found: &History) -> Result<()> {
        ensure!(
            found.snapshots == self.snapshots,
            "the snapshots were {:?} and are {:?}",
            self.snapshots,
            found.snapshots
        );
        ensure!(found.retention_ms == self.retention_ms, "the retention changed to {} ms", found.retention_ms);
        for (recorded, found) in self.marks.iter().zip(&found.marks) {
            ensure!(found == recorded, "a mark showed {recorded:?} and shows {found:?}");
        }
        let lost = Vec::from_iter(self.versions.difference(&found.versions));
        ensure!(lost.is_empty(), "these versions are no longer listed: {lost:?}");
        Ok(())
    }

    async fn read_with(client: &Client) -> Result<History> {
        let (Some(HistoryResponse::Snapshots(snapshots)), Some(HistoryResponse::Usage(usage))) = (
            send_request(client, HistoryRequest::Snapshots).await?,
            send_request(client, HistoryRequest::Usage).await?,
        ) else {
            bail!("the server sent no snapshots or no usage");
        };
        let (newest, mut marks) = (snapshots.last().context("the namespace has no snapshot")?.mark, Vec::new());
        for id in (1..=newest.id.0).map(MarkId) {
            marks.push(match send_request(client, HistoryRequest::Resolve(When::Mark(id))).await? {
                Some(HistoryResponse::Mark(mark)) => {
                    // The caches belong to the filesystem, so one session can serve all marks.
                    client.requests().pin(mark);
                    let fs = filesystem(client.clone(), None).await?;
                    Some((mark, tree(&fs).await.with_context(|| format!("cannot read {mark:?}"))?))
                }
                _ => None,
            });
        }
        let files = marks.iter().flatten().flat_map(|(_, tree)| tree).filter(|(_, node)| node.kind == FileKind::File);
        let mut versions = BTreeSet::new();
        for path in BTreeSet::from_iter(files.map(|(path, _)| path)) {
            let names: Vec<Name> =
                path[1..].split('/').map(|name| Name::new(name.as_bytes())).collect::<Result<_, _>>()?;
            let mut position = Some(Position::default());
            while let Some(from) = position {
                let page = send_request(client, HistoryRequest::Versions { path: names.clone(), from }).await?;
                let Some(HistoryResponse::Versions { versions: page, next }) = page else {
                    bail!("{path} has no versions")
                };
                let recorded = page.iter().filter(|version| version.first.at <= newest.at);
                versions.extend(recorded.map(|version| (path.clone(), version.attr.ino, version.attr.version)));
                position = next;
            }
        }
        Ok(History { marks, snapshots, versions, retention_ms: usage.retention_ms, pinned_bytes: usage.pinned_bytes })
    }
}

/// `None` stands for `NotFound`.
async fn send_request(client: &Client, request: HistoryRequest) -> Result<Option<HistoryResponse>> {
    let reply = client.requests().call(Extension::History(request), &wait_limit()).await;
    match reply.map(|reply| Response::decode(&reply.payload)) {
        Ok(Some(Response::History(response))) => Ok(Some(response)),
        Err(error) if error.refusal() == Some(Refusal::NotFound) => Ok(None),
        other => bail!("unexpected reply to a history request: {other:?}"),
    }
}
