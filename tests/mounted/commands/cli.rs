//! `kfs` without a mount: single commands and the shell.

use crate::{mounted, shared};
use harness::tree::{self, Depth};
use harness::{Process, Scratch, run};
use std::fs;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

#[test]
fn files_are_put_listed_moved_fetched_and_removed() {
    let cluster = shared();
    cluster.user_add("commands").unwrap();
    let scratch = Scratch::new("cli");
    let source = scratch.join("source");
    tree::make(&source, 60, 5).unwrap();
    let private = fs::Permissions::from_mode(0o700);
    fs::create_dir(source.join("private")).unwrap();
    fs::write(source.join("private/file"), "").unwrap();
    fs::set_permissions(source.join("private"), private.clone()).unwrap();
    let mode = |dir: &Path| fs::metadata(dir.join("private")).unwrap().permissions().mode() & 0o777;
    let kfs = |args: &[&str]| cluster.kfs("commands", args);
    let text = |args: &[&str]| kfs(args).finish().unwrap().text();

    kfs(&["mkdir", "-p", "/a/b"]).finish().unwrap();
    kfs(&["put", "-r"]).arg(&source).arg("/a/b/tree").finish().unwrap();
    fs::write(scratch.join("one file"), "content\n").unwrap();
    kfs(&["put"]).arg(scratch.join("one file")).arg("/a/").finish().unwrap();
    assert!(text(&["ls", "/a"]).contains("one file"));
    assert!(text(&["stat", "/a/one file"]).contains('8'));
    kfs(&["mv", "/a/one file", "/a/renamed"]).finish().unwrap();
    // A target with a trailing slash must be a directory.
    let refused = kfs(&["put"]).arg(scratch.join("one file")).arg("/a/renamed/").refused(1).unwrap();
    assert!(refused.contains("no such directory"), "{refused}");
    kfs(&["get", "/a/renamed"]).arg(scratch.join("back")).finish().unwrap();
    assert_eq!(fs::read(scratch.join("back")).unwrap(), b"content\n");
    kfs(&["get", "-r", "/a/b/tree"]).arg(scratch.join("tree")).finish().unwrap();
    assert_eq!(mode(&scratch.join("tree")), 0o700);
    for _ in 0..2 {
        kfs(&["get", "-r", "/"]).arg(scratch.join("all")).finish().unwrap();
        assert_eq!(mode(&scratch.join("all/a/b/tree")), 0o700);
    }
    tree::compare(&source, &scratch.join("tree"), Depth::ContentAndModes).unwrap();
    assert!(!text(&["du", "/a"]).is_empty());

    // Holes and extra hard links use no space.
    let (sparse, mount) = (scratch.join("sparse"), cluster.mount("commands").unwrap());
    let file = fs::File::create(&sparse).unwrap();
    file.write_all_at(b"between", 9 << 20).unwrap();
    file.set_len((20 << 20) + 1).unwrap();
    kfs(&["put"]).arg(&sparse).arg("/a/holes").finish().unwrap();
    let input = |to| kfs(&["put", "-", to]).input("typed\n");
    input("/a/typed").finish().unwrap();
    assert_eq!(text(&["get", "/a/typed", "-"]), "typed\n");
    assert!(input("/a").refused(1).unwrap().contains("specify a target file name"));
    let whole = kfs(&["get", "/a/holes", "-"]).finish().unwrap().text();
    assert!(whole.as_bytes() == fs::read(&sparse).unwrap());
    fs::hard_link(mount.join("a/holes"), mount.join("a/b/again")).unwrap();
    kfs(&["get", "/a/b/again"]).arg(scratch.join("full")).finish().unwrap();
    assert!(fs::read(scratch.join("full")).unwrap() == fs::read(&sparse).unwrap());
    fs::create_dir(mount.join("a/few")).unwrap();
    for name in ["one", "two"] {
        fs::hard_link(mount.join("a/holes"), mount.join("a/few").join(name)).unwrap();
    }
    let used: serde_json::Value = serde_json::from_str(&text(&["du", "--json", "/a/few"])).unwrap();
    assert_eq!(used["files"], 1, "{used}");
    assert!((1..1 << 20).contains(&used["bytes"].as_u64().unwrap()), "{used}");
    fs::write(mount.join("a/few").join(std::ffi::OsStr::from_bytes(b"odd\xff")), "").unwrap();
    assert!(text(&["ls", "--json", "/a/few"]).contains("\"b2Rk/w==\""), "{}", text(&["ls", "--json", "/a/few"]));
    for path in ["/a/holes", "/a/b/again", "/a/few"] {
        kfs(&["rm", "-r", path]).finish().unwrap();
    }

    // A mount shows the same tree.
    tree::compare(&source, &mount.join("a/b/tree"), Depth::ContentAndModes).unwrap();
    kfs(&["rm", "-r", "/a"]).finish().unwrap();
    tree::lists(mount.path(), &[]).unwrap();
    kfs(&["mkdir", "-p", "/dir/within"]).finish().unwrap();
    fs::write(mount.join("file"), "").unwrap();
    for (args, reason) in
        [(["/dir", "/dir/within"], "/dir: cannot be moved into itself"), (["/dir", "/file"], "/file: not a directory")]
    {
        let line = kfs(&["mv"]).arg(args[0]).arg(args[1]).refused(1).unwrap();
        assert!(line.contains(reason), "{line}");
    }
    let line = kfs(&["ls", "/absent"]).refused(1).unwrap();
    assert!(line.contains("/absent"), "{line}");
    assert_eq!(kfs(&["frobnicate"]).run().unwrap().code(), 2);
}

