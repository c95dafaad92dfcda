//! Checks one namespace's tree: inodes, directory entries, extents, extended attributes and usage counters.

use super::{Check, Fingerprint, References, u64_at};
use crate::features::Feature;
use crate::rows::{Begin, DirentRow, ExtentRow, InodeRow, NamespaceRow, ValueRow, namespace_key, table, try_decode};
use crate::tree::xattr_cursor_key;
use proto::chunk::CHUNK_BYTES;
use proto::message::{Attr, Cursor, FileKind, Rights};
use proto::{Ino, Name, NamespaceId, Position};
use std::collections::{BTreeMap, BTreeSet};

/// The totals over all rows that belong to one inode.
#[derive(Default)]
struct InodeTally {
    /// The relevant fields of the inode's own row.
    row: Option<InodeSummary>,
    names: u32,
    /// A directory that has an entry for the inode.
    named_in: Option<Ino>,
    /// Whether the inode has entries in several directories.
    is_scattered: bool,
    entries: u64,
    subdirs: u32,
    covered: u64,
    xattr_bytes: u64,
    xattrs: bool,
    capability: bool,
    link: bool,
}

struct InodeSummary {
    kind: FileKind,
    nlink: u32,
    size: u64,
    allocated: u64,
    parent: Option<Ino>,
    has_xattrs: bool,
    capability: bool,
    entries: u64,
    xattr_bytes: u64,
}

