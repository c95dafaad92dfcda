//! Performs the steps of one run, and tells the model and the checker about them.

use super::checker::{Checker, FolderState, Moment, Rule, Violation};
use super::cluster::{Cluster, simulate};
use super::consent::Consent;
use super::device::Device;
use super::files::{self, Files, differences};
use super::generator::Generator;
use super::kernel::Kernel;
use super::link::Gate;
use super::model::{Kind, Model};
use super::remote::{RemoteUsers, ServerFiles};
use super::script::{Action, Answer, Choice, Command, Edit, Incident, Place, Script, Setup, Step, Trigger, User};
use super::trace::{self, Trace, note, now_ms, sleep_ms};
use crate::Direction;
use crate::model::{IGNORE_FILE, RelPath};
use crate::status::Phase;
use anyhow::{Result, anyhow};
use proto::message::{Delete, Op, Role, Upload};
use proto::simulation::{Observation, observe};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

const POLL_MS: i64 = 50;
/// Longer than the feed takes to report a change.
const IDLE_MS: i64 = 350;
const MAX_SETTLE_MS: i64 = 30_000;
const OUTAGE: Duration = Duration::from_secs(20);
/// Even an offline sync reads the rules within this time.
const RULES_READ_MS: i64 = 1500;
const QUIET_MS: i64 = 1500;
/// How long an edit waits for the system call that it is to interrupt.
const MAX_INTERRUPTION_WAIT: Duration = Duration::from_millis(300);

pub struct Outcome {
    /// Ends with the step that failed.
    pub script: Script,
    pub violation: Option<Violation>,
    pub trace: Trace,
}

struct World {
    cluster: Cluster,
    remote: RemoteUsers,
    gate: Gate,
    kernel: Rc<Kernel>,
    devices: Vec<Device>,
    model: Rc<RefCell<Model>>,
    consent: Rc<RefCell<Consent>>,
    checker: Checker,
    requests: Rc<Requests>,
    /// As last read, when the server had applied `changes_read` changes.
    server: ServerFiles,
    changes_read: u64,
    role: Option<Role>,
    was_read_only: bool,
    users_with_quota: Vec<User>,
}

/// Counts what the server has executed, apart from the upkeep of sessions.
#[derive(Default)]
struct Requests {
    all: Cell<u64>,
    changes: Cell<u64>,
}

/// Runs the script, and adds random steps until it has `length` of them.
pub fn run(Script { setup, steps }: Script, length: usize) -> Outcome {
    simulate(setup.seed, async move |dir: &Path| {
        let (mut world, mut done) = (World::new(dir, &setup).await.unwrap(), Vec::new());
        let result = world.play(&setup, steps, length, &mut done).await;
        let crashed = |error: anyhow::Error| Violation { rule: Rule::Crashed, text: format!("{error:#}") };
        let violation = result.err().map(|error| error.downcast().unwrap_or_else(crashed));
        world.describe();
        Outcome { script: Script { setup, steps: done }, violation, trace: trace::take() }
    })
}

impl World {
    async fn new(dir: &Path, setup: &Setup) -> Result<World> {
        let (cluster, gate, kernel) =
            (Cluster::from_template(dir).await?, Gate::default(), Kernel::install(setup.fault));
        kernel.lacks_birth_times.set(!setup.has_birth_times);
        let mut remote = RemoteUsers::connect(&cluster, dir).await?;
        let (server, mut devices) = (remote.read().await?, Vec::new());
        for (number, device) in setup.devices.iter().enumerate() {
            devices.push(Device::new(dir.join(format!("device{number}")), device, &cluster, &gate, &kernel));
        }
        devices[0].no_delete = setup.no_delete;
        let mut consent = Consent::default();
        consent.causes.lacks_birth_times = !setup.has_birth_times;
        consent.no_delete = setup.no_delete.then_some(Place::Device(0));
        Ok(World {
            cluster,
            remote,
            gate,
            kernel,
            devices,
            model: Rc::new(RefCell::new(Model::new(&server.all))),
            consent: Rc::new(RefCell::new(consent)),
            checker: Checker::default(),
            requests: Requests::observe(),
            server,
            changes_read: 0,
            role: Some(Role::Writer),
            was_read_only: false,
            users_with_quota: Vec::new(),
        })
    }

