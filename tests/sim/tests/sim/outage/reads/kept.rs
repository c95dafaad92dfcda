//! With `offline_reads`, changes and expired leases before an outage do not make a mount forget what it has read.

use super::*;
use kfs_fs::Fs;
use proto::message::{FileKind, RenameHow};
use std::collections::BTreeSet;

/// More entries than a lookup prefetches, and more than one page of extents.
const MANY: u64 = 300;

#[test]
fn names_outlive_the_changes_of_both_mounts() {
    with_colleague(async |laptop, colleague| {
        let (fs, p) = (&laptop.fs, &WaitLimit::for_ever());
        for number in 0..MANY {
            create(colleague, &number.to_string()).await;
        }
        let mut expected = names(fs).await;
        for name in &expected {
            read(laptop, name).await;
        }
        create(colleague, "theirs").await;
        colleague.fs.names().unlink(ROOT, b"0", p).await.expect("removes");
        read(laptop, "theirs").await;
        fs.names().lookup(ROOT, b"0", p).await.expect_err("is removed");
        sleep(LONG_OUTAGE).await;
        create(laptop, "mine").await;
        fs.names().rename((ROOT, b"1"), (ROOT, b"moved"), RenameHow::Replace, p).await.expect("renames");
        expected.retain(|name| name != "0" && name != "1");
        expected.extend(["theirs", "mine", "moved"].map(String::from));

        go_offline(laptop).await;
        assert_eq!(names(fs).await, expected);
        for name in &expected {
            assert_eq!(read(laptop, name).await, "old");
        }
    });
}

#[test]
fn an_extent_map_outlives_a_new_lease_and_own_writes() {
    with_colleague(async |laptop, colleague| {
        let (fs, p) = (&laptop.fs, &WaitLimit::for_ever());
        let original = File::create(colleague, ROOT, "file").await;
        for number in 1..MANY {
            colleague.fs.files().write(original.handle, 16 * number, b"extent", p).await.expect("writes");
        }
        original.save("old").await.expect("writes");
        let mut expected = read(laptop, "file").await.to_vec();
        sleep(LONG_OUTAGE).await;
        let ino = fs.names().lookup(ROOT, b"file", p).await.expect("exists").ino;
        let log = File { mount: laptop, handle: fs.files().open(ino, true, p).await.expect("opens").handle };
        log.save("appended").await.expect("appends");
        expected.extend(b"appended");
        let held = File::open(laptop, "file").await;
        go_offline(laptop).await;
        assert_eq!(read(laptop, "file").await, expected);

        // The outage has ended the lease, so the reply to this write cannot be applied to the cached map.
        sleep(2 * LONG_OUTAGE).await;
        held.save("new").await.expect("writes");
        expected[..3].copy_from_slice(b"new");
        go_offline(laptop).await;
        assert_eq!(read(laptop, "file").await, expected);
    });
}

#[test]
fn an_extent_map_outlives_a_recall_between_own_writes() {
    with_colleague(async |laptop, colleague| {
        let (fs, p) = (&laptop.fs, &WaitLimit::for_ever());
        let block = vec![7; 512 << 10];
        for delay_ms in 0..6 {
            let name = delay_ms.to_string();
            let file = File::create(laptop, ROOT, &name).await;
            let write = async {
                for number in 1..=6 {
                    fs.files().write(file.handle, number * block.len() as u64, &block, p).await.expect("writes");
                    sleep(Duration::from_millis(2)).await;
                }
            };
            let recall = async {
                sleep(Duration::from_millis(delay_ms)).await;
                read(colleague, &name).await;
            };
            tokio::join!(write, recall);
            sleep(Duration::from_secs(10)).await;
            go_offline(laptop).await;
            // Reading a hole needs only the map.
            let hole = fs.files().read(file.handle, 100, 2, &short()).await;
            assert_eq!(hole.ok().as_deref(), Some(&[0, 0][..]), "with a recall after {delay_ms} ms");
            sleep(2 * LONG_OUTAGE).await;
            fs.files().release(file.handle).expect("closes");
        }
    });
}

