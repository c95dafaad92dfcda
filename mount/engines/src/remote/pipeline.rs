//! Runs many requests at once, so that a round trip is not paid per file.

use crate::error::Result;
use futures_util::{StreamExt, stream};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The desired limit on open files. A quarter of this many concurrent files fills the session's request window.
const WANTED_DESCRIPTORS: u64 = 1024;

/// How many entries to work on at once, if each takes a request but no descriptor. The session limits their rate.
pub const REQUESTS_IN_FLIGHT: usize = 4096;

/// How many files to work on at once: a quarter of the descriptor limit, which leaves the rest to connections and large
/// files. Raises a low soft limit.
pub fn files_in_flight() -> usize {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let [soft, hard] = [current, maximum].map(|limit| limit.unwrap_or(u64::MAX).min(WANTED_DESCRIPTORS));
    let is_raised = soft < hard && setrlimit(Resource::Nofile, Rlimit { current: Some(hard), maximum }).is_ok();
    let descriptors = if is_raised { hard } else { soft };
    (descriptors / 4).max(1) as usize
}

/// Runs up to [`files_in_flight`] jobs at once. Returns their results in no order, or the first error.
///
/// Only a failed connection stops the other jobs, each of which would wait for its own timeout.
pub async fn pipeline<T>(jobs: impl IntoIterator<Item: Future<Output = Result<T>>>) -> Result<Vec<T>> {
    let mut running = stream::iter(jobs).buffer_unordered(files_in_flight());
    let (mut results, mut failure) = (Vec::new(), None);
    while let Some(result) = running.next().await {
        match result {
            Ok(result) => results.push(result),
            Err(error) if error.kind().is_connection_failure() => return Err(error),
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    failure.map_or(Ok(results), Err)
}
