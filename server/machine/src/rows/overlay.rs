//! Runs a request on an overlay of the rows, which is then committed or discarded. A commit gives the same rows and
//! state hash as running the request directly.

use super::Rows;
use super::transaction::{Ledger, Results, Transaction};
use crate::kv::Kv;
use std::collections::BTreeMap;

/// Uncommitted writes on top of the stored rows.
struct Overlay<'a> {
    base: &'a mut dyn Kv,
    /// The new value of each written key; `None` for a deletion.
    changed: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

impl Kv for Overlay<'_> {
    fn get(&mut self, key: &[u8]) -> Option<Vec<u8>> {
        match self.changed.get(key) {
            Some(value) => value.clone(),
            None => self.base.get(key),
        }
    }

    fn put(&mut self, key: &[u8], value: &[u8]) {
        self.changed.insert(key.to_vec(), Some(value.to_vec()));
    }

    fn delete(&mut self, key: &[u8]) {
        self.changed.insert(key.to_vec(), None);
    }

    fn scan(&mut self, from: &[u8], to: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        if from >= to {
            return;
        }
        let mut changed = self.changed.range(from.to_vec()..to.to_vec()).peekable();
        let mut wants_more = true;
        self.base.scan(from, to, &mut |key, value| {
            while let Some((new_key, new)) = changed.next_if(|(new_key, _)| new_key.as_slice() < key) {
                wants_more = new.as_ref().is_none_or(|new| visit(new_key, new));
                if !wants_more {
                    return false;
                }
            }
            wants_more = match changed.next_if(|(new_key, _)| new_key.as_slice() == key) {
                Some((_, new)) => new.as_ref().is_none_or(|new| visit(key, new)),
                None => visit(key, value),
            };
            wants_more
        });
        while wants_more && let Some((key, new)) = changed.next() {
            wants_more = new.as_ref().is_none_or(|new| visit(key, new));
        }
    }
}

impl Transaction<'_> {
    /// Runs `work` on an overlay, and commits it only if `validate` accepts the result. The transaction must have no
    /// unsettled usage from an earlier request.
    pub fn attempt<T, E>(
        &mut self,
        work: impl FnOnce(&mut Transaction) -> T,
        validate: impl FnOnce(&Transaction) -> Result<(), E>,
    ) -> Result<T, E> {
        let mut overlay = Overlay { base: &mut *self.rows.kv, changed: BTreeMap::new() };
        let Ledger { history_rows_added, history_rows_checked, has_orphans, rows_removed, .. } = self.ledger;
        let mut tentative = Transaction {
            rows: Rows { kv: &mut overlay, digest: self.rows.digest.clone() },
            ctx: self.ctx.clone(),
            results: Results::default(),
            ledger: Ledger { history_rows_added, history_rows_checked, has_orphans, rows_removed, ..Ledger::default() },
        };
        let done = work(&mut tentative);
        validate(&tentative)?;

        let Transaction { rows: Rows { digest, kv: _ }, ctx: _, results, ledger } = tentative;
        // No `..`, so that a new kind of result cannot be forgotten here.
        let Results {
            reads,
            changes,
            grants,
            created_locally,
            urgency: _,
            opened,
            accesses,
            unlinked,
            effects,
            notices,
            freed,
            referenced_before,
        } = results;
        let Overlay { base, changed } = overlay;
        for (key, value) in changed {
            match value {
                Some(value) => base.put(&key, &value),
                None => base.delete(&key),
            }
        }
        (self.rows.digest, self.ledger) = (digest, ledger);
        let own = &mut self.results;
        (own.reads, own.changes, own.grants, own.created_locally) = (reads, changes, grants, created_locally);
        (own.opened, own.accesses, own.unlinked) = (opened, accesses, unlinked);
        own.effects.extend(effects);
        own.notices.extend(notices);
        own.freed.extend(freed);
        own.referenced_before = own.referenced_before.max(referenced_before);
        Ok(done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::MemoryKv;
    use proptest::prelude::*;
    use std::ops::ControlFlow;

    fn changes() -> impl Strategy<Value = Vec<(u8, Option<u8>)>> {
        prop::collection::vec((0..12_u8, any::<Option<u8>>()), 0..12)
    }

    fn make(kv: &mut dyn Kv, changes: &[(u8, Option<u8>)]) {
        for (key, value) in changes {
            match value {
                Some(value) => kv.put(&[*key], &[*value]),
                None => kv.delete(&[*key]),
            }
        }
    }

    fn scanned(kv: &mut dyn Kv, from: u8, to: u8, limit: usize) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut rows = Vec::new();
        let mut end = ControlFlow::Continue(());
        kv.scan(&[from], &[to], &mut |key, value| {
            assert!(end.is_continue(), "visited beyond the end");
            rows.push((key.to_vec(), value.to_vec()));
            if rows.len() >= limit {
                end = ControlFlow::Break(());
            }
            end.is_continue()
        });
        rows
    }

    proptest! {
        #[test]
        fn an_overlay_reads_as_if_its_changes_were_made(
            before in changes(), later in changes(), from in 0..13_u8, to in 0..13_u8, limit in 1..6_usize
        ) {
            let mut base = MemoryKv::default();
            make(&mut base, &before);
            let mut expected = base.clone();
            make(&mut expected, &later);
            let mut overlay = Overlay { base: &mut base, changed: BTreeMap::new() };
            make(&mut overlay, &later);
            prop_assert_eq!(scanned(&mut overlay, from, to, limit), scanned(&mut expected, from, to, limit));
            for key in 0..12 {
                prop_assert_eq!(overlay.get(&[key]), expected.get(&[key]));
            }
        }
    }
}
