//! The mount option `notify` and `kfs watch --closed`.

mod pipeline;

use crate::shared;
use crate::sharing::shares::{User, mount_with};
use harness::cluster::READY_BOUND;
use harness::{Cluster, Mount, Process, Scratch, run, sh};
use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Command;

const WATCHDOG: &str = r#"
from watchdog.events import FileSystemEventHandler
from watchdog.observers import Observer
class Printer(FileSystemEventHandler):
    def on_closed(self, event):
        print(event.src_path, len(open(event.src_path).read()))
observer = Observer()
observer.schedule(Printer(), ".", recursive=True)
observer.start()
print("ready")
observer.join()
"#;

/// A process that prints a line for each event.
struct Watcher {
    process: Process,
    taken: usize,
    _log: Scratch,
}

impl Watcher {
    fn start(command: &mut Command, ready: &str) -> Watcher {
        let log = Scratch::new("events");
        let process = Process::start("the watcher", command, &log.join("log")).unwrap();
        let mut watcher = Watcher { process, taken: 0, _log: log };
        watcher.until(ready);
        watcher
    }

    fn inotifywait(mount: &Mount, words: &str) -> Watcher {
        let mut command = Command::new("inotifywait");
        command.args(["-m", "--format", "%e %w%f"]).args(words.split(' ')).current_dir(mount.path());
        Watcher::start(&mut command, "Watches established")
    }

    /// The new lines, up to the first that contains `last`.
    fn until(&mut self, last: &str) -> Vec<String> {
        let lines = run::wait_for(last, READY_BOUND, || {
            let output = self.process.output().replace("CLOSE_WRITE,CLOSE", "CLOSE");
            let lines = Vec::from_iter(output.lines().skip(self.taken).map(str::to_owned));
            Some(lines[..=lines.iter().position(|line| line.contains(last))?].to_vec())
        });
        let lines = lines.unwrap_or_else(|error| panic!("{error}\n{}", self.process.output()));
        self.taken += lines.len();
        lines
    }

    #[track_caller]
    fn sees(&mut self, lines: &[&str]) {
        assert_eq!(self.until(lines[lines.len() - 1]), lines);
    }
}

fn helper_of(mount: &Mount) -> String {
    sh(Path::new("/"), &format!("pgrep -x -P {} kfs-notify", mount.pid()), &[]).unwrap().trim().to_owned()
}

