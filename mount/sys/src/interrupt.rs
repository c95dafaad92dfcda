//! Ends the wait of a program that gets a signal.
//!
//! * FUSE_INTERRUPT does not name the signal, comes only for the first one, and never comes for read-ahead or for an
//!   exiting process. So once an operation has waited for [`PATIENCE`], its caller's `/proc/<tid>/status` is polled
//!   until the operation finishes or must end with EINTR.
//! * [`Kind`] defines which signals end which operations. Unlike on a local filesystem, EINTR reaches a program despite
//!   SA_RESTART, so timer signals and the like end no operation. Locks are the exception: there the kernel honours
//!   SA_RESTART.
//! * One thread polls for all operations: at most [`WATCHED_MAX`] of them, and [`LOOKS_PER_ROUND`] callers per round.
//!   Only the timeout bounds further operations.
//! * A caller in another pid namespace has tid 0 and cannot be watched, so only the timeout bounds its wait.

use crate::process::{self, Stat, Status};
use kfs_base::mutex::lock;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::oneshot;

/// How long an operation waits before its caller is checked for signals.
pub const PATIENCE: Duration = Duration::from_millis(50);
/// Operations watched at once, at most.
pub const WATCHED_MAX: usize = 65_536;
/// The limit on threads checked in one round, which is a few milliseconds of work.
pub const LOOKS_PER_ROUND: usize = 128;

const ROUND: Duration = Duration::from_millis(25);

/// The kind of waiting operation, which decides the signals that end it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Ended by a fatal signal, and by SIGINT, SIGTERM, SIGHUP and SIGQUIT unless the caller blocks or ignores them.
    Ordinary,
    /// A read into the page cache, or a page fault. Ended only by a fatal signal, or once the caller has exited.
    BufferedRead,
    /// Also ended by every signal that the caller catches. With SA_RESTART the kernel restarts the call, as for a local
    /// lock. `flock -w` and alarm() rely on the interruption.
    BlockingLock,
    /// close(). Ended when the caller is killed or exits, because it then needs no reply.
    Flush,
    /// The part of close() that an exiting process must also wait for. Ended only when the caller is killed.
    Parting,
}

impl Kind {
    /// How long a wait lasts before its caller is checked. It is shorter for close(), because a killed process closes
    /// all its files one after another.
    fn grace_period(self) -> Duration {
        match self {
            Self::Ordinary | Self::BufferedRead | Self::BlockingLock => PATIENCE,
            Self::Flush | Self::Parting => PATIENCE / 4,
        }
    }
}

/// Why a wait must end. The caller gets EINTR in each case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The caller is being killed, is exiting, or has gone.
    Ending,
    /// This signal is pending for the caller.
    Signal(u8),
}

/// Polls waiting callers for signals. Clones share one thread, which ends with the last of them.
#[derive(Clone, Debug)]
pub struct Watcher {
    handle: Arc<Handle>,
}

#[derive(Debug)]
struct Handle {
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    stopped: bool,
    next: u64,
    /// Keyed by thread id and a serial number, so that one check serves all operations of a thread.
    waits: BTreeMap<(u32, u64), Wait>,
}

#[derive(Debug)]
struct Wait {
    kind: Kind,
    ignores_handled: bool,
    /// A signal for the whole process that was seen once: another thread may still take it.
    seen: Option<u8>,
    end: oneshot::Sender<Reason>,
}

