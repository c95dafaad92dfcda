//! Runs every way of saving a file with an outage at every step, with an ample quota and without one. The file must keep
//! its old or get its new content, and the quota must make no difference.

use super::*;
use crate::side_by_side;
use kfs_client::JournalConfig;
use kfs_fs::{Fs, SetAttr};
use kfs_sim::FaultKind;
use proto::Name;
use proto::message::{FallocateHow, Quota, Refusal, RenameHow, UserName, XattrHow};
use std::sync::Mutex;

pub(super) const ROUND_TRIP: Duration = Duration::from_millis(40);
pub(super) const TIMEOUT: Duration = Duration::from_secs(3);
pub(super) const OUTAGE: Duration = Duration::from_secs(9);
/// Longer than a reservation beyond the allowance lasts.
pub(super) const IDLE: Duration = Duration::from_secs(2);
const AMPLE: Quota = Quota { bytes: Some(100 << 30), inodes: Some(1 << 20) };

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Open,
    OpenToAppend,
    TruncateOnOpen,
    Ftruncate,
    Unlink,
    Create(&'static str),
    Rename(&'static str, &'static str),
    Fallocate,
    SetXattr,
    /// The program computes for a while, and then writes.
    Write(&'static str),
    /// Like `Write`, but the program ignores an error and checks only `close`, as stdio does.
    BufferedWrite(&'static str),
    /// Lets the server copy the file "source".
    Copy,
    Close,
}

use Step::*;

const NEW: Step = Write("new");

const SAVES: [(&str, &[Step]); 11] = [
    ("shell", &[Open, TruncateOnOpen, NEW, Close]),
    ("ftruncate", &[Open, Ftruncate, NEW, Close]),
    ("tar", &[Unlink, Create("file"), NEW, Close]),
    ("vim", &[Rename("file", "file~"), Create("file"), NEW, Close]),
    ("rsync", &[Create("temp"), NEW, Close, Rename("temp", "file")]),
    ("early-rename", &[Create("temp"), Rename("temp", "file"), NEW, Close]),
    ("patch", &[Create("temp"), BufferedWrite("n"), BufferedWrite("ew"), Close, Rename("temp", "file")]),
    ("browser", &[Create("temp"), Fallocate, NEW, SetXattr, Close, Rename("temp", "file")]),
    ("cp", &[Create("temp"), Copy, Close, Rename("temp", "file")]),
    ("overwrite", &[Open, NEW, Close]),
    ("append", &[OpenToAppend, NEW, Close]),
];

#[derive(Clone, Copy, Debug)]
struct Scenario {
    /// Kafka then stores requests that get no reply. Otherwise the link is cut.
    stops_server: bool,
    is_delegated: bool,
    in_share: bool,
}

/// When the outage begins, relative to a step.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Cut {
    SecondBefore,
    AtStart,
    During,
}

/// What the program and the user see of one save.
#[derive(Debug, PartialEq)]
struct Outcome {
    /// The errno of each step that ran, or 0.
    results: Vec<i32>,
    content: Option<Bytes>,
    reports: Vec<String>,
}

#[test]
fn an_outage_at_any_step_of_a_save_leaves_the_old_or_the_new_content() {
    let scenarios =
        [(false, true, false), (true, true, false), (false, false, false), (true, false, false), (false, true, true)]
            .map(|(stops_server, is_delegated, in_share)| Scenario { stops_server, is_delegated, in_share });
    let wrong = Mutex::new(Vec::new());
    side_by_side(scenarios.len() as u64, |number| {
        let scenario = scenarios[number as usize];
        let [with, without] = [AMPLE, Quota::default()].map(|quota| scenario.run_all(quota));
        for ((name, steps, with), (.., without)) in with.into_iter().zip(without) {
            if with != without || !scenario.is_right(&name, steps, &with) {
                let found = format!("{scenario:?}, {name}:\n  with a quota {with:?}\n  without one {without:?}");
                wrong.lock().unwrap().push(found);
            }
        }
    });
    let wrong = wrong.into_inner().unwrap();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

impl Scenario {
    fn run_all(self, quota: Quota) -> Vec<(String, &'static [Step], Outcome)> {
        Script::run(async |script| {
            let user = UserName::new(&script.mount(2, |_| ()).await.fs.client().status().user).expect("a name");
            script.admin().await.user_quota(&user, |_| quota).await.expect("sets");
            let mounts = [self.mount(script, 0, ROUND_TRIP).await, self.mount(script, 1, Duration::ZERO).await];
            let mut outcomes = Vec::new();
            for (name, steps) in SAVES {
                for step in 0..steps.len() {
                    for cut in [Cut::SecondBefore, Cut::AtStart, Cut::During] {
                        let name = format!("{name}-{step}-{cut:?}");
                        let outcome = self.run(script, &mounts, (&name, steps), (step, cut)).await;
                        outcomes.push((name, steps, outcome));
                    }
                }
            }
            outcomes
        })
    }

    async fn mount(self, script: &Script, number: u32, distance: Duration) -> Mount {
        let mut mount = script.mount_at(number, distance, |_| ()).await;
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
            let journal = JournalConfig { dir: script.journal_dir(10 + number), max_bytes: 16 << 20, leaves_bytes: 0 };
            mount.enter_share(share, Some(journal)).await;
        }
        mount
    }

    async fn run(
        self,
        script: &mut Script,
        [laptop, desktop]: &[Mount; 2],
        (name, steps): (&str, &[Step]),
        (cut_step, cut): (usize, Cut),
    ) -> Outcome {
        let fs = &laptop.fs;
        let dir = fs.names().mkdir(USER, ROOT, name.as_bytes(), 0o755, &wait_limit()).await.expect("creates").ino;
        fs.files().release(File::create(laptop, dir, "file").await.handle).expect("closes");
        let source = File::create(laptop, dir, "source").await;
        source.save("new").await.expect("writes");
        if !self.is_delegated {
            content(&desktop.fs, dir).await;
        }
        content(fs, dir).await;
        sleep(IDLE).await;

        let mut program = Program { fs, dir, source: source.handle, handle: None, offset: 0 };
        let mut results = Vec::new();
        let mut end = Instant::now();
        for (number, step) in steps.iter().enumerate() {
            if matches!(step, Write(_) | BufferedWrite(_)) {
                sleep(IDLE).await;
            }
            let cut = (number == cut_step).then_some(cut);
            let outage = async {
                let Some(cut) = cut else { return };
                if cut == Cut::During {
                    sleep(ROUND_TRIP * 3 / 4).await;
                }
                end = Instant::now() + OUTAGE;
                match self.stops_server {
                    true => script.fault(&FaultKind::ServerCrash { for_ms: 0 }),
                    false => laptop.disconnect(OUTAGE),
                }
            };
            let call = async {
                if cut == Some(Cut::SecondBefore) {
                    sleep(Duration::from_secs(1)).await;
                }
                program.perform(*step).await
            };
            let result = tokio::join!(biased; outage, call).1;
            results.push(result.as_ref().map_or_else(|error| error.errno(), |()| 0));
            if result.is_err() && !matches!(step, BufferedWrite(_)) {
                break;
            }
        }
        program
            .handle
            .into_iter()
            .chain([source.handle])
            .for_each(|handle| fs.files().release(handle).expect("closes"));
        tokio::time::sleep_until(end).await;
        if self.stops_server {
            script.recover().await;
        }
        fs.flusher().wait_for_replies(&wait_limit()).await.expect("no accepted write fails");

        let content = content(&desktop.fs, dir).await;
        let mut reports = fs.flusher().losses().take_unreported();
        reports.extend(fs.client().requests().failed_calls().into_iter().filter(|line| line.contains(name)));
        Outcome { results, content, reports }
    }

    fn is_right(self, name: &str, steps: &[Step], Outcome { results, content, reports }: &Outcome) -> bool {
        let has_loss = reports.iter().any(|line| line.contains("kfs versions") || line.contains("could not be saved"));
        let done = results.iter().take_while(|errno| **errno == 0).count();
        let new: &[u8] = if steps[0] == OpenToAppend { b"oldnew" } else { b"new" };
        match content.as_deref() {
            Some(content) if content == new => !has_loss,
            // An accepted write arrives even if the close fails.
            Some(b"old") => !has_loss && steps[done..].iter().any(|step| *step != Close),
            // A name changes in two round trips without a delegation, and the outage can come between them.
            _ => !self.is_delegated && steps[0] != Open && reports.iter().any(|line| line.contains(name)),
        }
    }
}

struct Program<'a> {
    fs: &'a Fs,
    dir: u64,
    source: u64,
    handle: Option<u64>,
    /// As in the kernel, a failed write does not advance this.
    offset: u64,
}

