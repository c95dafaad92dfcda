//! The operations on all of a user's files: watching, `df`, `status` and purging.

use super::twin::{Entry, Tree, Twin};
use crate::shared;
use anyhow::{Context, Result, ensure};
use harness::cluster::COMMAND_BOUND;
use mount::{ChangeKind, FeedCursor, Kfs};
use std::collections::BTreeSet;
use std::path::Path;

/// A job that processes finished files, and that resumes from its cursor after each operation.
pub struct Arrivals {
    kfs: Kfs,
    cursor: FeedCursor,
}

impl Arrivals {
    pub fn start(twin: &Twin) -> Result<Arrivals> {
        let kfs = Kfs::connect(&crate::library::access(&twin.user))?;
        let cursor = kfs.watch_closed("/top", None)?.cursor();
        Ok(Arrivals { kfs, cursor })
    }

    /// Fails unless the job learns of each file that has new content at its path.
    pub fn expect(&mut self, old: &Tree, new: &Tree) -> Result<()> {
        let text = |tree: &Tree, path: &Path| match tree.get(path) {
            Some(Entry::File { text, .. }) => Some(text.clone()),
            _ => None,
        };
        let arrived = new.keys().filter(|path| text(new, path).is_some_and(|now| Some(now) != text(old, path)));
        let mut missing = BTreeSet::from_iter(arrived.map(|path| Path::new("/").join(path)));
        if missing.is_empty() {
            return Ok(());
        }
        let mut watcher = self.kfs.watch_closed("/top", Some(self.cursor))?;
        while !missing.is_empty() {
            let event = watcher.recv_timeout(COMMAND_BOUND)?.with_context(|| format!("the watch omits {missing:?}"))?;
            missing.retain(|path| {
                *path != event.path && !(event.kind == ChangeKind::Rescan && path.starts_with(&event.path))
            });
        }
        self.cursor = watcher.cursor();
        Ok(())
    }
}

/// A purge of all files leaves the same in both twins: no history, and a healthy mount.
pub fn compare_purges(twins: [&Twin; 2], tree: &Tree) -> Result<()> {
    let dirs =
        Vec::from_iter(tree.iter().filter(|(_, entry)| matches!(entry, Entry::Dir { .. })).map(|(path, _)| path));
    let script = r#"
        for name in $(kfs snapshot list --json | jq -r .name); do kfs snapshot delete --yes $name >&2; done
        kfs history purge --yes --with-shares >&2
        for dir in "$@"; do kfs ls --deleted /$dir; done
        kfs df --json | jq '.history_bytes + .snapshot_bytes'; kfs status $MOUNT | wc -l"#;
    for twin in twins {
        shared().server_command(&["user", "history", &twin.user, "--protect", "none", "--yes"]).finish()?;
        let mut shell = twin.shell(script);
        shell.command.args(&dirs);
        let left = shell.finish()?.text();
        ensure!(left == "0\n1\n", "the purge of {} leaves {left:?}", twin.user);
    }
    Ok(())
}
