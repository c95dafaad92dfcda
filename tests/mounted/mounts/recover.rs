//! The files that `kfs recover DIR` builds from conflicts. `crash.rs` tests how conflicts arise.

use crate::executable;
use bytes::Bytes;
use harness::Cluster;
use kfs_client::{Client, JournalConfig, Request, RequestOptions};
use proto::chunk::ValuePurpose;
use proto::message::{AttrChange, FallocateHow, FileKind, NewInode, Op, Owner, Piece, Source, Upload, WriteAt};
use proto::{Ino, Name, SessionId};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// A client whose changes all become conflicts.
struct ConflictingClient {
    client: Client,
    runtime: tokio::runtime::Runtime,
    cluster: Cluster,
}

impl ConflictingClient {
    fn new() -> ConflictingClient {
        let cluster = Cluster::start(&executable()).expect("the cluster starts");
        cluster.user_add("aside").expect("the user can be added");
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let journal = JournalConfig::new(cluster.dir().join("state/kfs"), 64 << 20);
        let client = runtime.block_on(cluster.client_with("aside", Some(journal))).unwrap();
        ConflictingClient { client, runtime, cluster }
    }

    fn ino(&self, counter: u64) -> Ino {
        Ino::new(self.client.namespace(), counter)
    }

    /// Submits a change that is bound to a dead session, like a write under a lost lock.
    fn change(&self, change: Upload, payload: Bytes) {
        let options =
            RequestOptions { time: self.client.now(), only_in: Some(SessionId::random()), local: None, known: None };
        let refused = self.runtime.block_on(async {
            self.client
                .requests()
                .submit(Request::new(Op::Upload(change)).with_payload(payload).with_options(options))
                .await
        });
        refused.expect_err("it is not sent");
    }

    /// Symlinks get the target `..`.
    fn create(&self, dir: u64, name: &str, kind: FileKind, ino: u64) {
        let new = NewInode {
            kind,
            mode: 0o700,
            umask: 0,
            uid: Owner::Namespace,
            gid: Owner::Namespace,
            rdev: 0,
            target: (kind == FileKind::Symlink)
                .then(|| self.client.keys().seal_value(ValuePurpose::SymlinkTarget, b"..")),
            ino: Some(self.ino(ino)),
            reserved: false,
        };
        self.change(
            Upload::Create { dir: self.ino(dir), name: Name::new(name.as_bytes()).unwrap(), new },
            Bytes::new(),
        );
    }

    fn write(&self, ino: u64, at: WriteAt, offset: u64, content: &str) {
        let sealed = self.client.keys().seal_content(content.as_bytes()).unwrap();
        let source = Source::Inline { payload_from: 0, payload_len: sealed.sealed.len() as u32 };
        let pieces = vec![Piece { offset, len: content.len() as u32, source, chunk_from: 0, key: sealed.key }];
        self.change(Upload::Write { ino: self.ino(ino), at, pieces, reserved: false }, sealed.sealed);
    }

    fn truncate(&self, ino: u64, size: u64) {
        let change = AttrChange { size: Some(size), ..AttrChange::default() };
        self.change(Upload::Setattr { ino: self.ino(ino), change }, Bytes::new());
    }

    fn file(&self, dir: u64, name: &str, ino: u64, content: &str) {
        self.create(dir, name, FileKind::File, ino);
        self.write(ino, WriteAt::Offsets, 0, content);
    }

    /// Runs `kfs recover`. Returns the target directory and the command's output.
    fn recover(&self) -> (PathBuf, String) {
        self.runtime.block_on(self.client.clone().close());
        let recovered = self.cluster.dir().join("back");
        let output = self.cluster.kfs("aside", &["recover"]).arg(&recovered).finish().unwrap().text();
        (recovered, output)
    }
}

