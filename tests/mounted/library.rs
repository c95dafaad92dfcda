//! The Rust library's handle and its examples.

mod ranges;

use crate::{executable, shared};
use harness::cluster::{COMMAND_BOUND, Invocation};
use harness::tree::Random;
use harness::{Process, Scratch, run};
use mount::{Access, ChangeKind, ErrorKind, FeedCursor, FileKind, Kfs, Watcher};
use proto::chunk::CHUNK_BYTES;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

pub fn access(user: &str) -> Access {
    Access {
        config: Some(shared().dir().join("config.toml")),
        brokers: Some(shared().broker.bootstrap()),
        user: Some(user.to_owned()),
        password_file: Some(shared().password_file(user)),
        timeout: Some(COMMAND_BOUND),
        ..Access::default()
    }
}

fn new_user(user: &str) -> Kfs {
    shared().user_add(user).unwrap();
    Kfs::connect(&access(user)).unwrap()
}

#[track_caller]
fn kind<T: std::fmt::Debug>(result: mount::Result<T>) -> ErrorKind {
    result.unwrap_err().kind()
}

fn names(kfs: &Kfs, dir: &str) -> Vec<String> {
    kfs.list(dir).unwrap().into_iter().map(|entry| entry.name.into_string().unwrap()).collect()
}

fn history(kfs: &Kfs, path: &str) -> Vec<String> {
    let versions = kfs.versions(path).unwrap();
    versions.iter().map(|version| io::read_to_string(kfs.open_version(version).unwrap()).unwrap()).collect()
}

fn next(watcher: &mut Watcher) -> (ChangeKind, PathBuf) {
    let event = watcher.recv_timeout(COMMAND_BOUND).unwrap().expect("an event");
    (event.kind, event.path)
}

fn example(name: &str) -> Command {
    let mut command = Command::new(executable());
    shared().set_env(command.arg0(name));
    command
}

#[test]
fn paths_change_and_errors_have_kinds() {
    let kfs = new_user("library-paths");
    kfs.create_dir_all("/a/b").unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| kfs.write("/a/empty", "").unwrap());
        kfs.write("a/file", "text").unwrap();
    });
    assert_eq!(names(&kfs, "/a"), ["b", "empty", "file"]);
    assert_eq!(kfs.read("/a/empty").unwrap(), b"");
    assert_eq!(kfs.metadata("/a/file").unwrap().size, 4);

    assert_eq!(kfs.read("/no\n").unwrap_err().to_string(), "/no\\n: no such file or directory");
    assert_eq!(kind(kfs.create("/no/file")), ErrorKind::NotFound);
    assert_eq!(kind(kfs.versions("/no")), ErrorKind::NotFound);
    assert_eq!(kind(kfs.list("/a/file")), ErrorKind::NotADirectory);
    assert_eq!(kind(kfs.open("/a")), ErrorKind::IsADirectory);
    assert_eq!(kind(kfs.rename("/a/file", "/a/b")), ErrorKind::IsADirectory);
    assert_eq!(kind(kfs.remove("/a")), ErrorKind::DirectoryNotEmpty);
    for path in ["/", "/a", "/new/"] {
        assert_eq!(kind(kfs.create(path)), ErrorKind::IsADirectory, "{path}");
    }
    for path in ["", "/", "/a/.", "/a/b/.."] {
        assert_eq!(kind(kfs.remove_all(path)), ErrorKind::InvalidInput, "{path}");
    }
    assert_eq!(kind(kfs.create("/.kfs-part-1")), ErrorKind::InvalidInput);

    let loser = kfs.create_new("/a/new").unwrap();
    kfs.rename("/a/file", "/a/new").unwrap();
    assert_eq!(kind(loser.commit()), ErrorKind::AlreadyExists);
    assert_eq!(kind(kfs.create_new("/a/new")), ErrorKind::AlreadyExists);
    assert_eq!(history(&kfs, "/a/new"), ["text"]);

    kfs.remove("/a/b").unwrap();
    kfs.remove("/a/empty").unwrap();
    assert_eq!(names(&kfs, "/a"), ["new"]);
    kfs.remove_all("/a").unwrap();
    assert!(names(&kfs, "/").is_empty());
    assert_eq!(history(&kfs, "/a/new"), ["text"]);

    let late = kfs.create("/late").unwrap();
    kfs.close().unwrap();
    assert_eq!(kind(late.commit()), ErrorKind::Other);
}

