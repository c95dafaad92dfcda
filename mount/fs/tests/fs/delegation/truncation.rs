//! Large copies, truncations and rewrites under a delegation.

use super::*;

/// A large copy runs on the server, and still completes locally.
#[kfs_macros::simulated_test]
async fn a_large_file_is_copied_without_waiting() {
    const BYTES: usize = 300_000;
    let cluster = TestCluster::with_durable_log().await;
    let fs = cluster.fs().await;
    let top = delegated_dir(&fs, "top").await;
    let p = &wait_limit();
    let bytes: Vec<u8> = (0..BYTES).map(|at| (at % 251) as u8).collect();
    let (from, source) = fs.files().create(CALLER, top, b"from", 0o600, CreateHow::default(), p).await.expect("makes");
    fs.files().write(source.handle, 0, &bytes, p).await.expect("writes");
    fs.files().fsync(source.handle, p).await.expect("syncs");
    wait_for_replies(&fs).await;
    fs.attributes().getattr(from.ino, p).await.expect("is there");

    fs.names().lookup(top, b"to", p).await.expect_err("is not there");
    let times = SetAttr { mtime: Some(SetTime::At(LONG_AGO)), ..SetAttr::default() };
    let ((to, target), (_, waits)) = cost(&fs, async {
        let (to, target) = fs.files().create(CALLER, top, b"to", 0o600, CreateHow::default(), p).await.expect("makes");
        let copied = fs.files().copy_range((source.handle, 0), (target.handle, 0), BYTES as u64 - 100_000, p).await;
        assert_eq!(copied.expect("copies"), BYTES as u64 - 100_000);
        let copied = fs.files().copy_range((source.handle, 200_000), (target.handle, 200_000), 1 << 30, p).await;
        assert_eq!(copied.expect("copies the rest"), 100_000);
        let stat = fs.attributes().getattr(to.ino, p).await.expect("is there");
        assert_eq!((stat.size, stat.blocks), (BYTES as u64, (BYTES as u64).div_ceil(512)));
        fs.attributes().setattr(to.ino, times, p).await.expect("sets times");
        fs.files().flush(target.handle, p).await.expect("closes");
        (to, target)
    })
    .await;
    assert_eq!(waits, 0);
    // A read sees the whole copy, followed by the appended data.
    let appended = fs.files().open(to.ino, true, p).await.expect("opens").handle;
    fs.files().write(appended, 0, b"behind", p).await.expect("appends");
    fs.files().flush(appended, p).await.expect("closes");
    let mut expected = bytes.clone();
    expected.extend_from_slice(b"behind");
    let found = fs.files().read(target.handle, 0, 400_000, p).await.expect("reads");
    assert!(found[..] == expected[..], "{} bytes", found.len());
    wait_for_replies(&fs).await;
    let other = cluster.fs().await;
    let dir = other.names().lookup(ROOT, b"top", p).await.expect("is there").ino;
    let there = other.names().lookup(dir, b"to", p).await.expect("is there");
    assert_eq!(there, fs.names().lookup(top, b"to", p).await.expect("is there"));
    let opened = other.files().open(there.ino, false, p).await.expect("opens").handle;
    assert!(other.files().read(opened, 0, 400_000, p).await.expect("reads")[..] == expected[..]);
}

