//! Today's programs use what cc90f8f8 added to the stored formats. `resume.sh` has the steps.

use crate::team::unpack;

#[tokio::test(flavor = "multi_thread")]
async fn folders_limits_and_late_and_suspended_members_are_used() {
    let team = unpack(8);
    let server = team.resume().await.unwrap();
    team.verify_histories().await.unwrap();
    for step in ["registered_folders", "limits", "late_member", "suspended_member"] {
        team.run(step).unwrap();
    }
    server.stop().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_a_publisher_and_a_killed_mount_continue() {
    let team = unpack(8);
    let server = team.resume().await.unwrap();
    for step in ["watch_cursor", "publisher", "continued_log"] {
        team.run(step).unwrap();
    }
    server.stop().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(unprivileged, ignore = "needs root to mount a disk image")]
async fn directory_markers_and_bookmarks_of_sync_are_used() {
    let team = unpack(8);
    let server = team.resume().await.unwrap();
    for step in ["on_disk bookmarks", "on_disk directory_markers"] {
        team.run(step).unwrap();
    }
    server.stop().unwrap();
}
