//! The flags that schedule restore points.

use super::Setting;
use crate::restore_points::{Schedule, Scheduler};
use anyhow::Result;
use std::time::Duration;

#[derive(clap::Args)]
pub(super) struct ScheduleArgs {
    /// Write an encrypted restore point to this server's bucket at this interval, such as 30m or 1d. The default is
    /// 1h.
    #[arg(long, value_name = "DURATION", env = "KFS_RESTORE_POINT_INTERVAL", value_parser = interval)]
    restore_point_interval: Option<Duration>,
    /// Keep this many restore points and delete older ones; 0 deletes all. The default is 24.
    #[arg(long, value_name = "N", env = "KFS_RESTORE_POINT_COUNT")]
    #[arg(value_parser = clap::value_parser!(u16).range(..=1000))]
    restore_point_count: Option<u16>,
    /// Confirm that a lower count deletes restore points. Otherwise the server keeps as many as exist.
    #[arg(long, env = "KFS_RESTORE_POINT_YES")]
    yes: bool,
}

impl ScheduleArgs {
    pub fn scheduler(&self, setting: &Setting) -> Result<Option<Scheduler>> {
        let (interval, count) = (self.restore_point_interval, self.restore_point_count.map(usize::from));
        if interval.is_none() && count.is_none() && !crate::storage::data::has_bucket(&setting.data) {
            return Ok(None);
        }
        // Without consent, the server keeps the stored points. It neither waits for the bucket nor fails to start.
        let schedule = Schedule::new(interval, count, self.yes && count.is_some());
        Scheduler::open(schedule, &setting.data, setting.key_file.as_deref()).map(Some)
    }
}

pub(super) fn interval(text: &str) -> Result<Duration, &'static str> {
    let interval = humantime::parse_duration(text).ok().filter(|interval| interval.as_secs() > 0);
    interval.ok_or("write a duration of at least 1s, such as 30m, 6h or 1d")
}
