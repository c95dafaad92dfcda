//! What `kfs recover DIR` makes of changes that were set aside. How they come to be is in `crash.rs`.

use crate::executable;
use bytes::Bytes;
use harness::Cluster;
use mount::client::{Client, JournalConfig, Terms};
use proto::chunk::ValuePurpose;
use proto::message::{AttrChange, FallocateHow, FileKind, NewInode, Op, Owner, Piece, Source, Upload, WriteAt};
use proto::{Ino, Name, SessionId};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// A client all of whose changes are set aside.
struct Aside {
    client: Client,
    runtime: tokio::runtime::Runtime,
    cluster: Cluster,
}

impl Aside {
    fn new() -> Aside {
        let cluster = Cluster::start(&executable()).expect("the cluster starts");
        cluster.user_add("aside").expect("the user can be added");
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let journal = JournalConfig::new(cluster.dir().join("state/kfs"), 64 << 20);
        let client = runtime.block_on(cluster.client_with("aside", Some(journal))).unwrap();
        Aside { client, runtime, cluster }
    }

    fn ino(&self, counter: u64) -> Ino {
        Ino::new(self.client.namespace(), counter)
    }

    /// As under a lock whose session is over.
    fn change(&self, change: Upload, payload: Bytes) {
        let terms = Terms { time: self.client.now(), only_in: Some(SessionId::random()), local: None, known: None };
        let refused = self.runtime.block_on(async { self.client.submit_on(terms, Op::Upload(change), payload).await });
        refused.expect_err("it is not sent");
    }

    /// A symbolic link leads to `..`.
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

    fn cut(&self, ino: u64, size: u64) {
        let change = AttrChange { size: Some(size), ..AttrChange::default() };
        self.change(Upload::Setattr { ino: self.ino(ino), change }, Bytes::new());
    }

    fn file(&self, dir: u64, name: &str, ino: u64, content: &str) {
        self.create(dir, name, FileKind::File, ino);
        self.write(ino, WriteAt::Offsets, 0, content);
    }

    /// Where it has been recovered to, and what was said.
    fn recover(&self) -> (PathBuf, String) {
        self.runtime.block_on(self.client.clone().close());
        let back = self.cluster.dir().join("back");
        let told = self.cluster.kfs("aside", &["recover"]).arg(&back).finish().unwrap().text();
        (back, told)
    }
}

#[test]
fn versions_are_kept_apart_and_what_is_only_a_part_is_said_to_be() {
    let aside = Aside::new();
    for saved in ["the first, which is long", "the second"] {
        aside.cut(100, 0);
        aside.write(100, WriteAt::Offsets, 0, saved);
    }
    aside.write(100, WriteAt::End, 0, " and more");
    aside.write(101, WriteAt::Offsets, 2, "edited");
    aside.cut(101, 6);
    aside.write(102, WriteAt::End, 0, "appended");
    aside.file(1, "holes", 103, "filled");
    let how = FallocateHow::ClearAndExtend;
    aside.change(Upload::Fallocate { ino: aside.ino(103), offset: 4, len: 4, how }, Bytes::new());
    let (back, told) = aside.recover();
    let inode = |counter| format!("inode-{}", aside.ino(counter).0);
    for (name, content, said) in [
        (inode(100), "the second and more", ""),
        (inode(100) + ".2", "the first, which is long", ": an earlier version"),
        (inode(101), "\0\0edit", ": only the ranges that were changed, with zeros for the rest"),
        (inode(102), "appended", ": only the appended data"),
        ("holes".to_owned(), "fill\0\0\0\0", ""),
    ] {
        let path = back.join(name);
        assert_eq!(fs::read_to_string(&path).unwrap(), content, "{told}");
        assert!(told.contains(&format!("recovered {}{said}\n", path.display())), "{told}");
    }
    assert_eq!(fs::read_dir(&back).unwrap().count(), 5, "{told}");
}

#[test]
fn all_comes_back_though_nobody_reads_what_is_said() {
    let aside = Aside::new();
    aside.create(1, "fifo", FileKind::Fifo, 100);
    aside.file(1, "one", 101, "one");
    aside.file(1, "two", 102, "two");
    aside.runtime.block_on(aside.client.clone().close());
    let (back, (reader, writer)) = (aside.cluster.dir().join("back"), std::io::pipe().unwrap());
    drop(reader);
    let status = aside.cluster.kfs("aside", &["recover"]).command.arg(&back).stdout(writer).status().unwrap();
    assert!(status.success(), "{status}");
    for name in ["one", "two"] {
        assert_eq!(fs::read_to_string(back.join(name)).unwrap(), name);
    }
}

#[test]
fn a_tree_comes_back_as_one() {
    let aside = Aside::new();
    aside.create(1, "src", FileKind::Dir, 100);
    aside.create(100, "inner", FileKind::Dir, 101);
    aside.create(100, "unused", FileKind::Dir, 102);
    aside.file(100, "mod.rs", 103, "outer");
    aside.file(101, "mod.rs", 104, "inner");
    aside.file(50, "mod.rs", 105, "in one that was there");
    aside.create(100, "empty", FileKind::File, 106);
    aside.create(100, "link", FileKind::Symlink, 107);
    aside.create(100, "fifo", FileKind::Fifo, 108);
    let long = "n".repeat(Name::MAX_BYTES);
    aside.file(1, &long, 109, "long");
    aside.file(1, "last", 110, "last");
    // Of the renames that have parted them none was set aside.
    aside.create(112, "one", FileKind::Dir, 111);
    aside.create(111, "other", FileKind::Dir, 112);
    let (back, told) = aside.recover();
    let read =
        |name: &str| fs::read_to_string(back.join(name)).unwrap_or_else(|error| panic!("{name}: {error}: {told}"));
    let inode = |counter| format!("inode-{}", aside.ino(counter).0);
    assert_eq!([read("src/mod.rs"), read("src/inner/mod.rs"), read("src/empty")], ["outer", "inner", ""]);
    assert_eq!([read(&format!("{}/mod.rs", inode(50))), read(&long)], ["in one that was there", "long"]);
    assert_eq!(fs::read_link(back.join("src/link")).unwrap().as_os_str(), "..");
    assert!(back.join("src/unused").is_dir() && told.contains("\"fifo\""), "{told}");

    // No suffix fits that name; and nothing goes through what is there, which may lead anywhere.
    fs::remove_dir_all(back.join("src")).unwrap();
    std::os::unix::fs::symlink("..", back.join("src")).unwrap();
    aside.recover();
    assert_eq!([read(&inode(109)), read("last.2"), read("src.2/mod.rs")], ["long", "last", "outer"]);
}

#[test]
fn a_conflict_without_a_recorded_path_gets_it_from_the_server() {
    let aside = Aside::new();
    let mount = aside.cluster.mount_with("aside", "sync").unwrap();
    fs::create_dir_all(mount.join("a/b")).unwrap();
    fs::write(mount.join("a/b/report"), "old").unwrap();
    let ino = fs::metadata(mount.join("a/b/report")).unwrap().ino();
    aside.write(ino - aside.ino(0).0, WriteAt::Offsets, 0, "new");
    let (back, told) = aside.recover();
    assert_eq!(fs::read_to_string(back.join("a/b/report")).unwrap(), "new", "{told}");
}
