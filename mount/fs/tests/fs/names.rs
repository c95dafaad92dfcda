//! Names, attributes, listings, links and extended attributes.

use kfs_cluster::{CALLER, TestCluster, all_names, wait_limit};
use kfs_fs::error::FsError;
use kfs_fs::{CreateHow, Fs, ROOT, SetAttr, SetTime};
use proto::Time;
use proto::message::{FileKind, Refusal, RenameHow, XattrHow};
use std::collections::BTreeSet;

async fn list(fs: &Fs, dir: u64) -> Vec<String> {
    all_names(fs, dir).await.into_iter().map(|name| String::from_utf8(name).expect("text")).collect()
}

#[kfs_macros::simulated_test]
async fn entries_are_created_looked_up_renamed_and_removed() {
    let cluster = TestCluster::in_memory().await;
    let fs = cluster.fs().await;
    let p = wait_limit();
    let dir = fs.names().mkdir(CALLER, ROOT, b"dir", 0o755, &p).await.expect("makes");
    assert_eq!((dir.kind, dir.nlink), (FileKind::Dir, 2));
    assert_eq!(fs.attributes().getattr(ROOT, &p).await.expect("is there").nlink, 3);
    let (file, opened) =
        fs.files().create(CALLER, dir.ino, b"a", 0o600, CreateHow::default(), &p).await.expect("makes");
    fs.files().release(opened.handle).expect("closes");
    assert_eq!(fs.names().lookup(dir.ino, b"a", &p).await.expect("is there"), file);
    assert!(fs.names().lookup(dir.ino, b"b", &p).await.expect_err("is not").is(Refusal::NotFound));
    let linked = fs.names().link(file.ino, dir.ino, b"b", &p).await.expect("links");
    assert_eq!((linked.ino, linked.nlink), (file.ino, 2));
    assert_eq!(fs.names().lookup(dir.ino, b"a", &p).await.expect("is there").nlink, 2);
    fs.names().rename((dir.ino, b"b"), (ROOT, b"c"), RenameHow::Replace, &p).await.expect("moves");
    assert!(fs.names().lookup(dir.ino, b"b", &p).await.expect_err("has gone").is(Refusal::NotFound));
    let taken = fs.names().rename((dir.ino, b"a"), (ROOT, b"c"), RenameHow::NoReplace, &p).await;
    assert!(taken.expect_err("is taken").is(Refusal::Exists));
    fs.names().symlink(CALLER, ROOT, b"l", b"dir/a", &p).await.expect("makes");
    fs.names().rename((ROOT, b"c"), (ROOT, b"l"), RenameHow::Exchange, &p).await.expect("exchanges");
    assert_eq!(fs.names().lookup(ROOT, b"l", &p).await.expect("is there").ino, file.ino);
    let link = fs.names().lookup(ROOT, b"c", &p).await.expect("is there");
    assert_eq!(&fs.names().readlink(link.ino, &p).await.expect("reads")[..], b"dir/a");
    let full = fs.names().rmdir(ROOT, b"dir", &p).await;
    assert!(full.expect_err("is not empty").is(Refusal::NotEmpty));
    fs.names().unlink(dir.ino, b"a", &p).await.expect("takes away");
    fs.names().rmdir(ROOT, b"dir", &p).await.expect("takes away");
    assert_eq!(fs.attributes().getattr(ROOT, &p).await.expect("is there").nlink, 2);
    assert_eq!(
        list(&fs, ROOT).await.into_iter().collect::<BTreeSet<_>>(),
        [".", "..", "c", "l"].map(str::to_owned).into()
    );

    // A second mount sees the same, from the server.
    let other = cluster.fs().await;
    assert_eq!(
        other.attributes().getattr(ROOT, &p).await.expect("is there"),
        fs.attributes().getattr(ROOT, &p).await.expect("is there")
    );
    assert_eq!(
        list(&other, ROOT).await.into_iter().collect::<BTreeSet<_>>(),
        [".", "..", "c", "l"].map(str::to_owned).into()
    );
    assert!(matches!(fs.names().lookup(ROOT, &[b'x'; 256], &p).await, Err(FsError::Name(_))));
}

