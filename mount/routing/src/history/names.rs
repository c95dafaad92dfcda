//! Lists the names in `.kfs-history`, and resolves a name to a past state of its directory.

use super::original::Original;
use super::trees::Watch;
use super::views::{State, View};
use futures_util::future::try_join_all;
use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;
use kfs_base::bytes_lru::BytesLru;
use kfs_base::mutex::lock;
use kfs_client::reply::ReplyType;
use kfs_client::{Client, WaitLimit};
use kfs_engines::history::when::{Moment, is_recent, part_name, state_name};
use kfs_fs::Fs;
use kfs_fs::error::FsError;
use proto::Time;
use proto::message::{Extension, HistoryRequest, HistoryUsage, Mark, MarkId, Refusal, Snapshot, When};
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

const MAX_DAYS: usize = 1000;
/// The listing has this many of the latest states, and the last one before each of as many full hours.
const LATEST_STATES: u64 = 10;
const HOURS: i64 = 24;
const HOUR_SECS: i64 = 3600;
const INTERNAL_PREFIX: &str = "kfs-restore-";
/// `yesterday` moves with the clock, but `cp -r` must see one tree. So a time name resolves to the same state until it
/// has been unused for this long.
const HOLD_TIME: Duration = Duration::from_secs(10);
const HELD_BYTES: usize = 1 << 20;

/// The past states that names currently resolve to, by live directory and name.
pub struct Names(Mutex<BytesLru<(u64, String), Held>>);

struct Held {
    state: State,
    used: Instant,
    /// The thread that resolved the name. Only it reuses a very recent time, so the next command's `now` is current.
    tid: Option<u32>,
    is_time: bool,
    is_recent: bool,
    /// While these continue, no snapshot has taken or lost the name.
    watches: [Watch; 2],
}

impl Default for Names {
    fn default() -> Names {
        Names(Mutex::new(BytesLru::new(HELD_BYTES)))
    }
}

/// The histories that one `.kfs-history` draws on.
pub struct Sources<'a> {
    pub live: &'a Fs,
    pub original: Option<Original>,
    /// Whether the past includes the shares below the directory.
    pub has_folders: bool,
    /// Of `live`, and of the original's home.
    pub watches: [Watch; 2],
}

impl Names {
    pub async fn resolve(
        &self,
        sources: &Sources<'_>,
        live_dir: u64,
        name: &str,
        tid: Option<u32>,
        timeout: &WaitLimit,
    ) -> Result<State, FsError> {
        let (fs, key) = (sources.live, (live_dir, name.to_owned()));
        let is_unchanged = |held: &Held| (0..2).all(|index| sources.watches[index].continues(held.watches[index]));
        if let Some(state) = self.held(&key, sources, |held| is_unchanged(held) && (held.tid == tid || !held.is_recent))
        {
            return Ok(state);
        }
        for (when, original) in sources.interpretations(name) {
            let (is_time, is_recent) = (matches!(when, When::Time(_)), is_recent(&when));
            let is_same_time = |held: &Held| is_time && held.is_time && (held.tid == tid || !is_recent);
            if let Some(state) = self.held(&key, sources, is_same_time) {
                return Ok(state);
            }
            let holder = original.map_or(fs, |original| &original.home);
            let Some(mark) = find_mark(holder.client(), name, &when, timeout).await? else { continue };
            let root = match original {
                Some(original) => original.find_dir(fs, live_dir, mark, timeout).await?,
                None => fs.clone().at(mark, timeout).find_dir(live_dir).await?.ino,
            };
            let in_shares = sources.has_folders.then(|| in_share(fs.client(), &when, mark));
            let state = State { name: name.to_owned(), mark, root, in_shares };
            let watches = sources.watches;
            let held = Held { state: state.clone(), used: Instant::now(), tid, is_time, is_recent, watches };
            lock(&self.0).insert(key, held, 2 * (size_of::<Held>() + name.len()));
            return Ok(state);
        }
        Err(FsError::refused(Refusal::NotFound))
    }

    /// Notes a use of the past tree, so that its time name keeps resolving to the same state.
    pub fn hold(&self, view: &View) {
        if let Some(state) = &view.state
            && let Some(held) = lock(&self.0).get(&(view.live_dir, state.name.clone()))
            && held.state == *state
        {
            held.used = Instant::now();
        }
    }

    /// Forgets the state held for a name, because it has expired from history.
    pub fn release(&self, live_dir: u64, name: &str) {
        lock(&self.0).remove(&(live_dir, name.to_owned()));
    }

    fn held(&self, key: &(u64, String), sources: &Sources, is_valid: impl Fn(&Held) -> bool) -> Option<State> {
        let mut names = lock(&self.0);
        let held = names.get(key).filter(|held| held.used.elapsed() < HOLD_TIME && is_valid(held))?;
        held.watches = sources.watches;
        Some(held.state.clone())
    }
}

