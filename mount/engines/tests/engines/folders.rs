//! A shared folder is a directory for its owner, now and in the past. With members, it stays like a mount point.

use super::cluster::{user_name, with_cluster};
use super::trace::sleep_ms;
use super::tree_commands::within;
use super::users::{User, grant_to_bob, replace};
use indicatif::ProgressBar;
use kfs_client::Account;
use kfs_engines::error::{Context, Result};
use kfs_engines::history::compare::{self, Pair};
use kfs_engines::history::restore::{self, Leftovers, Mode, Source, Target};
use kfs_engines::history::when::{Moment, version_id};
use kfs_engines::history::{past, snapshots, undelete};
use kfs_engines::job::{Extra, Fate, Removal};
use kfs_engines::remote::{Remote, Tree, Usage};
use kfs_engines::report::{Failures, Silent};
use kfs_engines::shares::members;
use kfs_engines::transfer::flow::Rate;
use kfs_engines::transfer::{self, Options, TargetMode, Uploaders, write_entry};
use kfs_engines::watch::{Folders, Select, Watch};
use proto::chunk::ValuePurpose;
use proto::message::{AttrChange, FileKind, NewInode, Op, Owner, Upload};
use std::ffi::OsStr;
use std::path::Path;

const ORIGINAL: &str = "/work/notes=old /work/team/plan=old /work/team/sub/draft=old";
const ORIGINAL_IN_SHARE: &str = "/Shared/alice/crew/plan=old /Shared/alice/crew/sub/draft=old";

#[test]
fn walks_enter_a_folder_and_no_other_link() {
    with_folder(async |home, dir| {
        link(home, "/work/copy", ".kfs-shared/alice/crew").await?;
        assert_eq!(files(home, "/work").await?, ORIGINAL);
        assert_eq!(files(home, "/work/copy").await?, "/work/copy/plan=old /work/copy/sub/draft=old");
        let (_, usage) = Usage::by_directory(&home.open(path("/work")).await?, 0, &ProgressBar::hidden()).await?;
        assert_eq!((usage.files(), usage.directories), (4, 3));

        let options = Options { recursive: true, ..Options::default() };
        let at = Moment::from("before".to_owned());
        write(home, "/work/team/plan", "new").await?;
        let past = past::enter(home, &["/work".into()], &at, &Silent).await?;
        transfer::get(&past, &["/work".into()], &dir.join("saved"), options, &Silent).await?;
        assert_eq!(std::fs::read(dir.join("saved/team/plan"))?, b"old");

        home.remove(path("/work/copy"), true).await?;
        assert_eq!(changes(home, "before").await?, ["/work/team/plan"]);
        Ok(())
    });
}

#[test]
fn many_shares_take_no_more_round_trips_than_one() {
    with_cluster(async |near, far, dir| {
        // Each share that is opened would add a round trip.
        const SHARES: usize = 20;
        for number in 0..SHARES {
            let folder = format!("/many/{number}");
            near.mkdir(path(&folder), true, 0o750).await?;
            members::grant(near, path(&folder), &grant_to_bob(dir), &Silent).await?;
            near.close_shares().await;
        }
        let many = far.open(path("/many")).await?;
        let children = within(2, "list", many.children()).await?;
        let described = within(1, "describe", many.tree.describe(children)).await?;
        assert_eq!(
            described.iter().filter(|(_, attr)| (attr.kind, attr.mode) == (FileKind::Dir, 0o750)).count(),
            SHARES
        );

        let listed = within(1, "df", far.session.account(Account::shares_with_usage)).await?;
        assert_eq!(listed.iter().filter(|share| share.usage.is_some()).count(), SHARES + 1);
        within(4, "watch", Watch::open(far, path("/"), None, Select::All, Folders::Included)).await?;
        let shared = far.open_for_walk(path("/Shared/")).await?;
        let (_, usage) = within(9, "du", Usage::by_directory(&shared, 0, &ProgressBar::hidden())).await?;
        // Those that start each test are /Shared, its owner, and a share with a subdirectory.
        assert_eq!(usage.directories, SHARES as u64 + 4);
        Ok(())
    });
}