#[test]
fn only_a_commit_publishes_a_stream() {
    let kfs = new_user("library-streams");
    let mount = shared().mount("library-streams").unwrap();
    let entries = || fs::read_dir(mount.path()).unwrap().count();
    fs::write(mount.join("file"), "old").unwrap();
    fs::set_permissions(mount.join("file"), PermissionsExt::from_mode(0o640)).unwrap();
    let content = [Random::new(1).bytes(2 * CHUNK_BYTES + 7), vec![0; 2 * CHUNK_BYTES]].concat();

    let [dropped, committed] = ["/new", "/file"].map(|path| {
        let mut writer = kfs.create(path).unwrap();
        writer.write_all(&content).unwrap();
        writer
    });
    // Idle writers store their chunks.
    let sizes = || fs::read_dir(mount.path()).unwrap().map(|entry| entry.unwrap().metadata().unwrap().len());
    let stored = || (sizes().filter(|size| *size >= 3 * CHUNK_BYTES as u64).count() == 2).then_some(());
    run::wait_for("two uploads", COMMAND_BOUND, stored).unwrap();
    assert_eq!(names(&kfs, "/"), ["file"]);
    assert_eq!(kfs.read("/file").unwrap(), b"old");
    // The command removes this machine's leftovers.
    shared().kfs("library-streams", &["put", "-", "/other"]).finish().unwrap();
    drop(dropped);
    committed.commit().unwrap();
    assert_eq!(entries(), 2);
    assert_eq!(kfs.metadata("/file").unwrap().mode, 0o640);
    assert!(fs::read(mount.join("file")).unwrap() == content && kfs.read("/file").unwrap() == content);

    let (mut reader, mut start) = (kfs.open("/file").unwrap(), [0; 9]);
    reader.read_exact(&mut start).unwrap();
    assert_eq!(start, content[..9]);
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async move { drop((kfs, reader)) });
}

#[test]
fn one_thread_can_hold_more_writers_than_the_transfer_concurrency() {
    let kfs = new_user("library-lanes");
    let mut writers = Vec::from_iter((0..17).map(|name| kfs.create(name.to_string()).unwrap()));
    // Holes cost no upload.
    let content = [vec![0; 3 * CHUNK_BYTES], vec![1]].concat();
    writers.iter_mut().for_each(|writer| writer.write_all(&content).unwrap());
    writers.pop().unwrap().commit().unwrap();
    assert!(kfs.read("16").unwrap() == content);
}

#[test]
fn a_failed_writer_stays_failed_and_keeps_the_old_file() {
    let kfs = new_user("library-quota");
    shared().server_command(&["user", "quota", "library-quota", "--bytes", "1M"]).finish().unwrap();
    kfs.write("/file", "old").unwrap();
    let mut writer = kfs.create("/file").unwrap();
    let error = run::wait_for("the quota", COMMAND_BOUND, || writer.write_all(&vec![1; CHUNK_BYTES]).err()).unwrap();
    assert_eq!(error.kind(), io::ErrorKind::QuotaExceeded, "{error}");
    assert_eq!(mount::Error::from(writer.write_all(b"x").unwrap_err()).kind(), ErrorKind::QuotaExceeded);
    assert_eq!(kind(writer.commit()), ErrorKind::QuotaExceeded);
    assert_eq!(kfs.read("/file").unwrap(), b"old");
    kfs.write("/file", vec![1; CHUNK_BYTES]).unwrap();
}

