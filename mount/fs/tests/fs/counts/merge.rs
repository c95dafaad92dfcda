//! Files with very many extents.

use super::*;
use kfs_cluster::OWNERS;
use kfs_fs::{FsConfig, MergeFrom};

#[kfs_macros::simulated_test]
async fn reading_a_fragmented_log_merges_its_extents() {
    let cluster = TestCluster::with_durable_log().await;
    // The writer caches the extent map but no content.
    let writer = cluster.fs_with(|config| config.cache_bytes = 1).await;
    let how = CreateHow { append: true, ..CreateHow::default() };
    let (made, opened) = writer.files().create(CALLER, ROOT, b"log", 0o644, how, &wait_limit()).await.expect("makes");
    let lines: Vec<String> = (0..1000).map(|number| format!("line {number}\n")).collect();
    for line in &lines {
        writer.files().write(opened.handle, 0, line.as_bytes(), &wait_limit()).await.expect("writes");
        writer.files().flush(opened.handle, &wait_limit()).await.expect("flushes");
    }
    writer.flusher().sync_all(Duration::from_secs(60)).await.expect("syncs");
    let before = writer.attributes().getattr(made.ino, &wait_limit()).await.expect("is there");
    let read = async |fs: &Fs| {
        let handle = fs.files().open(made.ino, false, &wait_limit()).await.expect("opens").handle;
        assert!(fs.files().read(handle, 0, 1 << 20, &wait_limit()).await.expect("reads") == lines.concat().as_bytes());
        fs.files().release(handle).expect("closes");
        let now = fs.attributes().getattr(made.ino, &wait_limit()).await.expect("is there");
        assert_eq!((now.size, now.mtime, now.ctime), (before.size, before.mtime, before.ctime));
    };

    // A held merge must not count as a pending change.
    let (held, is_held) = cluster.fs_held(Topic::Requests).await;
    let config = FsConfig { merge_from: Some(MergeFrom::default()), ..FsConfig::new(OWNERS) };
    let reader = Fs::open_root(held.client().clone(), config, "/".as_ref(), &wait_limit()).await.expect("opens");
    assert!(cost(&reader, read(&reader)).await.1.requests >= 4);
    is_held.send_replace(true);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(reader.client().status().unanswered, 0);
    is_held.send_replace(false);

    let begun = Instant::now();
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let fresh = cluster.fs().await;
        if cost(&fresh, read(&fresh)).await.1.requests == 1 {
            break;
        }
        assert!(begun.elapsed() < Duration::from_secs(60), "it has as many extents as before");
    }
    read(&reader).await;
    read(&writer).await;
}
