//! Compares the base with both sides, from the root down to the paths of a scope.
//!
//! Files that match their base are dropped at once, so memory follows the changes and not the folder.

mod examine;
mod freed;
pub mod inspect;
pub mod joins;
pub mod markers;
pub mod moves;
pub mod relocated;
mod remote;
pub mod survey;

use crate::events::{Freshness, LocalWatcher};
use crate::local::conflict::is_conflict_copy;
use crate::local::git::{self, Index};
use crate::local::{Disk, RuleFile, RuleKind, Rules, is_mountpoint, stat};
use crate::model::{
    Base, Busy, ClosedShare, Direction, Facts, FileId, IGNORE_FILE, Item, Items, Node, RelPath, Scope, Side, Sketch,
    Verdict, decide,
};
use crate::plan::renames;
use crate::privacy::{Layer, Links, Sources, Visit, Withheld, WorkTree, follow_links};
use crate::remote::{Entrance, Namespaces};
use crate::state::{Pairing, Snapshot, Update};
use bytes::Bytes;
use examine::Examiner;
use futures_util::future::join_all;
use kfs_engines::error::{self, Error, Result, message};
use kfs_engines::remote::{LISTINGS_IN_FLIGHT, RemoteError};
use proto::Ino;
use proto::message::{Attr, FileKind};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;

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
    pub errors: Vec<(RelPath, Error)>,
    /// The verdicts that the status lists.
    pub skipped: BTreeMap<RelPath, Verdict>,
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

#[derive(Default)]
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
    /// The local file is one of kfs's own, or a copy of one.
    is_own_file: bool,
    is_mountpoint: bool,
    /// The remote file's full mode. With an ACL, it has more bits than the node's mode.
    remote_mode: u32,
    /// A remote link to a share, and its target.
    share: Option<Box<(Attr, Bytes)>>,
    is_read_only: bool,
}

type Entries = BTreeMap<RelPath, Entry>;

impl Entry {
    /// `device` is that of the entry's directory.
    fn set_local(&mut self, disk: &Disk, path: &RelPath, meta: &fs::Metadata, device: u64) {
        let own = &disk.own_files;
        own.observe(path.as_path(), meta);
        self.is_own_file = own.has_file(meta) || own.has_copy(meta, || disk.join(path));
        // Unmounting it would look like deleting its files.
        self.is_mountpoint = meta.is_dir() && (meta.dev() != device || is_mountpoint(&disk.join(path)));
        self.item.now.local = Some(Node::local(meta));
    }

    fn assume_unchanged_remote(&mut self) {
        self.item.now.remote = self.item.before(Side::Remote);
        self.remote_mode = self.item.now.remote.map_or(0, |node| node.mode);
    }

    fn set_remote(&mut self, attr: &Attr) {
        (self.item.now.remote, self.remote_mode) = (Some(Node::remote(attr)), attr.mode);
    }
}

impl Scan {
    /// Leaves a tree to a later round.
    pub fn postpone(&mut self, tree: &RelPath) {
        self.leave_out(tree, |facts| facts.is_unreadable = true);
        self.errors.push((tree.clone(), Busy::Changed.into()));
    }

    /// Notes why a tree is not synced, and drops its content from the scan.
    pub fn leave_out(&mut self, tree: &RelPath, add: impl FnOnce(&mut Facts)) {
        for path in Vec::from_iter(tree.below(&self.items).map(|(path, _)| path.clone())) {
            self.items.remove(&path);
        }
        self.note(tree, add);
    }

    /// Adds facts about a path, which need not have an item.
    pub fn note(&mut self, path: &RelPath, add: impl FnOnce(&mut Facts)) {
        let mut unscanned = Item::default();
        let decided = &mut self.items.get_mut(path).unwrap_or(&mut unscanned).decided;
        decided.note(add);
        let verdict = decided.verdict();
        self.list(path, verdict);
    }

