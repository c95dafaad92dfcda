//! Through the kernel: real mounts, real programs. An unprivileged user mounts through fusermount3.

use kfs_client::WaitLimit;
use kfs_cluster::{CALLER, TestCluster, wait_limit};
use kfs_daemon::fuse::{Serving, serve};
use kfs_fs::{Fs, NewNode, ROOT, SetAttr};
use kfs_sys::attach::attach;
use kfs_sys::detach::{DetachMode, detach};
use kfs_sys::mountinfo::MountIdentity;
use kfs_sys::options::MountOptions;
use proto::Ino;
use proto::log::Topic;
use proto::message::{FileKind, Lease};
use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

const FILE: NewNode = NewNode { kind: FileKind::File, mode: 0o666, rdev: 0 };

struct Mounted {
    dir: PathBuf,
    identity: MountIdentity,
    serving: Option<Serving>,
}

impl Mounted {
    async fn at(cluster: &TestCluster, name: &str) -> Mounted {
        Mounted::with(cluster.fs().await, cluster, name).await
    }

    async fn with(fs: Fs, cluster: &TestCluster, name: &str) -> Mounted {
        // The root directory belongs to the fixture's uid, not to the user who runs the tests.
        fs.attributes()
            .setattr(ROOT, SetAttr { mode: Some(0o777), ..SetAttr::default() }, &wait_limit())
            .await
            .expect("chmod");
        let dir = cluster.dir.path().join(name);
        std::fs::create_dir(&dir).expect("makes");
        let attached = attach(OsStr::new("test"), &dir, &MountOptions::default()).expect("mounts");
        Mounted { identity: attached.identity.clone(), serving: Some(serve(fs, attached).expect("serves")), dir }
    }

    async fn run(&self, script: &str) -> String {
        let (script, dir) = (script.to_owned(), self.dir.clone());
        let run = move || {
            let out = Command::new("bash").args(["-euxc", &script]).current_dir(&dir).output().expect("bash runs");
            let err = String::from_utf8_lossy(&out.stderr).into_owned();
            let stdout = String::from_utf8_lossy(&out.stdout).into_owned();
            assert!(out.status.success(), "{script}: {} {err} {stdout}", out.status);
            stdout
        };
        tokio::task::spawn_blocking(run).await.expect("runs")
    }

    async fn open(&self, name: &str) -> Arc<File> {
        let path = self.dir.join(name);
        let open = || File::options().read(true).write(true).open(path);
        Arc::new(tokio::task::spawn_blocking(open).await.expect("opens").expect("opens"))
    }

    async fn unmount(mut self) {
        let identity = self.identity.clone();
        tokio::task::spawn_blocking(move || detach(&identity, DetachMode::Idle))
            .await
            .expect("runs")
            .expect("unmounts");
        let serving = self.serving.take().expect("it is being served");
        tokio::task::spawn_blocking(|| serving.join()).await.expect("ends").expect("ends well");
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        if self.serving.is_some() {
            let _ = detach(&self.identity, DetachMode::Lazy);
        }
    }
}

/// Three bytes of an open file.
async fn read(file: &Arc<File>, offset: u64) -> [u8; 3] {
    let file = Arc::clone(file);
    let read = move || {
        let mut bytes = [0; 3];
        file.read_exact_at(&mut bytes, offset).map(|()| bytes)
    };
    tokio::task::spawn_blocking(read).await.expect("reads").expect("reads")
}

/// Whether the file shows `expected` at `offset` within 10 s.
async fn eventually_reads(file: &Arc<File>, offset: u64, expected: &[u8; 3]) -> bool {
    let eventually_reads = async {
        while read(file, offset).await != *expected {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), eventually_reads).await.is_ok()
}

async fn assert_eventually_reads(file: &Arc<File>, offset: u64, expected: &[u8; 3]) {
    assert!(eventually_reads(file, offset, expected).await, "the open file shows it");
}

