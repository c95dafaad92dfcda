//! Bypasses the cache for data that this mount's changes in flight may affect.
//!
//! A mount's requests run concurrently, and their replies are processed in any order. Without the bypass, a program
//! could see the result of a later change, and then a cached directory from before an earlier change.

use super::Meta;
use super::cache::Cache;
use kfs_client::{Leases, Reply};
use proto::Ino;
use proto::message::{Delete, Lease, Op, Outcome, Upload, covering_lease};
use std::sync::Arc;

/// Bypasses the cache for one change's scope until dropped.
pub struct ChangeGuard {
    meta: Arc<Meta>,
    scope: ChangeScope,
    extent_change: Option<Ino>,
}

/// The leases on the names, attributes and content that a change may affect.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ChangeScope {
    pub affected: Vec<Lease>,
    /// The change affects an unknown inode, whose old attributes may arrive while the change is in flight. So all
    /// cached names and attributes are bypassed.
    pub any_inode: bool,
}

impl ChangeGuard {
    pub(super) fn begin(meta: &Arc<Meta>, op: &Op) -> ChangeGuard {
        let scope = scope_of(&meta.cache, meta.context.leases(), op);
        meta.cache.begin_change(&scope);
        let extent_change = changed_extents_of(op);
        // A read may see the result before the reply arrives, and the kernel would serve the old size meanwhile.
        if let Some(ino) = extent_change {
            meta.kernel.attributes_changed(ino);
        }
        ChangeGuard { meta: meta.clone(), scope, extent_change }
    }

    /// Invalidates the change's scope in the kernel after the caller gave up. The kernel protects those entries only
    /// while the call lasts.
    pub(super) fn abandon(&self) {
        let shown = self.meta.context.client().shown();
        let forget = if self.scope.any_inode { shown.recall_all() } else { shown.recall(&self.scope.affected) };
        self.meta.kernel.invalidate(forget, Box::new(|| ()));
    }

    /// Handles a change that may have taken effect although its caller got an error. The kernel drops the affected
    /// pages only after a successful call, so they are invalidated here.
    pub(super) fn on_late_reply(&self, reply: Option<&Reply>) {
        // A link into another directory does not invalidate the lease under which the inode is cached.
        if let Some(Reply { at, order, outcome: Outcome::Entry(attr), .. }) = reply {
            self.meta.cache.update_from(self.meta.context.leases(), *at, *order, &[], &[], |update| update.attr(attr));
            if attr.nlink == 0 {
                // Releases an `O_TMPFILE` file that its caller will never open.
                self.meta.context.client().handles().set_open(attr.ino);
                self.meta.context.client().handles().set_closed(attr.ino);
            }
        }
        if let Some(ino) = self.extent_change {
            self.meta.kernel.inval_pages(ino);
        }
    }
}

impl Drop for ChangeGuard {
    fn drop(&mut self) {
        self.meta.cache.end_change(&self.scope);
    }
}

/// The file whose extents `op` changes without carrying data: by truncate, fallocate or copy.
fn changed_extents_of(op: &Op) -> Option<Ino> {
    match op {
        Op::Upload(Upload::Fallocate { ino, .. } | Upload::Clone { to: ino, .. }) => Some(*ino),
        Op::Upload(Upload::Setattr { ino, change }) if change.size.is_some() => Some(*ino),
        _ => None,
    }
}

