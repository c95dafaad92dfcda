//! Compares the base with both sides, from the root down to the paths of a scope.
//!
//! Files that match their base are dropped at once, so memory follows the changes and not the folder.

pub mod joins;
pub mod markers;
pub mod moves;
pub mod relocated;
mod remote;
pub mod survey;

use crate::events::{Freshness, LocalWatcher};
use crate::local::conflict::is_conflict_copy;
use crate::local::git::{self, Index};
use crate::local::{Disk, RuleFile, RuleKind, Rules, hash_blocks, is_mountpoint, is_open_for_writing, modes, stat};
use crate::model::{
    Base, Busy, Direction, FileId, IGNORE_FILE, Item, Items, Node, Reason, RelPath, SPECIAL_FILE, Scope, Side, Sketch,
    Skip, Stamp, is_reserved,
};
use crate::plan::renames;
use crate::privacy::{
    Cause, Layer, Links, Sources, Visit, Withheld, WorkTree, follow_links, is_issued_secret, may_upload_tracked,
    own_file_reason, withheld_reason,
};
use crate::remote::{Entrance, Namespaces};
use crate::state::{Pairing, Snapshot, Update};
use anyhow::{Result, anyhow};
use bytes::Bytes;
use futures_util::future::join_all;
use kfs_engines::remote::{LISTINGS_IN_FLIGHT, RemoteError};
use kfs_engines::transfer::attributes::local_mode;
use kfs_engines::transfer::own_files;
use proto::Ino;
use proto::message::{Attr, FileKind};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;

/// The hashes of such a file take 32 MiB.
const MAX_FILE_BYTES: u64 = 1 << 40;
/// The directories that one request names: enough to fill its reply, but few enough to keep several requests busy.
const DIRS_PER_WALK: std::ops::RangeInclusive<usize> = 32..=512;

pub struct Scanner<'a> {
    pub disk: &'a Disk,
    pub pairing: &'a Pairing,
    pub sources: &'a Sources,
    pub withheld: &'a mut Withheld,
    pub base: &'a Snapshot,
    pub freshness: &'a Freshness,
    /// Whether to leave out the content of directories that are about to be renamed.
    pub prunes: bool,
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
    pub skipped: BTreeMap<RelPath, Reason>,
    pub conflicts: Vec<RelPath>,
    pub links: Links,
    pub git_dirs: BTreeSet<RelPath>,
    work_trees: BTreeMap<RelPath, WorkTree>,
    /// The directories that need their own marker, for the machines that cannot see why they obey git's rules here.
    marked: BTreeSet<RelPath>,
    /// Directories that were moved or deleted while the scan listed them.
    pub raced: BTreeSet<RelPath>,
    /// Changes of the base that need no action.
    pub corrections: Vec<Update>,
    /// Files with invalid rules, which must not replace the server's.
    invalid_rules: BTreeSet<RelPath>,
}

struct Dir {
    path: RelPath,
    /// The device and id of the local directory, if there is one.
    local: Option<(u64, FileId)>,
    remote: Option<Ino>,
    /// The entries to look at; `None` for all.
    only: Option<BTreeSet<RelPath>>,
    rules: Rules,
    /// The remembered versions of `rules`.
    layers: Vec<Layer>,
    /// The top of its share, if git's rules apply because of a marker outside that.
    marked_share: Option<RelPath>,
    /// Whether its rules are unreadable. Only ignore files are then synced, so that any machine can fix them.
    is_paused: bool,
    is_read_only: bool,
    /// The base describes its remote entries.
    is_fresh: bool,
    may_have_moved: bool,
}

/// The directories that a scan has yet to list.
#[derive(Default)]
struct Backlog {
    /// The entries of each directory that lead to the scope.
    wanted: BTreeMap<RelPath, BTreeSet<RelPath>>,
    /// The directories that need a listing from the server.
    remote: BTreeMap<Ino, Dir>,
    /// The entries that were looked up before the scan reached their directories.
    ahead: remote::Ahead,
    local: Vec<Dir>,
    moved: Vec<Dir>,
}

