//! Filesystems on a [`TestCluster`], without a kernel.

use crate::cluster::{TestCluster, ticking_clock};
use crate::logs;
use kfs_client::{Client, WaitLimit};
use kfs_fs::{Caller, Fs, FsConfig, Owners};
use proto::clock::Clock;
use proto::log::Topic;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

pub const CALLER: Caller = Caller { uid: 0, gid: 0, umask: 0 };

pub const OWNERS: Owners =
    Owners { keep_numbers: true, uid: 1000, gid: 1001, every_uid: false, every_gid: false, umask: 0 };

/// A timeout that covers all calls of one test on a busy machine.
pub fn wait_limit() -> WaitLimit {
    WaitLimit::within(Duration::from_secs(300))
}

impl TestCluster {
    pub async fn fs(&self) -> Fs {
        self.fs_at("/").await
    }

    pub async fn fs_at(&self, path: &str) -> Fs {
        self.fs_with_options(path, OWNERS, false).await
    }

    /// A filesystem whose reads update atime.
    pub async fn fs_with_relatime(&self) -> Fs {
        self.fs_with_options("/", OWNERS, true).await
    }

    /// A filesystem rooted at `path`, with this owner mapping.
    pub async fn fs_with_owners(&self, path: &str, owners: Owners) -> Fs {
        self.fs_with_options(path, owners, false).await
    }

    /// A filesystem that sends request records one at a time, each after `record_delay`.
    pub async fn fs_slow(&self, record_delay: Duration) -> Fs {
        self.fs_slow_on(Topic::Requests, record_delay).await
    }

    /// Like [`TestCluster::fs_slow`], for any topic.
    pub async fn fs_slow_on(&self, topic: Topic, record_delay: Duration) -> Fs {
        let client = self.client_on(logs::slow(Arc::clone(&self.log), topic, record_delay)).await;
        TestCluster::open_fs(client, "/", OWNERS, true).await
    }

    /// Like [`TestCluster::fs_slow`], with a switch that holds back requests.
    pub async fn fs_slow_and_held(&self, record_delay: Duration) -> (Fs, watch::Sender<bool>) {
        let (held, is_held) = watch::channel(false);
        let slow = logs::slow(Arc::clone(&self.log), Topic::Requests, record_delay);
        let client = self.client_on(logs::held(slow, Topic::Requests, is_held)).await;
        (TestCluster::open_fs(client, "/", OWNERS, true).await, held)
    }

    /// A filesystem whose client uses this clock.
    pub async fn fs_with_clock(&self, clock: Clock) -> Fs {
        let client = self.client_with(Arc::clone(&self.log), clock).await;
        TestCluster::open_fs(client, "/", OWNERS, false).await
    }

    /// A filesystem, and a switch that holds back its records on `topic`.
    pub async fn fs_held(&self, topic: Topic) -> (Fs, watch::Sender<bool>) {
        self.fs_held_with(topic, |_| ()).await
    }

    pub async fn fs_held_with(&self, topic: Topic, change: impl FnOnce(&mut FsConfig)) -> (Fs, watch::Sender<bool>) {
        let (held, is_held) = watch::channel(false);
        let client = self.client_on(logs::held(Arc::clone(&self.log), topic, is_held)).await;
        (TestCluster::configured(client, change).await, held)
    }

    /// Like [`TestCluster::fs_held`], with a journal of this size.
    pub async fn fs_held_with_journal(&self, topic: Topic, journal_bytes: u64) -> (Fs, watch::Sender<bool>) {
        let (held, is_held) = watch::channel(false);
        let mut config = self.client_config(logs::held(Arc::clone(&self.log), topic, is_held), ticking_clock());
        config.journal.as_mut().expect("has one").max_bytes = journal_bytes;
        (TestCluster::configured(Client::connect(config).await.expect("logs in"), |_| ()).await, held)
    }

    /// A filesystem whose appends to `topic` are all rejected.
    pub async fn fs_refused(&self, topic: Topic) -> Fs {
        let client = self.client_on(logs::refusing(Arc::clone(&self.log), topic)).await;
        TestCluster::open_fs(client, "/", OWNERS, false).await
    }

    /// A filesystem with a modified configuration.
    pub async fn fs_with(&self, change: impl FnOnce(&mut FsConfig)) -> Fs {
        TestCluster::configured(self.client().await, change).await
    }

    async fn configured(client: Client, change: impl FnOnce(&mut FsConfig)) -> Fs {
        let mut config = FsConfig::new(OWNERS);
        change(&mut config);
        Fs::open_root(client, config, Path::new("/"), &wait_limit()).await.expect("opens")
    }

    async fn fs_with_options(&self, path: &str, owners: Owners, relatime: bool) -> Fs {
        TestCluster::open_fs(self.client().await, path, owners, relatime).await
    }

    async fn open_fs(client: Client, path: &str, owners: Owners, relatime: bool) -> Fs {
        let wait_limit = client.patience();
        let config = FsConfig { relatime, ..FsConfig::new(owners) };
        Fs::open_root(client, config, Path::new(path), &wait_limit).await.expect("opens")
    }
}

/// Every name in a directory, including `.` and `..`.
pub async fn all_names(fs: &Fs, dir: u64) -> Vec<Vec<u8>> {
    let (handle, wait_limit) = (fs.directories().opendir(dir), wait_limit());
    let (mut names, mut offset) = (Vec::new(), 0);
    loop {
        let entries = fs.directories().readdir(handle, offset, true, &wait_limit).await.expect("lists");
        let Some(last) = entries.last() else { break };
        offset = last.offset;
        names.extend(entries.into_iter().map(|entry| entry.name));
    }
    fs.directories().releasedir(handle).expect("it is open");
    names
}
