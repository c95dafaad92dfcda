//! Load for an upgrade: synced folders and a mount that all write into one remote directory.

use crate::USER;
use harness::cluster::READY_BOUND;
use harness::programs::Programs;
use harness::tree::Random;
use harness::writers::Writer;
use harness::{Cluster, Mount, Process, Scratch, run, sh};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

const REMOTE: &str = "synced";
const WRITE_INTERVAL: Duration = Duration::from_millis(300);
/// More than a chunk, so that it needs a download.
const MARKER_BYTES: usize = 600 << 10;

pub struct SyncedFolders {
    /// The folders, and the directory on the mount.
    roots: Vec<PathBuf>,
    /// One for each root, in a subdirectory that is named after its index.
    writers: Vec<Writer>,
    syncs: Vec<Process>,
    random: Random,
    scratch: Scratch,
}

impl SyncedFolders {
    /// Syncs one folder with each of `programs`, and leaves the last of them selected.
    pub fn start(cluster: &mut Cluster, mount: &Mount, programs: impl IntoIterator<Item = Programs>) -> SyncedFolders {
        let mut folders = SyncedFolders {
            roots: Vec::new(),
            writers: Vec::new(),
            syncs: Vec::new(),
            random: Random::new(1),
            scratch: Scratch::new("folders"),
        };
        for programs in programs {
            folders.add(cluster, programs);
        }
        folders.write_in(mount.join(REMOTE));
        folders
    }

    /// Syncs one more folder with `programs`, and leaves them selected.
    pub fn add(&mut self, cluster: &mut Cluster, programs: Programs) {
        let index = self.syncs.len();
        let root = self.scratch.join(index.to_string());
        cluster.use_programs(programs);
        cluster.kfs(USER, &["sync", "--once", "--init", &format!("/{REMOTE}")]).arg(&root).finish().unwrap();
        let mut command = cluster.kfs(USER, &["sync"]).arg(&root).command;
        self.syncs.push(Process::start(&format!("sync {index}"), &mut command, &root.with_extension("log")).unwrap());
        self.write_in(root);
    }

    fn write_in(&mut self, root: PathBuf) {
        self.writers.push(Writer::start(root.join(self.roots.len().to_string()), WRITE_INTERVAL).unwrap());
        self.roots.push(root);
        self.wait_for_progress();
    }

    /// Waits until a new file from each root has reached all the others.
    pub fn wait_for_progress(&mut self) {
        let (content, mut copies) = (self.random.bytes(MARKER_BYTES), Vec::new());
        for root in &self.roots {
            let name = format!("marker-{:x}", self.random.number());
            fs::write(root.join(&name), &content).unwrap();
            copies.extend(self.roots.iter().map(|root| root.join(&name)));
        }
        for copy in copies {
            let arrived = || fs::read(&copy).ok().filter(|read| *read == content);
            run::wait_for(&format!("{copy:?}"), READY_BOUND, arrived).unwrap();
        }
    }

    /// Checks that every root and `fresh` have all writes, and that no sync reported an error or a conflict.
    pub fn verify(mut self, fresh: &Mount) {
        self.wait_for_progress();
        let ledgers = Vec::from_iter(self.writers.iter_mut().map(|writer| writer.finish().unwrap()));
        for root in &self.roots {
            let compare = || sh(root, r#"diff -rq -x .kfs . "$1""#, &[&fresh.join(REMOTE)]);
            run::wait_for("equal trees", READY_BOUND, || compare().ok()).or_else(|_| compare()).unwrap();
        }
        for (index, ledger) in ledgers.iter().enumerate() {
            ledger.verify(&fresh.join(REMOTE).join(index.to_string())).unwrap();
        }
        for (index, sync) in self.syncs.iter_mut().enumerate() {
            assert_eq!(sync.ended(), None, "sync {index} has ended");
            let output = sync.output();
            assert!(output.lines().all(is_routine), "sync {index} reported:\n{output}");
        }
    }
}

/// A writer's log can grow faster than a busy machine uploads it, with or without an upgrade.
fn is_routine(line: &str) -> bool {
    let is_busy_log = line.contains("/log") && line.contains("it keeps changing");
    line.starts_with("kfs: syncing ") || line.contains(" INFO ") || is_busy_log
}