#[tokio::test(flavor = "multi_thread")]
async fn programs_work_on_a_mount() {
    let cluster = TestCluster::on_broker().await;
    let one = Mounted::at(&cluster, "one").await;
    let two = Mounted::at(&cluster, "two").await;
    let other = two.dir.display();
    one.run("mkdir -p a/b/c && echo hello > a/b/c/f && cat a/b/c/f | grep -q hello && ls -la a/b/c").await;
    one.run("for i in $(seq 300); do echo $i > a/f$i; done; test $(ls a | wc -l) = 301").await;
    one.run(&format!("diff -r a {other}/a")).await;
    one.run("dd if=/dev/urandom of=big bs=1M count=20 status=none && cp big big2 && cmp big big2").await;
    one.run(&format!("cmp big {other}/big2")).await;
    one.run("echo x >> a/f1; echo y >> a/f1; test \"$(cat a/f1 | tr '\\n' ' ')\" = '1 x y '").await;
    one.run(&format!("test \"$(cat {other}/a/f1 | tr '\\n' ' ')\" = '1 x y '")).await;
    one.run("truncate -s 3 a/f1 && test \"$(cat a/f1)\" = '1\nx'").await;
    one.run("ln a/f2 a/hard && ln -s f2 a/soft && test \"$(cat a/soft)\" = 2 && stat -c %h a/f2 | grep -qx 2").await;
    one.run("mv a/f3 a/moved && test ! -e a/f3 && test \"$(cat a/moved)\" = 3").await;
    one.run("touch -d '2001-02-03 04:05:06 UTC' a/f4 && stat -c %Y a/f4 | grep -qx 981173106").await;
    one.run("exec 3<>a/f5; rm a/f5; echo gone >&3; exec 3>&-").await;
    one.run(
        "cp -a a copy && diff -r a copy && chmod 2755 copy && mkdir copy/sub && stat -c %a copy/sub | grep -qx 2755",
    )
    .await;
    one.run("tar cf t.tar a && mkdir x && tar xf t.tar -C x && diff -r a x/a && rm -rf a copy x t.tar big big2 && test -z \"$(ls -A)\"").await;
    one.unmount().await;
    two.unmount().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn git_works_on_a_mount() {
    let cluster = TestCluster::on_broker().await;
    let one = Mounted::at(&cluster, "one").await;
    one.run(
        "export HOME=$PWD GIT_AUTHOR_NAME=a GIT_AUTHOR_EMAIL=a GIT_COMMITTER_NAME=a GIT_COMMITTER_EMAIL=a
         git init -q r; cd r; for i in $(seq 50); do echo $i > f$i; done; git add .; git commit -qm one
         for i in $(seq 20); do echo more >> f$i; done; git commit -qam two; git gc -q; git fsck --strict
         git checkout -q HEAD~1; test \"$(cat f1)\" = 1; test -z \"$(git status --porcelain)\"
         cd ..; git clone -q r s; diff -r r/f1 s/f1; rm -rf r s",
    )
    .await;
    one.unmount().await;
}

/// Until a mount confirms a recall or invalidation, the server does not notify it of further changes.
#[tokio::test(flavor = "multi_thread")]
async fn pages_read_without_a_lease_are_not_kept() {
    let cluster = TestCluster::in_memory().await;
    let (fs, other) = (cluster.fs().await, cluster.fs().await);
    // Delay the confirmation, as if the kernel never finished invalidating attributes.
    fs.client().lease_state().set_kernel_invalidator(Box::new(|_, _| ()));
    let one = Mounted::with(fs, &cluster, "one").await;
    let dir = one.run("mkdir d; echo old > d/f; sync d/f; stat -c %i d").await.trim().parse().expect("a number");
    let file = one.open("d/f").await;
    assert_eq!(read(&file, 0).await, *b"old");
    let write = async {
        let p = WaitLimit::within(Duration::from_secs(60));
        let ino = other.names().lookup(dir, b"f", &p).await.expect("is there").ino;
        let opened = other.files().open(ino, false, &p).await.expect("opens");
        other.files().write(opened.handle, 0, b"new", &p).await.expect("writes");
        other.files().fsync(opened.handle, &p).await.expect("is sent");
    };
    tokio::join!(write, assert_eventually_reads(&file, 0, b"new"));
    drop(file);
    one.unmount().await;
}

/// A write that waited for another mount's delegation gets a reply without a lease.
#[tokio::test(flavor = "multi_thread")]
async fn pages_written_without_a_lease_are_not_kept() {
    let cluster = TestCluster::in_memory().await;
    let (one, other, p) =
        (Mounted::at(&cluster, "one").await, cluster.fs().await, WaitLimit::within(Duration::from_secs(60)));
    let ino = one.run("head -c 4096 /dev/zero > f; sync f; stat -c %i f").await.trim().parse().expect("a number");
    let file = one.open("f").await;
    let theirs = other.files().open(ino, false, &p).await.expect("opens").handle;
    let write = async |content: &[u8]| {
        other.files().write(theirs, 0, content, &p).await.expect("writes");
        other.files().fsync(theirs, &p).await.expect("is sent");
    };
    // A sole writer eventually gets the content's delegation.
    while !other.client().promises().is_delegated(&Lease::Content(Ino(ino))) {
        write(b"old").await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let ours = Arc::clone(&file);
    // A whole page, which the kernel keeps.
    let written =
        tokio::task::spawn_blocking(move || ours.write_all_at(&[b'.'; 4096], 0).and_then(|()| ours.sync_all()));
    written.await.expect("writes").expect("writes");
    write(b"new").await;
    assert_eventually_reads(&file, 0, b"new").await;
    drop(file);
    one.unmount().await;
}

/// The kernel blocks the invalidation of a page that is being read.
#[tokio::test(flavor = "multi_thread")]
async fn a_blocked_read_does_not_delay_invalidation_of_other_files() {
    let cluster = TestCluster::in_memory().await;
    let ((fs, held), other) = (cluster.fs_held(Topic::Reads).await, cluster.fs().await);
    let p = WaitLimit::within(Duration::from_secs(60));
    let write = async |name: &[u8], content: &[u8]| {
        let ino = match other.names().lookup(ROOT, name, &p).await {
            Ok(stat) => stat.ino,
            Err(_) => other.names().mknod(CALLER, ROOT, name, FILE, &p).await.expect("makes").ino,
        };
        let opened = other.files().open(ino, false, &p).await.expect("opens").handle;
        other.files().write(opened, 0, content, &p).await.expect("writes");
        other.files().fsync(opened, &p).await.expect("is sent");
        other.files().release(opened).expect("closes");
    };
    // Too large to arrive inline with the open's reply.
    write(b"large", &[b'.'; 300_000]).await;
    write(b"small", b"old").await;
    let one = Mounted::with(fs, &cluster, "one").await;
    let (large, small) = (one.open("large").await, one.open("small").await);
    assert_eq!(read(&small, 0).await, *b"old");
    held.send_replace(true);
    let reading = tokio::spawn(async move { read(&large, 0).await });
    tokio::time::sleep(Duration::from_millis(200)).await;
    write(b"large", b"new").await;
    tokio::time::sleep(Duration::from_millis(200)).await;
    write(b"small", b"new").await;
    let (is_shown, is_read) = (eventually_reads(&small, 0, b"new").await, reading.is_finished());
    // Release the read before asserting, so that a failure cannot hang the test.
    held.send_replace(false);
    reading.await.expect("reads");
    assert!(is_shown && !is_read);
    drop(small);
    one.unmount().await;
}

/// The killed call never succeeds in the kernel, so the mount must invalidate the pages itself.
#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_hole_punch_becomes_visible_to_open_files() {
    let cluster = TestCluster::in_memory().await;
    let (fs, held) = cluster.fs_held(Topic::Requests).await;
    let one = Mounted::with(fs, &cluster, "one").await;
    one.run("echo content > f; sync f").await;
    let file = one.open("f").await;
    assert_eq!(read(&file, 0).await, *b"con");
    held.send_replace(true);
    one.run("! timeout -s KILL 0.5 fallocate -p -l 3 f").await;
    assert_eq!(read(&file, 0).await, *b"con");
    held.send_replace(false);
    assert_eventually_reads(&file, 0, &[0; 3]).await;
    drop(file);
    one.unmount().await;
}
