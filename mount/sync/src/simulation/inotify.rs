//! Reads one folder's real inotify events without a thread, and delivers them late or never.

use super::files::is_reserved;
use super::trace::{note, now_ms, sleep_ms};
use crate::events::{Departure, Departures, Events};
use crate::model::RelPath;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use std::collections::BTreeMap;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const MAX_DELAY_MS: i64 = 1500;

pub struct Inotify {
    root: PathBuf,
    fd: OwnedFd,
    watches: BTreeMap<i32, RelPath>,
    events: Arc<Events>,
    pub delay_ms: i64,
    pub loses_every: Option<u32>,
    count: u32,
    last_due_ms: i64,
}

impl Inotify {
    pub fn new(root: &Path) -> Inotify {
        Inotify {
            root: root.to_owned(),
            fd: inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).unwrap(),
            watches: BTreeMap::new(),
            events: Arc::default(),
            delay_ms: 0,
            loses_every: None,
            count: 0,
            last_due_ms: 0,
        }
    }

    /// A new process has no watches.
    pub fn restart(&mut self, events: Arc<Events>) {
        self.watches.clear();
        self.events = events;
    }

    pub fn watch(&mut self, dir: &Path) {
        let names = WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE;
        let flags = names | WatchFlags::ATTRIB | WatchFlags::MODIFY | WatchFlags::CLOSE_WRITE;
        if let Ok(watch) = inotify::add_watch(&self.fd, self.root.join(dir), flags) {
            self.watches.insert(watch, RelPath::new(dir.as_os_str().as_bytes()));
        }
    }

    pub fn rescan(&mut self) {
        self.loses_every = None;
        self.events.rescan(RelPath::default());
    }

    pub fn is_idle(&self) -> bool {
        self.last_due_ms < now_ms()
    }

    /// Returns the files whose ctime has changed.
    pub fn drain(&mut self) -> Vec<PathBuf> {
        let (mut buffer, mut found) = ([MaybeUninit::uninit(); 512], Vec::new());
        let mut reader = inotify::Reader::new(&self.fd, &mut buffer);
        let mut sources = BTreeMap::new();
        while let Ok(event) = reader.next() {
            let Some((dir, name)) = self.watches.get(&event.wd()).zip(event.file_name()) else { continue };
            let path = dir.join(name.to_bytes());
            let (mut departures, flags) = (self.events.departures(), event.events());
            if self.loses_every.is_some() {
                *departures = Departures::default();
            } else if flags.contains(ReadFlags::DELETE) {
                departures.ended(path.clone(), Departure::Deleted);
            } else if flags.contains(ReadFlags::MOVED_FROM) {
                sources.insert(event.cookie(), path.clone());
                departures.ended(path.clone(), Departure::Left);
            } else if flags.intersects(ReadFlags::CREATE | ReadFlags::MOVED_TO) {
                departures.created(&path);
                if let Some(from) = sources.remove(&event.cookie()) {
                    departures.ended(from, Departure::Renamed(path.clone()));
                }
            }
            // The notify crate ends these watches.
            if event.events().intersects(ReadFlags::MOVED_FROM | ReadFlags::DELETE) {
                self.watches.retain(|_, dir| !dir.is_within(&path));
            }
            found.extend((!is_reserved(&path)).then(|| (path, event.events())));
        }
        found.iter().for_each(|(path, flags)| self.deliver(path.clone(), *flags));
        found.iter().map(|(path, _)| self.root.join(path.as_path())).collect()
    }

    fn deliver(&mut self, path: RelPath, flags: ReadFlags) {
        self.count += 1;
        let is_tree = !flags.intersects(ReadFlags::ATTRIB | ReadFlags::MODIFY | ReadFlags::CLOSE_WRITE);
        let is_lost = self.loses_every.is_some_and(|nth| self.count.is_multiple_of(nth));
        if is_tree {
            let device = self.root.file_name().unwrap().display();
            note(format_args!("  {device}: {flags:?} {path}{}", if is_lost { " (lost)" } else { "" }));
        }
        if !is_lost {
            let delay_ms = ((self.last_due_ms - now_ms()).max(0) + self.delay_ms).min(MAX_DELAY_MS);
            self.last_due_ms = now_ms() + delay_ms;
            let events = Arc::clone(&self.events);
            tokio::spawn(async move {
                sleep_ms(delay_ms).await;
                events.changed_locally(path.bytes(), is_tree);
            });
        }
    }
}
