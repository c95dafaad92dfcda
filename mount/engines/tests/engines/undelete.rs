//! Runs the whole of `kfs undelete` and `kfs restore`: what comes back, what is named, and in how many round trips.

use super::cluster::{user_name, with_cluster};
use super::trace::sleep_ms;
use super::tree_commands::within;
use super::users::{User, grant_to_bob, replace};
use futures_util::future::BoxFuture;
use kfs_base::mutex::lock;
use kfs_engines::error::{Context, Result};
use kfs_engines::history::restore::{self, Leftovers, Mode, Source, Target};
use kfs_engines::history::undelete::{self, Options};
use kfs_engines::history::when::{Moment, version_id};
use kfs_engines::remote::{Tree, pipeline};
use kfs_engines::report::{Reporter, Silent};
use kfs_engines::shares::members;
use proto::message::{AttrChange, Op, Upload};
use std::cell::RefCell;
use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::sync::Mutex;

#[test]
fn the_start_of_a_paused_removal_is_named_at_any_depth() {
    with_cluster(async |home, _, dir| {
        write(home, &["/p/src/one/1", "/p/src/two/2", "/p/crew/sub/3", "/p/crew/sub/4", "/p/crew/private"]).await?;
        remove(home, &["/p/crew/private"]).await?;
        members::grant(home, path("/p/crew"), &grant_to_bob(dir), &Silent).await?;
        members::revoke(home, path("/p/crew"), user_name(User::Bob)).await?;
        remove(home, &["/p/crew/sub/3"]).await?;
        remove(home, &["/p/src/one"]).await?;
        remove(home, &["/p"]).await?;
        let said = Said::default();
        bring_back(home, &["/p"], &said).await?;
        let notices = said.take();
        assert!(notices[0].contains("deleted earlier (3)") && notices[0].contains("kfs undelete -r /p"), "{notices:?}");
        let named = Vec::from_iter(notices[1..].iter().filter_map(|line| line.trim().split(',').next()));
        assert_eq!(named, ["/p/src/one", "/p/crew/sub/3", "/p/crew/private"]);
        assert_eq!(existing(home, &named).await?, [""; 0]);

        bring_back(home, &named[..2], &said).await?;
        assert_eq!(said.take(), [""; 0]);
        let all = ["/p/src/one/1", "/p/src/two/2", "/p/crew/sub/3", "/p/crew/sub/4"];
        assert_eq!(existing(home, &all).await?, all);
        Ok(())
    });
}

#[test]
fn only_the_latest_of_many_remaining_names_are_printed() {
    with_cluster(async |home, _, _| {
        let old = Vec::from_iter((0..30).map(|number| format!("/p/old/{number}")));
        write(home, &old).await?;
        write(home, &["/p/z/recent"]).await?;
        remove(home, &old).await?;
        remove(home, &["/p/z/recent"]).await?;
        remove(home, &["/p"]).await?;
        let said = Said::default();
        bring_back(home, &["/p"], &said).await?;
        let notices = said.take();
        assert!(notices[1].contains("/p/z/recent") && notices[21].contains("and 11 more"), "{notices:?}");
        Ok(())
    });
}

#[test]
fn an_emptied_shared_folder_gets_back_only_its_last_removal() {
    with_cluster(async |home, _, dir| {
        let files = ["/crew/plan", "/crew/sub/draft", "/crew/sub/secret"];
        write(home, &files).await?;
        members::grant(home, path("/crew"), &grant_to_bob(dir), &Silent).await?;
        remove(home, &files[2..]).await?;
        assert!(remove(home, &["/crew"]).await.is_err());
        let root = home.open(path("/crew")).await?;
        let change = AttrChange { mode: Some(0o700), ..AttrChange::default() };
        root.tree.call(&root.path, Op::Upload(Upload::Setattr { ino: root.attr.ino, change })).await?;

        let said = Said::default();
        bring_back(home, &["/crew"], &said).await?;
        assert_eq!(existing(home, &files).await?, files[..2]);
        assert!(said.take()[1].contains(files[2]));
        assert_eq!(home.open(path("/crew")).await?.attr.mode, 0o700);
        assert!(bring_back(home, &["/crew"], &said).await.unwrap_err().to_string().contains("never overwrites"));
        Ok(())
    });
}

