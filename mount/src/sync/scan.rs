//! Compares the base with both sides, from the root down to the paths of a scope.
//!
//! Files that match their base are dropped at once, so memory follows the changes and not the folder.

pub mod relocated;
mod remote;

use super::choices::Direction;
use super::conflict::is_conflict_copy;
use super::disk::{Disk, hash_blocks, is_mountpoint, is_open_for_writing};
use super::folder::Pairing;
use super::modes;
use super::namespaces::{Entrance, Namespaces};
use super::node::{Item, Items, Node, Side, Skip, Stamp};
use super::path::{IGNORE_FILE, RelPath, Scope};
use super::rules::sources::{self, Links, Sources};
use super::rules::withheld::{self, Withheld};
use super::rules::{Rules, is_internal};
use super::state::Snapshot;
use super::watcher::LocalWatcher;
use crate::remote::{LISTINGS_IN_FLIGHT, RemoteError};
use crate::transfer::attributes::local_mode;
use anyhow::{Result, anyhow};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use proto::Ino;
use proto::message::{Attr, FileKind};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;

/// Why sockets, pipes and devices are skipped.
pub const SPECIAL_FILE: &str = "it is not a file, directory or symlink";
/// The hashes of such a file take 32 MiB.
const MAX_FILE_BYTES: u64 = 1 << 40;

pub struct Scanner<'a> {
    pub disk: &'a Disk,
    pub pairing: &'a Pairing,
    pub sources: &'a Sources,
    pub withheld: &'a Withheld,
    pub base: Snapshot,
    pub watcher: Option<&'a mut LocalWatcher>,
    /// Gains the directories that turn out to need a full listing.
    pub scope: &'a mut Scope,
    pub found: Scan,
}

#[derive(Default)]
pub struct Scan {
    pub items: Items,
    pub errors: Vec<(RelPath, anyhow::Error)>,
    /// Excluded paths that the user has not ignored, with the reason.
    pub skipped: BTreeMap<RelPath, &'static str>,
    pub conflicts: Vec<RelPath>,
    pub links: Links,
}

struct Dir {
    path: RelPath,
    /// The device of the local directory, if there is one.
    local: Option<u64>,
    remote: Option<Ino>,
    /// The entries to look at; `None` for all.
    only: Option<BTreeSet<RelPath>>,
    rules: Rules,
    /// Its rules are unknown. Only their files are synced, so that any machine can fix them.
    is_paused: bool,
    is_read_only: bool,
}

#[derive(Default)]
struct Entry {
    item: Item,
    error: Option<io::Error>,
    unsupported: Option<&'static str>,
    /// With an ACL, it has more bits than the node's mode.
    remote_mode: u32,
    /// The target of a remote link to a share.
    share: Option<Bytes>,
    is_read_only: bool,
}

type Entries = BTreeMap<RelPath, Entry>;

impl Entry {
    fn set_remote(&mut self, attr: &Attr) {
        (self.item.now.remote, self.remote_mode) = (Some(Node::remote(attr)), attr.mode);
    }
}

