//! The bytes and round trips of reading over a link with a 50 ms round trip, at 8 Mbit/s and without a limit.

use super::{CHUNK, entries, make_files};
use kfs_cluster::logs::Downlink;
use kfs_cluster::{TestCluster, wait_limit};
use kfs_fs::{DirEntry, Fs, ROOT};
use kfs_support::random::Random;
use std::sync::Arc;
use std::time::Duration;

pub(super) const KIB: u64 = 1 << 10;
const THIN: u64 = 1_000_000;
pub(super) const FAST: u64 = 1_000_000_000;
const PHOTOS: u64 = 24;
const PHOTO: u64 = 1500 * KIB;

pub(super) struct Folder {
    cluster: TestCluster,
    pub link: Arc<Downlink>,
    /// Each file has its name, followed by the rest of this.
    filler: Vec<u8>,
}

impl Folder {
    pub async fn new(count: u64, filler: Vec<u8>) -> Folder {
        let (cluster, link) = TestCluster::with_downlink().await;
        let creator = cluster.fs().await;
        make_files(&creator, ROOT, count as usize, |name| [name.as_bytes(), &filler[name.len()..]].concat()).await;
        creator.client().durability().drain(Duration::from_secs(60)).await;
        creator.client().clone().close().await;
        Folder { cluster, link, filler }
    }

    async fn of_photos() -> Folder {
        Folder::new(PHOTOS, Random::new(1).bytes(PHOTO as usize)).await
    }

    pub async fn mount(&self, rate: u64) -> (Fs, Vec<DirEntry>) {
        self.link.set_rate(rate);
        let fs = self.cluster.fs().await;
        let mut files = entries(&fs, ROOT).await;
        files.sort_by(|one, other| one.name.cmp(&other.name));
        self.link.take_usage();
        (fs, files)
    }

    /// Reads the first `len` bytes in growing requests, as the kernel does.
    async fn read(&self, fs: &Fs, file: &DirEntry, len: u64) {
        let handle = fs.files().open(file.ino, false, &wait_limit()).await.expect("opens").handle;
        let mut data = Vec::new();
        while let offset = data.len() as u64
            && offset < len
        {
            let step = (offset + 16 * KIB).min(128 * KIB).min(len - offset);
            data.extend_from_slice(&fs.files().read(handle, offset, step as u32, &wait_limit()).await.expect("reads"));
        }
        assert!(data == [&file.name, &self.filler[file.name.len()..len as usize]].concat());
        fs.files().release(handle).expect("closes");
    }

    /// Reads every file on a new mount. Returns the unused bytes, and the round trips for which the link was idle.
    async fn cost(&self, rate: u64, len: u64) -> (u64, u64) {
        let (fs, files) = self.mount(rate).await;
        for file in &files {
            self.read(&fs, file, len).await;
        }
        let (bytes, round_trips) = self.link.take_usage();
        tokio::time::sleep(Duration::from_secs(5)).await;
        let unused = (bytes + self.link.take_usage().0).saturating_sub(files.len() as u64 * len);
        println!("{len} bytes each at {rate} bytes/s: {unused} unused bytes, {round_trips} round trips");
        (unused, round_trips)
    }
}

#[kfs_macros::simulated_test]
async fn photos_and_their_headers_cost_few_extra_bytes_and_round_trips() {
    let folder = Folder::of_photos().await;
    for (rate, len, max_unused, max_round_trips) in [
        (THIN, 16 * KIB, 2 * CHUNK, PHOTOS),
        (THIN, 176 * KIB, 4 * CHUNK, PHOTOS),
        (THIN, PHOTO, CHUNK, 3 * PHOTOS),
        (FAST, 176 * KIB, PHOTOS * CHUNK, 12),
        (FAST, PHOTO, CHUNK, 16),
    ] {
        let (unused, round_trips) = folder.cost(rate, len).await;
        assert!(unused <= max_unused && round_trips <= max_round_trips);
    }
}

#[kfs_macros::simulated_test]
async fn small_files_take_few_round_trips() {
    let folder = Folder::new(300, Random::new(1).bytes(8 << 10)).await;
    for rate in [THIN, FAST] {
        let (unused, round_trips) = folder.cost(rate, 8 * KIB).await;
        assert!(unused <= 300 * KIB && round_trips <= 25);
    }
}

#[kfs_macros::simulated_test]
async fn a_demanded_read_overtakes_prefetches_and_stopping_wastes_little() {
    let folder = Folder::of_photos().await;
    let (fs, files) = folder.mount(THIN).await;
    for file in &files[..5] {
        folder.read(&fs, file, PHOTO).await;
    }
    folder.link.take_usage();
    folder.read(&fs, &files[20], 16 * KIB).await;
    let before = folder.link.take_usage().0 / CHUNK;
    tokio::time::sleep(Duration::from_secs(20)).await;
    let after = folder.link.take_usage().0 / CHUNK;
    assert!(before <= 4 && before + after <= 8, "{before} chunks until the read returned, then {after}");
}

#[kfs_macros::simulated_test]
async fn compressed_files_are_intact_after_their_headers() {
    let filler = Random::new(1).bytes(PHOTO as usize).iter().map(|byte| byte & 0x3f).collect();
    let folder = Folder::new(12, filler).await;
    let (fs, files) = folder.mount(THIN).await;
    for (rate, len) in [(THIN, 100), (THIN, 70_001), (FAST, PHOTO)] {
        folder.link.set_rate(rate);
        for file in &files {
            folder.read(&fs, file, len).await;
        }
    }
}