#[test]
fn a_running_handle_follows_a_new_share_and_its_revocation() {
    let (owner, member) = (new_user("library-owner"), new_user("library-member"));
    let (share, file) = ("/Shared/library-owner/team", "/Shared/library-owner/team/file");
    owner.create_dir_all("/team").unwrap();
    owner.write("/team/file", "one").unwrap();
    assert_eq!(history(&owner, "/team/file"), ["one"]);
    assert_eq!(kind(member.read(file)), ErrorKind::NotFound);
    let mut before = owner.watch("/team", None).unwrap();
    shared().kfs("library-owner", &["share", "/team", "library-member"]).finish().unwrap();

    let mut watcher = member.watch_closed(share, None).unwrap();
    owner.write("/team/file", "two").unwrap();
    assert_eq!(next(&mut watcher), (ChangeKind::Close, file.into()));
    assert_eq!(next(&mut before), (ChangeKind::Write, "/team/file".into()));
    assert_eq!(member.read(file).unwrap(), b"two");
    assert_eq!([names(&member, "/"), names(&member, "/Shared")], [["Shared"], ["library-owner"]]);
    assert!(owner.list("/").unwrap().iter().all(|entry| entry.metadata.kind == FileKind::Dir));
    let mut contents = history(&owner, "/team/file");
    contents.dedup();
    assert_eq!(contents, ["one", "two"]);

    assert_eq!(kind(member.write(file, "three")), ErrorKind::PermissionDenied);
    assert_eq!(kind(member.rename(file, "/file")), ErrorKind::PermissionDenied);
    owner.rename("/team/file", "/file").unwrap();
    assert_eq!((owner.read("/file").unwrap(), names(&owner, "/team")), (b"two".into(), Vec::new()));
    assert_eq!(kind(owner.create("/team")), ErrorKind::IsADirectory);
    shared().kfs("library-owner", &["unshare", "/team", "library-member"]).finish().unwrap();
    assert_eq!(kind(member.read(file)), ErrorKind::NotFound);
    assert_eq!(kind(watcher.recv_timeout(COMMAND_BOUND)), ErrorKind::PermissionDenied);
}

#[test]
fn a_watch_expires_when_its_shared_folder_moves() {
    let kfs = new_user("library-mover");
    shared().user_add("library-guest").unwrap();
    kfs.create_dir_all("/a/team/in").unwrap();
    shared().kfs("library-mover", &["share", "/a/team", "library-guest"]).finish().unwrap();
    for (inbox, from, to) in [("/a/team/in", "/a", "/b"), ("/b/team/in", "/b/team", "/team")] {
        let (mut watcher, file) = (kfs.watch_closed(inbox, None).unwrap(), format!("{inbox}/file"));
        kfs.write(format!("{from}-other"), "1").and_then(|()| kfs.write(&file, "1")).unwrap();
        assert_eq!(next(&mut watcher), (ChangeKind::Close, file.into()));
        kfs.rename(from, to).unwrap();
        assert_eq!(kind(watcher.recv_timeout(COMMAND_BOUND)), ErrorKind::Expired);
    }
}

#[test]
fn closing_the_handle_removes_an_open_writers_upload() {
    let kfs = new_user("library-close");
    kfs.create_dir_all("/dir").unwrap();
    let mut writer = kfs.create("/dir/file").unwrap();
    writer.write_all(&vec![1; 4 * CHUNK_BYTES]).unwrap();
    let has_upload =
        || shared().kfs("library-close", &["ls", "/dir"]).finish().unwrap().stdout.starts_with(b".kfs-part-");
    run::wait_for("the upload", COMMAND_BOUND, || has_upload().then_some(())).unwrap();
    kfs.close().unwrap();
    assert!(!has_upload());
    assert!(writer.commit().unwrap_err().to_string().contains("was closed"));
}

#[test]
fn watchers_are_independent_and_resume_from_a_cursor() {
    let kfs = new_user("library-watch");
    let (mut all, mut closed) = (kfs.watch("/", None).unwrap(), kfs.watch_closed("/", None).unwrap());
    assert!(all.recv_timeout(Default::default()).unwrap().is_none());
    kfs.create_dir_all("/dir").unwrap();
    kfs.write("/dir/one", "1").unwrap();
    kfs.write("/dir/two", "2").unwrap();
    assert_eq!(next(&mut all), (ChangeKind::Create, "/dir".into()));
    assert_eq!(next(&mut closed), (ChangeKind::Close, "/dir/one".into()));
    let mut resumed = kfs.watch_closed("/", Some(closed.cursor())).unwrap();
    assert_eq!(next(&mut resumed), (ChangeKind::Close, "/dir/two".into()));

    let quiet = kfs.watch("/dir", None).unwrap();
    let start = quiet.cursor();
    kfs.create_dir_all("/elsewhere").unwrap();
    run::wait_for("an idle cursor", COMMAND_BOUND, || (quiet.cursor() != start).then_some(())).unwrap();
    kfs.create_dir_all("/dir/unread").and_then(|()| kfs.create_dir_all("/later")).unwrap();
    let mut resumed = kfs.watch("/dir", Some(quiet.cursor())).unwrap();
    assert_eq!(next(&mut resumed), (ChangeKind::Create, "/dir/unread".into()));

    let foreign = kfs.watch("/", Some(FeedCursor::new(1, 1)));
    assert_eq!(kind(foreign.and_then(|mut watcher| watcher.recv_timeout(COMMAND_BOUND))), ErrorKind::Expired);
}

