//! Signals to programs that are blocked in fsync or close.
//!
//! Each program has only its own file open on the mount, because an exit closes and flushes every descriptor.

use super::{Child, EXIT_TIMEOUT, cluster, errno, start_signal_timer};
use crate::executable;
use harness::{Cluster, Mount, run};
use std::fs::File;
use std::io::{PipeReader, PipeWriter, Write};
use std::os::fd::AsRawFd;
use std::time::Duration;

/// Too large to travel inside a request, so the content is uploaded first.
const CHUNKED_BYTES: usize = 300_000;
/// Small enough to travel inside a request.
const INLINE_BYTES: usize = 1000;

static CONTENT: [u8; CHUNKED_BYTES] = [7; CHUNKED_BYTES];

/// How long written data may take to reach other mounts after an outage.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(60);

/// The name of a call that waits for written data, and a function that makes it on a descriptor.
type Wait = (&'static str, fn(i32) -> i32);

const FSYNC: Wait = ("fsync", |fd| {
    // SAFETY: a plain system call on a descriptor of this process.
    errno(unsafe { libc::fsync(fd) }.into())
});
const CLOSE: Wait = ("close", |fd| {
    // SAFETY: as above; nobody uses the descriptor afterwards.
    errno(unsafe { libc::close(fd) }.into())
});

/// A pipe that blocks children until the test releases them.
struct Gate(PipeReader, PipeWriter);

impl Gate {
    fn new() -> Gate {
        let (reader, writer) = std::io::pipe().unwrap();
        Gate(reader, writer)
    }

    fn open(&mut self, programs: usize) {
        self.1.write_all(&vec![0; programs]).unwrap();
    }
}

/// A child that writes a file and then blocks in fsync or close.
struct Writer {
    what: &'static str,
    name: String,
    len: usize,
    child: Child,
}

impl Writer {
    /// Truncates the file now. When the gate opens, the child calls `prepare`, writes and waits.
    fn start(
        mount: &Mount,
        gate: &Gate,
        (what, wait): Wait,
        (name, len): (String, usize),
        catches: Option<(i32, i32)>,
        prepare: impl Fn() -> i32,
    ) -> Writer {
        let path = mount.join(&name);
        // The mount keeps quota reserved for a truncated file, so the write does not wait for the server.
        let mut old = File::create(&path).unwrap();
        old.write_all(&vec![0; len]).and_then(|()| old.sync_all()).unwrap();
        drop(old);
        let gate = gate.0.as_raw_fd();
        let child = Child::start_with(
            catches,
            || File::create(&path).unwrap(),
            |file| {
                // SAFETY: plain system calls on descriptors that this process has, with buffers of the lengths given.
                unsafe {
                    let mut byte = 0_u8;
                    // Close all other descriptors, so that the exit flushes only this file.
                    if libc::dup2(gate, 0) != 0
                        || libc::dup2(file.as_raw_fd(), 1) != 1
                        || libc::close_range(3, u32::MAX, 0) != 0
                        || libc::read(0, (&raw mut byte).cast(), 1) != 1
                    {
                        return 255;
                    }
                    let begun = prepare();
                    if begun != 0 {
                        return begun;
                    }
                    if libc::pwrite(1, CONTENT.as_ptr().cast(), len, 0) != len as isize {
                        return 254;
                    }
                }
                wait(1)
            },
        );
        Writer { what, name, len, child }
    }

    fn dies_of(&self, signal: i32) {
        self.child.signal(signal);
        let status = self.child.wait_for_exit(self.what);
        assert!(libc::WIFSIGNALED(status) && libc::WTERMSIG(status) == signal, "{}: {status:#x}", self.name);
    }

    fn ends_with(&self, code: i32, bound: Duration) {
        let status = self.child.wait_for_exit_within(bound, self.what);
        assert_eq!((libc::WIFEXITED(status), libc::WEXITSTATUS(status)), (true, code), "{}", self.name);
    }

    /// Waits until `mount` reads all the written data.
    fn wait_until_visible_on(&self, mount: &Mount) {
        let path = mount.join(&self.name);
        let expected = &CONTENT[..self.len];
        let arrived = || std::fs::read(&path).ok().filter(|content| content == expected);
        run::wait_for(&format!("all that was written to {}", self.name), VISIBILITY_TIMEOUT, arrived).unwrap();
    }
}

/// Recalls the root's delegation, under which `close` would not wait for the server. That takes a change: a read during
/// a burst of creates only makes the holder flush.
fn recall_delegation_via(other: &Mount) {
    std::fs::create_dir(other.join("recall")).unwrap();
}

/// Signals blocked writers during an outage, which `set_outage` starts and ends. Writers with a signal handler write
/// `caught_len` bytes.
fn check_signals_during_outage(
    cluster: &mut Cluster,
    user: &str,
    set_outage: impl Fn(&mut Cluster, bool),
    caught_len: usize,
) {
    let mount = cluster.mount_with(user, "timeout=120").unwrap();
    let other = cluster.mount_with(user, "timeout=120").unwrap();
    let mut gate = Gate::new();
    let mut killed = Vec::new();
    for wait in [FSYNC, CLOSE] {
        for signal in [libc::SIGKILL, libc::SIGINT, libc::SIGTERM] {
            let file = (format!("{}-{signal}", wait.0), CHUNKED_BYTES);
            killed.push((signal, Writer::start(&mount, &gate, wait, file, None, || 0)));
        }
    }
    let start = |wait: Wait, flags| {
        let file = (format!("{}-caught-{flags}", wait.0), caught_len);
        Writer::start(&mount, &gate, wait, file, Some((libc::SIGINT, flags)), || 0)
    };
    let with_handler =
        [start(FSYNC, 0), start(FSYNC, libc::SA_RESTART), start(CLOSE, 0), start(CLOSE, libc::SA_RESTART)];
    recall_delegation_via(&other);

    set_outage(cluster, true);
    gate.open(killed.len() + with_handler.len());
    for writer in killed.iter().map(|(_, writer)| writer).chain(&with_handler) {
        writer.child.assert_blocked(writer.what);
    }
    for (signal, writer) in &killed {
        writer.dies_of(*signal);
    }
    // fsync and close must keep waiting, or the program could not know whether its data was stored.
    with_handler.iter().for_each(|writer| writer.child.signal(libc::SIGINT));
    // Another call ends once the outage is long enough for handled signals.
    let path = super::c(&mount.join("directory"));
    let (what, mkdir) = super::CALLS[0];
    let interruptible = Child::start(Some((libc::SIGINT, 0)), || mkdir(&path));
    interruptible.assert_blocked(what);
    interruptible.signal(libc::SIGINT);
    assert_eq!(libc::WEXITSTATUS(interruptible.wait_for_exit_within(EXIT_TIMEOUT, what)), libc::EINTR);
    with_handler.iter().for_each(|writer| writer.child.assert_blocked(writer.what));

    set_outage(cluster, false);
    for writer in &with_handler {
        writer.ends_with(0, VISIBILITY_TIMEOUT);
    }
    for writer in killed.iter().map(|(_, writer)| writer).chain(&with_handler) {
        writer.wait_until_visible_on(&other);
    }
}

#[test]
fn killing_a_writer_during_a_server_outage_keeps_its_data() {
    let mut cluster = cluster("written");
    let set_outage = |cluster: &mut Cluster, is_down| {
        cluster.server().signal(if is_down { libc::SIGSTOP } else { libc::SIGCONT });
    };
    check_signals_during_outage(&mut cluster, "written", set_outage, CHUNKED_BYTES);
}

/// Large content cannot be uploaded and so is not journaled, but a killed writer must still exit.
///
/// Needs Apache Kafka: other tests' children inherit the embedded broker's socket, and that broker aborts if its port
/// is taken when it restarts.
#[test]
#[ignore = "needs Apache Kafka"]
fn killing_a_writer_during_a_broker_outage_keeps_its_data() {
    let mut cluster = Cluster::start_with_own_broker(&executable()).unwrap();
    cluster.user_add("written").unwrap();
    let set_outage = |cluster: &mut Cluster, is_down| match is_down {
        true => cluster.broker.down().unwrap(),
        false => cluster.broker.up().unwrap(),
    };
    // A writer that handles a signal and exits would wait for the upload, so those writers use inline content.
    check_signals_during_outage(&mut cluster, "written", set_outage, INLINE_BYTES);
}

#[test]
fn the_journal_keeps_data_when_writer_and_mount_are_killed() {
    let mut cluster = cluster("inherited");
    let mount = cluster.mount_with("inherited", "timeout=120").unwrap();
    let mut gate = Gate::new();
    let writer = Writer::start(&mount, &gate, FSYNC, ("file".to_owned(), CHUNKED_BYTES), None, || 0);
    cluster.server().signal(libc::SIGSTOP);
    gate.open(1);
    let status = || cluster.kfs("inherited", &["status", "--json"]).arg(mount.path()).finish().unwrap().text();
    let is_journaled = || {
        let status: serde_json::Value = serde_json::from_str(&status()).unwrap();
        (status["status"]["client"]["journal"]["entries"].as_u64().unwrap() > 0).then_some(())
    };
    run::wait_for("the write in the journal", VISIBILITY_TIMEOUT, is_journaled).unwrap();
    writer.child.assert_blocked(writer.what);
    writer.dies_of(libc::SIGKILL);
    mount.kill().unwrap();

    cluster.server().signal(libc::SIGCONT);
    writer.wait_until_visible_on(&cluster.mount("inherited").unwrap());
}

#[test]
fn timer_and_child_signals_interrupt_no_fsync_or_close() {
    let mut cluster = cluster("ticking");
    let mount = cluster.mount_with("ticking", "timeout=120").unwrap();
    let other = cluster.mount("ticking").unwrap();
    let mut gate = Gate::new();
    let mut writers = Vec::new();
    for wait in [FSYNC, CLOSE] {
        for signal in [libc::SIGALRM, libc::SIGCHLD, libc::SIGUSR1, libc::SIGPROF] {
            for flags in [0, libc::SA_RESTART] {
                let file = (format!("{}-{signal}-{flags}", wait.0), CHUNKED_BYTES);
                writers.push(Writer::start(&mount, &gate, wait, file, Some((signal, flags)), || {
                    start_signal_timer(signal)
                }));
            }
        }
    }
    recall_delegation_via(&other);
    cluster.server().signal(libc::SIGSTOP);
    gate.open(writers.len());
    for writer in &writers {
        writer.child.assert_blocked(writer.what);
    }
    cluster.server().signal(libc::SIGCONT);
    for writer in &writers {
        writer.ends_with(0, VISIBILITY_TIMEOUT);
        writer.wait_until_visible_on(&other);
    }
}