#[test]
fn existing_targets_are_replaced_as_by_cp() {
    let cluster = shared();
    cluster.user_add("again").unwrap();
    let scratch = Scratch::new("again");
    let kfs = |args: &[&str]| cluster.kfs("again", args);
    let (tree, link, fifo) = (scratch.join("tree"), scratch.join("tree/link"), scratch.join("fifo"));
    fs::create_dir(&tree).unwrap();
    fs::create_dir(scratch.join("back")).unwrap();
    fs::write(tree.join("file"), "content").unwrap();
    std::os::unix::fs::symlink("file", &link).unwrap();
    // Transfers must be repeatable, so that a user can finish an interrupted one.
    for _ in 0..2 {
        kfs(&["put", "-r"]).arg(&tree).arg("/").finish().unwrap();
        kfs(&["get", "-r", "/tree"]).arg(scratch.join("back")).finish().unwrap();
    }
    tree::compare(&tree, &scratch.join("back/tree"), Depth::ContentAndModes).unwrap();
    // Inside a tree, a file replaces a symlink instead of following it.
    fs::write(scratch.join("other"), "other").unwrap();
    kfs(&["rm", "/tree/link"]).finish().unwrap();
    kfs(&["put"]).arg(scratch.join("other")).arg("/tree/link").finish().unwrap();
    kfs(&["get", "-r", "/tree"]).arg(scratch.join("back")).finish().unwrap();
    assert_eq!(fs::read(scratch.join("back/tree/file")).unwrap(), b"content");
    assert_eq!(fs::read(scratch.join("back/tree/link")).unwrap(), b"other");

    // A directory also replaces a symlink, but a file never replaces a directory.
    fs::create_dir(scratch.join("live")).unwrap();
    fs::remove_file(scratch.join("back/tree/link")).unwrap();
    std::os::unix::fs::symlink("../../../live", scratch.join("back/tree/link")).unwrap();
    kfs(&["rm", "/tree/link"]).finish().unwrap();
    kfs(&["mkdir", "/tree/link"]).finish().unwrap();
    kfs(&["put"]).arg(scratch.join("other")).arg("/tree/link/").finish().unwrap();
    kfs(&["get", "-r", "/tree"]).arg(scratch.join("back")).finish().unwrap();
    assert_eq!(fs::read(scratch.join("back/tree/link/other")).unwrap(), b"other");
    assert_eq!(fs::read_dir(scratch.join("live")).unwrap().count(), 0);
    kfs(&["rm", "-r", "/tree/link"]).finish().unwrap();
    kfs(&["put"]).arg(scratch.join("other")).arg("/tree/link").finish().unwrap();
    let line = kfs(&["get", "-r", "/tree"]).arg(scratch.join("back")).refused(1).unwrap();
    assert!(line.contains("link: is a directory"), "{line}");
    let line = kfs(&["mkdir", "-p", "/tree/file/within"]).refused(1).unwrap();
    assert!(
        line.contains("not a directory") && kfs(&["mkdir", "-p", "/tree/file"]).run().unwrap().code() == 1,
        "{line}"
    );

    // A symlink at the root of the target is not followed either.
    fs::remove_dir_all(scratch.join("back/tree")).unwrap();
    std::os::unix::fs::symlink("../live", scratch.join("back/tree")).unwrap();
    kfs(&["get", "-r", "/tree"]).arg(scratch.join("back")).finish().unwrap();
    assert_eq!(fs::read_dir(scratch.join("live")).unwrap().count(), 0);

    // Several sources need a directory as their target.
    let line = kfs(&["put"]).arg(scratch.join("other")).arg(&link).arg("/tree/link").refused(1).unwrap();
    assert!(line.contains("no such directory"), "{line}");

    // An overwritten file keeps its mode, locally and remotely.
    let (secret, mode) = (scratch.join("secret"), |meta: fs::Metadata| meta.permissions().mode() & 0o777);
    fs::write(&secret, "mine").unwrap();
    fs::set_permissions(&secret, fs::Permissions::from_mode(0o600)).unwrap();
    kfs(&["put"]).arg(&secret).arg("/secret").finish().unwrap();
    kfs(&["put", "-", "/secret"]).input("ours").finish().unwrap();
    kfs(&["get", "/secret"]).arg(scratch.join("copy")).finish().unwrap();
    kfs(&["get", "/tree/file"]).arg(&secret).finish().unwrap();
    for (name, content) in [("copy", "ours"), ("secret", "content")] {
        let file = scratch.join(name);
        assert_eq!((mode(fs::metadata(&file).unwrap()), fs::read_to_string(&file).unwrap().as_str()), (0o600, content));
    }

    // A symlink never replaces a file that the user named as the target.
    let mount = cluster.mount("again").unwrap();
    std::os::unix::fs::symlink("tree/file", mount.join("latest")).unwrap();
    let line = kfs(&["get", "/latest"]).arg(&secret).refused(1).unwrap();
    assert!(line.contains("a symlink to tree/file"), "{line}");
    assert_eq!(fs::read(&secret).unwrap(), b"content");

    kfs(&["put"]).arg(&link).arg("/backup").finish().unwrap();
    kfs(&["get", "/backup"]).arg(&link).finish().unwrap();
    assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
    assert_eq!(fs::read(tree.join("file")).unwrap(), b"content");
    rustix::fs::mknodat(rustix::fs::CWD, &fifo, rustix::fs::FileType::Fifo, 0o600.into(), 0).unwrap();
    let line = kfs(&["shell"]).input(&format!("UPLOAD {} fifo\n", fifo.display())).run().unwrap().stderr;
    assert!(line.contains("not a file"), "{line}");
    assert!(!fs::symlink_metadata(&fifo).unwrap().is_file());
    let line = kfs(&["rm", "-r", "/tree/."]).refused(1).unwrap();
    assert!(line.contains("cannot be removed"), "{line}");
}

