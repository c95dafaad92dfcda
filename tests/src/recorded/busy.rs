//! Records a cluster with work in progress, and the files of a killed mount.
//!
//! Both the checkpoint and the log after it hold a delegation, a lock, a queued request, a quota and history.

use super::{
    CALLER, NEW, Recorder, Recording, USER, admin, client_config, connect, open, start, tree, user_spec, wait_limit,
    write,
};
use crate::run::Scratch;
use crate::tree::Random;
use anyhow::{Context, Result, ensure};
use kfs_client::{Client, ClientConfig, JournalConfig, Secret};
use kfs_fs::disk_cache::{DiskCache, DiskCacheConfig};
use kfs_fs::{Fs, LockCall, ROOT};
use proto::log::altered::Altered;
use proto::log::memory::MemoryLog;
use proto::log::{Log, Topic};
use proto::login::{DeviceCredential, DeviceSecret};
use proto::message::{LockKind, LockMode, LockRange, Quota, UserName};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The killed mount's user. It has no quota, so that it can write while disconnected.
const DEVICE_USER: &str = "laptop";
/// The killed mount's directory. It is recorded as part of the data directory.
const MOUNT_DIR: &str = "mount";
const QUOTA: Quota = Quota { bytes: Some(1 << 30), inodes: Some(10_000) };
const CACHED: (&str, usize) = ("cached", 70_000);
/// One file travels inside its request, the other as a chunk.
const JOURNALED: [(&str, usize); 2] = [("inline", 1_000), ("chunked", 270_000)];
/// Time for background work that offers nothing to wait on.
const SETTLE: Duration = Duration::from_millis(500);

impl Recording {
    /// Records this version with locks held and changes unsent.
    pub async fn make_busy(scratch: &Scratch) -> Result<Recording> {
        let data = scratch.join("data");
        server::storage::data::init(&data, &scratch.join("recovery.key"))?;
        let mount_dir = data.join(MOUNT_DIR);
        std::fs::create_dir(&mount_dir)?;
        let device = DeviceCredential {
            user: DEVICE_USER.into(),
            device: "recorded".into(),
            secret: DeviceSecret::random(),
            brokers: None,
        };
        device.write(&mount_dir.join("credential"))?;

        let log = Arc::new(Recorder(MemoryLog::new()));
        let server = start(&data, &log)?;
        let mut admin = admin(&data, &log).await?;
        admin.user_add(&[user_spec(USER, None)?, user_spec(DEVICE_USER, Some(device))?]).await?;
        admin.user_quota(&UserName::new(USER)?, |_| QUOTA).await?;
        let (client, fs) = device_mount(log.clone(), &mount_dir).await?;
        write(&fs, ROOT, CACHED.0, &content(CACHED.1)).await?;
        drop(fs);
        client.close().await;

        let (disconnect, is_disconnected) = watch::channel(false);
        let link = Altered::held(log.clone(), |topic, _| topic == Topic::Requests, is_disconnected);
        let (_client, killed) = device_mount(Arc::new(link), &mount_dir).await?;
        // Fills the disk cache.
        tree(&killed).await?;
        let (_client, holder) = connect(log.clone()).await?;
        let (_client, waiter) = connect(log.clone()).await?;
        contend(&holder, &waiter, "checkpointed").await?;
        server.stop()?;

        let server = start(&data, &log)?;
        contend(&holder, &waiter, "logged").await?;
        let recorded_tree = tree(&holder).await?;
        let mut unsent = Vec::new();
        for (name, bytes) in JOURNALED {
            let (_, file) = killed.files().create(CALLER, ROOT, name.as_bytes(), 0o644, NEW, &wait_limit()).await?;
            unsent.push((file.handle, content(bytes)));
        }
        disconnect.send(true)?;
        for (handle, content) in unsent {
            killed.files().write(handle, 0, &content, &wait_limit()).await?;
            let synced = tokio::time::timeout(SETTLE, killed.files().fsync(handle, &wait_limit())).await;
            ensure!(synced.is_err(), "fsync returned although the mount is disconnected");
        }
        server.crash();
        Recording::capture(&data, &log.0, recorded_tree)
    }

    /// Checks the quota, then mounts with the killed mount's credential, journal and disk cache.
    pub async fn resume_busy(&self, data: &Path) -> Result<()> {
        let log = self.restore_log().await?;
        let server = start(data, &log)?;
        let (_, usage) = admin(data, &log).await?.usage(&UserName::new(USER)?).await?;
        ensure!(usage.quota == QUOTA, "the quota changed to {:?}", usage.quota);

        let (client, fs) = device_mount(log, &data.join(MOUNT_DIR)).await?;
        client.durability().sync(&wait_limit()).await?;
        let found = tree(&fs).await?;
        for (name, bytes) in JOURNALED.into_iter().chain([CACHED]) {
            let node = found.get(&format!("/{name}")).with_context(|| format!("the file {name} is missing"))?;
            ensure!(node.content == Some(*blake3::hash(&content(bytes)).as_bytes()), "the file {name} differs");
        }
        ensure!(fs.config().tier.as_ref().is_some_and(|cache| cache.status().hits > 0), "the disk cache was not used");
        drop(fs);
        client.close().await;
        Ok(server.stop()?)
    }
}

/// Leaves a file with history that `holder` has locked and `waiter` waits for, and a directory delegated to `holder`.
async fn contend(holder: &Fs, waiter: &Fs, name: &str) -> Result<()> {
    let p = &wait_limit();
    let ino = write(holder, ROOT, name, b"first version").await?;
    let waiting = waiter.files().open(ino, false, p).await?.handle;
    waiter.files().write(waiting, 0, b"second version", p).await?;
    waiter.files().fsync(waiting, p).await?;

    let lock = LockCall { owner: 1, kind: Some(LockKind::Flock), pid: 1, range: LockRange::WHOLE };
    let held = holder.files().open(ino, false, p).await?.handle;
    holder.files().lock(held, lock, LockMode::Exclusive, true, p).await?;
    let waiter = waiter.clone();
    tokio::spawn(async move { waiter.files().lock(waiting, lock, LockMode::Exclusive, true, &wait_limit()).await });
    tokio::time::sleep(SETTLE).await;

    let dir = holder.names().mkdir(CALLER, ROOT, format!("{name}.d").as_bytes(), 0o755, p).await?.ino;
    write(holder, dir, "delegated", &content(5_000)).await?;
    Ok(holder.client().durability().sync(p).await?)
}

async fn device_mount(log: Arc<dyn Log>, dir: &Path) -> Result<(Client, Fs)> {
    let config = ClientConfig {
        user: UserName::new(DEVICE_USER)?,
        secret: Secret::Device(DeviceCredential::read(&dir.join("credential"))?),
        journal: Some(JournalConfig::new(dir.join("journals"), 64 << 20)),
        ..client_config(log)?
    };
    let cache = DiskCache::start(&DiskCacheConfig { dir: dir.join("cache"), max_bytes: 64 << 20 })?;
    open(config, Some(Arc::new(cache))).await
}

fn content(bytes: usize) -> Vec<u8> {
    Random::new(bytes as u64).bytes(bytes)
}
