//! Counts the round trips of commands with many paths, and checks that they end as if each path had its own command.

use super::cluster::{ROUND_TRIP_MS, with_cluster};
use super::trace::sleep_ms;
use super::tree_commands::within;
use super::users::{grant_to_bob, replace};
use futures_util::StreamExt;
use indicatif::ProgressBar;
use kfs_engines::arguments::in_order;
use kfs_engines::error::Result;
use kfs_engines::remote::{Entry, MAX_PATH_BYTES, RemoteError, Tree, Usage, pipeline};
use kfs_engines::report::{Failures, Silent};
use kfs_engines::shares::members;
use kfs_engines::{concatenate, moves};
use std::ffi::OsString;

const COUNT: usize = 25;
/// A link to the share [`SHARE`].
const TEAM: &str = "/Documents/team";
const SHARE: &str = "/Shared/alice/team";

#[test]
fn mv_of_many_files_costs_as_much_as_one() {
    with_cluster(async |near, far, _| {
        for (top, round_trips) in [("/own", 3), (TEAM, 5)] {
            let sources = write_files(near, &format!("{top}/from")).await?;
            let to = format!("{top}/to");
            far.mkdir(to.as_ref(), true, 0o755).await?;
            assert_eq!(within(round_trips, "mv", mv(far, &sources, &to)).await?, [""; COUNT]);
            assert_eq!(cat(near, &numbered(&to)).await?, numbers());
            assert!(near.open(format!("{top}/from").as_ref()).await?.children().await?.is_empty());
        }
        assert_eq!(within(25, "mv into a share", mv(far, &numbered("/own/to"), TEAM)).await?, [""; COUNT]);
        assert_eq!(cat(near, &numbered(TEAM)).await?, numbers());
        assert!(near.open("/own/to".as_ref()).await?.children().await?.is_empty());
        assert_eq!(within(25, "mv out of a share", mv(far, &numbered(SHARE), "/own/to")).await?, [""; COUNT]);
        assert_eq!(cat(near, &numbered("/own/to")).await?, numbers());
        Ok(())
    });
}

#[test]
fn an_interrupted_mv_into_a_share_ends_the_same_when_repeated() {
    with_cluster(async |near, far, _| {
        for round_trips in 0.. {
            let from = format!("/{round_trips}");
            let new = format!("{TEAM}{from}");
            // A move to a new name would nest the directory, and one into a directory would be refused.
            let to = if round_trips % 2 == 0 { &new } else { TEAM };
            write_files(near, &format!("{from}/sub")).await?;
            let sources = [OsString::from(&from)];
            interrupt(round_trips, mv(far, &sources, to)).await;
            let has_finished = near.kind_at(&sources[0]).await?.is_none();
            if !has_finished {
                assert_eq!(mv(near, &sources, to).await?, [""], "{round_trips}");
            }
            let moved = near.open(new.as_ref()).await?;
            assert!(near.kind_at(&sources[0]).await?.is_none() && !moved.attr.has_xattrs, "{round_trips}");
            let (_, usage) = Usage::by_directory(&moved, 0, &ProgressBar::hidden()).await?;
            assert_eq!((usage.directories, usage.files()), (2, COUNT as u64), "{round_trips}");
            assert_eq!(cat(near, &numbered(&format!("{new}/sub"))).await?, numbers());
            if has_finished {
                break;
            }
        }
        Ok(())
    });
}

#[test]
fn a_repeated_mv_replaces_nothing_in_its_copy() {
    with_cluster(async |near, far, _| {
        let files = write_files(near, "/from").await?;
        let sources = [OsString::from("/from")];
        let to = format!("{TEAM}/to");
        let is_started = async {
            while near.kind_at(&numbered(&to)[0]).await?.is_none() {
                sleep_ms(ROUND_TRIP_MS / 4).await;
            }
            kfs_engines::error::ok(())
        };
        tokio::select! {
            started = is_started => started?,
            moved = Box::pin(mv(far, &sources, &to)) => panic!("{moved:?}"),
        }
        let edited = &numbered(&to)[..1];
        let share = near.enter(&edited[0]).await?;
        replace(&share, &edited[0], b"edit").await?;
        assert!(mv(near, &sources, &to).await?[0].starts_with("/from stays, because its copy failed"));
        assert_eq!(cat(near, edited).await?, b"edit");
        assert_eq!(cat(near, &files).await?, numbers());
        Ok(())
    });
}