    async fn play(&mut self, setup: &Setup, mut next: Vec<Step>, length: usize, done: &mut Vec<Step>) -> Result<()> {
        self.set_role(Some(setup.role)).await?;
        // A send-only folder would stay empty.
        let later = self.devices[0].new_choice.take_if(|choice| *choice == Choice::SendOnly);
        self.settle().await?;
        if let Some(choice) = later {
            self.choose(0, choice).await?;
        }
        let mut generator = Generator::new(setup);
        loop {
            for step in next {
                done.push(step.clone());
                self.step(step).await?;
            }
            if done.len() >= length {
                break;
            }
            next = generator.draw(|place| self.files(place));
        }
        self.recover().await?;
        // This check takes a fifth of a run.
        if setup.seed.is_multiple_of(3) { self.stay_quiet().await } else { Ok(()) }
    }

    async fn step(&mut self, Step(trigger, action): Step) -> Result<()> {
        if let Trigger::AfterMs(ms) = trigger {
            sleep_ms(ms).await;
        }
        if !matches!(action, Action::Edit(Place::Device(_), _)) {
            note(format_args!("{action:?}"));
        }
        match action {
            Action::Edit(Place::Device(device), edit) => {
                self.show_new_rules(device, &edit).await?;
                self.edit_folder(device, edit, trigger).await
            }
            Action::Edit(Place::Server, edit) => self.edit_server(&edit).await?,
            Action::Device(device, incident) => self.incident(device, incident).await?,
            Action::Command(command) => self.command(&command).await?,
            Action::SetRole(role) => self.set_role(role).await?,
            Action::SetQuota(user, free_bytes) => {
                self.users_with_quota.push(user);
                self.cluster.set_quota(user, free_bytes).await?;
            }
            Action::Settle => self.settle().await?,
        }
        for device in self.devices.iter().filter(|device| device.phase() != Phase::Stopped) {
            self.consent.borrow_mut().scanned(&files::read(&device.root));
        }
        Ok(())
    }

    /// A rule that covers a directory only while no sync runs leaves no trace. So sync runs before an edit ends one.
    async fn show_new_rules(&mut self, number: usize, edit: &Edit) -> Result<()> {
        let (now, last) = (self.files(Place::Device(number)), self.checker.last_files(number));
        let tree = match edit {
            Edit::Move(from, _) => from.clone(),
            Edit::Remove(path) | Edit::LinkRules(path) | Edit::Write { path, in_place: false, .. }
                if files::is_named(path, IGNORE_FILE) =>
            {
                path.parent()
            }
            _ => return Ok(()),
        };
        let is_newly_ignored = |path: &RelPath| {
            let ino = |files: &Files| files.get(&path.parent()).map(|dir| dir.ino);
            files::is_ignored(&now, path) && !(files::is_ignored(last, path) && ino(last) == ino(&now))
        };
        // A rewrite that gets a new name before any scan is exactly a deletion and a new file.
        let hides_rewrite = matches!(edit, Edit::Move(from, to) if from.name() != to.name())
            && now.get(&tree).is_some_and(|entry| entry.is_rewritten() && last.values().all(|old| old != entry));
        if hides_rewrite {
            return self.wait_until_idle().await;
        }
        if now.keys().any(|path| *path != tree && path.is_within(&tree) && is_newly_ignored(path)) {
            let device = &mut self.devices[number];
            self.kernel.inotify(&device.root).rescan();
            for _ in 0..RULES_READ_MS / POLL_MS {
                device.start(&self.cluster, false).await?;
                sleep_ms(POLL_MS).await;
            }
        }
        Ok(())
    }

    async fn edit_folder(&self, device: usize, edit: Edit, trigger: Trigger) {
        let (root, kernel, model) =
            (self.devices[device].root.clone(), Rc::clone(&self.kernel), Rc::clone(&self.model));
        let (running, ended) = tokio::sync::oneshot::channel::<()>();
        let skipped = self.devices[device].status().paths("skipped");
        let consent = Rc::clone(&self.consent);
        let work = move || {
            let before = files::read(&root);
            if edit.is_possible(&before) {
                note(format_args!("Edit(Device({device}), {edit:?})"));
                kernel.edit(&root, &edit, &before).unwrap();
                let after = files::read(&root);
                model.borrow_mut().edited(Place::Device(device), &edit, &before, &after);
                consent.borrow_mut().edited(&model.borrow(), Place::Device(device), &edit, &before, &after);
                // The checker does not know of paths that were withheld since its last run.
                if let Some(change) = model.borrow_mut().open.last_mut() {
                    change.destroyed.retain(|(path, _)| !skipped.iter().any(|tree| path.is_within(tree)));
                }
            }
            drop(running);
        };
        let Trigger::AfterStats(stats) = trigger else { return work() };
        self.kernel.interrupt_after(stats, work);
        let _ = tokio::time::timeout(MAX_INTERRUPTION_WAIT, ended).await;
        self.kernel.interrupt();
    }

