//! Sync under crashes, outages, a server restore and exhausted resources.

use super::*;
use crate::storage::disk_full::small_disk;
use crate::{executable, number};
use std::collections::BTreeSet;

/// Appends, renames and deletes at random, and tracks the lines that must survive.
struct Editor {
    random: Random,
    wanted: BTreeSet<String>,
}

impl Editor {
    /// Errors are races with sync.
    fn edit(&mut self, root: &Path) -> std::io::Result<()> {
        let mut pick = || root.join(format!("d{}/f{}", self.random.below(3), self.random.below(3)));
        let (file, other) = (pick(), pick());
        let (dir, unique) = (file.parent().unwrap(), self.random.number().to_string());
        let rename = |from: &Path, to: &Path| {
            use rustix::fs::{CWD, RenameFlags, renameat_with};
            Ok(renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE)?)
        };
        match self.random.below(10) {
            0 | 1 => rename(&file, &other),
            2 => rename(dir, &root.join(unique)),
            3 => {
                // Outside the folder, sync cannot change it between reading and deleting.
                let outside = root.with_file_name(unique);
                rename(&file, &outside)?;
                fs::read_to_string(&outside).unwrap().lines().for_each(|line| _ = self.wanted.remove(line));
                fs::remove_file(outside)
            }
            _ => fs::create_dir_all(dir).and_then(|()| self.append(&file)),
        }
    }

    fn append(&mut self, path: &Path) -> std::io::Result<()> {
        let line = self.random.number().to_string();
        let mut file = fs::File::options().create(true).append(true).open(path)?;
        file.write_all(format!("{line}\n").as_bytes())?;
        file.sync_all()?;
        self.wanted.insert(line);
        // Sync may have replaced the file on the mount. The trees are final only once its conflict copy exists.
        eventually("the conflict copy", || file.metadata().unwrap().nlink() > 0);
        Ok(())
    }
}

#[test]
fn three_folders_and_a_mount_converge_across_kills_and_an_outage() {
    crate::in_own_process(|| {
        let mut cluster = Cluster::start_with_own_broker(&executable()).unwrap();
        let (user, folders) = (User::add(&cluster, "chaos"), ["a", "b", "c"]);
        user.pair(&folders);
        let mount = cluster.mount_with("chaos", "hard").unwrap();
        let roots = [&folders.map(|folder| user.home.join(folder))[..], &[mount.join("s")]].concat();
        let start = |folder: &str| user.start(&format!("sync {folder} --allow-deletes"));
        let mut syncers = folders.map(start);
        let mut editor = Editor { random: Random::new(number("KFS_TEST_SEED").unwrap_or(1)), wanted: BTreeSet::new() };
        for phase in 0..6 {
            let is_outage = phase == 3;
            if is_outage {
                cluster.broker.down().unwrap();
                roots[..3].iter().for_each(|root| editor.append(&root.join("offline.txt")).unwrap());
            } else {
                eventually("the logins", || folders.iter().all(|folder| user.status(folder)["state"] == "synced"));
            }
            for step in 0..60 {
                let root = &roots[editor.random.below(if is_outage { 3 } else { 4 }) as usize];
                let _ = editor.edit(root);
                std::thread::sleep(Duration::from_millis(editor.random.below(40)));
                if step == 40 {
                    syncers[phase % 3].kill();
                    syncers[phase % 3] = start(folders[phase % 3]);
                }
            }
            if is_outage {
                cluster.broker.up().unwrap();
            }
        }
        eventually("equal trees", || {
            folders
                .iter()
                .all(|folder| user.status(folder)["state"] == "synced" && user.tree(folder) == user.tree(&roots[3]))
        });
        let text = String::from_utf8(user.tree("a").into_values().flat_map(|(.., content)| content).collect()).unwrap();
        let lost = Vec::from_iter(editor.wanted.iter().filter(|line| !text.contains(*line)));
        assert!(lost.is_empty() && editor.wanted.len() > 50, "lost {lost:?} of {}", editor.wanted.len());
        assert_eq!(user.sh("ls a/offline*conflict*.txt | wc -l"), "2\n");
    });
}

#[test]
fn the_status_lists_pending_files_during_an_outage() {
    crate::in_own_process(|| {
        let mut cluster = Cluster::start_with_own_broker(&executable()).unwrap();
        let user = User::add(&cluster, "pending");
        user.pair(&["a"]);
        let _syncer = user.start("sync a");
        eventually("the start", || user.status("a")["state"] == "synced");
        cluster.broker.down().unwrap();
        user.sh("echo 1 | tee a/{one,two}");
        eventually("both files in the offline status", || {
            let text = user.kfs("status a").run().unwrap().text();
            ["OFFLINE", "pending: 2\n", "  one\n", "  two\n"].iter().all(|part| text.contains(part))
        });
        cluster.broker.up().unwrap();
        eventually("the upload", || user.status("a")["state"] == "synced");
        assert_eq!(user.kfs("ls /s").finish().unwrap().text(), "one\ntwo\n");
    });
}

