//! Packs in a bucket: outages, quotas, late uploads and outdated copies of the index.

use super::garbage::{filled, free};
use super::*;
use crate::storage::s3::mock::MockS3;
use object_store::local::LocalFileSystem;
use std::fs;

/// A directory stands in for the bucket.
struct Fixture(tempfile::TempDir);

impl Fixture {
    async fn new() -> Fixture {
        let fixture = Fixture(tempfile::tempdir().unwrap());
        ["bucket", "index", "copy"].iter().for_each(|name| fs::create_dir(fixture.path(name)).unwrap());
        fixture.bucket().initialise().await.unwrap();
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn bucket(&self) -> Arc<Bucket> {
        Arc::new(Bucket::new(Arc::new(LocalFileSystem::new_with_prefix(self.path("bucket")).unwrap()), "bucket".into()))
    }

    fn open(&self, index: &str) -> Packs {
        let runtime = tokio::runtime::Handle::current();
        Packs::open_with_bucket(&self.path(index), CLUSTER, &Disk::default(), Some(self.bucket()), runtime).unwrap()
    }

    async fn packs(&self) -> BTreeSet<u64> {
        self.bucket().list(None).await.unwrap().iter().filter_map(|path| pack_number(path.as_ref())).collect()
    }

    fn begin_outage(&self) {
        fs::rename(self.path("bucket"), self.path("away")).unwrap();
        fs::write(self.path("bucket"), "").unwrap();
    }

    fn end_outage(&self) {
        fs::remove_file(self.path("bucket")).unwrap();
        fs::rename(self.path("away"), self.path("bucket")).unwrap();
    }
}

fn write_pack(packs: &Packs, offset: u64) -> Result<(ChunkName, Bytes), PackError> {
    let chunk = chunk(offset, TAIL_BYTES);
    packs.keep(chunk.0, chunk.1.clone())?;
    packs.flush().map(|()| chunk)
}

#[tokio::test]
async fn a_buffer_becomes_several_objects_and_unused_ones_are_deleted() {
    let fixture = Fixture::new().await;
    let packs = fixture.open("index");
    let chunks = filled(&packs);
    assert_eq!(fixture.packs().await, [1, 2, 3, 4].into());
    free(&packs, &chunks[..4], 40);
    packs.rewrite(packs.sparse().await.unwrap().unwrap()).unwrap();
    assert_eq!(fixture.packs().await, [3, 4].into());
    for (name, content) in &chunks[4..] {
        assert!(packs.read(name).await.unwrap().as_ref() == Some(content));
    }
    fs::write(fixture.path("bucket/000000000003.pack"), [&chunks[4].1[..], b"cut"].concat()).unwrap();
    packs.scrub(u64::MAX).await.unwrap();
    assert_eq!(packs.take_damaged(), [chunks[5].0]);
}

#[tokio::test]
async fn exported_packs_outlive_rewriting_and_a_restart_until_their_last_point_expires() {
    let fixture = Fixture::new().await;
    let packs = fixture.open("index");
    let chunks = filled(&packs);
    packs.begin_export().finish(1, &NeededChunks::default(), |_| Ok(())).unwrap();
    free(&packs, &chunks[..2], 40);
    packs.begin_export().finish(2, &NeededChunks::default(), |_| Ok(())).unwrap();
    free(&packs, &chunks[2..4], 41);
    packs.rewrite(packs.sparse().await.unwrap().unwrap()).unwrap();
    drop(packs);

    let packs = fixture.open("index");
    packs.delete_unindexed().await.unwrap();
    packs.unpin_before(1).unwrap();
    assert_eq!(fixture.packs().await, [1, 2, 3, 4].into());
    packs.unpin_before(2).unwrap();
    let export = packs.begin_export();
    packs.unpin_before(3).unwrap();
    assert_eq!(fixture.packs().await, [2, 3, 4].into(), "an export suspends deletions");
    drop(export);
    packs.delete_unused().unwrap();
    assert_eq!(fixture.packs().await, [3, 4].into());
}

#[tokio::test]
async fn a_read_waits_through_an_outage_but_a_missing_object_is_damage() {
    let fixture = Fixture::new().await;
    let packs = fixture.open("index");
    let (name, content) = write_pack(&packs, 0).unwrap();
    fixture.begin_outage();
    let (read, ()) = tokio::join!(packs.read(&name), async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        let later = [60, 62].map(|seconds| Instant::now() + Duration::from_secs(seconds));
        assert_eq!(later.map(|now| packs.is_bucket_stalled(now)), [false, true]);
        assert_eq!(packs.hangs_for(later[1]), None, "the server keeps running");
        fixture.end_outage();
    });
    assert!(read.unwrap() == Some(content) && packs.take_damaged().is_empty());
    fs::remove_file(fixture.path("bucket/000000000001.pack")).unwrap();
    assert!(packs.read(&name).await.is_err());
    assert_eq!(packs.take_damaged(), [name]);
}

