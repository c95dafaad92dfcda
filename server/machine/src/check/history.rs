//! Checks one namespace's history: each history row has exactly one index entry, and each entry has its row.

use super::{Check, hex, name_in};
use crate::features::Feature;
use crate::history::{Charge, HistoryIndexRow, Retained, Transition, ended, original_key, retained_prefix, row_bytes};
use crate::rows::{ExtentRow, Timeline, prefix_end, table, timeline_key, try_decode};
use proto::NamespaceId;
use proto::chunk::ChunkName;
use proto::message::Mark;
use std::collections::BTreeMap;

impl Check<'_> {
    /// Checks history and adds its chunks to `references`. Returns its size in bytes.
    pub(super) fn history(&mut self, namespace: NamespaceId, references: &mut BTreeMap<ChunkName, u64>) -> u64 {
        let number = namespace.0;
        let mut rows: BTreeMap<Vec<u8>, (u64, Option<ExtentRow>)> = BTreeMap::new();
        let mut bytes = 0;
        let prefix = [&[table::HISTORY][..], &number.to_be_bytes()].concat();
        let violations = &mut self.report.violations;
        self.kv.scan(&prefix, &prefix_end(&prefix), &mut |key, value| {
            let is_extent = original_key(key).and_then(<[u8]>::first) == Some(&table::EXTENT);
            let mut extent = None;
            if is_extent {
                match try_decode::<ExtentRow>(value) {
                    Ok(row) => *references.entry(extent.insert(row).chunk).or_default() += 1,
                    Err(reason) => {
                        violations.add(|| format!("the row of history {} cannot be read: {reason}", hex(key)));
                        return true;
                    }
                }
            }
            rows.insert(key.to_vec(), (row_bytes(key, value), extent));
            true
        });
        self.report.history_rows += rows.len() as u64;

        let now = self.live.now;
        let mut pinned_bytes = 0;
        let mut retained: BTreeMap<ChunkName, Retained> = BTreeMap::new();
        for list in [table::PAST, table::PINNED] {
            let prefix = [&[list][..], &number.to_be_bytes()].concat();
            self.rows::<HistoryIndexRow>(&prefix, |violations, key, past| {
                pinned_bytes += if list == table::PINNED { past.bytes } else { 0 };
                bytes += past.bytes;
                let weight = rows.remove(&past.key).map(|(own_bytes, extent)| match extent {
                    Some(extent) if past.bytes == own_bytes => {
                        let chunk = retained.entry(extent.chunk).or_default();
                        chunk.apply(&extent, Transition::Added);
                        if list == table::PINNED {
                            chunk.apply(&extent, Transition::Pinned);
                        }
                        own_bytes
                    }
                    extent => own_bytes + extent.map_or(0, |extent| u64::from(extent.len)),
                });
                violations.check(weight == Some(past.bytes), || {
                    format!("history lists {} for {} bytes, which takes {weight:?}", hex(&past.key), past.bytes)
                });
                violations.check(ended(key).is_some_and(|ended| ended <= now), || {
                    format!("the history entry {} ends in the future", hex(&past.key))
                });
            });
        }
        let content = self.retained(namespace, retained, references);
        self.timeline(namespace, pinned_bytes + content.pinned_bytes);
        for key in rows.keys() {
            self.report.violations.add(|| format!("the history index lacks {}", hex(key)));
        }
        bytes + content.bytes
    }

    /// Compares each chunk's stored counts with those `found` in history. Returns the sum of the charges.
    fn retained(
        &mut self,
        namespace: NamespaceId,
        mut found: BTreeMap<ChunkName, Retained>,
        references: &BTreeMap<ChunkName, u64>,
    ) -> Charge {
        let (prefix, mut sum) = (retained_prefix(namespace).done(), Charge::default());
        self.rows::<Retained>(&prefix, |violations, key, stored| {
            let expected = name_in(&key[prefix.len()..]).and_then(|chunk| {
                let (found, charged) = (found.remove(&chunk)?, stored.due(*references.get(&chunk)?));
                Some(Retained { size_bytes: stored.size_bytes.max(found.size_bytes), charged, ..found })
            });
            violations.check(expected == Some(stored), || format!("history counts {stored:?} instead of {expected:?}"));
            sum.bytes += stored.charged.bytes;
            sum.pinned_bytes += stored.charged.pinned_bytes;
        });
        for chunk in found.keys() {
            self.report.violations.add(|| format!("history references the chunk {chunk} but does not count it"));
        }
        sum
    }

    /// Checks that marks are numbered in log order, and that the timeline agrees with the marks and the pinned rows.
    fn timeline(&mut self, namespace: NamespaceId, pinned_bytes: u64) {
        let (number, mut timeline) = (namespace.0, Timeline::default());
        self.rows::<Timeline>(&timeline_key(namespace), |_, _, row| timeline = row);
        let max_step = if !Feature::HistoryPolicy.is_in(self.live.version) { 1 } else { u64::MAX };
        let (mut last_id, mut last_at) = (timeline.dropped, None);
        self.rows::<Mark>(&[&[table::MARK][..], &number.to_be_bytes()].concat(), |violations, _, mark| {
            violations.check(
                (1..=max_step).contains(&mark.id.0.saturating_sub(last_id.0)) && last_at < Some(mark.at),
                || format!("mark {} of namespace {number} does not follow mark {}", mark.id.0, last_id.0),
            );
            (last_id, last_at) = (mark.id, Some(mark.at));
        });
        let violations = &mut self.report.violations;
        violations.check(last_id == timeline.newest && last_at.is_none_or(|at| at == timeline.newest_at), || {
            format!("namespace {number} lacks its newest mark {}", timeline.newest.0)
        });
        violations.check(pinned_bytes == timeline.pinned_bytes, || {
            format!("namespace {number} has {pinned_bytes} pinned bytes but records {}", timeline.pinned_bytes)
        });
    }
}
