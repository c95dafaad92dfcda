//! The cost of a burst of creates beside readers and other writers, in virtual time at a 20 ms round trip.

use kfs_client::WaitLimit;
use kfs_fs::{Caller, CreateHow, Fs, ROOT};
use kfs_sim::{Mount, Plan, Script};
use proto::message::{Outcome, Refusal, View};
use proto::{Ino, Name};
use std::cell::Cell;
use std::ops::Range;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const USER: Caller = Caller { uid: 0, gid: 0, umask: 0 };
const FILES: u64 = 400;
const ROUND_TRIP: Duration = Duration::from_millis(20);
/// The time that the program itself spends on a file.
const WORK: Duration = Duration::from_millis(3);

#[derive(Debug)]
struct Cost {
    waits: u64,
    records: u64,
    notifications: u64,
    /// All the time spent waiting.
    round_trips: u64,
}

fn wait_limit() -> WaitLimit {
    WaitLimit::within(Duration::from_secs(30))
}

/// Two mounts and a directory. Only the first announces bursts, so the second is like a released one.
fn with_mounts(test: impl AsyncFnOnce(&Mount, &Mount, u64)) {
    with_bursts(false, test);
}

fn with_bursts(second_announces: bool, test: impl AsyncFnOnce(&Mount, &Mount, u64)) {
    Script::run(async |script| {
        let first = script.mount_with(0, ROUND_TRIP, |_| (), |config| config.bursts = true).await;
        let second = script.mount_with(1, ROUND_TRIP, |_| (), |config| config.bursts = second_announces).await;
        let dir = first.fs.names().mkdir(USER, ROOT, b"dir", 0o755, &wait_limit()).await.expect("creates").ino;
        test(&first, &second, dir).await;
    });
}

/// Creates files with the calls that the kernel would make, and counts them in `closed`.
async fn fill(fs: &Fs, dir: u64, prefix: &str, files: u64, closed: &Cell<u64>) -> Cost {
    let (before, start) = (fs.client().status().counters, Instant::now());
    for number in 0..files {
        let (name, p) = (format!("{prefix}{number}").into_bytes(), &wait_limit());
        fs.attributes().getattr(dir, p).await.expect("exists");
        assert!(fs.names().lookup(dir, &name, p).await.expect_err("is new").is(Refusal::NotFound));
        let handle =
            fs.files().create(USER, dir, &name, 0o644, CreateHow::default(), p).await.expect("creates").1.handle;
        fs.files().write(handle, 0, b"data", p).await.expect("writes");
        sleep(WORK).await;
        fs.files().flush(handle, p).await.expect("closes");
        fs.files().release(handle).expect("closes");
        closed.set(closed.get() + 1);
    }
    let after = fs.client().status().counters;
    let cost = Cost {
        waits: after.waits - before.waits,
        records: after.records_sent - before.records_sent,
        notifications: after.pushes - before.pushes,
        round_trips: (start.elapsed() - WORK * files as u32).div_duration_f64(ROUND_TRIP) as u64,
    };
    println!("{files} files {prefix}*: {cost:?}");
    cost
}

/// Counts the files that have their content.
async fn count_complete(fs: &Fs, dir: u64) -> u64 {
    let (handle, mut offset, mut count) = (fs.directories().opendir(dir), 0, 0);
    loop {
        let entries = fs.directories().readdir(handle, offset, true, &wait_limit()).await.expect("lists");
        let Some(last) = entries.last() else { break };
        offset = last.offset;
        count += entries.iter().filter(|entry| entry.stat.as_ref().is_some_and(|stat| stat.size == 4)).count() as u64;
    }
    fs.directories().releasedir(handle).expect("closes");
    count
}

/// Lists five times a second until all files are there.
async fn watch(fs: &Fs, dir: u64, files: u64, must_see: &Cell<u64>) {
    for _ in 0..200 {
        let (expected, seen) = (must_see.get(), count_complete(fs, dir).await);
        assert!(seen >= expected, "the listing has {seen} of {expected} closed files");
        if seen == files {
            return;
        }
        sleep(Duration::from_millis(200)).await;
    }
    panic!("the files have not appeared");
}

#[test]
fn a_listed_writer_waits_only_for_its_first_files() {
    with_mounts(async |writer, reader, dir| {
        // The reader has the lease first.
        assert_eq!(count_complete(&reader.fs, dir).await, 0);
        let closed = &Cell::new(0);
        let (cost, ()) = tokio::join!(fill(&writer.fs, dir, "a", FILES, closed), watch(&reader.fs, dir, FILES, closed));
        assert!(cost.waits <= 25 && cost.round_trips <= 30 && cost.records <= FILES / 5, "{cost:?}");

        sleep(Duration::from_secs(1)).await;
        count_complete(&reader.fs, dir).await;
        let requests = || reader.fs.client().status().counters.requests;
        let before = requests();
        assert_eq!((count_complete(&reader.fs, dir).await, requests()), (FILES, before), "the reader caches again");
    });
}

