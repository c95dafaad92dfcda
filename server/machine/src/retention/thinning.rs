//! Expires marks early while a user's history exceeds its limit or the disk is low, from machine version 3.
//!
//! Marks expire by [`Rank`], and oldest first within a rank. A mark is deleted before its rows, so every readable mark
//! stays complete. Protected marks never expire; [`HistoryPressure`] then slows and finally stops the growth.

use super::{Retention, first_with_history};
use crate::cluster::Cluster;
use crate::features::Feature;
use crate::history::{
    self, HOUR_MS, HistoryIndexRow, State, Sweep, Thinning, ThinningScope, end_of, mark_key, past_prefix,
};
use crate::kv::Kv;
use crate::limits::limits;
use crate::notice::Notice;
use crate::rows::{HistoryLimit, Key, Transaction, decode, prefix_end, table};
use crate::tree;
use proto::message::{EarlyExpiry, ExpiryReason, Mark, MarkId};
use proto::{NamespaceId, Position, Time};
use std::collections::{BTreeMap, BTreeSet};

/// The searches for one mark cost about as much as freeing this many rows.
const MARK_COST: usize = 32;
/// Namespaces are not thinned if together they have less than the limit divided by this. Thinning them gains little.
const SPARED_DIVISOR: u64 = 16;

/// The order in which thinning expires marks, lowest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Minute,
    /// The last mark of an hour.
    Hour,
    /// The last mark of a day in UTC, the oldest mark, or the one before the latest large loss.
    Day,
    /// The newest mark, or the one before the largest loss. The default limit never expires these.
    Last,
}

/// The marks that may expire.
#[derive(Clone, Copy)]
struct Reach {
    highest: Rank,
    /// History of this age stays, even if it is not protected.
    spared_ms: u64,
}

impl Reach {
    fn of(scope: ThinningScope) -> Reach {
        match scope {
            ThinningScope::All => Reach { highest: Rank::Last, spared_ms: 0 },
            ThinningScope::Old => Reach { highest: Rank::Last, spared_ms: limits().recent_history_ms },
            ThinningScope::Churn => Reach { highest: Rank::Day, spared_ms: 0 },
        }
    }
}

/// The next mark to expire, with its neighbours.
struct Victim {
    previous: Option<Mark>,
    mark: Mark,
    next: Position,
}

/// Where the search for a mark to expire continues in each namespace and rank, so that a step reads each kept mark
/// once.
type Cursors = BTreeMap<(NamespaceId, Rank), Option<MarkId>>;

impl Retention {
    /// Starts to shrink a user's history because the disk is low.
    pub fn shrink_history(
        &mut self,
        txn: &mut Transaction,
        home: NamespaceId,
        target_bytes: u64,
        scope: ThinningScope,
    ) {
        txn.ctx.namespace = home;
        let state = Thinning { target_bytes: Some(target_bytes), scope, ..history::thinning(txn) };
        txn.rows.put(&State::Thinning.key(home), &state);
        self.clean_up(txn);
    }
}

/// Thins the history of the current namespace's owner for about `budget` rows. Returns whether work remains.
pub(super) fn thin(txn: &mut Transaction, mut budget: usize) -> bool {
    let (own, home) = (txn.ctx.namespace, txn.rows.quota_namespace(txn.ctx.namespace));
    let (before, limit) = (history::thinning(txn), history::history_limit(txn).unwrap_or(u64::MAX));
    let (mut state, mut cursors) = (before.clone(), Cursors::new());
    let has_default_limit = history::owner_policy(txn).limit == HistoryLimit::Default;
    while budget > 0 {
        if let Some(sweep) = state.sweep.take() {
            state.sweep = sweep_unmarked(txn, sweep, &mut budget);
            continue;
        }
        let (goal, reason) = match state.target_bytes {
            Some(target) => (target, ExpiryReason::LowDisk),
            None => (limit, ExpiryReason::Limit),
        };
        let namespaces = namespaces_to_thin(txn, goal, reason, state.scope);
        if free_expired(txn, &namespaces, &mut budget) {
            continue;
        }
        let reach = match reason {
            ExpiryReason::Limit if has_default_limit => Reach { highest: Rank::Day, spared_ms: 0 },
            _ => Reach::of(state.scope),
        };
        let Some(victim) = choose_victim(txn, &namespaces, reach, &mut cursors) else {
            state = Thinning { pressure: history::measure_pressure(txn, limit), ..Thinning::default() };
            break;
        };
        state.sweep = expire_early(txn, &victim, reason);
        txn.results.notices.push(Notice::EarlyExpiry { home, reason });
        budget = budget.saturating_sub(MARK_COST + namespaces.len());
    }
    if state.pressure != before.pressure {
        txn.results.notices.push(Notice::HistoryPressure { home, pressure: state.pressure });
    }
    if state != before {
        txn.rows.put(&State::Thinning.key(home), &state);
    }
    txn.ctx.namespace = own;
    budget == 0
}

