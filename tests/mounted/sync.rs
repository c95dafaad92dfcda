//! `kfs sync` and `kfs watch` as users run them.

mod access;
mod choices;
mod commands;
mod failures;
mod identity;
mod large;
mod owners;
mod paths;
mod relay;
mod safety;
mod shares;
mod small;
mod watch;
mod week;

use crate::shared;
use harness::cluster::Invocation;
use harness::tree::{self, Random};
use harness::{Cluster, Process, Scratch, run, sh};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

const BOUND: Duration = Duration::from_secs(120);

/// A user with a device credential, which spares each command the password hash.
struct User {
    home: Scratch,
    program: PathBuf,
    config: PathBuf,
}

impl User {
    fn add(cluster: &Cluster, name: &str) -> User {
        let user = User::unprotected(cluster, name);
        cluster.protect_history(name).unwrap();
        user
    }

    fn unprotected(cluster: &Cluster, name: &str) -> User {
        let (home, password) = (Scratch::new("sync"), cluster.password_file(name));
        fs::write(&password, Cluster::password(name)).unwrap();
        let add =
            cluster.server_command(&["user", "add", name, "--quota", "100G"]).arg("--password-file").arg(password);
        add.arg("--credential").arg(home.join("cred")).finish().unwrap();
        User { home, program: cluster.programs().dir().join("kfs"), config: cluster.dir().join("config.toml") }
    }

    fn kfs(&self, words: &str) -> Invocation {
        let mut command = std::process::Command::new(&self.program);
        command.args(words.split(' ')).current_dir(self.home.path()).env("KFS_CONFIG", &self.config);
        command.env("KFS_SYNC_NOTIFY", "none").env("GIT_CONFIG_GLOBAL", harness::command::git_config().unwrap());
        // A paired folder remembers the credential.
        if words.contains("--init") || !["sync", "status", "flush"].iter().any(|name| words.starts_with(name)) {
            command.args(["--credential", "cred"]);
        }
        command.into()
    }

    fn start(&self, words: &str) -> Process {
        let log = tempfile::NamedTempFile::new_in(self.home.path()).unwrap().keep().unwrap().1;
        Process::start(words, &mut self.kfs(words).command, &log).unwrap()
    }

    fn pair(&self, folders: &[&str]) {
        folders.iter().for_each(|folder| drop(self.kfs(&format!("sync {folder} --once --init /s")).finish().unwrap()));
    }

    fn sync(&self, folders: &[&str]) {
        folders.iter().for_each(|folder| drop(self.kfs(&format!("sync {folder} --once")).finish().unwrap()));
    }

    /// Syncs a folder that ends with a question.
    fn sync_with_question(&self, folder: &str) {
        self.fails(&format!("sync {folder} --once"), "sync waits for your answer");
    }

    fn output(&self, words: &str) -> String {
        self.kfs(words).finish().unwrap().text()
    }

    /// Starts the sync of a paired folder, and waits until it is up to date.
    fn keep_syncing(&self, folder: &str) -> Process {
        let syncer = self.start(&format!("sync {folder}"));
        eventually("the start", || self.status(folder)["state"] == "synced");
        syncer
    }

    fn fails(&self, words: &str, message: &str) {
        let finished = self.kfs(words).run().unwrap();
        assert!(finished.code() == 1 && finished.stderr.contains(message), "{finished:?}");
    }

    fn sh(&self, script: &str) -> String {
        sh(self.home.path(), script, &[]).unwrap()
    }

    fn status(&self, folder: &str) -> Value {
        serde_json::from_slice(&self.kfs(&format!("status --json {folder}")).run().unwrap().stdout).unwrap_or_default()
    }

    fn tree(&self, folder: impl AsRef<Path>) -> Tree {
        let mut tree = Tree::new();
        // A tree that changes meanwhile is incomplete, and compares as different.
        let _ = read_tree(&self.home.join(folder), Path::new(""), &mut tree);
        tree
    }

    fn assert_equal(&self, one: &str, other: &str) {
        let (one, other) = (self.tree(one), self.tree(other));
        let differing =
            Vec::from_iter(one.keys().chain(other.keys()).filter(|path| one.get(*path) != other.get(*path)));
        assert!(differing.is_empty(), "{differing:?}");
    }
}