/// An event precedes the end of its call. A helper that has closed the directory and then sleeps has also replied.
fn idle_helper_of(mount: &Mount) -> String {
    let pid = helper_of(mount);
    let script = format!(r#"test -z "$(find /proc/{pid}/fd -lname "$1*")"; grep '^State:.S' /proc/{pid}/status"#);
    run::wait_for("an idle helper", READY_BOUND, || sh(Path::new("/"), &script, &[mount.path()]).ok()).unwrap();
    pid
}

fn wait_gone(pid: &str) {
    run::wait_for("the helper's end", READY_BOUND, || fs::read_link(format!("/proc/{pid}/exe")).err()).unwrap();
}

#[test]
fn each_way_to_finish_a_file_gives_one_close_and_no_request() {
    let user = User::new("evclose");
    user.run("mkdir in out; echo 1 > in/old; sync .", &[]);
    let mount = mount_with("evclose", &user.state, "", "notify");
    fs::metadata(mount.join("in/old")).unwrap();
    let mut watcher = Watcher::inotifywait(&mount, "-e close_write in");
    fs::write(mount.join("in/own"), "1").unwrap();
    sh(mount.path(), "sync .", &[]).unwrap();
    watcher.sees(&["CLOSE in/own"]);
    // A write to a file that was just looked up can cost a request for its size.
    user.run("echo 22 > in/old", &[]);
    watcher.sees(&["CLOSE in/old"]);
    let requests = shared().counter(&mount, "requests").unwrap();
    for (script, lines) in [
        ("exec 3> in/.new; echo 333 >&3; mv in/.new in/old", &["CLOSE in/old"][..]),
        ("echo 1 > out/f; mv out/f in/moved", &["CLOSE in/moved"]),
        ("exec 3> in/slow; echo 1 >&3; sync in/slow; login kfs put - /in/put", &["CLOSE in/put", "CLOSE in/slow"]),
        ("head -c 200000 /dev/urandom | login kfs put - /in/put", &["CLOSE in/put"]),
        ("mkdir $T/s; echo 1 > $T/s/synced; login kfs sync s --once --init /in", &["CLOSE in/synced"]),
        ("chmod 600 in/old; touch in/end", &["CLOSE in/end"]),
    ] {
        user.run(script, &[]);
        watcher.sees(lines);
    }
    assert_eq!(shared().counter(&mount, "requests").unwrap(), requests);
    let list = "stat -c '%n %s %a %y %z' in in/*; cat in/old";
    assert_eq!(sh(mount.path(), list, &[]).unwrap(), user.run(list, &[]));
}

#[test]
fn names_come_and_go_and_a_moved_directory_stays_watched() {
    let user = User::new("evnames");
    user.run("mkdir -p in/a; sync .", &[]);
    let mount = mount_with("evnames", &user.state, "", "notify,compat32");
    let mut watcher = Watcher::inotifywait(&mount, "-e create,modify,close_write,delete,delete_self,move in in/a");
    let mut inside = Command::new("sh");
    let inside =
        Watcher::start(inside.args(["-c", "echo ready; exec sleep 600"]).current_dir(mount.join("in/a")), "ready");
    user.run("mkdir in/d; mv in/a in/b", &[]);
    watcher.sees(&["CREATE,ISDIR in/d", "MOVED_FROM,ISDIR in/a", "MOVED_TO,ISDIR in/b"]);
    user.run("echo 1 > in/b/f", &[]);
    watcher.sees(&["CREATE in/a/f", "MODIFY in/a/f", "CLOSE in/a/f"]);
    assert_eq!(fs::read_link(format!("/proc/{}/cwd", inside.process.pid())).unwrap(), mount.join("in/b"));
    assert_eq!(fs::read(mount.join("in/b/f")).unwrap(), b"1\n");
    drop(inside);
    user.run("rm -r in/b in/d", &[]);
    let mut lines = watcher.until("in/d");
    lines.sort();
    assert_eq!(lines, ["DELETE in/a/f", "DELETE,ISDIR in/b", "DELETE,ISDIR in/d", "DELETE_SELF in/a/"]);
}

#[test]
fn late_events_leave_the_names_that_programs_use_alone() {
    let user = User::new("evlate");
    let mount = mount_with("evlate", &user.state, "", "notify");
    let mut watcher = Watcher::inotifywait(&mount, "-e create,delete,attrib .");
    user.run("mkdir d", &[]);
    watcher.sees(&["CREATE,ISDIR ./d"]);
    let helper = idle_helper_of(&mount);
    let signal = |name: &str| user.run(&format!("kill -{name} {helper}"), &[]);
    signal("STOP");
    user.run("rmdir d; mkdir d end", &[]);
    let held = fs::File::open(mount.join("d")).unwrap();
    signal("CONT");
    let mut lines = watcher.until("./end");
    // The kernel merges equal events that are still unread.
    lines.dedup();
    assert_eq!(lines, ["ATTRIB,ISDIR ./", "CREATE,ISDIR ./end"]);
    let link = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&held));
    assert_eq!(fs::read_link(link).unwrap(), mount.join("d"));
    drop(held);
    watcher.sees(&["CREATE,ISDIR ./d"]);
}

/// Stops the helper, so that local programs find the next changes before their events. Returns the script to resume it.
fn delay_events(user: &User, mount: &Mount) -> String {
    let mut watcher = Watcher::inotifywait(mount, "-e create .");
    user.run("mkfifo first", &[]);
    watcher.until("first");
    let helper = idle_helper_of(mount);
    user.run(&format!("kill -STOP {helper}; mkfifo second"), &[]);
    format!("kill -CONT {helper}")
}

