//! One watch and one cursor cover a directory and the shared folders below it.

use super::cluster::{Cluster, simulate};
use super::users::{User, grant_to_bob, replace};
use kfs_engines::error::Result;
use kfs_engines::remote::Remote;
use kfs_engines::report::Silent;
use kfs_engines::shares::members;
use kfs_engines::watch::{Folders, Select, Watch, WatchError};
use proto::message::{FeedCursor, FileKind};
use std::path::Path;
use std::time::Duration;

const IDLE: Duration = Duration::from_secs(5);

struct Site<'a> {
    cluster: Cluster,
    alice: Remote,
    bob: Remote,
    dir: &'a Path,
}

#[test]
fn a_cursor_resumes_in_old_and_new_shares() {
    with_site(async |site| {
        site.write("/in/old/before").await?;
        site.share("/in/old").await?;
        let mut running = site.watch("/in", None, Select::Finished, Folders::Included).await?;
        let start = running.cursor();
        site.write("/in/new/before").await?;
        site.share("/in/new").await?;
        for path in ["/Shared/alice/old/a", "/Shared/alice/new/b"] {
            replace(&*site.bob.enter(path.as_ref()).await?, path.as_ref(), b"").await?;
        }
        site.write("/elsewhere/c").await?;
        site.write("/in/d").await?;
        let expected = ["Close /in/new/before", "Close /in/old/a", "Close /in/new/b", "Close /in/d"];
        assert_eq!(drain(&mut running).await?, expected);
        let mut resumed = site.watch("/in", Some(start), Select::Finished, Folders::Included).await?;
        assert_eq!(drain(&mut resumed).await?, expected);
        Ok(())
    });
}

#[test]
fn a_moved_folder_is_a_directory_whose_files_arrive() {
    with_site(async |site| {
        site.write("/out/top/lab/sub/a").await?;
        site.write("/out/top/b").await?;
        site.write("/in/c").await?;
        site.share("/out/top/lab").await?;
        let mut finished = site.watch("/in", None, Select::Finished, Folders::Included).await?;
        let mut all = site.watch("/in", None, Select::All, Folders::Included).await?;
        site.alice.rename("/out/top".as_ref(), "/in".as_ref()).await?;
        assert_eq!(drain(&mut finished).await?, ["Close /in/top/b", "Close /in/top/lab/sub/a"]);
        site.alice.rename("/in/top/lab".as_ref(), "/in/crew".as_ref()).await?;
        assert_eq!(drain(&mut finished).await?, ["Close /in/crew/sub/a"]);
        site.alice.rename("/in/crew/sub/a".as_ref(), "/in/crew/d".as_ref()).await?;
        assert_eq!(drain(&mut finished).await?, ["Close /in/crew/d"]);
        for (path, kind) in [("/in/top", FileKind::Dir), ("/in/crew", FileKind::Dir), ("/in/crew/d", FileKind::File)] {
            let change = all.next().await?;
            assert_eq!((&change.path[..], change.file_kind), (path.as_bytes(), kind));
        }

        let mut existing = site.watch("/", None, Select::Finished, Folders::Included).await?;
        existing.include_existing().await?;
        assert!(drain(&mut existing).await?.contains(&"Close /in/crew/d".to_owned()));
        Ok(())
    });
}

#[test]
fn a_directory_that_is_shared_during_a_walk_is_not_lost() {
    with_site(async |site| {
        for path in ["/in/a", "/in/b", "/in/lab/c"] {
            site.write(path).await?;
        }
        let mut watch = site.watch("/in", None, Select::Finished, Folders::Included).await?;
        watch.include_existing().await?;
        watch.next().await?;
        site.share("/in/lab").await?;
        assert_eq!(drain(&mut watch).await?[1..], ["Rescan /in/lab"]);
        Ok(())
    });
}

#[test]
fn a_cursor_from_a_watch_without_shares_gets_one_rescan_for_each() {
    with_site(async |site| {
        site.write("/in/lab/a").await?;
        site.share("/in/lab").await?;
        let mut without = site.watch("/in", None, Select::Finished, Folders::Omitted).await?;
        let start = without.cursor();
        site.write("/in/lab/missed").await?;
        let mut with = site.watch("/in", Some(start), Select::Finished, Folders::Included).await?;
        site.write("/in/lab/b").await?;
        site.write("/in/c").await?;
        assert_eq!(drain(&mut with).await?, ["Rescan /in/lab", "Close /in/lab/b", "Close /in/c"]);
        assert_eq!(drain(&mut without).await?, ["Close /in/c"]);
        Ok(())
    });
}

#[test]
fn a_watch_continues_when_its_path_is_shared_and_ends_when_that_is_given_away() {
    with_site(async |site| {
        site.write("/in/a").await?;
        let mut running = site.watch("/in", None, Select::All, Folders::Included).await?;
        site.share("/in").await?;
        site.write("/in/b").await?;
        assert_eq!(drain(&mut running).await?, ["Create /in/b"]);
        site.write("/in/c").await?;
        let mut resumed = site.watch("/in", Some(running.cursor()), Select::All, Folders::Included).await?;
        assert_eq!(drain(&mut resumed).await?, ["Create /in/c"]);

        let mut above = site.watch("/", None, Select::Finished, Folders::Included).await?;
        members::transfer(&site.alice, "/in".as_ref(), &grant_to_bob(site.dir), &Silent).await?;
        site.write("/in/foreign").await?;
        assert!(matches!(drain(&mut resumed).await, Err(WatchError::ShareMoved(_))));
        assert_eq!(drain(&mut above).await?, ["Rescan /in"]);
        Ok(())
    });
}

fn with_site(test: impl AsyncFnOnce(&Site) -> Result<()> + Send) {
    let run = async |dir: &Path| {
        let cluster = Cluster::from_template(dir).await?;
        let alice = cluster.connect(User::Alice).await?;
        let bob = cluster.connect(User::Bob).await?;
        Box::pin(test(&Site { cluster, alice, bob, dir })).await
    };
    simulate(0, run).unwrap();
}

impl Site<'_> {
    async fn write(&self, path: &str) -> Result<()> {
        self.alice.mkdir(Path::new(path).parent().unwrap().as_os_str(), true, 0o755).await?;
        replace(&*self.alice.enter(path.as_ref()).await?, path.as_ref(), b"text").await
    }

    async fn share(&self, path: &str) -> Result<()> {
        Box::pin(members::grant(&self.alice, path.as_ref(), &grant_to_bob(self.dir), &Silent)).await.map(drop)
    }

    async fn watch(&self, path: &str, since: Option<FeedCursor>, select: Select, folders: Folders) -> Result<Watch> {
        Ok(Watch::open(&self.cluster.connect(User::Alice).await?, path.as_ref(), since, select, folders).await?)
    }
}

/// The kind and path of each change until the feed is idle.
async fn drain(watch: &mut Watch) -> Result<Vec<String>, WatchError> {
    let mut lines = Vec::new();
    while let Ok(change) = tokio::time::timeout(IDLE, watch.next()).await {
        let change = change?;
        lines.push(format!("{:?} {}", change.kind, String::from_utf8_lossy(&change.path)));
    }
    Ok(lines)
}
