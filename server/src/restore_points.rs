//! Restore points: encrypted copies of the metadata, stored beside a server's packs in its bucket.
//!
//! The bucket and the recovery key alone restore a point. Its manifest is written last and deleted first, and its packs
//! are pinned for as long as the manifest exists.

mod capture;
mod format;
pub(crate) mod restore;

use crate::run::StateAccess;
use crate::state::query::Query;
use crate::storage::backup_age;
use crate::storage::backup_age::{Kind, unix_now_s};
use crate::storage::data;
use crate::storage::data::Identity;
use crate::storage::packs::Packs;
use crate::storage::s3::{Bucket, block_on};
use anyhow::{Context, Result};
use format::{Listing, PointId, PointWriter};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use zeroize::Zeroizing;

/// An operator creates this file in the data directory to get a point at once.
const REQUEST_FILE: &str = "restore-point-now";
/// How often the scheduler looks for [`REQUEST_FILE`]. The pause also gives each restore point a distinct timestamp.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Pruning stops after this many failed deletions, because each takes a second and delays the next point.
const MAX_FAILED_DELETIONS: usize = 4;
const DEFAULT_INTERVAL: Duration = Duration::from_secs(3600);
const DEFAULT_COUNT: usize = 24;

#[derive(Clone, Copy)]
pub(crate) struct Schedule {
    pub interval: Duration,
    /// How many points to keep. With 0, all points are deleted and none is written.
    pub count: usize,
    /// Nobody has consented to a lower `count`, so it must first grow to the number of stored points.
    adopts_stored: bool,
}

impl Schedule {
    pub fn new(interval: Option<Duration>, count: Option<usize>, has_consent: bool) -> Schedule {
        Schedule {
            interval: interval.unwrap_or(DEFAULT_INTERVAL),
            count: count.unwrap_or(DEFAULT_COUNT),
            adopts_stored: !has_consent,
        }
    }

    fn count_to_keep(&mut self, stored: usize) -> usize {
        // A server that stops between writing a point and pruning leaves one more.
        let expected = self.count + usize::from(self.count > 0);
        if std::mem::take(&mut self.adopts_stored) && stored > expected {
            tracing::warn!(
                "keeping the {stored} restore points that exist; to delete all but {}, restart with \
                 --restore-point-count and --yes",
                self.count
            );
            self.count = stored;
        }
        self.count
    }
}

pub(crate) struct Scheduler {
    schedule: Schedule,
    data: PathBuf,
    identity: Identity,
    key_file: Zeroizing<Vec<u8>>,
    /// A separate bucket client. The server's own would retry forever, and keep garbage collection suspended.
    bucket: Arc<Bucket>,
    is_requested: bool,
    has_undeleted: bool,
}

impl Scheduler {
    pub fn open(schedule: Schedule, data: &Path, key_file: Option<&Path>) -> Result<Scheduler> {
        let identity = Identity::read(data, key_file)?;
        let bucket = data::bucket(data, identity.server)?.context(
            "restore points need a server that keeps its content in S3; add one with `kfs-server init --join \
             --objects`, or use `kfs-server backup`",
        )?;
        let path = key_file.map_or_else(|| data.join("cluster.key"), Path::to_owned);
        let key_file = Zeroizing::new(fs::read(&path).with_context(|| format!("cannot read {path:?}"))?);
        Ok(Scheduler {
            schedule,
            data: data.to_owned(),
            identity,
            key_file,
            bucket,
            is_requested: false,
            has_undeleted: false,
        })
    }

    /// Starts the scheduler's thread, which does not delay the server's exit. The next run deletes an unfinished point.
    pub fn start(self, server: StateAccess) -> Result<()> {
        std::thread::Builder::new().name("kfs-points".into()).spawn(move || self.run(&server))?;
        Ok(())
    }

    fn run(mut self, server: &StateAccess) {
        while server.waiter.ready().is_ok() {
            let round = self.round(server);
            let have_failed = round.is_err() || self.has_undeleted;
            block_on(server.queries.send(|reply| Query::RestorePoints { have_failed, reply }));
            match round {
                Ok(_) if self.schedule.count == 0 && self.has_undeleted => std::thread::sleep(RETRY_INTERVAL),
                Ok(_) if self.schedule.count == 0 => return,
                Ok(pause) => self.wait(pause),
                Err(_) if server.waiter.ready().is_err() => return,
                Err(error) => {
                    tracing::error!("cannot update the restore points in {}: {error:#}; retrying", self.bucket);
                    std::thread::sleep(RETRY_INTERVAL.min(self.schedule.interval));
                }
            }
        }
    }

    fn wait(&self, pause: Duration) {
        let started = Instant::now();
        loop {
            std::thread::sleep(POLL_INTERVAL);
            if started.elapsed() >= pause || self.data.join(REQUEST_FILE).exists() {
                return;
            }
        }
    }

    /// Writes a point if one is due. Returns the time until the next one.
    fn round(&mut self, server: &StateAccess) -> Result<Duration> {
        let (packs, log) = server.packs.upgrade().zip(server.log.upgrade()).context(capture::STOPPED)?;
        let newest = self.prune(&packs)?;
        // Removed first: a request that cannot be removed would otherwise replace all points within minutes.
        let request = self.data.join(REQUEST_FILE);
        if request.exists() {
            fs::remove_file(&request).with_context(|| format!("cannot remove {request:?}"))?;
            self.is_requested = true;
        }
        let pause = newest.filter(|_| !self.is_requested).map_or(Duration::ZERO, |point| self.pause_after(point));
        if self.schedule.count == 0 || !pause.is_zero() {
            return Ok(pause);
        }
        let id =
            PointId { number: newest.map_or(1, |point| point.number + 1), unix_s: unix_now_s(), is_damaged: false };
        let mut writer = PointWriter::new(&self.bucket, id, &self.identity.recovery)?;
        let lost =
            capture::capture(&server.queries, &packs, log.as_ref(), self.identity.cluster_key.layout(), &mut writer)?;
        writer.finish(&self.key_file, lost > 0)?;
        self.is_requested = false;
        self.prune(&packs)?;
        let name = id.name(self.identity.server);
        if lost == 0 {
            backup_age::record(&self.data, Kind::RestorePoint, id.unix_s);
            tracing::info!("wrote the restore point {name}");
        } else {
            tracing::error!(
                "the restore point {name} lacks {lost} chunks that this server has lost; `kfs-server check` names the \
                 affected files"
            );
        }
        Ok(self.pause_after(id))
    }

