//! One server's prefix in an S3 bucket.
//!
//! Requests are retried through an outage. A read fails only if it is not throttled and the marker object is readable at
//! the same time. Even then only a missing or truncated object counts as damaged. No object is overwritten, provided
//! that the store honours `If-None-Match`.

mod crypto;
mod failure;
#[cfg(test)]
pub(crate) mod mock;
pub(crate) mod probe;
mod servers;
mod settings;
#[cfg(test)]
mod tests;

pub(crate) use settings::{BucketUrl, Environment, Location};

use bytes::Bytes;
use failure::Failure;
use futures_util::TryStreamExt;
use kfs_base::mutex::lock;
use kfs_base::print::escape_controls;
use lru::LruCache;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{Error, GetOptions, ObjectStore, ObjectStoreExt, PutMode, PutPayload};
use proto::ServerId;
use std::fmt;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;

/// The name of an object that exists for as long as the prefix is in use.
const MARKER: &str = "kfs-server";

/// The error for an object in an archive storage class.
const ARCHIVED: &str = "<Code>InvalidObjectState</Code>";

const FIRST_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(2);
const WARN_INTERVAL: Duration = Duration::from_secs(30);
/// How long a command retries a read or write.
const COMMAND_RETRY: Duration = Duration::from_secs(60);
/// The retry time for requests that should fail fast: enough for a dropped connection, while wrong settings are still
/// reported promptly.
const BRIEF_RETRY: Duration = Duration::from_secs(1);
/// Failed reads of one object in a working bucket before the server looks for another copy: about 15 s.
const MAX_READ_FAILURES: u32 = if cfg!(test) { 2 } else { 12 };
const MAX_UNREADABLE: NonZeroUsize = NonZeroUsize::new(1024).unwrap();
/// A stuck read of one chunk is repeated before its client times out.
const SMALL_READ_TIMEOUT: Duration = Duration::from_secs(20);
const SMALL_READ_BYTES: u64 = 1 << 20;

/// Runs all S3 requests. The server's own runtime cannot, because its workers may be blocked on the pack writer.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let workers = std::thread::available_parallelism().map_or(2, |cores| cores.get().min(4));
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(workers).thread_name("kfs-s3").enable_all().build().expect("cannot start the S3 threads")
});

type Store = Arc<dyn ObjectStore>;

/// Why the settings are unusable, or a request has failed for good.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub(crate) struct S3Error {
    text: String,
    names_setting: bool,
    lacks_space: bool,
}

impl S3Error {
    fn new(text: String) -> S3Error {
        S3Error { text, names_setting: false, lacks_space: false }
    }

    /// Whether the store has refused for its quota or its size.
    pub fn lacks_space(&self) -> bool {
        self.lacks_space
    }

    /// Whether the text already names the variable that fixes the failure.
    pub fn names_setting(&self) -> bool {
        self.names_setting
    }
}

pub(crate) enum Upload {
    Stored,
    Refused(S3Error),
}

pub(crate) struct Bucket {
    store: Store,
    url: String,
    state: Mutex<State>,
}

struct State {
    read_retry: Duration,
    write_retry: Duration,
    /// When the current outage was last logged.
    outage_logged: Option<Instant>,
    /// Objects that have used up their retries. Further reads get one attempt, so that they do not tie up download
    /// slots.
    unreadable: LruCache<Path, Unreadable>,
}

#[derive(PartialEq)]
enum Unreadable {
    /// Missing or truncated.
    Lost,
    /// Any other error, which may pass.
    Unavailable,
}

impl Bucket {
    /// Builds a client for the server's prefix, without sending a request.
    pub fn connect(location: &Location, server: ServerId) -> Result<Bucket, S3Error> {
        let client = Environment::of_process().builder(location)?.build()?;
        let store = PrefixStore::new(client, location.url.prefix_of(server));
        Ok(Bucket::new(Arc::new(store), format!("{}/{server}", location.url)))
    }

    pub fn new(store: Store, url: String) -> Bucket {
        let state = State {
            read_retry: COMMAND_RETRY,
            write_retry: COMMAND_RETRY,
            outage_logged: None,
            unreadable: LruCache::new(MAX_UNREADABLE),
        };
        Bucket { store, url, state: Mutex::new(state) }
    }

    /// Tries each kind of request that a server needs, and leaves the marker.
    pub async fn initialise(&self) -> Result<(), S3Error> {
        let create_marker = |store| create(store, MARKER.into(), "kfs keeps pack files here. Do not edit.\n".into());
        for (problem, fix) in self.probe(1).await?.warnings() {
            tracing::warn!("{self} {problem}; {fix}");
        }
        self.retry_transient(create_marker).await.map(drop)
    }

    /// Fails unless the settings lead to an initialised prefix.
    pub async fn verify(&self) -> Result<(), S3Error> {
        self.retry_transient(|store| get(store, MARKER.into(), None)).await.map(drop)
    }

