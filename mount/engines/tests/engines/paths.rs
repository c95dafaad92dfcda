//! Counts the round trips of calls on one path, for a user who has a share.

use super::cluster::with_cluster;
use super::tree_commands::within;
use super::users::replace;
use kfs_engines::error::Result;
use kfs_engines::remote::{RemoteError, Tree};
use kfs_engines::transfer::flow::Rate;
use kfs_engines::transfer::write_entry;
use proto::message::{PathLookup, Refusal};
use std::ffi::{OsStr, OsString};

const HOME: &str = "/lake/sales/year/month/day";
const LINKED: &str = "/Documents/team/year/month/day";
const SHARED: &str = "/Shared/alice/team/year/month/day";

#[test]
fn a_call_takes_one_round_trip_and_two_in_a_share() {
    with_cluster(async |near, far, _| {
        for (dir, round_trips) in [(HOME, 1), (LINKED, 2), (SHARED, 2)] {
            let [file, absent, new] =
                ["file", "absent/file", "new"].map(|name| OsString::from(format!("{dir}/{name}")));
            near.mkdir(dir.as_ref(), true, 0o755).await?;
            replace(&*near.enter(&file).await?, &file, dir.as_bytes()).await?;
            if dir == LINKED {
                // This logs in to the share.
                far.open(&file).await?;
            }
            assert_eq!(within(round_trips, "info", far.open(&file)).await?.attr.size, dir.len() as u64);
            assert_eq!(within(round_trips, "read", read(far, &file)).await?, dir.as_bytes());
            let missing = within(round_trips, "absent", far.open(&absent)).await;
            assert!(matches!(missing, Err(RemoteError::NotFound { .. })));
            let place = within(round_trips, "destination", far.destination(&file)).await?.unwrap();
            assert_eq!((place.dir, place.existing.is_some()), (near.open(dir.as_ref()).await?.attr.ino, true));
            within(round_trips + 1, "mkdir", far.mkdir(&new, true, 0o755)).await?;
            assert!(near.open(&new).await?.is_dir());
        }
        Ok(())
    });
}

#[test]
fn each_call_sees_the_current_tree_or_that_of_its_mark() {
    with_cluster(async |near, far, _| {
        let file = OsStr::new("/Documents/work/old/d");
        replace(near, file, b"old").await?;
        let mark = near.session.mark_now().await?;
        let opened = far.open_file(file).await?;
        replace(near, file, b"newer").await?;
        assert_eq!(read(far, file).await?, b"newer");
        assert_eq!(within(1, "past", read(&far.at(mark), file)).await?, b"old");
        assert_eq!(opened.tree.extents(file, opened.attr.ino, 0).await?.attr.size, 3);

        near.rename("/Documents/work".as_ref(), "/moved".as_ref()).await?;
        assert!(far.find(file).await?.is_none());
        let below_file = far.resolve("/moved/old/d/x".as_ref()).await;
        assert!(matches!(below_file, Err(RemoteError::Refused { refusal: Refusal::NotDirectory, .. })));
        Ok(())
    });
}

#[test]
fn a_share_that_the_user_has_left_is_gone_for_a_client_that_had_opened_it() {
    with_cluster(async |near, far, _| {
        let file = OsStr::new("/Shared/alice/team/f");
        let share = far.open(file).await?.attr.ino.namespace();
        near.session.account(|it| it.leave_share(share)).await?;
        assert!(matches!(far.open_file(file).await, Err(RemoteError::NotFound { .. })));
        Ok(())
    });
}

#[test]
fn a_very_deep_path_takes_several_requests() {
    with_cluster(async |near, far, _| {
        let dir = "/d".repeat(2 * PathLookup::MAX_NAMES);
        let file = OsString::from(format!("{dir}/file"));
        near.mkdir(dir.as_ref(), true, 0o755).await?;
        replace(near, &file, b"deep").await?;
        assert_eq!(within(3, "read", read(far, &file)).await?, b"deep");
        Ok(())
    });
}

async fn read(tree: &Tree, path: &OsStr) -> Result<Vec<u8>> {
    let mut content = Vec::new();
    write_entry(&tree.open_file(path).await?, Rate::default(), &mut content).await?;
    Ok(content)
}
