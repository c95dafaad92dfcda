//! Locks between two mounts: visibility of writes under a lock, timeouts, interrupts and release on close.

use crate::content::make;
use crate::slow::{RECORD_DELAY, unpack};
use kfs_client::{CallError, WaitLimit};
use kfs_cluster::{CALLER, TestCluster, wait_limit};
use kfs_fs::error::FsError;
use kfs_fs::{CreateHow, Fs, Kernel, KernelInvalidation, LockCall, ROOT};
use proto::log::Topic;
use proto::message::LockKind::{Flock, OpenFile, Process};
use proto::message::LockMode::{Exclusive, Shared};
use proto::message::{LockKind, LockRange, Refusal};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;

const TIMEOUT: Duration = Duration::from_secs(30);

fn lock_call(owner: u64, kind: LockKind) -> LockCall {
    LockCall { owner, kind: Some(kind), pid: 9, range: LockRange::WHOLE }
}

/// Two filesystems and one file, open in both.
async fn two_mounts(cluster: &TestCluster) -> ((Fs, u64), (Fs, u64)) {
    let (one, two) = (cluster.fs().await, cluster.fs().await);
    let how = CreateHow::default();
    let (stat, opened) = one.files().create(CALLER, ROOT, b"f", 0o644, how, &wait_limit()).await.expect("makes");
    let again = two.files().open(stat.ino, false, &wait_limit()).await.expect("opens");
    ((one, opened.handle), (two, again.handle))
}

async fn try_lock(fs: &Fs, handle: u64, call: LockCall) -> bool {
    match fs.files().lock(handle, call, Exclusive, false, &wait_limit()).await {
        Ok(()) => true,
        Err(error) if error.is(Refusal::WouldBlock) => false,
        Err(error) => panic!("{error}"),
    }
}

/// Requests an unavailable lock and gives up. The mount waits only 100 ms for the server to confirm the cancellation,
/// so on a busy machine the error can differ.
async fn assert_lock_is_abandoned(fs: &Fs, handle: u64, wait: bool, short_limit: WaitLimit) {
    match fs.files().lock(handle, lock_call(2, Flock), Exclusive, wait, &short_limit).await {
        Err(error) if error.is(Refusal::Cancelled) => {}
        Err(FsError::Call(CallError::Interrupted | CallError::TimedOut { .. })) => {}
        other => panic!("{other:?}"),
    }
}

#[kfs_macros::simulated_test]
async fn a_new_lock_holder_reads_the_previous_holders_writes() {
    let cluster = TestCluster::in_memory().await;
    let ((one, a), (two, b)) = two_mounts(&cluster).await;
    for round in 0..20_u64 {
        one.files().lock(a, lock_call(1, Process), Exclusive, true, &wait_limit()).await.expect("locks");
        assert!(!try_lock(&two, b, lock_call(2, Process)).await);
        let waiting = {
            let two = two.clone();
            tokio::spawn(async move {
                two.files().lock(b, lock_call(2, Process), Exclusive, true, &wait_limit()).await.expect("gets it");
                let read = two.files().read(b, 0, 8, &wait_limit()).await.expect("reads");
                two.files().unlock(b, lock_call(2, Process), &wait_limit()).await.expect("gives it up");
                read
            })
        };
        one.files().write(a, 0, &round.to_le_bytes(), &wait_limit()).await.expect("writes");
        one.files().unlock(a, lock_call(1, Process), &wait_limit()).await.expect("gives it up");
        let read = tokio::time::timeout(TIMEOUT, waiting).await.expect("is woken").expect("does not panic");
        assert_eq!(read[..], round.to_le_bytes());
    }
}

/// A fake kernel that drops pages only after a delay, as if one were being read, and then sets the flag.
pub struct SlowKernel(pub Arc<AtomicBool>, pub Duration);

