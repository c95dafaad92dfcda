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
use std::os::unix::thread::JoinHandleExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, io, thread};

const USER: &str = "distant";
const CALLERS: usize = 4;
const CONTENT: &str = "a whole version";
const XATTR: &str = "user.state";
/// These names always exist.
const REPLACED: [&str; 4] = ["file", "symlink", "fifo", "dir"];
/// These come and go, the second with its directory.
const FLEETING: [&str; 2] = ["lock", "tree/leaf"];

type Case = (&'static str, calls::Call);

#[test]
#[ignore = "needs Apache Kafka"]
fn calls_by_path_get_only_local_errors_beside_a_busy_writer() {
    let cluster = Cluster::start_with(&executable(), |_| Broker::far_kafka(Distance::of_ms(30))).unwrap();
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
    let (one, other) = (crate::mounted("removed-dir"), crate::shared().mount("removed-dir").unwrap());
    let script = r#"
        mkdir dir; touch dir/file; cd dir; rm -r "$1/dir"
        names=$(ls -A); test -z "$names"; chmod 700 .; rm -f file
        for call in cat touch mkdir rmdir mkfifo 'ln -s target'; do (! $call file) |& grep 'No such file'; done"#;
    sh(one.path(), script, &[other.path()]).unwrap();
}

fn run_seed(writer: &Mount, reader: &Mount, seed: u64) -> Vec<String> {
    let (mut random, dir) = (Random::new(seed), format!("{seed}/job"));
    let (written, read) = (writer.join(&dir), reader.join(&dir));
    fs::create_dir_all(&written).unwrap();
    publish(&written, &mut random).unwrap();

    let mut cases = Vec::from_iter(REPLACED.into_iter().chain(FLEETING).flat_map(calls::cases));
    cases.sort_by_cached_key(|_| random.number());
    let cases = Arc::new(Mutex::new(cases));
    let callers = [(); CALLERS].map(|()| {
        let (dir, cases) = (read.clone(), cases.clone());
        thread::spawn(move || call_all(dir, &cases))
    });
    while !callers.iter().all(thread::JoinHandle::is_finished) {
        publish(&written, &mut random).expect("the writer gets no error");
        // SAFETY: the thread has not been joined, so its id is valid.
        unsafe { libc::pthread_kill(random.pick(&callers).as_pthread_t(), libc::SIGHUP) };
        let pause_ms = if random.below(100) == 0 { 600 } else { random.below(30) };
        thread::sleep(Duration::from_millis(pause_ms));
    }
    callers.into_iter().flat_map(|caller| caller.join().unwrap()).collect()
}

fn call_all(dir: PathBuf, cases: &Mutex<Vec<Case>>) -> Vec<String> {
    let failure = |(name, (what, call)): Case| match call(&dir.join(name)).err()? {
        Errno::NOENT | Errno::EXIST | Errno::NODATA if FLEETING.contains(&name) => None,
        errno => Some(format!("{what} of {name}: {errno}")),
    };
    std::iter::from_fn(|| cases.lock().unwrap().pop()).filter_map(failure).collect()
}

/// Replaces each of [`REPLACED`], and creates or deletes [`FLEETING`].
fn publish(dir: &Path, random: &mut Random) -> io::Result<()> {
    let new = dir.join("new");
    let write = |path: &Path| -> io::Result<()> {
        fs::write(&new, CONTENT)?;
        rustix::fs::setxattr(&new, XATTR, b"new", XattrFlags::empty())?;
        fs::rename(&new, path)
    };
    write(&dir.join("file"))?;
    std::os::unix::fs::symlink("file", &new)?;
    fs::rename(&new, dir.join("symlink"))?;
    rustix::fs::mknodat(CWD, &new, FileType::Fifo, Mode::RWXU, 0)?;
    fs::rename(&new, dir.join("fifo"))?;
    fs::create_dir(&new)?;
    fs::rename(&new, dir.join("dir"))?;

    if random.below(2) == 0 {
        fs::create_dir_all(dir.join("tree"))?;
        return FLEETING.iter().try_for_each(|name| write(&dir.join(name)));
    }
    let removals = [fs::remove_file(dir.join("lock")), fs::remove_dir_all(dir.join("tree"))];
    let is_race = |error: &io::Error| matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENOTEMPTY));
    removals.into_iter().filter_map(Result::err).find(|error| !is_race(error)).map_or(Ok(()), Err)
}

fn handle_sighup() {
    extern "C" fn handle(_signal: libc::c_int) {}
    // SAFETY: the handler does nothing.
    unsafe { libc::signal(libc::SIGHUP, handle as *const () as libc::sighandler_t) };
}
