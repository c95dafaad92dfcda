//! Today's programs use what a325e6d6 added to the stored formats. `resume.sh` has the steps.

use crate::team::unpack;
use harness::recorded::checkpoint;
use proto::log::REQUEST_PARTITIONS;
use std::fs;

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_key_share_pins_and_fingerprints_are_used() {
    let team = unpack(6);
    let server = team.resume().await.unwrap();
    team.verify_histories().await.unwrap();
    for step in ["replaced_key", "share_pins", "fingerprints"] {
        team.run(step).unwrap();
    }
    server.stop().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_mounts_copies_spend_its_reservation() {
    let team = unpack(6);
    let reserved = |partition| checkpoint(&team.cluster.data(), partition).unwrap().0.activity().reserved_bytes;
    assert!((0..REQUEST_PARTITIONS).map(reserved).sum::<u64>() > 0);
    let server = team.resume().await.unwrap();
    team.verify_histories().await.unwrap();
    team.run("reserved_copies").unwrap();
    server.stop().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(unprivileged, ignore = "needs root to mount a disk image")]
async fn git_rules_and_share_keys_of_sync_are_used() {
    let team = unpack(6);
    let server = team.resume().await.unwrap();
    team.verify_histories().await.unwrap();
    for step in ["on_disk git_rules", "on_disk shared_project", "on_disk replaced_share"] {
        team.run(step).unwrap();
    }
    server.stop().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(unprivileged, ignore = "needs root to mount a disk image")]
async fn an_upgraded_sync_uploads_only_the_ignored_files_that_git_tracks() {
    let team = unpack(6);
    let server = team.resume().await.unwrap();
    team.run("on_disk repositories").unwrap();
    server.stop().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_incremental_backup_restores_without_its_base_and_serves_as_one() {
    let mut team = unpack(6);
    team.run("restore_without_base").unwrap();
    team.cluster.start_server().unwrap();
    team.verify_histories().await.unwrap();
    team.run("next_backup").unwrap();
    team.cluster.stop_server().unwrap();
}

/// Only `kfs-server run` reads the saved page hashes.
#[tokio::test(flavor = "multi_thread")]
async fn the_page_hashes_of_a_clean_stop_match() {
    let mut team = unpack(6);
    team.run("allow_new_log").unwrap();
    team.cluster.start_server().unwrap();
    team.verify_histories().await.unwrap();
    team.cluster.stop_server().unwrap();
}

/// The database is intact, so a server that ignored the saved hashes would run.
#[test]
fn a_page_that_differs_from_its_saved_hash_stops_the_server() {
    let team = unpack(6);
    team.run("allow_new_log").unwrap();
    let file = team.cluster.data().join("packs/index.hashes");
    let mut hashes = fs::read(&file).unwrap().split_off(blake3::OUT_LEN);
    // Unused pages have no hash. A mismatch in a page that the start reads would only discard the file.
    for hash in hashes.as_chunks_mut::<8>().0.iter_mut().filter(|hash| **hash == [0; 8]) {
        hash.fill(1);
    }
    fs::write(&file, [blake3::hash(&hashes).as_bytes(), &hashes[..]].concat()).unwrap();
    team.run("changed_page").unwrap();
}
