//! The chunks that are prefetched for a program that goes through a directory of photos.

use super::bulk::reaches;
use super::{CHUNK, entries, make_files, waits};
use kfs_cluster::{TestCluster, wait_limit};
use kfs_fs::ROOT;
use std::time::Duration;

const FILES: u64 = 20;
const CHUNKS_EACH: u64 = 3;

#[kfs_macros::simulated_test]
async fn each_photo_or_its_first_block_arrives_before_it_is_opened() {
    let content =
        |name: &[u8]| format!("{:16}", String::from_utf8_lossy(name)).repeat((CHUNKS_EACH * CHUNK / 16) as usize);
    let cluster = TestCluster::with_durable_log().await;
    let creator = cluster.fs().await;
    make_files(&creator, ROOT, FILES as usize, |name| content(name.as_bytes()).into_bytes()).await;
    creator.client().durability().drain(Duration::from_secs(60)).await;
    creator.client().clone().close().await;

    for len in [CHUNKS_EACH * CHUNK, 64 << 10] {
        let (fs, chunks_each) = (cluster.fs().await, len.div_ceil(CHUNK));
        let mut files = entries(&fs, ROOT).await;
        files.sort_by(|one, other| one.name.cmp(&other.name));
        let (before, downloaded) = (waits(&fs), || fs.client().content().downloaded_chunks());
        // The first file is read ahead completely, because nothing is known about the program yet.
        let needed = |files: u64| CHUNKS_EACH + (files - 1) * chunks_each;
        for (number, file) in (1..).zip(&files) {
            assert!(number <= 3 || reaches(needed(number), downloaded).await, "file {number} was not prefetched");
            let handle = fs.files().open(file.ino, false, &wait_limit()).await.expect("opens").handle;
            let data = fs.files().read(handle, 0, len as u32, &wait_limit()).await.expect("reads");
            assert!(data == content(&file.name).as_bytes()[..len as usize]);
            fs.files().release(handle).expect("closes");
        }
        let (waits, chunks) = (waits(&fs) - before, downloaded());
        assert!(waits <= 4 && chunks <= needed(FILES) + 2, "{len} bytes each: {waits} waits, {chunks} chunks");
    }
}
