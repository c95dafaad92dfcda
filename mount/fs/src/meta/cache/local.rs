//! Reads and updates the metadata cache for a change that completes locally.

use super::{CachedAttr, CachedMap, Content, Found, Inner, ListedRange, Xattrs};
use crate::context::ExtentMap;
use crate::meta::pending::{Effect, Target};
use kfs_client::Leases;
use proto::message::{Attr, Cursor, FileKind, Lease, covering_lease};
use proto::{Ino, Name, Position};

/// Exclusive access to the cache while one change is validated and applied.
pub struct LocalChange<'a> {
    pub(super) leases: &'a Leases,
    pub(super) inner: &'a mut Inner,
    /// The delegations that the change relies on.
    pub delegations: Vec<Lease>,
}

impl LocalChange<'_> {
    fn require_delegation(&mut self, lease: Lease) -> bool {
        let is_delegated = self.leases.is_delegated(&lease);
        if is_delegated && !self.delegations.contains(&lease) {
            self.delegations.push(lease);
        }
        is_delegated
    }

    /// A directory's attributes, if it is delegated to this mount.
    pub fn dir(&mut self, dir: Ino) -> Option<Attr> {
        self.inode(dir).filter(|attr| attr.kind == FileKind::Dir)
    }

    /// An inode's attributes, if a delegation covers them. Changes to unlinked inodes are left to the server.
    pub fn inode(&mut self, ino: Ino) -> Option<Attr> {
        let attr = self.inner.attr(self.leases, ino).filter(|attr| attr.nlink > 0)?;
        self.require_delegation(covering_lease(&attr)).then_some(attr)
    }

    /// A file's attributes, if delegations cover both them and its content.
    pub fn file(&mut self, ino: Ino) -> Option<Attr> {
        let attr = self.inode(ino).filter(|attr| attr.kind == FileKind::File)?;
        self.require_delegation(Lease::Content(ino)).then_some(attr)
    }

    /// A file's cached extents, which reflect only acknowledged changes.
    pub fn content(&mut self, ino: Ino, from: u64, to: u64) -> Option<Content> {
        self.inner.content(self.leases, ino, from, to)
    }

    /// The version of a file's content, if the content is delegated to this mount.
    pub fn version(&mut self, ino: Ino) -> Option<Position> {
        let content = self.inner.content(self.leases, ino, 0, 0)?;
        self.require_delegation(Lease::Content(ino)).then_some(content.version)
    }

    pub fn lookup(&mut self, dir: Ino, name: &Name) -> Option<Found> {
        self.inner.lookup(self.leases, dir, name)
    }

    /// All extended attributes of an inode.
    pub fn xattrs(&mut self, attr: &Attr) -> Option<Xattrs> {
        self.inner.xattrs(self.leases, attr)
    }

    /// Replaces all cached extended attributes of an inode.
    pub fn put_xattrs(&mut self, attr: &Attr, xattrs: Xattrs) {
        let lease = covering_lease(attr);
        if let Some(span) = self.inner.lease_spans.span(self.leases, &lease) {
            self.inner.put_xattrs(attr.ino, (lease, span), xattrs);
        }
    }

    /// Whether a directory has no entry, if that is known.
    pub fn is_empty(&mut self, dir: Ino) -> Option<bool> {
        let known = self.inner.dir(self.leases, dir)?;
        match known.names.values().any(Option::is_some) {
            true => Some(false),
            false => (known.listed == ListedRange::All).then_some(true),
        }
    }

    /// Caches an inode that the request numbered `order` creates.
    pub fn created(&mut self, order: u64, attr: &Attr) {
        for (lease, grant) in self.leases.made(Lease::inside(attr.ino, attr.kind).as_slice()) {
            let Some(span) = self.inner.lease_spans.granted(self.leases, lease, grant) else { continue };
            match lease {
                Lease::Dir(dir) => {
                    self.inner.begin_dir(dir, span, Vec::new());
                    if let Some(known) = self.inner.dirs.get(&dir) {
                        known.listed = ListedRange::All;
                    }
                }
                Lease::Content(ino) => {
                    let map = ExtentMap::empty_file();
                    let bytes = map.bytes();
                    self.inner.maps.insert(ino, CachedMap { span, size: 0, version: attr.version, map }, bytes);
                }
                Lease::Inode(_) => {}
            }
        }
        if attr.kind == FileKind::Dir {
            self.inner.update_last_names(|names| names.created(attr.ino));
        }
        self.inner.pending.attr(attr.ino, order, Effect::Created);
        self.put(attr.clone());
    }

    /// Applies the effect of the request numbered `order` to an inode, and records it as pending.
    pub fn changed(&mut self, order: u64, ino: Ino, effect: Effect) {
        if let Some(known) = self.inner.attrs.get(&ino) {
            let mut attr = known.attr.clone();
            effect.apply(&mut attr);
            self.put(attr);
        }
        self.inner.pending.attr(ino, order, effect);
    }

    /// Sets a name's target for the request numbered `order`, and records it as pending.
    pub fn set_name(&mut self, order: u64, dir: Ino, name: &Name, target: Target) {
        let cursor = Cursor::of(name);
        self.inner.pending.name(dir, cursor.clone(), order, target);
        self.inner.update_last_names(|names| names.set(dir, cursor.clone(), target));
        if let Some(known) = self.inner.dirs.get(&dir) {
            known.put(cursor, target);
            self.inner.enforce_dir_limit(dir);
        }
    }

    /// [`Self::changed`] for attributes that may be outdated, and so must not gain a lease.
    pub fn changed_undelegated(&mut self, order: u64, ino: Ino, effect: Effect) {
        if let Some(known) = self.inner.attrs.get(&ino) {
            effect.apply(&mut known.attr);
        }
        self.inner.pending.attr(ino, order, effect);
    }

    /// Caches attributes that no reply has confirmed yet.
    pub fn put(&mut self, attr: Attr) {
        let at = self.inner.attrs.get(&attr.ino).map_or(Position::default(), |known| known.at);
        let lease = covering_lease(&attr);
        let span = self.inner.lease_spans.span(self.leases, &lease).map(|span| (lease, span));
        self.inner.put_attr(CachedAttr { attr, at, span });
    }
}
