//! Orphaned extents: of files that were removed or emptied, and had more than one record takes out.
//!
//! They stand under a number that no inode's content has any more, and count for nothing but their chunks' references; an
//! emptied file goes on under another number. So removing a file of any size costs as little as removing a small one. A row of
//! [`table::ORPHANED`] says who has ended them, and when. Ticks take them out,
//! [`Limits::cut_at_once`](crate::limits::Limits::cut_at_once) each, and so does whatever else changes their namespace, a few at a
//! time, so that they cannot gather. (ext4 frees large files in steps as well, and calls those on its list orphans.)

use super::features::Feature;
use super::history;
use super::rows::{Begin, InodeRow, Key, NamespaceRow, Turn, after, decode, namespace_key, table};
use crate::limits::limits;
use proto::Ino;

/// Extents that a change takes out: more than most add.
const PER_CHANGE: usize = 4;

fn orphaned_key(content: Ino) -> Vec<u8> {
    Key::new(table::ORPHANED).u64(content.0).done()
}

impl Turn<'_> {
    /// Ends all of a file's content.
    pub fn empty(&mut self, row: &mut InodeRow) {
        history::note_loss(self, row);
        if !self.end_content(row) {
            row.content = Some(self.next_content());
        }
        row.attr.allocated = 0;
    }

    /// Ends what stands under the number of an inode's content. Whether none of it is left there.
    pub fn end_content(&mut self, row: &InodeRow) -> bool {
        let most = limits().cut_at_once.saturating_sub(self.ledger.ended).max(1);
        let mut left = most;
        let freed = self.clear_some(row.content(), 0, u64::MAX, &mut left);
        self.ledger.ended += most - left;
        if left == 0 {
            self.ledger.uses_bytes(-(row.attr.allocated.saturating_sub(freed) as i64));
            self.rows.put(&orphaned_key(row.content()), &self.ctx.begin());
            self.ledger.has_orphans = true;
        }
        left > 0
    }

    /// A number for content that no inode will ever have.
    fn next_content(&mut self) -> Ino {
        let key = namespace_key(self.ctx.namespace);
        let mut row: NamespaceRow = self.rows.get(&key).expect("a namespace with files has a row");
        row.contents += 1;
        self.rows.put(&key, &row);
        Ino::new(self.ctx.namespace, (1 << Ino::COUNTER_BITS) - row.contents)
    }

    /// Whether extents stand under this number that have ended.
    pub fn is_orphaned(&mut self, content: Ino) -> bool {
        self.ledger.has_orphans && self.rows.get_bytes(&orphaned_key(content)).is_some()
    }

    /// Takes out some of the namespace's.
    pub fn free_some_orphans(&mut self) {
        if self.ledger.has_orphans {
            let (first, last) = self.inode_range();
            self.free_orphans_of(first, last, PER_CHANGE);
        }
    }

    pub fn namespace_has_orphans(&mut self) -> bool {
        let (first, last) = self.inode_range();
        self.ledger.has_orphans && self.first_orphaned(first, last).is_some()
    }

    fn inode_range(&self) -> (Ino, Ino) {
        (Ino::new(self.ctx.namespace, 0), Ino::new(self.ctx.namespace, (1 << Ino::COUNTER_BITS) - 1))
    }

    /// Takes out a tick's share of one namespace's.
    pub fn free_orphans(&mut self) {
        if !self.ledger.has_orphans {
            return;
        }
        match self.first_orphaned(Ino(0), Ino(u64::MAX)) {
            Some((content, _)) => {
                self.ctx.namespace = content.namespace();
                self.free_orphans_of(
                    content,
                    Ino::new(self.ctx.namespace, (1 << Ino::COUNTER_BITS) - 1),
                    limits().cut_at_once,
                );
                self.settle();
            }
            None => self.ledger.has_orphans = false,
        }
    }

    fn free_orphans_of(&mut self, first: Ino, last: Ino, mut left: usize) {
        while left > 0
            && let Some((content, ended)) = self.first_orphaned(first, last)
        {
            // Version 1 dates them by their end. The horizon needs history in log order.
            let (now, by) = (self.ctx.now, self.ctx.by);
            if !self.ctx.has(Feature::Marks) {
                (self.ctx.now, self.ctx.by) = (ended.time, ended.by);
            }
            let freed = self.clear_some(content, 0, u64::MAX, &mut left);
            (self.ctx.now, self.ctx.by) = (now, by);
            // They have not counted since then.
            self.ledger.uses_bytes(freed as i64);
            if left > 0 {
                self.rows.delete(&orphaned_key(content));
            }
        }
    }

    fn first_orphaned(&mut self, first: Ino, last: Ino) -> Option<(Ino, Begin)> {
        let mut found = None;
        self.rows.scan(&orphaned_key(first), &after(&orphaned_key(last)), &mut |key, ended| {
            let content = key.get(1..).and_then(<[u8]>::first_chunk).map(|content| Ino(u64::from_be_bytes(*content)));
            found = content.map(|content| (content, decode(ended)));
            false
        });
        found
    }
}