impl Sources<'_> {
    /// The names in `.kfs-history`: snapshots, days and recent states. The directory may be missing from some of them.
    pub async fn list(&self, timeout: &WaitLimit) -> Result<BTreeSet<String>, FsError> {
        let mut names = list(self.live.client(), timeout).await?;
        if let Some(original) = &self.original {
            let mut earlier = list(original.home.client(), timeout).await?;
            earlier.retain(|name| !names.contains(&own_part(self.live.client(), name)));
            names.append(&mut earlier);
        }
        Ok(names)
    }

    /// The versions that a name can select, in order of preference. Those with an [`Original`] apply to the home.
    fn interpretations(&self, name: &str) -> Vec<(When, Option<&Original>)> {
        let moment = Moment::from(name.to_owned());
        let (earlier, own) = (moment.in_home(), moment.for_client(self.live.client()));
        let mut readings = Vec::from_iter(own.readings().iter().map(|when| (when.clone(), None)));
        if let (Some(original), Some(earlier)) = (&self.original, earlier) {
            readings.extend(earlier.readings().iter().map(|when| (when.clone(), Some(original))));
        }
        readings
    }
}

/// Makes a share's client show the same moment as a mount of the past, for which `at` has selected `home_mark`.
pub async fn pin_share(share: &Client, at: &Moment, home_mark: Mark) -> Result<(), FsError> {
    let timeout = share.patience().bounded(share.timeout());
    for when in at.readings() {
        // Without its name, `now` remains the time of the mount.
        if let Some(mark) = find_mark(share, "", &in_share(share, when, home_mark), &timeout).await? {
            share.requests().pin(mark);
            return Ok(());
        }
    }
    Err(FsError::refused(Refusal::Stale))
}

/// The selector of the same state in the user's shares, if `when` has selected `home_mark` in the home.
fn in_share(client: &Client, when: &When, home_mark: Mark) -> When {
    match when {
        When::Snapshot(name) => When::Snapshot(own_part(client, name)),
        When::Time(_) | When::Now => when.clone(),
        _ => When::Time(home_mark.time),
    }
}

fn own_part(client: &Client, snapshot: &str) -> String {
    part_name(&client.home().account().own_key().name, snapshot)
}

/// Resolves `when`, one interpretation of `name`, to a mark.
pub async fn find_mark(client: &Client, name: &str, when: &When, timeout: &WaitLimit) -> Result<Option<Mark>, FsError> {
    let selector = Moment::from(name.to_owned()).selector(when);
    if is_recent(when) {
        client.requests().call(Extension::Barrier, timeout).await?;
    }
    match request::<Mark>(client, HistoryRequest::Resolve(selector), timeout).await {
        Ok(mark) if mark.id != MarkId::LEGACY => Ok(Some(mark)),
        Err(error) if !error.is(Refusal::NotFound) => Err(error),
        _ => Ok(None),
    }
}

async fn list(client: &Client, timeout: &WaitLimit) -> Result<BTreeSet<String>, FsError> {
    let (snapshots, usage, recent): (Vec<Snapshot>, HistoryUsage, _) = tokio::try_join!(
        request(client, HistoryRequest::Snapshots, timeout),
        request(client, HistoryRequest::Usage, timeout),
        recent_states(client, timeout)
    )?;
    let date = |time: Timestamp| TimeZone::system().to_datetime(time).date();
    let oldest = Timestamp::from_second(usage.oldest.secs).unwrap_or_default();
    let snapshots =
        snapshots.into_iter().map(|snapshot| snapshot.name).filter(|name| !name.starts_with(INTERNAL_PREFIX));
    Ok(snapshots.chain(days(date(oldest), date(Timestamp::now()))).chain(recent).collect())
}

/// The names of the latest states, and of the last one before each full hour of the past day.
async fn recent_states(client: &Client, timeout: &WaitLimit) -> Result<Vec<String>, FsError> {
    let find = async |when| match request::<Mark>(client, HistoryRequest::Resolve(when), timeout).await {
        Err(error) if error.is(Refusal::NotFound) => Ok(None),
        found => found.map(Some),
    };
    let at = |secs| When::Time(Time { secs, nanos: 0 });
    let now_secs = Timestamp::now().as_second();
    let Some(newest) = find(at(now_secs)).await? else { return Ok(Vec::new()) };
    let latest = (1..newest.id.0).rev().take(LATEST_STATES as usize - 1).map(|id| When::Mark(MarkId(id)));
    let hourly = (0..HOURS).map(|back| at((now_secs / HOUR_SECS - back) * HOUR_SECS));
    let marks = try_join_all(latest.chain(hourly).map(find)).await?.into_iter().flatten().chain([newest]);
    let is_recent = |mark: &Mark| mark.id == newest.id || mark.until.secs > now_secs - HOURS * HOUR_SECS;
    Ok(marks.filter(is_recent).filter_map(|mark| state_name(mark.time, &TimeZone::system())).collect())
}

/// The dates to list, newest first. Omits `oldest`: a date stands for the start of its day, which history lacks.
fn days(oldest: Date, today: Date) -> impl Iterator<Item = String> {
    let back = std::iter::successors(Some(today), |day| day.yesterday().ok());
    back.take_while(move |day| *day > oldest).take(MAX_DAYS).map(|day| day.to_string())
}

async fn request<T: ReplyType>(client: &Client, request: HistoryRequest, timeout: &WaitLimit) -> Result<T, FsError> {
    Ok(client.requests().ask(Extension::History(request), timeout).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_days_that_start_within_history_are_listed() {
        let since = |oldest: &str| Vec::from_iter(days(oldest.parse().unwrap(), "2027-01-01".parse().unwrap()));
        assert_eq!(since("2026-12-30"), ["2027-01-01", "2026-12-31"]);
        assert_eq!((since("2027-01-02").len(), since("1970-01-01").len()), (0, MAX_DAYS));
    }
}
