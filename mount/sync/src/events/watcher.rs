//! Watches the local directories that scans list, and knows when inotify can miss changes.

use super::{Departure, Departures, Events};
use crate::model::{RelPath, host};
use notify::event::{AccessKind, AccessMode, ModifyKind, RenameMode};
use notify::{ErrorKind, Event, EventKind, RecommendedWatcher, RecursiveMode, Watcher};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Filesystems whose files can change without this kernel, by their `statfs` type.
const SHARED_FILESYSTEMS: [(u32, &str); 13] = [
    (0x6573_5546, "FUSE"),
    (0x6969, "NFS"),
    (0xff53_4d42, "SMB"),
    (0xfe53_4d42, "SMB"),
    (0x0102_1997, "9P"),
    (0x00c3_6400, "CephFS"),
    (0x5346_414f, "AFS"),
    (0x6b41_4653, "AFS"),
    (0x0116_1970, "GFS2"),
    (0x7461_636f, "OCFS2"),
    (0x0bd0_0bd0, "Lustre"),
    (0x4750_4653, "GPFS"),
    (0x786f_4256, "vboxsf"),
];

pub struct LocalWatcher {
    root: PathBuf,
    events: Arc<Events>,
    watcher: Option<RecommendedWatcher>,
    /// After a lost rename, the watcher knows directories by their old paths and can drop their watches.
    has_lost_events: Arc<AtomicBool>,
    /// Why changes can go unnoticed, so that sync has to poll.
    pub warning: Option<String>,
}

impl LocalWatcher {
    pub fn new(root: &Path, events: Arc<Events>) -> LocalWatcher {
        LocalWatcher { root: root.to_owned(), events, watcher: None, has_lost_events: Arc::default(), warning: None }
    }

    /// Watching the root begins a full scan, which watches every directory again.
    pub fn watch(&mut self, dir: &RelPath) {
        if let Some(host) = host::simulated() {
            return host.watch(&self.root, dir.as_path());
        }
        if dir.is_root() {
            self.begin_full_scan();
        }
        let Some(watcher) = &mut self.watcher else { return };
        // The scan reports a directory that is unreadable or gone.
        let watched = watcher.watch(&self.root.join(dir.as_path()), RecursiveMode::NonRecursive);
        if watched.is_err_and(|error| matches!(error.kind, ErrorKind::MaxFilesWatch)) {
            self.poll("the inotify watch limit is reached", "raise the sysctl fs.inotify.max_user_watches");
        }
    }

    /// Whether the file at `path` was deleted or moved. `None` if inotify saw neither, or may have lost events.
    pub fn departure(&self, path: &RelPath) -> Option<Departure> {
        self.events.departures().of(path).filter(|_| self.is_reliable())
    }

    /// See [`Departures::sources_of`].
    pub fn sources_of(&self, path: &RelPath) -> Vec<RelPath> {
        if self.is_reliable() { self.events.departures().sources_of(path) } else { Vec::new() }
    }

    fn is_reliable(&self) -> bool {
        self.warning.is_none() && !self.has_lost_events.load(Ordering::SeqCst)
    }

    fn begin_full_scan(&mut self) {
        self.warning = None;
        let kind = rustix::fs::statfs(&self.root).map(|disk| disk.f_type as u32);
        if let Some((_, name)) = SHARED_FILESYSTEMS.iter().find(|(shared, _)| kind == Ok(*shared)) {
            self.poll(&format!("inotify can miss changes on {name}"), "a folder on a local disk syncs sooner");
        }
        if self.has_lost_events.swap(false, Ordering::SeqCst) || self.watcher.is_none() {
            self.watcher = None;
            *self.events.departures() = Departures::default();
            match self.start() {
                Ok(watcher) => self.watcher = Some(watcher),
                Err(error) => self
                    .poll(&format!("cannot use inotify ({error})"), "raise the sysctl fs.inotify.max_user_instances"),
            }
        }
    }

    fn start(&self) -> notify::Result<RecommendedWatcher> {
        let (root, events, has_lost_events) =
            (self.root.clone(), Arc::clone(&self.events), Arc::clone(&self.has_lost_events));
        notify::recommended_watcher(move |event: notify::Result<Event>| {
            let Some(event) = event.ok().filter(|event| !event.need_rescan()) else {
                has_lost_events.store(true, Ordering::SeqCst);
                return events.rescan(RelPath::default());
            };
            let is_tree = match event.kind {
                EventKind::Access(AccessKind::Close(AccessMode::Write)) => false,
                EventKind::Access(_) => return,
                EventKind::Modify(kind) => matches!(kind, ModifyKind::Name(_)),
                _ => true,
            };
            let paths = event.paths.iter().filter_map(|path| path.strip_prefix(&root).ok());
            let paths = Vec::from_iter(paths.map(|path| RelPath::new(path.as_os_str().as_bytes())));
            note_event(&mut events.departures(), event.kind, &paths);
            paths.iter().for_each(|path| events.changed_locally(path.bytes(), is_tree));
        })
    }

    fn poll(&mut self, cause: &str, advice: &str) {
        self.warning = Some(format!("{cause}, so sync polls for local changes; {advice}"));
    }
}

fn note_event(departures: &mut Departures, kind: EventKind, paths: &[RelPath]) {
    match (kind, paths) {
        (EventKind::Remove(_), [path]) => departures.ended(path.clone(), Departure::Deleted),
        (EventKind::Modify(ModifyKind::Name(RenameMode::From)), [path]) => {
            departures.ended(path.clone(), Departure::Left)
        }
        (EventKind::Modify(ModifyKind::Name(RenameMode::Both)), [from, to]) => {
            departures.ended(from.clone(), Departure::Renamed(to.clone()))
        }
        (EventKind::Create(_) | EventKind::Modify(ModifyKind::Name(_)), [path]) => departures.created(path),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_move_is_never_seen_as_a_deletion() {
        let dir = tempfile::tempdir().unwrap();
        let sh = |script: &str| {
            assert!(
                std::process::Command::new("sh").args(["-ec", script]).current_dir(&dir).status().unwrap().success()
            );
        };
        sh("mkdir d moved unwatched; touch d/again file k last");
        let mut watcher = LocalWatcher::new(dir.path(), Arc::default());
        for path in ["", "d", "moved"] {
            watcher.watch(&path.into());
        }
        sh("rm -r d; mkdir d; touch d/again; mv d/again file moved unwatched; sed -i 1d k; mv k k2; mv k2 k3; rm last");
        let is_deleted = |path: &str| watcher.departure(&path.into()) == Some(Departure::Deleted);
        assert!((0..6000).any(|_| {
            std::thread::sleep(Duration::from_millis(10));
            is_deleted("last")
        }));
        assert_eq!(["d", "d/again", "file", "moved"].map(is_deleted), [false; 4]);
        assert_eq!(watcher.sources_of(&"k3".into())[..2], ["k2".into(), "k".into()]);
    }
}
