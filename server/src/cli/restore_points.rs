//! The flags that schedule restore points.

use super::Setting;
use crate::restore_points::{Schedule, Scheduler};
use anyhow::Result;
use proto::consent::{self, ADD_YES};
use std::time::Duration;

#[derive(clap::Args)]
pub(super) struct ScheduleArgs {
    /// Write an encrypted restore point to this server's bucket at this interval, such as 1h or 1d.
    #[arg(long, value_name = "DURATION", env = "KFS_RESTORE_POINT_INTERVAL", value_parser = interval)]
    #[arg(requires = "restore_point_count")]
    restore_point_interval: Option<Duration>,
    /// Keep this many restore points and delete older ones; 0 deletes all.
    #[arg(long, value_name = "N", env = "KFS_RESTORE_POINT_COUNT", requires = "restore_point_interval")]
    #[arg(value_parser = clap::value_parser!(u16).range(..=1000))]
    restore_point_count: Option<u16>,
    /// Do not ask on a terminal before a lower count deletes restore points.
    #[arg(long)]
    yes: bool,
}

impl ScheduleArgs {
    pub fn scheduler(&self, setting: &Setting) -> Result<Option<Scheduler>> {
        let Some((interval, count)) = self.restore_point_interval.zip(self.restore_point_count) else {
            return Ok(None);
        };
        let schedule = Schedule { interval, count: count.into() };
        let scheduler = Scheduler::open(schedule, &setting.data, setting.key_file.as_deref())?;
        // A service must not wait for the bucket. It logs the number instead.
        if consent::can_ask()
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
