//! The first `kfs share` of a folder: its question, its round trips, and a kill after each of them.

use super::cluster::{Cluster, ROUND_TRIP_MS, simulate, with_cluster};
use super::link::{Gate, Link};
use super::tree_commands::within;
use super::users::{User, grant_to_bob, replace};
use kfs_engines::error::Result;
use kfs_engines::history::original;
use kfs_engines::remote::{Remote, Tree, join};
use kfs_engines::report::{Reporter, Silent};
use kfs_engines::shares::{folder, members};
use proto::Name;
use proto::message::{Op, Upload};
use std::ffi::OsStr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const FOREVER_MS: i64 = 1 << 32;

#[test]
fn a_first_share_of_30_files_waits_only_for_dependent_steps() {
    with_cluster(async |near, far, dir| {
        for number in 0..30 {
            let parent = format!("/t/a{}/b{}", number % 2, number / 2 % 3);
            near.mkdir(parent.as_ref(), true, 0o755).await?;
            replace(near, format!("{parent}/{number}").as_ref(), &[b'x'; 4000]).await?;
        }
        within(38, "share", members::grant(far, OsStr::new("/t"), &grant_to_bob(dir), &Silent)).await?;
        assert_eq!(near.open("/t/a1/b2/29".as_ref()).await?.attr.size, 4000);
        Ok(())
    });
}

#[test]
fn a_ninth_first_share_waits_for_a_running_one() {
    struct Notices(Mutex<Vec<String>>);
    impl Reporter for Notices {
        fn notice(&self, text: String) {
            self.0.lock().unwrap().push(text);
        }
    }
    let run = async |dir: &Path| {
        let cluster = Cluster::from_template(dir).await?;
        let notices = Notices(Mutex::default());
        let share = async |number: usize| {
            let link = Link::new(Arc::clone(&cluster.log), Gate::default(), ROUND_TRIP_MS / 2);
            let home = Remote::connect(cluster.login(User::Alice, link.connect())).await?;
            let path = format!("/{number}");
            home.mkdir(path.as_ref(), false, 0o755).await?;
            replace(&home, format!("{path}/file").as_ref(), b"text").await?;
            Box::pin(members::grant(&home, path.as_ref(), &grant_to_bob(dir), &notices)).await
        };
        futures_util::future::try_join_all((0..9).map(&share)).await?;
        kfs_engines::error::ok(notices.0.into_inner().unwrap())
    };
    assert_eq!(simulate(0, run).unwrap(), ["waiting for one of your other `kfs share` commands to finish"]);
}

#[test]
fn only_entries_that_are_more_private_than_the_others_need_consent() {
    with_cluster(async |home, _, dir| {
        let earlier_shares = home.shares().await?.len();
        let cases = [
            ("/open", [0o755, 0o755, 0o750], false),
            ("/closed", [0o700, 0o700, 0o700], false),
            ("/sibling", [0o700, 0o755, 0o700], true),
            ("/top", [0o755, 0o700, 0o700], true),
        ];
        for (top, modes, needs_consent) in cases {
            for (name, mode) in ["", "/a", "/b"].into_iter().zip(modes) {
                home.mkdir(format!("{top}{name}").as_ref(), false, mode).await?;
            }
            let granted = members::grant(home, top.as_ref(), &grant_to_bob(dir), &Silent).await;
            let refusal = granted.err().map(|error| format!("{error:#}"));
            assert_eq!(refusal.is_some(), needs_consent, "{top}: {refusal:?}");
            assert!(refusal.is_none_or(|text| text.contains(&format!("such as {top}/"))));
        }
        assert_eq!(home.shares().await?.len(), earlier_shares + 2);

        let name = Name::new(b"open".as_slice())?;
        let error = members::adopt(home, "/sibling".as_ref(), Some(&name), &Silent).await.unwrap_err();
        assert!(format!("{error:#}").contains("(1, such as /sibling/b)"), "{error:#}");
        Ok(())
    });
}

#[test]
fn a_first_share_that_is_killed_at_any_step_loses_nothing() {
    let finishes = |round_trips: &i64| {
        println!("a kill after {round_trips} round trips");
        simulate(0, async |dir: &Path| kill_and_repeat(dir, *round_trips).await).unwrap()
    };
    let needed = (1..100).find(finishes).expect("the command ends");
    assert!(needed > 10, "only {needed} steps were tried");
}

/// Returns whether the command has finished before the kill.
async fn kill_and_repeat(dir: &Path, round_trips: i64) -> Result<bool> {
    let cluster = Cluster::from_template(dir).await?;
    let alice = cluster.connect(User::Alice).await?;
    let path = OsStr::new("/t");
    alice.mkdir(OsStr::new("/t/sub"), true, 0o755).await?;
    replace(&alice, OsStr::new("/t/edited"), b"one").await?;
    replace(&alice, OsStr::new("/t/sub/kept"), b"kept").await?;
    let ino = alice.resolve(OsStr::new("/t/sub/kept")).await?.ino;
    let (parent, name) = alice.parent(OsStr::new("/t/link")).await?;
    alice.call(path, Op::Upload(Upload::Link { ino, dir: parent, name })).await?;
    let mtime = alice.resolve(OsStr::new("/t/sub")).await?.mtime;

    let link = Link::new(Arc::clone(&cluster.log), Gate::default(), ROUND_TRIP_MS / 2);
    let killed = Remote::connect(cluster.login(User::Alice, link.connect())).await?;
    let grant = grant_to_bob(dir);
    let lifetime = Duration::from_millis((round_trips * ROUND_TRIP_MS) as u64);
    let ended = tokio::time::timeout(lifetime, Box::pin(members::grant(&killed, path, &grant, &Silent))).await;
    let has_finished = ended.ok().transpose()?.is_some();
    link.stall(FOREVER_MS);
    drop(killed);

    let alice = cluster.connect(User::Alice).await?;
    assert_eq!(contents(&alice, path).await?, "one kept");
    replace(&*alice.enter(path).await?, OsStr::new("/t/edited"), b"two").await?;
    let (share, _) = Box::pin(members::grant(&alice, path, &grant, &Silent)).await?;
    assert_eq!(contents(&alice, path).await?, "two kept");
    assert_eq!(contents(&*cluster.connect(User::Bob).await?, OsStr::new("/Shared/alice/t")).await?, "two kept");
    let [kept, link] = [alice.open("/t/sub/kept".as_ref()).await?, alice.open("/t/link".as_ref()).await?];
    assert_eq!((kept.attr.ino, kept.attr.nlink), (link.attr.ino, 2));
    assert_eq!(alice.open("/t/sub".as_ref()).await?.attr.mtime, mtime);

    let shares = alice.shares().await?;
    let listed = Vec::from_iter(shares.iter().filter(|listed| listed.name == share.name));
    assert_eq!(listed.len(), 1);
    assert_eq!(folder::path(&alice, listed[0]).await?.as_deref(), Some(path));
    assert_eq!(original::leftover(&alice, listed[0]).await?, None);
    Ok(has_finished)
}

async fn contents(home: &Tree, folder: &OsStr) -> Result<String> {
    let mut texts = Vec::new();
    for name in ["edited", "sub/kept"] {
        let file = home.open(&join(folder, name.as_ref())).await?;
        let mut text = Vec::new();
        let append = |_, block: &[u8]| {
            text.extend_from_slice(block);
            Ok(())
        };
        file.tree.read_file(&file.path, &file.attr, append).await?;
        texts.push(String::from_utf8(text)?);
    }
    Ok(texts.join(" "))
}