#[test]
fn a_spared_entry_does_not_expose_the_other_files_of_a_folder_with_members() {
    with_folder(async |home, _| {
        let select = |extra: Extra<'_>| if extra.path.ends_with("draft") { Fate::Spare } else { Fate::Delete };
        let removal = Removal { recursive: true, select: Some(&select), ..Removal::default() };
        let failures = Failures::new(&Silent);
        removal.run(home, vec![removal.find(home, path("/work"), 0).await?], &Silent, &failures).await?;
        assert!(has_members(failures.finish()));
        assert_eq!(files(home, "/work").await?, "/work/team/plan=old /work/team/sub/draft=old");
        Ok(())
    });
}

#[test]
fn a_removal_or_mirror_leaves_a_folder_with_members_alone_and_fails() {
    for is_mirror in [false, true] {
        with_folder(async |home, dir| {
            std::fs::create_dir(dir.join("empty"))?;
            let options = Options {
                recursive: true,
                delete: true,
                max_delete: Some(9),
                target: TargetMode::Exact,
                ..Options::default()
            };
            let remove = async || match is_mirror {
                true => {
                    let source = [dir.join("empty").into()];
                    transfer::put(home, &Uploaders::default(), &source, path("/work"), options, &Silent).await
                }
                false => Ok(home.remove(path("/work"), true).await?),
            };
            assert!(has_members(remove().await));
            assert_eq!(files(home, "/work").await?, "/work/team/plan=old /work/team/sub/draft=old");
            assert!(has_members(home.remove(path("/work/team"), true).await));
            assert_eq!(files(home, "/work").await?, "");
            assert!(is_folder(home, "/work/team").await?);

            members::revoke(home, path("/work/team"), user_name(User::Bob)).await?;
            remove().await?;
            assert_eq!(home.kind_at(path("/work/team")).await?, None);
            Ok(())
        });
    }
}

#[test]
fn after_a_transfer_a_removal_or_mirror_of_the_parent_takes_only_the_link() {
    for is_mirror in [false, true] {
        with_folder(async |home, dir| {
            // This client has seen the folder as a directory.
            assert_eq!(files(home, "/work").await?, ORIGINAL);
            members::transfer(home, path("/work/team"), &grant_to_bob(dir), &Silent).await?;
            assert_eq!(files(home, "/work").await?, "/work/notes=old");
            assert_eq!(read(home, "/work/team/plan").await?, "old");
            if is_mirror {
                std::fs::create_dir(dir.join("empty"))?;
                let options = Options {
                    recursive: true,
                    delete: true,
                    max_delete: Some(9),
                    target: TargetMode::Exact,
                    ..Options::default()
                };
                let source = [dir.join("empty").into()];
                transfer::put(home, &Uploaders::default(), &source, path("/work"), options, &Silent).await?;
            } else {
                home.remove(path("/work"), true).await?;
            }
            assert_eq!(home.kind_at(path("/work/team")).await?, None);
            assert_eq!(files(home, "/Shared/alice/crew").await?, ORIGINAL_IN_SHARE);
            Ok(())
        });
    }
}

#[test]
fn undelete_brings_back_a_folder_with_its_files() {
    with_folder(async |home, _| {
        members::revoke(home, path("/work/team"), user_name(User::Bob)).await?;
        let target = Target { live: home, leftovers: &Leftovers::default(), reporter: &Silent };
        for (removed, is_refill) in [("/work/team", false), ("/work", false), ("/work/team", true)] {
            sleep_ms(10_000).await;
            home.remove(path(removed), true).await?;
            if is_refill {
                undelete::refill(target, path("/work")).await?;
            } else {
                let source = undelete::find_source(home, path(removed), false, &Silent).await?.context("exists")?;
                restore::run(target, path(removed), source, Mode::Keep).await?;
            }
            assert_eq!(files(home, "/work").await?, ORIGINAL, "{removed}");
            assert!(is_folder(home, "/work/team").await?, "{removed}");
        }
        Ok(())
    });
}

#[test]
fn a_restore_enters_folders_and_one_more_undoes_it() {
    for at in ["before", "private"] {
        with_folder(async |home, _| {
            // The home's newest mark stays older than these changes.
            sleep_ms(10_000).await;
            write(home, "/work/team/plan", "bad").await?;
            write(home, "/work/team/extra", "bad").await?;
            let damaged = files(home, "/work").await?;
            let undo = restore(home, "/work", at, Mode::Exact).await?;
            assert_eq!(files(home, "/work").await?, ORIGINAL);
            assert_eq!(read(home, "/Shared/alice/crew/plan").await?, "old");
            restore(home, "/work", &undo, Mode::Exact).await?;
            assert_eq!(files(home, "/work").await?, damaged);
            Ok(())
        });
    }
}