#[test]
fn a_feed_reader_costs_the_writer_nothing() {
    with_mounts(async |writer, reader, dir| {
        // The set-up's lookup would make the first change count as a turn.
        sleep(Duration::from_secs(6)).await;
        reader.fs.client().requests().skip_recalls();
        let (closed, none) = (&Cell::new(0), &Cell::new(0));
        let (cost, ()) = tokio::join!(fill(&writer.fs, dir, "a", FILES, closed), watch(&reader.fs, dir, FILES, none));
        assert!(cost.notifications == 0 && cost.waits <= 2 && cost.records <= FILES / 10, "{cost:?}");
    });
}

#[test]
fn a_feed_reader_sees_unsent_changes_only_when_it_catches_up() {
    with_mounts(async |writer, reader, dir| {
        reader.fs.client().requests().skip_recalls();
        fill(&writer.fs, dir, "a", 20, &Cell::new(0)).await;
        writer.disconnect(Duration::from_millis(500));
        assert_eq!(fill(&writer.fs, dir, "b", 1, &Cell::new(0)).await.waits, 0);
        assert!(
            reader.fs.names().lookup(dir, b"b0", &wait_limit()).await.expect_err("is unsent").is(Refusal::NotFound)
        );
        let lookup = View::Lookup { dir: Ino(dir), name: Name::new(b"b0").expect("is valid") };
        let found = reader.fs.client().requests().catch_up(lookup).await.expect("replies");
        assert!(matches!(&found, Some(Outcome::Entry(attr)) if attr.size == 4), "{found:?}");
    });
}

#[test]
fn a_few_lookups_take_two_round_trips_each_and_do_not_stop_the_writer() {
    with_mounts(async |writer, reader, dir| {
        let closed = &Cell::new(0);
        fill(&writer.fs, dir, "first", 20, &Cell::new(0)).await;
        let stat_newest = async {
            sleep(ROUND_TRIP).await;
            let start = Instant::now();
            for _ in 0..10 {
                let name = format!("a{}", closed.get() - 1);
                assert_eq!(
                    reader.fs.names().lookup(dir, name.as_bytes(), &wait_limit()).await.expect("is closed").size,
                    4
                );
            }
            start.elapsed().div_duration_f64(ROUND_TRIP) / 10.0
        };
        let (cost, round_trips) = tokio::join!(fill(&writer.fs, dir, "a", FILES, closed), stat_newest);
        assert!(cost.waits == 0 && cost.records <= FILES / 5 && round_trips < 3.0, "{cost:?}, {round_trips}");
    });
}

#[test]
fn a_reader_of_many_entries_gets_a_leased_turn() {
    with_bursts(true, async |writer, reader, dir| {
        let closed = &Cell::new(0);
        fill(&writer.fs, dir, "first", 300, &Cell::new(0)).await;
        let waits_of = async |numbers: Range<u32>| {
            let before = reader.fs.client().status().counters.waits;
            for number in numbers {
                let name = format!("first{number}");
                reader.fs.names().lookup(dir, name.as_bytes(), &wait_limit()).await.expect("exists");
            }
            reader.fs.client().status().counters.waits - before
        };
        let stat_all = async { (waits_of(0..30).await, waits_of(30..300).await, closed.get()) };
        let (cost, (early, later, files)) = tokio::join!(fill(&writer.fs, dir, "a", 3 * FILES, closed), stat_all);
        // Each lookup waits until the writer pauses, after two renewals of its burst. The rest come from the cache.
        assert!(early <= 30 && later == 0, "the reader took {early} waits, and then {later}");
        assert!(files < 3 * FILES, "the reader has waited for the whole burst");
        assert!(cost.waits <= 30 && cost.round_trips <= 90, "{cost:?}");
    });
}

#[test]
fn two_writers_take_turns_at_under_half_a_round_trip_per_file() {
    with_bursts(true, async |first, second, dir| {
        let closed = &Cell::new(0);
        let (a, b) = tokio::join!(fill(&first.fs, dir, "a", FILES, closed), fill(&second.fs, dir, "b", FILES, closed));
        for cost in [a, b] {
            assert!(cost.waits <= FILES / 5 && cost.round_trips <= FILES / 2 && cost.records <= FILES / 2, "{cost:?}");
        }
        assert_eq!(count_complete(&first.fs, dir).await, 2 * FILES);
    });
}

#[test]
fn a_released_writer_waits_for_no_time_slice() {
    with_mounts(async |new, released, dir| {
        let closed = &Cell::new(0);
        let (_, cost) = tokio::join!(fill(&new.fs, dir, "a", FILES, closed), fill(&released.fs, dir, "b", 50, closed));
        assert!(cost.round_trips <= 7 * 50, "{cost:?}");
        assert_eq!(count_complete(&released.fs, dir).await, FILES + 50);
    });
}

#[test]
fn seeds_with_bursts_break_no_guarantee() {
    let broken = crate::violations_of(crate::seed_count() / 4, |number| Plan::draw(Plan::FIRST_BURST_SEED + number));
    assert!(broken.is_empty(), "see `cargo sim --seed N`:\n{}", broken.join("\n"));
}