#[test]
fn a_credential_works_until_its_user_is_disabled() {
    let (user, scratch) = ("library-device", Scratch::new("credential"));
    let access = Access { credential: Some(scratch.join("file")), password_file: None, ..access(user) };
    assert_eq!(kind(Kfs::connect(&access)), ErrorKind::Config);
    let add = shared().server_command(&["user", "add", user, "--password-file", "-"]);
    add.arg("--credential").arg(scratch.join("file")).input("a password\n").finish().unwrap();
    let kfs = Kfs::connect(&access).unwrap();
    kfs.create_dir_all("/dir").unwrap();
    shared().server_command(&["user", "disable", user]).finish().unwrap();
    let error = run::wait_for("the session's end", COMMAND_BOUND, || kfs.list("/dir").err()).unwrap();
    assert_eq!(error.kind(), ErrorKind::LoginRefused, "{error}");
    assert_eq!(kind(Kfs::connect(&access)), ErrorKind::LoginRefused);
}

#[test]
fn the_front_page_example_uses_the_saved_login() {
    let (user, home) = ("library-hello", Scratch::new("home"));
    shared().user_add(user).unwrap();
    let hello = || Invocation::from(example("hello")).env("HOME", home.path());
    assert!(hello().refused(1).unwrap().contains("kfs login"));
    shared().kfs(user, &["login"]).env("HOME", home.path()).finish().unwrap();
    assert_eq!(hello().finish().unwrap().text(), "Hello from Rust\n\"hello.txt\" has 16 bytes\n");
}

#[test]
fn the_drop_folder_example_resumes_after_a_kill() {
    let (user, home) = ("library-drop", Scratch::new("drop"));
    let (kfs, mount) = (new_user(user), shared().mount(user).unwrap());
    shared().kfs(user, &["login"]).env("HOME", home.path()).finish().unwrap();
    let start = |name: &str| {
        let mut job = example("drop_folder");
        job.args(["/in", "/out"]).env("HOME", home.path());
        Process::start(name, &mut job, &home.join(name)).unwrap()
    };
    let wait_for_count = |name: &str, count: &str| {
        let result = || kfs.read(format!("/out/lines/{name}")).ok().filter(|text| text == count.as_bytes());
        run::wait_for(name, COMMAND_BOUND, result).unwrap();
    };
    kfs.create_dir_all("/in").unwrap();
    kfs.write("/in/early", "a\n").unwrap();
    // The job must replace an unusable cursor with a scan.
    let foreign = FeedCursor::new(1, 1).to_string();
    kfs.create_dir_all("/out").and_then(|()| kfs.write("/out/cursor", foreign)).unwrap();
    let mut job = start("first");
    wait_for_count("early", "1\n");

    let mut open = File::create(mount.join("in/open")).unwrap();
    open.write_all(b"a\n").and_then(|()| open.sync_all()).unwrap();
    kfs.write("/in/live", "a\nb\n").unwrap();
    wait_for_count("live", "2\n");
    assert_eq!(kind(kfs.read("/out/lines/open")), ErrorKind::NotFound);

    job.kill();
    kfs.write("/in/gone", "a\n").and_then(|()| kfs.remove("/in/gone")).unwrap();
    open.write_all(b"b\nc\n").unwrap();
    drop(open);
    kfs.remove("/out/lines/early").unwrap();
    let _job = start("second");
    wait_for_count("open", "3\n");
    assert_eq!(names(&kfs, "/out/lines"), ["live", "open"]);
}
