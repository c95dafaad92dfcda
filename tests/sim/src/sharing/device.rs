//! One device's work in one share. It attempts reads and writes regardless of its role, and checks each success against
//! the ledger.

use super::ledger::{DeviceId, File, Ledger};
use crate::cluster::fs_config;
use crate::rng::Rng;
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use kfs_client::{Client, JournalConfig};
use kfs_fs::error::FsError;
use kfs_fs::{Caller, Fs, FsConfig, NewNode, ROOT};
use kfs_support::random::Random;
use proto::NamespaceId;
use proto::message::{FileKind, Role};
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep};

#[derive(Clone)]
pub struct Worker {
    pub id: DeviceId,
    pub home: Client,
    pub share: NamespaceId,
    pub ledger: Ledger,
}

impl Worker {
    pub async fn work(self, journal: Option<JournalConfig>, mut rng: Rng, until: Instant) -> Result<()> {
        let mut opened = None;
        while Instant::now() < until {
            sleep(Duration::from_millis(rng.range(0, 5000))).await;
            match &opened {
                None => opened = open(&self.home, self.share, journal.clone()).await.ok(),
                Some(fs) if rng.chance(400) => self.write(fs, &mut rng).await?,
                Some(fs) => self.read_newest(fs).await?,
            }
        }
        if let Some(fs) = opened {
            fs.client().clone().close().await;
        }
        Ok(())
    }

    /// After all faults: the device has exactly its last role, and sees all synced files and no forbidden one.
    pub async fn verify(self) -> Result<()> {
        let Worker { id, share, .. } = self;
        let expected = self.ledger.highest_role(share, id, Instant::now());
        let opened = open(&self.home, share, None).await;
        let role = opened.as_ref().map(|fs| fs.client().role());
        ensure!(role.ok() == expected, "{id} should be {expected:?} in {share:?}, but gets {role:?}");
        let Ok(fs) = opened else { return Ok(()) };
        for file in self.ledger.files(share) {
            let content = read_file(&fs, &file.name).await;
            ensure!(content.is_err() || self.may_have_written(&file), "{} exists without write access", file.name);
            if file.is_synced {
                let content = content.with_context(|| format!("{id} cannot read the synced file {}", file.name))?;
                ensure!(content == file.content, "the synced file {} has other content", file.name);
            }
        }
        fs.client().clone().close().await;
        Ok(())
    }

    async fn write(&self, fs: &Fs, rng: &mut Rng) -> Result<()> {
        let (name, started) = (format!("{}-{:x}", self.id, rng.next()), Instant::now());
        let content = Random::new(rng.next()).bytes(*rng.pick(&[10, 10, 6000, 12_000]));
        let is_synced = write_file(fs, &name, &content).await.is_ok();
        let file = File { name, content, author: self.id, started, is_synced };
        if is_synced {
            ensure!(self.may_have_written(&file), "{} was synced without write access", file.name);
            self.ledger.succeeded(format_args!("{} is synced in {}", file.name, self.share.0));
        }
        self.ledger.add_file(self.share, file);
        Ok(())
    }

    async fn read_newest(&self, fs: &Fs) -> Result<()> {
        let Worker { id, share, .. } = *self;
        let Some(file) = self.ledger.files(share).into_iter().rfind(|file| file.is_synced) else { return Ok(()) };
        match read_file(fs, &file.name).await {
            Ok(content) => {
                let role = self.ledger.highest_role(share, id, file.started);
                ensure!(role.is_some(), "{id} read {}, which was written after it lost access", file.name);
                ensure!(content == file.content, "{id} read other content from {}", file.name);
                self.ledger.succeeded(format_args!("{id} read {}", file.name));
            }
            Err(error @ FsError::Sealed { .. }) if self.ledger.highest_role(share, id, Instant::now()).is_some() => {
                bail!("{id} cannot decrypt {}: {error}", file.name);
            }
            Err(_) => {}
        }
        Ok(())
    }

    fn may_have_written(&self, file: &File) -> bool {
        self.ledger.highest_role(self.share, file.author, file.started).is_some_and(Role::can_write)
    }
}

/// Opens a share as a filesystem that uploads content above 8 KiB as chunks.
pub async fn open(home: &Client, share: NamespaceId, journal: Option<JournalConfig>) -> Result<Fs> {
    let client = home.open_share(share, journal).await?;
    let (wait_limit, config) = (client.patience(), FsConfig { inline_bytes: 8 << 10, ..fs_config() });
    Ok(Fs::open_root(client, config, Path::new("/"), &wait_limit).await?)
}

/// Creates and syncs a file in the root directory.
pub async fn write_file(fs: &Fs, name: &str, content: &[u8]) -> Result<(), FsError> {
    let (wait_limit, caller) = (fs.client().patience(), Caller { uid: 1000, gid: 1000, umask: 0 });
    let node = NewNode { kind: FileKind::File, mode: 0o644, rdev: 0 };
    let ino = fs.names().mknod(caller, ROOT, name.as_bytes(), node, &wait_limit).await?.ino;
    let handle = fs.files().open(ino, false, &wait_limit).await?.handle;
    let written =
        fs.files().write(handle, 0, content, &wait_limit).await.and(fs.files().fsync(handle, &wait_limit).await);
    fs.files().release(handle).and(written)
}

/// Reads up to 1 MiB of a file in the root directory.
pub async fn read_file(fs: &Fs, name: &str) -> Result<Bytes, FsError> {
    let wait_limit = fs.client().patience();
    let ino = fs.names().lookup(ROOT, name.as_bytes(), &wait_limit).await?.ino;
    let handle = fs.files().open(ino, false, &wait_limit).await?.handle;
    let content = fs.files().read(handle, 0, 1 << 20, &wait_limit).await;
    fs.files().release(handle).and(content)
}
