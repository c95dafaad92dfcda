//! Counts the sequential round trips of commands on whole trees, and checks which state an undelete chooses.

use super::cluster::{ROUND_TRIP_MS, with_cluster};
use super::trace::{now_ms, sleep_ms};
use super::users::{grant_to_bob, replace};
use indicatif::ProgressBar;
use kfs_engines::error::{Context, Result};
use kfs_engines::history::compare::{self, Pair};
use kfs_engines::history::purge::Purge;
use kfs_engines::history::restore::{self, Leftovers, Mode, Source, Target};
use kfs_engines::history::undelete;
use kfs_engines::remote::{Remote, Tree, Usage, pipeline};
use kfs_engines::report::Silent;
use kfs_engines::shares::members;
use kfs_engines::transfer::{self, Options, Uploaders};
use proto::message::{AttrChange, Op, Upload};
use std::ffi::{OsStr, OsString};
use std::os::unix::fs::FileExt;
use std::path::Path;

const GROUPS: usize = 20;
/// Each has its own directory.
const FILES: usize = 100;

#[test]
fn reading_and_restoring_wait_per_level() {
    with_tree(async |near, far, dir| {
        let (path, mark) = (OsStr::new("/t"), near.session.mark_now().await?);
        let (attr, options) = (near.resolve(path).await?, Options { recursive: true, ..Options::default() });
        within(9, "get", transfer::get(far, &[path.into()], &dir.join("copy"), options, &Silent)).await?;
        assert_eq!(within(3, "du", Usage::measure(far, &attr, &ProgressBar::hidden())).await?.files(), FILES as u64);

        write_files(near, b"new").await?;
        let (mut changed, mut planned) = (Vec::new(), Vec::new());
        let top = Pair::open(&far.at(mark), far, path).await?;
        let diff = compare::changes(top, &Silent, |path, _, _| {
            changed.push(path.to_owned());
            Ok(())
        });
        within(5, "diff", diff).await?;
        let source = Source::new(mark, attr);
        let plan = restore::plan(far, path, &source, Mode::Exact, &Silent, |_, path| {
            planned.push(path.to_owned());
            Ok(())
        });
        within(8, "dry run", plan).await?;
        assert_eq!((changed, planned), (files(), files()));

        let target = Target { live: far, leftovers: &Leftovers::default(), reporter: &Silent };
        within(26, "restore", restore::run(target, path, source, Mode::Exact)).await?;
        transfer::get_one(near, &files()[FILES - 1], &dir.join("file"), &Silent).await?;
        assert_eq!(std::fs::read(dir.join("file"))?, b"old");
        Ok(())
    });
}

/// One file needs only its mode back, one its content, and one is an extra.
#[test]
fn a_write_during_a_restore_stays_unless_its_undo_state_has_it() {
    with_cluster(async |near, far, _| {
        let mut conflicts = [0; 3];
        for (written, delay) in (0..3).flat_map(|written| (0..10).map(move |delay| (written, delay))) {
            let top = format!("/{written}-{delay}");
            let files = ["mode", "content", "extra"].map(|name| OsString::from(format!("{top}/{name}")));
            let (top, file) = (OsStr::new(&top), &files[written]);
            near.mkdir(top, false, 0o755).await?;
            pipeline(files[..2].iter().map(|file| replace(near, file, b"old"))).await?;
            let source = Source::new(near.session.mark_now().await?, near.resolve(top).await?);
            pipeline(files[1..].iter().map(|file| replace(near, file, b"new"))).await?;
            let change = AttrChange { mode: Some(0o700), ..AttrChange::default() };
            near.call(top, Op::Upload(Upload::Setattr { ino: near.resolve(&files[0]).await?.ino, change })).await?;

            let ino = near.resolve(file).await?.ino;
            let append = async {
                sleep_ms(delay * ROUND_TRIP_MS).await;
                let write = near.session.write(ino, 3, "more".into()).await;
                kfs_engines::error::ok(write.is_ok() && near.linked_inode(file, ino).await?.is_some())
            };
            let target = Target { live: far, leftovers: &Leftovers::default(), reporter: &Silent };
            let (restored, is_written) = tokio::join!(Box::pin(restore::run(target, top, source, Mode::Exact)), append);
            let mut trees = vec![Tree::clone(near)];
            match restored {
                Ok(undo) => trees.extend(undo.map(|undo| near.at(undo))),
                Err(error) => {
                    assert!(format!("{error:#}").contains("it changed during the restore"), "{error:#}");
                    conflicts[written] += 1;
                }
            }
            let sizes = pipeline(trees.iter().map(async |tree| Ok(tree.find(file).await?.map(|it| it.size)))).await?;
            assert!(!is_written? || sizes.contains(&Some(7)), "{file:?}");
        }
        assert!(!conflicts.contains(&0), "{conflicts:?}");
        Ok(())
    });
}

