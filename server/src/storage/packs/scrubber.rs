//! Paces the scrub so that each pass ends within its period.
//!
//! The remaining bytes are spread evenly over the remaining time. The start time and the position are saved, so a
//! restarted server continues the pass, faster by the time that it was down.

use super::index::ScrubPass;
use super::{PackError, Packs};
use proto::message::DiskSpace;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The default scrub period on a disk. A bucket has none, because its reads cost money.
const DISK_PERIOD: Duration = Duration::from_secs(30 * 24 * 3600);

/// The minimum scrub rate on a disk: 4 MiB/s at one round in 5 s.
const DISK_ROUND_BYTES: u64 = 20 << 20;

/// The minimum scrub rate in a bucket: 42 GiB a month.
const BUCKET_BYTES: u64 = 1 << 20;
const BUCKET_INTERVAL: Duration = Duration::from_secs(60);

/// The content that is in memory at once. Small steps reuse their buffers, but a bucket charges for each request.
const DISK_STEP_BYTES: u64 = 1 << 20;
const BUCKET_STEP_BYTES: u64 = 20 << 20;

/// Limits a scrub round, because garbage collection and repair wait for it.
const MAX_ROUND: Duration = Duration::from_secs(10);
const MAX_ROUND_ON_LOW_DISK: Duration = Duration::from_secs(1);

/// How often the scrub's position is saved. A restart repeats at most this much work.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// Limits the log lines about finished passes, because a small store finishes one in every round.
const LOG_INTERVAL: Duration = Duration::from_secs(3600);

pub(crate) struct Scrubber {
    packs: Arc<Packs>,
    plan: Option<Plan>,
    saved: Option<ScrubPass>,
    saved_ms: Option<i64>,
    bucket_read_ms: i64,
    logged_ms: Option<i64>,
}

/// The part of a pass that was left at `from_ms`.
struct Plan {
    pass: ScrubPass,
    from_ms: i64,
    total_bytes: u64,
    read_bytes: u64,
    has_warned: bool,
}

impl Packs {
    /// Replaces the default period. Only the first call counts.
    pub(crate) fn set_scrub_period(&self, period: Duration) {
        self.scrub_period.get_or_init(|| period);
    }
}

impl Scrubber {
    pub fn open(packs: Arc<Packs>, now_ms: i64) -> Result<Scrubber, PackError> {
        let saved = packs.shared.index.scrub_pass()?;
        let plan = saved.map(|pass| Plan::new(&packs, pass, now_ms)).transpose()?;
        Ok(Scrubber { packs, plan, saved, saved_ms: None, bucket_read_ms: now_ms, logged_ms: None })
    }

    /// Verifies the content that is due, and returns its size.
    pub async fn round(&mut self, now_ms: i64) -> Result<u64, PackError> {
        let (mut plan, period) = (self.take_plan(now_ms)?, self.period());
        let due_bytes = period.map_or(0, |period| plan.due_bytes(period, now_ms)).max(self.minimum_bytes(now_ms));
        let limit = if self.packs.disk_room().is_enough() { MAX_ROUND } else { MAX_ROUND_ON_LOW_DISK };
        let (started, mut bytes, mut is_finished) = (Instant::now(), 0, false);
        let step_bytes = if self.packs.bucket().is_some() { BUCKET_STEP_BYTES } else { DISK_STEP_BYTES };
        while bytes < due_bytes && !is_finished && started.elapsed() < limit {
            let step = self.packs.scrub(step_bytes.min(due_bytes - bytes)).await?;
            bytes += step.bytes;
            plan.pass.next = self.packs.shared.lock().scrubbed().unwrap_or_default();
            is_finished = step.end || plan.pass.next.0 >= plan.pass.end_pack;
        }
        if !is_finished {
            plan.read_bytes += bytes;
            plan.warn_if_late(period, now_ms);
            self.plan = Some(plan);
        } else if plan.total_bytes > 0 && self.logged_ms.is_none_or(|last_ms| between(last_ms, now_ms) >= LOG_INTERVAL)
        {
            self.logged_ms = Some(now_ms);
            tracing::info!("finished a scrub pass in {} s", between(plan.pass.started_ms, now_ms).as_secs());
        }
        self.save(now_ms).await?;
        Ok(bytes)
    }

    fn period(&self) -> Option<Duration> {
        self.packs.scrub_period.get().copied().or(self.packs.bucket().is_none().then_some(DISK_PERIOD))
    }

    fn take_plan(&mut self, now_ms: i64) -> Result<Plan, PackError> {
        let pass = match self.plan.take() {
            Some(plan) if plan.from_ms <= now_ms => return Ok(plan),
            // The clock was set back.
            Some(plan) => plan.pass,
            None => ScrubPass { started_ms: now_ms, next: (0, 0), end_pack: self.packs.shared.index.next_pack()? },
        };
        Plan::new(&self.packs, pass, now_ms)
    }

    fn minimum_bytes(&mut self, now_ms: i64) -> u64 {
        if self.packs.bucket().is_none() {
            return DISK_ROUND_BYTES;
        }
        if between(self.bucket_read_ms, now_ms) < BUCKET_INTERVAL {
            return 0;
        }
        self.bucket_read_ms = now_ms;
        BUCKET_BYTES
    }

    async fn save(&mut self, now_ms: i64) -> Result<(), PackError> {
        let pass = self.plan.as_ref().map(|plan| plan.pass);
        let is_due = self.saved_ms.is_none_or(|saved_ms| between(saved_ms, now_ms) >= SAVE_INTERVAL);
        // Do not save on a full disk, because a failed write to the index would stop the server.
        if pass == self.saved || !is_due || self.packs.disk_room() == DiskSpace::Full {
            return Ok(());
        }
        (self.saved, self.saved_ms) = (pass, Some(now_ms));
        let packs = self.packs.clone();
        let saved = proto::task::offload(move || packs.shared.index.save_scrub_pass(pass)).await;
        saved.map_err(|error| self.packs.shared.index.error("write to", &error))?
    }
}

impl Plan {
    fn new(packs: &Packs, mut pass: ScrubPass, now_ms: i64) -> Result<Plan, PackError> {
        pass.started_ms = pass.started_ms.min(now_ms);
        packs.shared.lock().note_scrubbed(pass.next);
        let total_bytes = packs.shared.index.bytes_to_scrub(&pass)?;
        Ok(Plan { pass, from_ms: now_ms, total_bytes, read_bytes: 0, has_warned: false })
    }

    fn due_bytes(&self, period: Duration, now_ms: i64) -> u64 {
        // The last tenth is a reserve for restarts and slow reads.
        let available = (period - period / 10).saturating_sub(between(self.pass.started_ms, self.from_ms));
        let elapsed = between(self.from_ms, now_ms);
        if elapsed >= available {
            return u64::MAX;
        }
        ((self.total_bytes as f64 * elapsed.div_duration_f64(available)) as u64).saturating_sub(self.read_bytes)
    }

    fn warn_if_late(&mut self, period: Option<Duration>, now_ms: i64) {
        let Some(period) = period.filter(|period| between(self.pass.started_ms, now_ms) > *period) else { return };
        if !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                "the scrub did not finish within {}, because the storage is too slow or the server was down; it reads \
                 the remaining {} MiB at full speed. If this repeats, raise --scrub-period",
                humantime::format_duration(period),
                self.total_bytes.saturating_sub(self.read_bytes) >> 20
            );
        }
    }
}

fn between(one_ms: i64, other_ms: i64) -> Duration {
    Duration::from_millis(one_ms.abs_diff(other_ms))
}
