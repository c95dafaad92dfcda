//! Checks one namespace's history: each history row has exactly one index entry, and each entry has its row.

use super::{Check, Fingerprint, References, name_in};
use crate::features::Feature;
use crate::history::{Charge, HistoryIndexRow, Retained, Transition, ended, original_key, retained_prefix, row_bytes};
use crate::rows::{ExtentRow, Timeline, table, timeline_key, try_decode};
use proto::NamespaceId;
use proto::message::Mark;
use std::collections::{BTreeMap, BTreeSet};

impl Check<'_> {
    /// Checks history and adds its chunks to `references`. Returns its size in bytes.
    pub(super) fn history(&mut self, namespace: NamespaceId, references: &mut References) -> u64 {
        let number = namespace.0;
        let mut unlisted = BTreeSet::new();
        let mut bytes = 0;
        let rows_prefix = [&[table::HISTORY][..], &number.to_be_bytes()].concat();
        self.paged(&rows_prefix, |check, key, value| match extent_in(key, value) {
            Ok(extent) => {
                if let Some(extent) = extent {
                    *references.entry(Fingerprint::of_chunk(&extent.chunk)).or_default() += 1;
                }
                unlisted.insert(Fingerprint::of(key));
            }
            Err(reason) => {
                check
                    .report
                    .violations
                    .add(|| format!("the row of history {} cannot be read: {reason}", hex::encode(key)));
            }
        });
        self.report.history_rows += unlisted.len() as u64;

        let now = self.live.now;
        let mut pinned_bytes = 0;
        let mut retained: BTreeMap<Fingerprint, Retained> = BTreeMap::new();
        for list in [table::PAST, table::PINNED] {
            let prefix = [&[list][..], &number.to_be_bytes()].concat();
            self.rows_with_lookups::<HistoryIndexRow>(&prefix, |check, key, past| {
                let violations = &mut check.report.violations;
                pinned_bytes += if list == table::PINNED { past.bytes } else { 0 };
                bytes += past.bytes;
                let value = unlisted.remove(&Fingerprint::of(&past.key)).then(|| check.kv.get(&past.key)).flatten();
                let row =
                    value.map(|value| (row_bytes(&past.key, &value), extent_in(&past.key, &value).unwrap_or(None)));
                let weight = row.map(|(own_bytes, extent)| match extent {
                    Some(extent) if past.bytes == own_bytes => {
                        let chunk = retained.entry(Fingerprint::of_chunk(&extent.chunk)).or_default();
                        chunk.apply(&extent, Transition::Added);
                        if list == table::PINNED {
                            chunk.apply(&extent, Transition::Pinned);
                        }
                        own_bytes
                    }
                    extent => own_bytes + extent.map_or(0, |extent| u64::from(extent.len)),
                });
                violations.check(weight == Some(past.bytes), || {
                    format!("history lists {} for {} bytes, which takes {weight:?}", hex::encode(&past.key), past.bytes)
                });
                violations.check(ended(key).is_some_and(|ended| ended <= now), || {
                    format!("the history entry {} ends in the future", hex::encode(&past.key))
                });
            });
        }
        let content = self.retained(namespace, retained, references);
        self.timeline(namespace, pinned_bytes + content.pinned_bytes);
        if !unlisted.is_empty() {
            self.paged(&rows_prefix, |check, key, _| {
                let is_listed = !unlisted.contains(&Fingerprint::of(key));
                check.report.violations.check(is_listed, || format!("the history index lacks {}", hex::encode(key)));
            });
        }
        bytes + content.bytes
    }

    /// Compares each chunk's stored counts with those `found` in history. Returns the sum of the charges.
    fn retained(
        &mut self,
        namespace: NamespaceId,
        mut found: BTreeMap<Fingerprint, Retained>,
        references: &References,
    ) -> Charge {
        let (prefix, mut sum) = (retained_prefix(namespace).done(), Charge::default());
        self.rows::<Retained>(&prefix, |violations, key, stored| {
            let expected = name_in(&key[prefix.len()..]).and_then(|chunk| {
                let chunk = Fingerprint::of_chunk(&chunk);
                let (found, charged) = (found.remove(&chunk)?, stored.due(*references.get(&chunk)?));
                Some(Retained { size_bytes: stored.size_bytes.max(found.size_bytes), charged, ..found })
            });
            violations.check(expected == Some(stored), || format!("history counts {stored:?} instead of {expected:?}"));
            sum.bytes += stored.charged.bytes;
            sum.pinned_bytes += stored.charged.pinned_bytes;
        });
        self.report.violations.check(found.is_empty(), || {
            format!("the history of namespace {} references {} chunks that it does not count", namespace.0, found.len())
        });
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

/// The extent in a history row, if it holds one.
fn extent_in(key: &[u8], value: &[u8]) -> Result<Option<ExtentRow>, String> {
    let is_extent = original_key(key).and_then(<[u8]>::first) == Some(&table::EXTENT);
    is_extent.then(|| try_decode(value)).transpose()
}
