//! Failover with two servers on three Kafka brokers. The active server is repeatedly killed or suspended under load,
//! and mounts must see only a short pause.
//!
//! The test runs for `KFS_TEST_MINUTES` minutes, by default one.

use crate::executable;
use harness::broker::Broker;
use harness::tree::Random;
use harness::{Cluster, Mount, run};
use kfs_base::mutex::lock;
use std::fmt::Debug;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// The limit for any client operation, even during a failover.
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// How long the load runs before each failover.
const LOAD_DURATION: Duration = Duration::from_secs(8);
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);

fn minutes() -> u64 {
    match std::env::var("KFS_TEST_MINUTES") {
        Err(_) => 1,
        Ok(text) => text.parse().expect("KFS_TEST_MINUTES is a number of minutes"),
    }
}

/// Times a client's operations, all of which must succeed.
struct Client<'a> {
    stop: &'a AtomicBool,
    longest: &'a Mutex<(Duration, String)>,
    operations: &'a AtomicUsize,
}

impl Client<'_> {
    fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    fn timed<T>(&self, what: impl Debug, operation: impl FnOnce() -> std::io::Result<T>) -> T {
        let start = Instant::now();
        let result = operation();
        let took = start.elapsed();
        let mut longest = lock(self.longest);
        if took > longest.0 {
            *longest = (took, format!("{what:?}"));
        }
        drop(longest);
        self.operations.fetch_add(1, Ordering::Relaxed);
        result.unwrap_or_else(|error| panic!("{what:?} after {took:?}: {error}"))
    }

    fn write(&self, path: &Path, content: &[u8]) {
        self.timed(("write", path), || fs::write(path, content));
    }

    fn write_and_sync(&self, path: &Path, content: &[u8]) {
        let mut file = self.timed(("create", path), || fs::File::create(path));
        self.timed(("write", path), || file.write_all(content));
        self.timed(("fsync", path), || file.sync_all());
        self.timed(("close", path), || {
            drop(file);
            Ok(())
        });
    }

    fn assert_absent(&self, path: &Path) {
        assert!(!self.timed(("look for", path), || path.try_exists()), "{path:?} is there");
    }

    fn assert_content(&self, path: &Path, content: &[u8]) {
        let read = self.timed(("read", path), || fs::read(path));
        assert!(read == content, "{path:?} has {} bytes that are not the {} written", read.len(), content.len());
    }
}

/// The content of file `i`: 0 bytes to 200 KB.
fn content(i: usize) -> Vec<u8> {
    Random::new(i as u64).bytes(i * 7919 % 200_000)
}

/// Writes files on one mount. The other must read each immediately, although it has cached the name as absent. Returns
/// the number of files.
fn files(client: &Client, writing: &Mount, reading: &Mount) -> usize {
    let mut i = 0;
    while client.is_running() {
        let name = format!("files/{i}");
        client.assert_absent(&reading.join(&name));
        match i % 3 {
            0 => client.write_and_sync(&writing.join(&name), &content(i)),
            _ => client.write(&writing.join(&name), &content(i)),
        }
        client.assert_content(&reading.join(&name), &content(i));
        i += 1;
    }
    i
}

/// Both mounts take turns replacing one file by rename. The file must always exist and be complete.
fn renames(client: &Client, mounts: [&Mount; 2]) -> usize {
    let mut turn = 0;
    while client.is_running() {
        let (one, other) = (mounts[turn % 2], mounts[(turn + 1) % 2]);
        let text = format!("turn {turn}").repeat(turn % 500 + 1);
        client.write(&one.join("new"), text.as_bytes());
        client.timed(("rename", turn), || fs::rename(one.join("new"), one.join("current")));
        client.assert_content(&other.join("current"), text.as_bytes());
        client.assert_absent(&other.join("new"));
        turn += 1;
    }
    turn
}

/// Repeatedly creates, fills, lists and removes a directory.
fn directories(client: &Client, mount: &Mount) -> usize {
    let mut round = 0;
    while client.is_running() {
        let dir = mount.join(format!("dir{round}"));
        client.timed(("mkdir", &dir), || fs::create_dir(&dir));
        for i in 0..5 {
            client.timed(("mkdir", i), || fs::create_dir(dir.join(format!("{i}"))));
        }
        let names = client.timed(("list", &dir), || fs::read_dir(&dir)?.collect::<Result<Vec<_>, _>>());
        assert_eq!(names.len(), 5, "{dir:?}");
        for i in 0..5 {
            client.timed(("rmdir", i), || fs::remove_dir(dir.join(format!("{i}"))));
        }
        client.timed(("rmdir", &dir), || fs::remove_dir(&dir));
        client.timed("kept", || fs::write(mount.join("rounds"), format!("{round}")));
        round += 1;
    }
    round
}

