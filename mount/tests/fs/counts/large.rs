//! Directories that are too large to be listed for a few names.

use super::*;
use mount::fs::DirBounds;

const NAMES: usize = 1500;
const FILE: NewNode = NewNode { kind: FileKind::File, mode: 0o644, rdev: 0 };

/// A mount that takes the directory for a large one, and keeps so many of its names.
async fn keeping(place: &Place, names: usize) -> Fs {
    let dirs = DirBounds { large_above: 200, names_bytes: names * 110, fingerprints: 200, ..DirBounds::default() };
    place.fs_with(|config| config.dirs = dirs).await
}

/// With a root of small files that nobody is promised anything of; and their names as they are listed.
async fn filled() -> (Place, Vec<DirEntry>) {
    let place = Place::lasting().await;
    let maker = place.fs().await;
    make_small(&maker, ROOT, NAMES).await;
    maker.sync_all(Duration::from_secs(60)).await.expect("syncs");
    let listed = entries(&maker, ROOT).await;
    maker.client().clone().close().await;
    (place, listed)
}

/// Makes names that follow no rule, as the kernel does it. Gives how many looks at the server that took.
async fn make_unruly(fs: &Fs, count: u64) -> u64 {
    let making = async {
        for name in (0..count).map(unruly) {
            assert!(fs.lookup(ROOT, name.as_bytes(), &patience()).await.expect_err("is new").is(Refusal::NotFound));
            fs.mknod(ME, ROOT, name.as_bytes(), FILE, &patience()).await.expect("makes");
        }
    };
    cost(fs, making).await.1.requests - count
}

fn unruly(number: u64) -> String {
    format!("{:x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

/// Requests that it takes to find all of these.
async fn find_all(fs: &Fs, names: impl Iterator<Item = impl AsRef<[u8]>>) -> u64 {
    let finding = async {
        for name in names {
            fs.lookup(ROOT, name.as_ref(), &patience()).await.expect("is there");
        }
    };
    cost(fs, finding).await.1.requests
}

#[kfs_macros::simulated_test]
async fn new_names_are_made_without_asking_and_none_that_is_there_is_missed() {
    let (place, listed) = filled().await;
    let fs = keeping(&place, 400).await;
    let looks = make_unruly(&fs, 1000).await;
    // Some 30, and more where a busy machine makes pages slow.
    assert!(looks < 500, "{looks}");
    // In listing order each lookup prefetches a page that exceeds this tiny cache, so most names come in reverse.
    let (in_order, rest) = listed.split_at(30);
    find_all(&fs, in_order.iter().chain(rest.iter().rev()).map(|entry| &entry.name)).await;
    find_all(&fs, (0..1000).map(unruly)).await;
    place.fs().await.mknod(ME, ROOT, b"of another", FILE, &patience()).await.expect("makes");
    find_all(&fs, ["of another"].into_iter()).await;
}

#[kfs_macros::simulated_test]
async fn a_directory_that_outgrows_the_cache_is_still_answered_for() {
    let place = Place::lasting().await;
    let fs = keeping(&place, 400).await;
    let looks = make_unruly(&fs, 1500).await;
    assert!(looks < 100, "{looks}");
    find_all(&fs, (0..1500).map(unruly)).await;
}

#[kfs_macros::simulated_test]
async fn names_are_asked_for_ahead_by_their_numbers_along_the_listing_or_all() {
    let (place, listed) = filled().await;
    let name = |number| format!("small {number}");
    let counting = find_all(&keeping(&place, 1400).await, (0..600).map(name)).await;
    let along = find_all(&keeping(&place, 1400).await, listed[200..1000].iter().map(|entry| &entry.name)).await;
    let anyhow = find_all(&keeping(&place, 10_000).await, (0..NAMES).map(|at| name(at * at % 1499))).await;
    assert!(counting.max(along) < 100 && anyhow < 600, "{counting} {along} {anyhow}");
}

#[kfs_macros::simulated_test]
async fn files_that_count_up_are_read_ahead() {
    let (place, _) = filled().await;
    let fs = keeping(&place, 1400).await;
    for name in (0..600).map(|number| format!("small {number}")) {
        let ino = fs.lookup(ROOT, name.as_bytes(), &patience()).await.expect("is there").ino;
        let handle = fs.open(ino, false, &patience()).await.expect("opens").handle;
        assert_eq!(fs.read(handle, 0, 100, &patience()).await.expect("reads"), name.as_bytes());
        fs.release(handle).expect("closes");
    }
    let waits = fs.client().status().counters.waits;
    assert!(waits < 100, "{waits}");
}