impl Check<'_> {
    /// Checks one namespace. Returns the number of references to each chunk.
    pub(super) fn namespace(&mut self, namespace: NamespaceId) -> References {
        let mut inodes: BTreeMap<Ino, InodeTally> = BTreeMap::new();
        let mut references = References::new();
        let owners = self.inodes(namespace, &mut inodes);
        self.names(namespace, &mut inodes);
        self.extents(namespace, &owners, &mut inodes, &mut references);
        self.values(namespace, &mut inodes);
        let mut uncharged_from = (!Feature::XattrQuota.is_in(self.live.version)).then_some(Ino(0));
        self.rows::<Ino>(&xattr_cursor_key(), |_, _, cursor| uncharged_from = Some(cursor));
        let mut used = 0;
        for (ino, tally) in &inodes {
            used += tally.covered;
            if uncharged_from.is_none_or(|from| *ino < from) {
                used += tally.xattr_bytes;
            }
            self.inode(*ino, tally);
        }
        self.reachable(&inodes);
        let (count, last) = (inodes.len() as u64, inodes.last_key_value().map_or(Ino(0), |(ino, _)| *ino));
        drop((inodes, owners));
        let history_bytes = self.history(namespace, &mut references);
        self.report.used_bytes += used;
        self.report.history_bytes += history_bytes;
        self.counts(namespace, count, last, used, history_bytes);
        references
    }

    /// Checks the inode rows. Returns a map from content id to inode, for the files where the two differ.
    fn inodes(&mut self, namespace: NamespaceId, inodes: &mut BTreeMap<Ino, InodeTally>) -> BTreeMap<Ino, Ino> {
        let mut owners = BTreeMap::new();
        let (applied, now) = (self.machine.last_applied(), self.live.now);
        let is_applied = |at: Position| applied.is_some_and(|applied| at <= Position { index: u32::MAX, ..applied });
        let mut count = 0;
        self.rows::<InodeRow>(&prefix(table::INODE, namespace), |violations, key, row| {
            let attr = row.attr;
            count += 1;
            if let Some(content) = row.content {
                let other = owners.insert(content, attr.ino);
                violations.check(other.is_none(), || format!("inode {} has the content of {other:?}", attr.ino.0));
            }
            violations.check(u64_at(&key[1..]) == attr.ino.0, || {
                format!("inode {} is stored under the wrong key", attr.ino.0)
            });
            let begun = row.begin.time <= now && is_applied(row.begin.at) && is_applied(attr.version);
            violations.check(begun, || {
                format!("inode {} has a version that starts in the future: {:?}", attr.ino.0, row.begin)
            });
            violations.check(has_consistent_acls(&attr), || {
                format!("inode {} has an ACL that contradicts its mode", attr.ino.0)
            });
            let inode = InodeSummary {
                kind: attr.kind,
                nlink: attr.nlink,
                size: attr.size,
                allocated: attr.allocated,
                parent: attr.parent,
                has_xattrs: attr.has_xattrs,
                capability: attr.rights.is_some_and(|rights| rights.capability),
                entries: row.entries,
                xattr_bytes: row.xattr_bytes,
            };
            inodes.entry(Ino(u64_at(&key[1..]))).or_default().row = Some(inode);
        });
        self.report.inodes += count;
        owners
    }

    fn names(&mut self, namespace: NamespaceId, inodes: &mut BTreeMap<Ino, InodeTally>) {
        let mut count = 0;
        self.rows::<DirentRow>(&prefix(table::DIRENT, namespace), |violations, key, row| {
            count += 1;
            let dir = Ino(u64_at(&key[1..]));
            let cursor = key.get(17..).and_then(|name| Name::new(name).ok()).map(|name| Cursor::of(&name));
            let hash = u64_at(&key[9..]);
            violations.check(cursor.is_some_and(|cursor| cursor.hash == hash), || {
                format!("directory {} has an entry under a wrong key", dir.0)
            });
            let child = inodes.entry(row.ino).or_default();
            child.names += 1;
            child.is_scattered |= child.named_in.is_some_and(|other| other != dir);
            child.named_in = Some(dir);
            let is_dir = child.row.as_ref().is_some_and(|inode| inode.kind == FileKind::Dir);
            let parent = inodes.entry(dir).or_default();
            parent.entries += 1;
            parent.subdirs += u32::from(is_dir);
        });
        self.report.names += count;
    }

    fn extents(
        &mut self,
        namespace: NamespaceId,
        owners: &BTreeMap<Ino, Ino>,
        inodes: &mut BTreeMap<Ino, InodeTally>,
        references: &mut References,
    ) {
        let mut orphaned = BTreeSet::new();
        self.rows::<Begin>(&prefix(table::ORPHANED, namespace), |violations, key, _| {
            let content = Ino(u64_at(&key[1..]));
            violations.check(!owners.contains_key(&content), || {
                format!("content {} was deleted but is still in use", content.0)
            });
            orphaned.insert(content);
        });
        let violations = &mut self.report.violations;
        violations.check(orphaned.is_empty() || self.live.has_orphans, || {
            format!("namespace {} has orphaned extents that are not scheduled for removal", namespace.0)
        });

        let (mut count, mut last) = (0, (Ino(0), 0));
        self.rows::<ExtentRow>(&prefix(table::EXTENT, namespace), |violations, key, row| {
            count += 1;
            let content = Ino(u64_at(&key[1..]));
            let ino = owners.get(&content).copied().unwrap_or(content);
            let is_orphan = orphaned.contains(&content);
            let size = match is_orphan {
                true => u64::MAX,
                false => inodes.entry(ino).or_default().row.as_ref().map_or(0, |inode| inode.size),
            };
            let sound = u64_at(&key[9..]) == row.end()
                && row.len > 0
                && row.end() <= size
                && u64::from(row.chunk_from) + u64::from(row.len) <= CHUNK_BYTES as u64;
            violations.check(sound, || {
                format!("inode {} of {size} bytes has the extent {}..{}", ino.0, row.offset, row.end())
            });
            violations.check(last.0 != content || last.1 <= row.offset, || {
                format!("inode {} has extents that overlap at {}", ino.0, row.offset)
            });
            last = (content, row.end());
            if !is_orphan {
                inodes.entry(ino).or_default().covered += u64::from(row.len);
            }
            *references.entry(Fingerprint::of_chunk(&row.chunk)).or_default() += 1;
        });
        self.report.extents += count;
    }

    fn values(&mut self, namespace: NamespaceId, inodes: &mut BTreeMap<Ino, InodeTally>) {
        self.rows::<ValueRow>(&prefix(table::XATTR, namespace), |_, key, row| {
            let tally = inodes.entry(Ino(u64_at(&key[1..]))).or_default();
            tally.xattrs = true;
            tally.capability |= key[9..] == *Rights::CAPABILITY;
            tally.xattr_bytes += (key.len() - 9 + row.value.sealed.len()) as u64;
        });
        self.rows::<ValueRow>(&prefix(table::LINK, namespace), |_, key, _| {
            inodes.entry(Ino(u64_at(&key[1..]))).or_default().link = true;
        });
    }

    fn inode(&mut self, ino: Ino, tally: &InodeTally) {
        let violations = &mut self.report.violations;
        let Some(inode) = &tally.row else {
            return violations.add(|| format!("inode {} is referred to and has no row", ino.0));
        };
        let is_dir = inode.kind == FileKind::Dir;
        let is_root = ino == Ino::root(ino.namespace());
        let nlink = if is_dir { 2 + tally.subdirs } else { tally.names };
        violations
            .check(inode.nlink == nlink, || format!("inode {} has {} links and says {}", ino.0, nlink, inode.nlink));
        violations.check(inode.entries == tally.entries && (is_dir || tally.entries == 0), || {
            format!("inode {} has {} entries and says {}", ino.0, tally.entries, inode.entries)
        });
        violations
            .check(inode.allocated == tally.covered && (inode.kind == FileKind::File || tally.covered == 0), || {
                format!("inode {} has {} bytes of extents and says {}", ino.0, tally.covered, inode.allocated)
            });
        violations.check(inode.xattr_bytes == tally.xattr_bytes && inode.has_xattrs == tally.xattrs, || {
            format!("inode {} has {} bytes of attributes and says {}", ino.0, tally.xattr_bytes, inode.xattr_bytes)
        });
        violations.check(inode.capability == tally.capability, || {
            format!("inode {} has capabilities: {}, and says {}", ino.0, tally.capability, inode.capability)
        });
        violations.check(tally.link == (inode.kind == FileKind::Symlink), || {
            format!("inode {} is a {:?}; it has a target: {}", ino.0, inode.kind, tally.link)
        });
        let parent = if is_root {
            inode.parent == Some(ino) && tally.names == 0
        } else if is_dir {
            tally.names == 1 && inode.parent == tally.named_in
        } else {
            inode.parent.is_none() || (!tally.is_scattered && inode.parent == tally.named_in)
        };
        violations.check(parent, || {
            format!(
                "inode {} has {} names, one in {:?}, and its parent is {:?}",
                ino.0, tally.names, tally.named_in, inode.parent
            )
        });
        let holders = self.live.unlinked.get(&ino);
        let unlinked = tally.names == 0 && !is_root;
        violations.check(unlinked == holders.is_some(), || {
            format!("inode {} has {} names, and is kept for {holders:?}", ino.0, tally.names)
        });
    }

    /// Checks that every directory is reachable from the root.
    fn reachable(&mut self, inodes: &BTreeMap<Ino, InodeTally>) {
        let parent = |ino: Ino| inodes.get(&ino)?.row.as_ref()?.parent;
        let mut below: std::collections::BTreeSet<Ino> = std::collections::BTreeSet::new();
        for (ino, tally) in inodes {
            if tally.row.as_ref().is_none_or(|inode| inode.kind != FileKind::Dir) {
                continue;
            }
            let (mut at, mut path) = (*ino, Vec::new());
            let reached = loop {
                if at == Ino::root(at.namespace()) || below.contains(&at) {
                    break true;
                }
                path.push(at);
                match parent(at) {
                    Some(next) if path.len() <= inodes.len() => at = next,
                    _ => break false,
                }
            };
            self.report.violations.check(reached, || format!("directory {} is not below the root", ino.0));
            if reached {
                below.extend(path);
            }
        }
    }

    fn counts(&mut self, namespace: NamespaceId, count: u64, last: Ino, used: u64, history_bytes: u64) {
        let number = namespace.0;
        let row = self.kv.get(&namespace_key(namespace)).map(|bytes| try_decode::<NamespaceRow>(&bytes));
        let violations = &mut self.report.violations;
        let row = match row {
            Some(Ok(row)) => row,
            Some(Err(reason)) => {
                return violations.add(|| format!("the row of namespace {number} cannot be read: {reason}"));
            }
            // Partition 0 keeps the history of users whose namespaces live elsewhere.
            None if count == 0 && history_bytes == 0 => return,
            None => return violations.add(|| format!("namespace {number} has inodes or history and no row")),
        };
        violations.check(row.inodes_used == count, || {
            format!("namespace {number} has {count} inodes and says {}", row.inodes_used)
        });
        violations.check(row.bytes_used == used, || {
            format!("namespace {number} has {used} bytes and says {}", row.bytes_used)
        });
        violations.check(row.history_bytes == history_bytes, || {
            format!("namespace {number} has {history_bytes} bytes of history and says {}", row.history_bytes)
        });
        let next = Ino::new(namespace, row.next.min((1 << Ino::COUNTER_BITS) - 1));
        violations.check(last < next, || format!("namespace {number} would reuse inode {}", last.0));
    }
}

/// Whether the inode's ACLs are valid, are allowed for its kind and match its mode.
fn has_consistent_acls(attr: &Attr) -> bool {
    let Some(rights) = &attr.rights else { return true };
    let access = rights.access.as_ref().is_none_or(|acl| {
        acl.is_valid() && !acl.is_mode() && acl.shown(attr.mode) == attr.mode && attr.kind != FileKind::Symlink
    });
    let default = rights.default.as_ref().is_none_or(|acl| acl.is_valid() && attr.kind == FileKind::Dir);
    access && default && **rights != Rights::default()
}

/// The key prefix of a namespace in a table that is keyed by inode: the bytes of the inode number above its counter.
fn prefix(table: u8, namespace: NamespaceId) -> Vec<u8> {
    const _: () = assert!(Ino::COUNTER_BITS.is_multiple_of(8));
    let ino = Ino::new(namespace, 0).0.to_be_bytes();
    [&[table][..], &ino[..8 - Ino::COUNTER_BITS as usize / 8]].concat()
}