impl Watcher {
    /// Starts the watcher's thread.
    pub fn start() -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let for_thread = shared.clone();
        std::thread::Builder::new().name("kfs-interrupt".to_owned()).spawn(move || for_thread.run())?;
        Ok(Self { handle: Arc::new(Handle { shared }) })
    }

    /// Resolves only when the operation of thread `tid` must end with EINTR. Use it in `tokio::select!` beside the
    /// operation. During [`Kind::grace_period`] it costs only a timer. Dropping it ends the watch.
    pub async fn interrupted(&self, tid: u32, kind: Kind) -> Reason {
        self.watch(tid, kind, false).await
    }

    /// Like [`Self::interrupted`], but ignores the signals for which the caller has a handler.
    pub async fn killed(&self, tid: u32, kind: Kind) -> Reason {
        self.watch(tid, kind, true).await
    }

    async fn watch(&self, tid: u32, kind: Kind, ignores_handled: bool) -> Reason {
        if tid == 0 {
            return std::future::pending().await;
        }
        tokio::time::sleep(kind.grace_period()).await;
        let (end, ended) = oneshot::channel();
        let shared = &self.handle.shared;
        let Some(number) = shared.add(tid, Wait { kind, ignores_handled, seen: None, end }) else {
            return std::future::pending().await;
        };
        let _remove = Remove { shared, key: (tid, number) };
        match ended.await {
            Ok(reason) => reason,
            Err(_) => std::future::pending().await,
        }
    }

    /// How many operations are being watched.
    pub fn watched(&self) -> usize {
        lock(&self.handle.shared.state).waits.len()
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        lock(&self.shared.state).stopped = true;
        self.shared.changed.notify_all();
    }
}

struct Remove<'a> {
    shared: &'a Shared,
    key: (u32, u64),
}

impl Drop for Remove<'_> {
    fn drop(&mut self) {
        lock(&self.shared.state).waits.remove(&self.key);
    }
}

impl Shared {
    fn add(&self, tid: u32, wait: Wait) -> Option<u64> {
        let mut state = lock(&self.state);
        if state.waits.len() >= WATCHED_MAX {
            return None;
        }
        let number = state.next;
        state.next += 1;
        let first = state.waits.is_empty();
        state.waits.insert((tid, number), wait);
        drop(state);
        if first {
            self.changed.notify_all();
        }
        Some(number)
    }

    fn run(&self) {
        let mut after = 0;
        loop {
            let mut state = lock(&self.state);
            while state.waits.is_empty() && !state.stopped {
                state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
            }
            if state.stopped {
                return;
            }
            let tids = state.tids_after(after);
            drop(state);
            after = tids.last().copied().unwrap_or(0);
            for tid in tids {
                // This makes several system calls, so it runs without the lock.
                let caller = Caller::inspect(tid);
                lock(&self.state).interrupt_waits(tid, &caller);
            }
            std::thread::sleep(ROUND);
        }
    }
}

impl State {
    /// The next threads to check, in round-robin order.
    fn tids_after(&self, after: u32) -> Vec<u32> {
        let ahead = self.waits.range((after.saturating_add(1), 0)..).map(|(key, _)| key.0);
        let around = self.waits.range(..=(after, u64::MAX)).map(|(key, _)| key.0);
        let mut tids: Vec<u32> = Vec::new();
        for tid in ahead.chain(around) {
            if tids.len() == LOOKS_PER_ROUND {
                break;
            }
            if tids.last() != Some(&tid) {
                tids.push(tid);
            }
        }
        tids
    }

    fn interrupt_waits(&mut self, tid: u32, caller: &Caller) {
        let keys: Vec<_> = self.waits.range((tid, 0)..=(tid, u64::MAX)).map(|(key, _)| *key).collect();
        for key in keys {
            let Entry::Occupied(mut wait) = self.waits.entry(key) else { continue };
            let caller = if wait.get().ignores_handled { caller.blocking_handled() } else { *caller };
            let reason = match caller.verdict(wait.get().kind) {
                Verdict::Wait => {
                    wait.get_mut().seen = None;
                    continue;
                }
                // Any free thread takes a signal for the process within microseconds. If the signal is still pending in
                // the next round, only this thread can take it.
                Verdict::EndIfStillPending(signal) if wait.get().seen != Some(signal) => {
                    wait.get_mut().seen = Some(signal);
                    continue;
                }
                Verdict::EndIfStillPending(signal) => Reason::Signal(signal),
                Verdict::End(reason) => reason,
            };
            // The waiter may have ended by itself just now.
            let _ = wait.remove().end.send(reason);
        }
    }
}

/// A caller's state according to `/proc/<tid>`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Caller {
    /// No such thread (any more).
    Gone,
    /// The state is unreadable, so only the timeout can end the wait.
    Unknown,
    Alive(Signals),
}

/// Bit n-1 of each set is signal n.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Signals {
    pending_thread: u64,
    pending_process: u64,
    blocked: u64,
    ignored: u64,
    caught: u64,
    exiting: bool,
    /// The thread is exiting because of a signal.
    killed: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Wait,
    EndIfStillPending(u8),
    End(Reason),
}