    async fn edit_server(&mut self, edit: &Edit) -> Result<()> {
        let _closed = self.gate.clone().lock_owned().await;
        let before = self.read_server().await?.alice;
        let result =
            if edit.is_possible(&before) { self.remote.edit(edit, &before).await } else { Err(anyhow!("skipped")) };
        let after = self.read_server().await?;
        if let Err(error) = &result {
            note(format_args!("  {error:#}"));
        }
        // A removal deletes what it can, and then fails on a folder with members.
        if result.is_ok() || matches!(edit, Edit::Remove(_)) && before != after.alice {
            self.model.borrow_mut().edited(Place::Server, edit, &before, &after.alice);
            self.consent.borrow_mut().edited(&self.model.borrow(), Place::Server, edit, &before, &after.alice);
        }
        self.model.borrow_mut().published(&after.all);
        Ok(())
    }

    async fn command(&mut self, command: &Command) -> Result<()> {
        // The command waits for sync to send the deletion.
        if matches!(command, Command::Undelete(path) if self.server.alice.contains_key(path)) {
            self.settle().await?;
        }
        let (closed, started) = (self.gate.clone().lock_owned().await, tokio::time::Instant::now());
        let before = self.read_server().await?;
        if let Err(error) = self.remote.run(command, &before.alice).await {
            note(format_args!("  {error:#}"));
        }
        let after = self.read_server().await?;
        self.model.borrow_mut().commanded(&before.alice, &after.alice);
        match command {
            Command::Share(dir) => {
                let is_alice = |device: &usize| self.devices[*device].user == User::Alice;
                for place in (0..self.devices.len()).filter(is_alice).map(Place::Device) {
                    self.consent.borrow_mut().shared(dir, place, &self.files(place));
                }
            }
            Command::Restore { .. } => {
                self.consent.borrow_mut().allow_deletes();
                self.consent.borrow_mut().causes.changed_in_bulk();
            }
            Command::Undelete(_) => {}
        }
        drop(closed);
        // A command that waits for a lease has cut the devices off for as long, and their retries have backed off.
        if started.elapsed() > OUTAGE {
            tokio::time::sleep(OUTAGE).await;
        }
        Ok(())
    }

    async fn set_role(&mut self, role: Option<Role>) -> Result<()> {
        self.was_read_only |= role != Some(Role::Writer);
        if std::mem::replace(&mut self.role, role) == role { Ok(()) } else { self.remote.set_role(role).await }
    }

    async fn incident(&mut self, number: usize, incident: Incident) -> Result<()> {
        if matches!(incident, Incident::Kill | Incident::Stop) && self.devices[number].phase() == Phase::Syncing {
            self.record(number, Kind::Interruption, &self.devices[number].status().paths("pending"));
        }
        let device = &mut self.devices[number];
        match incident {
            Incident::StallMs(ms) => device.link.stall(ms),
            Incident::DelayEventsMs(ms) => self.kernel.inotify(&device.root).delay_ms = ms,
            Incident::LoseEvents(nth) => self.kernel.inotify(&device.root).loses_every = Some(nth),
            Incident::Rescan => self.kernel.inotify(&device.root).rescan(),
            Incident::Kill => device.kill().await?,
            Incident::Stop => device.stop().await?,
            Incident::Start => device.start(&self.cluster, false).await?,
            Incident::RunOnce => device.start(&self.cluster, true).await?,
            Incident::Choose(choice) => self.choose(number, choice).await?,
            Incident::Answer(answer) => self.answer(number, answer).await?,
        }
        Ok(())
    }

    async fn choose(&mut self, device: usize, choice: Choice) -> Result<()> {
        self.settle().await?;
        let (local, remote) = (self.files(Place::Device(device)), self.server.of(self.devices[device].user));
        if matches!(&choice, Choice::Only(paths) if paths.iter().any(|path| !local.contains_key(path))) {
            return Ok(());
        }
        self.record(
            device,
            Kind::Merge,
            &Vec::from_iter(remote.keys().filter(|path| !local.contains_key(*path)).cloned()),
        );
        self.devices[device].stop().await?;
        self.devices[device].new_choice = Some(choice);
        self.settle().await
    }

