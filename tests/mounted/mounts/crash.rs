//! Servers, mounts and brokers recover from kills and outages without losing acknowledged changes.

use crate::executable;
use harness::cluster::{Mount, READY_BOUND, is_mounted, is_root};
use harness::tree::{self, Random};
use harness::{Cluster, command, run, sh};
use kfs_client::unheld_journals;
use std::ffi::OsStr;
use std::fs;
use std::io::Write;
use std::os::fd::IntoRawFd;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

/// The content of file `i` in the tests below: 0 bytes to 300 KB.
fn content(i: usize) -> Vec<u8> {
    Random::new(i as u64).bytes(i * 7919 % 300_000)
}

/// Only a successful close acknowledges a write, and `fs::write` ignores its result.
fn write_and_close(path: &Path, text: &str) -> std::io::Result<()> {
    let mut file = fs::File::create(path)?;
    file.write_all(text.as_bytes())?;
    // SAFETY: `into_raw_fd` gives up the descriptor, so it is closed once.
    match unsafe { libc::close(file.into_raw_fd()) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}

fn cluster_with(user: &str) -> Cluster {
    let cluster = Cluster::start(&executable()).expect("the cluster starts");
    cluster.user_add(user).expect("the user can be added");
    cluster
}

/// Waits until the mount holds a delegation of `dir` and completes changes in it locally.
fn wait_for_delegation(cluster: &Cluster, mount: &Mount, dir: &str) {
    let waits = || cluster.counter(mount, "waits").unwrap();
    // Use a new name each time, because an earlier name's absence is cached even without the full listing.
    let mut tries = 0;
    let is_delegated = || {
        tries += 1;
        let (before, file) = (waits(), mount.join(dir).join(format!("tried{tries}")));
        fs::write(&file, "tried").unwrap();
        fs::remove_file(&file).unwrap();
        (waits() == before).then_some(())
    };
    run::wait_for("the directory to be delegated", READY_BOUND, is_delegated).unwrap();
}

#[test]
fn a_server_killed_in_mid_write_loses_nothing_acknowledged() {
    // The embedded broker must retain the total and its resent copies, because the server may never reach a checkpoint.
    const FILES: usize = 75;
    let content = |i: usize| Random::new(i as u64).bytes(i * 7919 % 16_000);
    let mut cluster = cluster_with("writer");
    let mount = cluster.mount_with("writer", "timeout=60").unwrap();
    std::thread::scope(|scope| {
        let ((kill, kills), mount) = (std::sync::mpsc::sync_channel(0), &mount);
        scope.spawn(move || {
            for i in 0..FILES {
                // An outage shorter than the timeout shows as a pause, never as an error.
                fs::write(mount.join(format!("file{i}")), content(i))
                    .unwrap_or_else(|error| panic!("file{i}: {error}"));
                if i % 20 == 19 {
                    kill.send(i).unwrap();
                }
            }
        });
        for i in kills {
            cluster.kill_server();
            cluster.start_server().unwrap_or_else(|error| panic!("the start after file{i}: {error:#}"));
        }
    });

    // Restart once more, so that the reads below see replayed state.
    cluster.kill_server();
    cluster.start_server().unwrap();
    let cold = cluster.mount("writer").unwrap();
    for i in 0..FILES {
        for mount in [&cold, &mount] {
            let read = fs::read(mount.join(format!("file{i}"))).unwrap_or_else(|error| panic!("file{i}: {error}"));
            assert!(read == content(i), "file{i} has {} bytes, not {}", read.len(), content(i).len());
        }
    }
}

#[test]
fn a_server_restarts_after_a_clean_stop() {
    let mut cluster = cluster_with("orderly");
    let mount = cluster.mount("orderly").unwrap();
    for i in 0..5 {
        fs::write(mount.join(format!("file{i}")), content(i + 10)).unwrap();
        cluster.stop_server().unwrap();
        cluster.start_server().unwrap();
    }
    let cold = cluster.mount("orderly").unwrap();
    for i in 0..5 {
        assert!(fs::read(cold.join(format!("file{i}"))).unwrap() == content(i + 10));
    }
}

#[test]
fn a_killed_mount_restarts_without_exposing_the_underlying_directory() {
    let cluster = cluster_with("killed");
    let mut mount = cluster.mount("killed").unwrap();
    for i in 0..40 {
        fs::write(mount.join(format!("file{i}")), content(i)).unwrap();
    }
    let mut saved = Vec::new();
    // The second round kills the restarted daemon.
    for killed in 0..2 {
        mount.signal(libc::SIGKILL);
        mount.wait_gone().unwrap();
        run::wait_for("the mount to come back", READY_BOUND, || {
            let name = format!("saved{killed}-{}", saved.len());
            let done = write_and_close(&mount.join(&name), &name);
            let is_back = done.is_ok() && fs::read(mount.join("file0")).is_ok();
            saved.extend(done.is_ok().then_some(name));
            is_back.then_some(())
        })
        .unwrap();
        mount.refresh_pid().unwrap();
    }
    for i in 0..40 {
        assert!(fs::read(mount.join(format!("file{i}"))).unwrap() == content(i), "file{i}");
    }
    mount.unmount().unwrap();
    assert!(!is_mounted(mount.path()));
    if !is_root() {
        // fusermount3 cannot mount beneath a dead mount, so the underlying directory is briefly exposed.
        return;
    }
    tree::lists(mount.path(), &[]).expect("the directory below has stayed empty");
    let other = cluster.mount("killed").unwrap();
    for name in saved {
        assert_eq!(fs::read_to_string(other.join(&name)).unwrap(), name);
    }
}

/// Other mounts wait until the killed one has restarted and replayed its journal, so they never see a partial state.
#[test]
fn others_see_all_changes_that_a_killed_mount_acknowledged() {
    let cluster = cluster_with("half");
    let mut mount = cluster.mount("half").unwrap();
    let other = cluster.mount("half").unwrap();
    for round in 0..4 {
        let dir = format!("dir{round}");
        fs::create_dir(mount.join(&dir)).unwrap();
        let names: Vec<String> = (10..40).map(|i| format!("file{i}")).collect();
        for name in &names {
            fs::write(mount.join(&dir).join(name), name).unwrap();
        }
        mount.signal(libc::SIGKILL);
        for name in &names {
            let read = fs::read_to_string(other.join(&dir).join(name));
            assert_eq!(read.unwrap_or_else(|error| panic!("{dir}/{name}: {error}")), *name);
        }
        mount.wait_gone().unwrap();
        run::wait_for("the mount to come back", READY_BOUND, || fs::read(mount.join(&dir).join("file10")).ok())
            .unwrap();
        mount.refresh_pid().unwrap();
    }
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to remount")]
fn a_killed_mount_restarts_with_its_current_path_and_flags() {
    let cluster = cluster_with("moved");
    let above = cluster.mountpoint().unwrap();
    fs::create_dir(above.join("before")).unwrap();
    let dir = above.join("before/mount");
    fs::create_dir(&dir).unwrap();
    let mount = cluster.mount_at("moved", "noexec", &dir).unwrap();
    fs::write(mount.join("file"), "content").unwrap();
    let flags = rustix::mount::MountFlags::RDONLY | rustix::mount::MountFlags::NOSUID;
    rustix::mount::mount_remount(&dir, rustix::mount::MountFlags::BIND | flags, c"").unwrap();
    fs::rename(above.join("before"), above.join("after")).unwrap();
    mount.signal(libc::SIGKILL);
    mount.wait_gone().unwrap();
    let file = above.join("after/mount/file");
    run::wait_for("the mount to come back", READY_BOUND, || fs::read(&file).ok()).unwrap();
    assert_eq!(fs::write(&file, "").unwrap_err().raw_os_error(), Some(libc::EROFS));
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
    let line = mounts.lines().find(|line| line.contains("after/mount")).unwrap();
    assert!(line.contains(" ro,nosuid") && !line.contains("noexec"), "{line}");
    rustix::mount::unmount(above.join("after/mount"), rustix::mount::UnmountFlags::empty()).unwrap();
}

#[test]
fn a_killed_mount_does_not_restart_after_an_unmount() {
    let mut cluster = cluster_with("unwanted");
    let mount = cluster.mount_with("unwanted", "timeout=2").unwrap();
    cluster.kill_server();
    mount.signal(libc::SIGKILL);
    mount.wait_gone().unwrap();
    // Wait until the restarted daemon is trying to log in.
    std::thread::sleep(Duration::from_secs(13));
    let processes = || {
        let found = Command::new("pgrep").args(["-f", "--"]).arg(mount.path()).output().unwrap();
        String::from_utf8_lossy(&found.stdout).into_owned()
    };
    assert!(is_mounted(mount.path()) && !processes().is_empty());
    mount.unmount().unwrap();
    cluster.start_server().unwrap();
    run::wait_for("its processes to end", READY_BOUND, || processes().is_empty().then_some(())).unwrap();
    assert!(!is_mounted(mount.path()));
}

#[test]
fn a_dead_mount_is_replaced_by_the_next_one() {
    let cluster = cluster_with("dead");
    let mount = cluster.mount("dead").unwrap();
    fs::write(mount.join("file"), "kept").unwrap();
    mount.leave_dead().unwrap();
    // The first call can get ECONNABORTED.
    let errors = [(); 2].map(|()| fs::read(mount.join("file")).unwrap_err().raw_os_error());
    assert_eq!(errors[1], Some(libc::ENOTCONN));
    let again = cluster.mount_at("dead", "", mount.path()).unwrap();
    assert_eq!(fs::read(again.join("file")).unwrap(), b"kept");
    assert_eq!(fs::read_to_string("/proc/self/mountinfo").unwrap().matches(mount.path().to_str().unwrap()).count(), 1);
}

#[test]
fn a_broker_that_comes_back_is_used_again() {
    crate::in_own_process(|| {
        let mut cluster = Cluster::start_with_own_broker(&executable()).unwrap();
        cluster.user_add("patient").unwrap();
        let mount = cluster.mount_with("patient", "timeout=120").unwrap();
        fs::write(mount.join("before"), "before").unwrap();
        cluster.broker.down().unwrap();
        std::thread::scope(|scope| {
            let during = scope.spawn(|| fs::write(mount.join("during"), content(33)));
            std::thread::sleep(Duration::from_secs(3));
            cluster.broker.up().unwrap();
            during.join().unwrap().expect("an outage shorter than the timeout is only a pause");
        });
        fs::write(mount.join("after"), "after").unwrap();
        let cold = cluster.mount("patient").unwrap();
        assert_eq!(fs::read(cold.join("before")).unwrap(), b"before");
        assert!(fs::read(cold.join("during")).unwrap() == content(33));
        assert_eq!(fs::read(cold.join("after")).unwrap(), b"after");
    });
}

#[test]
fn with_the_sync_option_completed_calls_survive_a_kill() {
    let cluster = cluster_with("strict");
    let mount = cluster.mount_with("strict", "sync").unwrap();
    let mut open = fs::File::create(mount.join("file")).unwrap();
    for word in ["written", " and not closed"] {
        open.write_all(word.as_bytes()).unwrap();
    }
    fs::create_dir(mount.join("dir")).unwrap();
    mount.kill().unwrap();
    let other = cluster.mount("strict").unwrap();
    assert_eq!(fs::read_to_string(other.join("file")).unwrap(), "written and not closed");
    assert!(other.join("dir").is_dir());
}

#[test]
fn a_background_mount_waits_for_broker_and_server() {
    crate::in_own_process(|| {
        let mut cluster = Cluster::start_with_own_broker(&executable()).unwrap();
        cluster.user_add("early").unwrap();
        cluster.stop_server().unwrap();
        cluster.broker.down().unwrap();
        let mut dirs = Vec::new();
        for (options, code) in [("timeout=2", 1), ("timeout=10,bg", 0)] {
            let dir = cluster.mountpoint().unwrap();
            let finished = cluster.mount_command("early", options, &dir).run().unwrap();
            assert_eq!(finished.code(), code, "{}", finished.stderr);
            assert!(finished.stderr.contains("no Kafka broker is reachable"), "{}", finished.stderr);
            assert!(!is_mounted(&dir));
            dirs.push(dir);
        }
        // Programs are not blocked by the pending mount, and `kfs status` reports it.
        fs::write(dirs[1].join("too early"), "below").unwrap();
        let place = format!("on {} ", dirs[1].display());
        let status_line = |cluster: &Cluster| {
            let status = cluster.command("kfs").arg("status").arg(&dirs[1]).output().unwrap().stdout;
            let status = String::from_utf8(status).unwrap();
            status.lines().skip_while(|line| !line.contains(&place)).nth(1).map(str::to_owned)
        };
        let report = run::wait_for("kfs status to show it", READY_BOUND, || status_line(&cluster)).unwrap();
        assert!(report.contains("not mounted yet") && report.contains("no Kafka broker is reachable"), "{report}");
        cluster.broker.up().unwrap();
        // Give the mount time to reach the broker while there is no server.
        std::thread::sleep(Duration::from_secs(5));
        cluster.start_server().unwrap();
        let mount = run::wait_for("the mount to come", READY_BOUND, || Mount::at(&dirs[1])).unwrap();
        fs::write(mount.join("file"), "content").unwrap();
        assert!(!status_line(&cluster).unwrap().contains("not mounted yet"));
        assert!(!mount.join("too early").exists());
        mount.unmount().unwrap();
        assert_eq!(fs::read(dirs[1].join("too early")).unwrap(), b"below");
        assert!(!is_mounted(&dirs[0]));
    });
}

/// When a lookup fails, the kernel drops the entry and detaches the mounts below it.
#[test]
#[cfg_attr(unprivileged, ignore = "needs root to mount inside of a mount")]
fn a_nested_mount_survives_a_server_outage() {
    let mut cluster = cluster_with("carrying");
    let mount = cluster.mount_with("carrying", "timeout=2").unwrap();
    let inner = mount.join("above/inner");
    fs::create_dir_all(&inner).unwrap();
    sh(cluster.dir(), "mount -t tmpfs kfs-test \"$1\"", &[&inner]).unwrap();
    fs::write(inner.join("file"), "inside").unwrap();
    cluster.kill_server();
    let begun = Instant::now();
    // Keep reading until all leases have expired.
    while begun.elapsed() < Duration::from_secs(20) {
        let _ = fs::read(inner.join("file"));
        std::thread::sleep(Duration::from_millis(500));
    }
    assert!(is_mounted(&inner));
    cluster.start_server().unwrap();
    let read = || fs::read(inner.join("file")).ok();
    assert_eq!(run::wait_for("the way there", READY_BOUND, read).unwrap(), b"inside");
    rustix::mount::unmount(&inner, rustix::mount::UnmountFlags::empty()).unwrap();
}

/// When a lookup fails, the kernel treats the directory as deleted, even for processes that work in it.
#[test]
fn a_working_directory_survives_a_server_outage() {
    let mut cluster = cluster_with("working");
    let mount = cluster.mount_with("working", "timeout=2").unwrap();
    let dir = mount.join("above/dir");
    fs::create_dir_all(&dir).unwrap();
    let mut worker = Command::new("sleep").arg("300").current_dir(&dir).spawn().unwrap();
    cluster.kill_server();
    let failed_stat = || fs::metadata(&dir).err().filter(|error| error.raw_os_error() == Some(libc::ETIMEDOUT));
    let failed_stat = run::wait_for("a look that fails", READY_BOUND, failed_stat);
    let works_in = fs::read_link(format!("/proc/{}/cwd", worker.id()));
    worker.kill().unwrap();
    worker.wait().unwrap();
    failed_stat.unwrap();
    assert_eq!(works_in.unwrap(), fs::canonicalize(mount.path()).unwrap().join("above/dir"));
}

#[test]
fn while_the_server_is_away_waits_are_bounded_and_interruptible() {
    let mut cluster = cluster_with("waiting");
    let mount = cluster.mount_with("waiting", "timeout=10").unwrap();
    fs::write(mount.join("file"), "content").unwrap();
    // Open before the outage. After a stall of 8 s, the lease would be gone and the open would need the server.
    let file = fs::OpenOptions::new().write(true).open(mount.join("file")).unwrap();
    cluster.kill_server();

    let start = Instant::now();
    // Local completion continues for a few seconds, but setting the size needs the server.
    let error = file.set_len("content".len() as u64).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(libc::ETIMEDOUT), "{error}");
    assert!(start.elapsed() < Duration::from_secs(30), "{:?}", start.elapsed());

    // A process that waits is ended by Ctrl-C (SIGINT, default action) and by kill -9 well before the timeout.
    let hard_dir = cluster.mountpoint().unwrap();
    cluster.start_server().unwrap();
    let hard = cluster.mount_at("waiting", "hard", &hard_dir).unwrap();
    let _ = fs::read_dir(hard.path()).unwrap().count();
    cluster.kill_server();
    for signal in [libc::SIGINT, libc::SIGKILL] {
        let mut child = Command::new("truncate").arg("-s7").arg(hard.join("file")).process_group(0).spawn().unwrap();
        std::thread::sleep(Duration::from_secs(1));
        assert!(child.try_wait().unwrap().is_none(), "truncate waits while there is no server");
        // SAFETY: a plain system call; the child has not been waited for, so the pid is its own.
        unsafe { libc::kill(child.id() as libc::pid_t, signal) };
        run::wait_for("the end of a waiting truncate", Duration::from_secs(5), || child.try_wait().unwrap()).unwrap();
    }

    // Both mounts recover automatically when the server returns.
    cluster.start_server().unwrap();
    for mount in [&mount, &hard] {
        run::wait_for("the mount to go on", Duration::from_secs(60), || {
            fs::write(mount.join("afterwards"), "works").ok()
        })
        .unwrap();
        assert_eq!(fs::read(mount.join("file")).unwrap(), b"content");
    }
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to call umount")]
fn a_hard_mount_allows_stat_and_unmount_without_a_server() {
    let mut cluster = cluster_with("hard");
    let mount = cluster.mount_with("hard", "hard,umount_timeout=3").unwrap();
    cluster.user_add("unused").unwrap();
    let unused = cluster.mount_with("unused", "hard,umount_timeout=3").unwrap();
    fs::write(mount.join("file"), "content").unwrap();
    wait_for_delegation(&cluster, &mount, "");
    cluster.kill_server();
    // This write completes locally and stays unsent.
    fs::write(mount.join("unsent"), "kept").unwrap();
    // Let the leases expire.
    std::thread::sleep(Duration::from_secs(12));
    let bound = Duration::from_secs(30);
    for (program, dir) in [("df", unused.path()), ("df", mount.path()), ("stat", mount.path())] {
        command::run(Command::new(program).arg(dir), bound).unwrap().done().unwrap();
    }
    // Ignore the exit code: the command may also query a mount that another test has stopped.
    let status = |cluster: &Cluster| command::run(cluster.command("kfs").arg("status"), bound).unwrap().text();
    let message = status(&cluster);
    assert!(!message.contains("unsent changes") && message.contains("create \"unsent\""), "{message}");
    // Run the helper that umount(8) would call.
    let mut helper = cluster.command("kfs-mount");
    helper.args(["--as-helper", "umount.fuse.kfs"]).arg(mount.path());
    let unmounted = command::run(&mut helper, bound).unwrap();
    assert!(!is_mounted(mount.path()));
    let message = unmounted.stderr;
    assert!(message.contains("changes, ") && !message.contains("did not respond"), "{message}");
    mount.wait_gone().unwrap();
    assert!(status(&cluster).contains("unsent changes"), "{}", status(&cluster));
    cluster.start_server().unwrap();
    assert_eq!(fs::read(cluster.mount("hard").unwrap().join("unsent")).unwrap(), b"kept");
    assert!(!status(&cluster).contains("unsent changes"), "{}", status(&cluster));
}

#[test]
fn sigterm_drains_and_unmounts() {
    let cluster = cluster_with("terminated");
    let mount = cluster.mount("terminated").unwrap();
    for i in 0..20 {
        fs::write(mount.join(format!("file{i}")), content(i)).unwrap();
    }
    mount.signal(libc::SIGTERM);
    mount.wait_gone().unwrap();
    assert!(!is_mounted(mount.path()));
    let again = cluster.mount("terminated").unwrap();
    for i in 0..20 {
        assert!(fs::read(again.join(format!("file{i}"))).unwrap() == content(i));
    }
    again.unmount().unwrap();
}

#[test]
fn a_second_server_on_one_data_directory_is_refused() {
    let mut cluster = cluster_with("single");
    let pid = cluster.server().pid().to_string();
    let line = cluster.server_command(&["run"]).refused(1).unwrap();
    assert!(line.contains(&pid), "{line:?} names the process that has it, {pid}");
    // The first server is unaffected.
    let mount = cluster.mount("single").unwrap();
    fs::write(mount.join("file"), "x").unwrap();
    tree::lists(mount.path(), &[OsStr::new("file")]).unwrap();
    let ls = command::run(Command::new("ls").arg(mount.path()), Duration::from_secs(10)).unwrap().done().unwrap();
    assert_eq!(ls.text(), "file\n");
}

/// A thread that writes the journal hangs on the frozen disk, so the process can neither exit nor release the journal.
#[test]
#[cfg_attr(unprivileged, ignore = "needs root to freeze a file system")]
fn a_killed_mount_on_a_frozen_disk_restarts_after_the_thaw() {
    let cluster = cluster_with("frozen");
    sh(
        cluster.dir(),
        "truncate -s 64M disk && mkfs.ext4 -qF disk && mkdir state-disk && mount -o loop disk state-disk",
        &[],
    )
    .unwrap();
    let disk = cluster.dir().join("state-disk");
    let dir = cluster.mountpoint().unwrap();
    let mounting = cluster.mount_command("frozen", "", &dir).env("XDG_STATE_HOME", &disk);
    let mut mount = Mount::start(mounting, dir).unwrap();
    fs::write(mount.join("before"), "before").unwrap();
    sh(&disk, "fsfreeze -f .", &[]).unwrap();
    let path = mount.path().to_owned();
    let save = move |i: &i32| {
        std::thread::sleep(Duration::from_millis(20));
        write_and_close(&path.join(format!("saved{i}")), &i.to_string()).is_ok()
    };
    let writer = std::thread::spawn(move || (0..400).filter(save).collect::<Vec<i32>>());
    std::thread::sleep(Duration::from_millis(500));
    mount.signal(libc::SIGKILL);
    // Give the supervisor time to find that the daemon is dead but cannot exit.
    std::thread::sleep(Duration::from_secs(8));
    sh(&disk, "fsfreeze -u .", &[]).unwrap();
    let saved = writer.join().unwrap();
    run::wait_for("the mount to come back", READY_BOUND, || fs::read(mount.join("before")).ok()).unwrap();
    mount.refresh_pid().unwrap();
    for i in saved {
        assert_eq!(fs::read_to_string(mount.join(format!("saved{i}"))).unwrap_or_default(), i.to_string());
    }
    mount.unmount().unwrap();
    tree::lists(mount.path(), &[]).expect("the directory below has stayed empty");
    sh(cluster.dir(), "umount -l state-disk", &[]).unwrap();
}

#[test]
fn a_mount_without_a_journal_first_replays_orphaned_journals() {
    let mut cluster = cluster_with("strict");
    let first = cluster.mount("strict").unwrap();
    wait_for_delegation(&cluster, &first, "");
    cluster.kill_server();
    fs::write(first.join("unsent"), "unsent").unwrap();
    first.kill().unwrap();
    // The journal stays locked until the daemon's last thread exits.
    let journals = cluster.dir().join("state/kfs");
    run::wait_for("its journal to be free", READY_BOUND, || unheld_journals(&journals).unwrap().pop()).unwrap();
    cluster.start_server().unwrap();
    let second = cluster.mount_with("strict", "sync").unwrap();
    assert_eq!(unheld_journals(&journals).unwrap().pop(), None);
    assert_eq!(fs::read_to_string(second.join("unsent")).unwrap(), "unsent");
}

#[test]
fn a_mount_without_a_journal_does_not_start_during_another_replay() {
    let cluster = cluster_with("second");
    cluster.mount("second").unwrap().unmount().unwrap();
    let mut files = fs::read_dir(cluster.dir().join("state/kfs")).unwrap().map(|entry| entry.unwrap().path());
    // Hold the replay lock, as a replaying mount does.
    let replay_lock = fs::File::open(files.find(|path| path.extension() == Some(OsStr::new("turn"))).unwrap()).unwrap();
    replay_lock.lock().unwrap();
    let Err(error) = cluster.mount_with("second", "timeout=10,sync") else { panic!("it has begun") };
    assert!(format!("{error:#}").contains("cannot replay an earlier mount's journal"), "{error:#}");
    replay_lock.unlock().unwrap();
    cluster.mount_with("second", "sync").unwrap();
}

#[test]
fn a_damaged_journal_fails_flush_and_its_readable_files_are_recovered() {
    let mut cluster = cluster_with("damaged");
    let first = cluster.mount("damaged").unwrap();
    wait_for_delegation(&cluster, &first, "");
    cluster.kill_server();
    (0..8).for_each(|i| write_and_close(&first.join(format!("unsent{i}")), &i.to_string()).unwrap());
    first.kill().unwrap();
    let journals = cluster.dir().join("state/kfs");
    let journal = run::wait_for("a free journal", READY_BOUND, || unheld_journals(&journals).unwrap().pop()).unwrap();
    fs::OpenOptions::new().write(true).open(journal).unwrap().write_all_at(&[0; 512], 0).unwrap();
    cluster.start_server().unwrap();

    let (second, back) = (cluster.mount("damaged").unwrap(), cluster.dir().join("back"));
    let kept = kfs_client::set_aside(&journals).unwrap().remove(0);
    let kfs = |command: &str, path: &Path| cluster.kfs("damaged", &[command]).arg(path).finish();
    let failures = [kfs("flush", second.path()), kfs("recover", &back)].map(|run| format!("{:#}", run.unwrap_err()));
    for message in failures.into_iter().chain([kfs("status", second.path()).unwrap().text()]) {
        assert!(message.contains(&format!("{} is damaged", kept.display())), "{message}");
    }
    (2..8).for_each(|i| assert_eq!(fs::read_to_string(back.join(format!("unsent{i}"))).unwrap(), i.to_string()));
    fs::remove_file(kept).unwrap();
    kfs("flush", second.path()).unwrap();
}

/// The second mount starts while the first still holds its journal, so it must find that journal later.
fn assert_running_mount_replays_journal(options: &str) {
    let mut cluster = cluster_with("heir");
    let first = cluster.mount("heir").unwrap();
    fs::write(first.join("sent"), "sent").unwrap();
    wait_for_delegation(&cluster, &first, "");
    cluster.kill_server();
    fs::write(first.join("unsent"), "unsent").unwrap();
    first.signal(libc::SIGSTOP);
    cluster.start_server().unwrap();
    let journals = cluster.dir().join("state/kfs");
    let mut paths = fs::read_dir(&journals).unwrap().map(|entry| entry.unwrap().path());
    let journal = paths.find(|path| path.extension().is_some_and(|end| end == "journal")).unwrap();
    let second = cluster.mount_with("heir", options).unwrap();
    assert_eq!(fs::read_to_string(second.join("sent")).unwrap(), "sent");

    // An unreadable journal must not be logged as replayed.
    let unreadable = journal.with_extension("other.journal");
    fs::write(&unreadable, [b'?'; 1000]).unwrap();
    let is_logged =
        |line: String| fs::read_to_string(journals.join("mount.log")).unwrap().contains(&line).then_some(());
    let is_tried = || is_logged(format!("cannot recover the journal {}", unreadable.display()));
    run::wait_for("a try at what cannot be read", 2 * READY_BOUND, is_tried).unwrap();

    sh(cluster.dir(), "umount -i -l \"$1\" || fusermount3 -u -z \"$1\"", &[first.path()]).unwrap();
    first.signal(libc::SIGKILL);
    run::wait_for("what the first one had left", 2 * READY_BOUND, || fs::read_to_string(second.join("unsent")).ok())
        .unwrap();
    first.wait_gone().unwrap();
    let is_replay_logged =
        |journal: &Path| is_logged(format!("replayed another mount's journal in {}", journal.display()));
    run::wait_for("the log to tell of it", READY_BOUND, || is_replay_logged(&journal)).unwrap();
    assert_eq!(is_replay_logged(&unreadable), None);
}

#[test]
fn a_running_mount_replays_a_newly_orphaned_journal() {
    assert_running_mount_replays_journal("");
}

#[test]
fn a_running_mount_without_a_journal_replays_an_orphaned_journal() {
    assert_running_mount_replays_journal("sync");
}

/// Suspends a mount that has unsent changes in `dir`. `None` if `content` reached the log first, as it can under load.
fn suspended_with_unsent(content: &[u8]) -> Option<(Cluster, Mount)> {
    let mut cluster = cluster_with("aside");
    let mount = cluster.mount("aside").unwrap();
    fs::create_dir(mount.join("dir")).unwrap();
    fs::write(mount.join("dir/first"), "first").unwrap();
    wait_for_delegation(&cluster, &mount, "dir");
    cluster.kill_server();
    fs::write(mount.join("dir/unfinished"), content).unwrap();
    fs::rename(mount.join("dir/unfinished"), mount.join("dir/report")).unwrap();
    // Overwrite without truncating, which would wait for the server.
    let first = fs::OpenOptions::new().write(true).open(mount.join("dir/first")).unwrap();
    first.write_all_at(b"newer", 0).unwrap();
    drop(first);
    mount.signal(libc::SIGSTOP);
    cluster.start_server().unwrap();
    let listing = cluster.kfs("aside", &["ls", "-l", "/dir"]).finish().unwrap().text();
    if listing.contains(&content.len().to_string()) {
        // The mount must end first: removing the cluster's directory would wait for it.
        drop(mount);
        return None;
    }
    Some((cluster, mount))
}

/// Another client removes a directory in which a suspended mount has unsent changes.
#[test]
fn rejected_changes_are_recoverable_as_conflicts() {
    let content = content(30);
    let (cluster, mount) = (0..5).find_map(|_| suspended_with_unsent(&content)).expect("the content stays unsent");
    let kfs = |args: &[&str]| cluster.kfs("aside", args);
    kfs(&["rm", "-r", "/dir"]).finish().unwrap();
    mount.signal(libc::SIGCONT);

    let listed = || Some(kfs(&["recover"]).finish().unwrap().text()).filter(|text| text.contains("rename "));
    run::wait_for("what is set aside", 2 * READY_BOUND, listed).unwrap();
    assert!(kfs(&["status"]).finish().unwrap().text().contains("kfs recover"));
    let status = || kfs(&["status"]).arg(mount.path()).finish().unwrap().text();
    let is_listed = || Some(status()).filter(|text| text.contains(r#"write 5 bytes to "dir/first""#));
    let status = run::wait_for("the last conflict", READY_BOUND, is_listed).unwrap();
    assert!(
        status.contains("conflicts: ") && status.contains(r#"rename "dir/unfinished" to "dir/report""#),
        "{status}"
    );
    // Each recovery uses new file names and overwrites nothing.
    for times in 1..=2 {
        let back = cluster.dir().join("back");
        let report = kfs(&["recover"]).arg(&back).finish().unwrap().text();
        assert_eq!(fs::read(back.join("dir/first")).unwrap(), b"newer", "{report}");
        assert_eq!(fs::read(back.join("dir/report")).unwrap(), content, "{report}");
        let found = sh(&back, "find . -type f", &[]).unwrap();
        let files: Vec<Vec<u8>> = found.lines().map(|file| fs::read(back.join(file)).unwrap()).collect();
        for written in [&content[..], b"newer"] {
            assert_eq!(files.iter().filter(|file| *file == written).count(), times, "{report}");
        }
    }
}

/// A laptop that was closed for a while, with changes that it had not sent.
#[test]
fn a_resumed_mount_does_not_overwrite_newer_changes() {
    let cluster = cluster_with("asleep");
    let asleep = cluster.mount("asleep").unwrap();
    let names = ["edited", "replaced", "removed"];
    for name in names {
        fs::write(asleep.join(name), "first").unwrap();
    }
    wait_for_delegation(&cluster, &asleep, "");
    let write_over = |mount: &Mount, name: &str, text: &[u8]| {
        let file = fs::OpenOptions::new().write(true).open(mount.join(name)).unwrap();
        file.write_all_at(text, 0).unwrap();
    };
    write_over(&asleep, "edited", b"older");
    fs::write(asleep.join("draft"), "older").unwrap();
    fs::rename(asleep.join("draft"), asleep.join("replaced")).unwrap();
    fs::remove_file(asleep.join("removed")).unwrap();
    // Suspend the mount before it sends these changes. If some were sent, the other mount sees and overwrites them.
    asleep.signal(libc::SIGSTOP);
    let awake = cluster.mount("asleep").unwrap();
    for name in names {
        match awake.join(name).exists() {
            true => write_over(&awake, name, b"newer"),
            false => fs::write(awake.join(name), "newer").unwrap(),
        }
    }
    awake.unmount().unwrap();
    asleep.signal(libc::SIGCONT);
    // This fsync is ordered after all the unsent changes.
    let after = || {
        let file = fs::File::create(asleep.join("after")).ok()?;
        file.sync_all().ok()
    };
    run::wait_for("the mount to be back", 2 * READY_BOUND, after).unwrap();
    for name in names {
        let text = cluster.kfs("asleep", &["get", name, "-"]).finish().unwrap().text();
        assert_eq!(text, "newer", "{name}");
    }
}

#[test]
fn status_says_whether_cached_files_are_readable_in_an_outage() {
    let mut cluster = cluster_with("offline");
    let (strict, stale) = (cluster.mount("offline").unwrap(), cluster.mount_with("offline", "offline_reads").unwrap());
    let read = || sh(stale.path(), "ls -lR; cat dir/link; cksum dir/large", &[]).unwrap();
    sh(strict.path(), "mkdir dir; cd dir; echo cached > note; ln -s note link; seq 200000 > large", &[]).unwrap();
    let online = read();
    cluster.kill_server();
    for (mount, effect) in [(&strict, "even on cached files"), (&stale, "cached data is readable")] {
        sh(cluster.dir(), "ls -ld \"$1\"; df \"$1\"", &[mount.path()]).unwrap();
        let status = || cluster.kfs("offline", &["status"]).arg(mount.path()).finish().unwrap().text();
        let status =
            run::wait_for("the outage", 2 * READY_BOUND, || Some(status()).filter(|text| text.contains("OFFLINE")))
                .unwrap();
        assert!(status.contains(effect), "{status}");
    }
    assert_eq!(read(), online);
    cluster.start_server().unwrap();
}