/// Kills or suspends the active server, waits for the failover, and brings the server back. After a suspension, two
/// servers are briefly active.
fn force_failover(cluster: &mut Cluster, kill: bool) {
    let answering = |cluster: &Cluster| cluster.active_server().expect("a server tells who answers");
    let victim = run::wait_for("a server to answer", FAILOVER_TIMEOUT, || answering(cluster)).unwrap();
    if kill {
        cluster.kill_server_at(victim);
    } else {
        cluster.server_at(victim).signal(libc::SIGSTOP);
    }
    let successor = run::wait_for("another server to answer", FAILOVER_TIMEOUT, || {
        answering(cluster).filter(|server| *server != victim)
    });
    if !kill {
        // Resume the server before a possible panic, so that it can be terminated.
        cluster.server_at(victim).signal(libc::SIGCONT);
        successor.unwrap();
        return;
    }
    successor.unwrap();
    cluster.start_server_at(victim).unwrap_or_else(|error| panic!("server {victim} starts again: {error:#}"));
}

#[test]
#[ignore = "needs Apache Kafka"]
fn killing_the_active_server_under_load_is_a_short_pause_and_loses_nothing() {
    let mut cluster = Cluster::start_with(&executable(), Broker::replicated_kafka).expect("the cluster starts");
    cluster.add_server().expect("a second server joins");
    for user in ["one", "another"] {
        cluster.user_add(user).expect("the user can be added");
    }
    let mounts: Vec<Mount> =
        ["one", "one", "another"].map(|user| cluster.mount_with(user, "timeout=60").expect("mounts")).into();
    fs::create_dir(mounts[0].join("files")).unwrap();

    let (stop, operations) = (AtomicBool::new(false), AtomicUsize::new(0));
    let longest = Mutex::new((Duration::ZERO, String::new()));
    let client = Client { stop: &stop, longest: &longest, operations: &operations };
    let mut failovers = 0;
    let (written, turns, rounds) = std::thread::scope(|scope| {
        let files = scope.spawn(|| files(&client, &mounts[0], &mounts[1]));
        let renames = scope.spawn(|| renames(&client, [&mounts[0], &mounts[1]]));
        let directories = scope.spawn(|| directories(&client, &mounts[2]));
        let all_running = || ![files.is_finished(), renames.is_finished(), directories.is_finished()].contains(&true);
        let end = Instant::now() + Duration::from_secs(60 * minutes());
        // Catch a panic, so that the client threads are always stopped.
        let killing = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            while (Instant::now() < end || failovers < 3) && all_running() {
                let before = operations.load(Ordering::Relaxed);
                std::thread::sleep(LOAD_DURATION);
                assert!(operations.load(Ordering::Relaxed) > before || !all_running(), "nobody does anything");
                force_failover(&mut cluster, failovers % 3 != 2);
                failovers += 1;
            }
        }));
        stop.store(true, Ordering::Relaxed);
        let done = (files.join(), renames.join(), directories.join());
        killing.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        (done.0.expect("files"), done.1.expect("renames"), done.2.expect("directories"))
    });

    let (pause, what) = longest.into_inner().unwrap();
    let operations = operations.into_inner();
    eprintln!("{failovers} strikes, {operations} operations; the longest took {pause:?}: {what}");
    assert!(failovers >= 3 && written >= 10 && turns >= 10 && rounds >= 2, "{failovers}, {written}, {turns}, {rounds}");

    // A new mount sees all acknowledged changes.
    let cold = cluster.mount("one").unwrap();
    let paths: Vec<PathBuf> = [&cold, &mounts[0], &mounts[1]].map(|mount| mount.join("files")).into();
    for dir in &paths {
        assert_eq!(fs::read_dir(dir).unwrap().count(), written, "{dir:?}");
        for i in 0..written {
            let read = fs::read(dir.join(format!("{i}"))).unwrap_or_else(|error| panic!("{dir:?}/{i}: {error}"));
            assert!(read == content(i), "{dir:?}/{i}");
        }
    }
    let last = format!("turn {}", turns - 1).repeat((turns - 1) % 500 + 1);
    assert!(fs::read_to_string(cold.join("current")).unwrap() == last);
    assert_eq!(fs::read_to_string(mounts[2].join("rounds")).unwrap(), (rounds - 1).to_string());

    // The servers have the same state, and neither has crashed.
    run::wait_for("both servers' states to be compared", FAILOVER_TIMEOUT, || {
        let status = cluster.status().expect("a server answers");
        let states: Vec<&str> = status["servers"].as_array()?.iter().filter_map(|of| of["state"].as_str()).collect();
        (states.contains(&"reference") && states.contains(&"same")).then_some(())
    })
    .unwrap();
    for server in 0..2 {
        assert!(cluster.server_at(server).ended().is_none(), "server {server} has ended");
    }
    assert!(pause < MAX_PAUSE, "{what} took {pause:?}");
}
