//! The interface to the machine's rows: an ordered map from bytes to bytes.
//!
//! The server implements it with a write transaction, and tests with a `BTreeMap`. Every later `get` and `scan` sees a
//! `put`. Reads return no errors: a failed read must stop the server, because skipping a row would let replicas
//! diverge.

use std::collections::BTreeMap;

pub(super) const ROW_CAPACITY_BYTES: usize = 256;

/// The rows that one call of the machine sees and changes.
pub trait Kv {
    fn get(&mut self, key: &[u8]) -> Option<Vec<u8>>;

    fn put(&mut self, key: &[u8], value: &[u8]);

    fn delete(&mut self, key: &[u8]);

    /// Visits the rows with `from <= key < to` in ascending order, until `visit` returns `false`.
    fn scan(&mut self, from: &[u8], to: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool);
}

/// Rows in memory, for tests and the simulator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryKv {
    pub rows: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Kv for MemoryKv {
    fn get(&mut self, key: &[u8]) -> Option<Vec<u8>> {
        self.rows.get(key).cloned()
    }

    fn put(&mut self, key: &[u8], value: &[u8]) {
        self.rows.insert(key.to_vec(), value.to_vec());
    }

    fn delete(&mut self, key: &[u8]) {
        self.rows.remove(key);
    }

    fn scan(&mut self, from: &[u8], to: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        if from >= to {
            return;
        }
        for (key, value) in self.rows.range(from.to_vec()..to.to_vec()) {
            if !visit(key, value) {
                break;
            }
        }
    }
}
