//! Routing against a real server, in virtual time. Bob owns the share `team`, which Alice made from a directory of hers.

use anyhow::{Context, Result};
use kfs_cluster::simulated::cluster::{Cluster, simulate, user_name};
use kfs_cluster::simulated::trace::sleep_ms;
use kfs_cluster::simulated::users::{User, grant_to_bob};
use kfs_cluster::{OWNERS, wait_limit};
use kfs_engines::report::Silent;
use kfs_engines::shares::members::{self, Grant};
use kfs_fs::error::FsError;
use kfs_fs::{Caller, Fs, FsConfig, ROOT, Stat};
use kfs_routing::{RouteError, Router, Volumes, is_past, is_virtual};
use proto::Ino;
use proto::message::{FileKind, Folder, RenameHow, Role};
use std::ffi::OsStr;
use std::path::Path;
use std::sync::Arc;

const TEAM_TARGET: &[u8] = b".kfs-shared/alice/team";
/// The thread that makes the calls. No process has this id.
const TID: u32 = u32::MAX;

struct Mount {
    router: Router,
    volumes: Arc<Volumes>,
}

impl Mount {
    async fn of(cluster: &Cluster, user: User, path: &str) -> Result<Mount> {
        let volumes = Volumes::start(open_fs(cluster, user, path).await?, None).await;
        Ok(Mount { router: Router::new(volumes.clone()), volumes })
    }

    /// The inode at a path. Symlinks are not followed.
    async fn find(&self, path: &str) -> Result<u64> {
        let mut dir = ROOT;
        for name in path.split('/').map(str::as_bytes) {
            let real = async |fs: Fs| fs.names().lookup(dir, name, &wait_limit()).await;
            let entry = self.router.lookup(dir, name, TID, real, &wait_limit()).await?;
            dir = entry.stat.with_context(|| format!("{path} is absent"))?.ino;
        }
        Ok(dir)
    }

    async fn stat(&self, path: &str) -> Result<Stat> {
        let (stat, _) = self.router.getattr(self.find(path).await?, TID, &wait_limit()).await?;
        Ok(Stat { covering: None, ..stat })
    }

    /// The names and kinds in a directory's first page, without the dots.
    async fn list(&self, dir: u64) -> Result<Vec<(String, FileKind)>> {
        let handle = self.volumes.root().directories().opendir(dir);
        let entries = self.router.readdir((dir, handle), 0, true, TID, &wait_limit()).await?;
        entries.into_iter().skip(2).map(|entry| Ok((String::from_utf8(entry.name)?, entry.kind))).collect()
    }
}