const fn set(signals: &[i32]) -> u64 {
    let (mut bits, mut i) = (0, 0);
    while i < signals.len() {
        bits |= 1 << (signals[i] - 1);
        i += 1;
    }
    bits
}

const KILL: u64 = set(&[libc::SIGKILL]);
const TERMINATION_SIGNALS: u64 = set(&[libc::SIGINT, libc::SIGTERM, libc::SIGHUP, libc::SIGQUIT]);
/// Uncaught, these dump core; the kernel does not turn them into a pending SIGKILL.
const DUMPS_CORE: u64 = set(&[
    libc::SIGQUIT,
    libc::SIGILL,
    libc::SIGTRAP,
    libc::SIGABRT,
    libc::SIGBUS,
    libc::SIGFPE,
    libc::SIGSEGV,
    libc::SIGXCPU,
    libc::SIGXFSZ,
    libc::SIGSYS,
]);

impl Caller {
    fn inspect(tid: u32) -> Self {
        let status = match process::status(tid) {
            Ok(status) => status,
            Err(e) if e.kind() == io::ErrorKind::NotFound || e.raw_os_error() == Some(libc::ESRCH) => {
                // A /proc with hidepid= shows nothing of other users' processes.
                return if thread_exists(tid) { Self::Unknown } else { Self::Gone };
            }
            Err(_) => return Self::Unknown,
        };
        Self::Alive(Signals::of(&status, process::stat(tid).ok().as_ref()))
    }

    fn blocking_handled(self) -> Self {
        match self {
            Self::Alive(signals) => Self::Alive(Signals { blocked: signals.blocked | signals.caught, ..signals }),
            other => other,
        }
    }

    fn verdict(&self, kind: Kind) -> Verdict {
        let signals = match self {
            // This includes a buffered read. Its page stays locked until the reply, and the file's next open would wait
            // for that unkillably. Other readers request the page again.
            Self::Gone => return Verdict::End(Reason::Ending),
            Self::Unknown => return Verdict::Wait,
            Self::Alive(signals) => signals,
        };
        let is_exiting = match kind {
            Kind::Ordinary | Kind::BufferedRead | Kind::BlockingLock => false,
            Kind::Flush => signals.exiting,
            Kind::Parting => signals.killed,
        };
        if is_exiting || signals.is_killed_now() {
            return Verdict::End(Reason::Ending);
        }
        let deliverable = !signals.blocked & !signals.ignored;
        let fatal = DUMPS_CORE & !signals.caught;
        // The kernel turns these into SIGKILL, but not for a sleeper that has another signal pending.
        let kills = TERMINATION_SIGNALS & !DUMPS_CORE & !signals.caught;
        let ends = match kind {
            Kind::BufferedRead => deliverable & kills,
            Kind::Flush => deliverable & (fatal | kills),
            Kind::Parting => deliverable & fatal,
            Kind::Ordinary => deliverable & (TERMINATION_SIGNALS | fatal),
            Kind::BlockingLock => deliverable & (TERMINATION_SIGNALS | fatal | signals.caught),
        };
        if signals.pending_thread & ends != 0 {
            return Verdict::End(Reason::Signal(lowest(signals.pending_thread & ends)));
        }
        match signals.pending_process & ends {
            0 => Verdict::Wait,
            pending => Verdict::EndIfStillPending(lowest(pending)),
        }
    }
}

/// Whether a process was killed or has exited, but still has blocked threads. Its pid is not reused until they exit.
pub(super) fn is_ending(pid: u32) -> bool {
    matches!(Caller::inspect(pid), Caller::Alive(signals) if signals.exiting || signals.is_killed_now())
}

impl Signals {
    fn of(status: &Status, stat: Option<&Stat>) -> Signals {
        const PF_EXITING: u32 = 0x4;
        let exiting = stat.filter(|stat| stat.flags & PF_EXITING != 0);
        Signals {
            pending_thread: status.sigpnd,
            pending_process: status.shdpnd,
            blocked: status.sigblk,
            ignored: status.sigign,
            caught: status.sigcgt,
            exiting: exiting.is_some() || status.state.starts_with(['Z', 'X']),
            // The low bits name a signal. Without permission, the code reads as 0.
            killed: exiting.and_then(|stat| stat.exit_code).is_some_and(|code| code & 0x7f != 0),
        }
    }