/// The size and home of this partition's largest history that can shrink within `scope`.
pub fn largest_history(cluster: &Cluster, kv: &mut dyn Kv, scope: ThinningScope) -> Option<(u64, NamespaceId)> {
    cluster.applied().filter(|_| Feature::HistoryPolicy.is_in(cluster.version()))?;
    let mut txn = cluster.read_transaction(kv);
    let (mut homes, mut from) = (BTreeSet::new(), NamespaceId(0));
    while let Some(namespace) = first_with_history(&mut txn, from) {
        homes.insert(txn.rows.quota_namespace(namespace));
        from = NamespaceId(namespace.0 + 1);
    }
    let sizes = BTreeSet::from_iter(homes.into_iter().map(|home| {
        txn.ctx.namespace = home;
        (history::user_history_bytes(&mut txn), home)
    }));
    sizes.into_iter().rfind(|(_, home)| {
        txn.ctx.namespace = *home;
        let namespaces = namespaces_to_thin(&mut txn, 0, ExpiryReason::LowDisk, scope);
        choose_victim(&mut txn, &namespaces, Reach::of(scope), &mut Cursors::new()).is_some()
    })
}

/// The owner's namespaces, largest history first; none if together they are within `goal_bytes`.
fn namespaces_to_thin(
    txn: &mut Transaction,
    goal_bytes: u64,
    reason: ExpiryReason,
    scope: ThinningScope,
) -> Vec<NamespaceId> {
    let mut sizes = history::for_each_owned(txn, |txn| (history::expiring_bytes(txn), txn.ctx.namespace));
    sizes.retain(|(_, namespace)| scope != ThinningScope::Churn || !namespace.is_share());
    if sizes.iter().map(|(bytes, _)| bytes).sum::<u64>() <= goal_bytes {
        return Vec::new();
    }
    let spared_bytes = goal_bytes / SPARED_DIVISOR / sizes.len() as u64;
    // Apply the limit separately to received shares. A user does not choose them, so they must not displace the user's
    // own versions.
    let (received, own): (Vec<_>, Vec<_>) = sizes
        .iter()
        .copied()
        .partition(|(_, namespace)| txn.rows.share(*namespace).is_some_and(|share| share.is_received()));
    // Likewise for an unfinished copy into a share, whose history is about to be purged.
    let (copies, own): (Vec<_>, Vec<_>) = own.into_iter().partition(|(_, namespace)| {
        txn.ctx.has(Feature::CheckedRelocation) && txn.rows.share(*namespace).is_some_and(|share| !share.is_committed)
    });
    if reason == ExpiryReason::Limit {
        let is_over = |pool: &Vec<(u64, NamespaceId)>| pool.iter().map(|(bytes, _)| bytes).sum::<u64>() > goal_bytes;
        sizes = [received, copies, own].into_iter().filter(is_over).flatten().collect();
    }
    sizes.sort_unstable();
    sizes.into_iter().rev().filter(|(bytes, _)| *bytes > spared_bytes).map(|(_, namespace)| namespace).collect()
}

/// Frees rows that have expired anyway, which may make thinning unnecessary. Returns whether there were any.
fn free_expired(txn: &mut Transaction, namespaces: &[NamespaceId], budget: &mut usize) -> bool {
    namespaces.iter().any(|namespace| {
        txn.ctx.namespace = *namespace;
        let freed = history::free_history(txn, *budget, false);
        tree::settle_usage(txn);
        *budget -= freed;
        freed > 0
    })
}

/// Chooses the next mark to expire, and switches the transaction to its namespace.
fn choose_victim(
    txn: &mut Transaction,
    namespaces: &[NamespaceId],
    Reach { highest, spared_ms }: Reach,
    cursors: &mut Cursors,
) -> Option<Victim> {
    for rank in [Rank::Minute, Rank::Hour, Rank::Day, Rank::Last].into_iter().filter(|rank| *rank <= highest) {
        for &namespace in namespaces {
            let cursor = cursors.entry((namespace, rank)).or_insert(Some(MarkId::LEGACY));
            let Some(from) = cursor.take() else { continue };
            txn.ctx.namespace = namespace;
            if let Some(victim) = oldest_of_rank(txn, rank, from, spared_ms) {
                *cursor = Some(victim.previous.map_or(MarkId::LEGACY, |mark| mark.id));
                return Some(victim);
            }
        }
    }
    None
}

