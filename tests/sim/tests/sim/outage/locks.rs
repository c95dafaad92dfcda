//! A sleeping client keeps its locks unless another client wants them.

use super::*;
use crate::{empty_plan, faults_at};
use kfs_fs::LockCall;
use kfs_sim::{Count, FaultKind, Kind, Step, run};
use proto::message::{LockKind, LockMode, LockRange, Refusal};

const CALL: LockCall = LockCall { owner: 1, kind: Some(LockKind::Process), pid: 0, range: LockRange::WHOLE };

impl File<'_> {
    async fn lock(&self, wait: bool) -> Result<(), FsError> {
        self.mount.fs.files().lock(self.handle, CALL, LockMode::Exclusive, wait, &wait_limit()).await
    }

    async fn unlock(&self) {
        self.mount.fs.files().unlock(self.handle, CALL, &wait_limit()).await.expect("unlocks");
    }

    async fn is_locked_elsewhere(&self) -> bool {
        self.lock(false).await.is_err_and(|error| error.is(Refusal::WouldBlock))
    }
}

async fn locked<'a>(mount: &'a Mount, name: &str) -> File<'a> {
    let file = File::create(mount, ROOT, name).await;
    file.lock(false).await.expect("locks");
    mount.fs.flusher().sync_all(LONG_OUTAGE).await.expect("the server has the lock");
    file
}

fn conflicts(script: &Script) -> usize {
    set_aside(&script.journal_dir(0)).expect("lists conflicts").len()
}

#[test]
fn locks_unlinked_files_and_unsent_writes_survive_repeated_sleep() {
    with_laptop(async |script, laptop| {
        let scratch = File::create(&laptop, ROOT, "scratch").await;
        laptop.fs.names().unlink(ROOT, b"scratch", &wait_limit()).await.expect("unlinks");
        let file = locked(&laptop, "file").await;
        for text in ["one", "two"] {
            let session = laptop.fs.client().requests().session();
            file.write(text).await.expect("writes");
            scratch.write(text).await.expect("writes");
            laptop.suspend(LONG_OUTAGE).await;
            assert_eq!(file.read().await.expect("the lock holds"), text);
            assert_eq!(scratch.read().await.expect("the file exists"), text);
            scratch.save("new").await.expect("the file exists");
            assert_ne!(laptop.fs.client().requests().session(), session);
        }
        let desktop = script.mount(1, |_| ()).await;
        let theirs = File::open(&desktop, "file").await;
        assert!(theirs.is_locked_elsewhere().await);
        file.unlock().await;
        theirs.lock(false).await.expect("the lock is free");
        assert_eq!((theirs.read().await.expect("reads"), conflicts(script)), ("two".into(), 0));
    });
}

#[test]
fn a_sleeper_loses_only_the_lock_that_another_client_wants() {
    // The other client asks before or after the session expires.
    for (asks_s, granted_s) in [(5, 58..62), (65, 65..66)] {
        with_laptop(async |script, laptop| {
            let desktop = script.mount(1, |_| ()).await;
            let (wanted, unwanted) = (locked(&laptop, "wanted").await, locked(&laptop, "unwanted").await);
            wanted.write("late").await.expect("writes");
            let start = Instant::now();
            let ((), theirs) = tokio::join!(biased; laptop.suspend(LONG_OUTAGE), async {
                sleep(Duration::from_secs(asks_s)).await;
                let theirs = File::open(&desktop, "wanted").await;
                theirs.lock(true).await.expect("gets the lock");
                assert!(granted_s.contains(&start.elapsed().as_secs()), "granted after {:?}", start.elapsed());
                theirs.unlock().await;
                theirs
            });
            assert!(matches!(wanted.read().await, Err(FsError::LockLost)));
            assert_eq!(unwanted.read().await.expect("the lock holds"), "old");
            assert!(File::open(&desktop, "unwanted").await.is_locked_elsewhere().await);
            assert_eq!((theirs.read().await.expect("reads"), conflicts(script)), ("old".into(), 1));
        });
    }
}

