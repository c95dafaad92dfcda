//! What a large file costs that is written and read in sequence.

use super::{CHUNK, cost, costs_nothing, waited};
use crate::cluster::{TestCluster, wait_limit};
use crate::content::make;
use mount::fs::{CreateHow, Fs};
use proto::log::Topic;
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;

const MIB: u64 = 1 << 20;

/// What each chunk holds.
fn chunk() -> Vec<u8> {
    (0..CHUNK).map(|at| (at % 251) as u8 ^ (at >> 11) as u8).collect()
}

async fn write(fs: &Fs, handle: u64, size: u64) {
    let data = chunk();
    for offset in (0..size).step_by(CHUNK as usize) {
        fs.write(handle, offset, &data, &wait_limit()).await.expect("writes");
    }
}

async fn read(fs: &Fs, handle: u64, range: Range<u64>, data: &[u8]) {
    const PIECE: usize = 128 << 10;
    for offset in range.step_by(PIECE) {
        let read = fs.read(handle, offset, PIECE as u32, &wait_limit()).await.expect("reads");
        assert!(read[..] == data[(offset % CHUNK) as usize..][..PIECE], "at {offset}");
    }
}

async fn open(fs: &Fs, ino: u64) -> u64 {
    fs.open(ino, false, &wait_limit()).await.expect("opens").handle
}

/// Waits until a counter is that high; whether it comes to be.
pub(super) async fn reaches(min: u64, counter: impl Fn() -> u64) -> bool {
    let begun = Instant::now();
    while counter() < min && begun.elapsed() < Duration::from_secs(60) {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    counter() >= min
}

#[kfs_macros::simulated_test]
async fn a_large_file_costs_little_beside_its_chunks() {
    const SIZE: u64 = 256 * MIB;
    let cluster = TestCluster::with_durable_log().await;
    let (fs, data) = (cluster.fs().await, chunk());
    let written = async {
        let (ino, handle) = make(&fs, "large", CreateHow::default()).await;
        write(&fs, handle, SIZE).await;
        let (synced, waits) = waited(&fs, fs.fsync(handle, &wait_limit())).await;
        synced.expect("syncs");
        fs.release(handle).expect("closes");
        (ino, waits)
    };
    let begun = Instant::now();
    let ((ino, waits), writing) = cost(&fs, written).await;
    assert_eq!(writing.chunks, SIZE / CHUNK);
    // One for each 8 MiB, and what a slow moment sends earlier: nothing lies for longer than half a second.
    let late = begun.elapsed().as_millis() as u64 / 500;
    println!("{writing:?}, {late} for the time that it took, {waits} waits of the fsync");
    assert!(writing.requests <= 40 + late);
    // A request names chunks by where the log has put them, so the last one leaves when they are there.
    assert!(waits <= 2);

    let cold = cluster.fs().await;
    let begun = Instant::now();
    let (handle, reading) = cost(&cold, async {
        let handle = open(&cold, ino).await;
        read(&cold, handle, 0..SIZE, &data).await;
        handle
    })
    .await;
    // What takes long to come, as on a slow link, is asked for in smaller parts.
    let late = begun.elapsed().as_millis() as u64 / 100;
    println!("{reading:?}, {late} for the time that it took");
    assert!(reading.reads + reading.requests <= SIZE / (4 * MIB) + late);
    costs_nothing(&cold, async || read(&cold, handle, SIZE - 8 * MIB..SIZE, &data).await).await;
}

/// No request gets through, so nothing is answered.
#[kfs_macros::simulated_test]
async fn chunks_upload_without_blocking_the_writer() {
    const SIZE: u64 = 16 * MIB;
    let cluster = TestCluster::with_durable_log().await;
    let (fs, held) = cluster.fs_held(Topic::Requests).await;
    let (_, handle) = make(&fs, "large", CreateHow::default()).await;
    held.send_replace(true);
    assert_eq!(waited(&fs, write(&fs, handle, SIZE)).await.1, 0);
    assert!(reaches(SIZE / CHUNK, || fs.client().status().counters.chunks_uploaded).await);
    held.send_replace(false);
    fs.fsync(handle, &wait_limit()).await.expect("syncs");
}

/// Nobody knows at its first bytes that all of a file will be read: this holds from the fourth MiB on. How much of it is under way
/// at once is the matter of `client/transfer/window.rs`.
#[kfs_macros::simulated_test]
async fn eight_mib_are_fetched_ahead_of_a_reader_and_a_second_one_costs_nothing() {
    const SIZE: u64 = 64 * MIB;
    let cluster = TestCluster::with_durable_log().await;
    let (fs, data) = (cluster.fs().await, chunk());
    let (ino, handle) = make(&fs, "large", CreateHow::default()).await;
    write(&fs, handle, SIZE).await;
    fs.fsync(handle, &wait_limit()).await.expect("syncs");

    let cold = cluster.fs().await;
    let handle = open(&cold, ino).await;
    read(&cold, handle, 0..3 * MIB, &data).await;
    for mib in 4..=SIZE / MIB - 8 {
        read(&cold, handle, (mib - 1) * MIB..mib * MIB, &data).await;
        let downloaded = || cold.client().status().counters.chunks_downloaded;
        assert!(reaches((mib + 8) * MIB / CHUNK, downloaded).await, "{} chunks at {mib} MiB", downloaded());
    }
    read(&cold, handle, SIZE - 8 * MIB..SIZE, &data).await;
    cold.release(handle).expect("closes");
    costs_nothing(&cold, async || {
        let handle = open(&cold, ino).await;
        read(&cold, handle, 0..SIZE, &data).await;
        cold.release(handle).expect("closes");
    })
    .await;
}