fn scope_of(cache: &Cache, leases: &Leases, op: &Op) -> ChangeScope {
    // A new name affects no existing inode: either the name is free or the change fails.
    let (mut made, mut names, mut inodes) = (Vec::new(), Vec::new(), Vec::new());
    match op {
        Op::Upload(upload) => match upload {
            Upload::Create { dir, name, .. } => made.push((*dir, name)),
            Upload::Link { ino, dir, name } => {
                made.push((*dir, name));
                inodes.push(*ino);
            }
            Upload::Rename { from_dir, from, to_dir, to, .. } => names.extend([(*from_dir, from), (*to_dir, to)]),
            Upload::Setattr { ino, .. }
            | Upload::SetXattr { ino, .. }
            | Upload::RemoveXattr { ino, .. }
            | Upload::SetAcl { ino, .. }
            | Upload::Fallocate { ino, .. }
            | Upload::Clone { to: ino, .. } => inodes.push(*ino),
            // No bypass is needed: buffered writes are overlaid on size and times, and atime may lag.
            Upload::Write { .. } | Upload::Accessed { .. } | Upload::Merge { .. } => {}
        },
        Op::Delete(Delete::Unlink { dir, name } | Delete::Rmdir { dir, name }) => names.push((*dir, name)),
        Op::View(_) | Op::Lock(_) | Op::Session(_) => {}
    }
    let mut affected: Vec<Lease> = made.iter().chain(&names).map(|(dir, _)| Lease::Dir(*dir)).collect();
    let mut any_inode = false;
    for (dir, name) in names {
        match cache.leased_inode(leases, dir, name) {
            Some(ino) => inodes.push(ino),
            None => any_inode = true,
        }
    }
    let of_inode = |ino: Ino| [Some(Lease::Inode(ino)), cache.last_attr(ino).as_ref().map(covering_lease)];
    affected.extend(inodes.into_iter().flat_map(of_inode).flatten());
    affected.extend(changed_extents_of(op).map(Lease::Content));
    affected.sort_unstable();
    affected.dedup();
    ChangeScope { affected, any_inode }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::message::{FileKind, RenameHow};
    use proto::{Epoch, Name, Position};

    const DIR: Ino = Ino(1);
    const FILE: Ino = Ino(7);

    fn name(name: &str) -> Name {
        Name::new(name.as_bytes()).expect("a name")
    }

    /// A cache that knows one name of the directory.
    fn cache(leases: &Leases) -> Cache {
        let cache = Cache::new(Default::default(), false);
        let at = Position { epoch: Epoch(1), partition: 0, offset: 1, index: 0 };
        let now_ms = proto::clock::monotonic_ms();
        leases.extend(now_ms, now_ms, at);
        let granted = leases.granted(at, &[Lease::Dir(DIR)]);
        cache.update_from(leases, at, 0, &granted, &[], |update| {
            update.name(DIR, &name("known"), Some((FILE, FileKind::File)))
        });
        cache
    }

    /// The reply to an earlier request may bring the inode's old attributes, when other clients have already seen the
    /// change.
    #[test]
    fn the_cache_is_bypassed_while_a_change_to_an_unknown_inode_is_in_flight() {
        let leases = Leases::default();
        let cache = cache(&leases);
        let unlink = |of: &str| scope_of(&cache, &leases, &Op::Delete(Delete::Unlink { dir: DIR, name: name(of) }));
        let known = unlink("known");
        assert_eq!((known.affected.contains(&Lease::Inode(FILE)), known.any_inode), (true, false));
        let rename = Upload::Rename {
            from_dir: DIR,
            from: name("known"),
            to_dir: DIR,
            to: name("other"),
            how: RenameHow::Replace,
        };
        assert!(scope_of(&cache, &leases, &Op::Upload(rename)).any_inode);
        let unknown = unlink("other");
        assert!(unknown.any_inode);

        let elsewhere = Ino(9);
        let at = Position { epoch: Epoch(1), partition: 0, offset: 2, index: 0 };
        let granted = leases.granted(at, &[Lease::Dir(elsewhere)]);
        cache.update_from(&leases, at, 0, &granted, &[], |update| update.name(elsewhere, &name("a"), None));
        let looks = || cache.lookup(&leases, elsewhere, &name("a")).is_some();
        assert!(looks());
        cache.begin_change(&unknown);
        assert!(!looks());
        cache.end_change(&unknown);
        assert!(looks());
    }

    #[test]
    fn only_changes_in_its_own_directory_make_a_name_unknown() {
        let leases = Leases::default();
        let cache = cache(&leases);
        let unlink = |dir| scope_of(&cache, &leases, &Op::Delete(Delete::Unlink { dir, name: name("known") }));
        let elsewhere = unlink(Ino(9));
        cache.begin_change(&elsewhere);
        let first = unlink(DIR);
        assert!(elsewhere.any_inode && !first.any_inode);
        cache.begin_change(&first);
        assert!(unlink(DIR).any_inode);
    }
}