#[test]
fn a_directory_that_no_removal_has_emptied_stays_empty() {
    with_cluster(async |home, _, _| {
        write(home, &["/d/secret", "/d/moved"]).await?;
        home.mkdir(path("/new"), false, 0o755).await?;
        remove(home, &["/d/secret"]).await?;
        sleep_ms(10_000).await;
        home.rename(path("/d/moved"), path("/moved")).await?;
        for dir in ["/d", "/new"] {
            assert!(bring_back(home, &[dir], &Silent).await.unwrap_err().to_string().contains("never overwrites"));
        }
        Ok(())
    });
}

#[test]
fn a_path_below_a_removed_shared_folder_is_refused() {
    with_cluster(async |home, _, dir| {
        write(home, &["/a/b/crew/sub/plan"]).await?;
        members::grant(home, path("/a/b/crew"), &grant_to_bob(dir), &Silent).await?;
        members::revoke(home, path("/a/b/crew"), user_name(User::Bob)).await?;
        for removed in ["/a/b/crew", "/a"] {
            remove(home, &[removed]).await?;
            let error = bring_back(home, &["/a/b/crew/sub/plan"], &Silent).await.unwrap_err();
            assert!(error.to_string().contains("`kfs undelete /a/b/crew` first"), "{error:#}");
        }
        Ok(())
    });
}

#[test]
fn a_refill_skips_only_the_journals_that_do_not_match_their_database() {
    with_cluster(async |home, _, _| {
        let back = ["/d/both", "/d/both-wal", "/d/dir/file", "/d/dir-wal", "/d/later"];
        let stale = ["/d/both-journal", "/d/kept-wal", "/d/later-wal"];
        write(home, &[&back[..], &stale, &["/d/kept"]].concat()).await?;
        remove(home, &stale).await?;
        write(home, &["/d/later"]).await?;
        remove(home, &back).await?;
        let target = Target { live: home, leftovers: &Leftovers::default(), reporter: &Silent };
        undelete::refill(target, path("/d")).await?;
        assert_eq!(existing(home, &[&back[..], &stale].concat()).await?, back);
        Ok(())
    });
}

#[test]
fn many_paths_cost_about_as_much_as_one() {
    with_cluster(async |near, far, _| {
        let files = Vec::from_iter((0..10).map(|number| format!("/deleted/{number}")));
        let deep = ["/1/2/3/4/5/6/7/8/9/note"];
        let dirs = Vec::from_iter((0..10).map(|number| format!("/dirs/{number}")));
        write(near, &files).await?;
        write(near, &deep).await?;
        write(near, &Vec::from_iter(dirs.iter().map(|dir| format!("{dir}/sub/file")))).await?;
        remove(near, &files).await?;
        remove(near, &deep).await?;
        remove(near, &dirs).await?;
        assert_eq!(within(14, "10 files", bring_back(far, &files, &Silent)).await?, files);
        assert_eq!(within(14, "nine levels", bring_back(far, &deep, &Silent)).await?, deep);
        assert_eq!(within(26, "10 directories", bring_back(far, &dirs, &Silent)).await?, dirs);
        Ok(())
    });
}

