//! Watches the local directories that scans list, and knows when inotify can miss changes.

use super::events::Events;
use super::host;
use super::path::RelPath;
use notify::event::{AccessKind, AccessMode, ModifyKind};
use notify::{ErrorKind, Event, EventKind, RecommendedWatcher, RecursiveMode, Watcher};
use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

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

/// Forgetting a deletion costs a search of the folder.
const MAX_DELETIONS: usize = 65_536;

pub struct LocalWatcher {
    /// The paths that were deleted, and not created again.
    deleted: Arc<Mutex<BTreeSet<PathBuf>>>,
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
        LocalWatcher {
            root: root.to_owned(),
            events,
            watcher: None,
            deleted: Arc::default(),
            has_lost_events: Arc::default(),
            warning: None,
        }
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

    /// Whether the path's node is known to be deleted, and not moved.
    pub fn has_seen_deletion(&self, path: &RelPath) -> bool {
        let is_reliable = self.warning.is_none() && !self.has_lost_events.load(Ordering::SeqCst);
        is_reliable && self.deleted.lock().unwrap_or_else(PoisonError::into_inner).contains(path.as_path())
    }

    fn begin_full_scan(&mut self) {
        self.warning = None;
        let kind = rustix::fs::statfs(&self.root).map(|disk| disk.f_type as u32);
        if let Some((_, name)) = SHARED_FILESYSTEMS.iter().find(|(shared, _)| kind == Ok(*shared)) {
            self.poll(&format!("inotify can miss changes on {name}"), "a folder on a local disk syncs sooner");
        }
        if self.has_lost_events.swap(false, Ordering::SeqCst) || self.watcher.is_none() {
            (self.watcher, self.deleted) = (None, Arc::default());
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
        let deleted = Arc::clone(&self.deleted);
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
            for path in event.paths.iter().filter_map(|path| path.strip_prefix(&root).ok()) {
                note_deletion(&mut deleted.lock().unwrap_or_else(PoisonError::into_inner), path, event.kind);
                events.changed_locally(path.as_os_str().as_bytes(), is_tree);
            }
        })
    }

    fn poll(&mut self, cause: &str, advice: &str) {
        self.warning = Some(format!("{cause}, so sync polls for local changes; {advice}"));
    }
}

fn note_deletion(deleted: &mut BTreeSet<PathBuf>, path: &Path, kind: EventKind) {
    match kind {
        EventKind::Remove(_) if deleted.len() >= MAX_DELETIONS => deleted.clear(),
        EventKind::Remove(_) => _ = deleted.insert(path.to_owned()),
        // A new directory can have entries before it has a watch.
        EventKind::Create(_) | EventKind::Modify(ModifyKind::Name(_)) => {
            let inside = deleted.range(path.to_owned()..).take_while(|other| other.starts_with(path));
            for other in Vec::from_iter(inside.cloned()) {
                deleted.remove(&other);
            }
        }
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
        sh("mkdir d moved unwatched; touch d/again file last");
        let mut watcher = LocalWatcher::new(dir.path(), Arc::default());
        for path in ["", "d", "moved"] {
            watcher.watch(&path.into());
        }
        sh("rm -r d; mkdir d; touch d/again; mv d/again file moved unwatched; rm last");
        let is_deleted = |path: &str| watcher.has_seen_deletion(&path.into());
        assert!((0..6000).any(|_| {
            std::thread::sleep(Duration::from_millis(10));
            is_deleted("last")
        }));
        assert_eq!(["d", "d/again", "file", "moved"].map(is_deleted), [false; 4]);
    }
}
