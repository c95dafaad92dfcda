//! Counts a distant reader's requests while another mount writes continuously.

use kfs_client::WaitLimit;
use kfs_fs::{Caller, CreateHow, ROOT};
use kfs_sim::Script;
use proto::message::{Extension, HistoryRequest, Lease};
use std::time::Duration;
use tokio::time::sleep;

const USER: Caller = Caller { uid: 1000, gid: 1000, umask: 0 };
const DISTANCE: Duration = Duration::from_millis(40);

/// The writer adds extents so fast that pages of the extent map from different attempts do not fit together.
#[test]
fn a_read_finishes_while_a_writer_fragments_its_range() {
    let requests = read_beside_writer(DISTANCE, true, 60);
    assert!(requests <= 30, "{requests} requests");
}

/// At the longer distances, the writer regains its delegation between the reader's requests.
#[test]
fn a_read_beside_a_writer_needs_no_history_at_any_distance() {
    for distance_ms in [40, 600, 2500] {
        let requests = read_beside_writer(Duration::from_millis(distance_ms), false, 0);
        assert!(requests <= 12, "{requests} requests at {distance_ms} ms");
    }
}

#[test]
fn lookups_in_a_changing_directory_prefetch_ever_less() {
    Script::run(async |script| {
        let (reader, writer) = (script.mount_at(0, DISTANCE, |_| ()).await, script.mount(1, |_| ()).await);
        let (p, lookups) = (&WaitLimit::for_ever(), 200);
        let before = reader.fs.client().status().counters.requests;
        for name in (0..lookups).map(|number: u64| number.to_string()) {
            writer.fs.names().mkdir(USER, ROOT, name.as_bytes(), 0o755, p).await.expect("creates");
            reader.fs.names().lookup(ROOT, name.as_bytes(), p).await.expect("exists");
            sleep(Duration::from_millis(400)).await;
        }
        let listings = reader.fs.client().status().counters.requests - before - lookups;
        assert!(listings <= 72, "{listings} listings");
    });
}

#[test]
fn mounts_that_take_turns_recall_nothing() {
    const TURNS: u32 = 10;
    Script::run(async |script| {
        let mounts = [script.mount_at(0, DISTANCE, |_| ()).await, script.mount_at(1, DISTANCE, |_| ()).await];
        let (p, mut waits) = (&WaitLimit::for_ever(), 0);
        for turn in 0..TURNS as usize + 2 {
            let (writer, reader) = (&mounts[turn % 2].fs, &mounts[1 - turn % 2].fs);
            let name = turn.to_string();
            let ino = write_file(writer, ROOT, &name).await;
            assert!(turn < 2 || !writer.client().promises().is_delegated(&Lease::Content(proto::Ino(ino))), "{turn}");
            let before = reader.client().status().counters.waits;
            let file = reader.names().lookup(ROOT, name.as_bytes(), p).await.expect("exists");
            // The first turns show the server that there are two sessions.
            waits += if turn < 2 { 0 } else { reader.client().status().counters.waits - before };
            assert_eq!(file.size, 1);
        }
        assert!(waits <= u64::from(TURNS), "{waits} waits");
    });
}

#[test]
fn the_first_change_after_a_finished_read_regains_the_delegation() {
    Script::run(async |script| {
        let (writer, reader) = (script.mount_at(0, DISTANCE, |_| ()).await, script.mount(1, |_| ()).await);
        let (writer, reader, p) = (&writer.fs, &reader.fs, &WaitLimit::for_ever());
        let dir = writer.names().mkdir(USER, ROOT, b"dir", 0o755, p).await.expect("creates").ino;
        write_file(writer, dir, "old").await;
        reader.names().lookup(ROOT, b"dir", p).await.expect("exists");
        reader.names().lookup(dir, b"old", p).await.expect("exists");
        sleep(Duration::from_secs(7)).await;
        reader.names().lookup(dir, b"old", p).await.expect("exists");
        writer.names().mkdir(USER, dir, b"first", 0o755, p).await.expect("creates");
        assert!(writer.client().promises().is_delegated(&Lease::Dir(proto::Ino(dir))));
    });
}

async fn write_file(fs: &kfs_fs::Fs, dir: u64, name: &str) -> u64 {
    let p = &WaitLimit::for_ever();
    let (stat, file) =
        fs.files().create(USER, dir, name.as_bytes(), 0o644, CreateHow::default(), p).await.expect("creates");
    fs.files().write(file.handle, 0, b"x", p).await.expect("writes");
    fs.files().flush(file.handle, p).await.expect("flushes");
    fs.files().release(file.handle).expect("closes");
    stat.ino
}

/// Returns the number of requests for one read. Each round of the writer adds `growth` extents.
fn read_beside_writer(distance: Duration, has_history: bool, growth: usize) -> u64 {
    const LAST: u64 = 600 * 1024;
    Script::run_with(kfs_sim::Setup::Bare, async |script| {
        let (reader, writer) = (script.mount_at(0, distance, |_| ()).await, script.mount(1, |_| ()).await);
        let (reader, writer, p) = (&reader.fs, &writer.fs, &WaitLimit::for_ever());
        if !has_history {
            let none = Extension::History(HistoryRequest::SetRetention { retention_ms: 0 });
            writer.client().requests().call(none, p).await.expect("sets the retention");
        }
        let (file, output) =
            writer.files().create(USER, ROOT, b"file", 0o644, CreateHow::default(), p).await.expect("creates");
        let write = async |offset, value: u64| {
            writer.files().write(output.handle, offset, &value.to_le_bytes(), p).await.expect("writes");
        };
        for offset in (0..=LAST).step_by(1024) {
            write(offset, 0).await;
        }
        writer.files().fsync(output.handle, p).await.expect("syncs");
        let input = reader.files().open(file.ino, false, p).await.expect("opens").handle;
        let writing = async {
            let mut gaps = (1..LAST / 16).map(|number| 16 * number);
            for counter in 1..1000 {
                write(0, counter).await;
                for offset in gaps.by_ref().take(growth) {
                    write(offset, counter).await;
                }
                write(LAST, counter).await;
                // Sends the writes without waiting for the reader to confirm the invalidation.
                let _ = writer.files().flush(output.handle, &WaitLimit::within(Duration::from_millis(1))).await;
                sleep((distance / 2).min(Duration::from_millis(100))).await;
            }
        };
        let before = reader.client().status().counters.requests;
        let data = tokio::select! {
            () = writing => panic!("the read has starved"),
            data = reader.files().read(input, 0, LAST as u32 + 8, p) => data.expect("reads"),
        };
        let [first, last] =
            [data.first_chunk(), data.last_chunk()].map(|end| u64::from_le_bytes(*end.expect("has data")));
        assert!(last > 0 && (first == last || first == last + 1), "no version has {first} and {last}");
        reader.client().status().counters.requests - before
    })
}
