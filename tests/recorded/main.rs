//! Checks that the current version replays the recordings of all earlier versions.

mod minio;
mod team;
mod version_5;
mod version_6;
mod version_7;
mod version_8;

use harness::Scratch;
use harness::recorded::{Recording, checkpoint};
use proto::log::REQUEST_PARTITIONS;
use std::path::{Path, PathBuf};

fn recordings() -> Vec<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("recorded");
    let paths = std::fs::read_dir(dir).expect("lies beside this file").map(|entry| entry.expect("an entry").path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "kfs")).collect()
}

/// Checks that replay from offset 0 and from the checkpoints gives the recorded state, and that a server can resume.
async fn assert_replays(recording: &Recording) {
    let scratch = Scratch::new("recorded");
    let data = scratch.join("data");
    recording.unpack(&data).expect("unpacks");
    assert!(recording.replayed(&data).expect("replays") == recording.states);
    assert!(recording.replayed_from(&data).expect("replays") == recording.states);
    recording.verify_resume(&data, &scratch.join("standby")).await.expect("goes on");
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_recordings_replay_to_the_same_state() {
    let recordings = recordings();
    assert!(!recordings.is_empty());
    for path in recordings {
        eprintln!("{}", path.display());
        assert_replays(&Recording::load(&path).expect("reads")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_recording_replays_to_the_same_state() {
    let scratch = Scratch::new("recording");
    let file = scratch.join("now.kfs");
    let made = Recording::make(&scratch).await.expect("records");
    assert!(made.tree.len() > 50, "{:?}", made.tree.keys());
    made.save(&file).expect("writes");
    assert_replays(&Recording::load(&file).expect("reads")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_quota_credential_journal_and_disk_cache_of_version_1_are_usable() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("recorded/version-1-busy.kfs");
    let recording = Recording::load(&file).expect("reads");
    let scratch = Scratch::new("recorded");
    let data = scratch.join("data");
    recording.unpack(&data).expect("unpacks");
    let mut activity =
        (0..REQUEST_PARTITIONS).map(|partition| checkpoint(&data, partition).expect("opens").0.activity());
    // The figures that the released code reports for this checkpoint.
    assert!(activity.any(|activity| (activity.locks, activity.waiting) == (2, 1)));
    recording.resume_busy(&data).await.expect("resumes");
}
