//! Open files and saves, when a mount is replaced or killed.

use crate::{executable, in_own_process, mounted, shared};
use harness::broker::Broker;
use harness::cluster::{READY_BOUND, is_root};
use harness::distance::Distance;
use harness::{Cluster, Mount, Process, run, tree};
use std::fs::{self, File};
use std::io::Write;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

fn status(dir: &Path) -> String {
    shared().shell(r#"kfs status "$1""#).arg(dir).finish().unwrap().text()
}

/// The error of a flush that must fail. The next one must succeed.
pub fn failed_flush(dir: &Path) -> String {
    let flush = || shared().shell(r#"kfs flush "$1""#).arg(dir);
    let failed = flush().run().unwrap();
    assert_eq!(failed.code(), 1, "{failed:?}");
    flush().finish().unwrap();
    failed.stderr
}

#[test]
fn a_busy_mount_is_replaced_and_its_open_files_stay_usable() {
    in_own_process(|| {
        shared().user_add("upgrader").unwrap();
        let old = shared().mount_with("upgrader", "noexec,umask=027,timeout=45s,cache=8M").unwrap();
        fs::write(old.join("note"), "text").unwrap();
        let mut log = File::create(old.join("log")).unwrap();
        log.write_all(b"before ").unwrap();
        let replace = |args: &str| shared().shell(&format!(r#"kfs-mount --replace {args} "$1""#)).arg(old.path());
        let wrong = shared().dir().join("upgrader.wrong");
        fs::copy(shared().password_file("upgrader"), &wrong).unwrap();
        fs::write(&wrong, Cluster::password("another")).unwrap();
        replace(&format!("-o password_file={}", wrong.display())).refused(1).unwrap();
        assert!(status(old.path()).contains(&format!("{} (pid {})", old.path().display(), old.pid())));

        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while is_root() && !is_done.load(Ordering::Relaxed) {
                    assert_eq!(fs::read_to_string(old.join("note")).unwrap(), "text");
                    std::thread::sleep(std::time::Duration::from_micros(200));
                }
            });
            let replaced = replace("").finish();
            is_done.store(true, Ordering::Relaxed);
            replaced.unwrap();
        });
        assert!(status(old.path()).contains(&format!("the earlier mount (pid {})", old.pid())));
        log.write_all(b"after").unwrap();
        let check = r#"kfs flush "$1"; stat -c %a "$1/note"; findmnt -no OPTIONS "$1""#;
        let shown = shared().shell(check).arg(old.path()).finish().unwrap().text();
        assert!(shown.starts_with("640\n") && shown.contains("noexec") && shown.lines().count() == 2, "{shown}");
        assert_eq!(fs::read_to_string(old.join("log")).unwrap(), "before after");
        drop(log);
        old.wait_gone().unwrap();
        assert!(!status(old.path()).contains("earlier mount"));
        Mount::at(old.path()).expect("the new mount stays").unmount().unwrap();
    });
}

#[test]
#[ignore = "needs Apache Kafka"]
fn a_mount_whose_queue_is_never_empty_is_replaced() {
    let cluster = Cluster::start_small(&executable(), |_| Broker::far_kafka(Distance::of_ms(50))).unwrap();
    cluster.user_add("steady").unwrap();
    let old = cluster.mount_with("steady", "umount_timeout=30").unwrap();
    let (dir, is_done) = (File::open(old.path()).unwrap(), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for number in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                rustix::fs::mkdirat(&dir, format!("{number}"), 0o755.into()).unwrap();
                std::thread::sleep(std::time::Duration::from_millis(15));
            }
        });
        let replaced = cluster.shell(r#"kfs-mount --replace "$1""#).arg(old.path()).finish();
        is_done.store(true, Ordering::Relaxed);
        replaced.unwrap();
    });
    drop(dir);
    old.wait_gone().unwrap();
    Mount::at(old.path()).expect("the new mount stays").unmount().unwrap();
}

