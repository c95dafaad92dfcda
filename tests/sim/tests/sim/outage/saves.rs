//! Runs every way of saving a file with an outage at every step. The file must keep its old or get its new content.

use super::*;
use crate::side_by_side;
use kfs_fs::{Fs, SetAttr};
use kfs_sim::{FaultKind, Setup};
use proto::message::{Quota, RenameHow, UserName};
use std::sync::Mutex;

const ROUND_TRIP: Duration = Duration::from_millis(40);
const TIMEOUT: Duration = Duration::from_secs(3);
const OUTAGE: Duration = Duration::from_secs(9);
/// Longer than an unused reservation lasts.
const IDLE: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Open,
    TruncateOnOpen,
    Ftruncate,
    Unlink,
    Create(&'static str),
    Rename(&'static str, &'static str),
    /// The program computes for a while, and then writes.
    Write,
    Close,
}

use Step::*;

const SAVES: [(&str, &[Step]); 6] = [
    ("shell", &[Open, TruncateOnOpen, Write, Close]),
    ("ftruncate", &[Open, Ftruncate, Write, Close]),
    ("tar", &[Unlink, Create("file"), Write, Close]),
    ("vim", &[Rename("file", "file~"), Create("file"), Write, Close]),
    ("rsync", &[Create("temp"), Write, Close, Rename("temp", "file")]),
    ("early-rename", &[Create("temp"), Rename("temp", "file"), Write, Close]),
];

#[derive(Clone, Copy, Debug)]
struct Scenario {
    setup: Setup,
    /// Kafka then stores requests that get no reply. Otherwise the link is cut.
    stops_server: bool,
    is_delegated: bool,
}

