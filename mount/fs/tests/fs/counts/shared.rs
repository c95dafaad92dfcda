//! The cost of two mounts creating files in one directory.

use kfs_cluster::{CALLER, TestCluster, wait_limit};
use kfs_fs::{CreateHow, Fs, ROOT};
use proto::message::Refusal;

/// A lookup, the create, the other mount's confirmation and the write.
const RECORDS_PER_FILE: u64 = 4;
/// The number of steps that must stay within `RECORDS_PER_FILE`.
const MIN_CHEAP_STEPS: usize = 20;
const MAX_STEPS: u64 = 500;

/// Both mounts do each step of `open`, `write` and `close` before either does the next one.
async fn create_in_step(mounts: &[Fs; 2], dir: u64, number: u64) {
    let names = [0, 1].map(|mount| format!("{mount}-{number}").into_bytes());
    for (fs, name) in mounts.iter().zip(&names) {
        fs.attributes().getattr(dir, &wait_limit()).await.expect("is there");
        assert!(fs.names().lookup(dir, name, &wait_limit()).await.expect_err("is new").is(Refusal::NotFound));
    }
    let mut handles = Vec::new();
    for (fs, name) in mounts.iter().zip(&names) {
        handles.push(
            fs.files()
                .create(CALLER, dir, name, 0o644, CreateHow::default(), &wait_limit())
                .await
                .expect("makes")
                .1
                .handle,
        );
    }
    for (fs, handle) in mounts.iter().zip(handles) {
        fs.files().write(handle, 0, b"data", &wait_limit()).await.expect("writes");
        fs.files().flush(handle, &wait_limit()).await.expect("closes");
        fs.files().release(handle).expect("closes");
    }
}

#[kfs_macros::simulated_test]
async fn a_file_in_a_shared_directory_costs_about_four_records() {
    let cluster = TestCluster::with_durable_log().await;
    let mounts = [cluster.fs().await, cluster.fs().await];
    let dir = mounts[0].names().mkdir(CALLER, ROOT, b"shared", 0o755, &wait_limit()).await.expect("makes").ino;
    let sent = || mounts.iter().map(|fs| fs.client().status().counters.records_sent).sum::<u64>();
    // Each mount prefetches the listing about once a second, which adds several records to that step. An average would
    // therefore measure the machine's speed.
    let mut costs: Vec<u64> = Vec::new();
    for number in 0..MAX_STEPS {
        let before = sent();
        create_in_step(&mounts, dir, number).await;
        costs.push(sent() - before);
        if costs.iter().filter(|cost| **cost <= 2 * RECORDS_PER_FILE).count() == MIN_CHEAP_STEPS {
            let seen = mounts[1].names().lookup(dir, b"0-0", &wait_limit()).await;
            return assert_eq!(seen.expect("is there").size, 4);
        }
    }
    panic!("records per pair of files: {costs:?}");
}
