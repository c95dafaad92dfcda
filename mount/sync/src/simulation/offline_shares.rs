//! What a mount with `offline_reads` keeps of a share that is idle or revoked.

use super::cluster::{Cluster, simulate, user_name};
use super::link::{Gate, Link};
use super::script::User;
use super::trace::sleep_ms;
use anyhow::Result;
use bytes::Bytes;
use kfs_client::Client;
use kfs_fs::{Fs, FsConfig, Owners};
use kfs_routing::Volumes;
use proto::NamespaceId;
use std::path::Path;
use std::sync::Arc;

const MINUTE_MS: i64 = 60_000;

#[test]
fn an_idle_share_stays_readable_offline() {
    with_share(async |_, link, volumes, share| {
        let open = async || volumes.open(share, &volumes.home().patience()).await;
        let online = read(&open().await?).await?;
        sleep_ms(11 * MINUTE_MS).await;
        link.stall(10 * MINUTE_MS);
        assert_eq!(read(&open().await?).await?, online);
        Ok(())
    });
}

#[test]
fn a_revoked_share_is_closed() {
    with_share(async |owner, _, volumes, share| {
        read(&volumes.open(share, &volumes.home().patience()).await?).await?;
        owner.account().revoke_share(share, &user_name(User::Alice)).await?;
        sleep_ms(5_000).await;
        assert!(volumes.open(share, &volumes.home().patience()).await.is_err());
        Ok(())
    });
}

#[test]
fn an_outage_does_not_unlock_the_mount_of_a_revoked_share() {
    with_share(async |owner, link, volumes, share| {
        let fs = mount(volumes.home().open_share(share, None).await?).await?;
        read(&fs).await?;
        owner.account().revoke_share(share, &user_name(User::Alice)).await?;
        sleep_ms(MINUTE_MS).await;
        link.stall(10 * MINUTE_MS);
        sleep_ms(3 * MINUTE_MS).await;
        assert!(read(&fs).await.is_err() && fs.client().health().is_login_refused());
        Ok(())
    });
}

/// Passes the owner's client, and the link and mount of a member.
fn with_share(test: impl AsyncFnOnce(&Client, &Link, &Arc<Volumes>, NamespaceId) -> Result<()> + Send) {
    let run = async |dir: &Path| {
        let cluster = Cluster::from_template(dir).await?;
        let (owner, link) = (cluster.connect(User::Bob).await?, Link::new(cluster.log.clone(), Gate::default(), 5));
        let home = mount(Client::connect(cluster.login(User::Alice, link.connect())).await?).await?;
        let volumes = Volumes::start(home, None).await;
        let share = volumes.shares()[0].namespace;
        test(&owner.client, &link, &volumes, share).await
    };
    simulate(0, run).unwrap();
}

async fn mount(client: Client) -> Result<Fs> {
    let owners = Owners { keep_numbers: true, uid: 1000, gid: 1000, every_uid: false, every_gid: false, umask: 0 };
    let wait_limit = client.patience();
    let config = FsConfig { offline_reads: true, ..FsConfig::new(owners) };
    Ok(Fs::open_root(client, config, Path::new("/"), &wait_limit).await?)
}

async fn read(share: &Fs) -> Result<Bytes> {
    let wait_limit = &share.client().patience();
    let file = share.names().lookup(share.client().root().0, b"f", wait_limit).await?;
    let handle = share.files().open(file.ino, false, wait_limit).await?.handle;
    let data = share.files().read(handle, 0, 100, wait_limit).await?;
    share.files().release(handle)?;
    Ok(data)
}