#[test]
fn paths_share_their_missing_parents_and_survive_a_failure() {
    with_cluster(async |near, far, _| {
        near.mkdir(path("/p/q"), true, 0o710).await?;
        let files = ["/p/q/r/c", "/p/q/a", "/p/q/b", "/p/d"];
        write(near, &files).await?;
        remove(near, &["/p"]).await?;
        assert_eq!(bring_back(far, &files, &Silent).await?, files);
        assert_eq!(existing(near, &files).await?, files);
        assert_eq!(near.resolve(path("/p/q")).await?.mode, 0o710);

        remove(near, &["/p"]).await?;
        let said = Said::default();
        write(near, &["/kept"]).await?;
        let last = bring_back(far, &["/p/never", "/p/q", "/kept", "/p/d"], &said).await.unwrap_err();
        assert!(said.take()[0].starts_with("/p/never: no such") && last.to_string().starts_with("/kept exists"));
        assert_eq!(existing(near, &files).await?, files);
        Ok(())
    });
}

#[test]
fn a_directory_returns_whole_wherever_its_entries_are_named() {
    with_cluster(async |home, _, _| {
        let files = ["/a/b/c", "/a/b/d", "/a/e", "/a/early"];
        for paths in [["/a/b/c", "/a/early", "/a/b", "/a"], ["/a", "/a/b", "/a/early", "/a"]] {
            write(home, &files).await?;
            remove(home, &["/a/early"]).await?;
            remove(home, &["/a"]).await?;
            let mut restored = bring_back(home, &paths, &Silent).await?;
            restored.sort();
            assert_eq!(restored, ["/a", "/a/early"]);
            assert_eq!(existing(home, &files).await?, files);
        }
        remove(home, &["/a"]).await?;
        let error = bring_back(home, &["/a/never", "/a"], &Silent).await.unwrap_err();
        assert!(error.to_string().starts_with("/a/never: no such"), "{error:#}");
        assert_eq!(existing(home, &files).await?, files);
        Ok(())
    });
}

#[test]
fn directories_from_several_marks_report_in_the_order_of_their_paths() {
    with_cluster(async |near, far, _| {
        let kept = ["/slow/1/2/3/kept", "/quick/kept"];
        let gone = ["/slow/1/2/3/gone", "/quick/gone"];
        write(near, &[kept, gone].concat()).await?;
        remove(near, &gone).await?;
        remove(near, &["/quick"]).await?;
        remove(near, &["/slow"]).await?;
        let said = Said::default();
        bring_back(far, &["/slow", "/quick"], &said).await?;
        let notices = said.take();
        assert!(notices[1].contains(gone[0]) && notices[3].contains(gone[1]), "{notices:?}");
        assert_eq!(existing(near, &[kept, gone].concat()).await?, kept);
        Ok(())
    });
}

#[test]
fn questions_come_one_at_a_time() {
    with_cluster(async |home, _, dir| {
        let files = ["/crew/a/1", "/crew/b/2"];
        write(home, &files).await?;
        remove(home, &["/crew/a", "/crew/b"]).await?;
        sleep_ms(10_000).await;
        members::grant(home, path("/crew"), &grant_to_bob(dir), &Silent).await?;
        let said = Said::default();
        bring_back(home, &["/crew/a", "/crew/b"], &said).await?;
        let notices = said.take();
        assert_eq!(notices.len(), 10, "{notices:?}");
        for (question, dir) in notices.chunks(5).zip(["/crew/a", "/crew/b"]) {
            assert!(question[..3].iter().all(|line| line.contains(dir)), "{notices:?}");
            assert_eq!(question[3..], ["asked", "answered"]);
        }
        assert_eq!(existing(home, &files).await?, files);
        Ok(())
    });
}

#[test]
fn a_restore_has_a_small_fixed_cost() {
    with_cluster(async |near, far, _| {
        let files = ["/1/2/3/4/5/6/7/8/t/file", "/1/2/3/4/5/6/7/8/t/sub/other"];
        write(near, &files).await?;
        let at = Moment::from(version_id(&near.session.mark_now().await?));
        for (top, budget) in [(files[0], 16), ("/1/2/3/4/5/6/7/8/t", 22)] {
            for file in files {
                replace(near, path(file), b"changed").await?;
            }
            within(budget, top, restore(far, top, &at)).await?;
            assert_eq!(near.resolve(path(files[0])).await?.size, 3);
        }
        Ok(())
    });
}