#[test]
fn removing_and_purging_wait_per_level() {
    with_tree(async |near, far, _| {
        let path = OsStr::new("/t");
        within(11, "rm", far.remove(path, true)).await?;
        for purge in within(18, "purge", Purge::prepare(far, path, &Silent)).await? {
            purge.execute(&Silent).await?;
        }
        assert!(undelete::find_source(near, &files()[0], false, &Silent).await.is_err());
        Ok(())
    });
}

#[test]
fn a_first_share_waits_per_level() {
    with_tree(async |_, far, dir| {
        within(40, "share", members::grant(far, OsStr::new("/t"), &grant_to_bob(dir), &Silent)).await?;
        let share = far.enter(OsStr::new("/t")).await?;
        assert_eq!(count_files(&share).await?, FILES);
        Ok(())
    });
}

#[test]
fn undelete_does_not_wait_per_mark() {
    with_tree(async |near, far, _| {
        let path = OsStr::new("/t");
        for group in 0..GROUPS {
            for name in [files()[group * FILES / GROUPS].clone(), format!("/t/{group:02}").into()] {
                near.remove(&name, true).await?;
                near.session.mark_now().await?;
            }
        }
        near.remove(path, true).await?;
        let source = within(16, "search", undelete::find_source(far, path, false, &Silent)).await?.context("exists")?;
        let target = Target { live: far, leftovers: &Leftovers::default(), reporter: &Silent };
        within(18, "undelete", restore::run(target, path, source, Mode::Keep)).await?;
        assert_eq!(count_files(near).await?, FILES);

        pipeline(files().iter().map(async |file| Ok(near.remove(file, false).await?))).await?;
        assert_eq!(within(14, "undelete -r", undelete::refill(target, path)).await?, FILES);
        assert_eq!(count_files(near).await?, FILES);
        Ok(())
    });
}

#[test]
fn only_a_pause_or_another_change_in_the_tree_separates_two_deletions() {
    for between in
        ["nothing", "elsewhere", "slow", "pause", "busy pause", "write", "mkdir", "chmod", "rename", "move in"]
    {
        with_cluster(async |near, _, _| {
            let path = OsStr::new::<str>;
            for dir in ["/t/a", "/t/b/c"] {
                near.mkdir(path(dir), true, 0o755).await?;
            }
            let slow = Vec::from_iter((0..12).map(|number| format!("/t/a/{number}")));
            for file in ["/t/a/first", "/t/b/c/file", "/outside"].into_iter().chain(slow.iter().map(String::as_str)) {
                replace(near, path(file), b"old").await?;
            }
            sleep_ms(10_000).await;
            let whole = near.session.mark_now().await?;
            near.remove(path("/t/a/first"), false).await?;
            match between {
                "elsewhere" => replace(near, path("/outside"), b"new").await?,
                "pause" => sleep_ms(8000).await,
                "slow" | "busy pause" => {
                    for file in &slow {
                        sleep_ms(700).await;
                        match between {
                            "slow" => near.remove(path(file), false).await?,
                            _ => replace(near, path("/outside"), b"new").await?,
                        }
                    }
                }
                "write" => replace(near, path("/t/b/c/file"), b"new").await?,
                "mkdir" => near.mkdir(path("/t/b/c/new"), false, 0o755).await?,
                "chmod" => {
                    let ino = near.resolve(path("/t/b/c/file")).await?.ino;
                    let change = AttrChange { mode: Some(0o600), ..AttrChange::default() };
                    near.call(path("/t"), Op::Upload(Upload::Setattr { ino, change })).await?;
                }
                "rename" => _ = near.rename(path("/t/b/c"), path("/t/a")).await?,
                "move in" => _ = near.rename(path("/outside"), path("/t/b/c")).await?,
                _ => {}
            }
            let second = near.session.mark_now().await?;
            for dir in ["/t/b", "/t/a", "/t"] {
                near.remove(path(dir), true).await?;
                near.session.mark_now().await?;
            }
            let source = undelete::find_source(near, path("/t"), false, &Silent).await?.context("exists")?;
            let is_one = matches!(between, "nothing" | "elsewhere" | "slow");
            assert_eq!(source.mark, if is_one { whole } else { second }, "{between}");
            Ok(())
        });
    }
}