#[test]
fn an_outage_at_any_step_of_a_save_leaves_the_old_or_the_new_content() {
    let scenarios = [
        (Setup::Readme, false, true),
        (Setup::Readme, true, true),
        (Setup::Readme, false, false),
        (Setup::Readme, true, false),
        (Setup::Bare, true, true),
    ];
    let wrong = Mutex::new(Vec::new());
    side_by_side(scenarios.len() as u64, |number| {
        let (setup, stops_server, is_delegated) = scenarios[number as usize];
        let scenario = Scenario { setup, stops_server, is_delegated };
        Script::run_with(scenario.setup, MACHINE_VERSION, async |script| {
            let mounts = [script.mount_at(0, ROUND_TRIP, |_| ()).await, script.mount(1, |_| ()).await];
            for (name, steps) in SAVES {
                for cut in (0..steps.len()).flat_map(|step| [(step, Duration::ZERO), (step, ROUND_TRIP * 3 / 4)]) {
                    let found = scenario.run(script, &mounts, (name, steps), cut).await;
                    wrong.lock().unwrap().extend(found.map(|found| format!("{scenario:?}, {name}, {cut:?}: {found}")));
                }
            }
        });
    });
    let wrong = wrong.into_inner().unwrap();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn removing_many_files_waits_once_even_at_the_quota() {
    const FILES: usize = 100;
    for quota in [100 << 30, (FILES * "old".len()) as u64] {
        Script::run(MACHINE_VERSION, async |script| {
            let laptop = script.mount_at(0, ROUND_TRIP, |_| ()).await;
            let (fs, p) = (&laptop.fs, &wait_limit());
            let user = UserName::new(&fs.client().status().user).expect("a name");
            script.admin().await.user_quota(&user, |old| Quota { bytes: Some(quota), ..old }).await.expect("sets");
            let dir = fs.mkdir(USER, ROOT, b"tree", 0o755, p).await.expect("creates").ino;
            for number in 0..FILES {
                fs.release(File::create(&laptop, dir, &number.to_string()).await.handle).expect("closes");
            }
            sleep(IDLE).await;
            let before = fs.client().status().counters.waits;
            for number in 0..FILES {
                fs.unlink(dir, number.to_string().as_bytes(), p).await.expect("removes");
            }
            assert_eq!(fs.client().status().counters.waits - before, 1, "with a quota of {quota}");
        });
    }
}

#[test]
fn the_replay_of_a_killed_mounts_copy_uses_its_reservation() {
    Script::run(MACHINE_VERSION, async |script| {
        let (laptop, p) = (script.mount(0, |_| ()).await, &wait_limit());
        let source = File::create(&laptop, ROOT, "source").await.handle;
        let create = async |name: &str| {
            let created = laptop.fs.create(USER, ROOT, name.as_bytes(), 0o644, CreateHow::default(), p).await;
            created.expect("creates").1.handle
        };
        let (first, second) = (create("first").await, create("second").await);
        laptop.fs.copy_range((source, 0), (first, 0), 1 << 30, p).await.expect("copies");
        laptop.fs.wait_for_replies(p).await.expect("is acknowledged");
        laptop.disconnect(OUTAGE);
        assert_eq!(laptop.fs.copy_range((source, 0), (second, 0), 1 << 30, p).await.expect("completes locally"), 3);
        let user = UserName::new(&laptop.fs.client().status().user).expect("a name");
        laptop.kill();
        script.admin().await.user_quota(&user, |old| Quota { bytes: Some(1), ..old }).await.expect("sets");
        drop(laptop);
        let laptop = script.mount(0, |_| ()).await;
        assert_eq!(File::open(&laptop, "second").await.read().await.expect("reads"), "old");
    });
}

#[test]
fn quota_that_is_kept_for_a_save_counts_as_free_and_goes_to_another_writer() {
    with_laptop(async |script, laptop| {
        let (fs, p) = (&laptop.fs, &wait_limit());
        let user = UserName::new(&fs.client().status().user).expect("a name");
        script.admin().await.user_quota(&user, |old| Quota { bytes: Some(1000), ..old }).await.expect("sets");
        let _open = File::create(&laptop, ROOT, "file").await;
        let ino = fs.lookup(ROOT, b"file", p).await.expect("exists").ino;
        fs.truncate_on_open(ino, SetAttr::default(), p).await.expect("truncates");
        sleep(IDLE).await;
        assert_eq!(fs.statfs(p).await.expect("reports").bytes_used, 0);
        assert!(fs.client().free_unheld() > 0, "statfs has returned the reservation");
        let desktop = script.mount(1, |_| ()).await;
        let other = File::create(&desktop, ROOT, "other").await;
        assert_eq!(desktop.fs.write(other.handle, 3, &[7; 997], p).await.expect("fits"), 997);
    });
}

impl Scenario {
    /// Begins an outage `delay` after the start of step `cut`. Returns the violation, if any.
    async fn run(
        self,
        script: &mut Script,
        [laptop, desktop]: &[Mount; 2],
        (name, steps): (&str, &[Step]),
        (cut, delay): (usize, Duration),
    ) -> Option<String> {
        let (fs, name) = (&laptop.fs, format!("{name}-{cut}-{}", delay.as_millis()));
        let dir = fs.mkdir(USER, ROOT, name.as_bytes(), 0o755, &wait_limit()).await.expect("creates").ino;
        fs.release(File::create(laptop, dir, "file").await.handle).expect("closes");
        if !self.is_delegated {
            content(&desktop.fs, dir).await;
        }
        content(fs, dir).await;
        sleep(IDLE).await;

        let (mut handle, mut done, mut end) = (None, 0, Instant::now());
        while let Some(step) = steps.get(done) {
            if *step == Write {
                sleep(IDLE).await;
            }
            let outage = async {
                if done == cut {
                    if !delay.is_zero() {
                        sleep(delay).await;
                    }
                    end = Instant::now() + OUTAGE;
                    match self.stops_server {
                        true => script.fault(&FaultKind::ServerCrash { for_ms: 0 }),
                        false => laptop.disconnect(OUTAGE),
                    }
                }
            };
            if tokio::join!(biased; outage, perform(fs, dir, *step, &mut handle)).1.is_err() {
                break;
            }
            done += 1;
        }
        handle.inspect(|handle| fs.release(*handle).expect("closes"));
        tokio::time::sleep_until(end).await;
        if self.stops_server {
            script.recover().await;
        }
        fs.wait_for_replies(&wait_limit()).await.expect("no accepted write fails");

        let found = content(&desktop.fs, dir).await;
        let mut reports = fs.losses().take_unreported();
        let has_loss = !reports.is_empty();
        reports.extend(fs.client().failed_calls());
        let is_right = match found.as_deref() {
            Some(b"new") => !has_loss,
            // An accepted write arrives even if the close fails.
            Some(b"old") => !has_loss && steps[done..].iter().any(|step| *step != Close),
            // A name changes in two round trips without a delegation, and the outage can come between them.
            _ => !self.is_delegated && steps[0] != Open && reports.iter().any(|line| line.contains(&name)),
        };
        (!is_right).then(|| format!("{done} steps succeeded and left {found:?}; reported: {reports:?}"))
    }
}

async fn perform(fs: &Fs, dir: u64, step: Step, handle: &mut Option<u64>) -> Result<(), FsError> {
    let p = &WaitLimit::within(TIMEOUT);
    let file = || fs.last_known(dir, b"file").expect("was looked up").ino;
    match step {
        Open => *handle = Some(fs.open(file(), false, p).await?.handle),
        TruncateOnOpen => _ = fs.truncate_on_open(file(), SetAttr::default(), p).await?,
        Ftruncate => _ = fs.setattr(file(), SetAttr { size: Some(0), ..SetAttr::default() }, p).await?,
        Unlink => fs.unlink(dir, b"file", p).await?,
        Create(name) => {
            // The kernel looks the name up first.
            if let Err(error) = fs.lookup(dir, name.as_bytes(), p).await
                && !error.is(proto::message::Refusal::NotFound)
            {
                return Err(error);
            }
            *handle = Some(fs.create(USER, dir, name.as_bytes(), 0o644, CreateHow::default(), p).await?.1.handle)
        }
        Rename(from, to) => fs.rename((dir, from.as_bytes()), (dir, to.as_bytes()), RenameHow::Replace, p).await?,
        Write => _ = fs.write(handle.expect("is open"), 0, b"new", p).await?,
        Close => {
            fs.flush(handle.expect("is open"), p).await?;
            fs.release(handle.take().expect("is open"))?;
        }
    }
    handle.inspect(|handle| fs.note_access_mode(*handle, libc::O_WRONLY));
    Ok(())
}

/// `None` if the file does not exist.
async fn content(fs: &Fs, dir: u64) -> Option<Bytes> {
    let p = &wait_limit();
    let ino = fs.lookup(dir, b"file", p).await.ok()?.ino;
    let handle = fs.open(ino, false, p).await.expect("opens").handle;
    let content = fs.read(handle, 0, 100, p).await.expect("reads");
    fs.release(handle).expect("closes");
    Some(content)
}
