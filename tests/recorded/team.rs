//! Today's programs continue from what the releases from 29ccc48 on stored. `resume.sh` has the steps.

use harness::recorded::{Recording, Team};
use std::path::Path;

const VERSION_3_STEPS: &[&str] = &["policies", "sync_choices", "interrupted_upload"];

pub fn unpack(version: u32) -> Team {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("recorded/version-{version}-team.kfs"));
    Team::unpack(Recording::load(&file).unwrap(), env!("CARGO_BIN_EXE_kfs-programs")).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn history_logins_feed_sync_and_journals_of_version_2_are_usable() {
    resume(2, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn policies_sync_choices_and_uploads_of_version_3_are_usable_too() {
    resume(3, VERSION_3_STEPS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn closes_open_files_resets_and_withheld_files_of_version_4_are_usable_too() {
    let steps = ["closes", "open_file", "reset_user", "withheld_file", "interrupted_sync"];
    resume(4, &[&steps[..], VERSION_3_STEPS].concat()).await;
}

async fn resume(version: u32, further_steps: &[&str]) {
    let team = unpack(version);
    for namespace in ["anna", "carl"] {
        let history = &team.histories[namespace];
        assert!(history.marks.contains(&None), "{namespace} has no expired history");
        // From version 3, a limit thins the marks after a snapshot, which pins nothing.
        let is_thinned = version >= 3 && namespace == "carl";
        assert!(history.pinned_bytes > 0 || is_thinned, "{namespace} has no pinned history");
        assert!(history.marks.iter().flatten().count() > history.snapshots.len(), "{namespace} has only snapshots");
    }
    let server = team.resume().await.unwrap();
    team.verify_histories().await.unwrap();
    let steps = ["logins", "feed", "shared_folder", "synced_folder", "journals", "change_history"];
    for step in steps.iter().chain(further_steps) {
        team.run(step).unwrap();
    }
    server.stop().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_version_2_restores_with_its_history_and_serves_as_a_base() {
    restore_backup(2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_version_3_restores_with_its_history_and_serves_as_a_base() {
    restore_backup(3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_version_4_restores_with_its_history_and_serves_as_a_base() {
    restore_backup(4).await;
}

async fn restore_backup(version: u32) {
    let mut team = unpack(version);
    team.run("restore_backup").unwrap();
    team.cluster.start_server().unwrap();
    if version >= 3 {
        team.run("confirm_member").unwrap();
    }
    team.verify_histories().await.unwrap();
    team.run("incremental_backup").unwrap();
    team.cluster.stop_server().unwrap();
}
