//! Turns an item into events. The feed is behind the tree, so the server confirms each name that the kernel is to drop.

use super::Notifier;
use super::dirs::Dirs;
use super::items::{Item, ItemKind};
use super::names::{MAX_NAMES, Place};
use super::script::{Event, EventKind, FileEvent};
use kfs_engines::remote::Tree;
use kfs_engines::watch::{Arrival, Feed, MovedTree, WatchError, is_unclosed};
use kfs_fs::Stat;
use kfs_routing::is_virtual;
use proto::Ino;
use proto::message::FileKind;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

pub struct Planner<'a> {
    pub notifier: &'a Notifier,
    pub feed: &'a Feed,
    pub tree: &'a Tree,
    pub dirs: &'a Dirs,
}

pub enum Plan {
    Events(Vec<Event>),
    Walk(Box<MovedTree>),
}

impl Planner<'_> {
    pub async fn plan(&self, item: &Item) -> Result<Plan, WatchError> {
        Ok(Plan::Events(match (&item.kind, self.dirs.place(&item.path)) {
            (ItemKind::DirMovedFrom(from), to) => self.moved(self.dirs.place(from), to).await?,
            (_, None) => Vec::new(),
            (ItemKind::Appeared(kind), Some(place)) => vec![self.appeared(place, *kind).await?],
            (ItemKind::Vanished(kind), Some(place)) => vec![self.vanished(place, *kind).await?],
            (ItemKind::FileLeft, Some(place)) => self.file_left(place).await?,
            (ItemKind::Modified, Some(place)) => vec![Event { kind: EventKind::Modify, place, outdated: None }],
            (ItemKind::Exchanged, Some(place)) => vec![Event { kind: EventKind::Touch, place, outdated: None }],
            (ItemKind::Arrived(Arrival::Written, _), Some(place)) => vec![self.closed(place).await?],
            (ItemKind::Arrived(arrival, cursor), Some(place)) => match self.dirs.lookup(place.clone()).await? {
                Some(file) if file.kind == FileKind::File && !is_unclosed(&self.feed.client, file.ino).await? => {
                    vec![self.closed(place).await?]
                }
                Some(dir) if (*arrival, dir.kind) == (Arrival::Tree, FileKind::Dir) && self.is_held(dir.ino) => {
                    let walk = MovedTree::after(self.feed, item.path.clone(), dir.ino, *cursor);
                    return Ok(Plan::Walk(Box::new(walk)));
                }
                _ => Vec::new(),
            },
        }))
    }

    /// Whether the kernel has cached the inode.
    pub fn is_held(&self, ino: Ino) -> bool {
        self.notifier.emitter.names().stat(ino.0).is_some()
    }

    async fn appeared(&self, place: Place, mut kind: FileKind) -> Result<Event, WatchError> {
        if kind == FileKind::Symlink
            && let Some(link) = self.dirs.lookup(place.clone()).await?
            && link.folder_of().is_some()
        {
            kind = FileKind::Dir;
        }
        let outdated = self.outdated(&place).await?.map(|held| held.ino);
        Ok(Event { kind: EventKind::Create(kind), place, outdated })
    }

    async fn vanished(&self, place: Place, kind: FileKind) -> Result<Event, WatchError> {
        let outdated = self.outdated(&place).await?;
        let kind = match &outdated {
            Some(held) if self.is_share_dir(held) => EventKind::Delete(FileKind::Dir),
            Some(held) if (kind, held.kind) == (FileKind::Dir, FileKind::Dir) => {
                let elsewhere = self.tree.linked_inode(OsStr::from_bytes(&place.1), Ino(held.ino)).await?;
                if elsewhere.is_some() { EventKind::Delete(kind) } else { EventKind::DeleteSelf }
            }
            _ => EventKind::Delete(kind),
        };
        Ok(Event { kind, place, outdated: outdated.map(|held| held.ino) })
    }

    /// The events for watches on the files that have lost this name.
    async fn file_left(&self, place: Place) -> Result<Vec<Event>, WatchError> {
        let (files, mut events) = (self.notifier.emitter.names().files_at(&place), Vec::new());
        for file in files {
            if self.is_current(&place, &file).await? {
                continue;
            }
            let (event, count) = match self.tree.linked_inode(OsStr::from_bytes(&place.1), Ino(file.ino)).await? {
                None => (FileEvent::Unlink, (file.nlink as usize).clamp(1, MAX_NAMES)),
                Some(linked) if linked.nlink < file.nlink => (FileEvent::Attributes, 1),
                Some(_) => (FileEvent::Move, 1),
            };
            let kind = EventKind::OnFile(file.ino, event);
            events.extend(vec![Event { kind, place: place.clone(), outdated: Some(file.ino) }; count]);
        }
        Ok(events)
    }

    async fn moved(&self, from: Option<Place>, to: Option<Place>) -> Result<Vec<Event>, WatchError> {
        let mut events = Vec::new();
        if let Some(from) = from {
            events.push(self.vanished(from, FileKind::Dir).await?);
        }
        let Some(to) = to else { return Ok(events) };
        if let [Event { kind, outdated: Some(moved), .. }] = &mut events[..]
            && self.held(&to).is_none()
            && self.dirs.lookup(to.clone()).await?.is_some_and(|found| found.ino.0 == *moved)
        {
            *kind = EventKind::MoveTo(to);
            return Ok(events);
        }
        events.push(self.appeared(to, FileKind::Dir).await?);
        Ok(events)
    }

    async fn closed(&self, place: Place) -> Result<Event, WatchError> {
        let outdated = match self.held(&place) {
            Some(held) if held.kind != FileKind::File => self.outdated(&place).await?.map(|held| held.ino),
            _ => None,
        };
        Ok(Event { kind: EventKind::Close, place, outdated })
    }

    /// The inode that the kernel holds under this name, if the name no longer leads to it.
    async fn outdated(&self, place: &Place) -> Result<Option<Stat>, WatchError> {
        let Some(held) = self.held(place) else { return Ok(None) };
        Ok((!self.is_current(place, &held).await?).then_some(held))
    }

    async fn is_current(&self, place: &Place, held: &Stat) -> Result<bool, WatchError> {
        // Under a delegation, the server may not have this mount's own changes yet.
        let fs = self.notifier.volumes.get(self.feed.client.namespace());
        let cached = fs.and_then(|fs| fs.cached().leased_inode(place.0, &place.1));
        if is_virtual(held.ino) || cached == Some(Ino(held.ino)) {
            return Ok(true);
        }
        Ok(self
            .dirs
            .lookup(place.clone())
            .await?
            .is_some_and(|found| found.ino.0 == held.ino || found.kind == FileKind::Symlink && self.is_share_dir(held)))
    }

    /// The inode that the kernel has cached under this name.
    fn held(&self, (dir, name): &Place) -> Option<Stat> {
        self.notifier.emitter.names().get(*dir, name).cloned()
    }

    fn is_share_dir(&self, held: &Stat) -> bool {
        Ino(held.ino).namespace() != self.feed.client.namespace()
    }
}