#[test]
fn extended_attributes_outlive_moves_and_changes() {
    with_colleague(async |laptop, colleague| {
        let (fs, p) = (&laptop.fs, &WaitLimit::for_ever());
        let set = async |fs: &Fs, ino, name: &[u8]| {
            fs.attributes().setxattr(ino, name, b"1", XattrHow::Set, p).await.expect("sets")
        };
        let dir = colleague.fs.names().mkdir(USER, ROOT, b"dir", 0o755, p).await.expect("creates").ino;
        let (moved, edited) = (create(colleague, "moved").await, create(colleague, "edited").await);
        let plain = create(colleague, "plain").await;
        for ino in [moved, edited] {
            set(&colleague.fs, ino, b"user.a").await;
            fs.attributes().listxattr(ino, false, p).await.expect("lists");
        }
        names(fs).await;
        set(&colleague.fs, plain, b"user.a").await;
        names(fs).await;
        set(fs, edited, b"user.b").await;
        fs.names().rename((ROOT, b"moved"), (dir, b"moved"), RenameHow::Replace, p).await.expect("renames");

        go_offline(laptop).await;
        for (ino, expected) in [(moved, "user.a\0"), (edited, "user.a\0user.b\0"), (plain, "")] {
            assert_eq!(fs.attributes().listxattr(ino, false, &short()).await.expect("lists"), expected.as_bytes());
        }
    });
}

#[test]
fn a_refused_change_leaves_its_directory_readable() {
    with_colleague(async |laptop, colleague| {
        // Lets the colleague's lease on the root expire.
        sleep(LONG_OUTAGE).await;
        names(&laptop.fs).await;
        create(laptop, "a").await;
        create(laptop, "b").await;
        sleep(Duration::from_secs(1)).await;
        names(&laptop.fs).await;
        laptop.disconnect(LONG_OUTAGE);
        laptop.fs.names().mkdir(USER, ROOT, b"taken", 0o755, &short()).await.expect("completes locally");
        sleep(Duration::from_secs(15)).await;
        let theirs = create(colleague, "taken").await;
        sleep(2 * LONG_OUTAGE).await;

        go_offline(laptop).await;
        assert_eq!(Vec::from_iter(names(&laptop.fs).await), ["a", "b", "taken"]);
        assert_eq!(laptop.fs.names().lookup(ROOT, b"taken", &short()).await.expect("exists").ino, theirs);
    });
}

fn with_colleague(test: impl AsyncFnOnce(&Mount, &Mount)) {
    with_offline_reads(async |script, laptop| {
        test(&laptop, &script.mount(1, |_| ()).await).await;
    });
}

async fn go_offline(mount: &Mount) {
    sleep(Duration::from_secs(1)).await;
    mount.disconnect(LONG_OUTAGE);
    sleep(Duration::from_secs(15)).await;
}

async fn create(mount: &Mount, name: &str) -> u64 {
    let (fs, p) = (&mount.fs, &wait_limit());
    let (stat, opened) =
        fs.files().create(USER, ROOT, name.as_bytes(), 0o644, CreateHow::default(), p).await.expect("creates");
    File { mount, handle: opened.handle }.save("old").await.expect("writes");
    fs.files().release(opened.handle).expect("closes");
    stat.ino
}

/// Gives up long before an outage ends.
async fn read(Mount { fs, .. }: &Mount, name: &str) -> Bytes {
    let ino = fs.names().lookup(ROOT, name.as_bytes(), &short()).await.expect("exists").ino;
    let handle = fs.files().open(ino, false, &short()).await.expect("opens").handle;
    let data = fs.files().read(handle, 0, 1 << 20, &short()).await.expect("reads");
    fs.files().release(handle).expect("closes");
    data
}

/// The files in the root.
async fn names(fs: &Fs) -> BTreeSet<String> {
    let (handle, mut names, mut offset) = (fs.directories().opendir(ROOT), BTreeSet::new(), 2);
    while let entries @ [.., last] = &fs.directories().readdir(handle, offset, true, &short()).await.expect("lists")[..]
    {
        offset = last.offset;
        names.extend(
            entries
                .iter()
                .filter(|entry| entry.kind == FileKind::File)
                .map(|entry| String::from_utf8_lossy(&entry.name).into_owned()),
        );
    }
    fs.directories().releasedir(handle).expect("closes");
    names
}
