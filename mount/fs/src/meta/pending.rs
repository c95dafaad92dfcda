//! The effects of locally completed changes on names and attributes, kept until the server acknowledges them.
//!
//! Each request has a sequence number, its `order`, and the log has a mount's changes in that order. A reply reflects
//! all changes with a lower number and none with a higher number, so the latter are overlaid on it.

use proto::message::{Acl, AclKind, Attr, AttrChange, Cursor, FileKind};
use proto::{Ino, Position, Time};
use std::collections::{BTreeMap, VecDeque};

/// The inode that a name refers to; `None` for an absent name.
pub type Target = Option<(Ino, FileKind)>;

/// The effect of a change on an inode's attributes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The inode is new, so it has no earlier attributes.
    Created,
    Set {
        change: AttrChange,
        time: Time,
    },
    /// The file has a new size, of which `allocated` bytes are not holes.
    Resized {
        size: u64,
        allocated: u64,
        time: Time,
    },
    /// An extended attribute was set or removed. The fields are the arguments of [`Attr::xattrs_changed`].
    Xattrs {
        has_xattrs: bool,
        capability: Option<bool>,
        time: Time,
    },
    /// An ACL was set or removed. The fields are the arguments of [`Attr::set_acl`].
    Acl {
        which: AclKind,
        acl: Option<Acl>,
        clear_setgid: bool,
        time: Time,
    },
    /// An entry of the directory has changed. `links` is the change in its number of subdirectories.
    Entry {
        time: Time,
        links: i32,
    },
    /// A copy or fallocate has extended the file to `end`, and added `bytes` of allocated data.
    Extended {
        end: u64,
        bytes: u64,
        time: Time,
    },
    /// The inode has a new hard link in `dir`.
    Linked {
        dir: Ino,
        time: Time,
    },
    /// An unacknowledged write precedes the next effect.
    Written {
        time: Time,
    },
    /// One of the inode's names has moved to `dir`.
    Moved {
        dir: Ino,
        time: Time,
    },
    /// One of the inode's names was removed.
    Unlinked {
        time: Time,
    },
}

impl Effect {
    /// Applies the effect to attributes, as the server does.
    pub fn apply(&self, attr: &mut Attr) {
        match self {
            Effect::Created => {}
            Effect::Set { change, time } => attr.set(change, *time),
            Effect::Resized { size, allocated, time } => {
                (attr.size, attr.allocated, attr.mtime) = (*size, *allocated, *time);
            }
            Effect::Xattrs { has_xattrs, capability, time } => attr.xattrs_changed(*has_xattrs, *capability, *time),
            Effect::Acl { which, acl, clear_setgid, time } => {
                attr.set_acl(*which, acl.as_ref(), *clear_setgid, *time);
            }
            Effect::Entry { time, links } => {
                (attr.mtime, attr.ctime) = (*time, *time);
                attr.nlink = attr.nlink.saturating_add_signed(*links);
            }
            Effect::Extended { end, bytes, time } => {
                attr.size = attr.size.max(*end);
                attr.allocated += bytes;
                attr.written(*time);
            }
            Effect::Written { time } => attr.written(*time),
            Effect::Linked { dir, time } => attr.link(*dir, *time),
            Effect::Moved { dir, time } => attr.rename(*dir, *time),
            Effect::Unlinked { time } => attr.unlink(*time),
        }
    }
}

/// The inodes and names that one change affects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Touched {
    pub inodes: Vec<Ino>,
    pub names: Vec<(Ino, Cursor)>,
}

/// The effects of unacknowledged changes, by inode and by name, in request order. The limit on changes in flight bounds
/// them.
#[derive(Default)]
pub struct Pending {
    attrs: BTreeMap<Ino, VecDeque<(u64, Effect)>>,
    names: BTreeMap<(Ino, Cursor), VecDeque<(u64, Target)>>,
    /// The log position of the last acknowledged change.
    acknowledged_at: Position,
}

impl Pending {
    pub fn attr(&mut self, ino: Ino, order: u64, effect: Effect) {
        self.attrs.entry(ino).or_default().push_back((order, effect));
    }

    pub fn name(&mut self, dir: Ino, name: Cursor, order: u64, target: Target) {
        self.names.entry((dir, name)).or_default().push_back((order, target));
    }

    /// Applies the changes after the request numbered `order` to `attr`. Returns whether there are any.
    pub fn overlay(&self, attr: &mut Attr, order: u64) -> bool {
        let Some(effects) = self.attrs.get(&attr.ino) else { return false };
        let later = effects.iter().filter(|(at, _)| *at > order);
        later.map(|(_, effect)| effect.apply(attr)).count() > 0
    }

    /// Whether a change after the request numbered `order` has touched an inode.
    pub fn has_touched(&self, ino: Ino, order: u64) -> bool {
        self.attrs.get(&ino).is_some_and(|effects| effects.back().is_some_and(|(at, _)| *at > order))
    }

    /// Whether a pending change sets the inode's atime.
    pub fn sets_atime(&self, ino: Ino) -> bool {
        let sets = |effect: &Effect| matches!(effect, Effect::Set { change, .. } if change.atime.is_some());
        self.attrs.get(&ino).is_some_and(|effects| effects.iter().any(|(_, effect)| sets(effect)))
    }

