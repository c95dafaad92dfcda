//! Samples how far the server is behind Kafka, how long retention keeps unread records, and whether read ones are trimmed.
//!
//! Sampling has its own thread, so that scrapes neither wait for Kafka nor add to its load.

use super::trimming::Trimming;
use crate::state::query::{Offsets, Probe};
use kfs_base::metrics::Scrape;
use kfs_kafka::KafkaSettings;
use kfs_kafka::admin::audit;
use proto::log::{Log, LogError, Start, Topic};
use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::watch;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// The interval of queries that need a new Kafka client: topic settings, and the time of a record.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// A server whose request offsets stand still for so many samples, with records waiting, is stalled.
const STALLED_SAMPLES: u32 = 3;

pub struct Backlog(watch::Receiver<Sample>);

#[derive(Default)]
struct Sample {
    is_kafka_down: bool,
    samples_without_progress: u32,
    /// The last successful measurement. Its records keep ageing during an outage.
    unread: BTreeMap<Topic, Unread>,
    retention: BTreeMap<Topic, Duration>,
    untrimmed: BTreeMap<Topic, Duration>,
}

#[derive(Debug, Default, PartialEq)]
struct Unread {
    records: u64,
    /// The append time of the oldest record. `None` if all are newer than the previous sample.
    since: Option<SystemTime>,
}

impl Backlog {
    /// Samples until the server ends.
    pub fn start(probe: Probe, log: Weak<dyn Log>, kafka: KafkaSettings) -> std::io::Result<Backlog> {
        let (sender, receiver) = watch::channel(Sample::default());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        let run = move || {
            let (mut meter, mut offsets, mut refresh_due) = (Meter::default(), Offsets::new(), Instant::now());
            while let Some(log) = log.upgrade() {
                // A server that does not respond keeps its previous offsets.
                let previous = offsets.clone();
                offsets = probe.progress().map_or(offsets, |progress| progress.next_offsets);
                let has_moved =
                    offsets.iter().any(|(at, next)| at.0 == Topic::Requests && previous.get(at) != Some(next));
                let measured = runtime.block_on(meter.measure(log.as_ref(), &offsets)).ok();
                drop(log);
                let is_due = measured.is_some() && Instant::now() >= refresh_due;
                sender.send_modify(|sample| sample.update(measured, has_moved));
                sender.send_modify(|sample| sample.untrimmed = meter.trimming.waits(Instant::now()));
                if is_due {
                    refresh_due = Instant::now() + REFRESH_INTERVAL;
                    // The periodic check of the topic settings logs a failure.
                    if let Ok(retention) = audit::retention(&kafka) {
                        sender.send_modify(|sample| sample.retention = retention);
                    }
                }
                std::thread::sleep(SAMPLE_INTERVAL);
            }
        };
        std::thread::Builder::new().name("kfs-backlog".to_owned()).spawn(run)?;
        Ok(Backlog(receiver))
    }

    pub fn is_kafka_down(&self) -> bool {
        self.0.borrow().is_kafka_down
    }

    pub fn is_stalled(&self) -> bool {
        self.0.borrow().samples_without_progress >= STALLED_SAMPLES
    }

    pub fn collect(&self, scrape: &Scrape) {
        let sample = self.0.borrow();
        let lags = sample.unread.iter().map(|(topic, unread)| (topic.suffix(), unread.records as f64));
        scrape.gauges("kfs_server_log_lag_records", "topic", "Records that the server has not read.", lags);
        let ages = sample.unread.iter().map(|(topic, unread)| (topic.suffix(), unread.age().as_secs_f64()));
        scrape.gauges("kfs_server_log_lag_seconds", "topic", "Age of the oldest unread record.", ages);
        let left = sample.unread.iter().filter_map(|(topic, unread)| {
            Some((topic.suffix(), sample.retention.get(topic)?.saturating_sub(unread.age()).as_secs_f64()))
        });
        let help = "Time until retention may delete an unread record.";
        scrape.gauges("kfs_server_retention_left_seconds", "topic", help, left);
        let waits = sample.untrimmed.iter().map(|(topic, wait)| (topic.suffix(), wait.as_secs_f64()));
        scrape.gauges(
            "kfs_server_log_untrimmed_seconds",
            "topic",
            "Time that read records have waited for a trim.",
            waits,
        );
    }
}

