//! Counts the recent traffic of each live session, and remembers its client's version. None of this is replicated.

use crate::state::counters::TRAFFIC;
use proto::SessionId;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::Instant;

/// Traffic counts as recent for this long, give or take one [`STEP`].
const RECENT: Duration = Duration::from_secs(300);
const STEP: Duration = Duration::from_secs(20);

/// The direction, as the client sees it.
#[derive(Clone, Copy)]
pub(crate) enum Flow {
    Up,
    Down,
}

#[derive(Default)]
pub(crate) struct Traffic(Mutex<BTreeMap<SessionId, Meter>>);

#[derive(Default)]
struct Meter {
    version: Option<String>,
    /// The start of each step that had traffic, and its bytes by [`Flow`].
    steps: VecDeque<(Instant, [u64; 2])>,
}

impl Traffic {
    pub fn open(&self, session: SessionId) {
        self.lock().entry(session).or_default();
    }

    pub fn end(&self, session: SessionId) {
        self.lock().remove(&session);
    }

    pub fn add(&self, session: SessionId, flow: Flow, bytes: usize, now: Instant) {
        TRAFFIC.add(["up", "down"][flow as usize], bytes as u64);
        let mut meters = self.lock();
        let Some(Meter { steps, .. }) = meters.get_mut(&session) else { return };
        if steps.back().is_none_or(|(start, _)| now >= *start + STEP) {
            steps.retain(|(start, _)| now < *start + RECENT);
            steps.push_back((now, [0; 2]));
        }
        steps.back_mut().into_iter().for_each(|(_, counts)| counts[flow as usize] += bytes as u64);
    }

    pub fn recent_bytes(&self, session: SessionId, flow: Flow, now: Instant) -> u64 {
        let meters = self.lock();
        let steps = meters.get(&session).into_iter().flat_map(|meter| &meter.steps);
        steps.filter(|(start, _)| now < *start + RECENT).map(|(_, counts)| counts[flow as usize]).sum()
    }

    pub fn set_version(&self, session: SessionId, version: String) {
        self.lock().entry(session).and_modify(|meter| meter.version = Some(version));
    }

    pub fn version(&self, session: SessionId) -> Option<String> {
        self.lock().get(&session)?.version.clone()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<SessionId, Meter>> {
        self.0.lock().expect("nobody panics while holding it")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_traffic_of_live_sessions_is_kept() {
        let (traffic, start, [live, unknown]) =
            (Traffic::default(), Instant::now(), [1, 2].map(|n| SessionId([n; 16])));
        traffic.open(live);
        for second in 0..1000 {
            traffic.add(live, Flow::Up, 10, start + Duration::from_secs(second));
            traffic.add(unknown, Flow::Up, 10, start);
        }
        let recent = |flow, second| traffic.recent_bytes(live, flow, start + Duration::from_secs(second));
        assert_eq!([recent(Flow::Up, 999), recent(Flow::Down, 999), recent(Flow::Up, 1300)], [3000, 0, 0]);
        assert_eq!(Vec::from_iter(traffic.lock().values().map(|meter| meter.steps.len())), [15]);
    }
}
