//! Tracks which sessions use which partitions, and picks the least used ones. It reads no clock.

use lru::LruCache;
use proto::SessionId;
use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;

/// How long a login or a download counts as use of its partition.
const RECENT: Duration = Duration::from_secs(10);
/// How long a client that changes partitions may still request on the old one, until its new consumer has connected.
const MOVE_TIME: Duration = Duration::from_secs(2);
const MAX_SESSIONS: NonZeroUsize = NonZeroUsize::new(4096).expect("not zero");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Route {
    pub replies: u32,
    pub bulk: u32,
}

/// The partitions that a session can be assigned.
pub(super) struct Choices {
    pub count: u32,
    /// Partitions of `bulk` that no client gets.
    pub reserved: Range<u32>,
    /// The search starts at this partition, which breaks ties between equally used ones.
    pub first: u32,
}

impl Choices {
    fn replies(&self) -> impl Iterator<Item = u32> {
        (self.first..self.count).chain(0..self.first)
    }

    fn bulk(&self) -> impl Iterator<Item = u32> {
        self.replies().filter(|partition| !self.reserved.contains(partition))
    }
}

pub(super) struct Usage {
    /// Recent logins, whose sessions may not be open yet.
    logins: LruCache<SessionId, (Route, Instant)>,
    /// Each session's last download partition and time. The time is in the future while the session moves.
    downloads: LruCache<SessionId, (u32, Instant)>,
}

impl Default for Usage {
    fn default() -> Usage {
        Usage { logins: LruCache::new(MAX_SESSIONS), downloads: LruCache::new(MAX_SESSIONS) }
    }
}

impl Usage {
    /// Chooses the least used partitions for a session. A repeated login gets the same route.
    pub fn assign(
        &mut self,
        session: SessionId,
        mut live: BTreeMap<SessionId, Route>,
        choices: &Choices,
        now: Instant,
    ) -> Route {
        live.extend(recent(&self.logins, now));
        if let Some(route) = live.get(&session) {
            return *route;
        }
        let replies = Load::of(live.values().map(|route| route.replies));
        let bulk = Load::of(live.values().map(|route| route.bulk));
        let busy = self.other_downloads(session, now);
        let route = Route {
            replies: choices.replies().min_by_key(|partition| replies.on(*partition)).unwrap_or(0),
            bulk: choices.bulk().min_by_key(|partition| (busy.on(*partition), bulk.on(*partition))).unwrap_or(0),
        };
        self.logins.put(session, (route, now));
        route
    }

    pub fn downloaded(&mut self, session: SessionId, partition: u32, now: Instant) {
        if self.downloads.peek(&session).is_none_or(|(_, at)| *at <= now) {
            self.downloads.put(session, (partition, now));
        }
    }

    /// A better partition than `current`, which counts as used from now on.
    pub fn rebalance(&mut self, session: SessionId, current: u32, choices: &Choices, now: Instant) -> Option<u32> {
        let busy = self.other_downloads(session, now);
        let best = choices.bulk().min_by_key(|partition| busy.on(*partition))?;
        // An older server may have assigned a reserved partition.
        if busy.on(best) >= busy.on(current) && !choices.reserved.contains(&current) {
            return None;
        }
        self.downloads.put(session, (best, now + MOVE_TIME));
        Some(best)
    }

    fn other_downloads(&self, session: SessionId, now: Instant) -> Load {
        Load::of(recent(&self.downloads, now).filter(|(other, _)| *other != session).map(|(_, partition)| partition))
    }
}

fn recent<T: Copy>(uses: &LruCache<SessionId, (T, Instant)>, now: Instant) -> impl Iterator<Item = (SessionId, T)> {
    uses.iter().filter(move |(_, (_, at))| now < *at + RECENT).map(|(session, (value, _))| (*session, *value))
}

/// Sessions by partition.
struct Load(BTreeMap<u32, u32>);

impl Load {
    fn of(partitions: impl Iterator<Item = u32>) -> Load {
        let mut counts: BTreeMap<u32, u32> = BTreeMap::new();
        partitions.for_each(|partition| *counts.entry(partition).or_default() += 1);
        Load(counts)
    }

    fn on(&self, partition: u32) -> u32 {
        self.0.get(&partition).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: Choices = Choices { count: 4, reserved: 3..4, first: 0 };

    fn session(number: u8) -> SessionId {
        SessionId([number; 16])
    }

    #[test]
    fn logins_spread_before_their_sessions_open() {
        let (mut usage, now) = (Usage::default(), Instant::now());
        let live = BTreeMap::from([(session(0), Route { replies: 0, bulk: 0 })]);
        let mut assign = |number, choices: &Choices, now| {
            let route = usage.assign(session(number), live.clone(), choices, now);
            (route.replies, route.bulk)
        };
        assert_eq!([1, 2, 1, 3].map(|number| assign(number, &SMALL, now)), [(1, 1), (2, 2), (1, 1), (3, 0)]);
        assert_eq!(assign(4, &Choices { count: 8, ..SMALL }, now), (4, 4));
        assert_eq!(assign(5, &SMALL, now + RECENT), (1, 1), "unused tickets expire");
    }

    #[test]
    fn downloads_move_only_while_that_helps() {
        let (mut usage, now) = (Usage::default(), Instant::now());
        let moves = [0, 1, 2, 3].map(|number| {
            (0..4).for_each(|busy| usage.downloaded(session(busy), 0, now));
            usage.rebalance(session(number), 0, &SMALL, now)
        });
        assert_eq!(moves, [Some(1), Some(2), None, None]);
        assert_eq!(usage.rebalance(session(9), 3, &SMALL, now), Some(1), "it leaves the reserved partition");
    }
}