impl Sample {
    fn update(&mut self, measured: Option<BTreeMap<Topic, Unread>>, has_moved: bool) {
        self.is_kafka_down = measured.is_none();
        match measured {
            Some(unread) => self.unread = unread,
            // Clients may still reach Kafka, and what they append from now on is unread.
            None => self.unread.values_mut().for_each(|unread| unread.since = unread.since.or(Some(SystemTime::now()))),
        }
        let is_waiting = self.unread.get(&Topic::Requests).is_some_and(|unread| unread.records > 0);
        self.samples_without_progress = if is_waiting && !has_moved { self.samples_without_progress + 1 } else { 0 };
    }
}

impl Unread {
    fn age(&self) -> Duration {
        self.since.and_then(|since| since.elapsed().ok()).unwrap_or_default()
    }
}

/// Compares the server's offsets with the log.
#[derive(Default)]
struct Meter {
    /// The log's ends in the previous sample.
    ends: Offsets,
    trimming: Trimming,
    /// Append times, and when each was read. An outdated one overstates the age, which is the safe direction.
    oldest: BTreeMap<(Topic, u32), (SystemTime, Instant)>,
}

impl Meter {
    async fn measure(&mut self, log: &dyn Log, offsets: &Offsets) -> Result<BTreeMap<Topic, Unread>, LogError> {
        let mut topics: BTreeMap<Topic, Unread> = BTreeMap::new();
        for (&(topic, partition), &next) in offsets {
            let (first, end) = log.bounds(topic, partition)?;
            let next = next.max(first);
            self.trimming.observe((topic, partition), first..next, Instant::now());
            let unread = topics.entry(topic).or_default();
            unread.records += end.saturating_sub(next);
            let known = self.oldest.remove(&(topic, partition));
            if self.ends.insert((topic, partition), end).is_some_and(|previous_end| next < previous_end) {
                let (since, read_at) = match known {
                    Some((since, read_at)) if read_at.elapsed() < REFRESH_INTERVAL => (since, read_at),
                    _ => {
                        // The age of an unreadable record counts from when it was first noticed.
                        let noticed = known.map_or_else(SystemTime::now, |(since, _)| since);
                        (Meter::append_time(log, topic, partition, next).await.unwrap_or(noticed), Instant::now())
                    }
                };
                self.oldest.insert((topic, partition), (since, read_at));
                unread.since = Some(unread.since.map_or(since, |other| other.min(since)));
            }
        }
        Ok(topics)
    }

    async fn append_time(log: &dyn Log, topic: Topic, partition: u32, offset: u64) -> Option<SystemTime> {
        let mut tail = log.read_from(&[(topic, partition, Start::At(offset))]).ok()?;
        let record = tokio::time::timeout(READ_TIMEOUT, tail.next()).await.ok()??.ok()?;
        let ms = u64::try_from(record.append_time_ms).ok().filter(|ms| *ms > 0)?;
        Some(SystemTime::UNIX_EPOCH + Duration::from_millis(ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::log::memory::MemoryLog;

    #[test]
    fn standing_still_counts_only_with_a_backlog_and_an_outage_starts_one() {
        let mut sample = Sample::default();
        for (records, has_moved, counted) in [(5, false, 1), (5, false, 2), (5, true, 0), (0, false, 0)] {
            sample.update(Some([(Topic::Requests, Unread { records, since: None })].into()), has_moved);
            assert_eq!(sample.samples_without_progress, counted);
        }
        sample.update(None, false);
        assert!(sample.is_kafka_down && sample.unread[&Topic::Requests].since.is_some());
    }

    #[tokio::test]
    async fn a_backlog_is_as_old_as_its_first_record() {
        let log = MemoryLog::new();
        for time_ms in [1000, 2000, 3000] {
            log.set_time(time_ms);
            log.append(Topic::Chunks, 0, "record".into()).await.unwrap();
        }
        let mut meter = Meter::default();
        let second = Some(SystemTime::UNIX_EPOCH + Duration::from_secs(2));
        for (next, records, since) in [(0, 3, None), (1, 2, second), (3, 0, None)] {
            let measured = meter.measure(&log, &Offsets::from([((Topic::Chunks, 0), next)])).await.unwrap();
            assert_eq!(measured[&Topic::Chunks], Unread { records, since });
        }
    }
}