#[test]
fn an_interrupted_upload_leaves_nothing() {
    let cluster = shared();
    let mount = mounted("broken-off");
    let mut put = cluster.kfs("broken-off", &["put", "-", "/large"]).command;
    let mut put = put.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // The input stays open, so the upload cannot finish. Zeros store nothing that would be kept for resuming.
    let mut input = put.stdin.take().unwrap();
    std::io::Write::write_all(&mut input, &vec![0; 2 << 20]).unwrap();
    let names = || fs::read_dir(mount.path()).unwrap().count();
    run::wait_for("the upload to begin", Duration::from_secs(30), || (names() == 1).then_some(())).unwrap();
    rustix::process::kill_process(rustix::process::Pid::from_child(&put), rustix::process::Signal::INT).unwrap();
    run::wait_for("the end of kfs put", Duration::from_secs(30), || put.try_wait().unwrap()).unwrap();
    let output = put.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("interrupted"), "{output:?}");
    assert_eq!(names(), 0);
}

#[test]
fn commands_tolerate_a_closed_or_unread_stdout() {
    let cluster = shared();
    let mount = mounted("unread");
    fs::write(mount.join("file"), "x").unwrap();
    for args in [&["ls"][..], &["stat", "/file"], &["du"], &["status", mount.path().to_str().unwrap()]] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut kfs = cluster.kfs("unread", args).command;
        let output = kfs.stdout(writer).stderr(Stdio::piped()).spawn().unwrap().wait_with_output().unwrap();
        assert!(output.status.success() && output.stderr.is_empty(), "{args:?}: {output:?}");
    }

    // A shell script runs to its end although stdout is closed.
    let scratch = Scratch::new("unread");
    fs::write(scratch.join("script"), "UPLOAD script one\nUPLOAD script two\n").unwrap();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut shell = cluster.kfs("unread", &["shell"]).command;
    shell.current_dir(scratch.path()).stdin(fs::File::open(scratch.join("script")).unwrap()).stdout(writer);
    assert!(shell.status().unwrap().success() && mount.join("two").exists());

    // SIGTERM ends a command that is blocked on a full pipe.
    fs::write(mount.join("large"), vec![7; 1 << 20]).unwrap();
    let (mut reader, writer) = std::io::pipe().unwrap();
    let mut get = cluster.kfs("unread", &["get", "/large", "-"]).command.stdout(writer).spawn().unwrap();
    reader.read_exact(&mut [0]).unwrap();
    rustix::process::kill_process(rustix::process::Pid::from_child(&get), rustix::process::Signal::TERM).unwrap();
    run::wait_for("kfs get to end", Duration::from_secs(60), || get.try_wait().unwrap()).unwrap();
}