    /// Sets the longest outage that reads and writes wait through.
    pub fn retry_for(&self, limit: Duration) {
        let mut state = self.state();
        (state.read_retry, state.write_retry) = (limit, limit);
    }

    /// Lets the server stop during an outage. Reads keep waiting, because a client would see their failure.
    pub fn stop_retrying_writes(&self) {
        self.state().write_retry = BRIEF_RETRY;
    }

    pub fn has_outage(&self) -> bool {
        self.state().outage_logged.is_some()
    }

    /// Whether the last read found this object missing or truncated.
    pub fn has_lost(&self, path: &Path) -> bool {
        self.state().unreadable.peek(path) == Some(&Unreadable::Lost)
    }

    /// Whether the last read of this object failed although the bucket works.
    pub fn is_unreadable(&self, path: &Path) -> bool {
        self.state().unreadable.contains(path)
    }

    pub async fn read(&self, path: &Path, range: Option<Range<u64>>) -> Result<Bytes, S3Error> {
        let attempt = |store: Store| {
            let (path, range) = (path.clone(), range.clone());
            async move {
                match get(store.clone(), path, range).await {
                    Ok(content) => Ok(Ok(content)),
                    Err(error) if Failure::of(&error) == Failure::Overload => Err(error),
                    Err(error) => get(store, MARKER.into(), None).await.map(|_| Err(error)),
                }
            }
        };
        let mut failures = if self.state().unreadable.contains(path) { MAX_READ_FAILURES } else { 0 };
        loop {
            match self.retry(|state| state.read_retry, &attempt).await? {
                Err(error) if !is_lasting(&error) && failures < MAX_READ_FAILURES => back_off(failures).await,
                Err(error) => {
                    let cause = if is_absent(&error) { Unreadable::Lost } else { Unreadable::Unavailable };
                    self.state().unreadable.put(path.clone(), cause);
                    return Err(error.into());
                }
                Ok(content) => {
                    // A truncated object still serves its first ranges.
                    if !self.has_lost(path) {
                        self.state().unreadable.pop(path);
                    }
                    return Ok(content);
                }
            }
            failures += 1;
        }
    }

    pub async fn create(&self, path: &Path, payload: PutPayload) -> Result<(), S3Error> {
        let created = self.retry(|state| state.write_retry, |store| create(store, path.clone(), payload.clone()));
        created.await?.then_some(()).ok_or_else(conflict)
    }

    /// Like [`Bucket::create`], but returns a refusal instead of retrying it forever, so that the caller can free
    /// space.
    pub async fn offer(&self, path: &Path, payload: PutPayload) -> Result<Upload, S3Error> {
        let attempt = |store| {
            let is_endless = self.state().write_retry == Duration::MAX;
            let created = create(store, path.clone(), payload.clone());
            async move {
                match created.await {
                    Err(error) if is_endless && Failure::of(&error) == Failure::Refusal => {
                        Ok(Some(Upload::Refused(error.into())))
                    }
                    created => created.map(|is_ours| is_ours.then_some(Upload::Stored)),
                }
            }
        };
        self.retry(|state| state.write_retry, attempt).await?.ok_or_else(conflict)
    }

    pub async fn delete(&self, path: &Path) -> Result<(), S3Error> {
        let attempt = |store: Store| {
            let path = path.clone();
            async move { store.delete(&path).await.or_else(|error| if is_absent(&error) { Ok(()) } else { Err(error) }) }
        };
        self.retry(|_| BRIEF_RETRY, attempt).await
    }

    pub async fn list(&self, after: Option<Path>) -> Result<Vec<Path>, S3Error> {
        let mut paths: Vec<Path> = Vec::new();
        loop {
            let after = paths.last().or(after.as_ref()).cloned();
            let (part, is_complete) = self.retry_transient(|store| list(store, after.clone())).await?;
            paths.extend(part);
            if is_complete {
                return Ok(paths);
            }
        }
    }