#[test]
fn an_interrupted_mv_takes_no_later_directory_for_its_copy() {
    with_cluster(async |near, far, _| {
        write_files(near, "/from").await?;
        let (sources, to) = ([OsString::from("/from")], format!("{TEAM}/to"));
        let has_copied = async {
            while near.kind_at(&numbered(&to)[0]).await?.is_none() {
                sleep_ms(ROUND_TRIP_MS / 4).await;
            }
            kfs_engines::error::ok(())
        };
        tokio::select! {
            copied = has_copied => copied?,
            moved = Box::pin(mv(far, &sources, &to)) => panic!("{moved:?}"),
        }
        sleep_ms(2 * ROUND_TRIP_MS).await;
        Box::pin(near.remove(to.as_ref(), true)).await?;
        near.mkdir(to.as_ref(), false, 0o700).await?;
        assert_eq!(mv(near, &sources, &to).await?, [""]);
        assert_eq!(near.open(to.as_ref()).await?.attr.mode, 0o700);
        assert_eq!(cat(near, &numbered(&format!("{to}/from"))).await?, numbers());
        Ok(())
    });
}

#[test]
fn mv_orders_overlapping_sources_and_replaces_no_earlier_one() {
    with_cluster(async |near, far, _| {
        write_files(near, "/a/sub").await?;
        write_files(near, "/b").await?;
        replace(near, "/b/00".as_ref(), b"other").await?;
        near.mkdir("/to".as_ref(), false, 0o755).await?;
        let sources = ["/absent/00", "/a/sub/00", "/b/00", "/a", "/a/sub/01", "/to", "/"].map(OsString::from);
        let expected = [
            "/absent/00: no such file or directory",
            "",
            "skipped /b/00: it would replace an earlier source of that name",
            "",
            "/a/sub/01: no such file or directory",
            "/to: cannot be moved into itself",
            "/: invalid name (it is the root)",
        ];
        assert_eq!(mv(far, &sources, "/to").await?, expected);
        assert_eq!(cat(near, &["/to/00", "/b/00", "/to/a/sub/01"].map(OsString::from)).await?, b"00other01");
        assert_eq!(mv(far, &sources, "/b/01").await.unwrap_err().to_string(), "/b/01: no such directory");
        Ok(())
    });
}

#[test]
fn cat_downloads_small_files_ahead_and_keeps_the_order() {
    with_cluster(async |near, far, _| {
        let mut paths = write_files(near, "/small").await?;
        assert_eq!(within(1, "cat", cat(far, &paths)).await?, numbers());

        let medium = Vec::from_iter((0..200_000u32).map(|number| (number % 251) as u8));
        let large = medium.repeat(6);
        replace(near, "/medium".as_ref(), &medium).await?;
        replace(near, "/large".as_ref(), &large).await?;
        paths.splice(1..1, ["/large", "/absent", "/medium", "/small"].map(OsString::from));
        let failures = Failures::new(&Silent);
        let mut output = Vec::new();
        // The large file and the directory are each opened again in their turn.
        within(5, "cat", concatenate::run(far, &paths, |_| Ok(1..u64::MAX), &mut output, &failures)).await?;
        let digits = Vec::from_iter(numbers().into_iter().skip(1).step_by(2));
        assert!(output == [&digits[..1], &large[1..], &medium[1..], &digits[1..]].concat());
        assert_eq!(failures.finish().unwrap_err().to_string(), "/small is not a file");
        Ok(())
    });
}

#[test]
fn mkdir_waits_only_for_parents() {
    with_cluster(async |near, far, _| {
        let nested = [vec!["/a".into()], numbered("/a")].concat();
        for (paths, parents, round_trips) in [(nested, false, 4), (numbered("/x/y"), true, 6)] {
            let made = in_order(&paths, |path| [*path], |path| far.mkdir(path, parents, 0o755));
            assert!(within(round_trips, "mkdir", made.collect::<Vec<_>>()).await.iter().all(Result::is_ok));
            assert!(near.open_all(&paths).all(async |entry| entry.is_ok_and(|entry| entry.is_dir())).await);
        }
        Ok(())
    });
}