#[test]
fn a_long_listing_and_a_fragmented_file_are_undeleted_whole() {
    with_cluster(async |near, _, _| {
        let path = OsStr::new("/t");
        let files = Vec::from_iter((0..150).map(|number| OsString::from(format!("/t/{number}"))));
        near.mkdir(path, false, 0o755).await?;
        pipeline(files.iter().map(|file| replace(near, file, b"x"))).await?;
        let (ino, extents) = (near.resolve(&files[0]).await?.ino, Upload::MAX_PIECES as u64 + 1);
        for number in 1..extents {
            near.session.write(ino, 2 * number, "x".into()).await?;
        }
        near.remove(path, true).await?;
        let source = undelete::find_source(near, path, false, &Silent).await?.context("exists")?;
        let target = Target { live: near, leftovers: &Leftovers::default(), reporter: &Silent };
        restore::run(target, path, source, Mode::Keep).await?;
        let mut bytes = 0;
        let count = |_, content: &[u8]| {
            bytes += content.len() as u64;
            Ok(())
        };
        near.read_file(path, &near.resolve(&files[0]).await?, count).await?;
        assert_eq!((count_files(near).await?, bytes), (files.len(), extents));
        Ok(())
    });
}

/// Reading the holes would take hours.
#[test]
fn put_skips_holes() {
    with_cluster(async |near, _, dir| {
        let (image, path) = (dir.join("image"), OsStr::new("/image"));
        let file = std::fs::File::create(&image)?;
        file.write_all_at(b"data", (4 << 40) + 5000)?;
        file.set_len(8 << 40)?;
        transfer::put(near, &Uploaders::default(), &[image.into()], path, Options::default(), &Silent).await?;
        let (attr, mut stored) = (near.resolve(path).await?, Vec::new());
        let note = |offset, block: &[u8]| {
            stored.push((offset, block[5000..5004].to_vec()));
            Ok(())
        };
        near.read_file(path, &attr, note).await?;
        assert_eq!((attr.size, stored), (8 << 40, vec![(4 << 40, b"data".to_vec())]));
        Ok(())
    });
}

fn with_tree(test: impl AsyncFnOnce(&Remote, &Remote, &Path) -> Result<()> + Send) {
    with_cluster(async |near, far, dir| {
        let mkdir = async |file: &OsString| {
            Ok(near.mkdir(Path::new(file).parent().context("no parent")?.as_os_str(), true, 0o755).await?)
        };
        pipeline(files().iter().map(&mkdir)).await?;
        write_files(near, b"old").await?;
        sleep_ms(10_000).await;
        test(near, far, dir).await
    });
}

/// In name order.
fn files() -> Vec<OsString> {
    (0..FILES).map(|number| format!("/t/{:02}/{number:03}/file", number * GROUPS / FILES).into()).collect()
}

async fn write_files(tree: &Tree, content: &[u8]) -> Result<()> {
    pipeline(files().iter().map(|file| replace(tree, file, content))).await.map(drop)
}

async fn count_files(tree: &Tree) -> Result<usize> {
    let top = tree.resolve(OsStr::new("/t")).await?;
    Ok(Usage::measure(tree, &top, &ProgressBar::hidden()).await?.files() as usize)
}

pub async fn within<T>(round_trips: i64, name: &str, work: impl Future<Output = T>) -> T {
    let start_ms = now_ms();
    let result = Box::pin(work).await;
    let taken = (now_ms() - start_ms) / ROUND_TRIP_MS;
    println!("{name}: {taken} round trips");
    assert!(taken <= round_trips, "{name} may take {round_trips}");
    result
}
