//! The cost of two mounts creating files in one directory.

use crate::place::{ME, Place, patience};
use mount::fs::{CreateHow, Fs, ROOT};
use proto::message::Refusal;

const FILES: u64 = 100;

/// Both mounts do each step of `open`, `write` and `close` before either does the next one.
async fn create_in_step(mounts: &[Fs; 2], dir: u64, number: u64) {
    let names = [0, 1].map(|mount| format!("{mount}-{number}").into_bytes());
    for (fs, name) in mounts.iter().zip(&names) {
        fs.getattr(dir, &patience()).await.expect("is there");
        assert!(fs.lookup(dir, name, &patience()).await.expect_err("is new").is(Refusal::NotFound));
    }
    let mut handles = Vec::new();
    for (fs, name) in mounts.iter().zip(&names) {
        handles.push(fs.create(ME, dir, name, 0o644, CreateHow::default(), &patience()).await.expect("makes").1.handle);
    }
    for (fs, handle) in mounts.iter().zip(handles) {
        fs.write(handle, 0, b"data", &patience()).await.expect("writes");
        fs.flush(handle, &patience()).await.expect("closes");
        fs.release(handle).expect("closes");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_in_a_shared_directory_costs_about_four_records() {
    let place = Place::lasting().await;
    let mounts = [place.fs().await, place.fs().await];
    let dir = mounts[0].mkdir(ME, ROOT, b"shared", 0o755, &patience()).await.expect("makes").ino;
    let sent = || mounts.iter().map(|fs| fs.client().status().counters.records_sent).sum::<u64>();
    // A lookup, the create, the other mount's confirmation and the write. Prefetched listings add a few each second.
    let mut costs = Vec::new();
    for round in 0..5 {
        let before = sent();
        for number in round * FILES..(round + 1) * FILES {
            create_in_step(&mounts, dir, number).await;
        }
        costs.push((sent() - before) as f64 / (2 * FILES) as f64);
        if costs.last() <= Some(&4.5) {
            let seen = mounts[1].lookup(dir, format!("0-{}", round * FILES).as_bytes(), &patience()).await;
            return assert_eq!(seen.expect("is there").size, 4);
        }
    }
    panic!("records per file: {costs:?}");
}