#[test]
fn a_killed_mount_names_its_open_files_and_how_to_restore_an_emptied_one() {
    in_own_process(|| {
        let mut mount = mounted("interrupted");
        shared().user_add("interrupted-peer").unwrap();
        let prepare = r#"cd "$1"; mkdir team; kfs share team interrupted-peer
            for file in "it's mine" team/plan log closed; do echo old >"$file"; done; kfs flush .; sleep 1.2"#;
        shared().shell(prepare).arg(mount.path()).finish().unwrap();
        let mut open = Vec::from_iter(["it's mine", "team/plan"].map(|name| File::create(mount.join(name)).unwrap()));
        open.push(File::options().append(true).open(mount.join("log")).unwrap());
        open.push(File::create(mount.join("deleted")).unwrap());
        fs::remove_file(mount.join("deleted")).unwrap();
        mount.signal(libc::SIGKILL);
        mount.wait_gone().unwrap();
        drop(open);
        run::wait_for("the mount to come back", READY_BOUND, || fs::read(mount.join("closed")).ok()).unwrap();
        mount.refresh_pid().unwrap();
        let flush = || shared().shell(r#"kfs flush "$1""#).arg(mount.path()).run().unwrap().stderr;
        let error = run::wait_for("a flush", READY_BOUND, || Some(flush()).filter(|error| error.contains("killed")));
        let (error, status) = (error.unwrap(), status(mount.path()));
        let log = fs::read_to_string(shared().dir().join("state/kfs/mount.log")).unwrap();
        for text in [&error, &status, &log] {
            let named = Vec::from_iter(text.lines().filter(|line| line.contains("was open for writing")));
            let count = |part: &str| named.iter().filter(|line| line.contains(part)).count();
            assert_eq!([named.len(), count("/log\""), count("kfs restore")], [3, 1, 2], "{text}");
        }
        for (_, command) in error.lines().filter_map(|line| line.split_once("run: ")) {
            shared().shell(command).finish().unwrap();
        }
        for name in ["it's mine", "team/plan"] {
            assert_eq!(fs::read_to_string(mount.join(name)).unwrap(), "old\n", "{name}");
        }
        assert_eq!(flush(), "");
    });
}

#[test]
fn a_killed_foreground_mount_covers_its_directory_until_the_next_one() {
    shared().user_add("foreground").unwrap();
    let dir = shared().mountpoint().unwrap();
    let mut command = shared().mount_command("foreground", "", &dir).arg("-f").command;
    let _service = Process::start("kfs-mount", &mut command, &shared().dir().join("foreground.log")).unwrap();
    let killed = run::wait_for("the mount", READY_BOUND, || Mount::at(&dir)).unwrap();
    fs::write(dir.join("before"), "kept").unwrap();
    killed.signal(libc::SIGKILL);
    assert_stays_dead(&dir);

    let mount = shared().mount_at("foreground", "", &dir).unwrap();
    assert_eq!(fs::read_to_string(dir.join("before")).unwrap(), "kept");
    mount.unmount().unwrap();
    tree::lists(&dir, &[]).unwrap();
}

#[test]
fn a_mount_that_cannot_restart_covers_its_directory_until_the_next_one() {
    let whole = mounted("unrestartable");
    fs::create_dir(whole.join("part")).unwrap();
    let dir = shared().mountpoint().unwrap();
    let killed = mount_source("unrestartable", &format!("{}/part", shared().source("unrestartable")), &dir);
    fs::rename(whole.join("part"), whole.join("moved")).unwrap();
    killed.signal(libc::SIGKILL);
    assert_stays_dead(&dir);

    let mount = shared().mount_at("unrestartable", "", &dir).unwrap();
    assert!(dir.join("moved").is_dir());
    mount.unmount().unwrap();
    tree::lists(&dir, &[]).unwrap();
}

/// Waits until the killed mount's supervisor has ended too. Programs must then get errors.
fn assert_stays_dead(dir: &Path) {
    let has_ended = || !Command::new("pgrep").args(["-f", "--"]).arg(dir).output().unwrap().status.success();
    run::wait_for("the mount's processes to end", READY_BOUND, || has_ended().then_some(())).unwrap();
    assert_eq!(fs::read_dir(dir).unwrap_err().raw_os_error(), Some(libc::ENOTCONN));
    assert_eq!(fs::write(dir.join("result"), "").unwrap_err().raw_os_error(), Some(libc::ENOTCONN));
}

fn mount_source(user: &str, source: &str, dir: &Path) -> Mount {
    let command = shared().shell(r#"kfs-mount -o "password_file=$1" "$2" "$3""#);
    Mount::start(command.arg(shared().password_file(user)).arg(source).arg(dir), dir.to_owned()).unwrap()
}

/// Unless the kernel can swap the mounts, a program can enter the bare directory between them.
#[test]
fn saves_during_a_restart_are_reported_and_do_not_block_a_mount() {
    shared().user_add("strays").unwrap();
    let dir = shared().mountpoint().unwrap();
    let bare = File::open(&dir).unwrap();
    let killed = shared().mount_at("strays", "", &dir).unwrap();
    killed.leave_dead().unwrap();
    // Not even root can swap in a mount with so long a source.
    let mount = mount_source("strays", &(shared().source("strays") + &"/".repeat(256)), &dir);
    fs::write(format!("/proc/self/fd/{}/result", bare.as_raw_fd()), "42").unwrap();

    // The next mount reports what this one has found.
    run::wait_for("the status", READY_BOUND, || status(&dir).contains("LOSS").then_some(())).unwrap();
    mount.kill().unwrap();
    let mount = shared().mount_at("strays", "", &dir).unwrap();
    assert!(status(&dir).contains("LOSS"), "the kill has erased the loss");
    mount.unmount().unwrap();
    shared().user_add("strays-other").unwrap();
    let other = shared().mount_at("strays-other", "", &dir).unwrap();
    shared().shell(r#"kfs flush "$1""#).arg(&dir).finish().unwrap();
    other.unmount().unwrap();
    let _mount = shared().mount_at("strays", "", &dir).unwrap();
    let error = failed_flush(&dir);
    let line = error.lines().find(|line| line.contains("\"result\"")).expect(&error);
    let (_, moved_to) = line.split_once("copy them back from ").expect(line);
    assert_eq!(fs::read_to_string(Path::new(moved_to).join("result")).unwrap(), "42");
}
