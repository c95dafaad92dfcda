//! Sync and the history commands follow a file across saves, restores and renames.

use super::cluster::with_cluster;
use super::laptop::Laptop;
use super::script::{Action, Choice, DeviceSetup, Edit, Incident, Place, Script, Setup, Step, Trigger, User};
use super::trace::sleep_ms;
use super::users::replace;
use super::{generator, world};
use anyhow::{Context, Result};
use kfs_engines::history::purge::Purge;
use kfs_engines::history::restore::{self, Leftovers, Mode, Target};
use kfs_engines::history::{deleted, undelete, versions};
use kfs_engines::remote::Tree;
use kfs_engines::report::Silent;
use proto::chunk::ValuePurpose;
use proto::message::{Op, Role, Upload, XattrHow};
use std::ffi::{OsStr, OsString};

#[test]
fn an_offline_edit_conflicts_with_a_file_that_was_moved_and_saved() {
    for (place, from, to) in [(Place::Device(0), "a", "work/z"), (Place::Server, "team/f", "team/z")] {
        let write =
            |path: &str, text: &str| Edit::Write { path: path.into(), text: text.into(), size: 20, in_place: false };
        let actions = [
            Action::Device(1, Incident::Stop),
            Action::Edit(place, Edit::Move(from.into(), to.into())),
            Action::Edit(place, write(to, "first")),
            Action::Edit(place, write(to, "second")),
            Action::Edit(Place::Device(1), write(from, "offline")),
        ];
        let devices = vec![DeviceSetup { user: User::Alice, choice: Choice::Everything, latency_ms: 5 }; 2];
        let setup = Setup { devices, role: Role::Writer, ..generator::setup(1) };
        let steps = actions.map(|action| Step(Trigger::AfterMs(3000), action)).into();
        let outcome = world::run(Script { setup, steps }, 0);
        assert!(outcome.violation.is_none(), "{outcome}");
        assert!(outcome.trace.lines.iter().any(|line| line.contains(&format!("{to} (conflict"))), "{outcome}");
    }
}

#[test]
fn a_purge_reaches_the_versions_from_before_a_local_save_and_move() {
    for (is_watched, script, to, is_same) in [
        (false, "cp a work/z; rm a", "work/z", true),
        (true, "seq 99 >new; mv new a; mv a z", "z", true),
        (true, "mv a a~; seq 99 >a; rm a~; mv a y; mv y z", "z", true),
        (true, "cp a z; rm a", "z", false),
        (false, "rm a; seq 99 >z", "z", false),
    ] {
        Laptop::test(async |laptop| {
            if is_watched {
                laptop.settle().await.unwrap();
            }
            for script in [script, &format!("rm {to}")] {
                laptop.sh(script);
                assert_eq!(laptop.sync().await.named(), []);
            }
            let tree = laptop.cluster.connect(User::Alice).await.unwrap();
            purge(&tree, &format!("/Documents/{to}")).await.unwrap();
            assert_eq!(versions::list(&tree, path("/Documents/a")).await.unwrap().is_empty(), is_same, "{script}");
        });
    }
}

#[test]
fn a_purge_stops_at_a_guessed_move_and_names_the_former_path() {
    for (script, to, purged) in [
        ("sed -i s/A/new/ a; mv a work/z", "/Documents/work/z", "work/z"),
        ("rm a; seq 99 >club/a", "/Documents/club/a", "club"),
    ] {
        Laptop::test(async |laptop| {
            for script in [script, &format!("rm -r {purged}")] {
                laptop.sh(script);
                assert_eq!(laptop.sync().await.named(), []);
            }
            let tree = laptop.cluster.connect(User::Alice).await.unwrap();
            assert_eq!(paths_of_versions(&tree, to).await, ["/Documents/a", to]);
            let survivors = purge(&tree, &format!("/Documents/{purged}")).await.unwrap();
            assert_eq!(survivors, ["/Documents/a (if it is the same file, as sync has guessed)"]);
            assert_eq!(paths_of_versions(&tree, "/Documents/a").await.len(), 1);
            assert!(purge(&tree, "/Documents/a").await.unwrap().is_empty());
            assert!(paths_of_versions(&tree, "/Documents/a").await.is_empty());
        });
    }
}

#[test]
fn a_file_that_a_guess_has_joined_with_another_can_be_purged_alone() {
    Laptop::test(async |laptop| {
        laptop.sh("rm a; seq 99 >club/a");
        laptop.sync().await;
        let tree = laptop.cluster.connect(User::Alice).await.unwrap();
        assert!(purge(&tree, "/Documents/a").await.unwrap().is_empty());
        assert_eq!(paths_of_versions(&tree, "/Documents/club/a").await, ["/Documents/club/a"]);
    });
}

#[test]
fn a_kill_forgets_no_unsent_move() {
    Laptop::test(async |laptop| {
        laptop.settle().await.unwrap();
        laptop.device.link.stall(3000);
        laptop.sh("seq 99 >new; mv new a; mv a work/z; echo unlike >new; mv new club/e; mv club/e y.key");
        sleep_ms(1000).await;
        laptop.device.kill().await.unwrap();
        assert_eq!(laptop.sync().await.questions(), ["moved_to_unsynced: club/e"]);
        let tree = laptop.cluster.connect(User::Alice).await.unwrap();
        assert_eq!(paths_of_versions(&tree, "/Documents/work/z").await, ["/Documents/a", "/Documents/work/z"]);
    });
}

