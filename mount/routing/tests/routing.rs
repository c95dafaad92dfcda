//! Routing against a real server, in virtual time. Bob owns the share `team`, which Alice made from a directory of hers.

use anyhow::{Context, Result};
use kfs_cluster::simulated::cluster::{Cluster, simulate, user_name};
use kfs_cluster::simulated::trace::sleep_ms;
use kfs_cluster::simulated::users::{User, grant_to_bob};
use kfs_cluster::{OWNERS, wait_limit};
use kfs_engines::report::Silent;
use kfs_engines::shares::members::{self, Grant};
use kfs_fs::{Fs, FsConfig, ROOT};
use kfs_routing::{RouteError, Router, Volumes, is_past, is_virtual};
use kfs_sys::options::MountOptions;
use proto::Ino;
use proto::message::{FileKind, Role};
use std::ffi::OsStr;
use std::path::Path;
use std::sync::Arc;

struct Mount {
    router: Router,
    volumes: Arc<Volumes>,
}

impl Mount {
    async fn of(cluster: &Cluster, user: User, path: &str) -> Result<Mount> {
        Mount::with(cluster, user, path, MountOptions::default()).await
    }

    async fn with(cluster: &Cluster, user: User, path: &str, options: MountOptions) -> Result<Mount> {
        let client = kfs_client::Client::connect(cluster.login(user, cluster.log.clone())).await?;
        let root = Fs::open_root(client, FsConfig::new(OWNERS), Path::new(path), &wait_limit()).await?;
        let volumes = Volumes::start(root, None).await;
        Ok(Mount { router: Router::new(volumes.clone(), &options), volumes })
    }

    /// The inode at a path. Symlinks are not followed.
    async fn find(&self, path: &str) -> Result<u64> {
        let mut dir = ROOT;
        for name in path.split('/').map(str::as_bytes) {
            let real = async |fs: Fs| fs.lookup(dir, name, &wait_limit()).await;
            let entry = self.router.lookup(dir, name, 0, real, &wait_limit()).await?;
            dir = entry.stat.with_context(|| format!("{path} is absent"))?.ino;
        }
        Ok(dir)
    }
}

fn with_cluster(test: impl AsyncFnOnce(&Cluster, &Path) -> Result<()> + Send) {
    simulate(0, async |dir: &Path| test(&Cluster::from_template(dir).await?, dir).await).unwrap();
}

/// Alice shares her directory `club` with Bob.
async fn share_club(cluster: &Cluster, dir: &Path, role: Role) -> Result<()> {
    let alice = cluster.connect(User::Alice).await?;
    members::grant(&alice, OsStr::new("/Documents/club"), &Grant { role, ..grant_to_bob(dir) }, &Silent).await?;
    Ok(())
}

#[test]
fn a_rename_stays_in_one_namespace() {
    with_cluster(async |cluster, _| {
        let mount = Mount::of(cluster, User::Bob, "/").await?;
        let team = mount.find("Shared/alice/team").await?;
        let art = mount.find("Shared/alice/team/art").await?;
        assert!(Ino(art).namespace().is_share());
        assert!(mount.router.writable_from(team, art).is_ok());
        assert!(matches!(mount.router.writable_from(ROOT, art), Err(RouteError::CrossShare)));
        assert!(matches!(mount.router.writable_from(art, ROOT), Err(RouteError::CrossShare)));
        Ok(())
    });
}

#[test]
fn the_list_of_shares_and_the_past_are_read_only() {
    with_cluster(async |cluster, _| {
        let mount = Mount::of(cluster, User::Alice, "/").await?;
        for path in ["Shared", "Shared/alice", "Documents/.kfs-history"] {
            let ino = mount.find(path).await?;
            assert!(is_virtual(ino), "{path}");
            assert_eq!(is_past(ino), path.ends_with("history"), "{path}");
            assert!(matches!(mount.router.writable(ino), Err(RouteError::ReadOnly)), "{path}");
        }
        assert!(matches!(mount.router.for_mkdir(ROOT, b"Shared"), Err(RouteError::Denied)));
        assert!(mount.router.for_mkdir(ROOT, b"other").is_ok());
        Ok(())
    });
}

