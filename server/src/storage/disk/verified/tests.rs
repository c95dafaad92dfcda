//! Starts from saved page hashes.

use crate::storage::disk::{Databases, Disk, Files, ServerFiles};
use crate::storage::store::{Checkpoint, PartitionStore};
use kfs_machine::kv::Kv;
use proto::Epoch;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const ROWS: TableDefinition<u32, &[u8]> = TableDefinition::new("rows");
const MARKER: &[u8] = b"the row that gets damaged";

fn insert(database: &Database, rows: impl IntoIterator<Item = (u32, &'static [u8])>) {
    let write = database.begin_write().unwrap();
    let mut table = write.open_table(ROWS).unwrap();
    rows.into_iter().for_each(|(key, value)| drop(table.insert(key, value).unwrap()));
    drop(table);
    write.commit().unwrap();
}

fn get(database: &Database, key: u32) -> Result<Vec<u8>, redb::Error> {
    Ok(database.begin_read()?.open_table(ROWS)?.get(key)?.unwrap().value().to_vec())
}

fn stop_cleanly(path: &Path) {
    drop(Files.open(path, 1 << 20).unwrap());
    let database = ServerFiles::default().open(path, 1 << 20).unwrap();
    insert(&database, (0..2000).map(|key| (key, if key == 1000 { MARKER } else { &[7; 500][..] })));
}

fn damage(path: &Path) {
    let mut content = fs::read(path).unwrap();
    let at = content.windows(MARKER.len()).position(|window| window == MARKER).unwrap();
    content[at] ^= 1;
    fs::write(path, content).unwrap();
}

#[test]
fn a_start_after_a_clean_stop_defers_verification_but_serves_no_damage() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("0.redb");
    stop_cleanly(&path);
    // A check between the stop and the start keeps the start fast.
    drop(Files.open(&path, 1 << 20).unwrap());
    damage(&path);

    let files = ServerFiles::default();
    let database = files.open(&path, 1 << 20).expect("the damaged page is not read yet");
    assert_eq!(get(&database, 0).unwrap(), [7; 500]);
    let found = (0..6000).find_map(|_| {
        std::thread::sleep(Duration::from_millis(10));
        files.damage()
    });
    assert_eq!(found.expect("the background pass finds the damage").0, path);
    assert!(super::is_damage(&get(&database, 1000).unwrap_err()));
    drop(database);
    for _ in 0..2 {
        assert!(ServerFiles::default().open(&path, 1 << 20).is_err(), "a later start trusts the file");
    }
}

#[test]
fn outdated_or_damaged_hashes_are_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let (path, hashes) = (dir.path().join("0.redb"), dir.path().join("0.hashes"));
    stop_cleanly(&path);
    // An earlier release knows nothing of the hashes.
    insert(&Database::open(&path).unwrap(), (0..900).map(|key| (key, &[8; 500][..])));
    let reads_all = || {
        let database = ServerFiles::default().open(&path, 1 << 20).unwrap();
        assert!((0..2000).all(|key| get(&database, key).is_ok()));
        assert_eq!(get(&database, 0).unwrap(), [8; 500]);
    };
    reads_all();

    let mut saved = fs::read(&hashes).unwrap();
    saved[48..].iter_mut().for_each(|byte| *byte ^= 2);
    fs::write(&hashes, saved).unwrap();
    reads_all();
}

#[test]
fn salvage_opens_a_damaged_store_after_a_crash() {
    let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let open = |dir: &Path, is_unverified| {
        let disk = Disk { databases: Arc::new(ServerFiles::new(is_unverified)), ..Disk::default() };
        PartitionStore::open(dir, 0, [1; 16], 1 << 20, &disk).map(|(store, _)| store)
    };
    let mut store = open(dir.path(), false).unwrap();
    store.put(b"damaged", MARKER);
    store.put(b"intact", b"kept");
    let checkpoint = Checkpoint { epoch: Epoch(1), next_offset: 1, last_hash: None, machine: Vec::new() };
    let _written = store.freeze().write(checkpoint).unwrap();
    fs::copy(dir.path().join("0.redb"), copy.path().join("0.redb")).unwrap();
    damage(&copy.path().join("0.redb"));
    assert!(open(copy.path(), false).is_err());
    assert_eq!(open(copy.path(), true).unwrap().get(b"intact").unwrap(), b"kept");
}
