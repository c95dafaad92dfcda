//! `kfs watch --closed --publish`: writes a record for each finished file to a Kafka topic.
//!
//! A cursor is saved only once Kafka has acknowledged all records before it, so a restart can only repeat records.

use super::{WatchArgs, flatten, open, to_json};
use crate::connection::with_connection;
use crate::location::Location;
use bytes::Bytes;
use futures_util::future::try_join_all;
use kfs_base::escape::{printable, shown};
use kfs_base::{errln, outln};
use kfs_client::connect::Login;
use kfs_engines::error::{Error, Kind, Result, ensure, message};
use kfs_engines::remote::Remote;
use kfs_engines::watch::{SavedCursor, Watch, WatchError};
use kfs_kafka::admin::publisher::Publisher;
use proto::log::LogError;
use proto::message::{Change, ChangeKind, FeedCursor};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, mpsc};
use tokio::time::{Instant, sleep, timeout_at};

const BATCH_RECORDS: usize = 128;
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// After this time without records, the producer closes, and the cursor is saved so that it does not expire.
const IDLE_TIME: Duration = Duration::from_secs(30);

/// Keys and values, and the cursor after them.
struct Batch {
    records: Arc<[(Bytes, String)]>,
    cursor: FeedCursor,
}

struct Pipeline<'a> {
    args: &'a WatchArgs,
    topic: &'a str,
    publisher: Arc<Mutex<Publisher>>,
    saved: SavedCursor,
}

pub(super) fn run(args: &WatchArgs, location: &Location, topic: &str) -> Result<()> {
    let login = Login::from_config(location.config()?)?;
    let mut publisher = Publisher::new(login.kafka.clone(), topic)
        .map_err(|reason| message!("cannot publish to '{}': {reason}", shown(topic)))?;
    let config = login.connect()?;
    publisher.check()?;
    let publisher = Arc::new(Mutex::new(publisher));
    let work = async move |home: &Remote| {
        location.check(home).await?;
        if !args.with_shares && !home.own_shares().await?.is_empty() && home.enter(&args.path).await?.root == home.root
        {
            errln!("kfs: shared folders below {} are not published; add --with-shares for them", shown(&args.path));
        }
        let pipeline = Pipeline { args, topic, publisher, saved: SavedCursor::lock(home, &args.path, topic)? };
        pipeline.run(home).await
    };
    with_connection(async { Ok(Remote::connect(config).await?) }, work, async |home: Remote| home.close().await)
        .map_err(|error| location.explain(error))
}

impl Pipeline<'_> {
    async fn run(&self, home: &Remote) -> Result<()> {
        let mut since = match self.args.since {
            None => self.saved.read().or_else(|error| self.accept_lost_cursor(&error).map(|()| None))?,
            given => given,
        };
        loop {
            let Err(error) = self.follow(home, since.take()).await;
            if error.kind() != Kind::CursorLost {
                return Err(error);
            }
            self.accept_lost_cursor(&error)?;
            sleep(RETRY_DELAY).await;
        }
    }

    fn accept_lost_cursor(&self, cause: &Error) -> Result<()> {
        ensure!(self.args.rescan, "{cause:#}; add --rescan to publish all existing files and continue");
        errln!("kfs: {cause:#}; publishing all existing files");
        Ok(())
    }

    async fn follow(&self, home: &Remote, since: Option<FeedCursor>) -> Result<Infallible> {
        let mut watch = open(home, self.args, since).await?;
        let start = watch.cursor();
        match since {
            // A mistyped --since must not replace the saved cursor.
            Some(_) if self.args.since.is_some() => {
                watch.check_cursor().await.map_err(|error| message!("{error}; correct or omit --since"))?;
            }
            Some(_) => watch.check_cursor().await.map_err(flatten)?,
            None if self.args.rescan => watch.include_existing().await.map_err(flatten)?,
            None => errln!("kfs: there is no saved cursor and no --rescan, so existing files are not published"),
        }
        let cursor = watch.cursor();
        self.saved.write(cursor)?;
        errln!("kfs: watching {} from cursor {start}, publishing to {}", shown(&self.args.path), self.topic);
        let (sender, batches) = mpsc::channel(1);
        // The batches before a failure of the feed are still delivered.
        let reader = async { Ok(read_batches(watch, sender).await) };
        let (Err(error), ()) = tokio::try_join!(reader, self.deliver(batches, cursor))?;
        Err(flatten(error))
    }

    async fn deliver(&self, mut batches: mpsc::Receiver<Batch>, mut saved: FeedCursor) -> Result<()> {
        let (mut cursor, mut idle_at) = (saved, Instant::now() + IDLE_TIME);
        loop {
            match timeout_at(idle_at, batches.recv()).await {
                Ok(None) => return Ok(()),
                Ok(Some(batch)) => {
                    cursor = batch.cursor;
                    if !batch.records.is_empty() {
                        self.send(&batch).await?;
                    } else if saved != FeedCursor::default() {
                        // Without records, only the end of a scan is saved at once.
                        continue;
                    }
                }
                Err(_) => self.with_publisher(Publisher::disconnect).await?,
            }
            if cursor != saved {
                self.saved.write(cursor)?;
            }
            (saved, idle_at) = (cursor, Instant::now() + IDLE_TIME);
        }
    }

    /// Waits through outages.
    async fn send(&self, batch: &Batch) -> Result<()> {
        loop {
            let records = Arc::clone(&batch.records);
            match self.with_publisher(move |publisher| publisher.send(&records)).await? {
                Err(LogError::Unreachable { reason, .. }) => {
                    errln!("kfs: cannot publish to {}: {reason}; retrying", self.topic);
                    sleep(RETRY_DELAY).await;
                }
                sent => break sent?,
            }
        }
        for (_, value) in batch.records.iter().filter(|_| self.args.json) {
            outln!("{value}")?;
        }
        Ok(())
    }

    /// Blocks another thread, so that a signal can end the command.
    async fn with_publisher<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut Publisher) -> T + Send + 'static,
    ) -> Result<T> {
        let mut publisher = Arc::clone(&self.publisher).lock_owned().await;
        Ok(tokio::task::spawn_blocking(move || call(&mut publisher)).await?)
    }
}

async fn read_batches(mut watch: Watch, sender: mpsc::Sender<Batch>) -> Result<Infallible, WatchError> {
    loop {
        let changes = retry(async || watch.next_batch(BATCH_RECORDS).await).await?;
        let records = retry(async || try_join_all(changes.iter().map(|change| record(&watch, change))).await).await?;
        for change in changes.iter().filter(|change| change.kind == ChangeKind::Rescan) {
            errln!(
                "kfs: publishing a rescan record, because the feed cannot name some files in {}; if that is a shared \
                 folder, its later files need --with-shares",
                printable(&change.path)
            );
        }
        // The receiver ends early only with an error, which also cancels this future.
        let _ = sender.send(Batch { records: records.into(), cursor: watch.cursor() }).await;
    }
}

async fn record(watch: &Watch, change: &Change) -> Result<(Bytes, String), WatchError> {
    let mut value = to_json(change);
    value["size"] = watch.size(change).await?.into();
    Ok((change.path.clone(), value.to_string()))
}

async fn retry<T>(mut attempt: impl AsyncFnMut() -> Result<T, WatchError>) -> Result<T, WatchError> {
    loop {
        match attempt().await {
            Err(error) if error.is_transient() => errln!("kfs: {error}; retrying"),
            done => return done,
        }
        sleep(RETRY_DELAY).await;
    }
}
