//! Runs a job for each of a command's arguments, so that many paths cost about as much as one.
//!
//! Jobs end as if they had run one by one, provided that each touches only the paths that it declares. Paths are
//! compared by their spelling, without a request. So a shared folder and its path below `/Shared` count as separate trees.

use futures_util::{Stream, StreamExt, stream};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use tokio::sync::watch;

/// The most jobs that run, wait, or hold a result that the caller has not taken.
pub const JOBS_IN_FLIGHT: usize = 256;

/// Yields the results of the jobs in the order of `items`.
///
/// A job's future is first polled once every earlier job has ended that has a path equal to, above or below one of its
/// own. A job without paths waits for none.
///
/// Jobs advance only while the stream is polled, and may hold locks. So await no request between two results.
pub fn in_order<T, P, F>(
    items: impl IntoIterator<Item = T>,
    mut paths_of: impl FnMut(&T) -> P,
    mut job: impl FnMut(T) -> F,
) -> impl Stream<Item = F::Output>
where
    P: IntoIterator<Item: AsRef<OsStr>>,
    F: Future,
{
    let mut claims = Claims::default();
    let start = move |item| {
        let (running, ended) = watch::channel(());
        let earlier = claims.take(paths_of(&item).into_iter().map(|path| key_of(path.as_ref())).collect(), &ended);
        let job = Box::pin(job(item));
        async move {
            for mut ended in earlier {
                _ = ended.changed().await;
            }
            let output = job.await;
            drop(running);
            output
        }
    };
    stream::iter(items).map(start).buffered(JOBS_IN_FLIGHT)
}

/// A path with a slash after each name and none elsewhere, so that exactly its ancestors are its prefixes.
type Key = Vec<u8>;
/// Closes when a job ends.
type Ended = watch::Receiver<()>;

#[derive(Default)]
struct Claims {
    /// The last job of each path. A job replaces those that it waits for at and below its paths.
    last: BTreeMap<Key, Ended>,
    /// The size at which ended jobs are next removed from `last`.
    prune_at: usize,
}

impl Claims {
    /// Records a job, and returns those that it must wait for.
    fn take(&mut self, keys: Vec<Key>, job: &Ended) -> Vec<Ended> {
        let mut earlier = Vec::new();
        for key in &keys {
            let ends = (1..key.len()).filter(|end| key[end - 1] == b'/');
            earlier.extend([0].into_iter().chain(ends).filter_map(|end| self.last.get(&key[..end]).cloned()));
            while let Some((below, _)) = self.last.range::<Key, _>(key..).next().filter(|(it, _)| it.starts_with(key)) {
                let below = below.clone();
                earlier.extend(self.last.remove(&below));
            }
        }
        self.last.extend(keys.into_iter().map(|key| (key, job.clone())));
        if self.last.len() > self.prune_at {
            self.last.retain(|_, ended| ended.has_changed().is_ok());
            self.prune_at = 2 * self.last.len() + JOBS_IN_FLIGHT;
        }
        earlier
    }
}

fn key_of(path: &OsStr) -> Key {
    let names = path.as_bytes().split(|byte| *byte == b'/').filter(|name| !name.is_empty() && *name != b".");
    names.flat_map(|name| name.iter().chain(b"/")).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::time::{Instant, sleep};

    /// The second in which each job starts, if each takes one. Spaces separate a job's paths.
    async fn starts(jobs: &[&str]) -> Vec<u64> {
        let start = Instant::now();
        let job = |_| async move {
            let started = start.elapsed().as_secs();
            sleep(Duration::from_secs(1)).await;
            started
        };
        in_order(jobs.iter().copied(), |paths| paths.split_whitespace(), job).collect().await
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_waits_only_for_earlier_jobs_that_overlap() {
        assert_eq!(starts(&["a", "ab", "a.b", "b/a", ""]).await, [0, 0, 0, 0, 0]);
        assert_eq!(starts(&["a", "/a/b", "a/c", "./a//b/", "a", "d"]).await, [0, 1, 1, 2, 3, 0]);
        assert_eq!(starts(&["a a/b", "c", "c d", "d/e", "/", "", "f"]).await, [0, 0, 1, 2, 3, 0, 4]);
    }

    #[tokio::test(start_paused = true)]
    async fn many_jobs_fill_the_window_and_keep_their_order() {
        let paths = Vec::from_iter((0..10 * JOBS_IN_FLIGHT).map(|number| format!("dir/{number}")));
        let paths = Vec::from_iter(paths.iter().map(String::as_str).chain(["dir"]));
        let expected = Vec::from_iter((0..paths.len()).map(|number| (number / JOBS_IN_FLIGHT) as u64));
        assert_eq!(starts(&paths).await, expected);
    }

    #[test]
    fn ended_jobs_are_forgotten() {
        let mut claims = Claims::default();
        for number in 0..10 * JOBS_IN_FLIGHT {
            let (_running, ended) = watch::channel(());
            claims.take(vec![key_of(number.to_string().as_ref())], &ended);
        }
        assert!(claims.last.len() <= 2 * JOBS_IN_FLIGHT);
    }
}
