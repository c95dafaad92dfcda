//! Executes a plan's actions. Each checks that what it replaces is still as it was scanned.

mod attributes;
mod content;
pub mod journal;
pub mod ledger;
pub mod transfers;
pub mod unclosed;
mod unsent;

use crate::local::{Disk, Staged, conflict, disk, git};
use crate::model::{Base, Busy, Content, FileId, Item, Items, Node, RelPath, Side, Sides, Stamp};
use crate::plan::{Action, Step};
use crate::remote::Namespaces;
use crate::state::{Snapshot, Update};
use futures_util::{StreamExt, stream};
use indicatif::ProgressBar;
use journal::Journal;
use kfs_engines::error::{Context, Result, ensure};
use kfs_engines::history::guesses::Guess;
use kfs_engines::remote::{REQUESTS_IN_FLIGHT, RemoteError};
use kfs_engines::transfer::is_large;
use kfs_engines::transfer::upload::Overwrite;
use proto::message::{Delete, FileKind, Op, Upload, View};
use proto::{Ino, Name};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use tokio::task::coop::{consume_budget, unconstrained};
use transfers::Transfers;
use unclosed::Overwrites;

pub struct Executor<'a> {
    pub disk: &'a Disk,
    pub remote: &'a Namespaces,
    pub transfers: &'a Transfers,
    pub journal: &'a Journal,
    pub overwrites: &'a Overwrites,
    pub base: Snapshot,
    pub items: &'a Items,
    pub progress: &'a ProgressBar,
    /// The remote directories that have no item: the root, and those that this round has created.
    pub new_dirs: RefCell<BTreeMap<RelPath, Ino>>,
    /// Paths whose mode could not be changed. Files copied into them could be open to too many users.
    pub unprotected: RefCell<BTreeSet<RelPath>>,
}

enum Outcome {
    Done(Update),
    /// A download that must be on disk before it gets its name.
    Staged {
        staged: Staged,
        base: Box<Base>,
        is_conflict: bool,
    },
}

