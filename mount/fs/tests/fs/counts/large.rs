//! Directories that are too large to be listed for a few names.

use super::*;
use kfs_fs::DirBounds;

const NAMES: usize = 1500;
const FILE: NewNode = NewNode { kind: FileKind::File, mode: 0o644, rdev: 0 };

/// A mount that treats the test directory as large, and caches about `names` entries.
async fn fs_with_name_cache(cluster: &TestCluster, names: usize) -> Fs {
    let dirs = DirBounds { large_above: 200, names_bytes: names * 110, fingerprints: 200, ..DirBounds::default() };
    cluster.fs_with(|config| config.dirs = dirs).await
}

/// A cluster whose root has many small files and no leases, and that directory's listing.
async fn cluster_with_files() -> (TestCluster, Vec<DirEntry>) {
    let cluster = TestCluster::with_durable_log().await;
    let creator = cluster.fs().await;
    make_small(&creator, ROOT, NAMES).await;
    creator.flusher().sync_all(Duration::from_secs(60)).await.expect("syncs");
    let listed = entries(&creator, ROOT).await;
    creator.client().clone().close().await;
    (cluster, listed)
}

/// Looks up and creates unpredictable names, as the kernel would. Returns the number of requests besides the creates.
async fn create_random_names(fs: &Fs, count: u64) -> u64 {
    let making = async {
        for name in (0..count).map(random_name) {
            assert!(
                fs.names()
                    .lookup(ROOT, name.as_bytes(), &wait_limit())
                    .await
                    .expect_err("is new")
                    .is(Refusal::NotFound)
            );
            fs.names().mknod(CALLER, ROOT, name.as_bytes(), FILE, &wait_limit()).await.expect("makes");
        }
    };
    cost(fs, making).await.1.requests - count
}

fn random_name(number: u64) -> String {
    format!("{:x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

/// Looks up all `names` and returns the number of requests.
async fn find_all(fs: &Fs, names: impl Iterator<Item = impl AsRef<[u8]>>) -> u64 {
    let finding = async {
        for name in names {
            fs.names().lookup(ROOT, name.as_ref(), &wait_limit()).await.expect("is there");
        }
    };
    cost(fs, finding).await.1.requests
}

#[kfs_macros::simulated_test]
async fn creates_need_few_lookups_and_no_existing_name_is_missed() {
    let (cluster, listed) = cluster_with_files().await;
    let fs = fs_with_name_cache(&cluster, 400).await;
    let lookups = create_random_names(&fs, 1000).await;
    // Usually about 30, and more if a busy machine delays the listing pages.
    assert!(lookups < 500, "{lookups}");
    // In listing order each lookup prefetches a page that exceeds this tiny cache, so most names come in reverse.
    let (in_order, rest) = listed.split_at(30);
    find_all(&fs, in_order.iter().chain(rest.iter().rev()).map(|entry| &entry.name)).await;
    find_all(&fs, (0..1000).map(random_name)).await;
    cluster.fs().await.names().mknod(CALLER, ROOT, b"of another", FILE, &wait_limit()).await.expect("makes");
    find_all(&fs, ["of another"].into_iter()).await;
}

#[kfs_macros::simulated_test]
async fn a_directory_that_outgrows_the_cache_still_needs_few_lookups() {
    let cluster = TestCluster::with_durable_log().await;
    let fs = fs_with_name_cache(&cluster, 400).await;
    let lookups = create_random_names(&fs, 1500).await;
    assert!(lookups < 100, "{lookups}");
    find_all(&fs, (0..1500).map(random_name)).await;
}

#[kfs_macros::simulated_test]
async fn lookups_prefetch_in_numeric_listing_and_random_order() {
    let (cluster, listed) = cluster_with_files().await;
    let name = |number| format!("small {number}");
    let by_number = find_all(&fs_with_name_cache(&cluster, 1400).await, (0..600).map(name)).await;
    let in_listing_order =
        find_all(&fs_with_name_cache(&cluster, 1400).await, listed[200..1000].iter().map(|entry| &entry.name)).await;
    let at_random =
        find_all(&fs_with_name_cache(&cluster, 10_000).await, (0..NAMES).map(|at| name(at * at % 1499))).await;
    assert!(by_number.max(in_listing_order) < 100 && at_random < 600, "{by_number} {in_listing_order} {at_random}");
}

#[kfs_macros::simulated_test]
async fn numbered_files_are_read_ahead() {
    let (cluster, _) = cluster_with_files().await;
    let fs = fs_with_name_cache(&cluster, 1400).await;
    for name in (0..600).map(|number| format!("small {number}")) {
        let ino = fs.names().lookup(ROOT, name.as_bytes(), &wait_limit()).await.expect("is there").ino;
        let handle = fs.files().open(ino, false, &wait_limit()).await.expect("opens").handle;
        assert_eq!(fs.files().read(handle, 0, 100, &wait_limit()).await.expect("reads"), name.as_bytes());
        fs.files().release(handle).expect("closes");
    }
    let waits = fs.client().status().counters.waits;
    assert!(waits < 100, "{waits}");
}