#[tokio::test]
async fn a_late_upload_overwrites_nothing_and_is_swept() {
    let fixture = Fixture::new().await;
    let packs = fixture.open("index");
    let first = write_pack(&packs, 0).unwrap();
    fixture.begin_outage();
    packs.bucket().unwrap().stop_retrying_writes();
    assert!(matches!(write_pack(&packs, 1), Err(PackError::Write { pack: 2, .. })));
    drop(packs);
    fixture.end_outage();

    let packs = fixture.open("index");
    let second = write_pack(&packs, 2).unwrap();
    fs::write(fixture.path("bucket/000000000002.pack"), "late").unwrap();
    packs.expect_no_newer_packs().unwrap();
    packs.delete_unindexed().await.unwrap();
    assert_eq!(fixture.packs().await, [1, 3].into());
    for (name, content) in [first, second] {
        assert!(packs.read(&name).await.unwrap() == Some(content));
    }
}

#[tokio::test]
async fn an_outdated_index_is_refused_and_cannot_overwrite_a_pack() {
    let fixture = Fixture::new().await;
    let (original, copy) = (fixture.open("index"), fixture.open("copy"));
    let (name, content) = write_pack(&original, 0).unwrap();
    write_pack(&original, 1).unwrap();
    assert!(copy.expect_no_newer_packs().unwrap_err().to_string().contains("outdated copy"));
    assert!(write_pack(&copy, 2).is_err_and(|error| error.to_string().contains("other content")));
    fixture.bucket().create(&pack_path(1), content.clone().into()).await.expect("a repeated PUT succeeds");
    assert!(original.read(&name).await.unwrap() == Some(content));
}

/// Opens the packs as a running server does.
fn serve(dir: &Path, mock: &MockS3) -> Packs {
    let runtime = tokio::runtime::Handle::current();
    let packs = Packs::open_with_bucket(dir, CLUSTER, &Disk::default(), Some(mock.bucket()), runtime).unwrap();
    packs.expect_no_newer_packs().unwrap();
    packs.bucket().unwrap().retry_for(Duration::MAX);
    packs
}