#[kfs_macros::simulated_test]
async fn a_change_resets_a_directorys_times_even_from_the_future() {
    let cluster = TestCluster::in_memory().await;
    let (fs, other) = (cluster.fs().await, cluster.fs().await);
    let p = wait_limit();
    let dir = fs.names().mkdir(CALLER, ROOT, b"dir", 0o755, &p).await.expect("makes").ino;
    let far = Time { secs: 5_000_000_000, nanos: 0 };
    let set = SetAttr { mtime: Some(SetTime::At(far)), ..SetAttr::default() };
    assert_eq!(fs.attributes().setattr(dir, set, &p).await.expect("is set").mtime, far);
    let made = fs.names().mkdir(CALLER, dir, b"below", 0o755, &p).await.expect("makes");
    for fs in [&fs, &other] {
        let dir = fs.attributes().getattr(dir, &p).await.expect("is there");
        assert_eq!((dir.mtime, dir.ctime), (made.ctime, made.ctime));
    }
}

#[kfs_macros::simulated_test]
async fn two_mounts_see_each_others_names_at_once() {
    let cluster = TestCluster::in_memory().await;
    let (one, two) = (cluster.fs().await, cluster.fs().await);
    let p = wait_limit();
    for i in 0..50 {
        let name = format!("n{i}");
        // Make the second mount cache the name as absent.
        assert!(two.names().lookup(ROOT, name.as_bytes(), &p).await.expect_err("is not there").is(Refusal::NotFound));
        let made = one.names().mkdir(CALLER, ROOT, name.as_bytes(), 0o755, &p).await.expect("makes");
        assert_eq!(two.names().lookup(ROOT, name.as_bytes(), &p).await.expect("is there").ino, made.ino);
        two.attributes()
            .setattr(made.ino, SetAttr { mode: Some(0o700), ..SetAttr::default() }, &p)
            .await
            .expect("sets");
        assert_eq!(one.attributes().getattr(made.ino, &p).await.expect("is there").mode, 0o700);
        assert_eq!(
            one.attributes().getattr(ROOT, &p).await.expect("is there"),
            two.attributes().getattr(ROOT, &p).await.expect("is there")
        );
    }
}

#[kfs_macros::simulated_test]
async fn large_directories_are_listed_once_each_while_they_change() {
    let cluster = TestCluster::in_memory().await;
    let fs = cluster.fs().await;
    let p = wait_limit();
    let dir = fs.names().mkdir(CALLER, ROOT, b"d", 0o755, &p).await.expect("makes").ino;
    let makes = (0..3000).map(|i| {
        let fs = fs.clone();
        tokio::spawn(async move {
            let name = format!("file-{i}");
            let (_, opened) = fs
                .files()
                .create(CALLER, dir, name.as_bytes(), 0o644, CreateHow::default(), &wait_limit())
                .await
                .expect("makes");
            fs.files().release(opened.handle).expect("closes");
        })
    });
    for made in makes.collect::<Vec<_>>() {
        made.await.expect("makes");
    }
    for fs in [&fs, &cluster.fs().await] {
        let names = list(fs, dir).await;
        assert_eq!(names.len(), 3002);
        assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), 3002);
    }
    // Remove half of the files while another mount lists the directory.
    let other = cluster.fs().await;
    let handle = other.directories().opendir(dir);
    let (mut names, mut offset, mut round) = (Vec::new(), 0, 0);
    loop {
        let entries = other.directories().readdir(handle, offset, round % 2 == 0, &p).await.expect("lists");
        // Take only some entries, as the kernel's limited buffer would.
        let Some(last) = entries.get(99).or(entries.last()) else { break };
        offset = last.offset;
        names.extend(entries.iter().take(100).map(|e| String::from_utf8(e.name.clone()).expect("text")));
        for i in (round * 50..round * 50 + 50).filter(|i| i % 2 == 0 && *i < 3000) {
            fs.names().unlink(dir, format!("file-{i}").as_bytes(), &p).await.expect("takes away");
        }
        round += 1;
    }
    let unique: BTreeSet<_> = names.iter().cloned().collect();
    assert_eq!(unique.len(), names.len(), "nothing twice");
    for i in (1..3000).step_by(2) {
        assert!(unique.contains(&format!("file-{i}")), "what stayed is listed: {i}");
    }
}

