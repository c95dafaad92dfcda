//! Damages each kind of file that a server stores. Only the right result, or an error with the file and a remedy, passes.

use super::*;
use crate::backup::Backup;
use crate::backup::manifest::Manifest;
use crate::backup::progress::Progress;
use crate::storage::store::PartitionStore;
use proto::chunk::WrappedKey;
use proto::log::Layout;
use proto::message::{Piece, Source, Upload, WriteAt};
use std::fs;

const SEEDS: u64 = 8;
const SECTOR_BYTES: usize = 512;
const NAME: &str = "a name to find in the database";

#[kfs_macros::simulated_test]
async fn damage_to_a_data_directory_is_harmless_or_named_with_a_remedy() {
    let (fixture, partition) = filled().await;
    let (data, rows) = (fixture.data(), format!("state/{partition}.redb"));
    let files =
        ["server.toml", "cluster.key", "recovery.pub", "epoch", &rows, "packs/index.redb", "packs/000000000001.pack"];
    let expected = contents(&data, partition).expect("is intact");
    for_each_damage(&data, &files, |name| match contents(&data, partition) {
        Ok(found) => (found != expected).then(|| "wrong contents".to_owned()),
        Err(error) => unhelpful(&error, name),
    });
}

#[kfs_macros::simulated_test]
async fn damage_to_a_backup_is_harmless_or_named_with_a_remedy() {
    let (fixture, partition) = filled().await;
    let (server, dir, progress) = (fixture.start().await, fixture.dir.path().join("backup"), Arc::new(Progress::new()));
    let backup = Backup::open(&dir, &fixture.data(), None, Arc::new(fixture.log.clone())).expect("opens");
    let expected = format!("{:?}", backup.run(None, &progress).await.expect("copies"));
    server.stop().await.expect("stops");
    let rows = format!("state/{partition}.redb");
    for_each_damage(&dir, &["manifest.json", "cluster.key", "recovery.pub", &rows, "packs/index.redb"], |name| {
        match Manifest::read(&dir).and_then(|manifest| manifest.verify(&dir, &progress).map(|()| manifest)) {
            Ok(found) => (name != "manifest.json" || format!("{found:?}") != expected).then(|| "accepted".to_owned()),
            Err(error) => unhelpful(&error, name),
        }
    });
}

#[kfs_macros::simulated_test]
async fn a_flipped_bit_in_a_row_reaches_no_copy_and_no_restarted_server() {
    let (fixture, partition) = filled().await;
    let name = format!("{partition}.redb");
    let (store, path) =
        (open_rows(&fixture.data(), partition).expect("opens"), fixture.data().join("state").join(&name));
    let held = store.reader().expect("has a file").hold().expect("reads").expect("has a checkpoint");
    let intact = fs::read(&path).expect("reads");
    let mut damaged = intact.clone();
    for (at, _) in intact.windows(NAME.len()).enumerate().filter(|(_, text)| *text == NAME.as_bytes()) {
        damaged[at + 2] ^= 1;
    }
    fs::write(&path, &damaged).expect("writes");
    let copied = held.rows(&[], 0, usize::MAX).map(drop).expect_err("the copy fails").to_string();
    drop((held, store));
    let started = fixture.try_start(NewLog::Refuse).map(drop).expect_err("the start fails").to_string();
    for error in [copied, started] {
        assert!(error.contains(&name) && error.contains("kfs-server bootstrap"), "{error}");
    }
    fs::write(&path, intact).expect("writes");
}

#[kfs_macros::simulated_test]
async fn a_start_adds_checksums_to_an_older_directory() {
    let fixture = Fixture::new();
    let path = fixture.data().join("server.toml");
    let text = fs::read_to_string(&path).expect("reads");
    fs::write(&path, text.split_once('\n').expect("has lines").1).expect("writes");
    fixture.start().await.stop().await.expect("stops");
    assert_eq!(fs::read_to_string(&path).expect("reads"), text);
}

#[kfs_macros::simulated_test]
async fn a_salvaged_directory_passes_no_check_and_gives_no_backup() {
    let fixture = Fixture::new();
    data::salvage::mark(&DataDir::open(&fixture.data(), None).expect("opens")).expect("marks");
    let (server, dir) = (fixture.start().await, tempfile::tempdir().expect("creates"));
    let backup = Backup::open(dir.path(), &fixture.data(), None, Arc::new(fixture.log.clone())).expect("opens");
    let copied = backup.run(None, &Arc::new(Progress::new())).await.expect_err("is refused").to_string();
    server.stop().await.expect("stops");
    let checked =
        crate::state::check::check(&fixture.data(), None, &Disk::default()).expect_err("is refused").to_string();
    assert!(copied.contains("--salvage") && checked.contains("--salvage"), "{copied}; {checked}");
    let data = DataDir::open(&fixture.data(), None).expect("opens");
    data.begin_state_copy().and_then(|()| data.end_state_copy()).expect("clears the marker for the final check");
}