#[tokio::test]
async fn a_full_bucket_is_a_fault_until_deletions_free_space() {
    let (dir, mock) = (tempfile::tempdir().unwrap(), MockS3::start());
    mock.state().quota_bytes = Some(TAIL_BYTES);
    let packs = serve(dir.path(), &mock);
    let [old, refused] = [0, 1].map(|offset| write_pack(&packs, offset).unwrap());
    let later = Instant::now() + 2 * WRITE_TIMEOUT;
    assert!(packs.is_bucket_stalled(later));

    let boundary = CheckpointBoundary { partition: 3, epoch: Epoch(1), upto: 9 };
    packs.ingest(3, at(2), None).unwrap();
    packs.freed(3, old.0);
    packs.cut(boundary, |_| false);
    packs.flush().unwrap();
    packs.covered(boundary, later);
    assert_eq!(packs.collect(10, later).unwrap(), 1, "a full bucket ends the grace period");
    packs.rewrite(packs.sparse().await.unwrap().unwrap()).unwrap();
    while packs.is_bucket_stalled(later) {
        assert!(Instant::now() < later, "the upload was not retried");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(mock.state().objects.values().eq([&refused.1.to_vec()]));
}

#[tokio::test]
async fn refused_content_survives_restarts_and_is_uploaded_once() {
    let (dir, mock) = (tempfile::tempdir().unwrap(), MockS3::start());
    mock.state().quota_bytes = Some(0);
    let chunks = filled(&serve(dir.path(), &mock));
    for quota in [0, PACK_BYTES / 2, PACK_BYTES] {
        mock.state().quota_bytes = Some(quota);
        let packs = serve(dir.path(), &mock);
        assert_eq!(packs.ingested().unwrap()[&3], at(8));
        packs.shared.lock().note_ingested(3, at(8));
        packs.flush().unwrap();
        let tail_bytes: usize = packs.shared.index.staged().unwrap().iter().map(|(_, content)| content.len()).sum();
        let bucket_bytes: usize = mock.state().objects.values().map(Vec::len).sum();
        assert_eq!(packs.defers_uploads(), quota == 0, "clients must not resend into a full buffer");
        assert_eq!((bucket_bytes, tail_bytes), (quota, PACK_BYTES - quota));
        for (name, content) in &chunks {
            assert!(packs.read(name).await.unwrap().as_ref() == Some(content));
        }
    }
}

#[test]
fn a_retry_admits_requests_but_no_further_uploads() {
    let (mut buffers, content) = (Buffers::default(), Bytes::from(vec![0; 2 * PACK_BYTES]));
    buffers.add(chunk(0, 1).0, content);
    buffers.retry_packing();
    assert!(buffers.next().is_some() && buffers.is_full() && !buffers.is_overfull());
}

#[tokio::test]
async fn an_object_that_keeps_failing_is_damaged_only_if_it_is_gone() {
    let (dir, mock) = (tempfile::tempdir().unwrap(), MockS3::start());
    mock.bucket().initialise().await.unwrap();
    let (name, _) = write_pack(&serve(dir.path(), &mock), 0).unwrap();
    for (status, code) in [(500, "InternalError"), (503, "SlowDownRead"), (403, "AccessDenied"), (404, "NoSuchKey")] {
        let (packs, is_gone) = (serve(dir.path(), &mock), status == 404);
        mock.state().failing = Some(("GET /b/0", status, code));
        assert_eq!(packs.is_unavailable(&packs.read(&name).await.unwrap_err()), !is_gone, "{code}");
        assert_eq!(packs.take_damaged(), [name], "another copy is welcome in either case");
        assert_eq!(packs.confirm_damage(&name).await.unwrap(), is_gone, "{code}");
        drop(packs);
        let report = check_with_bucket(dir.path(), CLUSTER, &Disk::default(), Some(mock.bucket()), &[name], &|_| false);
        assert_eq!(report.ok().map(|report| report.damaged), is_gone.then(|| vec![name]), "{code}");
    }
}

#[tokio::test]
async fn a_rejected_key_fails_writes_only_after_a_while_and_with_a_full_buffer() {
    let (dir, mock) = (tempfile::tempdir().unwrap(), MockS3::start());
    mock.state().failing = Some(("PUT", 403, "InvalidAccessKeyId"));
    let (packs, start) = (serve(dir.path(), &mock), Instant::now());
    write_pack(&packs, 100).unwrap();
    let is_unwritable = || [start, Instant::now() + WRITE_TIMEOUT].map(|now| packs.is_bucket_unwritable(now));
    assert_eq!(is_unwritable(), [false, false]);
    packs.keep(chunk(0, 1).0, Bytes::from(vec![0; PACK_BYTES])).unwrap();
    assert_eq!(is_unwritable(), [false, true]);
}

#[tokio::test]
async fn a_scrub_is_spread_over_its_period_and_continues_after_a_restart() {
    let fixture = Fixture::new().await;
    let chunks = filled(&fixture.open("index"));
    fs::write(fixture.path("bucket/000000000004.pack"), [&chunks[6].1[..], b"cut"].concat()).unwrap();
    // Runs a server with rounds at these minutes. Returns the MiB that each has read, and the damage.
    let run = async |period_minutes: Option<u64>, minutes: &[i64]| {
        let packs = Arc::new(fixture.open("index"));
        if let Some(period) = period_minutes {
            packs.set_scrub_period(Duration::from_secs(period * 60));
        }
        let (mut scrubber, mut read) = (Scrubber::open(packs.clone(), minutes[0] * 60_000).unwrap(), Vec::new());
        for minute in minutes {
            read.push(scrubber.round(minute * 60_000).await.unwrap() >> 20);
        }
        (read, packs.take_damaged())
    };
    assert_eq!(run(Some(100), &[0, 22, 33]).await, (vec![0, 8, 4], vec![]));
    assert_eq!(run(Some(100), &[80, 85, 90]).await, (vec![0, 12, 8], vec![chunks[7].0]));
    // Without a period, only the minimum of one chunk is read.
    assert_eq!(run(None, &[1000, 2000]).await, (vec![0, 4], vec![]));
    // A clock that was set back does not postpone the end.
    assert_eq!(run(Some(100), &[0, 90]).await, (vec![0, 28], vec![chunks[7].0]));
}