#[test]
fn a_moved_folder_returns_only_if_a_restore_would_delete_it() {
    with_folder(async |home, _| {
        home.mkdir(path("/work/new"), false, 0o755).await?;
        home.rename(path("/work/team"), path("/work/new/moved")).await?;
        let moved = files(home, "/work").await?;
        assert_eq!(changes(home, "before").await?, ["/work/new", "/work/team"]);
        let undo = restore(home, "/work", "before", Mode::Exact).await?;
        assert_eq!(files(home, "/work").await?, ORIGINAL);
        assert!(is_folder(home, "/work/team").await? && home.find(path("/work/new")).await?.is_none());
        restore(home, "/work", &undo, Mode::Exact).await?;
        assert_eq!(files(home, "/work").await?, moved);

        restore(home, "/work", "before", Mode::Replace).await?;
        assert_eq!(read(home, "/work/team/plan").await?, "old");
        assert!(!is_folder(home, "/work/team").await? && is_folder(home, "/work/new/moved").await?);
        let refused = restore(home, "/work", "before", Mode::Exact).await;
        assert!(has_members(refused) && is_folder(home, "/work/new/moved").await?);
        assert_eq!(files(home, "/Shared/alice/crew").await?, ORIGINAL_IN_SHARE);
        Ok(())
    });
}

#[test]
fn a_restore_publishes_no_other_directory_that_had_the_folders_name() {
    with_folder(async |home, _| {
        home.mkdir(path("/work/secret"), false, 0o755).await?;
        write(home, "/work/secret/plan", "private").await?;
        snapshots::create(home, "later", None, &Silent).await?;
        home.remove(path("/work/secret"), true).await?;
        home.rename(path("/work/team"), path("/work/secret")).await?;
        write(home, "/work/notes", "new").await?;
        let before = files(home, "/work").await?;
        for top in ["/work", "/work/secret", "/work/secret/plan"] {
            let error = restore(home, top, "later", Mode::Replace).await.unwrap_err();
            assert!(format!("{error:#}").contains("was something else"), "{error:#}");
        }
        assert_eq!(files(home, "/work").await?, before);
        let past = past::enter(home, &["/work/secret".into()], &Moment::from("later".to_owned()), &Silent).await?;
        assert_eq!(files(&past, "/work/secret").await?, "/work/secret/plan=private");
        Ok(())
    });
}

#[test]
fn a_move_crosses_a_boundary_without_setuid_and_replaces_no_folder() {
    with_folder(async |home, _| {
        let target = Target { live: home, leftovers: &Leftovers::default(), reporter: &Silent };
        let draft = home.open(path("/work/team/sub/draft")).await?;
        let change = AttrChange { mode: Some(0o4750), ..AttrChange::default() };
        draft.tree.call(&draft.path, Op::Upload(Upload::Setattr { ino: draft.attr.ino, change })).await?;
        restore::move_across(target, path("/work/team/sub"), path("/work/sub")).await?;
        restore::move_across(target, path("/work/notes"), path("/work/team/plan")).await?;
        let moved = "/work/sub/draft=old /work/team/plan=old";
        assert_eq!(files(home, "/work").await?, moved);
        assert_eq!(home.resolve(path("/work/sub/draft")).await?.mode, 0o750);

        assert!(restore::move_across(target, path("/work"), path("/Documents/team/work")).await.is_err());
        assert!(home.rename(path("/Shared/alice/team"), path("/mine")).await.is_err());
        members::revoke(home, path("/work/team"), user_name(User::Bob)).await?;
        write(home, "/team", "file").await?;
        assert!(home.rename(path("/team"), path("/work")).await.is_err());
        assert!(home.rename(path("/work/team"), path("/team")).await.is_err());
        assert_eq!(files(home, "/work").await?, moved);
        Ok(())
    });
}

#[test]
fn a_stored_copy_of_a_mounts_symlink_hides_no_share() {
    with_folder(async |home, _| {
        link(home, "/Shared", ".kfs-shared").await?;
        assert_eq!(read(home, "/Shared/alice/crew/plan").await?, "old");
        assert_eq!(home.shares_entry().await?, None);
        Ok(())
    });
}