    fn pause_after(&self, point: PointId) -> Duration {
        // A point far in the future, from a wrong clock, must not suspend the schedule.
        self.schedule.interval.saturating_sub(Duration::from_secs(unix_now_s().abs_diff(point.unix_s)))
    }

    /// Deletes expired and unfinished points. Returns the newest one.
    fn prune(&mut self, packs: &Packs) -> Result<Option<PointId>> {
        let Pruned { remaining, failures } = delete_expired(&self.bucket, &mut self.schedule)?;
        if let Some(failure) = failures.first().filter(|_| !self.has_undeleted) {
            tracing::error!(
                "cannot delete {failure}; new restore points continue, but the bucket keeps all content until you \
                 allow s3:DeleteObject or delete the expired points"
            );
        }
        self.has_undeleted = !failures.is_empty();
        packs.unpin_before(remaining.first().map_or(u64::MAX, |point| point.number))?;
        Ok(remaining.last().copied())
    }
}

struct Pruned {
    /// The points that still have a manifest, oldest first.
    remaining: Vec<PointId>,
    failures: Vec<String>,
}

/// Deletes the expired and unfinished points. If a manifest cannot be deleted, its whole point is kept.
fn delete_expired(bucket: &Bucket, schedule: &mut Schedule) -> Result<Pruned> {
    let Listing { points, parts } = Listing::read(bucket)?;
    let count = schedule.count_to_keep(points.len());
    let (expired, mut remaining) = split_expired(points, count);
    if expired.len() > 1 {
        tracing::warn!("deleting {} restore points, to keep {count}", expired.len());
    }
    let mut failures = Vec::new();
    let mut delete = |path: &object_store::path::Path| {
        failures.len() < MAX_FAILED_DELETIONS
            && block_on(bucket.delete(path)).map_err(|error| failures.push(format!("{bucket}/{path}: {error}"))).is_ok()
    };
    remaining.extend(expired.into_iter().filter(|point| !delete(&point.manifest())));
    remaining.sort();
    for (part, path) in parts {
        if remaining.binary_search_by_key(&(part.number, part.unix_s), |point| (point.number, point.unix_s)).is_err() {
            delete(&path);
        }
    }
    Ok(Pruned { remaining, failures })
}

/// Keeps the last `count` points, and the last intact one. All lists are oldest first.
fn split_expired(mut points: Vec<PointId>, count: usize) -> (Vec<PointId>, Vec<PointId>) {
    let last_intact = points.iter().rposition(|point| !point.is_damaged);
    let mut kept = points.split_off(points.len().saturating_sub(count));
    if let Some(at) = last_intact.filter(|at| count > 0 && *at < points.len()) {
        kept.insert(0, points.remove(at));
    }
    (points, kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_points_do_not_evict_the_last_intact_one() {
        let points = Vec::from_iter((1..=4).map(|number| PointId { number, unix_s: 0, is_damaged: number > 2 }));
        let kept = |count| Vec::from_iter(split_expired(points.clone(), count).1.iter().map(|point| point.number));
        assert_eq!([0, 1, 3, 9].map(kept), [vec![], vec![2, 4], vec![2, 3, 4], vec![1, 2, 3, 4]]);
    }

    #[test]
    fn only_consent_lowers_the_number_of_points() {
        let mock = crate::storage::s3::mock::MockS3::start();
        let oldest_of = |newest: u64, schedule: &mut Schedule| {
            let manifest = |number| (format!("points/{number:010}-5.manifest"), Vec::new());
            mock.state().objects = (1..=newest).map(manifest).collect();
            delete_expired(&mock.bucket(), schedule).unwrap().remaining[0].number
        };
        let [mut new, mut inherited] = [Schedule::new(None, None, false); 2];
        assert_eq!([1, 25].map(|newest| oldest_of(newest, &mut new)), [1, 2]);
        assert_eq!([40, 41].map(|newest| oldest_of(newest, &mut inherited)), [1, 2]);
        let lowered = |stored, has_consent| oldest_of(stored, &mut Schedule::new(None, Some(2), has_consent));
        assert_eq!([lowered(24, false), lowered(24, true), lowered(3, false)], [1, 23, 2]);
    }

    #[test]
    fn an_undeletable_point_stays_complete_and_the_others_expire() {
        let mock = crate::storage::s3::mock::MockS3::start();
        let objects = |number: u64| ["0", "manifest"].map(|suffix| format!("points/{number:010}-5.{suffix}"));
        mock.state().objects = (1..=3).flat_map(objects).map(|key| (key, Vec::new())).collect();
        mock.state().failing = Some(("DELETE /b/points/0000000001-5.manifest", 403, "AccessDenied"));
        let Pruned { remaining, failures } =
            delete_expired(&mock.bucket(), &mut Schedule::new(None, Some(1), true)).unwrap();
        assert!(remaining.iter().map(|point| point.number).eq([1, 3]) && failures.len() == 1);
        assert!(mock.state().objects.keys().cloned().eq([1, 3].into_iter().flat_map(objects)));
    }
}