async fn open_fs(cluster: &Cluster, user: User, path: &str) -> Result<Fs> {
    let client = kfs_client::Client::connect(cluster.login(user, cluster.log.clone())).await?;
    Ok(Fs::open_root(client, FsConfig::new(OWNERS), Path::new(path), &wait_limit()).await?)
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
fn a_link_or_copy_stays_in_one_namespace() {
    with_cluster(async |cluster, _| {
        let mount = Mount::of(cluster, User::Bob, "/").await?;
        let team = mount.find(".kfs-shared/alice/team").await?;
        let art = mount.find(".kfs-shared/alice/team/art").await?;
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
        for path in ["Shared", ".kfs-shared/alice", "Documents/.kfs-history"] {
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
        let file = mount.find(".kfs-shared/alice/club/e").await?;
        assert!(mount.router.readable(file).is_ok());
        assert!(matches!(mount.router.writable(file), Err(RouteError::ReadOnly)));
        let club = mount.find(".kfs-shared/alice/club").await?;
        assert!(matches!(mount.router.for_rename(club, ROOT), Err(RouteError::ReadOnly)));

        let alice = cluster.connect(User::Alice).await?;
        members::revoke(&alice, OsStr::new("/Documents/club"), user_name(User::Bob)).await?;
        sleep_ms(5_000).await;
        assert!(matches!(mount.router.readable(file), Err(RouteError::Denied)));
        assert!(mount.find(".kfs-shared/alice/club").await.is_err());
        Ok(())
    });
}

#[test]
fn a_loss_outlasts_the_access_to_its_share() {
    with_cluster(async |cluster, dir| {
        share_club(cluster, dir, Role::Writer).await?;
        let mount = Mount::of(cluster, User::Bob, "/").await?;
        let file = mount.find(".kfs-shared/alice/club/e").await?;
        mount.router.nearest(file).flusher().lose_mapped_write(file, 5);

        let alice = cluster.connect(User::Alice).await?;
        members::revoke(&alice, OsStr::new("/Documents/club"), user_name(User::Bob)).await?;
        sleep_ms(60_000).await;
        assert_eq!(mount.volumes.all().len(), 1);
        let losses = mount.volumes.root().flusher().losses().take_unreported();
        assert!(matches!(&losses[..], [loss] if loss.contains("club") && loss.contains("mapping")), "{losses:?}");
        Ok(())
    });
}

#[test]
fn an_idle_share_closes_and_opens_again() {
    with_cluster(async |cluster, _| {
        let mount = Mount::of(cluster, User::Bob, "/").await?;
        assert_eq!(mount.volumes.all().len(), 1);
        let file = mount.find(".kfs-shared/alice/team/f").await?;
        assert_eq!(mount.volumes.all().len(), 2);
        sleep_ms(620_000).await;
        assert!(matches!(mount.router.readable(file), Err(RouteError::Closed)));
        assert_eq!(mount.find(".kfs-shared/alice/team/f").await?, file);
        assert!(mount.router.readable(file).is_ok());
        Ok(())
    });
}

#[test]
fn a_mount_of_a_subdirectory_reaches_no_share_outside_it() {
    with_cluster(async |cluster, _| {
        let home = Mount::of(cluster, User::Alice, "/").await?;
        assert!(home.router.for_symlink(ROOT, TEAM_TARGET).is_ok());

        let work = Mount::of(cluster, User::Alice, "/Documents/work").await?;
        assert!(work.find("Shared").await.is_err());
        assert!(matches!(work.router.for_symlink(ROOT, TEAM_TARGET), Err(RouteError::Denied)));
        assert!(work.router.for_symlink(ROOT, b"b").is_ok());
        Ok(())
    });
}

#[test]
fn a_folder_with_members_moves_only_within_the_home() {
    with_cluster(async |cluster, dir| {
        share_club(cluster, dir, Role::Writer).await?;
        let mount = Mount::of(cluster, User::Alice, "/").await?;
        let documents = mount.find("Documents").await?;
        let team = mount.find(".kfs-shared/alice/team").await?;
        let rename = async |from_dir: u64, name: &str, to_dir: u64| {
            let places = [(from_dir, name.as_bytes()), (to_dir, &b"moved"[..])];
            let fs = mount.router.for_rename(from_dir, to_dir).unwrap();
            mount.router.rename(&fs, places, RenameHow::Replace, None, &wait_limit()).await.map_err(|e| e.errno())
        };
        assert_eq!(rename(documents, "club", team).await, Err(libc::EBUSY));
        assert_eq!(rename(ROOT, "Documents", team).await, Err(libc::EBUSY));
        assert_eq!(rename(documents, "work", team).await, Err(libc::EXDEV));
        assert_eq!(rename(documents, "club", ROOT).await, Ok(()));
        let redirect = mount.find(".kfs-shared/alice/club").await?;
        assert_eq!(mount.router.readlink(redirect, &wait_limit()).await?, "../../moved");
        Ok(())
    });
}

#[test]
fn a_folder_is_removed_only_without_files_and_members() {
    with_cluster(async |cluster, dir| {
        share_club(cluster, dir, Role::Writer).await?;
        let mount = Mount::of(cluster, User::Alice, "/Documents").await?;
        let rmdir = async || mount.router.rmdir(mount.volumes.root(), (ROOT, b"club"), &wait_limit()).await;
        let club = mount.find("club").await?;
        assert_eq!(rmdir().await.map_err(|error| error.errno()), Err(libc::ENOTEMPTY));
        mount.router.nearest(club).names().unlink(club, b"e", &wait_limit()).await?;
        assert!(matches!(rmdir().await, Err(FsError::HasMembers)));

        let alice = cluster.connect(User::Alice).await?;
        members::revoke(&alice, OsStr::new("/Documents/club"), user_name(User::Bob)).await?;
        rmdir().await?;
        assert!(mount.find("club").await.is_err());
        Ok(())
    });
}

#[test]
fn a_long_listing_opens_no_share() {
    with_cluster(async |cluster, dir| {
        let alice = cluster.connect(User::Alice).await?;
        alice.mkdir(OsStr::new("/many"), false, 0o755).await?;
        for number in 0..10 {
            let path = format!("/many/{number}");
            alice.mkdir(OsStr::new(&path), false, 0o750 + number % 8).await?;
            members::grant(&alice, OsStr::new(&path), &grant_to_bob(dir), &Silent).await?;
        }
        let mount = Mount::of(cluster, User::Alice, "/many").await?;
        let mut listed = Vec::new();
        for (name, kind) in mount.list(ROOT).await? {
            assert_eq!(kind, FileKind::Dir);
            listed.push((mount.stat(&name).await?, name));
        }
        assert_eq!((listed.len(), mount.volumes.all().len()), (10, 1));

        // Another thread does not use the listing, and nor does a later call.
        mount.router.getattr(listed[0].0.ino, TID - 1, &wait_limit()).await?;
        assert_eq!(mount.volumes.all().len(), 2);
        sleep_ms(2_500).await;
        for (stat, name) in &listed {
            assert_eq!(mount.stat(name).await?, *stat);
            assert!(mount.router.readable(stat.ino).is_ok());
        }
        Ok(())
    });
}

/// Bob has received `team`, so its folder is as unknown to the server as that of a share of 0.1.
#[test]
fn a_mount_registers_an_unknown_folder_before_it_shows_the_link() {
    with_cluster(async |cluster, _| {
        let (fs, bob) = (open_fs(cluster, User::Bob, "/").await?, Caller { uid: 1000, gid: 1000, umask: 0 });
        let link = fs.names().symlink(bob, ROOT, b"team", TEAM_TARGET, &wait_limit()).await?;
        fs.names().symlink(bob, ROOT, b"copy", TEAM_TARGET, &wait_limit()).await?;
        assert_eq!(fs.client().account().shares().await?[0].folder, Folder::Unknown);

        let mount = Mount::of(cluster, User::Bob, "/").await?;
        assert_eq!(mount.stat("team").await?.kind, FileKind::Dir);
        assert_eq!(mount.stat("copy").await?.kind, FileKind::Symlink);
        assert_eq!(mount.volumes.shares()[0].folder, Folder::At(Ino(link.ino)));
        Ok(())
    });
}

#[test]
fn a_mount_registers_folders_without_being_used() {
    with_cluster(async |cluster, _| {
        let mount = Mount::of(cluster, User::Bob, "/").await?;
        assert_eq!(mount.volumes.shares()[0].folder, Folder::Unknown);
        sleep_ms(10_000).await;
        assert_eq!(mount.volumes.shares()[0].folder, Folder::Missing);
        Ok(())
    });
}