impl Scanner<'_> {
    pub async fn run(mut self, namespaces: &mut Namespaces, remote: Option<Ino>) -> Result<Scan> {
        let mut wanted: BTreeMap<RelPath, BTreeSet<RelPath>> = BTreeMap::new();
        for path in self.scope.paths().flat_map(RelPath::ancestry) {
            wanted.entry(path.parent()).or_default().insert(path);
        }
        let local = fs::metadata(&self.disk.root).ok().map(|meta| meta.dev());
        let (rules, is_read_only) = (Rules::new(self.pairing.syntax), namespaces.top.is_read_only);
        let mut level =
            vec![Dir { path: RelPath::default(), local, remote, only: None, rules, is_paused: false, is_read_only }];
        while !level.is_empty() {
            level.retain_mut(|dir| {
                dir.only = (!self.scope.covers_tree(&dir.path)).then(|| wanted.remove(&dir.path).unwrap_or_default());
                dir.only.as_ref().is_none_or(|only| !only.is_empty())
            });
            level = self.visit(level, namespaces).await?;
        }
        Ok(self.found)
    }

    /// Returns the subdirectories.
    async fn visit(&mut self, level: Vec<Dir>, namespaces: &mut Namespaces) -> Result<Vec<Dir>> {
        let (mut below, mut links, open) = (Vec::new(), Vec::new(), &*namespaces);
        let listings = stream::iter(level).map(async |dir| (remote::list(open, &dir).await, dir));
        let mut listings = listings.buffer_unordered(LISTINGS_IN_FLIGHT);
        while let Some((listed, mut dir)) = listings.next().await {
            if let Err(error @ RemoteError::NotFound { .. }) = listed {
                self.fail_dir(dir.path, error.into());
                continue;
            }
            let mut entries = self.complete(&mut dir, listed?)?;
            let shares = Vec::from_iter(entries.extract_if(.., |_, entry| entry.share.is_some()));
            below.extend(entries.into_iter().filter_map(|(path, entry)| self.add(&dir, path, entry)));
            links.extend((!shares.is_empty()).then_some((dir, shares)));
        }
        drop(listings);
        for (dir, shares) in links {
            for (path, mut entry) in shares {
                entry.item.skip = self.left_out(&dir, &path, &entry.item, true);
                self.enter_share(&path, &mut entry, namespaces).await?;
                below.extend(self.add(&dir, path, entry));
            }
        }
        Ok(below)
    }

    /// Replaces a link with the root of its share.
    async fn enter_share(&mut self, path: &RelPath, entry: &mut Entry, namespaces: &mut Namespaces) -> Result<()> {
        let Some(target) = entry.share.take().filter(|_| entry.item.skip.is_none()) else { return Ok(()) };
        if matches!(Pairing::load(&self.disk.join(path)), Ok(Some(_))) {
            entry.unsupported = Some("it is a share that is paired as a folder of its own");
            return Ok(());
        }
        match namespaces.enter(path, &target).await? {
            Entrance::Open { root, is_new } => {
                entry.item.share_link = entry.item.now.remote.map(Box::new);
                entry.is_read_only = namespaces.of(root.ino).is_read_only;
                entry.set_remote(&root);
                if is_new {
                    self.scope.add_tree(path.clone());
                }
            }
            // The base stays, so that the repair does not bring back what others have deleted.
            Entrance::Locked(error) => {
                entry.item.skip = Some(if entry.item.now.local.is_some() { Skip::Unreadable } else { Skip::Excluded });
                self.found.errors.push((path.clone(), error));
            }
            // Local edits wait there, so the folder is not up to date.
            Entrance::Closed(reason) if entry.item.now.local.is_some() => {
                entry.item.skip = Some(Skip::Excluded);
                self.found.errors.push((path.clone(), anyhow!(reason)));
            }
            Entrance::Closed(reason) => entry.unsupported = Some(reason),
        }
        Ok(())
    }

    /// Adds the local side and the base to a directory's remote entries, and reads its rules.
    fn complete(&mut self, dir: &mut Dir, mut entries: Entries) -> Result<Entries> {
        if let Err(error) = self.list_local(dir, &mut entries) {
            self.fail_dir(dir.path.clone(), error.into());
            return Ok(Entries::new());
        }
        for path in dir.only.iter().flatten() {
            entries.entry(path.clone()).or_default().item.base = self.base.get(path)?;
        }
        if dir.only.is_none() {
            for (path, base) in self.base.children(&dir.path)? {
                entries.entry(path).or_default().item.base = Some(base);
            }
        }
        if dir.local.is_some() {
            self.read_rules(dir);
        }
        Ok(entries)
    }

    fn read_rules(&mut self, dir: &mut Dir) {
        let file = dir.path.join(IGNORE_FILE.as_bytes());
        if self.disk.join(&file).is_symlink() {
            self.found.links.insert(dir.path.clone(), sources::follow(self.disk, &file));
        }
        if let Err(error) = dir.rules.enter(self.disk, &dir.path) {
            self.found.errors.push((file, error.context("its directory is not synced until this is fixed")));
            dir.is_paused = true;
        }
    }

    fn list_local(&mut self, dir: &Dir, entries: &mut Entries) -> io::Result<()> {
        let Some(device) = dir.local else { return Ok(()) };
        let mut add = |path: RelPath, meta: io::Result<fs::Metadata>| match meta {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => entries.entry(path).or_default().error = Some(error),
            Ok(meta) => {
                let is_foreign = meta.is_dir() && (meta.dev() != device || is_mountpoint(&self.disk.join(&path)));
                let entry = entries.entry(path).or_default();
                entry.item.now.local = Some(Node::local(&meta));
                // Unmounting it would look like deleting its files.
                if is_foreign {
                    entry.unsupported = Some("it is on another filesystem; sync it as a folder of its own");
                }
            }
        };
        if let Some(only) = &dir.only {
            only.iter().for_each(|path| add(path.clone(), fs::symlink_metadata(self.disk.join(path))));
            return Ok(());
        }
        // The watch comes first, so that every change is either listed or reported.
        if let Some(watcher) = &mut self.watcher {
            watcher.watch(&dir.path);
        }
        for entry in fs::read_dir(self.disk.join(&dir.path))? {
            let entry = entry?;
            add(dir.path.join(entry.file_name().as_bytes()), entry.metadata());
        }
        Ok(())
    }

    fn add(&mut self, parent: &Dir, path: RelPath, entry: Entry) -> Option<Dir> {
        let (is_read_only, direction) = (parent.is_read_only || entry.is_read_only, self.pairing.choices.direction);
        let direction = if is_read_only && direction == Direction::TwoWay { Direction::ReceiveOnly } else { direction };
        let item = Item { frozen: direction.frozen(), ..self.examine(parent, &path, entry) };
        let conflict_side = item.frozen.map_or(Side::Local, Side::other);
        if item.skip.is_none() && item.now[conflict_side].is_some() && is_conflict_copy(&path) {
            self.found.conflicts.push(path.clone());
        }
        let [local, remote] = Side::BOTH.map(|side| item.now[side].filter(Node::is_dir));
        let is_dir = local.or(remote).or(item.before(Side::Local).filter(Node::is_dir)).is_some();
        let is_same = Side::BOTH.into_iter().all(|side| item.has_same_id(side));
        if is_dir && !is_same && !self.scope.covers_tree(&path) {
            self.scope.add_tree(path.clone());
        }
        let dir = (is_dir && item.skip.is_none()).then(|| Dir {
            path: path.clone(),
            local: local.and(parent.local),
            remote: remote.map(|node| node.ino()),
            only: None,
            rules: parent.rules.clone(),
            is_paused: parent.is_paused,
            is_read_only,
        });
        let matches_base = !item.is_edited && Side::BOTH.into_iter().all(|side| item.now[side] == item.before(side));
        // An upload that has kept a new remote mode leaves the modes different.
        let has_two_modes = item.both().is_some_and(|now| now.local.mode != now.remote.mode);
        if is_dir || item.skip.is_some() || !matches_base || has_two_modes {
            self.found.items.insert(path, item);
        }
        dir
    }

    /// Decides whether an entry is skipped, and whether its local content has changed.
    fn examine(&mut self, parent: &Dir, path: &RelPath, entry: Entry) -> Item {
        let Entry { mut item, error, unsupported, remote_mode, .. } = entry;
        let nodes = || item.now.local.iter().chain(&item.now.remote);
        let is_special = nodes().any(|node| !matches!(node.kind, FileKind::File | FileKind::Dir | FileKind::Symlink));
        let unsupported = unsupported
            .or(is_special.then_some(SPECIAL_FILE))
            .or(nodes().any(|node| node.size > MAX_FILE_BYTES).then_some("it is larger than 1 TiB"));
        if item.skip.is_some() {
            return item;
        }
        let skip = nodes().find_map(|node| self.left_out(parent, path, &item, node.is_dir()));
        if skip.is_some() {
            self.found.skipped.extend((skip == Some(Skip::Withheld)).then(|| (path.clone(), withheld::REASON)));
            item.skip = skip;
        } else if unsupported.is_some() || is_internal(path.name()) {
            self.found.skipped.extend(unsupported.map(|reason| (path.clone(), reason)));
            item.skip = Some(Skip::Excluded);
        } else {
            let error = error.or_else(|| self.apply_acls(path, &mut item, remote_mode).err());
            // Writes through a mapping, and a write call in progress, do not move the ctime again.
            let changed =
                item.now.local.filter(|now| now.kind == FileKind::File && Some(*now) != item.before(Side::Local));
            if changed.is_some_and(|now| !now.is_recent() && is_open_for_writing(&self.disk.join(path))) {
                item.now.local = changed.map(Node::unverified);
            }
            match error.map_or_else(|| self.is_edited(path, &item), Err) {
                Ok(is_edited) => item.is_edited = is_edited,
                Err(error) => {
                    self.found.errors.push((path.clone(), error.into()));
                    item.skip = Some(Skip::Unreadable);
                }
            }
        }
        item
    }

    /// Whether the user's rules or choices exclude an entry.
    fn left_out(&self, parent: &Dir, path: &RelPath, item: &Item, is_dir: bool) -> Option<Skip> {
        let has_rules = || {
            self.sources.governed_by(path).next().is_some()
                || self.found.links.values().flatten().any(|target| target.is_within(path))
        };
        // The unknown rules of a paused directory may include a synced path again.
        if parent.rules.excludes(path, is_dir) && !(parent.is_paused && item.base.is_some()) {
            Some(Skip::Ignored)
        } else if !self.pairing.choices.only.includes(path, is_dir) && !has_rules() {
            Some(Skip::Unselected)
        } else if parent.is_paused && !has_rules() {
            Some(Skip::Unreadable)
        } else {
            let is_new = item.base.is_none() && item.now.local.is_some();
            (is_new && self.withheld.contains(path, &self.found.items)).then_some(Skip::Withheld)
        }
    }

    /// Reduces both modes to what may be copied without an ACL.
    fn apply_acls(&self, path: &RelPath, item: &mut Item, remote_mode: u32) -> io::Result<()> {
        let [local, remote] = Side::BOTH.map(|side| item.before(side));
        if let Some(now) = &mut item.now.remote {
            now.mode = modes::scanned(remote_mode, now.mode, remote);
        }
        if let Some(now) = item.now.local.as_mut().filter(|now| local.is_none_or(|before| before.mode != now.mode)) {
            now.mode = modes::scanned(now.mode, local_mode(&self.disk.join(path), now.mode)?, local);
        }
        Ok(())
    }

    fn is_edited(&self, path: &RelPath, item: &Item) -> io::Result<bool> {
        let Some((base, now)) = item.base.as_ref().zip(item.now.local) else { return Ok(false) };
        let before = base.nodes.local;
        if now.is_dir() || now == before && !now.is_recent() {
            return Ok(false);
        }
        // An outdated base makes the file count as new, so a running upload causes no hashing.
        Ok(before.stamp == Stamp::Outdated
            || (now.kind, now.size) != (before.kind, before.size)
            || hash_blocks(&self.disk.join(path), now)? != base.content.blocks)
    }

    fn fail_dir(&mut self, path: RelPath, error: anyhow::Error) {
        if let Some(item) = self.found.items.get_mut(&path) {
            item.skip = Some(Skip::Unreadable);
        }
        self.found.errors.push((path, error));
    }
}
