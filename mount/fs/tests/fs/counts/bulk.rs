//! The cost of writing and reading a large file sequentially.

use super::{CHUNK, cost, costs_nothing, waited};
use crate::content::make;
use kfs_cluster::{TestCluster, wait_limit};
use kfs_fs::{CreateHow, Fs};
use proto::log::Topic;
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;

const MIB: u64 = 1 << 20;

/// The content of every chunk.
fn chunk() -> Vec<u8> {
    (0..CHUNK).map(|at| (at % 251) as u8 ^ (at >> 11) as u8).collect()
}

async fn write(fs: &Fs, handle: u64, size: u64) {
    let data = chunk();
    for offset in (0..size).step_by(CHUNK as usize) {
        fs.files().write(handle, offset, &data, &wait_limit()).await.expect("writes");
    }
}

async fn read(fs: &Fs, handle: u64, range: Range<u64>, data: &[u8]) {
    const PIECE: usize = 128 << 10;
    for offset in range.step_by(PIECE) {
        let read = fs.files().read(handle, offset, PIECE as u32, &wait_limit()).await.expect("reads");
        assert!(read[..] == data[(offset % CHUNK) as usize..][..PIECE], "at {offset}");
    }
}

async fn open(fs: &Fs, ino: u64) -> u64 {
    fs.files().open(ino, false, &wait_limit()).await.expect("opens").handle
}

/// Waits until `counter` reaches `min`. Returns false on a timeout.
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
        let (synced, waits) = waited(&fs, fs.files().fsync(handle, &wait_limit())).await;
        synced.expect("syncs");
        fs.files().release(handle).expect("closes");
        (ino, waits)
    };
    let begun = Instant::now();
    let ((ino, waits), writing) = cost(&fs, written).await;
    assert_eq!(writing.chunks, SIZE / CHUNK);
    // Expect one request per 8 MiB, plus one per half second, after which dirty data is sent anyway.
    let late = begun.elapsed().as_millis() as u64 / 500;
    println!("{writing:?}, {late} for the time that it took, {waits} waits of the fsync");
    assert!(writing.requests <= 40 + late);
    // A write references chunks by log offset, so fsync waits once for the uploads and once for the write.
    assert!(waits <= 2);

    let cold = cluster.fs().await;
    let begun = Instant::now();
    let (handle, reading) = cost(&cold, async {
        let handle = open(&cold, ino).await;
        read(&cold, handle, 0..SIZE, &data).await;
        handle
    })
    .await;
    // Slow downloads are requested in smaller batches.
    let late = begun.elapsed().as_millis() as u64 / 100;
    println!("{reading:?}, {late} for the time that it took");
    assert!(reading.reads + reading.requests <= SIZE / (4 * MIB) + late);
    costs_nothing(&cold, async || read(&cold, handle, SIZE - 8 * MIB..SIZE, &data).await).await;
}

/// All requests are held, so the writer gets no reply.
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
    fs.files().fsync(handle, &wait_limit()).await.expect("syncs");
}

/// Read-ahead starts small, so the full distance applies from the fourth MiB. The client's transfer window decides how
/// much is in flight at once.
#[kfs_macros::simulated_test]
async fn eight_mib_are_fetched_ahead_of_a_reader_and_a_second_one_costs_nothing() {
    const SIZE: u64 = 64 * MIB;
    let cluster = TestCluster::with_durable_log().await;
    let (fs, data) = (cluster.fs().await, chunk());
    let (ino, handle) = make(&fs, "large", CreateHow::default()).await;
    write(&fs, handle, SIZE).await;
    fs.files().fsync(handle, &wait_limit()).await.expect("syncs");

    let cold = cluster.fs().await;
    let handle = open(&cold, ino).await;
    read(&cold, handle, 0..3 * MIB, &data).await;
    for mib in 4..=SIZE / MIB - 8 {
        read(&cold, handle, (mib - 1) * MIB..mib * MIB, &data).await;
        let downloaded = || cold.client().status().counters.chunks_downloaded;
        assert!(reaches((mib + 8) * MIB / CHUNK, downloaded).await, "{} chunks at {mib} MiB", downloaded());
    }
    read(&cold, handle, SIZE - 8 * MIB..SIZE, &data).await;
    cold.files().release(handle).expect("closes");
    costs_nothing(&cold, async || {
        let handle = open(&cold, ino).await;
        read(&cold, handle, 0..SIZE, &data).await;
        cold.files().release(handle).expect("closes");
    })
    .await;
}