impl Program<'_> {
    async fn perform(&mut self, step: Step) -> Result<(), FsError> {
        let Program { fs, dir, handle, .. } = *self;
        let p = &WaitLimit::within(TIMEOUT);
        let ino = |name: &str| fs.cached().last_known(dir, name.as_bytes()).expect("was looked up").ino;
        let open = || handle.expect("is open");
        match step {
            Open | OpenToAppend => {
                self.handle = Some(fs.files().open(ino("file"), step == OpenToAppend, p).await?.handle)
            }
            TruncateOnOpen => _ = fs.attributes().truncate_on_open(ino("file"), SetAttr::default(), p).await?,
            Ftruncate => {
                _ = fs.attributes().setattr(ino("file"), SetAttr { size: Some(0), ..SetAttr::default() }, p).await?
            }
            Unlink => fs.names().unlink(dir, b"file", p).await?,
            Create(name) => {
                // The kernel looks the name up first.
                if let Err(error) = fs.names().lookup(dir, name.as_bytes(), p).await
                    && !error.is(Refusal::NotFound)
                {
                    return Err(error);
                }
                self.handle =
                    Some(fs.files().create(USER, dir, name.as_bytes(), 0o644, CreateHow::default(), p).await?.1.handle)
            }
            Rename(from, to) => {
                fs.names().rename((dir, from.as_bytes()), (dir, to.as_bytes()), RenameHow::Replace, p).await?
            }
            Fallocate => fs.files().fallocate(open(), 0, 3, FallocateHow::Extend, p).await?,
            SetXattr => fs.attributes().setxattr(ino("temp"), b"user.origin", b"web", XattrHow::Set, p).await?,
            Write(text) | BufferedWrite(text) => {
                self.offset += u64::from(fs.files().write(open(), self.offset, text.as_bytes(), p).await?)
            }
            Copy => _ = fs.files().copy_range((self.source, 0), (open(), 0), 1 << 30, p).await?,
            Close => {
                fs.files().flush(open(), p).await?;
                fs.files().release(open())?;
                self.handle = None;
            }
        }
        self.handle.inspect(|handle| fs.files().note_access_mode(*handle, libc::O_WRONLY));
        Ok(())
    }
}

/// `None` if the file does not exist.
async fn content(fs: &Fs, dir: u64) -> Option<Bytes> {
    let p = &wait_limit();
    let ino = fs.names().lookup(dir, b"file", p).await.ok()?.ino;
    let handle = fs.files().open(ino, false, p).await.expect("opens").handle;
    let content = fs.files().read(handle, 0, 100, p).await.expect("reads");
    fs.files().release(handle).expect("closes");
    Some(content)
}
