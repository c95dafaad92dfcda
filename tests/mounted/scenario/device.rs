//! A mount or a synced folder, with the process that serves it.

use anyhow::{Result, ensure};
use harness::cluster::Invocation;
use harness::{Cluster, Mount, Process};
use serde_json::Value;
use std::path::{Path, PathBuf};

pub struct Device {
    pub name: &'static str,
    pub user: &'static str,
    /// The remote directory that the device shows, as a path in its owner's home.
    pub root: &'static Path,
    pub dir: PathBuf,
    mount: Option<Mount>,
    sync: Option<Process>,
}

impl Device {
    /// A device that shows `/` is a mount.
    pub fn new(cluster: &Cluster, name: &'static str, user: &'static str, root: &'static str) -> Result<Device> {
        Ok(Device { name, user, root: Path::new(root), dir: cluster.mountpoint()?, mount: None, sync: None })
    }

    pub fn is_mount(&self) -> bool {
        self.root == Path::new("/")
    }

    pub fn local(&self, remote: impl AsRef<Path>) -> PathBuf {
        self.dir.join(remote.as_ref().strip_prefix(self.root).expect("the device shows this path"))
    }

    /// A command in the local copy of `dir`. It also has a default login, so that a wrong path does harm.
    pub fn kfs(&self, cluster: &Cluster, dir: impl AsRef<Path>, args: &[&str]) -> Invocation {
        let mut invocation = cluster.kfs(self.user, args);
        invocation.command.current_dir(self.local(dir));
        invocation
    }

    pub fn start(&mut self, cluster: &Cluster) -> Result<()> {
        if self.is_mount() {
            self.mount = Some(cluster.mount_at(self.user, "noatime", &self.dir)?);
        } else {
            let mut sync = self.kfs(cluster, self.root, &["sync", "."]).command;
            self.sync = Some(Process::start(self.name, &mut sync, &cluster.dir().join(self.name))?);
        }
        Ok(())
    }

    /// Sends SIGKILL.
    pub fn kill(&mut self) {
        (self.mount, self.sync) = (None, None);
    }

    pub fn is_syncing(&mut self) -> bool {
        self.sync.as_mut().is_some_and(|sync| sync.ended().is_none())
    }

    /// The status of a folder whose sync must be running.
    pub fn status(&mut self, cluster: &Cluster) -> Result<Value> {
        ensure!(self.is_syncing(), "the sync of {} has ended", self.name);
        let status = self.kfs(cluster, self.root, &["status", "--json", "."]).run()?;
        let status: Value = serde_json::from_slice(&status.stdout).unwrap_or_default();
        // Until sync has started, the status is that of its last run.
        Ok(if status["pid"].is_null() { Value::Null } else { status })
    }
}
