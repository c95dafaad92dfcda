//! Locks between two filesystems: who has one sees what was written under it before, waiting ends as it
//! should, and closing gives up what it should.

use crate::content::make;
use crate::place::{ME, Place, patience};
use crate::slow::{EACH, unpack};
use mount::client::{CallError, WaitLimit};
use mount::error::FsError;
use mount::fs::{CreateHow, Fs, Kernel, KernelInvalidation, LockCall};
use proto::log::Topic;
use proto::message::LockKind::{Flock, OpenFile, Process};
use proto::message::LockMode::{Exclusive, Shared};
use proto::message::{LockKind, LockRange, Refusal};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;

const WAIT: Duration = Duration::from_secs(30);

fn of(owner: u64, kind: LockKind) -> LockCall {
    LockCall { owner, kind: Some(kind), pid: 9, range: LockRange::WHOLE }
}

/// Two filesystems and one file, open in both.
async fn two(place: &Place) -> ((Fs, u64), (Fs, u64)) {
    let (one, two) = (place.fs().await, place.fs().await);
    let how = CreateHow::default();
    let (stat, opened) = one.create(ME, one.root(), b"f", 0o644, how, &patience()).await.expect("makes");
    let again = two.open(stat.ino, false, &patience()).await.expect("opens");
    ((one, opened.handle), (two, again.handle))
}

async fn try_lock(fs: &Fs, handle: u64, call: LockCall) -> bool {
    match fs.lock(handle, call, Exclusive, false, &patience()).await {
        Ok(()) => true,
        Err(error) if error.is(Refusal::WouldBlock) => false,
        Err(error) => panic!("{error}"),
    }
}

/// Asks for a lock that does not come, and gives up. The server's word on that is awaited for a tenth of a second only: on a busy
/// machine it comes behind the caller's back.
async fn gives_up(fs: &Fs, handle: u64, wait: bool, soon: WaitLimit) {
    match fs.lock(handle, of(2, Flock), Exclusive, wait, &soon).await {
        Err(error) if error.is(Refusal::Cancelled) => {}
        Err(FsError::Call(CallError::Interrupted | CallError::TimedOut { .. })) => {}
        other => panic!("{other:?}"),
    }
}

#[kfs_macros::simulated_test]
async fn whoever_gets_a_lock_reads_what_was_written_under_it() {
    let place = Place::in_memory().await;
    let ((one, a), (two, b)) = two(&place).await;
    for round in 0..20_u64 {
        one.lock(a, of(1, Process), Exclusive, true, &patience()).await.expect("locks");
        assert!(!try_lock(&two, b, of(2, Process)).await);
        let waiting = {
            let two = two.clone();
            tokio::spawn(async move {
                two.lock(b, of(2, Process), Exclusive, true, &patience()).await.expect("gets it");
                let read = two.read(b, 0, 8, &patience()).await.expect("reads");
                two.unlock(b, of(2, Process), &patience()).await.expect("gives it up");
                read
            })
        };
        one.write(a, 0, &round.to_le_bytes(), &patience()).await.expect("writes");
        one.unlock(a, of(1, Process), &patience()).await.expect("gives it up");
        let read = tokio::time::timeout(WAIT, waiting).await.expect("is woken").expect("does not panic");
        assert_eq!(read[..], round.to_le_bytes());
    }
}

/// One whose pages are gone so long after it was asked to drop them: before, it may wait for one that it is reading.
pub struct SlowKernel(pub Arc<AtomicBool>, pub Duration);