/// The mode, a file's modification time, and the content or link target.
type Tree = BTreeMap<PathBuf, (u32, Option<std::time::SystemTime>, Vec<u8>)>;

fn read_tree(root: &Path, dir: &Path, tree: &mut Tree) -> std::io::Result<()> {
    for entry in fs::read_dir(root.join(dir))?.flatten().filter(|entry| entry.file_name() != ".kfs") {
        let (meta, path) = (entry.metadata()?, dir.join(entry.file_name()));
        let content = match meta.file_type() {
            kind if kind.is_dir() => read_tree(root, &path, tree).map(|()| Vec::new())?,
            kind if kind.is_file() => fs::read(entry.path())?,
            _ => fs::read_link(entry.path())?.into_os_string().into_encoded_bytes(),
        };
        tree.insert(path, (meta.mode(), meta.modified().ok().filter(|_| meta.is_file()), content));
    }
    Ok(())
}

fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let check = || {
        holds().then_some(()).or_else(|| {
            std::thread::sleep(Duration::from_millis(100));
            None
        })
    };
    run::wait_for(what, BOUND, check).unwrap();
}

#[test]
fn folders_merge_and_conflicts_keep_both_versions() {
    let user = User::add(shared(), "sync-merge");
    user.sh("mkdir a");
    tree::make(&user.home.join("a/tree"), 40, 3).unwrap();
    user.sh("mkdir b a/d; echo 1 | tee a/{same,edit.txt,mode,d/kept,d/gone} b/same");
    let planned = user.kfs("sync a --init /s --dry-run").finish().unwrap().text();
    assert!(planned.contains("upload d/kept\n") && !user.home.join("a/.kfs").exists(), "{planned}");
    user.fails("ls /s", "no such file");
    user.pair(&["a", "b"]);
    user.assert_equal("a", "b");

    user.sh("touch -r a/edit.txt time; echo a >a/edit.txt; touch -r time a/edit.txt; echo b >b/edit.txt
        rm -r a/d; echo edit >b/d/kept; chmod 700 a/mode; echo 2 >b/mode
        mkdir outside b/kind; ln -s ../outside a/kind; echo inner >b/kind/file");
    user.sync(&["a", "b", "a"]);
    user.assert_equal("a", "b");
    let found =
        user.sh("ls outside; cd a; cat edit.txt edit*conflict*.txt d/* kind*conflict*/file mode; stat -c %a mode");
    assert_eq!(found, "a\nb\nedit\ninner\n2\n700\n");
    assert_eq!(user.sh("cat b/.kfs/trash/*Z/d/gone"), "1\n");
    assert_eq!(user.status("a")["conflicts"]["count"], 2);
}

#[test]
fn ignored_and_shared_paths_are_never_deletions() {
    let user = User::add(shared(), "sync-ignore");
    user.sh("mkdir -p a/team b; touch a/old.log a/team/file b/secret.log; mkfifo a/pipe");
    user.pair(&["a"]);
    user.sh(r"printf '\xef\xbb\xbf*.log\r\n' >a/.kfsignore; touch a/new.log; ln -s .kfs-shared/x team");
    for command in ["mv /s/team /s/.kfs-moved-1", "put -r team /s"] {
        user.kfs(command).finish().unwrap();
    }
    user.fails("sync a --once", "cannot sync team: its share was deleted");
    user.pair(&["b"]);
    assert_eq!(user.kfs("ls /s").finish().unwrap().text(), ".kfs-moved-1\n.kfsignore\nold.log\nteam\n");
    assert_eq!(user.sh("ls a/team; ls -A b"), "file\n.kfs\n.kfsignore\nsecret.log\nteam\n");
    assert_eq!(["a", "b"].map(|folder| user.status(folder)["skipped"]["count"].clone()), [1, 0]);
}

#[test]
fn a_conflict_or_deletion_of_an_ignore_file_publishes_nothing() {
    let user = User::add(shared(), "sync-secret");
    user.sh("mkdir -p {a,b}/p; echo '*.o' >a/p/.kfsignore; echo .env >b/p/.kfsignore; touch a/other b/p/.env");
    user.pair(&["a", "b", "a"]);
    assert_eq!(user.sh("cat a/p/.kfsignore; test ! -e a/p/.env; rm -r a/p"), "*.o\n.env\n");
    user.sync(&["a", "b"]);
    assert_eq!(user.output("ls /s") + &user.sh("ls -A b/p"), "other\n.env\n.kfsignore\n");
}

#[test]
fn invitations_and_recovery_keys_stay_under_any_name() {
    let user = User::add(shared(), "sync-invite");
    user.sh("mkdir a; echo old >a/notes; echo 'The file has kfs_invitation = 1.' >a/manual");
    user.pair(&["a"]);
    let add = shared().server_command(&["user", "add", "sync-invited", "--quota", "1G"]);
    add.arg("--invite").arg(user.home.join("a/new")).finish().unwrap();
    fs::copy(shared().dir().join("recovery.key"), user.home.join("a/notes")).unwrap();
    user.sh(r"sed 's/$/\r/' a/new | iconv -t UTF-16 >a/mailed");
    user.sync(&["a"]);
    assert_eq!(user.output("ls /s") + &user.output("cat /s/notes"), "manual\nnotes\nold\n");
    assert_eq!(user.status("a")["skipped"]["count"], 3);
}

#[test]
fn a_second_write_to_a_mapped_page_is_synced() {
    use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
    let user = User::add(shared(), "sync-mmap");
    user.sh("mkdir a; printf 0 >a/file");
    let file = fs::File::options().read(true).write(true).open(user.home.join("a/file")).unwrap();
    // SAFETY: the file has one byte, and nothing truncates it.
    unsafe {
        let page =
            mmap(std::ptr::null_mut(), 1, ProtFlags::READ | ProtFlags::WRITE, MapFlags::SHARED, file, 0).unwrap();
        page.cast::<u8>().write_volatile(b'1');
        user.pair(&["a"]);
        page.cast::<u8>().write_volatile(b'2');
        munmap(page, 1).unwrap();
    }
    user.sync(&["a"]);
    assert_eq!(user.kfs("get /s/file -").finish().unwrap().text(), "2");
}

#[test]
fn an_emptied_or_missing_folder_deletes_nothing() {
    let user = User::add(shared(), "sync-guard");
    let remote_files = || user.kfs("ls /s").finish().unwrap().text().lines().count();
    user.sh("mkdir -p a/d; touch a/{1,2,d/3}");
    user.pair(&["a", "b"]);
    user.sh("rm -r a/*");
    user.fails("sync a --once", "--allow-deletes");
    user.sh("cp -p b/1 a/d2; cp -p b/1 b/d2");
    (0..2).for_each(|_| user.fails("sync a --once", "--allow-deletes"));
    user.kfs("sync a --once --undo-deletes").finish().unwrap();
    user.assert_equal("a", "b");

    let mut syncer = user.start("sync a");
    eventually("the start", || user.status("a")["state"] == "synced");
    user.fails("sync a", "already being synced");
    user.sh("mv a disk; mkdir a");
    assert_eq!(syncer.wait(BOUND).unwrap().code(), Some(1));
    user.fails("sync a", "not a synced folder");
    user.sh("rm -r disk/*");
    let mut syncer = user.start("sync disk");
    eventually("the hold", || user.status("disk")["held_deletions"] == 4);
    assert_eq!(remote_files(), 4);
    user.kfs("sync disk --allow-deletes").finish().unwrap();
    eventually("the deletions", || remote_files() == 0);
    assert!(syncer.stop(BOUND).unwrap().success());

    user.kfs("mv /s /moved").finish().unwrap();
    user.fails("sync b --allow-deletes", "was deleted, moved");
    assert_eq!(user.tree("b").len(), 5);
}

#[test]
fn a_file_that_is_open_for_writing_is_not_replaced() {
    let user = User::add(shared(), "sync-open");
    user.sh("mkdir a; echo old >a/file");
    user.pair(&["a"]);
    let mut file = fs::File::options().append(true).open(user.home.join("a/file")).unwrap();
    user.kfs("put - /s/file").input("remote\n").finish().unwrap();
    user.fails("sync a --once", "open for writing");
    file.write_all(b"late\n").unwrap();
    drop(file);
    user.sync(&["a"]);
    assert_eq!(user.sh("cat a/file*"), "remote\nold\nlate\n");
}

#[test]
fn writes_on_a_mount_survive_replacement_and_deletion_by_sync() {
    let user = User::add(shared(), "sync-late");
    user.sh("mkdir a; echo old | tee a/{replaced.txt,deleted,unwritten,other}");
    user.pair(&["a"]);
    let mount = shared().mount_with("sync-late", "hard").unwrap();
    let [mut replaced, mut deleted, unwritten] = ["replaced.txt", "deleted", "unwritten"]
        .map(|name| fs::File::options().append(true).open(mount.join("s").join(name)).unwrap());
    user.sh("echo new >a/replaced.txt; rm a/{deleted,unwritten}");
    user.sync(&["a"]);
    deleted.write_all(b"closed\n").unwrap();
    drop((deleted, unwritten));
    replaced.write_all(b"open\n").unwrap();
    replaced.sync_all().unwrap();
    eventually("the conflict copies", || user.tree(mount.join("s")).len() == 4);
    assert_eq!(replaced.metadata().unwrap().nlink(), 1);
    user.sync(&["a"]);
    assert_eq!(user.sh("cd a; cat replaced.txt replaced?*.txt deleted?*"), "new\nold\nopen\nold\nclosed\n");
    assert_eq!(user.status("a")["conflicts"]["count"], 2);
}

#[test]
fn renames_and_small_edits_transfer_only_changed_chunks() {
    use harness::traffic::{Direction, Traffic};
    let cluster = Cluster::start(&crate::executable()).unwrap();
    let user = User::add(&cluster, "delta");
    let traffic = Traffic::of(&cluster).unwrap();
    let records = |direction| traffic.chunks(direction).unwrap();
    let chunks_moved = |folders: &[&str]| {
        let before = [Direction::Up, Direction::Down].map(records);
        user.sync(folders);
        user.assert_equal("a", "b");
        (records(Direction::Up) - before[0], records(Direction::Down) - before[1])
    };
    user.sh("mkdir -p a/d");
    fs::write(user.home.join("a/d/large"), Random::new(1).bytes(6 << 20)).unwrap();
    user.pair(&["a", "b"]);
    user.sh("mv a/d a/e; mv a/e/large a/e/moved");
    assert_eq!(chunks_moved(&["a", "b"]), (0, 0));
    for folders in [["b", "a"], ["a", "b"]] {
        let file = fs::File::options().write(true).open(user.home.join(folders[0]).join("e/moved"));
        file.unwrap().write_all_at(folders[0].repeat(9).as_bytes(), 3 << 20).unwrap();
        // Of twelve chunks; a small change travels in its request. A loaded machine may resend one.
        let moved = chunks_moved(&folders);
        assert!(matches!(moved, (0..=1, 0..=3)), "{moved:?}");
    }
}

#[test]
fn put_and_get_keep_times_and_existing_files_on_request() {
    let user = User::add(shared(), "sync-flags");
    user.sh("mkdir -p a/d b; echo 1 >a/d/f; ln -s f a/d/l; touch -h -d @1500000000.5 a/d/* a/d");
    user.kfs("put -rp a /t").finish().unwrap();
    user.kfs("get -rp /t/d b").finish().unwrap();
    assert_eq!(user.sh("stat -c %.1Y b/d b/d/*"), "1500000000.5\n".repeat(3));
    user.sh("echo 2 | tee a/d/{f,new}; echo 3 >b/d/f");
    user.kfs("put -r --no-clobber a/d /t").finish().unwrap();
    user.kfs("get -r --no-clobber /t/d b").finish().unwrap();
    assert_eq!(user.kfs("get /t/d/f -").finish().unwrap().text() + &user.sh("cat b/d/{f,new}"), "1\n3\n2\n");
    user.sh("mkdir -p c/new");
    user.fails("get /t/d/f /t/d/new c", "c/new: is a directory");
    assert_eq!(user.sh("cat c/f"), "1\n");
    for words in ["put no\x1b[31m /", "get /t/d/f no\x1b[31m/f", "get -r /t no\x1b[31m/d"] {
        user.fails(words, r"no\x1b[31m");
    }
}