    /// Waits through throttling and server errors, but reports wrong settings promptly.
    async fn retry_transient<T, F>(&self, attempt: impl Fn(Store) -> F) -> Result<T, S3Error>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let limit = |failure: Failure| if failure.is_transient() { COMMAND_RETRY } else { BRIEF_RETRY };
        // Always retry once, even if the first attempt has used up the time.
        self.retry_by(|failure, retries| if retries == 0 { Duration::MAX } else { limit(failure) }, attempt).await
    }

    /// Retries for the time that `limit` returns. It is called after each failure, because the limit can shrink.
    async fn retry<T, F>(&self, limit: fn(&State) -> Duration, attempt: impl Fn(Store) -> F) -> Result<T, S3Error>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        self.retry_by(|_, _| limit(&self.state()), attempt).await
    }

    /// Retries with backoff for the time that `limit` returns, given the latest failure and the number of retries.
    async fn retry_by<T, F>(
        &self,
        limit: impl Fn(Failure, u32) -> Duration,
        attempt: impl Fn(Store) -> F,
    ) -> Result<T, S3Error>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let (started, mut failures) = (Instant::now(), 0);
        loop {
            let (failure, error) = match RUNTIME.spawn(attempt(self.store.clone())).await.map_err(Error::from)? {
                Ok(value) => {
                    // Reads can succeed while writes fail, so only a request that had failed ends an outage.
                    if failures > 0 && self.state().outage_logged.take().is_some() {
                        tracing::info!("{self} is available again");
                    }
                    return Ok(value);
                }
                Err(error) => (Failure::of(&error), S3Error::from(error)),
            };
            let elapsed = started.elapsed();
            if elapsed >= limit(failure, failures) {
                return Err(error);
            }
            if elapsed >= BRIEF_RETRY {
                self.log_outage(&error);
            }
            back_off(failures).await;
            failures += 1;
        }
    }

    fn log_outage(&self, error: &S3Error) {
        let mut state = self.state();
        if state.outage_logged.is_none_or(|logged| logged.elapsed() >= WARN_INTERVAL) {
            state.outage_logged = Some(Instant::now());
            tracing::error!("{self} is unavailable: {error}; retrying");
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

/// Waits for requests on any thread, including a runtime's.
pub(crate) fn block_on<T: Send>(future: impl Future<Output = T> + Send) -> T {
    let joined = std::thread::scope(|scope| scope.spawn(|| RUNTIME.block_on(future)).join());
    joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

impl From<Error> for S3Error {
    fn from(error: Error) -> S3Error {
        let mut text = error.to_string();
        // Only the last cause says "connection refused" or "certificate verify failed".
        let cause = anyhow::Error::from(error).root_cause().to_string();
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
        let lacks_space = failure::reports_no_space(&text);
        let setting = if text.contains("with Object Lock parameters") {
            Some("; set AWS_CHECKSUM_ALGORITHM=sha256")
        } else if text.contains("status code: 501") && text.contains("PUT") {
            Some("; set AWS_CONDITIONAL_PUT=disabled if the store does not support If-None-Match")
        } else {
            None
        };
        text.extend(setting);
        if text.contains(ARCHIVED) {
            text += "; the object is archived, so restore it in the object store first";
        }
        S3Error { text: escape_controls(&text), names_setting: setting.is_some(), lacks_space }
    }
}

async fn get(store: Store, path: Path, range: Option<Range<u64>>) -> Result<Bytes, Error> {
    let is_small = range.as_ref().is_some_and(|range| range.end - range.start <= SMALL_READ_BYTES);
    let options = GetOptions { range: range.map(Into::into), ..GetOptions::default() };
    let read = async { store.get_opts(&path, options).await?.bytes().await };
    if !is_small {
        return read.await;
    }
    let result = tokio::time::timeout(SMALL_READ_TIMEOUT, read).await;
    result.map_err(|elapsed| Error::Generic { store: "S3", source: elapsed.into() })?
}

/// The paths, and whether they are all. A sorted listing that fails after some pages can resume at its last path.
async fn list(store: Store, after: Option<Path>) -> Result<(Vec<Path>, bool), Error> {
    let mut objects = after.as_ref().map_or_else(|| store.list(None), |after| store.list_with_offset(None, after));
    let mut paths = Vec::new();
    loop {
        match objects.try_next().await {
            Ok(Some(object)) => paths.push(object.location),
            Ok(None) => return Ok((paths, true)),
            Err(_) if !paths.is_empty() && paths.is_sorted() => return Ok((paths, false)),
            Err(error) => return Err(error),
        }
    }
}

fn conflict() -> S3Error {
    S3Error::new("it exists with other content; is a copy of this data directory in use?".into())
}

/// Creates an object unless it exists. Returns whether it now has this content.
async fn create(store: Store, path: Path, payload: PutPayload) -> Result<bool, Error> {
    match store.put_opts(&path, payload.clone(), PutMode::Create.into()).await {
        // An earlier attempt may have succeeded without its reply arriving.
        Err(Error::AlreadyExists { .. }) => match get(store, path, None).await {
            Err(Error::NotFound { .. }) => Err(Error::Generic { store: "S3", source: failure::Contended.into() }),
            stored => Ok(stored? == Bytes::from(payload)),
        },
        // The operator has set AWS_CONDITIONAL_PUT=disabled.
        Err(Error::NotImplemented { .. }) => store.put(&path, payload).await.map(|_| true),
        result => result.map(|_| true),
    }
}

/// Whether the object is missing or truncated. The library has no variant for the latter.
fn is_absent(error: &Error) -> bool {
    matches!(error, Error::NotFound { .. }) || error.to_string().contains("<Code>InvalidRange</Code>")
}

/// Whether reading the object again soon is pointless.
fn is_lasting(error: &Error) -> bool {
    is_absent(error) || error.to_string().contains(ARCHIVED)
}

async fn back_off(failures: u32) {
    let pause = FIRST_BACKOFF.saturating_mul(2_u32.saturating_pow(failures)).min(MAX_BACKOFF);
    // The caller's runtime may have no timer. A sleep cannot fail.
    let _ = RUNTIME.spawn(async move { tokio::time::sleep(pause).await }).await;
}
