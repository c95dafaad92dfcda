//! Two mounts, 30 ms from Kafka. One publishes, replaces and deletes in bursts. The other makes every kind of call by
//! path, receives handled signals, and may get only the errors of a local filesystem.
//!
//! The seed chooses the order of calls and the writer's rhythm, but not the timing.

mod calls;

use crate::{executable, number};
use harness::broker::Broker;
use harness::distance::Distance;
use harness::tree::Random;
use harness::{Cluster, Mount, sh};
use rustix::fs::{CWD, FileType, Mode, XattrFlags};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::os::unix::thread::JoinHandleExt;
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

const USER: &str = "distant";
/// The manual specifies `EINTR` once the server has been silent this long, as it can be on a busy machine.
const INTERRUPTIBLE_AFTER: Duration = Duration::from_secs(5);
const CALLERS: usize = 2;
/// Enough creates to start a burst.
const WARM_UP_STEPS: usize = 16;
const CONTENT: &str = "a whole version";
const XATTR: &str = "user.state";
/// These names always exist.
const REPLACED: [&str; 4] = ["file", "symlink", "fifo", "dir"];
/// These names are repeatedly created and deleted, the second with its directory.
const TRANSIENT: [&str; 2] = ["lock", "tree/leaf"];

type Case = (&'static str, calls::Call);

#[test]
#[ignore = "needs Apache Kafka"]
fn calls_by_path_get_only_local_errors_beside_a_busy_writer() {
    let cluster = Cluster::start_small(&executable(), |_| Broker::far_kafka(Distance::of_ms(30))).unwrap();
    cluster.user_add(USER).unwrap();
    let [writer, reader] = [(); 2].map(|()| cluster.mount(USER).unwrap());
    handle_sighup();
    let first = number("KFS_TEST_SEED").unwrap_or(1);
    for seed in first..first + number("KFS_TEST_SEEDS").unwrap_or(1) {
        let failures = run_seed(&writer, &reader, seed);
        assert!(failures.is_empty(), "seed {seed}:\n{}", failures.join("\n"));
    }
    let remove_twice = r#"
        mkdir -p old/{1..4}/{a,b}; touch old/{1..4}/{a,b}/{x,y}; ls -R "$1/old"
        rm -rf old & rm -rf "$1/old"; wait $!; test ! -e old"#;
    sh(writer.path(), remove_twice, &[reader.path()]).unwrap();
}

#[test]
fn a_directory_that_another_mount_removed_behaves_like_a_local_one() {
    let (one, other) = (crate::mounted("removed-cwd"), crate::shared().mount("removed-cwd").unwrap());
    let script = r#"
        mkdir dir; touch dir/file; cd dir; rm -r "$1/dir"
        names=$(ls -A); test -z "$names"; chmod 700 .; rm -f file
        for call in cat touch mkdir rmdir mkfifo 'ln -s target'; do (! $call file) |& grep 'No such file'; done"#;
    sh(one.path(), script, &[other.path()]).unwrap();
}

/// The new name's path leads through a stopped mount, so the source is replaced after its lookup.
#[test]
fn a_file_that_is_replaced_during_link_is_linked() {
    let linker = crate::mounted("link-race");
    let (writer, detour) = (crate::shared().mount("link-race").unwrap(), crate::mounted("link-detour"));
    let script = r#"
        echo old >"$1/file"; exec 3<"$1/file"; cat <&3; stat file; ln -s "$PWD" "$2/back"
        trap "kill -CONT $3" EXIT; kill -STOP $3
        link file "$2/back/copy" 3<&- & sleep 1
        echo new >"$1/new"; mv "$1/new" "$1/file"; sync "$1"
        kill -CONT $3; wait $!; cmp file copy"#;
    sh(linker.path(), script, &[writer.path(), detour.path(), detour.pid().to_string().as_ref()]).unwrap();
}

fn run_seed(writer: &Mount, reader: &Mount, seed: u64) -> Vec<String> {
    let mut random = Random::new(seed);
    let cases = REPLACED.into_iter().chain(TRANSIENT).flat_map(calls::cases);
    let cases = Mutex::new(BTreeMap::from_iter(cases.map(|case| (random.number(), case))));
    let run = || {
        let remaining = std::iter::from_fn(|| cases.lock().unwrap().pop_first());
        Vec::from_iter(remaining.filter_map(|(seed, case)| run_case(writer, reader, seed, case)))
    };
    thread::scope(|scope| [(); CALLERS].map(|()| scope.spawn(run)).map(|caller| caller.join().unwrap())).concat()
}

/// Each call gets its own directory and burst. An earlier call could have ended the burst, and with it the race.
fn run_case(writer: &Mount, reader: &Mount, seed: u64, (name, (what, call)): Case) -> Option<String> {
    let (mut random, dir) = (Random::new(seed), writer.join(seed.to_string()));
    let mut step = || {
        publish(&dir, name).expect("the writer gets no error");
        thread::sleep(Duration::from_millis(random.below(20)));
    };
    fs::create_dir(&dir).unwrap();
    (0..WARM_UP_STEPS).for_each(|_| step());
    let path = reader.join(seed.to_string()).join(name);
    let caller = thread::spawn(move || {
        let start = Instant::now();
        call(&path).map_err(|errno| (errno, start.elapsed()))
    });
    while !caller.is_finished() {
        // An EINTR in every call would hide the other errors.
        if seed.is_multiple_of(2) {
            // SAFETY: the thread has not been joined, so its id is valid.
            unsafe { libc::pthread_kill(caller.as_pthread_t(), libc::SIGHUP) };
        }
        step();
    }
    match caller.join().unwrap().err()? {
        (Errno::INTR, waited) if seed.is_multiple_of(2) && waited >= INTERRUPTIBLE_AFTER => None,
        (Errno::NOENT | Errno::EXIST | Errno::NODATA, _) if TRANSIENT.contains(&name) => None,
        (errno, waited) => Some(format!("{what} of {name}: {errno} after {waited:?}")),
    }
}

/// Replaces one of [`REPLACED`], or creates or deletes one of [`TRANSIENT`].
fn publish(dir: &Path, name: &str) -> io::Result<()> {
    let (new, path) = (dir.join("new"), dir.join(name));
    match name {
        "symlink" => publish(dir, "file").and_then(|()| std::os::unix::fs::symlink("file", &new))?,
        "fifo" => rustix::fs::mknodat(CWD, &new, FileType::Fifo, Mode::RWXU, 0)?,
        "dir" => fs::create_dir(&new)?,
        "lock" if path.try_exists()? => return allow_race(fs::remove_file(path)),
        "tree/leaf" if path.try_exists()? => return allow_race(fs::remove_dir_all(dir.join("tree"))),
        _ => {
            fs::create_dir_all(path.parent().expect("the path is in `dir`"))?;
            fs::write(&new, CONTENT)?;
            rustix::fs::setxattr(&new, XATTR, b"new", XattrFlags::empty())?;
        }
    }
    fs::rename(new, path)
}

fn allow_race(removal: io::Result<()>) -> io::Result<()> {
    match removal {
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENOTEMPTY)) => Ok(()),
        result => result,
    }
}

fn handle_sighup() {
    extern "C" fn handle(_signal: libc::c_int) {}
    // SAFETY: the handler does nothing.
    unsafe { libc::signal(libc::SIGHUP, handle as *const () as libc::sighandler_t) };
}