#[test]
fn round_trips_grow_no_faster_than_the_depth() {
    for levels in [50, 500] {
        with_cluster(async |near, far, _| {
            let file = [format!("{}/file", "/d".repeat(levels as usize))];
            write(near, &file).await?;
            let at = Moment::from(version_id(&near.session.mark_now().await?));
            remove(near, &file).await?;
            within(16 + levels / 5, "undelete", bring_back(far, &file, &Silent)).await?;
            replace(near, path(&file[0]), b"changed").await?;
            within(16 + levels / 5, "restore", restore(far, &file[0], &at)).await?;
            remove(near, &["/d"]).await?;
            within(20 + 4 * levels, "undelete with parents", bring_back(far, &file, &Silent)).await?;
            assert_eq!(near.resolve(path(&file[0])).await?.size, 3);
            Ok(())
        });
    }
}

/// Records notices, and consents after a second.
#[derive(Default)]
struct Said(Mutex<Vec<String>>);

impl Said {
    fn take(&self) -> Vec<String> {
        std::mem::take(&mut lock(&self.0))
    }
}

impl Reporter for Said {
    fn notice(&self, text: String) {
        lock(&self.0).push(text);
    }

    fn confirm(&self, _: String, _: kfs_engines::error::Hint) -> BoxFuture<'_, Result<()>> {
        Box::pin(async {
            self.notice("asked".to_owned());
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            self.notice("answered".to_owned());
            Ok(())
        })
    }
}

/// Returns the restored paths, in the order of their arguments.
async fn bring_back(home: &Tree, paths: &[impl AsRef<str>], reporter: &dyn Reporter) -> Result<Vec<String>> {
    let paths = Vec::from_iter(paths.iter().map(|path| OsString::from(path.as_ref())));
    let lines = RefCell::new(Vec::new());
    let target = Target { live: home, leftovers: &Leftovers::default(), reporter };
    undelete::run(target, &paths, Options::default(), |index, text| lines.borrow_mut().push((index, text))).await?;
    let mut lines = lines.take();
    lines.sort();
    Ok(lines.iter().filter_map(|(_, text)| Some(text.split_once(' ')?.0.to_owned())).collect())
}

async fn restore(home: &Tree, top: &str, at: &Moment) -> Result<()> {
    let live = &home.enter(path(top)).await?;
    let source = Source::find(home, live, path(top), at, &Silent).await?;
    let target = Target { live, leftovers: &Leftovers::default(), reporter: &Silent };
    Box::pin(restore::run(target, path(top), source, Mode::Replace)).await.map(drop)
}

async fn write(home: &Tree, files: &[impl AsRef<str>]) -> Result<()> {
    for file in files.iter().map(|file| path(file.as_ref())) {
        home.mkdir(Path::new(file).parent().context("no parent")?.as_os_str(), true, 0o755).await?;
        Box::pin(replace(home, file, b"old")).await?;
    }
    Ok(())
}

/// Pauses first, so that each call is a deletion of its own.
async fn remove(home: &Tree, paths: &[impl AsRef<str>]) -> Result<()> {
    sleep_ms(8000).await;
    let remove = async |removed: &str| Ok(Box::pin(home.remove(path(removed), true)).await?);
    pipeline(paths.iter().map(|path| remove(path.as_ref()))).await.map(drop)
}

async fn existing<'a>(home: &Tree, paths: &[&'a str]) -> Result<Vec<&'a str>> {
    let mut found = Vec::new();
    for name in paths {
        found.extend(home.kind_at(path(name)).await?.map(|_| *name));
    }
    Ok(found)
}

fn path(text: &str) -> &OsStr {
    OsStr::new(text)
}