#[test]
fn versions_are_recovered_separately_and_partial_files_are_labelled() {
    let conflicts = ConflictingClient::new();
    for saved in ["the first, which is long", "the second"] {
        conflicts.truncate(100, 0);
        conflicts.write(100, WriteAt::Offsets, 0, saved);
    }
    conflicts.write(100, WriteAt::End, 0, " and more");
    conflicts.write(101, WriteAt::Offsets, 2, "edited");
    conflicts.truncate(101, 6);
    conflicts.write(102, WriteAt::End, 0, "appended");
    conflicts.file(1, "holes", 103, "filled");
    let how = FallocateHow::ClearAndExtend;
    conflicts.change(Upload::Fallocate { ino: conflicts.ino(103), offset: 4, len: 4, how }, Bytes::new());
    let (recovered, output) = conflicts.recover();
    let inode = |counter| format!("inode-{}", conflicts.ino(counter).0);
    for (name, content, note) in [
        (inode(100), "the second and more", ""),
        (inode(100) + ".2", "the first, which is long", ": an earlier version"),
        (inode(101), "\0\0edit", ": only the ranges that were changed, with zeros for the rest"),
        (inode(102), "appended", ": only the appended data"),
        ("holes".to_owned(), "fill\0\0\0\0", ""),
    ] {
        let path = recovered.join(name);
        assert_eq!(fs::read_to_string(&path).unwrap(), content, "{output}");
        assert!(output.contains(&format!("recovered {}{note}\n", path.display())), "{output}");
    }
    assert_eq!(fs::read_dir(&recovered).unwrap().count(), 5, "{output}");
}

#[test]
fn recovery_finishes_with_a_closed_stdout() {
    let conflicts = ConflictingClient::new();
    conflicts.create(1, "fifo", FileKind::Fifo, 100);
    conflicts.file(1, "one", 101, "one");
    conflicts.file(1, "two", 102, "two");
    conflicts.runtime.block_on(conflicts.client.clone().close());
    let (recovered, (reader, writer)) = (conflicts.cluster.dir().join("back"), std::io::pipe().unwrap());
    drop(reader);
    let status = conflicts.cluster.kfs("aside", &["recover"]).command.arg(&recovered).stdout(writer).status().unwrap();
    assert!(status.success(), "{status}");
    for name in ["one", "two"] {
        assert_eq!(fs::read_to_string(recovered.join(name)).unwrap(), name);
    }
}

#[test]
fn a_tree_is_recovered_with_its_structure() {
    let conflicts = ConflictingClient::new();
    conflicts.create(1, "src", FileKind::Dir, 100);
    conflicts.create(100, "inner", FileKind::Dir, 101);
    conflicts.create(100, "unused", FileKind::Dir, 102);
    conflicts.file(100, "mod.rs", 103, "outer");
    conflicts.file(101, "mod.rs", 104, "inner");
    conflicts.file(50, "mod.rs", 105, "in one that was there");
    conflicts.create(100, "empty", FileKind::File, 106);
    conflicts.create(100, "link", FileKind::Symlink, 107);
    conflicts.create(100, "fifo", FileKind::Fifo, 108);
    let long = "n".repeat(Name::MAX_BYTES);
    conflicts.file(1, &long, 109, "long");
    conflicts.file(1, "last", 110, "last");
    // These directories appear to contain each other, because the renames in between were not conflicts.
    conflicts.create(112, "one", FileKind::Dir, 111);
    conflicts.create(111, "other", FileKind::Dir, 112);
    let (recovered, output) = conflicts.recover();
    let read = |name: &str| {
        fs::read_to_string(recovered.join(name)).unwrap_or_else(|error| panic!("{name}: {error}: {output}"))
    };
    let inode = |counter| format!("inode-{}", conflicts.ino(counter).0);
    assert_eq!([read("src/mod.rs"), read("src/inner/mod.rs"), read("src/empty")], ["outer", "inner", ""]);
    assert_eq!([read(&format!("{}/mod.rs", inode(50))), read(&long)], ["in one that was there", "long"]);
    assert_eq!(fs::read_link(recovered.join("src/link")).unwrap().as_os_str(), "..");
    assert!(recovered.join("src/unused").is_dir() && output.contains("\"fifo\""), "{output}");

    // Recover again. The long name has no space for a suffix, and an existing symlink must not be followed.
    fs::remove_dir_all(recovered.join("src")).unwrap();
    std::os::unix::fs::symlink("..", recovered.join("src")).unwrap();
    conflicts.recover();
    assert_eq!([read(&inode(109)), read("last.2"), read("src.2/mod.rs")], ["long", "last", "outer"]);
}

#[test]
fn a_conflict_without_a_recorded_path_gets_it_from_the_server() {
    let conflicts = ConflictingClient::new();
    let mount = conflicts.cluster.mount_with("aside", "sync").unwrap();
    fs::create_dir_all(mount.join("a/b")).unwrap();
    fs::write(mount.join("a/b/report"), "old").unwrap();
    let ino = fs::metadata(mount.join("a/b/report")).unwrap().ino();
    conflicts.write(ino - conflicts.ino(0).0, WriteAt::Offsets, 0, "new");
    let (recovered, output) = conflicts.recover();
    assert_eq!(fs::read_to_string(recovered.join("a/b/report")).unwrap(), "new", "{output}");
}
