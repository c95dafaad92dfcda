//! Partial reads: the bytes that they cost, and damage to blocks and trailers.

use super::garbage::free;
use super::*;
use crate::storage::s3::mock::MockS3;
use proto::chunk::{BlockSet, Excerpt, SEALED_MAX_BYTES};

const BLOCK: usize = 8192;
const TRAILER: usize = 4 + 65 * 32;

/// Writes one pack. Every second chunk arrives with its hashes.
fn fill(packs: &Packs) -> Vec<(ChunkName, Bytes)> {
    let chunks: Vec<_> = (0..8).map(|offset| chunk(offset, SEALED_MAX_BYTES)).collect();
    for (name, content) in chunks.clone() {
        let hashes = BlockHashes::of(&content).filter(|_| name.offset.is_multiple_of(2));
        let chunk = VerifiedChunk { namespace: NamespaceId(3), name, content, hashes };
        packs.ingest_verified(3, at(name.offset + 1), Some(chunk)).unwrap();
    }
    packs.flush().unwrap();
    chunks
}

/// Returns the hashes if the blocks were served. Verifies them as a client does.
async fn read(
    packs: &Packs,
    name: &ChunkName,
    bits: u128,
    cached: Option<Arc<BlockHashes>>,
) -> Option<Arc<BlockHashes>> {
    let blocks: BlockSet = proto::msgpack::decode(&rmp_serde::to_vec(&bits).unwrap()).unwrap();
    let read = packs.read_blocks(name, blocks, cached).await?;
    assert!(Excerpt::verify(&name.hash, blocks, &[read.hashes.encode(), read.data].concat().into()).is_some());
    Some(read.hashes)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partial_read_fetches_only_its_blocks_after_a_restart_and_a_rewrite() {
    let (dir, mock) = (tempfile::tempdir().unwrap(), MockS3::start());
    mock.bucket().initialise().await.unwrap();
    let open = || {
        let runtime = tokio::runtime::Handle::current();
        Packs::open_with_bucket(dir.path(), CLUSTER, &Disk::default(), Some(mock.bucket()), runtime).unwrap()
    };
    let fetched = || {
        let mut sizes = std::mem::take(&mut mock.state().range_bytes);
        sizes.sort_unstable();
        sizes
    };
    let chunks = fill(&open());
    let packs = open();
    // Forgets the probe of `initialise`.
    fetched();
    for (name, _) in &chunks[6..] {
        let hashes = read(&packs, name, 1 | (1 << 40), None).await.unwrap();
        assert_eq!(fetched(), [TRAILER, BLOCK, BLOCK]);
        read(&packs, name, 1 << 9, Some(hashes)).await.unwrap();
        assert_eq!(fetched(), [BLOCK]);
        read(&packs, name, 1 << 64, None).await.unwrap();
        assert_eq!(fetched(), [SEALED_MAX_BYTES % BLOCK + TRAILER]);
        assert!(read(&packs, name, 0b10101, None).await.is_none() && fetched().is_empty(), "too many runs");
    }

    free(&packs, &chunks[..6], 40);
    packs.rewrite(packs.sparse().await.unwrap().unwrap()).unwrap();
    fetched();
    read(&packs, &chunks[7].0, 1 << 9, None).await.unwrap();
    assert_eq!(fetched(), [TRAILER, BLOCK]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_block_is_not_served_and_a_damaged_trailer_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let packs = open(dir.path());
    let chunks = fill(&packs);
    let (path, stride) = (dir.path().join(pack_path(1).as_ref()), SEALED_MAX_BYTES + TRAILER);
    let mut bytes = std::fs::read(&path).unwrap();
    assert_eq!(bytes.len(), 8 * stride);
    // A block of chunk 0, the size in trailer 1, a hash in trailer 2, and the end of trailer 7.
    for at in [3 * BLOCK, 2 * stride - TRAILER, 3 * stride - 1] {
        bytes[at] ^= 1;
    }
    bytes.pop();
    std::fs::write(&path, bytes).unwrap();

    assert!(read(&packs, &chunks[0].0, 1 << 2, None).await.is_some());
    assert!(read(&packs, &chunks[0].0, 1 << 3, None).await.is_none());
    for (name, content) in [&chunks[1], &chunks[2], &chunks[7]] {
        assert!(read(&packs, name, 1 << 3, None).await.is_none(), "{name}");
        assert!(packs.read(name).await.unwrap().as_ref() == Some(content), "{name}");
    }
    packs.scrub(u64::MAX).await.unwrap();
    assert_eq!(packs.take_damaged(), [chunks[0].0]);
    drop(packs);
    assert_eq!(check(dir.path(), CLUSTER, &Disk::default(), &[]).unwrap().damaged, [chunks[0].0]);
}