#[test]
fn directories_that_a_program_found_first_are_announced_once_they_are_not_in_use() {
    let user = User::new("evfound");
    user.run("mkdir in; sync .", &[]);
    let mount = mount_with("evfound", &user.state, "", "notify,compat32");
    let mut watcher = Watcher::inotifywait(&mount, "-e create,delete,move in");
    let resume = delay_events(&user, &mount);
    user.run("mkdir -p in/entered/sub in/listed; sync .", &[]);
    sh(mount.path(), "ls -lR", &[]).unwrap();
    let (mut shell, cwd) = (Command::new("sh"), mount.join("in/entered/sub"));
    let inside = Watcher::start(shell.args(["-c", "echo ready; exec sleep 600"]).current_dir(&cwd), "ready");
    user.run(&resume, &[]);
    watcher.sees(&["CREATE,ISDIR in/listed"]);
    assert_eq!(fs::read_link(format!("/proc/{}/cwd", inside.process.pid())).unwrap(), cwd);
    drop(inside);
    watcher.sees(&["CREATE,ISDIR in/entered"]);
}

#[test]
fn a_watch_on_one_file_sees_it_replaced_deleted_renamed_and_appended_to() {
    let user = User::new("evfile");
    let files = "edited put deleted renamed linked twice log";
    user.run(&format!("echo 1 | tee {files}; ln linked other; ln twice again; sync ."), &[]);
    let mount = mount_with("evfile", &user.state, "", "notify");
    let mut watcher = Watcher::inotifywait(&mount, &format!("-e modify,close_write,delete_self,move_self {files}"));
    let resume = delay_events(&user, &mount);
    user.run("sed -i s/1/2/ edited; sync .", &[]);
    assert_eq!(fs::read(mount.join("edited")).unwrap(), b"2\n");
    for (script, line) in [
        (&resume[..], "DELETE_SELF edited"),
        ("echo 2 | login kfs put - /put", "DELETE_SELF put"),
        ("rm linked deleted", "DELETE_SELF deleted"),
        ("rm again twice", "DELETE_SELF twice"),
        ("mv renamed new", "MOVE_SELF renamed"),
    ] {
        user.run(script, &[]);
        watcher.sees(&[line]);
    }
    let mut log = fs::File::options().append(true).open(user.mount.join("log")).unwrap();
    let mut append = || {
        log.write_all(b"2\n").and_then(|()| log.sync_all()).unwrap();
        watcher.sees(&["MODIFY log"]);
    };
    append();
    let reader = fs::File::open(mount.join("log")).unwrap();
    append();
    assert_eq!(std::io::read_to_string(reader).unwrap(), "1\n2\n2\n");
    let list = "ls -A; stat -c '%n %s %h %y' *";
    assert_eq!(sh(mount.path(), list, &[]).unwrap(), user.run(list, &[]));
}