    fn list(&mut self, path: &RelPath, verdict: Verdict) {
        if verdict.is_listed() {
            self.skipped.insert(path.clone(), verdict);
        }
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
                self.examiner(&dir, &path).note_name(&mut entry.item, true);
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
        let Some(share) = entry.share.take() else { return Ok(()) };
        if entry.item.skip().is_some() {
            return Ok(());
        }
        if let Some(own) = Pairing::load(&self.disk.join(path)).transpose() {
            entry.item.decided.note(|facts| {
                facts.is_paired = own.is_ok();
                facts.is_unreadable = own.is_err();
            });
            self.found.errors.extend(own.err().map(|error| (path.clone(), error)));
            return Ok(());
        }
        let (link, target) = *share;
        let has_local_dir = entry.item.before(Side::Local).or(entry.item.now.local).is_some_and(|node| node.is_dir());
        let closed = match namespaces.enter(path, &link, &target, has_local_dir).await? {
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
            Entrance::Locked(error) => {
                self.found.errors.push((path.clone(), error));
                ClosedShare::Locked
            }
            Entrance::Closed(closed) => {
                // Local edits wait there, so the folder is not up to date.
                if entry.item.now.local.is_some() {
                    let reason = decide(&Facts { share: Some(closed), ..Facts::default() });
                    self.found.errors.push((path.clone(), message!("{reason}")));
                }
                closed
            }
        };
        entry.item.decided.note(|facts| facts.share = Some(closed));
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
        let mut listed = self.list_local(dir, &mut entries).map_err(Error::from);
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
        for (path, entry) in entries.iter_mut().filter(|(_, entry)| entry.item.base.is_some()) {
            entry.item.pause = self.base.pause(path)?;
            if dir.is_fresh {
                entry.assume_unchanged_remote();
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
            Ok(meta) => entries.entry(path.clone()).or_default().set_local(self.disk, &path, &meta, device),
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
        let mut item = Item { frozen: direction.frozen(), ..self.examiner(parent, &path).examine(entry) };
        self.found.list(&path, item.decided.verdict());
        self.remember_entries(&path, &mut item);
        let conflict_side = item.frozen.map_or(Side::Local, Side::other);
        if item.skip().is_none() && item.now[conflict_side].is_some() && is_conflict_copy(&path) {
            self.found.conflicts.push(path.clone());
        }
        let [local, remote] = Side::BOTH.map(|side| item.now[side].filter(Node::is_dir));
        let is_dir = local.or(remote).or(item.before(Side::Local).filter(Node::is_dir)).is_some();
        let is_same = Side::BOTH.into_iter().all(|side| item.has_same_id(side));
        if is_dir && (!is_same || item.pause.is_some() && item.skip().is_none()) && !self.scope.covers_tree(&path) {
            self.scope.add_tree(path.clone());
        }
        let dir = (is_dir && item.skip().is_none()).then(|| Dir {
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
        if is_dir || item.skip().is_some() || item.pause.is_some() || !matches_base || has_two_modes {
            self.found.items.insert(path, item);
        } else if let Some(mut base) = item.base
            && self.complete_content(&path, &mut base)
        {
            self.found.corrections.push(Update::Set(path, base));
        }
        dir
    }

    fn remember_entries(&mut self, path: &RelPath, item: &mut Item) {
        if !item.is_skipped()
            && item.is_unchanged(Side::Local)
            && let Some(base) = &mut item.base
            && base.content.entries.is_none()
            && let Some(entries) = git::lists::read(self.disk, path, &base.content)
        {
            base.content.entries = Some(entries);
            self.found.corrections.push(Update::Set(path.clone(), base.clone()));
        }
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

    fn examiner<'e>(&'e mut self, parent: &'e Dir, path: &'e RelPath) -> Examiner<'e> {
        let Scanner { disk, pairing, sources, withheld, base, found, .. } = self;
        Examiner { disk, pairing, sources, withheld, base, found, parent, path }
    }

    fn fail_dir(&mut self, path: RelPath, error: Error) {
        self.found.note(&path, |facts| facts.is_unreadable = true);
        self.found.raced.extend(matches!(error.kind(), error::Kind::Busy(_)).then(|| path.clone()));
        self.found.errors.push((path, error));
    }
}
