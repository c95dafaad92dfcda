//! Checks that the identities of files agree with their indexes, and do not outlive their inodes.

use super::Check;
use crate::history::identity::{Kind, Record, has_rows, head_key, member_key, record_key};
use proto::Ino;
use std::collections::BTreeMap;

impl Check<'_> {
    pub(super) fn identities(&mut self) {
        let mut records = BTreeMap::new();
        self.rows::<Record>(&Kind::Record.key().done(), |violations, key, record| {
            violations
                .check(key == record_key(record.ino), || format!("the identity {} has a wrong key", hex::encode(key)));
            records.insert(record.ino, record);
        });
        for (ino, record) in &records {
            let is_sound = has_rows(self.kv, *ino) && self.kv.get(&member_key(record.family, *ino)).is_some();
            self.report.violations.check(is_sound, || format!("inode {} has a stale or unindexed identity", ino.0));
        }
        for index in [Kind::Member, Kind::Head] {
            self.rows::<Ino>(&index.key().done(), |violations, key, ino| {
                let is_its_key =
                    |record: &Record| key == member_key(record.family, ino) || key == head_key(record.file);
                violations.check(records.get(&ino).is_some_and(is_its_key), || {
                    format!("the index row {} contradicts the identity of inode {}", hex::encode(key), ino.0)
                });
            });
        }
    }
}