/// Models a shell's `>` on an existing file, and an editor that shortens a file.
#[kfs_macros::simulated_test]
async fn a_file_is_truncated_and_rewritten_without_waiting() {
    const BYTES: usize = 1_300_000;
    let cluster = TestCluster::with_durable_log().await;
    let fs = cluster.fs().await;
    let (top, p) = (delegated_dir(&fs, "top").await, &wait_limit());
    let (stat, opened) = fs.files().create(CALLER, top, b"file", 0o600, CreateHow::default(), p).await.expect("makes");
    let size = |size: usize| SetAttr { size: Some(size as u64), ..SetAttr::default() };
    let other = cluster.fs().await;
    for (round, truncated) in [0, 700_001, 0, 90, 0, BYTES + 5].into_iter().enumerate() {
        let bytes: Vec<u8> = (0..BYTES).map(|at| ((at + round) % 251) as u8).collect();
        fs.files().write(opened.handle, 0, &bytes, p).await.expect("writes");
        fs.files().flush(opened.handle, p).await.expect("closes");
        // Start with all writes acknowledged and the content cached.
        wait_for_replies(&fs).await;
        let mut expected = bytes.clone();
        assert_eq!(fs.files().read(opened.handle, 0, 2_000_000, p).await.expect("reads").len(), BYTES);
        expected.resize(truncated, 0);
        let ((), (_, waits)) = cost(&fs, async {
            let truncated = fs.attributes().setattr(stat.ino, size(truncated), p).await.expect("truncates");
            assert_eq!(fs.attributes().getattr(stat.ino, p).await.expect("is there"), truncated);
            fs.files().write(opened.handle, 40, b"new", p).await.expect("writes");
            fs.files().flush(opened.handle, p).await.expect("closes");
        })
        .await;
        assert_eq!(waits, 0, "cut to {truncated}");
        expected.resize(truncated.max(43), 0);
        expected[40..43].copy_from_slice(b"new");
        assert_eq!(fs.attributes().getattr(stat.ino, p).await.expect("is there").size, expected.len() as u64);
        assert!(
            fs.files().read(opened.handle, 0, 2_000_000, p).await.expect("reads")[..] == expected[..],
            "cut to {truncated}"
        );
        wait_for_replies(&fs).await;
        let here = fs.attributes().getattr(stat.ino, p).await.expect("is there");
        let data = if truncated == 0 { 3 } else { truncated.clamp(43, BYTES) as u64 };
        assert_eq!(here.blocks, data.div_ceil(512), "cut to {truncated}");
        if round == 5 {
            assert_eq!(other.attributes().getattr(stat.ino, p).await.expect("is there"), here);
            let there = other.files().open(stat.ino, false, p).await.expect("opens").handle;
            assert!(other.files().read(there, 0, 2_000_000, p).await.expect("reads")[..] == expected[..]);
        }
    }
}

/// Models a state file that one step rewrites and the next reads, while no request reaches the server.
#[kfs_macros::simulated_test]
async fn a_rewritten_small_file_is_read_back_without_waiting() {
    let cluster = TestCluster::with_durable_log().await;
    let ((fs, held), p) = (cluster.fs_held(Topic::Requests).await, &wait_limit());
    let top = delegated_dir(&fs, "top").await;
    let (stat, opened) = fs.files().create(CALLER, top, b"state", 0o600, CreateHow::default(), p).await.expect("makes");
    fs.files().write(opened.handle, 0, &[b'x'; 5000], p).await.expect("writes");
    fs.files().flush(opened.handle, p).await.expect("closes");
    wait_for_replies(&fs).await;
    held.send_replace(true);
    fs.attributes().setattr(stat.ino, SetAttr { size: Some(0), ..SetAttr::default() }, p).await.expect("truncates");
    fs.files().write(opened.handle, 0, b"anew", p).await.expect("writes");
    fs.files().flush(opened.handle, p).await.expect("closes");
    let short_limit = WaitLimit::within(Duration::from_secs(5));
    assert_eq!(fs.files().read(opened.handle, 0, 4096, &short_limit).await.expect("reads")[..], *b"anew");
    assert_eq!(fs.files().read(opened.handle, 2, 4096, &short_limit).await.expect("reads")[..], *b"ew");
    held.send_replace(false);
    wait_for_replies(&fs).await;
    assert_eq!(fs.files().read(opened.handle, 0, 4096, p).await.expect("reads")[..], *b"anew");
}

#[kfs_macros::simulated_test]
async fn a_locally_completed_truncate_is_visible_to_other_mounts() {
    let cluster = TestCluster::with_durable_log().await;
    let (fs, other) = (cluster.fs().await, cluster.fs().await);
    let (top, p) = (delegated_dir(&fs, "top").await, &wait_limit());
    let (stat, opened) = fs.files().create(CALLER, top, b"file", 0o600, CreateHow::default(), p).await.expect("makes");
    for round in 0_u8..10 {
        fs.files().write(opened.handle, 0, &[round + 1; 5000], p).await.expect("writes");
        fs.files().flush(opened.handle, p).await.expect("closes");
        fs.attributes().setattr(stat.ino, SetAttr { size: Some(7), ..SetAttr::default() }, p).await.expect("truncates");
        assert_eq!(other.attributes().getattr(stat.ino, p).await.expect("is there").size, 7);
        let there = other.files().open(stat.ino, false, p).await.expect("opens").handle;
        assert_eq!(other.files().read(there, 0, 100, p).await.expect("reads")[..], [round + 1; 7]);
        other.files().release(there).expect("closes");
        // In odd rounds, pause until the first mount can regain the delegation.
        tokio::time::sleep(Duration::from_millis(if round % 2 == 0 { 0 } else { 1100 })).await;
    }
}