#[kfs_macros::simulated_test]
async fn an_unreadable_small_file_is_not_reported_as_missing() {
    let (fixture, content) = (Fixture::new(), NAME.repeat(130).into_bytes());
    let server = fixture.start().await;
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let (ino, key) = (content::file(&mut client).await, WrappedKey { key_epoch: 1, wrapped: [7; WrappedKey::BYTES] });
    let source = Source::Inline { payload_from: 0, payload_len: content.len() as u32 };
    let pieces = vec![Piece { offset: 0, len: 100, source, chunk_from: 0, key }];
    let write = Op::Upload(Upload::Write { ino, at: WriteAt::Offsets, pieces, reserved: false });
    let proto::Position { epoch, partition, offset, .. } =
        client.call_together(vec![(write, content.clone())]).await[0].at;
    let (session, hash) = (client.done.session, hash_of(&content));
    let name = ChunkName { topic: Topic::Requests, epoch, partition, offset, index: 0, session, hash };
    server.stop().await.expect("stops");

    let uncached = ServerConfig { cache_bytes: 0, ..ServerConfig::embedded(fixture.data()) };
    let server = TestServer::start(uncached, Arc::new(fixture.log.clone())).expect("starts");
    server.ready().await.expect("becomes ready");
    let path = fixture.data().join(format!("state/{partition}.redb"));
    let intact = fs::read(&path).expect("reads");
    let mut damaged = intact.clone();
    for (at, _) in intact.windows(content.len()).enumerate().filter(|(_, bytes)| *bytes == content) {
        damaged[at] ^= 1;
    }
    fs::write(&path, damaged).expect("writes");
    tokio::select! {
        biased;
        (served, _) = client.download(name) => panic!("the server replied {served:?}"),
        error = server.failed() => assert!(error.to_string().contains("damaged"), "{error}"),
    }
    drop(server);
    fs::write(&path, intact).expect("writes");
}

/// A stopped server with rows and a pack file, and the partition of those rows.
async fn filled() -> (Fixture, u32) {
    let fixture = Fixture { dir: CheckedDir::create(), log: stamping_log() };
    data::init_with_layout(&fixture.data(), &fixture.dir.path().join("recovery.key"), Layout::Small)
        .expect("initialises");
    let server = fixture.start().await;
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let root = Ino::root(client.done.namespace);
    client.call_together((0..50).map(|n| (mkdir(root, &format!("{NAME} {n}")), Vec::new())).collect()).await;
    let ino = content::file(&mut client).await;
    let mut names = Vec::new();
    for n in 1..=9 {
        names.push(client.upload(&vec![n; 500_000]).await);
    }
    for (offset, name) in (0..).step_by(1000).zip(names) {
        assert!(client.call(content::reference(ino, offset, name)).await.result.is_ok());
        assert_eq!(client.download(name).await.0, Served::Chunk(name));
    }
    server.stop().await.expect("stops");
    (fixture, client.done.partition)
}

/// Opens a partition's rows without a cache, so that every read reaches the file.
fn open_rows(data: &Path, partition: u32) -> anyhow::Result<PartitionStore> {
    let cluster = Identity::read(data, None)?.cluster_key.id().0;
    Ok(PartitionStore::open(&data.join("state"), partition, cluster, 0, &Disk::default())?.0)
}

/// A digest of all that a server would use.
fn contents(data: &Path, partition: u32) -> anyhow::Result<blake3::Hash> {
    let report = crate::state::check::check(data, None, &Disk::default())?;
    report.ensure_sound(data).map_err(|error| error.context(report.to_string()))?;
    let (identity, scratch) = (Identity::read(data, None)?, tempfile::tempdir()?);
    let key_file = scratch.path().join("key");
    identity.cluster_key.write(&key_file)?;
    let mut digest = blake3::Hasher::new();
    digest.update(format!("{report:?} {} {}", identity.server, identity.recovery).as_bytes());
    digest.update(&fs::read(key_file)?);
    open_rows(data, partition)?.for_each_row(|key, value| {
        digest.update(key).update(value);
        Ok(())
    })?;
    Ok(digest.finalize())
}

fn unhelpful(error: &anyhow::Error, name: &str) -> Option<String> {
    let error = format!("{error:#}");
    let has_remedy = ["a backup", "another backup", "upgrade kfs-server"].iter().any(|remedy| error.contains(remedy));
    (!error.contains(name) || !has_remedy).then_some(error)
}

/// `fault` gets the damaged file's name, and says what is wrong with the outcome.
fn for_each_damage(dir: &Path, files: &[&str], fault: impl Fn(&str) -> Option<String>) {
    let mut faults = Vec::new();
    for file in files {
        let path = dir.join(file);
        let intact = fs::read(&path).expect(file);
        let mut try_with = |damage: String, bytes: &[u8]| {
            fs::write(&path, bytes).expect("writes");
            let name = file.rsplit('/').next().expect("has a name");
            faults.extend(fault(name).map(|fault| format!("{file}, {damage}: {fault}")));
        };
        try_with("emptied".into(), &[]);
        for seed in 0..SEEDS {
            let random = u32::from_le_bytes(*blake3::hash(&seed.to_le_bytes()).as_bytes().first_chunk().expect("fits"));
            // Seed 0 hits the header. The others skip unused space.
            let start = if seed == 0 { 0 } else { random as usize % intact.len() };
            let at = intact[..=start].iter().rposition(|byte| *byte != 0).unwrap_or(0);
            try_with(format!("truncated to {at}"), &intact[..at]);
            let mut bytes = intact.clone();
            bytes[at] ^= 1 << (seed % 8);
            try_with(format!("bit flipped at {at}"), &bytes);
            bytes.chunks_mut(SECTOR_BYTES).nth(at / SECTOR_BYTES).expect("is inside").fill(0);
            try_with(format!("sector zeroed at {at}"), &bytes);
        }
        fs::write(&path, intact).expect("writes");
    }
    assert!(faults.is_empty(), "{} faults:\n{}", faults.len(), faults.join("\n"));
}
