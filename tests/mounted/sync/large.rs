//! Large files in `put`, `get`, `cp` and `sync`: resuming, overtaking, and content that is not sent again.

use super::*;
use harness::traffic::{Direction, Traffic};

/// A user on a cluster of its own, so that all chunks are this user's. `a/large` has 24 chunks.
struct Metered {
    user: User,
    traffic: Traffic,
    cluster: Cluster,
}

impl Metered {
    fn start() -> Metered {
        let cluster = Cluster::start(&crate::executable()).unwrap();
        let user = User::add(&cluster, "metered");
        user.sh("mkdir a b");
        fs::write(user.home.join("a/large"), Random::new(1).bytes(12 << 20)).unwrap();
        Metered { user, traffic: Traffic::of(&cluster).unwrap(), cluster }
    }

    /// The chunks that the commands upload and download.
    fn cost(&self, commands: &[&str]) -> [u64; 2] {
        let chunks = || [Direction::Up, Direction::Down].map(|direction| self.traffic.chunks(direction).unwrap());
        let before = chunks();
        commands.iter().for_each(|words| drop(self.user.kfs(words).finish().unwrap()));
        let after = chunks();
        [after[0] - before[0], after[1] - before[1]]
    }

    /// Kills a command once a temporary file in `local`, or else on the server, has eight chunks.
    fn interrupt(&self, words: &str, local: Option<&str>) {
        let mut process = self.user.start(&format!("{words} --bwlimit 2M"));
        let has_enough = || match local {
            Some(dir) => !self.user.sh(&format!("find {dir} -name '.kfs-part-*' -size +4095k || true")).is_empty(),
            None => {
                let used: Value =
                    serde_json::from_slice(&self.user.kfs("du --json /").finish().unwrap().stdout).unwrap();
                used["bytes"].as_u64().unwrap() >= 4 << 20
            }
        };
        // The transfer pauses during each check, so that it cannot finish on a slow machine.
        eventually("a part of the file", || {
            process.signal(libc::SIGCONT);
            std::thread::sleep(Duration::from_millis(500));
            process.signal(libc::SIGSTOP);
            has_enough()
        });
        process.kill();
    }
}

/// Changes the first chunk and empties the second, but keeps the size and the time.
const EDIT: &str = "touch -r a/large time; echo edit | dd of=a/large conv=notrunc
    dd if=/dev/zero of=a/large bs=512K seek=1 count=1 conv=notrunc; touch -r time a/large";

fn names(user: &User, dir: &str) -> String {
    user.kfs(&format!("ls {dir}")).finish().unwrap().text()
}