#[kfs_macros::simulated_test]
async fn attributes_and_extended_attributes_are_kept() {
    let cluster = TestCluster::in_memory().await;
    let (fs, other) = (cluster.fs().await, cluster.fs().await);
    let p = wait_limit();
    let (file, opened) = fs.files().create(CALLER, ROOT, b"f", 0o644, CreateHow::default(), &p).await.expect("makes");
    fs.files().release(opened.handle).expect("closes");
    let at = Time { secs: -5, nanos: 7 };
    let set = SetAttr {
        mode: Some(0o4755),
        uid: Some(12),
        gid: Some(34),
        mtime: Some(SetTime::At(at)),
        ..SetAttr::default()
    };
    fs.attributes().setattr(file.ino, set, &p).await.expect("sets");
    for fs in [&fs, &other] {
        let stat = fs.attributes().getattr(file.ino, &p).await.expect("is there");
        assert_eq!((stat.mode, stat.uid, stat.gid, stat.mtime), (0o4755, 12, 34, at));
    }
    assert!(matches!(fs.attributes().getxattr(file.ino, b"user.a", &p).await, Err(FsError::NoAttribute)));
    let big = vec![7; 60_000];
    fs.attributes().setxattr(file.ino, b"user.a", b"one", XattrHow::Set, &p).await.expect("sets");
    fs.attributes().setxattr(file.ino, b"user.b", &big, XattrHow::Create, &p).await.expect("sets");
    assert!(
        fs.attributes()
            .setxattr(file.ino, b"user.a", b"", XattrHow::Create, &p)
            .await
            .expect_err("exists")
            .is(Refusal::Exists)
    );
    for fs in [&fs, &other] {
        assert_eq!(&fs.attributes().getxattr(file.ino, b"user.a", &p).await.expect("is there")[..], b"one");
        assert_eq!(&fs.attributes().getxattr(file.ino, b"user.b", &p).await.expect("is there")[..], &big[..]);
        assert_eq!(fs.attributes().listxattr(file.ino, true, &p).await.expect("lists"), b"user.a\0user.b\0");
    }
    other.attributes().removexattr(file.ino, b"user.a", &p).await.expect("removes");
    assert!(matches!(fs.attributes().getxattr(file.ino, b"user.a", &p).await, Err(FsError::NoAttribute)));
    // After a move, the old directory's lease no longer covers the file's cached xattrs.
    let dir = fs.names().mkdir(CALLER, ROOT, b"elsewhere", 0o755, &p).await.expect("makes").ino;
    assert_eq!(&fs.attributes().getxattr(file.ino, b"user.b", &p).await.expect("is there")[..], &big[..]);
    fs.names().rename((ROOT, b"f"), (dir, b"f"), RenameHow::Replace, &p).await.expect("moves");
    other.attributes().setxattr(file.ino, b"user.b", b"two", XattrHow::Replace, &p).await.expect("sets");
    assert_eq!(&fs.attributes().getxattr(file.ino, b"user.b", &p).await.expect("is there")[..], b"two");
    for (name, errno) in
        [(&b"system.other"[..], libc::EOPNOTSUPP), (b"none", libc::EOPNOTSUPP), (b"user.", libc::EINVAL)]
    {
        let set = fs.attributes().setxattr(file.ino, name, b"", XattrHow::Set, &p).await;
        assert_eq!(set.expect_err("no such namespace").errno(), errno);
        let got = fs.attributes().getxattr(file.ino, name, &p).await;
        assert_eq!(got.expect_err("no such namespace").errno(), errno);
    }
    let unlabelled = fs.attributes().getxattr(file.ino, b"security.selinux", &p).await.expect_err("has no label");
    assert_eq!(unlabelled.errno(), libc::EOPNOTSUPP, "or `ls -l` asks for each file");
    for name in [&b"trusted.t"[..], b"security.s", b"security.selinux"] {
        fs.attributes().setxattr(file.ino, name, b"", XattrHow::Set, &p).await.expect("sets");
    }
    assert_eq!(
        fs.attributes().listxattr(file.ino, true, &p).await.expect("lists"),
        b"security.s\0security.selinux\0trusted.t\0user.b\0"
    );
    assert_eq!(&fs.attributes().getxattr(file.ino, b"security.selinux", &p).await.expect("is there")[..], b"");
    let listed = fs.attributes().listxattr(file.ino, false, &p).await.expect("lists");
    assert_eq!(listed, b"security.s\0security.selinux\0user.b\0");

    // New entries inherit the group of a setgid directory.
    let dir = fs.names().mkdir(CALLER, ROOT, b"g", 0o755, &p).await.expect("makes");
    fs.attributes()
        .setattr(dir.ino, SetAttr { mode: Some(0o2775), gid: Some(77), ..SetAttr::default() }, &p)
        .await
        .expect("sets");
    let sub = fs.names().mkdir(CALLER, dir.ino, b"s", 0o755, &p).await.expect("makes");
    assert_eq!((sub.mode, sub.gid), (0o2755, 77));
    let below = cluster.fs_at("/g").await;
    assert_eq!(below.names().lookup(ROOT, b"s", &p).await.expect("is there").ino, sub.ino);
}