impl Kernel for SlowKernel {
    fn inval_inode(&self, _: u64, done: Option<oneshot::Sender<()>>) {
        let (pages_dropped, delay) = (Arc::clone(&self.0), self.1);
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            pages_dropped.store(true, Ordering::Release);
            done.map(|done| done.send(()))
        });
    }

    fn forget(&self, _: KernelInvalidation, done: Box<dyn FnOnce() + Send>) {
        done();
    }

    fn attributes_changed(&self, _: u64) {}

    fn forgets_names(&self) -> bool {
        false
    }
}

#[kfs_macros::simulated_test]
async fn stale_pages_are_dropped_even_after_a_long_lock_wait() {
    let cluster = TestCluster::in_memory().await;
    let ((one, a), (two, b)) = two_mounts(&cluster).await;
    let pages_dropped = Arc::<AtomicBool>::default();
    two.set_kernel(Arc::new(SlowKernel(Arc::clone(&pages_dropped), Duration::from_millis(200))));
    one.files().lock(a, lock_call(1, Process), Exclusive, true, &wait_limit()).await.expect("locks");
    let short_limit = WaitLimit::within(Duration::from_millis(2000));
    let write_and_unlock = async {
        tokio::time::sleep(Duration::from_millis(2300)).await;
        pages_dropped.store(false, Ordering::Release);
        one.files().write(a, 0, b"new", &wait_limit()).await.expect("writes");
        one.files().unlock(a, lock_call(1, Process), &wait_limit()).await.expect("gives it up");
    };
    let (locked, ()) =
        tokio::join!(two.files().lock(b, lock_call(2, Process), Exclusive, true, &short_limit), write_and_unlock);
    locked.expect("gets it");
    assert!(pages_dropped.load(Ordering::Acquire));
}

#[kfs_macros::simulated_test]
async fn a_lock_fails_if_stale_pages_cannot_be_dropped() {
    let cluster = TestCluster::in_memory().await;
    let ((one, a), (two, b)) = two_mounts(&cluster).await;
    two.set_kernel(Arc::new(SlowKernel(Arc::default(), Duration::from_secs(10))));
    one.files().write(a, 0, b"new", &wait_limit()).await.expect("writes");
    one.files().fsync(a, &wait_limit()).await.expect("syncs");
    let short_limit = WaitLimit::within(Duration::from_millis(500));
    let locked = two.files().lock(b, lock_call(2, Process), Exclusive, true, &short_limit).await;
    assert!(matches!(locked, Err(FsError::Call(CallError::TimedOut { .. }))), "{locked:?}");
    one.files().lock(a, lock_call(1, Process), Exclusive, true, &wait_limit()).await.expect("nobody has it");
}

/// The lock request waits for the recall of a delegation whose holder does not respond.
#[kfs_macros::simulated_test]
async fn a_nonblocking_lock_obeys_the_normal_timeout() {
    let cluster = TestCluster::in_memory().await;
    let ((one, a), (two, b)) = two_mounts(&cluster).await;
    let (third, held) = cluster.fs_held(Topic::Requests).await;
    let ino = third.names().lookup(ROOT, b"f", &wait_limit()).await.expect("looks").ino;
    let c = third.files().open(ino, false, &wait_limit()).await.expect("opens").handle;
    for _ in 0..15 {
        tokio::time::sleep(Duration::from_millis(100)).await;
        third.files().write(c, 0, b"mine", &wait_limit()).await.expect("writes");
        third.files().fsync(c, &wait_limit()).await.expect("syncs");
    }
    held.send_replace(true);
    let short_limit = WaitLimit::within(Duration::from_millis(500));
    tokio::time::timeout(Duration::from_secs(5), assert_lock_is_abandoned(&two, b, false, short_limit))
        .await
        .expect("its time is over");
    held.send_replace(false);
    let p = wait_limit();
    let locked = tokio::time::timeout(TIMEOUT, one.files().lock(a, lock_call(1, Flock), Exclusive, true, &p)).await;
    locked.expect("who has given up does not have it").expect("locks");
}

