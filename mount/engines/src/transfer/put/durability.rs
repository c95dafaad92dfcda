//! Waits until a server has a file on its disk.
//!
//! The client tracks only its own requests. A file can also reference chunks that a killed process has left in Kafka,
//! so this asks about all of its chunks. Concurrent files share the queries.

use crate::error::{Result, bail, ensure};
use crate::remote::session::SessionError;
use kfs_client::{Client, Request};
use proto::Epoch;
use proto::chunk::ChunkName;
use proto::durability::{ChunkState, Query, Report};
use proto::message::SessionOp;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

const POLL: Duration = Duration::from_millis(50);

pub struct Durability {
    client: Client,
    /// The epoch before the first upload. In a later one, acknowledged uploads may be missing.
    epoch: Epoch,
    /// The first offset that no checkpoint is known to cover.
    checkpointed: Cell<u64>,
    unconfirmed: RefCell<BTreeSet<ChunkName>>,
    querying: Mutex<()>,
}

impl Durability {
    pub async fn new(client: Client) -> Result<Durability, SessionError> {
        let (epoch, _) = ask(&client, &Query::default()).await?;
        Ok(Durability { client, epoch, checkpointed: 0.into(), unconfirmed: RefCell::default(), querying: ().into() })
    }

    /// Waits for `chunks`, and for all changes that the client has seen.
    pub async fn wait(&self, mut chunks: Vec<ChunkName>) -> Result<()> {
        let mut offset = self.client.requests().known().seen.map(|seen| seen.offset);
        self.unconfirmed.borrow_mut().extend(&chunks);
        let _turn = self.querying.lock().await;
        let mut progressed = Instant::now();
        loop {
            chunks.retain(|chunk| self.unconfirmed.borrow().contains(chunk));
            offset = offset.or(self.client.requests().known().seen.map(|seen| seen.offset));
            if chunks.is_empty() && offset.is_some_and(|offset| offset < self.checkpointed.get()) {
                return Ok(());
            }
            if progressed.elapsed() > self.client.timeout() {
                bail!(SessionError::failed(
                    "no server has confirmed that the copy is on its disk, so the source stays; see `kfs doctor`",
                ));
            }
            let wanted =
                Vec::from_iter(chunks.iter().chain(&*self.unconfirmed.borrow()).take(Query::MAX_CHUNKS).copied());
            let query = Query::new(offset, wanted);
            // A query fails if the session is replaced, so it is repeated.
            if let Ok((epoch, report)) = ask(&self.client, &query).await {
                ensure!(
                    report.chunks.iter().take(chunks.len()).all(|state| *state != ChunkState::Missing),
                    "the server lacks a part of its copy; remove the copy and repeat the command"
                );
                if self.note(epoch, &query, &report)? {
                    progressed = Instant::now();
                    continue;
                }
            }
            sleep(POLL).await;
        }
    }

    /// Returns whether the report confirms anything that the query waits for.
    fn note(&self, epoch: Epoch, query: &Query, report: &Report) -> Result<bool, SessionError> {
        if epoch != self.epoch {
            return Err(SessionError::failed("Kafka has lost records, so the source stays; repeat the command"));
        }
        let covered = self.checkpointed.replace(report.checkpointed)..report.checkpointed;
        let mut is_news = query.checkpoint.is_some_and(|offset| covered.contains(&offset));
        for (chunk, state) in query.chunks.iter().zip(&report.chunks) {
            is_news |= *state == ChunkState::Durable && self.unconfirmed.borrow_mut().remove(chunk);
        }
        Ok(is_news)
    }
}

async fn ask(client: &Client, query: &Query) -> Result<(Epoch, Report), SessionError> {
    let request = Request::from(SessionOp::Renew).with_payload(query.encode());
    let reply = client.requests().call(request, &client.patience()).await?;
    Ok((reply.at.epoch, Report::decode(&reply.payload).ok_or_else(SessionError::wrong_reply)?))
}
