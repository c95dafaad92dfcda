//! Collects the facts about one entry, from the cheap ones to those that need its content.

use super::{Dir, Entry, Scan};
use crate::local::git::{self, Index};
use crate::local::{Disk, hash_blocks, is_open_for_writing, modes};
use crate::model::{
    Cause, Direction, Item, Node, Pause, RelPath, Side, Stamp, is_git_content, is_reserved, is_routine,
};
use crate::privacy::{Sources, Withheld, follow_links, is_issued_secret, may_upload_tracked};
use crate::state::{Pairing, Snapshot};
use kfs_engines::error::{self, Result};
use kfs_engines::remote::place::SHARED;
use kfs_engines::transfer::attributes::local_mode;
use proto::message::FileKind;
use std::io;

/// The hashes of such a file take 32 MiB.
const MAX_FILE_BYTES: u64 = 1 << 40;

pub(super) struct Examiner<'a> {
    pub disk: &'a Disk,
    pub pairing: &'a Pairing,
    pub sources: &'a Sources,
    pub withheld: &'a mut Withheld,
    pub base: &'a Snapshot,
    pub found: &'a mut Scan,
    /// The entry's directory.
    pub parent: &'a Dir,
    pub path: &'a RelPath,
}

impl Examiner<'_> {
    /// Collects all facts, and whether the local content has changed.
    pub fn examine(mut self, entry: Entry) -> Item {
        let Entry { mut item, error, is_own_file, is_mountpoint, remote_mode, .. } = entry;
        item.holds_own_files = self.disk.own_files.has_path_below(self.path.as_path());
        // A share's link has been examined before sync entered the share.
        if item.is_skipped() {
            return item;
        }
        item.decided.note(|facts| facts.is_reserved = is_reserved(self.path.name()));
        for node in [item.now.local, item.now.remote].into_iter().flatten() {
            self.note_name(&mut item, node.is_dir());
            if item.is_skipped() {
                break;
            }
        }
        if !item.is_skipped() {
            self.note_departure(&mut item);
        }
        self.note_own_files(&mut item, is_own_file);
        let is_local_only = item.base.is_none() && item.now.local.is_some() && item.now.remote.is_none();
        let hides_shares = is_local_only && self.path.bytes() == SHARED.as_bytes() && self.pairing.is_whole_home();
        let nodes = item.now;
        let nodes = || nodes.local.iter().chain(&nodes.remote);
        item.decided.note(|facts| {
            facts.hides_shares = hides_shares;
            facts.is_mountpoint = is_mountpoint;
            facts.is_special =
                nodes().any(|node| !matches!(node.kind, FileKind::File | FileKind::Dir | FileKind::Symlink));
            facts.is_too_large = nodes().any(|node| node.size > MAX_FILE_BYTES);
        });
        if !item.is_skipped() {
            self.note_content(&mut item, error, remote_mode);
        }
        item
    }

    /// Collects what follows from the path, for a directory or for a file.
    pub fn note_name(&self, item: &mut Item, is_dir: bool) {
        self.note_rules(item, is_dir);
        if !item.is_skipped() {
            self.note_privacy(item);
        }
    }

    fn note_rules(&self, item: &mut Item, is_dir: bool) {
        let Examiner { parent, path, .. } = *self;
        let has_base = item.base.is_some();
        let is_new_file = !is_dir && !has_base && item.now.remote.is_none();
        let exists_locally = item.now.local.is_some();
        item.decided.note(|facts| {
            facts.has_base = has_base;
            facts.exists_locally = exists_locally;
            facts.matches_rule = parent.rules.excludes(path, is_dir);
            if is_new_file && !facts.matches_rule {
                facts.is_new_backup = parent.rules.excludes_original_of(path);
                facts.is_new_git_lock = git::kind(self.disk, path) == Some(git::Kind::Local);
            }
            facts.is_unselected = !self.pairing.choices.only.includes(path, is_dir);
            facts.has_invalid_rules = parent.is_paused;
            if facts.is_unselected || facts.has_invalid_rules {
                facts.has_rules = self.has_rules();
                facts.has_git_config = path.is_dot_git() || path.name() == b"config" && path.parent().is_dot_git();
            }
        });
    }

    fn has_rules(&self) -> bool {
        self.sources.governed_by(self.path).next().is_some()
            || self.parent.rules.obeys_git && self.path.may_have_rules()
            || self.found.links.values().flatten().any(|target| target.is_within(self.path))
    }

    fn note_privacy(&self, item: &mut Item) {
        let Examiner { disk, path, .. } = *self;
        let rules = &self.parent.rules;
        let Some(local) = item.now.local else { return };
        // A backup that was synced before its original was ignored has never been private.
        let is_synced_backup = || item.base.is_some() && item.pause.is_none() && rules.excludes_original_of(path);
        let mut withheld = self.withheld.cause(path, &self.found.items);
        if withheld.is_some() && is_synced_backup() {
            withheld = None;
        }
        let is_build_output =
            withheld == Some(Cause::RuleEnded) && item.now.remote.is_none() && git::is_build_output(disk, path);
        let is_unknown = self.withheld.is_unknown(path, item, self.pairing.choices.direction == Direction::SendOnly);
        let is_unstaged = rules.git_matches(path, local.is_dir())
            && !item.now.remote.is_some_and(|remote| remote.looks_like(local))
            && !self.withheld.is_released(path)
            && !may_upload_tracked(rules, disk, self.base, path, local);
        item.decided.note(|facts| {
            facts.withheld = withheld;
            facts.is_build_output = is_build_output;
            facts.is_unknown = is_unknown;
            facts.is_unstaged = is_unstaged;
        });
    }

    /// Collects what has become of a synced file or directory that is no longer one.
    fn note_departure(&self, item: &mut Item) {
        let Some(before) = item.before(Side::Local) else { return };
        if item.now.local.is_some_and(|now| now.kind == before.kind) {
            return;
        }
        let is_link = item.now.local.is_some_and(|now| now.kind == FileKind::Symlink);
        let is_linked_back = is_link && self.leads_to(before);
        // A stale journal or ref on the server would damage its database or repository.
        let is_stale = || is_routine(self.path, |other| self.disk.join(other).exists()) && !is_git_content(self.path);
        let keeps_remote = self.pairing.choices.no_delete && !is_stale();
        // If the base cannot be read, the rest of the scan fails too.
        item.has_earlier_content = keeps_remote && before.is_dir() && self.has_earlier_content().unwrap_or(true);
        item.decided.note(|facts| facts.is_linked_back = is_linked_back);
        let was_freed = item.pause == Some(Pause::Freed) && item.is_vacant() && item.now.remote.is_some();
        item.decided.note(|facts| {
            facts.keeps_remote = keeps_remote;
            facts.was_freed = was_freed;
        });
    }

    /// Whether something below the directory was freed from an earlier directory of the same path.
    fn has_earlier_content(&self) -> Result<bool> {
        let birth = |path: &RelPath| error::ok(self.base.get(path)?.map_or(0, |base| base.nodes.local.id.birth_nanos));
        for path in self.base.paused_below(self.path, Pause::Freed)? {
            if birth(&path)? < birth(&path.parent())? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether the symlink at the path leads to the node that it has replaced, in a place that is not synced.
    fn leads_to(&self, old: Node) -> bool {
        let Examiner { disk, path, .. } = *self;
        let end = follow_links(disk, path).pop().filter(|end| !disk.join(end).is_symlink());
        if path.may_have_rules() || end.is_some_and(|end| self.pairing.reaches(disk, &end, old.is_dir())) {
            return false;
        }
        let link = disk.join(path);
        // The target of a dangling link may be on a disk that is not mounted.
        if !link.exists() {
            return true;
        }
        if !old.is_dir() {
            let has_name = link.read_link().is_ok_and(|target| target.file_name() == link.file_name());
            return has_name || link.metadata().is_ok_and(|meta| meta.is_file() && meta.len() == old.size);
        }
        let is_there = |child: &RelPath| disk.join(child).symlink_metadata().is_ok();
        self.base.children(path).map_or(true, |all| all.iter().any(|(child, _)| is_there(child)))
    }

    /// `has_own_inode` tells that the local file is one of kfs's own, or a copy, whatever its path.
    fn note_own_files(&mut self, item: &mut Item, has_own_inode: bool) {
        let Examiner { disk, path, .. } = *self;
        let exists = item.now.local.or(item.now.remote).is_some();
        let has_own_path = exists && !is_reserved(path.name()) && disk.own_files.has_path(path.as_path());
        let is_own_file = has_own_path || has_own_inode;
        let blocks_own_files = item.holds_own_files && item.has_two_kinds() && !item.is_unchanged(Side::Remote);
        if let Some(local) = item.now.local
            && is_own_file
            && !blocks_own_files
        {
            self.withheld.secrets.add(path, local, disk);
        }
        let was_secret = !item.is_skipped() && !is_own_file && self.withheld.was_secret(path, item, disk);
        item.decided.note(|facts| {
            facts.is_own_file = is_own_file;
            facts.blocks_own_files = blocks_own_files;
            facts.was_secret = was_secret;
        });
    }

    fn note_content(&mut self, item: &mut Item, error: Option<io::Error>, remote_mode: u32) {
        let path = self.path;
        let compared = match error {
            Some(error) => Err(error),
            None => self.compare(item, remote_mode),
        };
        match compared {
            Ok(true) if self.found.invalid_rules.contains(path) => item.decided.note(|it| it.is_unreadable = true),
            Ok(is_edited) => item.is_edited = is_edited,
            Err(error) => {
                self.found.errors.push((path.clone(), error.into()));
                item.decided.note(|facts| facts.is_unreadable = true);
            }
        }
        if let Some(local) = item.now.local
            && !item.is_skipped()
            && (item.is_edited || item.base.is_none())
            && is_issued_secret(self.disk, path, local)
        {
            item.decided.note(|facts| facts.is_own_file = true);
        }
    }

    /// Whether the local content differs from the base.
    fn compare(&self, item: &mut Item, remote_mode: u32) -> io::Result<bool> {
        let Examiner { disk, path, .. } = *self;
        self.apply_acls(item, remote_mode)?;
        let changed = item.now.local.filter(|now| now.kind == FileKind::File && Some(*now) != item.before(Side::Local));
        if let Some(now) = changed {
            // Writes through a mapping, and a write call in progress, do not move the ctime again.
            if !now.is_recent() && is_open_for_writing(&disk.join(path)) {
                item.now.local = Some(now.unverified());
            }
            if let Some(repository) = &self.parent.rules.repository
                && item.base.is_none()
            {
                item.is_staged = !path.is_in_dot_git() && repository.has_staged(disk, path);
            }
        }
        if !self.accept_refresh(item) && self.is_edited(item)? {
            return Ok(true);
        }
        // A split index has had no digest during its download, which came with that of its other half.
        if item.is_unchanged(Side::Local)
            && let Some((base, now)) = item.base.as_mut().zip(changed)
        {
            let digest = &mut base.content.index_digest;
            *digest = digest.or_else(|| Index::digest_of(disk, path, now));
        }
        Ok(false)
    }

    /// Reduces both modes to what may be copied without an ACL.
    fn apply_acls(&self, item: &mut Item, remote_mode: u32) -> io::Result<()> {
        let [local, remote] = Side::BOTH.map(|side| item.before(side));
        if let Some(now) = &mut item.now.remote {
            now.mode = modes::scanned(remote_mode, now.mode, remote);
        }
        if let Some(now) = item.now.local.as_mut().filter(|now| local.is_none_or(|before| before.mode != now.mode)) {
            now.mode = modes::scanned(now.mode, local_mode(&self.disk.join(self.path), now.mode)?, local);
        }
        Ok(())
    }

    /// Whether it is a git index in which only cached data is new. Its new time is no change either.
    fn accept_refresh(&self, item: &mut Item) -> bool {
        let Some((base, now)) = item.base.as_mut().zip(item.now.local) else { return false };
        let is_refreshed = base.content.index_digest.is_some()
            && base.nodes.local.stamp != Stamp::Outdated
            && (now != base.nodes.local || now.is_recent())
            && git::is_beside_head(self.disk, self.path)
            && Index::digest_of(self.disk, self.path, now) == base.content.index_digest;
        if is_refreshed {
            base.nodes.local.mtime = now.mtime;
        }
        is_refreshed
    }

    fn is_edited(&self, item: &Item) -> io::Result<bool> {
        let Some((base, now)) = item.base.as_ref().zip(item.now.local) else { return Ok(false) };
        let before = base.nodes.local;
        if now.is_dir() || now == before && !now.is_recent() {
            return Ok(false);
        }
        // An outdated base makes the file count as new, so a running upload causes no hashing.
        Ok(before.stamp == Stamp::Outdated
            || (now.kind, now.size) != (before.kind, before.size)
            || hash_blocks(&self.disk.join(self.path), now)? != base.content.blocks)
    }
}