#[kfs_macros::simulated_test]
async fn an_interrupted_unlock_still_follows_earlier_writes() {
    let cluster = TestCluster::in_memory().await;
    let ((one, a), (two, b)) = two_mounts(&cluster).await;
    one.files().lock(a, lock_call(1, Process), Exclusive, true, &wait_limit()).await.expect("locks");
    // A third mount gets the content's delegation and returns it late, so the server queues the write.
    let (third, held) = cluster.fs_held(Topic::Requests).await;
    let ino = third.names().lookup(ROOT, b"f", &wait_limit()).await.expect("looks").ino;
    let c = third.files().open(ino, false, &wait_limit()).await.expect("opens").handle;
    for _ in 0..15 {
        tokio::time::sleep(Duration::from_millis(100)).await;
        third.files().write(c, 0, b"old", &wait_limit()).await.expect("writes");
        third.files().fsync(c, &wait_limit()).await.expect("syncs");
    }
    held.send_replace(true);
    one.files().write(a, 0, b"new", &wait_limit()).await.expect("writes");
    let short_limit = wait_limit().or(Arc::new(|| Box::pin(tokio::time::sleep(Duration::from_millis(100)))));
    assert!(one.files().unlock(a, lock_call(1, Process), &short_limit).await.is_err(), "the write is not answered");
    for _ in 0..5 {
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(!try_lock(&two, b, lock_call(2, Process)).await, "the write is still to come");
    }
    held.send_replace(false);
    two.files().lock(b, lock_call(2, Process), Exclusive, true, &wait_limit()).await.expect("gets it");
    assert_eq!(two.files().read(b, 0, 3, &wait_limit()).await.expect("reads")[..], b"new"[..]);
}

/// Another mount that wants the lock waits only a limited time for locally completed changes.
#[kfs_macros::simulated_test]
async fn a_lock_behind_a_large_backlog_does_not_complete_locally() {
    let cluster = TestCluster::in_memory().await;
    let (fs, held) = cluster.fs_slow_and_held(RECORD_DELAY).await;
    let (_, handle) = make(&fs, "locked", CreateHow::default()).await;
    unpack(&fs, &held, 100).await;
    let before = fs.flusher().dirty_bytes();
    assert!(try_lock(&fs, handle, lock_call(1, Flock)).await);
    let left = fs.flusher().dirty_bytes();
    assert!(before > 1 << 20 && left < 1 << 20, "{before} bytes went before it, {left} are left");
}

#[kfs_macros::simulated_test]
async fn a_lock_taken_right_after_another_owners_close_is_kept() {
    let cluster = TestCluster::in_memory().await;
    let fs = cluster.fs().await;
    let (ino, mut handle) = make(&fs, "file", CreateHow::default()).await;
    for round in 0..200 {
        assert!(try_lock(&fs, handle, lock_call(round, Flock)).await);
        // If the server rejected the locally granted lock, the read after this drain would fail.
        fs.client().durability().drain(TIMEOUT).await;
        fs.files().read(handle, 0, 1, &wait_limit()).await.expect("still has its lock");
        fs.files().release(handle).expect("is open");
        handle = fs.files().open(ino, false, &wait_limit()).await.expect("opens").handle;
    }
    assert!(try_lock(&fs, handle, lock_call(200, Flock)).await);
    let other = cluster.fs().await;
    let theirs = other.files().open(ino, false, &wait_limit()).await.expect("opens").handle;
    assert!(!try_lock(&other, theirs, lock_call(1, Flock)).await);
}