#[test]
fn a_running_program_keeps_its_path_and_gets_its_close_later() {
    let user = User::new("evprogram");
    let mount = mount_with("evprogram", &user.state, "", "notify");
    let mut watcher = Watcher::inotifywait(&mount, "-e close_write .");
    let resume = delay_events(&user, &mount);
    user.run("login kfs put $(realpath /bin/sh) /sh; chmod 755 sh; touch end; sync .", &[]);
    let running = Watcher::start(Command::new(mount.join("sh")).args(["-c", "echo ready; kill -STOP $$"]), "ready");
    user.run(&resume, &[]);
    watcher.sees(&["CLOSE ./end"]);
    assert_eq!(fs::read_link(format!("/proc/{}/exe", running.process.pid())).unwrap(), mount.join("sh"));
    drop(running);
    watcher.sees(&["CLOSE ./sh"]);
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root for bind mounts")]
fn events_keep_a_submount_and_continue_in_a_bind_mount() {
    let user = User::new("evbind");
    user.run("mkdir in; sync .", &[]);
    let (mount, bind) = (mount_with("evbind", &user.state, "", "notify"), shared().mountpoint().unwrap());
    let on_host = |script| sh(Path::new("/"), script, &[mount.path(), &bind]).unwrap();
    let mut command = Command::new("inotifywait");
    let mut watcher =
        Watcher::start(command.args(["-me", "create", "--format", "%f"]).arg(mount.join("in")), "established");
    let resume = delay_events(&user, &mount);
    user.run("mkdir in/covered in/free; sync .", &[]);
    on_host(r#"mount -t tmpfs none "$1/in/covered""#);
    user.run(&resume, &[]);
    watcher.sees(&["free"]);
    on_host(r#"umount "$1/in/covered""#);
    watcher.sees(&["covered"]);
    on_host(r#"mount --bind "$1" "$2"; umount -il "$1""#);
    user.run("mkdir in/later", &[]);
    watcher.sees(&["later"]);
    on_host(r#"umount -il "$2""#);
}

#[test]
fn a_change_without_a_path_reaches_every_watch() {
    let user = User::new("evrescan");
    user.run("mkdir in; touch in/f; for n in $(seq 64); do ln in/f in/$n; done; sync .", &[]);
    let mount = mount_with("evrescan", &user.state, "", "notify");
    let mut watcher = Watcher::inotifywait(&mount, "-e attrib in");
    user.run("echo 1 >> in/f", &[]);
    watcher.sees(&["ATTRIB,ISDIR in/"]);
}

#[test]
fn a_watcher_library_reads_complete_files_also_in_a_moved_directory() {
    let user = User::new("evlibrary");
    user.run("mkdir -p in out/batch/sub; echo 1 > out/batch/sub/f; sync .", &[]);
    let mount = mount_with("evlibrary", &user.state, "", "notify");
    let mut python = Command::new("/usr/bin/python3");
    let mut watcher = Watcher::start(python.args(["-uc", WATCHDOG]).current_dir(mount.path()), "ready");
    user.run("{ seq 100000; sync in/f; echo end; } > in/f", &[]);
    watcher.sees(&["./in/f 588899"]);
    user.run("mv out/batch in", &[]);
    watcher.sees(&["./in/batch/sub/f 2"]);
}

#[test]
fn read_only_files_and_mounts_of_a_moving_subdirectory_get_closes() {
    let user = User::new("evreadonly");
    user.run("mkdir -p top/sub/in; echo 1 > top/sub/in/f; chmod 444 top/sub/in/f; sync .", &[]);
    let mounts = ["notify", "notify,ro"].map(|options| mount_with("evreadonly", &user.state, "/top/sub", options));
    mounts.iter().for_each(|mount| assert_eq!(fs::read(mount.join("in/f")).unwrap(), b"1\n"));
    let watchers = mounts.each_ref().map(|mount| Watcher::inotifywait(mount, "-e close_write in"));
    user.run("echo 22 | login kfs put - /top/sub/in/f; mv top new; touch new/outside new/sub/in/end", &[]);
    for (mount, mut watcher) in mounts.iter().zip(watchers) {
        watcher.sees(&["CLOSE in/f", "CLOSE in/end"]);
        assert_eq!(sh(mount.path(), "test -f in/end; stat -c %a in/f; cat in/f", &[]).unwrap(), "444\n22\n");
    }
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to give a directory to another user")]
fn events_arrive_below_other_owners_directories_with_acls() {
    let user = User::new("evacl");
    let setup = "mkdir -p named/plain/in; chmod 750 named; chmod 755 named/plain; chown 4321:4321 named named/plain
        setfacl -m u:0:rx named; setfacl -dm u:5:r named/plain; sync .";
    user.run(setup, &[]);
    // Without these capabilities, the kernel treats the helper like an unprivileged process.
    let script = r#"caps=-dac_override,-dac_read_search
        exec setpriv --bounding-set=$caps --inh-caps=$caps kfs-mount -o notify "$SOURCE" "$1""#;
    let dir = shared().mountpoint().unwrap();
    let mounting = shared().shell(script).arg(&dir).env("SOURCE", shared().source("evacl"));
    let mount = Mount::start(mounting.env("KFS_PASSWORD_FILE", shared().password_file("evacl")), dir).unwrap();
    let mut watcher = Watcher::inotifywait(&mount, "-e create,close_write named/plain/in");
    user.run("setfacl -m u:6:x named named/plain; echo 1 > named/plain/in/f", &[]);
    watcher.sees(&["CREATE named/plain/in/f", "CLOSE named/plain/in/f"]);
    let acls = "getfacl -n named named/plain";
    assert_eq!(sh(mount.path(), acls, &[]).unwrap(), user.run(acls, &[]));
}

#[test]
fn a_share_gives_events_to_its_owner_and_to_a_reader() {
    let [owner, reader] = ["evowner", "evreader"].map(|name| User::with_options(name, "notify"));
    owner.run("mkdir -p work/team; kfs share work/team evreader", &[]);
    let second = mount_with("evowner", &owner.state, "", "notify");
    let places = [(&owner.mount, "work/team/"), (&second, "work/team/"), (&reader.mount, "Shared/evowner/team/")];
    let mut watchers = places.map(|(mount, dir)| (Watcher::inotifywait(mount, &format!("-e close_write {dir}")), dir));
    for (writer, name) in [(&owner.mount, "one"), (&second, "two"), (&owner.mount, "three")] {
        sh(writer.path(), &format!("echo 1 > work/team/{name}"), &[]).unwrap();
        watchers.iter_mut().for_each(|(watcher, dir)| watcher.sees(&[&format!("CLOSE {dir}{name}")]));
    }
}

#[test]
fn events_outlast_a_dead_writer_an_outage_and_a_killed_helper() {
    let mut cluster = Cluster::start(&crate::executable()).unwrap();
    cluster.user_add("ann").unwrap();
    let [mount, writer, dying] =
        ["notify", "hard", "journal=0"].map(|options| cluster.mount_with("ann", options).unwrap());
    let mut watcher = Watcher::inotifywait(&mount, "-e close_write .");
    let mut half = Command::new("sh");
    half.args(["-c", "exec 3> half; echo 1 >&3; sync half; echo ready; exec sleep 600"]).current_dir(dying.path());
    let _half = Watcher::start(&mut half, "ready");
    dying.kill().unwrap();
    sh(writer.path(), "echo 1 > before", &[]).unwrap();
    cluster.kill_server();
    cluster.start_server().unwrap();
    watcher.sees(&["CLOSE ./before"]);
    sh(writer.path(), &format!("sync .; kill -9 {}; echo 1 > after", idle_helper_of(&mount)), &[]).unwrap();
    watcher.sees(&["CLOSE ./after"]);
}

#[test]
fn a_mount_ends_with_its_helper_and_leaves_the_directory_below_alone() {
    let user = User::new("evend");
    let mounts = [(); 2].map(|()| mount_with("evend", &user.state, "", "notify"));
    let watchers = mounts.each_ref().map(|mount| Watcher::inotifywait(mount, "-e create ."));
    user.run("mkdir first", &[]);
    watchers.into_iter().for_each(|mut watcher| watcher.sees(&["CREATE,ISDIR ./first"]));
    let helpers = mounts.each_ref().map(helper_of);
    user.run("mkdir $(seq 500); sync .", &[]);
    mounts[1].signal(libc::SIGTERM);
    mounts[0].kill().unwrap();
    mounts[1].wait_gone().unwrap();
    helpers.iter().for_each(|pid| wait_gone(pid));
    mounts.iter().for_each(|mount| assert_eq!(fs::read_dir(mount.path()).unwrap().count(), 0));
}

#[test]
fn watch_prints_finished_files_and_resumes_inside_a_moved_directory() {
    let user = User::new("evwatch");
    shared().user_add("evwatch2").unwrap();
    user.run("mkdir -p in batch/sub; touch batch/a batch/sub/b; sync .", &[]);
    let watch = |since: &[&str]| {
        let args = [&["watch", "--closed", "/in"][..], since].concat();
        Watcher::start(&mut shared().kfs("evwatch", &args).command, "from cursor")
    };
    let field = |lines: &[String], index| {
        Vec::from_iter(lines.iter().map(|line| line.split('\t').nth(index).unwrap().to_owned()))
    };
    let mut live = watch(&[]);
    user.run("exec 3> batch/open; echo 1 >&3; sync batch/open; mv batch in; login kfs put - /in/put", &[]);
    let lines = live.until("/open");
    let paths = ["/in/batch/a", "/in/batch/sub/b", "/in/put", "/in/batch/open"];
    assert_eq!(field(&lines, 3), paths);
    for (cursor, first) in field(&lines, 0).iter().zip([0, 2]) {
        assert_eq!(field(&watch(&["--since", cursor]).until("/open"), 3), paths[first..]);
    }
    user.run("kfs share in evwatch2; login kfs put - /in/shared", &[]);
    let lines = live.until("/in/shared");
    assert!(lines.iter().all(|line| !line.contains("reset")), "{lines:?}");
}

#[test]
fn after_a_power_loss_no_unreported_file_counts_as_finished() {
    let user = User::new("evpower");
    let mut watcher = Watcher::start(&mut shared().kfs("evpower", &["watch", "--closed", "/"]).command, "from cursor");
    let mut half = fs::File::create(user.mount.join("half")).unwrap();
    half.write_all(b"1").unwrap();
    half.sync_all().unwrap();
    user.mount.kill().unwrap();
    // The list of open files is lost, and the journal's header names another boot.
    let reboot =
        "rm $(find . -name '*.open'); echo other | dd of=$(find . -name '*.journal') bs=32 seek=1 conv=notrunc";
    sh(user.state.path(), reboot, &[]).unwrap();
    drop(half);

    let next = crate::sharing::shares::mount("evpower", &user.state, "");
    fs::write(next.join("last"), "1").unwrap();
    let lines = watcher.until("/last").join("\n");
    assert!(lines.contains("rescan") && !lines.contains("/half"), "{lines}");
}

#[test]
fn a_killed_mounts_open_file_is_not_finished_by_the_replay() {
    let user = User::new("evkilled");
    let mut watcher = Watcher::start(&mut shared().kfs("evkilled", &["watch", "--closed", "/"]).command, "from cursor");
    user.run("echo 1 > whole", &[]);
    let mut half = fs::File::create(user.mount.join("half")).unwrap();
    half.write_all(b"1").unwrap();
    half.sync_all().unwrap();
    user.mount.kill().unwrap();
    drop(half);

    let next = crate::sharing::shares::mount("evkilled", &user.state, "");
    fs::write(next.join("last"), "1").unwrap();
    let lines = watcher.until("/last").join("\n");
    assert!(lines.contains("/whole") && lines.contains("rescan") && !lines.contains("/half"), "{lines}");
    fs::write(next.join("half"), "12").unwrap();
    watcher.until("/half");
}

#[test]
fn a_stopped_mounts_open_file_is_not_finished() {
    let user = User::new("evstopped");
    let mut watcher =
        Watcher::start(&mut shared().kfs("evstopped", &["watch", "--closed", "/"]).command, "from cursor");
    let mut half = fs::File::create(user.mount.join("half")).unwrap();
    half.write_all(b"1").unwrap();
    half.sync_all().unwrap();
    user.mount.signal(libc::SIGTERM);
    user.mount.wait_gone().unwrap();

    let next = crate::sharing::shares::mount("evstopped", &user.state, "");
    fs::write(next.join("last"), "1").unwrap();
    let lines = watcher.until("/last").join("\n");
    assert!(lines.contains("rescan") && !lines.contains("/half"), "{lines}");
}