    /// Whether SIGKILL is pending.
    fn is_killed_now(&self) -> bool {
        (self.pending_thread | self.pending_process) & KILL != 0
    }
}

/// Whether the thread exists, even if `/proc` hides it.
fn thread_exists(tid: u32) -> bool {
    let tid = i32::try_from(tid).ok().and_then(rustix::process::Pid::from_raw);
    tid.is_some_and(|tid| rustix::process::test_kill_process(tid) != Err(rustix::io::Errno::SRCH))
}

fn lowest(signals: u64) -> u8 {
    signals.trailing_zeros() as u8 + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caller(change: impl FnOnce(&mut Signals)) -> Caller {
        let mut signals = Signals::default();
        change(&mut signals);
        Caller::Alive(signals)
    }

    const ALL: [Kind; 5] = [Kind::Ordinary, Kind::BufferedRead, Kind::BlockingLock, Kind::Flush, Kind::Parting];

    #[test]
    fn sigkill_ends_everything_at_once() {
        for kind in ALL {
            assert_eq!(caller(|s| s.pending_thread = KILL).verdict(kind), Verdict::End(Reason::Ending));
            assert_eq!(caller(|s| s.pending_process = KILL).verdict(kind), Verdict::End(Reason::Ending));
        }
    }

    #[test]
    fn a_caught_sigint_ends_ordinary_waits_and_locks_alone() {
        let int = set(&[libc::SIGINT]);
        let pending = caller(|s| (s.pending_thread, s.caught) = (int, int));
        let end = Verdict::End(Reason::Signal(2));
        assert_eq!(ALL.map(|kind| pending.verdict(kind) == end), [true, false, true, false, false]);
        let blocked = caller(|s| (s.pending_thread, s.caught, s.blocked) = (int, int, int));
        assert!(ALL.iter().all(|kind| blocked.verdict(*kind) == Verdict::Wait));
    }

    #[test]
    fn a_wait_that_ignores_handled_signals_still_ends_for_fatal_ones() {
        let (hup, term) = (set(&[libc::SIGHUP]), set(&[libc::SIGTERM]));
        let verdict = |pending: u64| {
            caller(|s| (s.pending_thread, s.caught) = (pending, hup)).blocking_handled().verdict(Kind::Ordinary)
        };
        assert_eq!([verdict(hup), verdict(hup | term)], [Verdict::Wait, Verdict::End(Reason::Signal(15))]);
    }

    #[test]
    fn other_caught_signals_end_locks_alone() {
        for signal in [libc::SIGUSR1, libc::SIGALRM, libc::SIGCHLD, libc::SIGURG, libc::SIGPROF, libc::SIGWINCH] {
            let pending = caller(|s| (s.pending_thread, s.caught) = (set(&[signal]), set(&[signal])));
            assert_eq!(ALL.map(|kind| pending.verdict(kind) != Verdict::Wait), [false, false, true, false, false]);
        }
        let uncaught = caller(|s| s.pending_thread = set(&[libc::SIGTSTP]));
        assert!(ALL.iter().all(|kind| uncaught.verdict(*kind) == Verdict::Wait));
    }

    #[test]
    fn a_signal_for_the_process_must_be_pending_in_two_rounds() {
        let (end, mut ended) = oneshot::channel();
        let mut state = State::default();
        state.waits.insert((7, 0), Wait { kind: Kind::Ordinary, ignores_handled: false, seen: None, end });
        let pending = caller(|s| s.pending_process = set(&[libc::SIGTERM]));
        state.interrupt_waits(7, &pending);
        state.interrupt_waits(7, &caller(|_| {}));
        state.interrupt_waits(7, &pending);
        assert!(ended.try_recv().is_err(), "it had gone in between");
        state.interrupt_waits(7, &pending);
        assert_eq!(ended.try_recv(), Ok(Reason::Signal(15)));
        assert!(state.waits.is_empty());
    }

    #[test]
    fn an_uncaught_sigterm_behind_another_signal_ends_reads_and_closes() {
        let (term, usr1) = (set(&[libc::SIGTERM]), set(&[libc::SIGUSR1]));
        let pending = caller(|s| (s.pending_process, s.caught) = (term | usr1, usr1));
        assert_eq!(ALL.map(|kind| pending.verdict(kind) != Verdict::Wait), [true, true, true, true, false]);
    }

    /// The kernel does not turn SIGQUIT into SIGKILL, because it must dump core first.
    #[test]
    fn an_uncaught_sigquit_ends_all_but_buffered_reads() {
        let quit = set(&[libc::SIGQUIT]);
        let pending = caller(|s| s.pending_thread = quit);
        assert_eq!(ALL.map(|kind| pending.verdict(kind) != Verdict::Wait), [true, false, true, true, true]);
        let caught = caller(|s| (s.pending_thread, s.caught) = (quit, quit));
        assert_eq!(ALL.map(|kind| caught.verdict(kind) != Verdict::Wait), [true, false, true, false, false]);
    }

    #[test]
    fn flush_ends_when_its_caller_exits_or_has_gone_and_parting_when_it_was_killed() {
        let exiting = caller(|s| s.exiting = true);
        assert_eq!(ALL.map(|kind| exiting.verdict(kind) != Verdict::Wait), [false, false, false, true, false]);
        let killed = caller(|s| (s.exiting, s.killed) = (true, true));
        assert_eq!(ALL.map(|kind| killed.verdict(kind) != Verdict::Wait), [false, false, false, true, true]);
        assert_eq!(ALL.map(|kind| Caller::Gone.verdict(kind) != Verdict::Wait), [true; 5]);
        assert!(ALL.iter().all(|kind| Caller::Unknown.verdict(*kind) == Verdict::Wait));
    }

    #[test]
    fn proc_files_parse() {
        let mut status = process::own_status().unwrap();
        (status.sigpnd, status.shdpnd, status.sigcgt) = (0x100, 2, 0x1_8001_4a07);
        let exiting_with = |code: i32| {
            let mut stat = process::stat(std::process::id()).unwrap();
            (stat.flags, stat.exit_code) = (4_194_308, Some(code));
            Signals::of(&status, Some(&stat))
        };
        let signals = exiting_with(0);
        assert_eq!((signals.pending_thread, signals.pending_process, signals.caught), (0x100, 2, 0x1_8001_4a07));
        assert!(signals.exiting);
        assert_eq!([9, 131, 0, 4 << 8].map(|code| exiting_with(code).killed), [true, true, false, false]);
        assert!(matches!(Caller::inspect(std::process::id()), Caller::Alive(s) if !s.exiting));
        assert_eq!(Caller::inspect(u32::MAX), Caller::Gone);
    }

    #[test]
    fn rounds_visit_every_thread() {
        let mut state = State::default();
        for tid in 1..=300u32 {
            for number in 0..2 {
                let wait = Wait { kind: Kind::Ordinary, ignores_handled: false, seen: None, end: oneshot::channel().0 };
                state.waits.insert((tid, u64::from(tid) * 2 + number), wait);
            }
        }
        let (mut after, mut seen) = (0, std::collections::BTreeSet::new());
        for _ in 0..3 {
            let tids = state.tids_after(after);
            assert_eq!(tids.len(), LOOKS_PER_ROUND);
            after = *tids.last().expect("not empty");
            seen.extend(tids);
        }
        assert_eq!(seen.len(), 300);
    }

    #[tokio::test]
    async fn a_watch_ends_with_its_future() {
        let watcher = Watcher::start().expect("started");
        let me = std::process::id();
        let watch = watcher.interrupted(me, Kind::Ordinary);
        assert!(tokio::time::timeout(PATIENCE * 4, watch).await.is_err(), "nobody interrupts this test");
        assert_eq!(watcher.watched(), 0);
        assert_eq!(watcher.interrupted(u32::MAX, Kind::Ordinary).await, Reason::Ending);
        let never = watcher.interrupted(0, Kind::Ordinary);
        assert!(tokio::time::timeout(PATIENCE * 2, never).await.is_err());
    }
}
