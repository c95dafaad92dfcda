//! Runs every modifying call in every kind of outage. The server's state must match the result that the caller got.

use super::*;
use crate::side_by_side;
use kfs_client::{ClientConfig, JournalConfig};
use kfs_fs::{Fs, FsConfig, NewNode, SetAttr, SetTime};
use kfs_sim::{FaultKind, Rng, Setup};
use proto::log::LogError;
use proto::log::altered::Altered;
use proto::message::{AclKind, Delete, FallocateHow, FileKind, Op, RenameHow, XattrHow};
use proto::{Name, Time};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

const ROUND_TRIP_MS: u64 = 40;
const TIMEOUT: Duration = Duration::from_secs(6);
const LONG_AGO: Time = Time { secs: 1_000_000, nanos: 0 };
/// u::rw-,g::---,o::---
const ACL: &[u8] = b"\x02\0\0\0\x01\0\x06\0\xff\xff\xff\xff\x04\0\0\0\xff\xff\xff\xff\x20\0\0\0\xff\xff\xff\xff";
/// The calls under test. Each runs in a directory of the same name.
const CALLS: [&str; 19] = [
    "save",
    "write",
    "create",
    "mknod",
    "mkdir",
    "symlink",
    "link",
    "rename",
    "exchange",
    "unlink",
    "rmdir",
    "chmod",
    "utimens",
    "truncate",
    "setxattr",
    "removexattr",
    "setfacl",
    "fallocate",
    "copy",
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Down {
    Link,
    Broker,
    Server,
}

/// When the outage begins, relative to the calls.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Moment {
    /// The mount knows that it is offline.
    LongBefore,
    /// The mount's leases are still valid.
    Before,
    During,
    After,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum ExtraFault {
    None,
    JournalFull,
    KilledInCall,
    KilledAfterCall,
}

#[derive(Debug)]
struct Scenario {
    down: Down,
    moment: Moment,
    trouble: ExtraFault,
    in_share: bool,
    is_delegated: bool,
    setup: Setup,
    has_offline_reads: bool,
    outage: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum CallResult {
    Error,
    /// A save's open succeeded, and its write did not.
    Opened,
    Success,
}

/// A directory with the file "file" and the directory "dir".
#[derive(Clone, Copy)]
struct Place {
    dir: u64,
    file: u64,
    handle: u64,
}

#[test]
fn an_outage_leaves_what_the_caller_was_told() {
    let healthy = Script::run(async |script| {
        let (mount, mut states) = (script.mount(0, |_| ()).await, BTreeMap::new());
        for call in CALLS {
            let place = prepare(&mount.fs, call).await;
            let before = state(&mount.fs, call).await;
            perform(&mount.fs, call, place, &Mutex::new(CallResult::Error)).await.expect(call);
            let after = state(&mount.fs, call).await;
            assert_ne!(before, after, "{call}");
            states.insert(call, [before, after]);
        }
        states
    });
    let seeds = std::env::var("KFS_TEST_OUTAGE_SEEDS").map_or(24, |count| count.parse().expect("a number of seeds"));
    let wrong = Mutex::new(Vec::new());
    side_by_side(seeds, |seed| {
        let mut rng = Rng::new(seed, "outage");
        let scenario = Scenario::draw(seed, &mut rng);
        let found = Script::run_with(scenario.setup, async |script| scenario.run(script, &mut rng, &healthy).await);
        if !found.is_empty() {
            wrong.lock().unwrap().push(format!("seed {seed}, {scenario:?}:\n  {}", found.join("\n  ")));
        }
    });
    let wrong = wrong.into_inner().unwrap();
    assert!(wrong.is_empty(), "{} of {seeds} seeds failed:\n{}", wrong.len(), wrong.join("\n"));
}

#[test]
fn a_save_without_a_delegation_takes_two_round_trips_at_most() {
    const TRIP: Duration = Duration::from_millis(200);
    Script::run(async |script| {
        let (laptop, desktop) = (script.mount_at(0, TRIP, |_| ()).await, script.mount(1, |_| ()).await);
        let (fs, p) = (&laptop.fs, &WaitLimit::for_ever());
        let Place { file, handle, .. } = prepare(fs, "save").await;
        fs.flusher().wait_for_replies(p).await.expect("is acknowledged");
        let (watched, unset) =
            (desktop.fs.files().open(file, false, p).await.expect("opens").handle, SetAttr::default());
        for (text, pause, trips) in [("first", 1, 2), ("2nd", 0, 1), ("", 0, 1)] {
            fs.attributes().getattr(file, p).await.expect("exists");
            sleep(Duration::from_secs(pause)).await;
            let start = Instant::now();
            assert_eq!(fs.attributes().truncate_on_open(file, unset, p).await.expect("truncates").size, 0);
            assert_eq!(fs.attributes().getattr(file, p).await.expect("exists").size, 0);
            if !text.is_empty() {
                fs.files().write(handle, 0, text.as_bytes(), p).await.expect("writes");
            }
            fs.files().flush(handle, p).await.expect("closes");
            assert_eq!(start.elapsed().as_millis() / TRIP.as_millis(), trips, "{text:?}, in virtual time");
            assert_eq!(desktop.fs.files().read(watched, 0, 100, p).await.expect("reads"), text);
        }
    });
}

#[test]
fn a_change_that_times_out_behind_a_recall_is_cancelled() {
    with_laptop(async |script, laptop| {
        let (desktop, place) = (script.mount(1, |_| ()).await, prepare(&laptop.fs, "held").await);
        laptop.fs.flusher().sync_all(LONG_OUTAGE).await.expect("syncs");
        let before = state(&laptop.fs, "held").await;
        laptop.disconnect(Duration::from_secs(5));
        desktop
            .fs
            .names()
            .unlink(place.dir, b"file", &WaitLimit::within(Duration::from_secs(1)))
            .await
            .expect_err("times out");
        sleep(Duration::from_secs(20)).await;
        assert_eq!(
            (state(&desktop.fs, "held").await, desktop.fs.client().requests().failed_calls()),
            (before, Vec::new())
        );
    });
}

/// Commands, sync and the library make their changes this way.
#[test]
fn direct_and_batched_calls_are_withdrawn() {
    with_laptop(async |script, laptop| {
        File::create(&laptop, ROOT, "file").await;
        let (client, short) = (laptop.fs.client(), WaitLimit::within(TIMEOUT));
        let unlink = || Op::Delete(Delete::Unlink { dir: client.root(), name: Name::new(b"file").unwrap() });
        let batched = || client.requests().call_batched(unlink(), &short);
        laptop.disconnect(2 * TIMEOUT);
        let results = tokio::join!(client.requests().call(unlink(), &short), batched(), batched());
        assert!(matches!(results, (Err(_), Err(_), Err(_))));
        client.durability().drain(LONG_OUTAGE).await;
        assert_eq!(File::open(&script.mount(1, |_| ()).await, "file").await.read().await.expect("reads"), "old");
    });
}

#[test]
fn a_copy_into_a_file_that_its_open_emptied_is_retried() {
    Script::run(async |script| {
        let laptop = script.mount(0, |config| config.journal = None).await;
        let (source, target) = (File::create(&laptop, ROOT, "source").await, prepare(&laptop.fs, "cp").await);
        let (fs, short) = (&laptop.fs, &WaitLimit::within(TIMEOUT));
        fs.flusher().sync_all(LONG_OUTAGE).await.expect("syncs");
        laptop.disconnect(2 * TIMEOUT);
        fs.attributes()
            .truncate_on_open(target.file, SetAttr::default(), short)
            .await
            .expect("the server has just replied");
        fs.files().copy_range((source.handle, 0), (target.handle, 0), 1 << 30, short).await.expect_err("times out");
        sleep(LONG_OUTAGE).await;
        assert_eq!(fs.files().read(target.handle, 0, 100, &wait_limit()).await.expect("reads"), "old");
        assert_eq!(fs.client().requests().failed_calls().len(), 1);
    });
}

/// A new session would give other clients a chance to take the mount's locks.
#[test]
fn a_withdrawal_keeps_the_session_whether_or_not_the_change_arrived() {
    for has_arrived in [false, true] {
        Script::run(async |script| {
            let is_mounted = Arc::new(AtomicBool::new(false));
            let loses_acks = is_mounted.clone();
            let configure = |config: &mut ClientConfig| {
                let log = Altered::new(config.log.clone()).appends(move |log, topic, partition, value| {
                    let appended = log.append(topic, partition, value);
                    let lost = LogError::Unreachable { brokers: "test".into(), reason: "no acknowledgement".into() };
                    if loses_acks.load(Ordering::Relaxed) {
                        Box::pin(async { appended.await.and(Err(lost)) })
                    } else {
                        appended
                    }
                });
                config.log = Arc::new(log);
                config.journal = None;
            };
            let laptop = script.mount_at(0, Duration::from_millis(200), configure).await;
            is_mounted.store(true, Ordering::Relaxed);
            let (fs, short) = (&laptop.fs, WaitLimit::within(Duration::from_secs(3)));
            let session = fs.client().requests().session();
            let cut = async {
                if has_arrived {
                    sleep(Duration::from_millis(150)).await;
                }
                laptop.disconnect(Duration::from_secs(6));
            };
            tokio::join!(cut, fs.names().mkdir(USER, ROOT, b"lock", 0o755, &short)).1.expect_err("times out");
            assert_eq!(fs.client().requests().failed_calls(), [r#"may still take effect: create "lock""#]);
            sleep(Duration::from_secs(20)).await;
            assert_eq!(fs.names().lookup(ROOT, b"lock", &wait_limit()).await.is_ok(), has_arrived);
            let expected = Vec::from_iter(has_arrived.then_some(r#"took effect: create "lock""#));
            assert_eq!(fs.client().requests().failed_calls(), expected);
            assert_eq!(fs.client().requests().session(), session);
        });
    }
}

impl Scenario {
    /// Any 12 consecutive seeds cover all combinations of the first two fields, and any 48 those of the first three.
    fn draw(seed: u64, rng: &mut Rng) -> Scenario {
        let troubles =
            [ExtraFault::None, ExtraFault::JournalFull, ExtraFault::KilledInCall, ExtraFault::KilledAfterCall];
        Scenario {
            down: [Down::Link, Down::Broker, Down::Server][seed as usize % 3],
            moment: [Moment::LongBefore, Moment::Before, Moment::During, Moment::After][seed as usize / 3 % 4],
            trouble: troubles[(seed + seed / 12) as usize % 4],
            in_share: rng.chance(400),
            is_delegated: rng.chance(300),
            setup: if rng.chance(700) { Setup::Readme } else { Setup::Bare },
            has_offline_reads: rng.chance(500),
            // A session survives the short outage.
            outage: if rng.chance(250) { LONG_OUTAGE } else { Duration::from_secs(25) },
        }
    }

    /// Returns the violations. `healthy` has each directory's state before and after its call.
    async fn run(&self, script: &mut Script, rng: &mut Rng, healthy: &BTreeMap<&str, [String; 2]>) -> Vec<String> {
        let mut laptop = self.mount(script, 0).await;
        let mut places = Vec::new();
        for call in CALLS {
            let fs = laptop.fs.clone();
            places.push(laptop.spawn(async move { prepare(&fs, call).await }).await.expect("prepares"));
        }
        let desktop = self.mount(script, 1).await;
        for mount in [&desktop, &laptop].into_iter().skip(usize::from(self.is_delegated)) {
            states(mount).await;
        }
        sleep(Duration::from_secs(2)).await;

        let begins = Instant::now() + Duration::from_secs(1);
        let result = CALLS.map(|_| Arc::new(Mutex::new(CallResult::Error)));
        let mut last_call = begins;
        for ((call, place), result) in CALLS.into_iter().zip(places.clone()).zip(result.clone()) {
            let jitter = Duration::from_millis(rng.below(ROUND_TRIP_MS));
            let at = match self.moment {
                Moment::LongBefore => begins + Duration::from_secs(15) + jitter,
                Moment::Before => begins + Duration::from_secs(1) + jitter,
                Moment::During => begins - jitter,
                Moment::After => begins - Duration::from_millis(ROUND_TRIP_MS) - 2 * jitter,
            };
            last_call = last_call.max(at);
            let fs = laptop.fs.clone();
            laptop.spawn(async move {
                tokio::time::sleep_until(at).await;
                perform(&fs, call, place, &result).await
            });
        }
        tokio::time::sleep_until(begins).await;
        match self.down {
            Down::Link => laptop.disconnect(self.outage),
            Down::Broker => script.stop_broker(self.outage),
            Down::Server => script.fault(&FaultKind::ServerCrash { for_ms: 0 }),
        }
        let is_killed = matches!(self.trouble, ExtraFault::KilledInCall | ExtraFault::KilledAfterCall);
        let waited = if self.trouble == ExtraFault::KilledInCall { TIMEOUT / 2 } else { TIMEOUT * 3 / 2 };
        tokio::time::sleep_until(last_call + waited).await;
        let named_in_outage = laptop.fs.client().requests().failed_calls();
        let open_lists = read_open_lists(&script.journal_dir(0));
        if is_killed {
            laptop.kill();
        }
        tokio::time::sleep_until(begins + self.outage).await;
        if self.down == Down::Server {
            script.recover().await;
        }
        if is_killed {
            drop(laptop);
            sleep(Duration::from_secs(1)).await;
            // A simulated kill runs destructors, which empty these lists. A real one does not.
            open_lists.iter().for_each(|(path, list)| std::fs::write(path, list).expect("writes"));
            laptop = self.mount(script, 0).await;
        }
        laptop.fs.client().durability().drain(LONG_OUTAGE).await;
        sleep(Duration::from_secs(10)).await;

        let (own, found) = (states(&laptop).await, states(&desktop).await);
        let named = laptop.fs.client().requests().failed_calls();
        let mut wrong = Vec::new();
        for ((((call, result), own), found), place) in CALLS.into_iter().zip(result).zip(own).zip(found).zip(places) {
            let ([before, after], result) = (&healthy[call], *result.lock().unwrap());
            let names = |lines: &[String]| lines.iter().any(|line| line.contains(&format!("\"{call}/")));
            let is_reported = names(&named) && (names(&named_in_outage) || self.trouble == ExtraFault::KilledInCall);
            // Once submitted, this is replayed like a write, and the next mount names the files that were open.
            let names_open_files = laptop.fs.client().handles().interrupted_files().contains(&proto::Ino(place.file));
            let is_reported =
                is_reported || call == "truncate" && self.trouble == ExtraFault::KilledInCall && names_open_files;
            let is_right = match result {
                CallResult::Success => found == *after && !names(&named),
                CallResult::Opened => false,
                CallResult::Error if found == *before => !names(&named),
                CallResult::Error => found == *after && call != "save" && self.may_reach_kafka() && is_reported,
            };
            if !is_right || own != found {
                wrong.push(format!("{call}: told {result:?}, named {}, left {found}, sees {own}", names(&named)));
            }
        }
        let conflicts = set_aside(&script.journal_dir(0)).expect("lists").len();
        wrong.extend((conflicts > 0).then(|| format!("{conflicts} conflicts")));
        wrong
    }

    fn may_reach_kafka(&self) -> bool {
        match self.moment {
            Moment::LongBefore => false,
            Moment::Before => self.down == Down::Server,
            Moment::During | Moment::After => true,
        }
    }

    async fn mount(&self, script: &Script, number: u32) -> Mount {
        let max_bytes = if self.trouble == ExtraFault::JournalFull { 1024 } else { 16 << 20 };
        let journal = JournalConfig { dir: script.journal_dir(number), max_bytes, leaves_bytes: 0 };
        let (journal, distance) = ((number == 0).then_some(journal), Duration::from_millis(ROUND_TRIP_MS));
        let configure_fs = |config: &mut FsConfig| config.offline_reads = self.has_offline_reads && number == 0;
        let mut mount =
            script.mount_with(number, distance, |config| config.journal.clone_from(&journal), configure_fs).await;
        if self.in_share {
            let home = mount.fs.client();
            let share = match home.account().shares().await.expect("lists").pop() {
                Some(share) => share.namespace,
                None => {
                    home.account()
                        .create_share(&Name::new(b"team").unwrap(), home.root())
                        .await
                        .expect("shares")
                        .namespace
                }
            };
            mount.enter_share(share, journal).await;
        }
        mount
    }
}

/// The lists of open files that lie beside the journals.
fn read_open_lists(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let paths = std::fs::read_dir(dir).expect("lists").map(|entry| entry.expect("lists").path());
    let lists = paths.filter(|path| path.extension().is_some_and(|extension| extension == "open"));
    lists.map(|path| (path.clone(), std::fs::read(path).expect("reads"))).collect()
}

async fn prepare(fs: &Fs, name: &str) -> Place {
    let p = &wait_limit();
    let dir = fs.names().mkdir(USER, ROOT, name.as_bytes(), 0o755, p).await.expect("creates").ino;
    fs.names().mkdir(USER, dir, b"dir", 0o755, p).await.expect("creates");
    let (file, opened) = fs.files().create(USER, dir, b"file", 0o644, CreateHow::default(), p).await.expect("creates");
    fs.files().note_access_mode(opened.handle, libc::O_WRONLY);
    fs.files().write(opened.handle, 0, b"old text", p).await.expect("writes");
    fs.attributes().setxattr(file.ino, b"user.x", b"old", XattrHow::Set, p).await.expect("sets");
    Place { dir, file: file.ino, handle: opened.handle }
}

/// Keeps `result` up to date, because the mount may be killed meanwhile.
async fn perform(
    fs: &Fs,
    call: &str,
    Place { dir, file, handle }: Place,
    result: &Mutex<CallResult>,
) -> Result<(), FsError> {
    let (p, unset) = (&WaitLimit::within(TIMEOUT), SetAttr::default());
    match call {
        "save" => {
            let handle = fs.files().open(file, false, p).await?.handle;
            fs.attributes().truncate_on_open(file, unset, p).await?;
            *result.lock().unwrap() = CallResult::Opened;
            fs.files().write(handle, 0, b"new", p).await?;
        }
        "write" => _ = fs.files().write(handle, 0, b"new", p).await?,
        "create" => _ = fs.files().create(USER, dir, b"new", 0o644, CreateHow::default(), p).await?,
        "mknod" => {
            _ = fs.names().mknod(USER, dir, b"new", NewNode { kind: FileKind::Fifo, mode: 0o644, rdev: 0 }, p).await?
        }
        "mkdir" => _ = fs.names().mkdir(USER, dir, b"new", 0o755, p).await?,
        "symlink" => _ = fs.names().symlink(USER, dir, b"new", b"file", p).await?,
        "link" => _ = fs.names().link(file, dir, b"new", p).await?,
        "rename" => fs.names().rename((dir, b"file"), (dir, b"new"), RenameHow::Replace, p).await?,
        "exchange" => fs.names().rename((dir, b"file"), (dir, b"dir"), RenameHow::Exchange, p).await?,
        "unlink" => fs.names().unlink(dir, b"file", p).await?,
        "rmdir" => fs.names().rmdir(dir, b"dir", p).await?,
        "chmod" => _ = fs.attributes().setattr(file, SetAttr { mode: Some(0o666), ..unset }, p).await?,
        "utimens" => {
            _ = fs.attributes().setattr(file, SetAttr { mtime: Some(SetTime::At(LONG_AGO)), ..unset }, p).await?
        }
        "truncate" => _ = fs.attributes().setattr(file, SetAttr { size: Some(0), ..unset }, p).await?,
        "setxattr" => fs.attributes().setxattr(file, b"user.x", b"new", XattrHow::Set, p).await?,
        "removexattr" => fs.attributes().removexattr(file, b"user.x", p).await?,
        "setfacl" => fs.attributes().set_acl(file, AclKind::Access, ACL, |_| true, p).await?,
        "fallocate" => fs.files().fallocate(handle, 0, 3, FallocateHow::Clear, p).await?,
        "copy" => _ = fs.files().copy_range((handle, 0), (handle, 8), 3, p).await?,
        _ => unreachable!("{call} is not a call"),
    }
    // An accepted write must arrive even if the close fails.
    *result.lock().unwrap() = CallResult::Success;
    fs.files().flush(handle, p).await
}

async fn states(mount: &Mount) -> Vec<String> {
    let mut states = Vec::new();
    for task in CALLS.map(|call| {
        let fs = mount.fs.clone();
        mount.spawn(async move { state(&fs, call).await })
    }) {
        states.push(task.await.expect("reads"));
    }
    states
}

/// Describes everything that the calls can change in a directory.
async fn state(fs: &Fs, name: &str) -> String {
    let (p, mut words) = (&wait_limit(), Vec::new());
    let dir = fs.names().lookup(ROOT, name.as_bytes(), p).await.expect("exists").ino;
    for name in ["dir", "file", "new"] {
        let stat = match fs.names().lookup(dir, name.as_bytes(), p).await {
            Err(error) if error.is(proto::message::Refusal::NotFound) => continue,
            stat => stat.expect("looks up"),
        };
        words.push(format!("{name}={:?}", stat.kind));
        if stat.kind == FileKind::File {
            let handle = fs.files().open(stat.ino, false, p).await.expect("opens").handle;
            let content = fs.files().read(handle, 0, 100, p).await.expect("reads");
            fs.files().release(handle).expect("closes");
            let xattr = fs.attributes().getxattr(stat.ino, b"user.x", p).await.ok();
            words.push(format!("{:o} {} {content:?} {xattr:?} {}", stat.mode, stat.size, stat.mtime == LONG_AGO));
        }
    }
    words.join(" ")
}