    /// The name's target, if a change after the request numbered `order` has set it.
    pub fn target_set_after(&self, dir: Ino, name: &Cursor, order: u64) -> Option<Target> {
        let (last, target) = self.names.get(&(dir, name.clone()))?.back()?;
        (*last > order).then_some(*target)
    }

    /// A directory's names that were changed after the request numbered `order`, with their current targets.
    pub fn names_of(&self, dir: Ino, order: u64) -> Vec<(Cursor, Target)> {
        let first = Cursor { hash: 0, name: proto::Name::new(b"\x01").expect("one byte is a name") };
        let names = self.names.range((dir, first)..).take_while(move |((of, _), _)| *of == dir);
        let last = names.filter_map(|((_, name), targets)| Some((name, targets.back()?)));
        last.filter(|(_, (at, _))| *at > order).map(|(name, (_, target))| (name.clone(), *target)).collect()
    }

    /// Whether a reply at `at` is older than an acknowledged change, whose effect can no longer be overlaid.
    pub fn predates_acknowledged(&self, at: Position) -> bool {
        at < self.acknowledged_at
    }

    /// Removes a change's effects. `at` is its log position, or `None` if it failed or the position is unknown.
    pub fn complete_change(&mut self, touched: &Touched, order: u64, at: Option<Position>) {
        for ino in &touched.inodes {
            complete_change(&mut self.attrs, ino, order);
        }
        for name in &touched.names {
            complete_change(&mut self.names, name, order);
        }
        self.acknowledged_at = at.map_or(self.acknowledged_at, |at| self.acknowledged_at.max(at));
    }
}

fn complete_change<K: Ord, T>(all: &mut BTreeMap<K, VecDeque<(u64, T)>>, key: &K, order: u64) {
    let Some(effects) = all.get_mut(key) else { return };
    // A directory can have thousands of effects. The oldest is acknowledged first, so draining it is cheap.
    let [from, to] = [order, order + 1].map(|order| effects.partition_point(|(at, _)| *at < order));
    effects.drain(from..to);
    if effects.is_empty() {
        all.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kfs_support::fixture;
    use proto::{Epoch, Name};

    const DIR: Ino = Ino(1);
    const FILE: Ino = Ino(7);

    fn time(secs: i64) -> Time {
        Time { secs, nanos: 0 }
    }

    fn attr() -> Attr {
        fixture::file(time(1))
    }

    fn touches(names: &[&Cursor]) -> Touched {
        Touched { inodes: vec![FILE], names: names.iter().map(|name| (DIR, (*name).clone())).collect() }
    }

    #[test]
    fn only_changes_after_the_request_are_overlaid() {
        let mut pending = Pending::default();
        let mode =
            |mode| Effect::Set { change: AttrChange { mode: Some(mode), ..AttrChange::default() }, time: time(2) };
        pending.attr(FILE, 5, mode(0o600));
        pending.attr(FILE, 7, mode(0o640));
        let shown = |pending: &Pending, order| {
            let mut attr = attr();
            (pending.overlay(&mut attr, order), attr.mode)
        };
        assert_eq!(shown(&pending, 4), (true, 0o640));
        assert_eq!(shown(&pending, 6), (true, 0o640));
        assert_eq!(shown(&pending, 8), (false, 0o644), "it has them all");
        pending.complete_change(&touches(&[]), 7, None);
        assert_eq!(shown(&pending, 4), (true, 0o600));
        pending.complete_change(&touches(&[]), 5, None);
        assert_eq!(shown(&pending, 4), (false, 0o644));
    }

    #[test]
    fn the_last_change_to_a_name_wins() {
        let mut pending = Pending::default();
        let name = |name: &str| Cursor::of(&Name::new(name.as_bytes()).unwrap());
        let (a, b) = (name("a"), name("b"));
        pending.name(DIR, a.clone(), 3, Some((FILE, FileKind::File)));
        pending.name(DIR, a.clone(), 4, None);
        pending.name(DIR, b.clone(), 4, Some((FILE, FileKind::File)));
        pending.name(Ino(2), b.clone(), 4, None);
        assert_eq!(pending.target_set_after(DIR, &a, 2), Some(None));
        assert_eq!(pending.target_set_after(DIR, &a, 4), None);
        let mut names = pending.names_of(DIR, 0);
        names.sort_by_key(|(name, _)| name.name.as_bytes().to_vec());
        assert_eq!(names, [(a.clone(), None), (b.clone(), Some((FILE, FileKind::File)))]);

        let at = Position { epoch: Epoch(1), partition: 0, offset: 9, index: 0 };
        pending.complete_change(&touches(&[&a]), 3, Some(at));
        pending.complete_change(&touches(&[&a, &b]), 4, None);
        assert_eq!((pending.target_set_after(DIR, &a, 0), pending.names_of(DIR, 0).len()), (None, 0));
        assert!(pending.predates_acknowledged(Position { offset: 8, ..at }) && !pending.predates_acknowledged(at));
    }
}
