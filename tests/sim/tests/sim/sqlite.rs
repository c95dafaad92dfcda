//! The cost of SQLite's transactions with a rollback journal, in virtual time.

use kfs_client::WaitLimit;
use kfs_fs::{Caller, CreateHow, Fs, LockCall, ROOT};
use kfs_sim::Script;
use proto::message::LockMode::{self, Exclusive, Shared};
use proto::message::{LockKind, LockRange};
use std::time::Duration;
use tokio::time::Instant;

const USER: Caller = Caller { uid: 0, gid: 0, umask: 0 };
const ROUND_TRIP: Duration = Duration::from_millis(50);
const PENDING: LockRange = LockRange { start: 1, end: 1 };
const RESERVED: LockRange = LockRange { start: 2, end: 2 };
const READERS: LockRange = LockRange { start: 3, end: 512 };

/// Records count too: Kafka's client keeps four in flight, and each further reply can wait for the next fetch.
#[test]
fn an_fsync_takes_one_record_and_one_round_trip() {
    const TRANSACTIONS: u64 = 20;
    const FSYNCS: u64 = 3 * TRANSACTIONS;
    with_database(async |fs, dir, db| {
        let (before, start) = (fs.client().status().counters.records_sent, Instant::now());
        for _ in 0..TRANSACTIONS {
            commit(fs, dir, db).await;
        }
        let records = fs.client().status().counters.records_sent - before;
        let trips = start.elapsed().div_duration_f64(ROUND_TRIP) as u64;
        // Under a quota, each deleted journal is released at once, and nothing waits for that.
        assert!(records <= FSYNCS + TRANSACTIONS + 6 && trips <= FSYNCS + 6, "{records} records, {trips} round trips");
    });
}

#[test]
fn read_transactions_share_records_and_never_wait() {
    with_database(async |fs, _, db| {
        let before = fs.client().status().counters.records_sent;
        for _ in 0..100 {
            let start = Instant::now();
            set_locks(fs, db, &[(READERS, Some(Shared)), (LockRange::WHOLE, None)]).await;
            assert!(start.elapsed() < ROUND_TRIP / 2);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let records = fs.client().status().counters.records_sent - before;
        assert!(records <= 10, "{records}");
    });
}

/// The test gets the directory and the database's handle.
fn with_database(test: impl AsyncFnOnce(&Fs, u64, u64)) {
    Script::run(async |script| {
        let mount = script.mount_at(0, ROUND_TRIP, |_| ()).await;
        let dir = mount.fs.names().mkdir(USER, ROOT, b"dir", 0o755, &wait_limit()).await.expect("creates").ino;
        let db = create(&mount.fs, dir, b"db").await;
        commit(&mount.fs, dir, db).await;
        test(&mount.fs, dir, db).await;
    });
}

async fn commit(fs: &Fs, dir: u64, db: u64) {
    let begin = [(PENDING, Some(Shared)), (READERS, Some(Shared)), (PENDING, None), (RESERVED, Some(Exclusive))];
    set_locks(fs, db, &begin).await;
    let journal = create(fs, dir, b"db-journal").await;
    set_locks(fs, db, &[(PENDING, Some(Exclusive)), (READERS, Some(Exclusive))]).await;
    for (handle, bytes) in [(journal, 8720), (journal, 12), (db, 8192)] {
        fs.files().write(handle, 0, &vec![7; bytes], &wait_limit()).await.expect("writes");
        fs.files().fsync(handle, &wait_limit()).await.expect("syncs");
    }
    fs.files().release(journal).expect("closes");
    fs.names().unlink(dir, b"db-journal", &wait_limit()).await.expect("deletes");
    set_locks(fs, db, &[(READERS, Some(Shared)), (PENDING, None), (LockRange::WHOLE, None)]).await;
}

async fn create(fs: &Fs, dir: u64, name: &[u8]) -> u64 {
    fs.files().create(USER, dir, name, 0o644, CreateHow::default(), &wait_limit()).await.expect("creates").1.handle
}

async fn set_locks(fs: &Fs, db: u64, locks: &[(LockRange, Option<LockMode>)]) {
    for &(range, mode) in locks {
        let call = LockCall { owner: 1, kind: Some(LockKind::Process), pid: 1, range };
        match mode {
            Some(mode) => fs.files().lock(db, call, mode, false, &wait_limit()).await.expect("locks"),
            None => fs.files().unlock(db, call, &wait_limit()).await.expect("unlocks"),
        }
    }
}

fn wait_limit() -> WaitLimit {
    WaitLimit::within(Duration::from_secs(30))
}