    /// Users answer what the status shows, so sync is idle before.
    async fn answer(&mut self, device: usize, answer: Answer) -> Result<()> {
        self.settle().await?;
        let (local, status) = (self.files(Place::Device(device)), self.devices[device].status());
        let remote = self.server.of(self.devices[device].user);
        match answer {
            Answer::AllowDeletes => self.consent.borrow_mut().allow_deletes(),
            Answer::AllowUploads => {
                self.model.borrow_mut().release_secrets(Place::Device(device), &local);
                self.consent.borrow_mut().allow_uploads(Place::Device(device));
            }
            Answer::UndoDeletes => {
                // The hold of a share's link stands for the files behind it.
                let mut paths = status.named();
                let holds = BTreeSet::from_iter(status.paths("pending"));
                paths.extend(remote.keys().filter(|path| path.is_within_any(&holds)).cloned());
                self.record(device, Kind::Merge, &paths);
            }
            Answer::Revert => {
                self.consent.borrow_mut().causes.changed_in_bulk();
                self.consent.borrow_mut().allow_deletes();
                let (different, mut model) = (differences(&local, remote), self.model.borrow_mut());
                let is_frozen = |path: &RelPath| {
                    status.direction() == Direction::ReceiveOnly
                        || self.role == Some(Role::Reader) && files::share_above(path).is_some()
                };
                model.discard(&local, |path, content| is_frozen(path) && !files::has(remote, content));
                model.discard(remote, |path, _| status.direction() == Direction::SendOnly && different.contains(&path));
                let subjects = model.subjects(&different, [&local, remote]);
                model.push(Place::Device(device), Kind::Merge, subjects);
            }
        }
        self.devices[device].answer(answer);
        self.settle().await
    }

    fn record(&self, device: usize, kind: Kind, paths: &[RelPath]) {
        let (local, mut model) = (self.files(Place::Device(device)), self.model.borrow_mut());
        let subjects = model.subjects(&Vec::from_iter(paths), [&local, self.server.of(self.devices[device].user)]);
        model.push(Place::Device(device), kind, subjects);
    }

    async fn settle(&mut self) -> Result<()> {
        self.wait_until_idle().await?;
        // Sync has had time to act on the events that were not lost.
        if self.devices.iter().any(|device| self.kernel.inotify(&device.root).loses_every.is_some()) {
            self.rescan();
            self.wait_until_idle().await?;
        }
        let _closed = self.gate.clone().lock_owned().await;
        let state = |it: &Device| FolderState { user: it.user, files: files::read(&it.root), status: it.status() };
        let folders = self.devices.iter().map(state).collect();
        let was_read_only = std::mem::replace(&mut self.was_read_only, self.role != Some(Role::Writer));
        let now = Moment { server: self.read_server().await?, folders, was_read_only };
        note("checking");
        Ok(self.checker.check(&mut self.model.borrow_mut(), &mut self.consent.borrow_mut(), now)?)
    }

    async fn wait_until_idle(&mut self) -> Result<()> {
        let (started_ms, mut busy_ms) = (now_ms(), now_ms());
        while now_ms() < busy_ms + IDLE_MS {
            for device in &mut self.devices {
                self.kernel.inotify(&device.root).delay_ms = 0;
                device.start(&self.cluster, false).await?;
            }
            let changes = self.requests.changes.get();
            sleep_ms(POLL_MS).await;
            if changes != self.requests.changes.get() || !self.devices.iter().all(Device::is_idle) {
                busy_ms = now_ms();
            }
            if now_ms() > started_ms + MAX_SETTLE_MS {
                Rule::Restless.broken("sync does not become idle".to_owned())?;
            }
        }
        Ok(())
    }

    /// With access, space and consent to the deletions, every folder must become up to date.
    async fn recover(&mut self) -> Result<()> {
        self.settle().await?;
        for _ in 0..4 {
            if self.devices.iter().all(|device| !device.status().is_stuck()) {
                return Ok(());
            }
            note("granting access, lifting quotas and allowing deletions");
            self.set_role(Some(Role::Writer)).await?;
            while let Some(user) = self.users_with_quota.pop() {
                self.cluster.set_quota(user, None).await?;
            }
            for device in self.devices.iter().filter(|it| it.status().has_hold()) {
                self.consent.borrow_mut().allow_deletes();
                device.answer(Answer::AllowDeletes);
            }
            self.repair_links().await;
            self.rescan();
            self.settle().await?;
        }
        let stuck = self.devices.iter().find(|device| device.status().is_stuck());
        Ok(stuck.map_or(Ok(()), |device| Rule::Stuck.broken(device.status().to_string()))?)
    }

