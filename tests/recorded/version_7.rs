//! Today's programs use what 72ec5673 added to the stored formats. `resume.sh` has the steps.

use crate::team::unpack;
use harness::recorded::checkpoint;
use kfs_base::small_file::{Survives, replace_private};
use kfs_config::invitation::Invitation;
use proto::log::REQUEST_PARTITIONS;

#[tokio::test(flavor = "multi_thread")]
async fn invitations_and_shares_without_their_links_are_used() {
    let team = unpack(7);
    let invitation = Invitation::read(&team.cluster.dir().join("expected/dora.kfs")).unwrap();
    let password_file = team.cluster.dir().join("first-password");
    replace_private(&password_file, invitation.password.unwrap(), Survives::OldOrNew).unwrap();
    let server = team.resume().await.unwrap();
    team.verify_histories().await.unwrap();
    for step in ["invited_login", "unused_invitation", "share_links"] {
        team.run(step).unwrap();
    }
    server.stop().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_files_that_a_killed_mount_wrote_on_its_allowance_arrive() {
    let team = unpack(7);
    let reserved = |partition| checkpoint(&team.cluster.data(), partition).unwrap().0.activity().reserved_bytes;
    assert!((0..REQUEST_PARTITIONS).map(reserved).sum::<u64>() > 0);
    let server = team.resume().await.unwrap();
    team.verify_histories().await.unwrap();
    team.run("held_allowance").unwrap();
    server.stop().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(unprivileged, ignore = "needs root to mount a disk image")]
async fn git_markers_and_synced_repositories_are_used() {
    let team = unpack(7);
    let server = team.resume().await.unwrap();
    team.verify_histories().await.unwrap();
    team.run("on_disk git_markers").unwrap();
    server.stop().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotating_backup_restores_and_rotates_further() {
    let mut team = unpack(7);
    team.run("restore_newest").unwrap();
    team.cluster.start_server().unwrap();
    team.verify_histories().await.unwrap();
    team.run("rotate").unwrap();
    team.cluster.stop_server().unwrap();
}
