//! Own changes that are on their way: while one is not answered, the cache does not
//! answer for what it concerns. Requests of one mount run side by side, and their
//! answers come in any order; without this a program could be shown the result of a
//! later change and then, from the cache, a directory as it was before an earlier one.

use super::Meta;
use super::cache::{Cache, covering_lease};
use kfs_client::{Promises, Reply};
use proto::Ino;
use proto::message::{Delete, Op, Outcome, Promise, Upload};
use std::sync::Arc;

/// Ends when it is dropped.
pub struct ChangeGuard {
    meta: Arc<Meta>,
    scope: ChangeScope,
    extent_change: Option<Ino>,
}

/// What covers the names, attributes and content that a change may touch.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ChangeScope {
    pub affected: Vec<Promise>,
    /// It touches an inode that is not known here: its attributes may come, from before the
    /// change, while that is on its way. So nothing is answered for.
    pub any_inode: bool,
}

impl ChangeGuard {
    pub(super) fn begin(meta: &Arc<Meta>, op: &Op) -> ChangeGuard {
        let scope = scope_of(&meta.cache, meta.context.leases(), op);
        meta.cache.begin_change(&scope);
        let extent_change = changed_extents_of(op);
        // A read may bring the result before the answer does, and the kernel lets others look at the size meanwhile.
        if let Some(ino) = extent_change {
            meta.kernel.attributes_changed(ino);
        }
        ChangeGuard { meta: meta.clone(), scope, extent_change }
    }

    /// Whoever asked for it has given up: the kernel, which has seen to what it concerns until now, must ask.
    pub(super) fn abandon(&self) {
        let shown = self.meta.context.client().shown();
        let forget = if self.scope.any_inode { shown.recall_all() } else { shown.recall(&self.scope.affected) };
        self.meta.kernel.invalidate(forget, Box::new(|| ()));
    }

    /// It has come about, or may have, and who asked for it was told otherwise: the kernel, which drops its pages of what
    /// was done, has kept them.
    pub(super) fn on_late_reply(&self, reply: Option<&Reply>) {
        // A link into another directory leaves the promise standing under which the inode was known.
        if let Some(Reply { at, order, outcome: Outcome::Entry(attr), .. }) = reply {
            self.meta.cache.update_from(self.meta.context.leases(), *at, *order, &[], &[], |update| update.attr(attr));
            if attr.nlink == 0 {
                // Releases an `O_TMPFILE` file that its caller will never open.
                self.meta.context.client().set_open(attr.ino);
                self.meta.context.client().set_closed(attr.ino);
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

/// The file whose content a change is about, if it brings none.
fn changed_extents_of(op: &Op) -> Option<Ino> {
    match op {
        Op::Upload(Upload::Fallocate { ino, .. } | Upload::Clone { to: ino, .. }) => Some(*ino),
        Op::Upload(Upload::Setattr { ino, change }) if change.size.is_some() => Some(*ino),
        _ => None,
    }
}

fn scope_of(cache: &Cache, leases: &Promises, op: &Op) -> ChangeScope {
    // What is made finds nothing under its name, or changes nothing.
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
            // Size and times of a file that is being written follow what is written; atime follows in its time.
            Upload::Write { .. } | Upload::Accessed { .. } | Upload::Merge { .. } => {}
        },
        Op::Delete(Delete::Unlink { dir, name } | Delete::Rmdir { dir, name }) => names.push((*dir, name)),
        Op::View(_) | Op::Lock(_) | Op::Session(_) => {}
    }
    let mut affected: Vec<Promise> = made.iter().chain(&names).map(|(dir, _)| Promise::Dir(*dir)).collect();
    let mut any_inode = false;
    for (dir, name) in names {
        match cache.leased_inode(leases, dir, name) {
            Some(ino) => inodes.push(ino),
            None => any_inode = true,
        }
    }
    let of_inode = |ino: Ino| [Some(Promise::Inode(ino)), cache.last_attr(ino).as_ref().map(covering_lease)];
    affected.extend(inodes.into_iter().flat_map(of_inode).flatten());
    affected.extend(changed_extents_of(op).map(Promise::Content));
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
    fn cache(leases: &Promises) -> Cache {
        let cache = Cache::new(Default::default());
        let at = Position { epoch: Epoch(1), partition: 0, offset: 1, index: 0 };
        let now_ms = proto::clock::monotonic_ms();
        leases.extend(now_ms, now_ms, at);
        let granted = leases.granted(at, &[Promise::Dir(DIR)]);
        cache.update_from(leases, at, 0, &granted, &[], |update| {
            update.name(DIR, &name("known"), Some((FILE, FileKind::File)))
        });
        cache
    }

    /// The answer to a question from before the change may bring the attributes of what it
    /// touches while it is on its way: others may have been shown more by then.
    #[test]
    fn the_cache_is_bypassed_while_a_change_to_an_unknown_inode_is_in_flight() {
        let leases = Promises::default();
        let cache = cache(&leases);
        let unlink = |of: &str| scope_of(&cache, &leases, &Op::Delete(Delete::Unlink { dir: DIR, name: name(of) }));
        let known = unlink("known");
        assert_eq!((known.affected.contains(&Promise::Inode(FILE)), known.any_inode), (true, false));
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
        let granted = leases.granted(at, &[Promise::Dir(elsewhere)]);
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
        let leases = Promises::default();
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