    /// A dangling ignore file pauses its directory.
    async fn repair_links(&self) {
        for device in 0..self.devices.len() {
            let local = self.files(Place::Device(device));
            let rules =
                local.keys().filter(|path| path.is_ignore_file()).map(|it| files::rules_of(&local, &it.parent()));
            for path in rules.filter(|path| !local.contains_key(path)) {
                let edit = Edit::Write { path, text: "*.key\n*.log\ncache*\n".to_owned(), size: 0, in_place: false };
                self.edit_folder(device, edit, Trigger::AfterMs(0)).await;
            }
        }
    }

    /// An idle sync sends no request, and a new start changes nothing.
    async fn stay_quiet(&mut self) -> Result<()> {
        let requests = self.requests.all.get();
        sleep_ms(QUIET_MS).await;
        if self.requests.all.get() != requests {
            Rule::Restless.broken("an idle sync sends requests".to_owned())?;
        }
        let (server, local) = (self.server.clone(), self.files(Place::Device(0)));
        note("restarting device0");
        self.devices[0].kill().await?;
        self.settle().await?;
        if server != self.server || local != self.files(Place::Device(0)) {
            Rule::Restless.broken("a restart changes files that were up to date".to_owned())?;
        }
        Ok(())
    }

    fn rescan(&self) {
        self.devices.iter().for_each(|device| self.kernel.inotify(&device.root).rescan());
    }

    /// The caller has closed the gate.
    async fn read_server(&mut self) -> Result<ServerFiles> {
        // Time passes only when the server has applied all records.
        sleep_ms(1).await;
        if std::mem::replace(&mut self.changes_read, self.requests.changes.get()) != self.changes_read {
            self.server = self.remote.read().await?;
        }
        self.model.borrow_mut().published(&self.server.all);
        Ok(self.server.clone())
    }

    fn files(&self, place: Place) -> Files {
        if let Place::Device(device) = place {
            files::read(&self.devices[device].root)
        } else {
            self.server.alice.clone()
        }
    }

    fn describe(&self) {
        note(format_args!("server: {}", files::describe(&self.server.alice)));
        for (number, device) in self.devices.iter().enumerate() {
            note(format_args!("device{number}: {}", files::describe(&files::read(&device.root))));
            note(format_args!("device{number}: {}", device.status()));
        }
    }
}

impl Requests {
    fn observe() -> Rc<Requests> {
        let requests = Rc::new(Requests::default());
        let counts = Rc::clone(&requests);
        observe(move |seen| {
            let Observation::Applied { op, result, .. } = seen else { return };
            counts.all.set(counts.all.get() + u64::from(!matches!(op, Op::Session(_))));
            counts.changes.set(counts.changes.get() + u64::from(op.is_change() && result.is_ok()));
            let change = match op {
                Op::Upload(Upload::Create { name, new, .. }) => format!("create {:?} {name:?}", new.kind),
                Op::Upload(Upload::Rename { from, to, .. }) => format!("rename {from:?} to {to:?}"),
                Op::Delete(Delete::Unlink { name, .. } | Delete::Rmdir { name, .. }) => format!("remove {name:?}"),
                _ => return,
            };
            note(format_args!("  server: {change}: {:?}", result.as_ref().map(|_| ())));
        });
        requests
    }
}

impl Outcome {
    pub fn rule(&self) -> Option<Rule> {
        self.violation.as_ref().map(|violation| violation.rule)
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Setup { seed, devices, role, no_delete, .. } = &self.script.setup;
        writeln!(out, "== seed {seed}: {}", self.violation.as_ref().map_or("passes".to_owned(), ToString::to_string))?;
        let devices = Vec::from_iter(devices.iter().map(|device| (device.user, &device.choice, device.latency_ms)));
        write!(out, "   {devices:?}, Alice is a {role:?}, no_delete: {no_delete}")?;
        self.script.steps.iter().try_for_each(|Step(trigger, action)| write!(out, "\n   {trigger:?} {action:?}"))
    }
}