#[test]
fn a_link_to_a_share_does_not_replace_the_copy_of_its_files() {
    with_folder(async |home, dir| {
        link(home, "/work/copy", ".kfs-shared/alice/crew").await?;
        std::fs::create_dir_all(dir.join("backup/copy"))?;
        std::fs::write(dir.join("backup/copy/plan"), "old")?;
        let options = Options { recursive: true, delete: true, target: TargetMode::Exact, ..Options::default() };
        assert!(transfer::get(home, &["/work".into()], &dir.join("backup"), options, &Silent).await.is_err());
        assert_eq!(std::fs::read(dir.join("backup/copy/plan"))?, b"old");
        Ok(())
    });
}

/// `/work/team` is shared with bob as `crew`. The snapshot `private` is from before that, and `before` from after it.
fn with_folder(test: impl AsyncFnOnce(&Remote, &Path) -> Result<()> + Send) {
    with_cluster(async |home, _, dir| {
        home.mkdir(path("/work/team/sub"), true, 0o755).await?;
        for file in ["/work/notes", "/work/team/plan", "/work/team/sub/draft"] {
            write(home, file, "old").await?;
        }
        snapshots::create(home, "private", None, &Silent).await?;
        let mut grant = grant_to_bob(dir);
        grant.name = Some(proto::Name::new(&b"crew"[..])?);
        members::grant(home, path("/work/team"), &grant, &Silent).await?;
        snapshots::create(home, "before", None, &Silent).await?;
        Box::pin(test(home, dir)).await
    });
}

fn path(text: &str) -> &OsStr {
    OsStr::new(text)
}

fn has_members<T>(result: Result<T>) -> bool {
    result.is_err_and(|error| error.kind() == kfs_engines::error::Kind::HasMembers)
}

async fn is_folder(home: &Tree, folder: &str) -> Result<bool> {
    Ok(home.child_at(path(folder)).await?.0.folder.is_some())
}

async fn write(home: &Tree, file: &str, text: &str) -> Result<()> {
    replace(&home.enter(path(file)).await?, path(file), text.as_bytes()).await
}

async fn read(tree: &Tree, file: &str) -> Result<String> {
    let mut content = Vec::new();
    write_entry(&tree.open_file(path(file)).await?, Rate::default(), &mut content).await?;
    Ok(String::from_utf8(content)?)
}

async fn link(home: &Tree, at: &str, target: &'static str) -> Result<()> {
    let (dir, name) = home.parent(path(at)).await?;
    let target = Some(home.session.encrypt(ValuePurpose::SymlinkTarget, target.as_bytes()));
    let (kind, uid, gid) = (FileKind::Symlink, Owner::Namespace, Owner::Namespace);
    let new = NewInode { kind, mode: 0o777, umask: 0, uid, gid, rdev: 0, target, ino: None, reserved: false };
    Ok(home.call(path(at), Op::Upload(Upload::Create { dir, name, new })).await.map(drop)?)
}

/// Each file below `top` with its text, in name order.
async fn files(tree: &Tree, top: &str) -> Result<String> {
    let (mut found, mut unvisited) = (Vec::new(), vec![tree.open(path(top)).await?]);
    while let Some(entry) = unvisited.pop() {
        if entry.is_dir() {
            for (_, child) in entry.children().await? {
                unvisited.push(child.open().await?);
            }
        } else if entry.attr.kind == FileKind::File {
            let file = entry.path.to_string_lossy();
            found.push(format!("{file}={}", read(&entry.tree, &file).await?));
        }
    }
    found.sort();
    Ok(found.join(" "))
}

/// The paths in `/work` that have changed since WHEN.
async fn changes(home: &Tree, at: &str) -> Result<Vec<String>> {
    let old = past::enter(home, &["/work".into()], &Moment::from(at.to_owned()), &Silent).await?;
    let mut changed = Vec::new();
    let note = |path: &OsStr, _, _: &_| {
        changed.push(path.to_string_lossy().into_owned());
        Ok(())
    };
    compare::changes(Pair::open(&old, home, path("/work")).await?, &Silent, note).await?;
    Ok(changed)
}

/// Returns the id that undoes the restore.
async fn restore(home: &Tree, top: &str, at: &str, mode: Mode) -> Result<String> {
    let live = &home.enter(path(top)).await?;
    let source = Source::find(home, live, path(top), &Moment::from(at.to_owned()), &Silent).await?;
    let target = Target { live, leftovers: &Leftovers::default(), reporter: &Silent };
    let undo = Box::pin(restore::run(target, path(top), source, mode)).await?;
    Ok(version_id(&undo.context("it did not exist")?))
}