#[test]
fn an_exhausted_quota_is_reported_and_other_files_go_on() {
    let user = User::add(shared(), "sync-quota");
    let quota = |size| shared().server_command(&["user", "quota", "sync-quota", "--bytes", size]).finish().unwrap();
    quota("900K");
    user.sh("mkdir a; echo old >a/large");
    user.pair(&["a"]);
    user.sh("head -c 2M /dev/urandom >a/large; echo small >a/small");
    user.fails("sync a --once", "cannot sync large: quota exceeded");
    assert_eq!(user.kfs("get /s/large /s/small -").finish().unwrap().text(), "old\nsmall\n");
    assert_eq!(user.kfs("ls /s").finish().unwrap().text(), "large\nsmall\n");
    quota("9M");
    user.pair(&["a", "b"]);
    user.assert_equal("a", "b");
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to mount a small file system")]
fn a_full_disk_is_reported_and_sync_resumes() {
    let user = User::add(shared(), "sync-full");
    std::os::unix::fs::symlink(small_disk(shared(), "sync-disk", "12m"), user.home.join("disk")).unwrap();
    user.sh("mkdir a; echo old | tee a/{theirs,ours}");
    user.pair(&["a", "disk/b"]);
    let syncer = user.start("sync disk/b");
    eventually("the start", || user.status("disk/b")["state"] == "synced");
    user.sh("cat /dev/zero >disk/ballast || true; echo new >a/theirs");
    user.sync(&["a"]);
    eventually("the message", || {
        ["disk is full", "free some disk space"].iter().any(|words| syncer.output().contains(words))
    });
    // Enough entries to make the state grow.
    assert_eq!(user.sh("cd disk/b; echo edit >>ours; touch {1..200}; cat theirs"), "old\n");
    eventually("the error", || {
        user.status("disk/b")["problem"].as_str().is_some_and(|text| text.contains("disk space"))
    });
    user.sh("rm disk/ballast");
    eventually("the recovery", || user.status("disk/b")["state"] == "synced");
    user.sync(&["a"]);
    user.assert_equal("a", "disk/b");
    assert_eq!(user.sh("cat a/theirs* a/ours*"), "new\nold\nedit\n");
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to create a user namespace")]
fn the_watch_limit_and_unreadable_files_are_reported_and_lose_nothing() {
    let user = User::add(shared(), "sync-limits");
    user.sh("mkdir -p a/{open,closed}; echo old | tee a/secret a/closed/file");
    user.pair(&["a"]);
    // The limit applies only inside the namespace, whose root cannot read other users' files.
    user.sh("chmod 700 a/{secret,closed}; chown 4242 a/{secret,closed}");
    let mut command = std::process::Command::new("unshare");
    command.args(["-Ur", "sh", "-ec", r#"echo 1 >/proc/sys/user/max_inotify_watches; exec "$0" sync a"#]);
    command.arg(&user.program).current_dir(user.home.path()).env("KFS_CONFIG", &user.config);
    let syncer = Process::start("kfs sync", &mut command, &user.home.join("log")).unwrap();
    eventually("the warning", || syncer.output().contains("fs.inotify.max_user_watches"));
    let status = user.kfs("status a").finish().unwrap().text();
    assert!(status.contains("secret: Permission denied") && status.contains("closed: Permission denied"), "{status}");
    user.sh("echo new >new; mv new a/open/");
    eventually("the poll", || user.status("a")["files"] == 3);
    assert_eq!(user.kfs("get /s/open/new /s/secret /s/closed/file -").finish().unwrap().text(), "new\nold\nold\n");
}

#[test]
#[ignore = "needs Apache Kafka"]
fn files_that_a_server_restore_has_lost_are_uploaded_again() {
    let mut cluster = Cluster::start_with(&executable(), harness::broker::Broker::own_kafka).unwrap();
    let user = User::add(&cluster, "restored");
    user.sh("mkdir a; echo old >a/edited");
    user.pair(&["a"]);
    cluster.stop_server().unwrap();
    sh(cluster.dir(), "cp -a data backup", &[]).unwrap();
    cluster.start_server().unwrap();
    user.sh("echo new | tee a/edited a/added");
    user.sync(&["a"]);
    cluster.kill_server();
    cluster.broker.wipe().unwrap();
    sh(cluster.dir(), "rm -r data; mv backup data", &[]).unwrap();
    let mut epoch = cluster.command("kfs-server");
    epoch.args(["epoch", "--from"]).arg(cluster.data());
    Invocation::from(epoch).finish().unwrap();
    cluster.start_server().unwrap();
    user.pair(&["a", "b"]);
    assert_eq!(user.sh("cat b/added b/edited*"), "new\nold\nnew\n");
}

#[test]
fn files_that_do_not_fit_the_quota_are_not_sent() {
    use kfs_kafka::{KafkaLog, KafkaSettings};
    use proto::log::{Log, Topic};

    let cluster = harness::Cluster::start_with(&crate::executable(), harness::broker::Broker::shared).unwrap();
    let user = User::add(&cluster, "tight");
    cluster.server_command(&["user", "quota", "tight", "--bytes", "5M"]).finish().unwrap();
    let log = KafkaLog::connect(KafkaSettings::new(cluster.broker.bootstrap(), cluster.prefix())).unwrap();
    let chunks = || log.bounds(Topic::Chunks, 1).unwrap().1;
    user.sh("mkdir a; for n in 1 2 3 4 5 6; do head -c 2M /dev/urandom >a/$n; done; head -c 9M /dev/zero >a/zeros");
    user.fails("sync a --once --init /s", "quota exceeded");
    user.fails("sync a --once", "quota exceeded");
    let (listed, sent) = (user.output("ls /s"), chunks());
    assert!(listed.lines().count() == 3 && listed.contains("zeros") && sent >= 8, "{listed}");
    user.fails("sync a --once", "quota exceeded");
    user.fails("put a/1 /other", "quota exceeded");
    assert_eq!(chunks(), sent);
}