#[kfs_macros::simulated_test]
async fn an_interrupted_lock_request_is_cancelled() {
    let cluster = TestCluster::in_memory().await;
    let ((one, a), (two, b)) = two_mounts(&cluster).await;
    one.files().lock(a, lock_call(1, Flock), Exclusive, true, &wait_limit()).await.expect("locks");
    let short_limit = wait_limit().or(Arc::new(|| Box::pin(tokio::time::sleep(Duration::from_millis(200)))));
    assert_lock_is_abandoned(&two, b, true, short_limit).await;
    // The next call on the file waits until that request has ended, which only a cancel can do while the other has the lock.
    assert!(
        !tokio::time::timeout(TIMEOUT, try_lock(&two, b, lock_call(2, Flock)))
            .await
            .expect("the server has cancelled it")
    );
    one.files().unlock(a, lock_call(1, Flock), &wait_limit()).await.expect("gives it up");
    assert!(try_lock(&one, a, lock_call(3, Flock)).await);
    assert!(!try_lock(&two, b, lock_call(2, Flock)).await);
}

/// Two threads wait for one lock. One is interrupted, but the server grants both requests before the cancel arrives.
#[kfs_macros::simulated_test]
async fn cancelling_one_threads_lock_request_keeps_another_threads_lock() {
    let cluster = TestCluster::in_memory().await;
    let (one, (two, held), p) = (cluster.fs().await, cluster.fs_held(Topic::Requests).await, &wait_limit());
    let (ino, a) = make(&one, "f", CreateHow::default()).await;
    let b = two.files().open(ino, false, p).await.expect("opens").handle;
    let after = |ms| tokio::time::sleep(Duration::from_millis(ms));
    for _ in 0..5 {
        one.files().lock(a, lock_call(1, Process), Exclusive, true, p).await.expect("locks");
        let short_limit = wait_limit().or(Arc::new(move || Box::pin(after(200))));
        let interrupted = async {
            two.files().lock(b, lock_call(2, Process), Exclusive, true, &short_limit).await.expect_err("gives up");
            one.files().unlock(a, lock_call(1, Process), p).await.expect("gives it up");
            after(100).await;
            held.send_replace(false);
        };
        let other = async {
            after(50).await;
            two.files().lock(b, lock_call(2, Process), Exclusive, true, p).await.expect("locks");
        };
        let hold = async {
            after(100).await;
            held.send_replace(true);
        };
        tokio::join!(interrupted, other, hold);
        two.client().durability().drain(TIMEOUT).await;
        assert!(!try_lock(&one, a, lock_call(1, Process)).await);
        two.files().unlock(b, lock_call(2, Process), p).await.expect("gives it up");
    }
}

#[kfs_macros::simulated_test]
async fn flush_releases_posix_locks_and_release_ends_ofd_locks() {
    let cluster = TestCluster::in_memory().await;
    let ((one, a), (two, b)) = two_mounts(&cluster).await;
    let half = LockCall { range: LockRange { start: 0, end: 9 }, ..lock_call(2, Process) };
    let rest = LockRange { start: 10, end: LockRange::LAST };
    let (process, open_file) = (LockCall { range: rest, ..lock_call(1, Process) }, LockCall { owner: 1, ..half });
    for call in [process, LockCall { kind: Some(OpenFile), ..open_file }] {
        one.files().lock(a, call, Exclusive, true, &wait_limit()).await.expect("locks");
    }
    assert!(!try_lock(&two, b, half).await);
    one.files().write(a, 0, b"content", &wait_limit()).await.expect("writes");
    one.files().flush_and_unlock(a, 1, &wait_limit(), &wait_limit()).await.expect("flushes");
    assert!(try_lock(&two, b, LockCall { range: rest, ..half }).await, "a process's goes with its close");
    assert!(!try_lock(&two, b, half).await, "an open file's goes with that");
    one.files().release(a).expect("is open");
    two.files().lock(b, half, Shared, true, &wait_limit()).await.expect("it is free soon");
    assert_eq!(two.files().read(b, 0, 10, &wait_limit()).await.expect("reads")[..], b"content"[..]);
    assert!(matches!(one.files().lock(a, half, Shared, true, &wait_limit()).await, Err(FsError::BadHandle(_))));
}