#[test]
fn du_and_patterns_of_many_paths_wait_per_level() {
    with_cluster(async |near, far, _| {
        let mut paths = numbered("/top");
        for dir in &paths {
            near.mkdir(format!("{}/sub", dir.display()).as_ref(), true, 0o755).await?;
        }
        let patterns = ["/top/0*", "/top/1*", "/top/2*"].map(OsString::from);
        assert_eq!(within(3, "expand", far.expand(&patterns)).await?, paths);

        replace(near, "/top/00/sub/file".as_ref(), b"data").await?;
        paths.splice(1..1, ["/absent", "/top/00/sub/file"].map(OsString::from));
        let progress = ProgressBar::hidden();
        let measured = Usage::of_each(far, &paths, 0, &progress);
        let counts = measured.map(|sums| sums.ok().map(|(_, total)| (total.directories, total.files())));
        let counts: Vec<_> = within(3, "du", counts.collect()).await;
        let expected = [Some((2, 1)), None, Some((0, 1))].into_iter().chain([Some((2, 0)); COUNT - 1]);
        assert_eq!(counts, Vec::from_iter(expected));
        Ok(())
    });
}

#[test]
fn a_path_beyond_the_limit_is_refused_at_once_but_walks_reach_it() {
    with_cluster(async |near, far, dir| {
        write_files(near, "/outer/crew").await?;
        members::grant(near, "/outer/crew".as_ref(), &grant_to_bob(dir), &Silent).await?;
        let step = format!("/{}", "n".repeat(255));
        let deepest = step.repeat(MAX_PATH_BYTES / step.len());
        near.mkdir(deepest.as_ref(), true, 0o755).await?;
        // The folder's path exceeds the limit once its parent has this name.
        near.rename("/outer".as_ref(), format!("{deepest}/{}", "d".repeat(254)).as_ref()).await?;

        let error = within(0, "open", far.open("/a".repeat(20_000).as_ref())).await.err().unwrap();
        assert!(matches!(error, RemoteError::BadName { .. }) && error.to_string().len() < 200, "{error}");
        let top = near.open(step.as_ref()).await?;
        let usage = Usage::measure(near, &top.attr, &ProgressBar::hidden()).await?;
        assert_eq!(usage.files(), COUNT as u64);
        let folders = top.folders().await?;
        assert!(folders.keys().any(|path| path.as_os_str().len() > MAX_PATH_BYTES));
        Ok(())
    });
}

/// The error message of each source, which is empty if it has moved.
async fn mv(home: &Tree, sources: &[OsString], to: &str) -> Result<Vec<String>> {
    let pairs = moves::pairs(home, sources, to.as_ref()).await?;
    let message = |moved: Result<()>| moved.err().map(|error| format!("{error:#}")).unwrap_or_default();
    Ok(moves::run(home, &pairs, &Silent).map(message).collect().await)
}

/// Drops `work` after this many round trips, and waits until its last requests have arrived.
async fn interrupt(round_trips: i64, work: impl Future) {
    tokio::select! {
        _ = Box::pin(work) => {}
        () = sleep_ms(round_trips * ROUND_TRIP_MS + ROUND_TRIP_MS / 2) => {}
    }
    sleep_ms(2 * ROUND_TRIP_MS).await;
}

async fn cat(tree: &Tree, paths: &[OsString]) -> Result<Vec<u8>> {
    let failures = Failures::new(&Silent);
    let mut output = Vec::new();
    concatenate::run(tree, paths, |_: &Entry| Ok(0..u64::MAX), &mut output, &failures).await?;
    failures.finish().map(|()| output)
}

fn numbered(dir: &str) -> Vec<OsString> {
    (0..COUNT).map(|number| format!("{dir}/{number:02}").into()).collect()
}

/// The content of all files of [`write_files`].
fn numbers() -> Vec<u8> {
    (0..COUNT).flat_map(|number| format!("{number:02}").into_bytes()).collect()
}

async fn write_files(home: &Tree, dir: &str) -> Result<Vec<OsString>> {
    home.mkdir(dir.as_ref(), true, 0o755).await?;
    let tree = home.enter(dir.as_ref()).await?;
    let paths = numbered(dir);
    let contents = numbers();
    pipeline(paths.iter().zip(contents.chunks(2)).map(|(path, content)| replace(&tree, path, content))).await?;
    Ok(paths)
}