impl Executor<'_> {
    /// Runs actions that are sorted by stage. All downloads of a stage share one flush.
    pub async fn run(&self, actions: &[Action], mut done: impl FnMut(&Action, Result<Update>)) -> Result<()> {
        for stage in actions.chunk_by(|one, next| one.stage() == next.stage()) {
            self.announce(stage);
            let running = stream::iter(stage).map(async |action| (action, unconstrained(self.start(action)).await));
            let (mut running, mut downloads) = (running.buffer_unordered(REQUESTS_IN_FLIGHT), Vec::new());
            while let Some((action, outcome)) = running.next().await {
                consume_budget().await;
                match outcome {
                    Ok(Outcome::Staged { staged, base, is_conflict }) => {
                        downloads.push((action, staged, base, is_conflict))
                    }
                    Ok(Outcome::Done(update)) => done(action, Ok(update)),
                    Err(error) => done(action, Err(error)),
                }
            }
            let files = downloads.iter().map(|(_, staged, ..)| staged.0.clone()).collect();
            self.disk.flush(&files).context("cannot flush downloads to the local disk")?;
            for (action, staged, base, is_conflict) in downloads {
                done(
                    action,
                    self.install(&action.path, &staged, is_conflict).map(|()| Update::Set(action.path.clone(), base)),
                );
            }
        }
        Ok(())
    }

    /// Lets the client open connections for the small files. Large ones do that in the background.
    fn announce(&self, actions: &[Action]) {
        let Some(namespace) = self.remote.all().next() else { return };
        let sizes = |to: Side| {
            let copies = actions.iter().filter(move |action| matches!(action.step, Step::Copy(side) if side == to));
            copies.map(move |action| node(&self.items[&action.path], to.other()).size).filter(|size| !is_large(*size))
        };
        self.transfers.uploads.flow().announce_uploads(&namespace.client, sizes(Side::Remote));
        self.transfers.downloads.flow().announce_downloads(&namespace.client, sizes(Side::Local));
    }

    async fn start(&self, action: &Action) -> Result<Outcome> {
        let Action { path, step } = action;
        let item = &self.items[path];
        let adds_file = matches!(step, Step::Copy(_) | Step::Compare | Step::Rename { .. });
        let is_blocked = adds_file && path.is_within_any(&self.unprotected.borrow());
        ensure!(!is_blocked, Busy::Blocked);
        self.await_rest_of_save(path, item, step).await?;
        self.journal.started(action, self.items);
        let set = |base| Update::Set(path.clone(), Box::new(base));
        let removed = |()| Update::Remove(path.clone());
        if matches!(step, Step::Copy(_)) && item.is_unchanged(Side::Local) {
            self.disk.trash.note_synced(path);
        }
        // The boxes keep the futures of cheap steps small.
        Ok(Outcome::Done(match step {
            Step::Forget => removed(()),
            Step::Record => set(self.copy_attributes(path, item, None, None).await?),
            Step::Attributes { mode, mtime } => {
                let changed = self.copy_attributes(path, item, *mode, *mtime).await;
                self.unprotected.borrow_mut().extend(changed.is_err().then(|| path.clone()));
                set(changed?)
            }
            Step::Delete(side) => self.delete(path, *side, node(item, *side)).await.map(removed)?,
            Step::MoveAside => self.move_aside(path).await.map(removed)?,
            Step::Mkdir(side) => set(self.mkdir(path, *side, node(item, side.other())).await?),
            Step::Rename { side, from } => {
                self.rename(from, path, *side).await?;
                Update::Move { from: from.clone(), to: path.clone() }
            }
            Step::Vacate(side) => {
                let to = conflict::candidates(&self.disk.root, path, "moved").find(|to| !self.items.contains_key(to));
                let to = to.ok_or(Busy::Changed)?;
                self.rename(path, &to, Some(*side)).await?;
                Update::Move { from: path.clone(), to }
            }
            Step::Copy(Side::Remote) => set(Box::pin(self.upload(path, item)).await?),
            Step::Copy(Side::Local) => return Box::pin(self.download(path, item, false)).await,
            Step::Compare => return self.settle(path, Box::pin(self.download(path, item, true)).await?).await,
        }))
    }

    /// Completes a comparison, which has staged the remote file if the contents differ.
    async fn settle(&self, path: &RelPath, mut outcome: Outcome) -> Result<Outcome> {
        let item = &self.items[path];
        if let Outcome::Done(Update::Set(_, base)) = &mut outcome {
            self.merge_modes(path, item, base).await?;
        }
        match outcome {
            Outcome::Staged { mut base, .. } if item.frozen == Some(Side::Local) => {
                // The remote file keeps its name too, so that the upload in the next round inherits its attributes.
                let ((dir, name), ino) = (self.conflict_place(path)?, base.nodes.remote.ino());
                let local = node(item, Side::Local);
                if local.kind == base.nodes.remote.kind {
                    self.merge_modes(path, item, &mut base).await?;
                }
                let link = Op::Upload(Upload::Link { ino, dir, name });
                self.remote.of(dir).tree.call(path.as_path().as_os_str(), link).await?;
                base.nodes.local = Node { stamp: Stamp::Outdated, ..local };
                Ok(Outcome::Done(Update::Set(path.clone(), base)))
            }
            outcome => Ok(outcome),
        }
    }

    fn install(&self, path: &RelPath, staged: &Staged, is_conflict: bool) -> Result<()> {
        ensure!(!git::is_rewriting(self.disk, path), Busy::Open);
        let install = if is_conflict { Disk::install_beside } else { Disk::install };
        install(self.disk, staged, path, self.items[path].now.local)
    }

    async fn move_aside(&self, path: &RelPath) -> Result<()> {
        if self.items[path].frozen != Some(Side::Local) {
            return self.disk.move_aside(path);
        }
        let from = self.place(path)?;
        self.remote.of(from.0).uploader.rename(from, self.conflict_place(path)?, Overwrite::Never).await?;
        Ok(())
    }

    /// The remote directory and name for a conflict copy. The name has the time, so a retry gets another one.
    fn conflict_place(&self, path: &RelPath) -> Result<(Ino, Name)> {
        let copy = conflict::candidates(&self.disk.root, path, "remote").next().ok_or(Busy::Changed)?;
        self.place(&copy)
    }

    async fn delete(&self, path: &RelPath, side: Side, old: Node) -> Result<()> {
        if side == Side::Local {
            return self.disk.remove(path, old);
        }
        let (dir, name) = self.place(path)?;
        if self.items[path].is_share() && !self.items[path].is_foreign_share {
            // Like `rmdir`, this must not hide files that a member has just added.
            self.remote.of(old.ino()).client.requests().catch_up(View::Getattr { ino: old.ino() }).await?;
            ensure!(self.remote.of(old.ino()).tree.entries(old.ino()).await?.is_empty(), Busy::Changed);
            let has_members = self.remote.keeps_folder(old.ino().namespace()).await?;
            ensure!(!has_members, RemoteError::HasMembers { path: path.to_string() });
        }
        let (namespace, old) = (self.remote.of(dir), self.items[path].share_link.as_deref().copied().unwrap_or(old));
        if old.is_dir() {
            namespace.tree.call(path.as_path().as_os_str(), Op::Delete(Delete::Rmdir { dir, name })).await?;
        } else {
            namespace
                .uploader
                .call_checked(Op::Delete(Delete::Unlink { dir, name }), Node::expected(Some(old)))
                .await?;
        }
        Ok(())
    }

    async fn mkdir(&self, path: &RelPath, side: Side, source: Node) -> Result<Base> {
        let mut nodes = Sides { local: source, remote: source };
        if side == Side::Local {
            nodes.local.id = self.disk.mkdir(path, source.mode)?.id;
        } else if let Some(root) = self.restore_link(path, source).await? {
            // Its entries wait for a scan of the share.
            nodes.remote.id = FileId::remote(root);
        } else {
            let place = self.place(path)?;
            nodes.remote =
                Node::remote(&self.remote.of(place.0).uploader.create(place, FileKind::Dir, source.mode, None).await?);
            self.new_dirs.borrow_mut().insert(path.clone(), nodes.remote.ino());
        }
        Ok(Base { nodes, content: Content::default() })
    }

    /// If the local directory was a share, links to that again and returns its root.
    async fn restore_link(&self, path: &RelPath, local: Node) -> Result<Option<Ino>> {
        let (place, share) = (self.place(path)?, self.remote.links.share_of(local.id, path));
        let Some(share) = share.filter(|_| !place.0.namespace().is_share()) else { return Ok(None) };
        self.remote.relink(share, path, place).await?;
        Ok(Some(Ino::root(share)))
    }

    async fn rename(&self, from: &RelPath, to: &RelPath, side: Option<Side>) -> Result<()> {
        let Some(side) = side else { return Ok(()) };
        let replaced = self.items.get(to).and_then(|target| target.now[side]);
        if side == Side::Local {
            let (scanned, now) = (node(&self.items[from], side), disk::stat(&self.disk.locate(from)?)?);
            ensure!((scanned.kind, scanned.id.ino) == (now.kind, now.id.ino), Busy::Changed);
            replaced.map_or(Ok(()), |old| self.disk.remove(to, old))?;
            return self.disk.rename(from, to);
        }
        if self.items[from].is_guessed_move {
            let (ino, (dir, _)) = (node(&self.items[from], side).ino(), self.place(from)?);
            Guess::new(ino, dir, from.name()).record(&self.remote.of(dir).tree, from.as_path().as_os_str()).await?;
        }
        let (from, to) = (self.place(from)?, self.place(to)?);
        self.remote.of(from.0).uploader.rename(from, to, Overwrite::Only(Node::expected(replaced))).await?;
        Ok(())
    }

    /// The remote directory and name of a path.
    fn place(&self, path: &RelPath) -> Result<(Ino, Name)> {
        let parent = path.parent();
        let scanned = || Some(self.items.get(&parent)?.now.remote.filter(Node::is_dir)?.ino());
        let dir = self.new_dirs.borrow().get(&parent).copied().or_else(scanned).ok_or(Busy::Blocked)?;
        Ok((dir, Name::new(path.name())?))
    }
}

fn node(item: &Item, side: Side) -> Node {
    item.now[side].expect("the planner has seen this side")
}
