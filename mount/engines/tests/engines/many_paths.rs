//! Counts the round trips of commands with many paths, and checks that they end as if each path had its own command.

use super::cluster::with_cluster;
use super::tree_commands::within;
use super::users::replace;
use anyhow::Result;
use futures_util::StreamExt;
use indicatif::ProgressBar;
use kfs_engines::arguments::in_order;
use kfs_engines::remote::{Entry, MAX_PATH_BYTES, RemoteError, Tree, Usage, pipeline};
use kfs_engines::report::{Failures, Silent};
use kfs_engines::{concatenate, moves};
use std::ffi::{OsStr, OsString};

const COUNT: usize = 25;
/// Alice's shared folder.
const TEAM: &str = "/Documents/team";

#[test]
fn mv_of_many_files_costs_as_much_as_one() {
    with_cluster(async |near, far, _| {
        for (top, round_trips) in [("/home", 3), (TEAM, 5)] {
            let sources = write_files(near, &format!("{top}/from")).await?;
            let to = format!("{top}/to");
            far.mkdir(to.as_ref(), true, 0o755).await?;
            assert_eq!(within(round_trips, "mv", mv(far, &sources, &to)).await?, [""; COUNT]);
            assert_eq!(cat(near, &numbered(&to)).await?, numbers());
            assert!(near.open(format!("{top}/from").as_ref()).await?.children().await?.is_empty());
        }
        assert_eq!(within(25, "mv into a share", mv(far, &numbered("/home/to"), TEAM)).await?, [""; COUNT]);
        assert_eq!(cat(near, &numbered(TEAM)).await?, numbers());
        assert!(near.open("/home/to".as_ref()).await?.children().await?.is_empty());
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
        within(4, "cat", concatenate::run(far, &paths, |_| Ok(1..u64::MAX), &mut output, &failures)).await?;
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
        let mut counts = Vec::new();
        let note = |path: &OsStr, measured: Result<(_, Usage), _>| {
            counts.push((path.to_owned(), measured.ok().map(|(_, total)| (total.directories, total.files()))));
            anyhow::Ok(())
        };
        within(3, "du", Usage::of_each(far, &paths, 0, &ProgressBar::hidden(), note)).await?;
        let expected = [Some((2, 1)), None, Some((0, 1))].into_iter().chain([Some((2, 0)); COUNT - 1]);
        assert_eq!(counts, Vec::from_iter(paths.into_iter().zip(expected)));
        Ok(())
    });
}

#[test]
fn a_path_beyond_the_limit_is_refused_at_once_but_walks_reach_it() {
    with_cluster(async |near, far, _| {
        let step = format!("/{}", "n".repeat(255));
        let deepest = step.repeat(MAX_PATH_BYTES / step.len());
        near.mkdir(deepest.as_ref(), true, 0o755).await?;
        // The folder's path exceeds the limit once its parent has this name.
        near.rename("/Documents".as_ref(), format!("{deepest}/{}", "d".repeat(254)).as_ref()).await?;

        let error = within(0, "open", far.open("/a".repeat(20_000).as_ref())).await.err().unwrap();
        assert!(matches!(error, RemoteError::BadName { .. }) && error.to_string().len() < 200, "{error}");
        let top = near.open(step.as_ref()).await?;
        let usage = Usage::measure(near, &top.attr, &ProgressBar::hidden()).await?;
        assert!(usage.files() > 0);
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