#[test]
fn put_and_get_resume_and_never_mix_versions() {
    let metered = Metered::start();
    let user = &metered.user;
    metered.interrupt("put a/large /", None);
    user.sh(EDIT);
    let [up, _] = metered.cost(&["put a/large /"]);
    assert_eq!(names(user, "/"), "large\n");

    metered.interrupt("get /large b", Some("b"));
    user.sh("echo damage | dd of=$(echo b/.kfs-part-*[^s]) bs=1M seek=1 conv=notrunc");
    // This fills a part of the hole, so the later extents are no longer at the same place in the list.
    let mount = metered.cluster.mount("metered").unwrap();
    for file in [mount.join("large"), user.home.join("a/large")] {
        let file = fs::File::options().write(true).open(file).unwrap();
        file.write_all_at(b"edit", 600_000).and_then(|()| file.sync_all()).unwrap();
    }
    mount.unmount().unwrap();
    let [_, down] = metered.cost(&["get /large b"]);
    // At most 17 are missing. A loaded machine may resend some.
    assert!(up <= 20 && down <= 20, "{up} up, {down} down");
    assert_eq!(user.sh("cmp a/large b/large; ls -A b; stat -c %a {a,b}/large | uniq | wc -l"), "large\n1\n");

    metered.interrupt("get /large b", Some("b"));
    user.sh("echo other >a/large; truncate -s 3M a/large");
    metered.cost(&["put a/large /", "get /large b"]);
    assert_eq!(user.sh("cmp a/large b/large; ls -A b"), "large\n");
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to change groups")]
fn replaced_files_keep_their_access_and_new_ones_gain_none() {
    let user = User::add(shared(), "sync-access");
    let mount = shared().mount("sync-access").unwrap();
    std::os::unix::fs::symlink(mount.join("s"), user.home.join("remote")).unwrap();
    user.sh("mkdir a b; echo 1 >a/small; seq 300000 >a/large; chmod 600 a/*; setfacl -m u:4002:rw a/*");
    user.kfs("put -r a /s").finish().unwrap();
    assert_eq!(user.sh("stat -c %a remote/*; cp a/* b"), "600\n600\n");

    user.sh("chgrp 4100 {remote,b}/*; setfacl -m u:4003:r {remote,b}/*");
    let files = ["remote/small", "remote/large", "b/small", "b/large"].map(|file| user.home.join(file));
    for file in &files {
        rustix::fs::setxattr(file, "user.tag", b"kept", rustix::fs::XattrFlags::empty()).unwrap();
    }
    let before = user.sh("sync remote/*; getfacl {remote,b}/*");
    for upload in ["put a/small a/large /s", "sync a --once"] {
        user.sh("echo more | tee -a a/*");
        user.kfs(upload).finish().unwrap();
        user.kfs("get /s/small /s/large b").finish().unwrap();
        assert_eq!(user.sh("diff -x .kfs a b; diff remote/ b; getfacl {remote,b}/*"), before, "{upload}");
        files.iter().for_each(|file| assert_eq!(rustix::fs::getxattr(file, "user.tag", &mut [0; 9][..]), Ok(4)));
        user.pair(&["a"]);
    }
}

#[test]
fn sync_resumes_and_sends_no_known_content() {
    let metered = Metered::start();
    let user = &metered.user;
    metered.interrupt("sync a --init /s", None);
    user.sh(&format!("{EDIT}; mv a/large a/film"));
    // As after a kill just before the last rename.
    user.kfs(&format!("mv /{} /s", names(user, "/").lines().next().unwrap())).finish().unwrap();
    let [up, _] = metered.cost(&["sync a --once --bwlimit 0"]);
    metered.interrupt("sync b --init /s", Some("b"));
    // As after a stop just before the last rename.
    user.sh("chmod 644 b/.kfs/partial/.kfs-part-*");
    let [_, down] = metered.cost(&["sync b --once --bwlimit 0"]);
    assert!(up <= 20 && down <= 20, "{up} up, {down} down");
    user.assert_equal("a", "b");
    assert_eq!(names(user, "/") + &user.sh("find b -name '.kfs-part-*'"), "s\n");

    let both = ["sync a --once", "sync b --once"];
    fs::write(user.home.join("a/photo"), Random::new(2).bytes(400_000)).unwrap();
    metered.cost(&both);
    user.sh("cp a/film a/film2; cp a/photo a/photo2");
    assert_eq!(metered.cost(&both), [0, 0], "copies");
    user.sh("echo line | tee -a a/{film,photo}");
    assert_eq!(metered.cost(&both), [0, 0], "short appends need no chunk");
    user.sh("mkdir c; cp -p a/* c");
    assert_eq!(metered.cost(&["sync c --once --init /s"]), [0, 0], "pairing");
    // It has the size and the first chunk of a known file.
    user.sh("cp a/film a/similar; echo edit | dd of=a/similar bs=1M seek=5 conv=notrunc; cp a/film c/similar");
    user.sync(&["a", "c", "a", "b"]);
    user.sh("cmp b/film b/similar?*; if cmp b/film b/similar; then false; fi");
    ["b", "c"].iter().for_each(|other| user.assert_equal("a", other));
}

#[test]
fn small_files_overtake_large_ones_and_cancelled_transfers_leave_nothing() {
    let user = User::add(shared(), "sync-overtake");
    user.sh("mkdir a b; seq 300000 >b/down; seq 400000 >a/up");
    user.pair(&["b"]);
    // At this rate, the large files take over half an hour.
    let mut syncer = user.start("sync a --init /s --bwlimit 1K");
    let leftovers = || (names(&user, "/").contains(".kfs-part-"), !user.tree("a/.kfs/partial").is_empty());
    eventually("both transfers", || leftovers() == (true, true));
    user.sh("echo out >a/out");
    user.kfs("put - /s/in").input("in\n").finish().unwrap();
    eventually("the small files", || user.home.join("a/in").exists() && names(&user, "/s") == "down\nin\nout\n");
    eventually("the status", || {
        let status = user.status("a");
        status["state"] == "syncing" && status["pending"]["count"] == 2
    });
    let partial = || user.sh("stat -c '%i %w|%n' a/.kfs/partial/.kfs-part-*[^s] || true");
    let before = partial();
    user.kfs("mv /s/down /s/renamed").finish().unwrap();
    eventually("the same partial file under a new name", || {
        let now = partial();
        now != before && now.lines().count() == 1 && now.split('|').next() == before.split('|').next()
    });
    user.sh("rm a/up");
    user.kfs("rm /s/renamed").finish().unwrap();
    eventually("the cleanup", || user.status("a")["state"] == "synced" && leftovers() == (false, false));
    assert!(syncer.stop(BOUND).unwrap().success());
    assert_eq!(user.sh("ls a"), "in\nout\n");
}

#[test]
fn a_log_arrives_while_it_grows() {
    let user = User::add(shared(), "sync-log");
    user.sh("mkdir a; seq 300000 >a/log");
    user.pair(&["b"]);
    let mut log = fs::File::options().append(true).open(user.home.join("a/log")).unwrap();
    let _syncers = ["sync a --init /s --bwlimit 2M", "sync b"].map(|words| user.start(words));
    let mut sizes = std::collections::BTreeSet::new();
    eventually("two states of the log", || {
        log.write_all(b"line\n").unwrap();
        if let Ok(copy) = fs::read(user.home.join("b/log")) {
            assert!(fs::read(user.home.join("a/log")).unwrap().starts_with(&copy));
            sizes.insert(copy.len());
        }
        sizes.len() == 2
    });
    eventually("the last line", || user.tree("a") == user.tree("b"));
}

#[test]
fn changes_wait_for_the_large_file_that_they_depend_on() {
    let user = User::add(shared(), "sync-order");
    user.sh("mkdir -p a/.git/{refs,objects/{ab,pack}}; cd a; seq 400000 >film
        echo old | tee db db-wal moved other .git/{HEAD,refs/main,objects/ab/loose}");
    user.pair(&["a"]);
    let quota = |size| shared().server_command(&["user", "quota", "sync-order", "--bytes", size]).finish().unwrap();
    quota("3500K");
    user.sh("cd a; seq 300000 | tee db >.git/objects/pack/new.pack; echo newer >.git/refs/main
        cp -p film moved; rm -r film db-wal other .git/objects/ab");
    user.fails("sync a --once", "quota exceeded");
    assert_eq!(names(&user, "/s"), ".git\ndb\ndb-wal\nfilm\nmoved\n");
    assert_eq!(user.kfs("get /s/.git/refs/main /s/.git/objects/ab/loose -").finish().unwrap().text(), "old\nold\n");
    quota("99M");
    user.pair(&["a", "b"]);
    user.assert_equal("a", "b");
}

#[test]
fn get_accepts_an_append_but_no_overwrite_of_what_it_has_read() {
    use std::io::Read;
    use std::process::Stdio;
    const STEP: u64 = 16 << 10;
    let user = User::add(shared(), "get-torn");
    let mount = shared().mount("get-torn").unwrap();
    let file = fs::File::create(mount.join("file")).unwrap();
    // The holes make more extents than one page lists.
    (0..300).for_each(|index| file.write_all_at(b"old", index * STEP).unwrap());
    file.sync_all().unwrap();
    for (offset, succeeds) in [(300 * STEP, true), (0, false)] {
        let mut get = user.kfs("get /file -").command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        get.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        file.write_all_at(b"new", offset).and_then(|()| file.sync_all()).unwrap();
        let output = get.wait_with_output().unwrap();
        let message = String::from_utf8_lossy(&output.stderr);
        assert_eq!((output.status.success(), output.stdout.ends_with(b"new")), (succeeds, succeeds), "{message}");
        assert_eq!(message.contains("changed during the download"), !succeeds);
    }
}

#[test]
fn cp_transfers_content_only_between_a_home_and_a_share() {
    let metered = Metered::start();
    metered.cluster.user_add("member").unwrap();
    metered.cost(&["put -r a /", "snapshot create before", "mkdir /team", "share /team member"]);
    assert_eq!(metered.cost(&["cp -r /a /copy", "cp --at before /a/large /old"]), [0, 0]);
    let [up, down] = metered.cost(&["cp /copy/large /team"]);
    assert!(up >= 24 && down >= 24, "{up} up, {down} down");
    assert_eq!(metered.cost(&["cp /team/large /team/second"]), [0, 0]);
    metered.cost(&["get /old /team/second b"]);
    metered.user.sh("cmp a/large b/old && cmp a/large b/second");
}