#[derive(Default)]
struct Entry {
    item: Item,
    error: Option<io::Error>,
    unsupported: Option<&'static str>,
    /// The remote file's full mode. With an ACL, it has more bits than the node's mode.
    remote_mode: u32,
    /// A remote link to a share, and its target.
    share: Option<Box<(Attr, Bytes)>>,
    is_read_only: bool,
}

type Entries = BTreeMap<RelPath, Entry>;

impl Entry {
    fn set_remote(&mut self, attr: &Attr) {
        (self.item.now.remote, self.remote_mode) = (Some(Node::remote(attr)), attr.mode);
    }
}

impl Scan {
    /// Leaves a tree to a later round.
    pub fn postpone(&mut self, tree: &RelPath) {
        self.leave_out(tree);
        self.errors.push((tree.clone(), Busy::Changed.into()));
    }

    /// Skips the copy of a private tree.
    pub fn withhold(&mut self, tree: RelPath) {
        if let Some(item) = self.items.get_mut(&tree) {
            item.skip = Some(Skip::Withheld);
            self.leave_out(&tree);
            self.skipped.insert(tree, Cause::Copy.reason());
        }
    }

    pub fn leave_out(&mut self, tree: &RelPath) {
        for path in Vec::from_iter(tree.below(&self.items).map(|(path, _)| path.clone())) {
            self.items.remove(&path);
        }
        self.items.entry(tree.clone()).and_modify(|item| item.skip = item.skip.or(Some(Skip::Unreadable)));
    }
}

