//! The flags that schedule restore points.

use super::Setting;
use crate::restore_points::{Schedule, Scheduler};
use anyhow::Result;
use proto::consent::{self, ADD_YES};
use std::time::Duration;

#[derive(clap::Args)]
pub(super) struct ScheduleArgs {
    /// Write an encrypted restore point to this server's bucket at this interval, such as 30m or 1d. The default is
    /// 1h.
    #[arg(long, value_name = "DURATION", env = "KFS_RESTORE_POINT_INTERVAL", value_parser = interval)]
    restore_point_interval: Option<Duration>,
    /// Keep this many restore points and delete older ones; 0 deletes all. The default is 24, or as many as exist.
    #[arg(long, value_name = "N", env = "KFS_RESTORE_POINT_COUNT")]
    #[arg(value_parser = clap::value_parser!(u16).range(..=1000))]
    restore_point_count: Option<u16>,
    /// Do not ask on a terminal before a lower count deletes restore points.
    #[arg(long)]
    yes: bool,
}

impl ScheduleArgs {
    pub fn scheduler(&self, setting: &Setting) -> Result<Option<Scheduler>> {
        let (interval, count) = (self.restore_point_interval, self.restore_point_count.map(usize::from));
        if interval.is_none() && count.is_none() && !crate::data::has_bucket(&setting.data) {
            return Ok(None);
        }
        let schedule = Schedule::new(interval, count);
        let scheduler = Scheduler::open(schedule, &setting.data, setting.key_file.as_deref())?;
        // A service must not wait for the bucket. It logs the number instead.
        if count.is_some()
            && consent::can_ask()
            && let Some(stored) = scheduler.stored_points().filter(|stored| *stored > schedule.count)
        {
            let effect = format!("this deletes up to {} of the {stored} restore points", stored - schedule.count);
            consent::require(self.yes, &effect, ADD_YES)?;
        }
        Ok(Some(scheduler))
    }
}

pub(super) fn interval(text: &str) -> Result<Duration, &'static str> {
    let interval = humantime::parse_duration(text).ok().filter(|interval| interval.as_secs() > 0);
    interval.ok_or("write a duration of at least 1s, such as 30m, 6h or 1d")
}