#[test]
fn the_shell_has_a_distinct_message_for_each_mistake() {
    let cluster = shared();
    let mount = mounted("shell");
    let scratch = Scratch::new("shell");
    fs::write(scratch.join("local.txt"), "from here\n").unwrap();
    let session = |input: &str| {
        let mut shell = cluster.kfs("shell", &["shell"]).input(input);
        shell.command.current_dir(scratch.path());
        let finished = shell.run().unwrap();
        // The exit code is 1 if any command of the session failed.
        assert!([0, 1].contains(&finished.code()), "{finished:?}");
        format!("{}{}", finished.text(), finished.stderr)
    };
    session("UPLOAD local.txt\nEXIT\n");
    assert_eq!(fs::read(mount.join("local.txt")).unwrap(), b"from here\n");
    assert!(session("VIEW\nEXIT\n").contains("local.txt"));
    fs::write(mount.join("remote.txt"), "from there\n").unwrap();
    session("DOWNLOAD remote.txt\nDELETE local.txt\nEXIT\n");
    assert_eq!(fs::read(scratch.join("remote.txt")).unwrap(), b"from there\n");
    assert!(!mount.join("local.txt").exists());

    let outputs =
        ["FROBNICATE\nEXIT\n", "UPLOAD absent.txt\nEXIT\n", "DOWNLOAD absent.txt\nEXIT\n", "VIEW\nEXIT\n"].map(session);
    for (i, one) in outputs.iter().enumerate() {
        for other in &outputs[i + 1..] {
            assert_ne!(one, other, "each mistake has its own message");
        }
    }
    assert!(outputs[1].contains("absent.txt") && outputs[2].contains("absent.txt"), "{outputs:?}");
    // End of input acts like EXIT.
    session("VIEW\n");
}

#[test]
fn status_reports_the_state_of_a_mount() {
    let mount = mounted("status");
    fs::write(mount.join("file"), "x").unwrap();
    let status = shared().kfs("status", &["status"]).arg(mount.path()).finish().unwrap().text();
    assert!(status.contains("status") && status.contains("online"), "{status}");
    let nothing = Scratch::new("no-mount");
    let line = shared().kfs("status", &["status"]).arg(nothing.path()).refused(1).unwrap();
    assert!(line.contains(nothing.path().to_str().unwrap()), "{line}");

    // Without a path, the status must also list unresponsive mounts.
    let status: serde_json::Value = {
        let status = shared().kfs("status", &["status", "--json"]).arg(mount.path()).finish().unwrap().text();
        serde_json::from_str(&status).unwrap()
    };
    let pid = rustix::process::Pid::from_raw(status["pid"].as_i64().unwrap() as i32).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::STOP).unwrap();
    let all = shared().kfs("status", &["status"]).run();
    rustix::process::kill_process(pid, rustix::process::Signal::CONT).unwrap();
    let said = all.unwrap().stderr;
    assert!(said.contains(&format!("{} is paused", mount.path().display())), "{said}");
}

#[test]
fn bench_reports_rates_and_requests_and_cleans_up() {
    let mount = mounted("bench");
    let bench = |how: &str| shared().kfs("bench", &["bench", "--files=20", "--size=2M", how]);
    let text = bench("--").arg(mount.path()).finish().unwrap().text();
    assert!(text.contains("create, write 4 KiB, close") && text.contains("MB/s"), "{text}");
    let report: serde_json::Value =
        serde_json::from_str(&bench("--json").arg(mount.path()).finish().unwrap().text()).unwrap();
    let records = |what: &str| {
        let row = report["rows"].as_array().unwrap().iter().find(|row| row["what"] == what).unwrap();
        row["records"].as_u64().unwrap()
    };
    // Many operations may share one record.
    assert!((1..=200).contains(&records("create, write 4 KiB, close")), "{report}");
    // 2 MiB of noise are at least four chunks.
    assert!(records("sequential write and fsync") >= 4, "{report}");
    assert_eq!(fs::read_dir(mount.path()).unwrap().count(), 0);
    // Outside a kfs mount, the benchmark has no record counts.
    let (scratch, log) = (Scratch::new("bench"), Scratch::new("bench-log"));
    let mut long = shared().kfs("bench", &["bench", "--files=1000000"]).arg(scratch.path()).command;
    let mut long = Process::start("kfs bench", &mut long, &log.join("log")).unwrap();
    let entries = || fs::read_dir(scratch.path()).unwrap().count();
    run::wait_for("the bench to begin", Duration::from_secs(30), || (entries() == 1).then_some(())).unwrap();
    long.signal(libc::SIGINT);
    assert_eq!(long.wait(Duration::from_secs(60)).unwrap().code(), Some(1), "{}", long.output());
    assert_eq!(entries(), 0);
    assert!(bench("--").arg(scratch.path()).finish().unwrap().text().contains(" -"));
    let line = bench("--").arg(scratch.join("absent")).refused(1).unwrap();
    assert!(line.contains("absent"), "{line}");
}