impl Scanner<'_> {
    pub async fn run(mut self, namespaces: &mut Namespaces, remote: Option<Ino>) -> Result<Scan> {
        let mut backlog = Backlog::default();
        for path in self.scope.paths().flat_map(RelPath::ancestry) {
            backlog.wanted.entry(path.parent()).or_default().insert(path);
        }
        let root = Dir {
            path: RelPath::default(),
            local: fs::metadata(&self.disk.root).ok().map(|meta| (meta.dev(), Node::local(&meta).id)),
            remote,
            only: None,
            rules: self.pairing.rules(),
            marked_share: (namespaces.has_outer_git_marker && !namespaces.top.is_read_only).then(RelPath::default),
            layers: Vec::new(),
            is_paused: false,
            is_read_only: namespaces.top.is_read_only,
            is_fresh: self.freshness.is_fresh(&RelPath::default()),
            may_have_moved: false,
        };
        if self.pairing.gitignore && !root.is_read_only {
            self.found.marked.insert(RelPath::default());
        }
        backlog.ahead = remote::look_ahead(namespaces, self.known_dirs(remote, &backlog.wanted)?).await?;
        self.enqueue(root, &mut backlog);
        loop {
            if let Some(dir) = backlog.local.pop() {
                self.visit(dir, Entries::new(), namespaces, &mut backlog).await?;
            } else if !backlog.remote.is_empty() {
                self.list_remote(namespaces, &mut backlog).await?;
            } else if !self.enqueue_unmoved(&mut backlog) {
                break;
            }
        }
        for dir in backlog.moved {
            self.found.items.entry(dir.path).and_modify(|item| item.is_pruned = true);
        }
        Ok(self.found)
    }

    /// The directories that lead to the scope, as the base has them, with their wanted entries. Parents come first.
    fn known_dirs<'w>(
        &self,
        root: Option<Ino>,
        wanted: &'w BTreeMap<RelPath, BTreeSet<RelPath>>,
    ) -> Result<Vec<(Ino, &'w RelPath, &'w BTreeSet<RelPath>)>> {
        let is_partial = |dir: &RelPath| !self.scope.covers_tree(dir) && !self.freshness.is_fresh(dir);
        let mut known = Vec::new();
        for (dir, only) in wanted.iter().filter(|(dir, _)| is_partial(dir)).take(LISTINGS_IN_FLIGHT) {
            let node = self.base.get(dir)?.map(|base| base.nodes.remote).filter(Node::is_dir);
            known.extend(if dir.is_root() { root } else { node.map(|node| node.ino()) }.map(|ino| (ino, dir, only)));
        }
        Ok(known)
    }

    fn enqueue(&mut self, mut dir: Dir, backlog: &mut Backlog) {
        dir.only = (!self.scope.covers_tree(&dir.path)).then(|| backlog.wanted.remove(&dir.path).unwrap_or_default());
        match dir.remote.filter(|_| !dir.is_fresh) {
            _ if dir.only.as_ref().is_some_and(BTreeSet::is_empty) => {}
            _ if dir.may_have_moved && self.prunes => backlog.moved.push(dir),
            None => backlog.local.push(dir),
            Some(_) => self.await_listing(dir, backlog),
        }
    }

    fn await_listing(&mut self, dir: Dir, backlog: &mut Backlog) {
        let Some(ino) = dir.remote else { return };
        // A rename between two listings can show a directory twice.
        if let Some(earlier) = backlog.remote.insert(ino, dir) {
            self.fail_dir(earlier.path, Busy::Changed.into());
        }
    }

    /// Continues in the directories that no rename explains. Returns whether there are any.
    fn enqueue_unmoved(&mut self, backlog: &mut Backlog) -> bool {
        let count = backlog.moved.len();
        if count > 0 {
            self.prunes = false;
            let (_, deferred) = renames::find(&self.found.items);
            let unmoved = Vec::from_iter(backlog.moved.extract_if(.., |dir| !deferred.contains(&dir.path)));
            unmoved.into_iter().for_each(|dir| self.enqueue(dir, backlog));
        }
        backlog.moved.len() < count
    }

    /// Sends one set of concurrent requests, and visits the directories that they list.
    async fn list_remote(&mut self, namespaces: &mut Namespaces, backlog: &mut Backlog) -> Result<()> {
        let walks = |dir: &Dir| dir.only.is_none() && self.pairing.choices.only.includes(&dir.path, false);
        let size = (backlog.remote.len() / LISTINGS_IN_FLIGHT).clamp(*DIRS_PER_WALK.start(), *DIRS_PER_WALK.end());
        let mut groups = Vec::new();
        while groups.len() < LISTINGS_IN_FLIGHT
            && let Some((ino, first)) = backlog.remote.pop_first()
        {
            let joins = |other: &Ino, dir: &mut Dir| other.namespace() == ino.namespace() && walks(dir);
            let others = backlog.remote.extract_if(.., joins).take(if walks(&first) { size - 1 } else { 0 });
            groups.push(Vec::from_iter(std::iter::once(first).chain(others.map(|(_, dir)| dir))));
        }
        let list =
            groups.iter().map(|dirs| remote::list(namespaces, dirs, backlog.ahead.take(&dirs[0]), walks(&dirs[0])));
        let replies = join_all(list).await;
        for (mut dirs, reply) in groups.into_iter().zip(replies) {
            let listings = match reply {
                Err(RemoteError::NotFound { .. }) => {
                    self.fail_dir(dirs.remove(0).path, Busy::Changed.into());
                    Vec::new()
                }
                reply => reply?,
            };
            dirs.into_iter().for_each(|dir| self.await_listing(dir, backlog));
            for (ino, listed) in listings {
                // A walk also enters directories that the scan leaves out.
                let Some(dir) = backlog.remote.remove(&ino) else { continue };
                match remote::entries(namespaces, ino, &dir, listed).await {
                    Err(RemoteError::NotFound { .. }) => self.fail_dir(dir.path, Busy::Changed.into()),
                    entries => self.visit(dir, entries?, namespaces, backlog).await?,
                }
            }
        }
        Ok(())
    }

    async fn visit(
        &mut self,
        mut dir: Dir,
        remote: Entries,
        namespaces: &mut Namespaces,
        backlog: &mut Backlog,
    ) -> Result<()> {
        for (path, mut entry) in self.complete(&mut dir, remote)? {
            if entry.share.is_some() {
                entry.item.skip = self.left_out(&dir, &path, &entry.item, true);
                self.enter_share(&path, &mut entry, namespaces).await?;
            }
            if let Some(below) = self.add(&dir, path, entry) {
                self.enqueue(below, backlog);
            }
        }
        Ok(())
    }

    /// Replaces a share's folder with the root of that share.
    async fn enter_share(&mut self, path: &RelPath, entry: &mut Entry, namespaces: &mut Namespaces) -> Result<()> {
        let Some(share) = entry.share.take().filter(|_| entry.item.skip.is_none()) else { return Ok(()) };
        if let Some(own) = Pairing::load(&self.disk.join(path)).transpose() {
            entry.unsupported = Some("it is a share that is paired as a folder of its own");
            entry.item.skip = own.is_err().then_some(Skip::Unreadable);
            self.found.errors.extend(own.err().map(|error| (path.clone(), error)));
            return Ok(());
        }
        let (link, target) = *share;
        let has_local_dir = entry.item.before(Side::Local).or(entry.item.now.local).is_some_and(|node| node.is_dir());
        match namespaces.enter(path, &link, &target, has_local_dir).await? {
            Entrance::Symlink => return Ok(()),
            Entrance::Open { root, is_new, is_own } => {
                entry.item.is_foreign_share = !is_own;
                entry.item.share_link = entry.item.now.remote.map(Box::new);
                entry.is_read_only = namespaces.of(root.ino).is_read_only;
                entry.set_remote(&root);
                if is_new {
                    self.scope.add_tree(path.clone());
                }
                return Ok(());
            }
            Entrance::Locked(error) => self.found.errors.push((path.clone(), error)),
            // Local edits wait there, so the folder is not up to date.
            Entrance::Closed(reason) if entry.item.now.local.is_some() => {
                self.found.errors.push((path.clone(), anyhow!(reason)))
            }
            Entrance::Closed(reason) => _ = self.found.skipped.insert(path.clone(), reason.into()),
        }
        entry.item.skip = Some(Skip::LostShare);
        if let Some(link) = entry.item.now.remote
            && let Some(root) = namespaces.links.root_behind(link.ino())
            // An open share is at the path of another link.
            && namespaces.shares().all(|open| open.client.namespace() != root.namespace())
        {
            entry.item.now.remote = Some(Node { kind: FileKind::Dir, id: FileId::remote(root), ..link });
            entry.item.share_link = Some(Box::new(link));
        }
        Ok(())
    }

    /// Adds the local side and the base to a directory's remote entries, and reads its rules.
    fn complete(&mut self, dir: &mut Dir, mut entries: Entries) -> Result<Entries> {
        self.withheld.add_sightings();
        let mut listed = self.list_local(dir, &mut entries).map_err(anyhow::Error::from);
        if let Some((_, id)) = dir.local {
            let errors = self.found.errors.len();
            let own_files = if listed.is_ok() { self.read_rules(dir, id) } else { Vec::new() };
            // If the directory was moved or replaced meanwhile, the entries and rules may not be its own.
            if !stat(&self.disk.join(&dir.path)).is_ok_and(|now| now.id == id) {
                self.found.errors.truncate(errors);
                self.fail_dir(dir.path.clone(), Busy::Changed.into());
                return Ok(Entries::new());
            }
            if listed.is_ok() && !dir.is_paused {
                let visit =
                    Visit { disk: self.disk, base: self.base, path: &dir.path, id, rules: &dir.rules, own_files };
                let scanned = entries.iter().filter_map(|(path, entry)| Some((path.clone(), entry.item.now.local?)));
                let uncovered = self.withheld.memory.visit(&visit, &mut dir.layers, scanned);
                listed =
                    uncovered.map(|paths| paths.iter().for_each(|path| self.withheld.add(path, &self.found.items)));
            }
        }
        if let Err(error) = listed {
            self.fail_dir(dir.path.clone(), error);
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
        for (path, entry) in &mut entries {
            let Some(before) = entry.item.before(Side::Remote) else { continue };
            entry.item.pause = self.base.pause(path)?;
            if dir.is_fresh {
                (entry.item.now.remote, entry.remote_mode) = (Some(before), before.mode);
            }
        }
        Ok(entries)
    }

    fn read_rules(&mut self, dir: &mut Dir, id: FileId) -> Vec<(RelPath, RuleFile)> {
        let link = dir.path.join(IGNORE_FILE.as_bytes());
        let obeyed_git = dir.rules.obeys_git && !dir.path.is_root();
        let mut intact = Vec::new();
        if !dir.rules.obeys_git && !dir.is_read_only && self.has_left_marker(&dir.path, id) {
            dir.rules.obeys_git = true;
            self.found.marked.insert(dir.path.clone());
        }
        if self.disk.join(&link).is_symlink() {
            self.found.links.insert(dir.path.clone(), follow_links(self.disk, &link));
        }
        for (path, file) in dir.rules.enter(self.disk, &dir.path) {
            match file.and_then(|file| self.withheld.memory.check_intact(&dir.path, id, &file).map(|()| file)) {
                Ok(file) => intact.push((path, file)),
                Err(error) => {
                    self.found.invalid_rules.extend(follow_links(self.disk, &path).pop());
                    self.found.errors.push((path, error.context("its directory is not synced until this is fixed")));
                    dir.is_paused = true;
                }
            }
        }
        self.found.git_dirs.extend((dir.rules.obeys_git && !obeyed_git).then(|| dir.path.clone()));
        if let Some(repository) = dir.rules.repository.as_ref().filter(|it| it.work_tree == dir.path) {
            self.found.work_trees.insert(dir.path.clone(), WorkTree::new(self.disk, repository));
        }
        if intact.iter().any(|(_, file)| file.kind != RuleKind::Kfsignore) {
            self.found.marked.extend(dir.marked_share.clone());
        }
        intact
    }

    /// Whether the directory is a project that has moved away from a marker which still exists.
    fn has_left_marker(&self, dir: &RelPath, id: FileId) -> bool {
        self.withheld.memory.former_project(id, dir).is_some_and(|former| {
            !git::has_marker(self.disk, dir) && former.parent().ancestry().any(|it| git::has_marker(self.disk, &it))
        })
    }

    fn list_local(&mut self, dir: &Dir, entries: &mut Entries) -> io::Result<()> {
        let Some((device, _)) = dir.local else { return Ok(()) };
        let mut add = |path: RelPath, meta: io::Result<fs::Metadata>| match meta {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => entries.entry(path).or_default().error = Some(error),
            Ok(meta) => {
                let is_foreign = meta.is_dir() && (meta.dev() != device || is_mountpoint(&self.disk.join(&path)));
                let own = &self.disk.own_files;
                own.observe(path.as_path(), &meta);
                let is_own = own.has_file(&meta) || own.has_copy(&meta, || self.disk.join(&path));
                let entry = entries.entry(path).or_default();
                entry.item.now.local = Some(Node::local(&meta));
                if is_own {
                    entry.unsupported = Some(own_files::REASON);
                } else if is_foreign {
                    // Unmounting it would look like deleting its files.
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
        let mut listed = fs::read_dir(self.disk.join(&dir.path))?.collect::<io::Result<Vec<_>>>()?;
        // A simulation must not depend on the filesystem's order.
        listed.sort_by_cached_key(fs::DirEntry::file_name);
        for entry in listed {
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
        if is_dir && (!is_same || item.pause.is_some() && item.skip.is_none()) && !self.scope.covers_tree(&path) {
            self.scope.add_tree(path.clone());
        }
        let dir = (is_dir && item.skip.is_none()).then(|| Dir {
            path: path.clone(),
            local: parent.local.zip(local).map(|((device, _), node)| (device, node.id)),
            remote: remote.map(|node| node.ino()),
            only: None,
            rules: parent.rules.clone(),
            layers: parent.layers.clone(),
            marked_share: match item.is_share() {
                true => (parent.rules.obeys_git && !is_read_only).then(|| path.clone()),
                false => parent.marked_share.clone(),
            },
            is_paused: parent.is_paused,
            is_read_only,
            is_fresh: item.has_same_id(Side::Remote) && self.freshness.is_fresh(&path),
            may_have_moved: !is_same && self.can_prune(&path, &item),
        });
        let matches_base = !item.is_edited && Side::BOTH.into_iter().all(|side| item.now[side] == item.before(side));
        // An upload that has kept a new remote mode leaves the modes different.
        let has_two_modes = item.both().is_some_and(|now| now.local.mode != now.remote.mode);
        if is_dir || item.skip.is_some() || item.pause.is_some() || !matches_base || has_two_modes {
            self.found.items.insert(path, item);
        } else if let Some(mut base) = item.base
            && self.complete_content(&path, &mut base)
        {
            self.found.corrections.push(Update::Set(path, base));
        }
        dir
    }

    /// Adds what an earlier version or a crash has left out of an unchanged file's base. Returns whether it has.
    fn complete_content(&self, path: &RelPath, base: &mut Base) -> bool {
        let content = &mut base.content;
        let mut is_new = false;
        if content.sketch.samples().is_empty() && base.nodes.local.size > 0 {
            content.sketch = Sketch::read(&self.disk.join(path));
            is_new = !content.sketch.samples().is_empty();
        }
        if content.index_digest.is_none() && path.may_be_git_index() {
            content.index_digest = Index::digest_of(self.disk, path, base.nodes.local);
            is_new |= content.index_digest.is_some();
        }
        is_new
    }

    /// Whether a changed directory may be one end of a rename that does not depend on its content.
    fn can_prune(&self, path: &RelPath, item: &Item) -> bool {
        let is_known = |side: Side| {
            item.now[side].is_some_and(|node| self.base.paths_of(side, node).is_ok_and(|paths| !paths.is_empty()))
        };
        let is_resumed = |dir: RelPath| self.found.items.get(&dir).unwrap_or(item).pause.is_some();
        self.pairing.choices.only.includes(path, false)
            && !path.ancestry().any(is_resumed)
            && item.now.local.into_iter().chain(item.before(Side::Local)).all(|node| node.id.has_birth())
            && (item.base.is_some() || Side::BOTH.into_iter().any(is_known))
    }

    /// Decides whether an entry is skipped, and whether its local content has changed.
    fn examine(&mut self, parent: &Dir, path: &RelPath, entry: Entry) -> Item {
        let Entry { mut item, error, unsupported, remote_mode, .. } = entry;
        item.holds_own_files = self.disk.own_files.has_path_below(path.as_path());
        let nodes = || item.now.local.iter().chain(&item.now.remote);
        let is_special = nodes().any(|node| !matches!(node.kind, FileKind::File | FileKind::Dir | FileKind::Symlink));
        let unsupported = own_file_reason(&self.disk.own_files, path, &item)
            .or(unsupported)
            .or(is_special.then_some(SPECIAL_FILE))
            .or(nodes().any(|node| node.size > MAX_FILE_BYTES).then_some("it is larger than 1 TiB"));
        if item.skip.is_some() {
            return item;
        }
        let mut skip = nodes().find_map(|node| self.left_out(parent, path, &item, node.is_dir()));
        if let Some(local) = item.now.local.filter(|_| unsupported == Some(own_files::REASON)) {
            self.withheld.secrets.add(path, local, self.disk);
        } else if skip.is_none() && !is_reserved(path.name()) && self.withheld.was_secret(path, &item, self.disk) {
            self.withheld.set_cause(path, Cause::Secret);
            skip = Some(Skip::Withheld);
        }
        if skip.is_some() {
            let reason = || withheld_reason(self.disk, path, &item, self.withheld.cause(path));
            self.found.skipped.extend((skip == Some(Skip::Withheld)).then(|| (path.clone(), reason())));
            item.skip = skip;
        } else if unsupported.is_some() || is_reserved(path.name()) {
            self.found.skipped.extend(unsupported.map(|reason| (path.clone(), reason.into())));
            item.skip = Some(Skip::Excluded);
        } else {
            let error = error.or_else(|| self.apply_acls(path, &mut item, remote_mode).err());
            // Writes through a mapping, and a write call in progress, do not move the ctime again.
            let changed =
                item.now.local.filter(|now| now.kind == FileKind::File && Some(*now) != item.before(Side::Local));
            if changed.is_some_and(|now| !now.is_recent() && is_open_for_writing(&self.disk.join(path))) {
                item.now.local = changed.map(Node::unverified);
            }
            if let Some(repository) =
                parent.rules.repository.as_ref().filter(|_| changed.is_some() && item.base.is_none())
            {
                item.is_staged = !path.is_in_dot_git() && repository.has_staged(self.disk, path);
            }
            match error.map_or_else(|| Ok(!self.accept_refresh(path, &mut item) && self.is_edited(path, &item)?), Err) {
                Ok(true) if self.found.invalid_rules.contains(path) => item.skip = Some(Skip::Unreadable),
                Ok(true) => item.is_edited = true,
                Ok(false) => {
                    // A split index has had no digest during its download, which came with that of its other half.
                    let now = changed.filter(|_| item.is_unchanged(Side::Local));
                    if let Some((base, now)) = item.base.as_mut().zip(now) {
                        let digest = &mut base.content.index_digest;
                        *digest = digest.or_else(|| Index::digest_of(self.disk, path, now));
                    }
                }
                Err(error) => {
                    self.found.errors.push((path.clone(), error.into()));
                    item.skip = Some(Skip::Unreadable);
                }
            }
            let unsent = item.now.local.filter(|_| item.skip.is_none() && (item.is_edited || item.base.is_none()));
            if unsent.is_some_and(|local| is_issued_secret(self.disk, path, local)) {
                self.found.skipped.insert(path.clone(), own_files::REASON.into());
                item.skip = Some(Skip::Excluded);
            }
        }
        item
    }

    /// Whether the user's rules or choices exclude an entry.
    fn left_out(&mut self, parent: &Dir, path: &RelPath, item: &Item, is_dir: bool) -> Option<Skip> {
        let has_rules = || {
            self.sources.governed_by(path).next().is_some()
                || parent.rules.obeys_git && path.may_have_rules()
                || self.found.links.values().flatten().any(|target| target.is_within(path))
        };
        let is_local_only = || {
            let is_new = !is_dir && item.base.is_none() && item.now.remote.is_none();
            is_new && (parent.rules.excludes_original_of(path) || git::kind(self.disk, path) == Some(git::Kind::Local))
        };
        // A corrected configuration ends the pause that an invalid one has caused.
        let has_git_config = || path.is_dot_git() || path.name() == b"config" && path.parent().is_dot_git();
        // The unknown rules of a paused directory may include a synced path again.
        if parent.rules.excludes(path, is_dir) && !(parent.is_paused && item.base.is_some()) || is_local_only() {
            Some(Skip::Ignored)
        } else if !self.pairing.choices.only.includes(path, is_dir) && !has_rules() {
            Some(Skip::Unselected)
        } else if parent.is_paused && !has_rules() && !has_git_config() {
            Some(Skip::Unreadable)
        } else {
            let is_unknown =
                self.withheld.is_unknown(path, item, self.pairing.choices.direction == Direction::SendOnly);
            // A backup that was synced before its original was ignored has never been private.
            let is_synced_backup =
                || item.base.is_some() && item.pause.is_none() && parent.rules.excludes_original_of(path);
            let is_recorded =
                item.now.local.is_some() && self.withheld.contains(path, &self.found.items) && !is_synced_backup();
            if is_unknown && !is_recorded {
                self.withheld.set_cause(path, Cause::LostRecords);
            }
            let is_unstaged = item.now.local.is_some_and(|local| {
                parent.rules.git_matches(path, local.is_dir())
                    && !item.now.remote.is_some_and(|remote| remote.looks_like(local))
                    && !self.withheld.is_released(path)
                    && !may_upload_tracked(&parent.rules, self.disk, self.base, path, local)
            });
            if is_unstaged && !is_recorded {
                self.withheld.set_cause(path, Cause::Tracked);
            }
            ((is_unknown || is_recorded || is_unstaged) && !is_reserved(path.name())).then_some(Skip::Withheld)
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

    /// Whether it is a git index in which only cached data is new. Its new time is no change either.
    fn accept_refresh(&self, path: &RelPath, item: &mut Item) -> bool {
        let Some((base, now)) = item.base.as_mut().zip(item.now.local) else { return false };
        let is_refreshed = base.content.index_digest.is_some()
            && base.nodes.local.stamp != Stamp::Outdated
            && (now != base.nodes.local || now.is_recent())
            && git::is_beside_head(self.disk, path)
            && Index::digest_of(self.disk, path, now) == base.content.index_digest;
        if is_refreshed {
            base.nodes.local.mtime = now.mtime;
        }
        is_refreshed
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
        self.found.raced.extend(error.is::<Busy>().then(|| path.clone()));
        self.found.errors.push((path, error));
    }
}
