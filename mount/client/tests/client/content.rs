//! The extent reader, on a source that counts its reads.

use bytes::Bytes;
use kfs_client::CallError;
use kfs_client::content::ExtentReader;
use proto::chunk::{ChunkName, WrappedKey};
use proto::message::StoredExtent;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

const CHUNK: &[u8] = b"0123456789";

fn extent(offset: u64, chunk: u8, chunk_from: u32, len: u32) -> StoredExtent {
    let position = proto::Position { epoch: proto::Epoch(0), partition: 0, offset: 0, index: 0 };
    let chunk = ChunkName::inline(position, 0, proto::SessionId::default(), [chunk; 32]);
    let key = WrappedKey { key_epoch: 0, wrapped: [0; WrappedKey::BYTES] };
    StoredExtent { offset, len, chunk, chunk_from, key, inline: None }
}

/// Every chunk holds [`CHUNK`], and takes `delay`.
fn reader(window: RangeInclusive<usize>, delay: Duration) -> (ExtentReader<CallError>, Arc<AtomicUsize>) {
    let reads = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&reads);
    let read = move |extent: StoredExtent, _, _| -> futures_util::future::BoxFuture<'static, _> {
        counter.fetch_add(1, Ordering::Relaxed);
        Box::pin(async move {
            tokio::time::sleep(delay).await;
            Ok(Bytes::from_static(&CHUNK[extent.chunk_from as usize..][..extent.len as usize]))
        })
    };
    (ExtentReader::new(Arc::new(read), window), reads)
}

/// The downloads in flight at each delivery of 100 chunks.
async fn in_flight(window: RangeInclusive<usize>, delay: Duration) -> Vec<usize> {
    let extents = Vec::from_iter((0..100).map(|index| extent(10 * u64::from(index), index, 0, 10)));
    let (mut reader, reads) = reader(window, delay);
    let mut counts = Vec::new();
    let note = |offset, _: &[u8]| {
        assert_eq!(offset, 10 * counts.len() as u64);
        counts.push(reads.load(Ordering::Relaxed) - counts.len());
        Ok::<_, CallError>(())
    };
    reader.read_page((&extents, &Bytes::new()), |all| all, note).await.unwrap();
    counts
}

#[tokio::test(start_paused = true)]
async fn the_window_stays_full_and_is_refilled_in_batches() {
    assert_eq!(in_flight(16..=16, Duration::from_millis(50)).await[..7], [20, 19, 18, 17, 16, 20, 19]);
}

#[tokio::test(start_paused = true)]
async fn the_window_follows_the_link() {
    assert!(in_flight(2..=32, Duration::from_millis(50)).await[50] >= 32);
    assert_eq!(in_flight(2..=32, Duration::from_secs(2)).await[50], 2);
}

#[tokio::test(start_paused = true)]
async fn a_range_cuts_its_extents() {
    let extents = [extent(0, 1, 0, 4), extent(4, 2, 0, 2), extent(8, 1, 6, 4)];
    let (reader, _) = reader(2..=2, Duration::ZERO);
    let mut parts = Vec::new();
    let note = |offset, content: &[u8]| {
        parts.push(format!("{offset}:{}", content.escape_ascii()));
        Ok::<_, CallError>(())
    };
    reader.within(1..10).read_page((&extents, &Bytes::new()), |all| all, note).await.unwrap();
    assert_eq!(parts, ["1:123", "4:01", "8:67"]);
}