#[test]
fn a_record_overrules_the_guess_that_a_quick_replacement_is_a_save() {
    with_cluster(async |tree, _, _| {
        replace(tree, path("/draft"), b"first letter").await?;
        tree.rename(path("/draft"), path("/one")).await?;
        replace(tree, path("/one"), b"first letter, edited").await?;
        replace(tree, path("/draft"), b"second letter").await?;
        tree.session.mark_now().await?;
        tree.rename(path("/draft"), path("/two")).await?;
        assert_eq!(paths_of_versions(tree, "/two").await, ["/two"]);
        Ok(())
    });
}

#[test]
fn versions_and_purges_reach_back_across_an_undelete_and_a_rename() {
    // With an extended attribute, the client builds the restored file.
    for (has_xattr, purged) in [(false, "/d/logins"), (true, "/d/logins"), (false, "/d")] {
        with_cluster(async |tree, _, _| {
            replace(tree, path("/keys"), b"secret").await?;
            if has_xattr {
                let (ino, name) = (tree.resolve(path("/keys")).await?.ino, b"user.a".to_vec());
                let value = tree.session.encrypt(ValuePurpose::Xattr, b"value");
                tree.call(path("/keys"), Op::Upload(Upload::SetXattr { ino, name, value, how: XattrHow::Set })).await?;
            }
            tree.remove(path("/keys"), false).await?;
            sleep_ms(10_000).await;
            tree.mkdir(path("/d"), false, 0o755).await?;
            bring_back(tree, "/keys").await?;
            tree.rename(path("/keys"), path("/d/logins")).await?;
            tree.remove(path(purged), true).await?;
            assert_eq!(versions::list(tree, path("/d/logins")).await?.len(), 2);
            assert!(purge(tree, purged).await?.is_empty());
            assert!(versions::list(tree, path("/keys")).await?.is_empty());
            Ok(())
        });
    }
}

#[test]
fn a_purge_names_a_restored_copy_and_keeps_its_versions() {
    with_cluster(async |tree, _, _| {
        replace(tree, path("/template"), b"secret").await?;
        tree.rename(path("/template"), path("/report")).await?;
        bring_back(tree, "/template").await?;
        tree.rename(path("/template"), path("/letter")).await?;
        replace(tree, path("/letter"), b"own text").await?;
        tree.remove(path("/report"), false).await?;
        assert_eq!(purge(tree, "/report").await?, ["/letter"]);
        assert_eq!(versions::list(tree, path("/letter")).await?.len(), 2);
        Ok(())
    });
}

#[test]
fn a_purge_names_the_version_from_before_a_slow_save() {
    with_cluster(async |tree, _, _| {
        replace(tree, path("/keys"), b"secret").await?;
        tree.remove(path("/keys"), false).await?;
        tree.session.mark_now().await?;
        sleep_ms(10_000).await;
        replace(tree, path("/keys"), b"secret, edited").await?;
        tree.session.mark_now().await?;
        tree.rename(path("/keys"), path("/logins")).await?;
        tree.remove(path("/logins"), false).await?;
        assert_eq!(purge(tree, "/logins").await?, ["/keys (a deleted file of its former name)"]);
        assert!(purge(tree, "/keys").await?.is_empty());
        Ok(())
    });
}

#[test]
fn a_rename_and_a_save_between_two_marks_are_no_deletion() {
    with_cluster(async |tree, _, _| {
        tree.mkdir(path("/d"), false, 0o755).await?;
        replace(tree, path("/d/draft"), b"old").await?;
        // These use up the minute's marks.
        for _ in 0..40 {
            replace(tree, path("/busy"), b"x").await?;
        }
        let before = tree.session.mark_now().await?;
        tree.rename(path("/d/draft"), path("/d/final")).await?;
        replace(tree, path("/d/final"), b"new").await?;
        assert_eq!(tree.session.mark_now().await?.id.0, before.id.0 + 1);
        assert_eq!(versions::at_mark(tree, path("/d/final"), before).await?.context("no version")?.path, "/d/draft");
        assert!(deleted::list(tree, path("/d")).await?.is_empty());
        Ok(())
    });
}

#[test]
fn undelete_recreates_deleted_directories_below_a_renamed_one() {
    for name in ["/new/sub/deep/file", "/new/sub/deep", "/new/sub"] {
        with_cluster(async |tree, _, _| {
            for (dir, mode) in [("/old", 0o755), ("/old/sub", 0o700), ("/old/sub/deep", 0o755)] {
                tree.mkdir(path(dir), false, mode).await?;
            }
            replace(tree, path("/old/sub/deep/file"), b"text").await?;
            tree.remove(path("/old/sub"), true).await?;
            tree.rename(path("/old"), path("/new")).await?;
            bring_back(tree, name).await?;
            assert_eq!(tree.resolve(path("/new/sub/deep/file")).await?.size, 4);
            assert_eq!(tree.resolve(path("/new/sub")).await?.mode, 0o700);
            Ok(())
        });
    }
}

async fn bring_back(live: &Tree, name: &str) -> Result<()> {
    let source = undelete::find_source(live, path(name), false, &Silent).await?.context("it exists")?;
    let target = Target { live, leftovers: &Leftovers::default(), reporter: &Silent };
    Ok(restore::run(target, path(name), source, Mode::Keep).await.map(drop)?)
}

async fn paths_of_versions(tree: &Tree, name: &str) -> Vec<OsString> {
    tree.session.mark_now().await.unwrap();
    versions::list(tree, path(name)).await.unwrap().into_iter().map(|named| named.path).collect()
}

/// Returns what stays readable.
async fn purge(tree: &Tree, name: &str) -> Result<Vec<String>> {
    let purge = Purge::prepare(tree, path(name), &Silent).await?.remove(0);
    purge.execute(&Silent).await?;
    Ok(purge.survivors)
}

fn path(text: &str) -> &OsStr {
    OsStr::new(text)
}