impl Kernel for SlowKernel {
    fn inval_inode(&self, _: u64, done: Option<oneshot::Sender<()>>) {
        let (are_gone, takes) = (Arc::clone(&self.0), self.1);
        tokio::spawn(async move {
            tokio::time::sleep(takes).await;
            are_gone.store(true, Ordering::Release);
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
async fn whoever_has_waited_long_for_a_lock_finds_no_old_pages_either() {
    let place = Place::in_memory().await;
    let ((one, a), (two, b)) = two(&place).await;
    let are_gone = Arc::<AtomicBool>::default();
    two.set_kernel(Arc::new(SlowKernel(Arc::clone(&are_gone), Duration::from_millis(200))));
    one.lock(a, of(1, Process), Exclusive, true, &patience()).await.expect("locks");
    let soon = WaitLimit::within(Duration::from_millis(2000));
    let goes_on = async {
        tokio::time::sleep(Duration::from_millis(2300)).await;
        are_gone.store(false, Ordering::Release);
        one.write(a, 0, b"new", &patience()).await.expect("writes");
        one.unlock(a, of(1, Process), &patience()).await.expect("gives it up");
    };
    let (locked, ()) = tokio::join!(two.lock(b, of(2, Process), Exclusive, true, &soon), goes_on);
    locked.expect("gets it");
    assert!(are_gone.load(Ordering::Acquire));
}

#[kfs_macros::simulated_test]
async fn whoever_would_read_old_pages_under_a_lock_does_not_get_it() {
    let place = Place::in_memory().await;
    let ((one, a), (two, b)) = two(&place).await;
    two.set_kernel(Arc::new(SlowKernel(Arc::default(), Duration::from_secs(10))));
    one.write(a, 0, b"new", &patience()).await.expect("writes");
    one.fsync(a, &patience()).await.expect("syncs");
    let soon = WaitLimit::within(Duration::from_millis(500));
    let locked = two.lock(b, of(2, Process), Exclusive, true, &soon).await;
    assert!(matches!(locked, Err(FsError::Call(CallError::TimedOut { .. }))), "{locked:?}");
    one.lock(a, of(1, Process), Exclusive, true, &patience()).await.expect("nobody has it");
}

/// It waits for what another mount is delegated, and that one's word does not come.
#[kfs_macros::simulated_test]
async fn whoever_would_not_wait_for_a_lock_waits_no_longer_than_for_anything_else() {
    let place = Place::in_memory().await;
    let ((one, a), (two, b)) = two(&place).await;
    let (third, held) = place.fs_held(Topic::Requests).await;
    let ino = third.lookup(third.root(), b"f", &patience()).await.expect("looks").ino;
    let c = third.open(ino, false, &patience()).await.expect("opens").handle;
    for _ in 0..15 {
        tokio::time::sleep(Duration::from_millis(100)).await;
        third.write(c, 0, b"mine", &patience()).await.expect("writes");
        third.fsync(c, &patience()).await.expect("syncs");
    }
    held.send_replace(true);
    let soon = WaitLimit::within(Duration::from_millis(500));
    tokio::time::timeout(Duration::from_secs(5), gives_up(&two, b, false, soon)).await.expect("its time is over");
    held.send_replace(false);
    let p = patience();
    let locked = tokio::time::timeout(WAIT, one.lock(a, of(1, Flock), Exclusive, true, &p)).await;
    locked.expect("who has given up does not have it").expect("locks");
}

#[kfs_macros::simulated_test]
async fn an_unlock_that_nobody_waits_for_waits_for_what_was_written() {
    let place = Place::in_memory().await;
    let ((one, a), (two, b)) = two(&place).await;
    one.lock(a, of(1, Process), Exclusive, true, &patience()).await.expect("locks");
    // One more is delegated the content, and gives it back late: so the write waits in the server.
    let (third, held) = place.fs_held(Topic::Requests).await;
    let ino = third.lookup(third.root(), b"f", &patience()).await.expect("looks").ino;
    let c = third.open(ino, false, &patience()).await.expect("opens").handle;
    for _ in 0..15 {
        tokio::time::sleep(Duration::from_millis(100)).await;
        third.write(c, 0, b"old", &patience()).await.expect("writes");
        third.fsync(c, &patience()).await.expect("syncs");
    }
    held.send_replace(true);
    one.write(a, 0, b"new", &patience()).await.expect("writes");
    let soon = patience().or(Arc::new(|| Box::pin(tokio::time::sleep(Duration::from_millis(100)))));
    assert!(one.unlock(a, of(1, Process), &soon).await.is_err(), "the write is not answered");
    for _ in 0..5 {
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(!try_lock(&two, b, of(2, Process)).await, "the write is still to come");
    }
    held.send_replace(false);
    two.lock(b, of(2, Process), Exclusive, true, &patience()).await.expect("gets it");
    assert_eq!(two.read(b, 0, 3, &patience()).await.expect("reads")[..], b"new"[..]);
}

/// Whoever wants it elsewhere waits for what was answered here, but not for ever.
#[kfs_macros::simulated_test]
async fn a_lock_that_would_leave_behind_much_is_not_answered_before_the_server_has_it() {
    let place = Place::in_memory().await;
    let (fs, held) = place.fs_slow_and_held(EACH).await;
    let (_, handle) = make(&fs, "locked", CreateHow::default()).await;
    unpack(&fs, &held, 100).await;
    let before = fs.dirty_bytes();
    assert!(try_lock(&fs, handle, of(1, Flock)).await);
    let left = fs.dirty_bytes();
    assert!(before > 1 << 20 && left < 1 << 20, "{before} bytes went before it, {left} are left");
}

#[kfs_macros::simulated_test]
async fn whoever_locks_right_behind_anothers_close_has_the_lock_for_good() {
    let place = Place::in_memory().await;
    let fs = place.fs().await;
    let (ino, mut handle) = make(&fs, "file", CreateHow::default()).await;
    for round in 0..200 {
        assert!(try_lock(&fs, handle, of(round, Flock)).await);
        // Who is refused after all hears of that here.
        fs.client().drain(WAIT).await;
        fs.read(handle, 0, 1, &patience()).await.expect("still has its lock");
        fs.release(handle).expect("is open");
        handle = fs.open(ino, false, &patience()).await.expect("opens").handle;
    }
    assert!(try_lock(&fs, handle, of(200, Flock)).await);
    let other = place.fs().await;
    let theirs = other.open(ino, false, &patience()).await.expect("opens").handle;
    assert!(!try_lock(&other, theirs, of(1, Flock)).await);
}

#[kfs_macros::simulated_test]
async fn whoever_is_interrupted_has_no_lock_and_is_in_nobody_s_way() {
    let place = Place::in_memory().await;
    let ((one, a), (two, b)) = two(&place).await;
    one.lock(a, of(1, Flock), Exclusive, true, &patience()).await.expect("locks");
    let soon = patience().or(Arc::new(|| Box::pin(tokio::time::sleep(Duration::from_millis(200)))));
    gives_up(&two, b, true, soon).await;
    // The next call on the file waits until that request has ended, which only a cancel can do while the other has the lock.
    assert!(!tokio::time::timeout(WAIT, try_lock(&two, b, of(2, Flock))).await.expect("the server has cancelled it"));
    one.unlock(a, of(1, Flock), &patience()).await.expect("gives it up");
    assert!(try_lock(&one, a, of(3, Flock)).await);
    assert!(!try_lock(&two, b, of(2, Flock)).await);
}

/// Two threads wait for one lock; one is interrupted, and the server gives it to both before it hears of that.
#[kfs_macros::simulated_test]
async fn what_is_given_up_for_an_interrupted_thread_is_not_anothers_lock() {
    let place = Place::in_memory().await;
    let (one, (two, held), p) = (place.fs().await, place.fs_held(Topic::Requests).await, &patience());
    let (ino, a) = make(&one, "f", CreateHow::default()).await;
    let b = two.open(ino, false, p).await.expect("opens").handle;
    let after = |ms| tokio::time::sleep(Duration::from_millis(ms));
    for _ in 0..5 {
        one.lock(a, of(1, Process), Exclusive, true, p).await.expect("locks");
        let soon = patience().or(Arc::new(move || Box::pin(after(200))));
        let interrupted = async {
            two.lock(b, of(2, Process), Exclusive, true, &soon).await.expect_err("gives up");
            one.unlock(a, of(1, Process), p).await.expect("gives it up");
            after(100).await;
            held.send_replace(false);
        };
        let other = async {
            after(50).await;
            two.lock(b, of(2, Process), Exclusive, true, p).await.expect("locks");
        };
        let hold = async {
            after(100).await;
            held.send_replace(true);
        };
        tokio::join!(interrupted, other, hold);
        two.client().drain(WAIT).await;
        assert!(!try_lock(&one, a, of(1, Process)).await);
        two.unlock(b, of(2, Process), p).await.expect("gives it up");
    }
}

#[kfs_macros::simulated_test]
async fn closing_gives_up_what_it_should() {
    let place = Place::in_memory().await;
    let ((one, a), (two, b)) = two(&place).await;
    let half = LockCall { range: LockRange { start: 0, end: 9 }, ..of(2, Process) };
    let rest = LockRange { start: 10, end: LockRange::LAST };
    let (process, open_file) = (LockCall { range: rest, ..of(1, Process) }, LockCall { owner: 1, ..half });
    for call in [process, LockCall { kind: Some(OpenFile), ..open_file }] {
        one.lock(a, call, Exclusive, true, &patience()).await.expect("locks");
    }
    assert!(!try_lock(&two, b, half).await);
    one.write(a, 0, b"content", &patience()).await.expect("writes");
    one.flush_and_unlock(a, 1, &patience(), &patience()).await.expect("flushes");
    assert!(try_lock(&two, b, LockCall { range: rest, ..half }).await, "a process's goes with its close");
    assert!(!try_lock(&two, b, half).await, "an open file's goes with that");
    one.release(a).expect("is open");
    two.lock(b, half, Shared, true, &patience()).await.expect("it is free soon");
    assert_eq!(two.read(b, 0, 10, &patience()).await.expect("reads")[..], b"content"[..]);
    assert!(matches!(one.lock(a, half, Shared, true, &patience()).await, Err(FsError::BadHandle(_))));
}