#[kfs_macros::simulated_test]
async fn a_listing_keeps_an_entry_that_another_mount_renames() {
    let cluster = TestCluster::in_memory().await;
    let (fs, other, p) = (cluster.fs().await, cluster.fs().await, &wait_limit());
    let mut names = [b"a", b"b", b"c", b"d"];
    names.sort_by_key(|name| proto::message::Cursor::of(&proto::Name::new(*name).expect("a name")));
    // The rename moves the last entry to a position that the listing has passed.
    let [new, first, second, old] = names;
    for (case, is_cached, looks_up) in [("fetched", false, true), ("cached", true, true), ("invalidated", true, false)]
    {
        let dir = other.names().mkdir(CALLER, ROOT, case.as_bytes(), 0o755, p).await.expect("makes").ino;
        for name in [first, second, old] {
            other.names().symlink(CALLER, dir, name, b"target", p).await.expect("makes");
        }
        if is_cached {
            all_names(&fs, dir).await;
        }
        let handle = fs.directories().opendir(dir);
        let start = fs.directories().readdir(handle, 0, true, p).await.expect("lists");
        let offset = start.iter().find(|entry| entry.name == first).expect("is listed").offset;

        other.names().rename((dir, old), (dir, new), RenameHow::Replace, p).await.expect("renames");
        if looks_up {
            fs.names().lookup(dir, old, p).await.expect_err("is renamed");
        }
        let rest = fs.directories().readdir(handle, offset, true, p).await.expect("lists");
        assert_eq!(rest.iter().map(|entry| &entry.name[..]).collect::<Vec<_>>(), [second, old], "{case}");
        assert_eq!(rest[1].stat.as_ref().expect("was requested").covering, None, "the kernel must not cache it");

        let rewound = fs.directories().readdir(handle, 0, true, p).await.expect("lists");
        assert_eq!(rewound[2..].iter().map(|entry| &entry.name[..]).collect::<Vec<_>>(), [new, first, second]);
    }
}