/// The oldest unprotected mark of at most this rank after the kept mark `kept`, or from the start.
fn oldest_of_rank(txn: &mut Transaction, rank: Rank, kept: MarkId, spared_ms: u64) -> Option<Victim> {
    let (losses, protected_from) = (history::losses(txn), history::protected_from_thinning(txn, spared_ms));
    let is_unprotected = |mark: &Mark| protected_from.is_none_or(|from| mark.at < from);
    let mut previous = history::mark_by_id(txn, kept);
    let Some(mut mark) = history::split_marks(txn, |mark| mark.id <= kept).1 else {
        // History from machine version 1 has no marks.
        let is_due = rank == Rank::Last && protected_from.is_none() && txn.timeline().horizon < txn.ctx.at;
        return is_due.then(|| Victim { previous: None, mark: Mark::default(), next: txn.ctx.at });
    };
    let (from, to) =
        (mark_key(txn.ctx.namespace, MarkId(mark.id.0 + 1)), mark_key(txn.ctx.namespace, MarkId(u64::MAX)));
    let mut next_at = (rank == Rank::Last).then_some(txn.ctx.at);
    txn.rows.scan(&from, &to, &mut |_, value| {
        let next: Mark = decode(value);
        let hour = |mark: &Mark| mark.time.secs / (HOUR_MS / 1000);
        let own_rank = if losses.is_largest(mark.at) {
            Rank::Last
        } else if previous.is_none() || losses.is_latest(mark.at) || hour(&mark) / 24 != hour(&next) / 24 {
            Rank::Day
        } else if hour(&mark) != hour(&next) {
            Rank::Hour
        } else {
            Rank::Minute
        };
        if own_rank <= rank {
            next_at = Some(next.at);
            return false;
        }
        (previous, mark) = (Some(mark), next);
        is_unprotected(&mark)
    });
    let next = next_at.filter(|next| mark.at < *next && is_unprotected(&mark))?;
    Some(Victim { previous, mark, next })
}

fn expire_early(
    txn: &mut Transaction,
    &Victim { previous, mark, next }: &Victim,
    reason: ExpiryReason,
) -> Option<Sweep> {
    let key = State::EarlyExpiry.key(txn.ctx.namespace);
    let marks = txn.rows.get::<EarlyExpiry>(&key).map_or(0, |expiry| expiry.marks) + 1;
    let expiry = EarlyExpiry::new(marks, Time::from_millis(history::clock_ms(txn)), reason);
    txn.rows.put(&key, &expiry);
    let Some(previous) = previous else {
        txn.update_timeline(|timeline| timeline.horizon = next);
        return None;
    };
    txn.rows.delete(&mark_key(txn.ctx.namespace, mark.id));
    history::forget_loss(txn, mark.at);
    Some(Sweep { namespace: txn.ctx.namespace, from: listing_key_of(txn, mark.at), previous: previous.at, next })
}

/// The key in [`table::PAST`] of the rows that ended in the record at `at`. That table is ordered by log time,
/// which marks do not store, so this is a binary search.
fn listing_key_of(txn: &mut Transaction, at: Position) -> Vec<u8> {
    let (all, end) = (Key::new(table::PAST).u32(txn.ctx.namespace.0), prefix_end(&past_prefix(txn.ctx.namespace)));
    let (mut low, mut high) = (0, txn.ctx.now.0 + 1);
    while high - low > 1 {
        let (middle, mut is_earlier) = (u64::midpoint(low, high), false);
        txn.rows.scan(&all.clone().u64(middle).done(), &end, &mut |_, value| {
            is_earlier = end_of(&decode::<HistoryIndexRow>(value).key, at.partition) < at;
            false
        });
        if is_earlier { low = middle } else { high = middle }
    }
    all.u64(low).u32(at.epoch.0).u64(at.offset).done()
}

/// Frees or pins the rows that only a deleted mark saw. Returns the rest of the sweep.
fn sweep_unmarked(txn: &mut Transaction, sweep: Sweep, budget: &mut usize) -> Option<Sweep> {
    txn.ctx.namespace = sweep.namespace;
    let (rows, rest) = history::listed_rows(txn, &sweep.from, *budget, Some(sweep.next));
    *budget -= rows.len();
    for (key, row) in rows {
        if history::begin_of_listed(&mut txn.rows, &row) >= Some(sweep.previous) {
            history::expire_row(txn, &key, &row, true);
        }
    }
    tree::settle_usage(txn);
    rest.map(|from| Sweep { from, ..sweep })
}