#[test]
fn a_reader_cannot_write_and_a_former_member_cannot_read() {
    with_cluster(async |cluster, dir| {
        share_club(cluster, dir, Role::Reader).await?;
        let mount = Mount::of(cluster, User::Bob, "/").await?;
        let file = mount.find("Shared/alice/club/e").await?;
        assert!(mount.router.readable(file).is_ok());
        assert!(matches!(mount.router.writable(file), Err(RouteError::ReadOnly)));

        let alice = cluster.connect(User::Alice).await?;
        members::revoke(&alice, OsStr::new("/Documents/club"), user_name(User::Bob)).await?;
        sleep_ms(5_000).await;
        assert!(matches!(mount.router.readable(file), Err(RouteError::Denied)));
        assert!(mount.find("Shared/alice/club").await.is_err());
        Ok(())
    });
}

#[test]
fn a_loss_outlasts_the_access_to_its_share() {
    with_cluster(async |cluster, dir| {
        share_club(cluster, dir, Role::Writer).await?;
        let mount = Mount::of(cluster, User::Bob, "/").await?;
        let file = mount.find("Shared/alice/club/e").await?;
        mount.router.nearest(file).lose_mapped_write(file, 5);

        let alice = cluster.connect(User::Alice).await?;
        members::revoke(&alice, OsStr::new("/Documents/club"), user_name(User::Bob)).await?;
        sleep_ms(60_000).await;
        assert_eq!(mount.volumes.all().len(), 1);
        let losses = mount.volumes.root().losses().take_unreported();
        assert!(matches!(&losses[..], [loss] if loss.contains("club") && loss.contains("mapping")), "{losses:?}");
        Ok(())
    });
}

#[test]
fn an_idle_share_closes_and_opens_again() {
    with_cluster(async |cluster, _| {
        let mount = Mount::of(cluster, User::Bob, "/").await?;
        assert_eq!(mount.volumes.all().len(), 1);
        let file = mount.find("Shared/alice/team/f").await?;
        assert_eq!(mount.volumes.all().len(), 2);
        sleep_ms(620_000).await;
        assert!(matches!(mount.router.readable(file), Err(RouteError::Closed)));
        assert_eq!(mount.find("Shared/alice/team/f").await?, file);
        assert!(mount.router.readable(file).is_ok());
        Ok(())
    });
}

#[test]
fn a_mount_of_a_subdirectory_reaches_no_share_outside_it() {
    with_cluster(async |cluster, _| {
        let home = Mount::of(cluster, User::Alice, "/").await?;
        let target = home.router.readlink(home.find("Documents/team").await?, &wait_limit()).await?;
        assert!(home.router.for_symlink(ROOT, &target).is_ok());

        let work = Mount::of(cluster, User::Alice, "/Documents/work").await?;
        assert!(work.find("Shared").await.is_err());
        assert!(matches!(work.router.for_symlink(ROOT, &target), Err(RouteError::Denied)));
        assert!(work.router.for_symlink(ROOT, b"b").is_ok());
        Ok(())
    });
}

#[test]
fn share_dirs_shows_a_link_to_a_share_as_its_root() {
    with_cluster(async |cluster, dir| {
        share_club(cluster, dir, Role::Writer).await?;
        for (share_dirs, kind) in [(false, FileKind::Symlink), (true, FileKind::Dir)] {
            let options = MountOptions { share_dirs, ..MountOptions::default() };
            let mount = Mount::with(cluster, User::Alice, "/", options).await?;
            let (stat, _) = mount.router.getattr(mount.find("Documents/club").await?, &wait_limit()).await?;
            assert_eq!((stat.kind, Ino(stat.ino).namespace().is_share()), (kind, share_dirs));
        }
        Ok(())
    });
}