#[test]
fn lock_calls_that_never_reached_the_server_count_after_sleep() {
    with_laptop(async |script, laptop| {
        let taken = locked(&laptop, "taken").await;
        taken.unlock().await;
        let released = locked(&laptop, "released").await;
        laptop.disconnect(LONG_OUTAGE);
        let start = Instant::now();
        taken.lock(false).await.expect("locks");
        released.unlock().await;
        assert!(start.elapsed().is_zero(), "both complete under a delegation");
        laptop.suspend(LONG_OUTAGE).await;
        taken.save("new").await.expect("the lock holds");
        let desktop = script.mount(1, |_| ()).await;
        assert!(File::open(&desktop, "taken").await.is_locked_elsewhere().await);
        File::open(&desktop, "released").await.lock(false).await.expect("the lock is free");
    });
}

#[test]
fn locks_are_lost_after_the_limit() {
    Script::run(async |script| {
        let laptop = script.mount(0, |_| ()).await;
        let file = locked(&laptop, "file").await;
        laptop.suspend(2 * LONG_OUTAGE).await;
        assert!(matches!(file.read().await, Err(FsError::LockLost)));
        File::open(&laptop, "file").await.lock(false).await.expect("locks again");
    });
}

/// The checker verifies mutual exclusion while a rival comes before, around or after the reclaim.
#[test]
fn counting_under_a_lock_stays_exact_when_the_holder_sleeps() {
    let count = |hold_ms| Step::Count(Count { looks: false, kind: Kind::Range, open_ms: 0, hold_ms, give_up_ms: None });
    for (seed, rival_ms) in (0..).zip([5_000, 68_000, 77_000, 77_020, 77_100, 90_000]) {
        let mut plan = empty_plan(seed);
        plan.journal = seed % 2 == 0;
        plan.clients = vec![vec![vec![count(4000); 2]], vec![vec![Step::SleepMs(rival_ms), count(80)]]];
        plan.faults = faults_at([(2_000, FaultKind::ClientPause { client: 0, for_ms: 75_000 })]);
        assert_eq!(run(&plan, false).violation, None, "the rival comes at {rival_ms} ms");
    }
}

#[test]
fn a_wal_database_passes_to_another_mount_only_with_its_whole_log() {
    let call = LockCall { range: LockRange { start: 128, end: 128 }, ..CALL };
    let connect = async |file: &File<'_>| {
        file.mount.fs.files().lock(file.handle, call, LockMode::Shared, false, &wait_limit()).await
    };
    with_laptop(async |script, laptop| {
        let desktop = script.mount(1, |_| ()).await;
        connect(&File::create(&laptop, ROOT, "plain").await).await.expect("locks");
        connect(&File::open(&desktop, "plain").await).await.expect("other files share that byte");

        let (index, log) = (File::create(&laptop, ROOT, "db-shm").await, File::create(&laptop, ROOT, "db-wal").await);
        let (their_index, their_log) = (File::open(&desktop, "db-shm").await, File::open(&desktop, "db-wal").await);
        connect(&index).await.expect("connects");
        assert!(connect(&their_index).await.is_err_and(|error| error.is(Refusal::NoLocks)));
        log.write("new").await.expect("writes");
        index.unlock().await;
        connect(&their_index).await.expect("connects");
        assert_eq!(their_log.read().await.expect("reads"), "new");
    });
}

#[test]
fn a_lock_that_was_reported_free_is_not_reclaimed() {
    with_laptop(async |script, laptop| {
        let (file, desktop) = (locked(&laptop, "file").await, script.mount(1, |_| ()).await);
        tokio::join!(biased; laptop.suspend(LONG_OUTAGE), async {
            sleep(Duration::from_secs(65)).await;
            let theirs = File::open(&desktop, "file").await;
            let holder = desktop.fs.files().test_lock(theirs.handle, CALL, LockMode::Shared, &wait_limit()).await;
            assert!(matches!(holder, Ok(None)));
        });
        assert!(matches!(file.read().await, Err(FsError::LockLost)));
    });
}
