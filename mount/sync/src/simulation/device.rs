//! A machine with one synced folder, and the `kfs sync` process that runs on it.

use super::cluster::Cluster;
use super::files::TEAM;
use super::kernel::{Kernel, mkdir};
use super::link::{Gate, Link};
use super::script::{Answer, Choice, DeviceSetup, User};
use super::trace::note;
use crate::model::RelPath;
use crate::status::outcome::{Goal, judge};
use crate::status::{Monitor, Phase, commands};
use crate::{Decision, Direction, Folder, Options, Pairing, Request, Selection, prepare};
use anyhow::{Context, Result, bail};
use kfs_client::ClientConfig;
use kfs_client::connect::Access;
use kfs_engines::remote::Remote;
use kfs_engines::report::Reporter;
use kfs_engines::transfer::own_files::{Kind, OwnFiles};
use proto::simulation::Node;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

pub struct Device {
    pub user: User,
    pub root: PathBuf,
    pub remote_dir: &'static str,
    pub link: Link,
    /// The flags of the next start.
    pub new_choice: Option<Choice>,
    /// The key that the configuration names at the next start.
    pub key_file: Option<PathBuf>,
    /// `--gitignore` or `--no-gitignore` at the next start.
    pub gitignore: Option<bool>,
    /// Applies from the next start.
    pub no_delete: bool,
    kernel: Rc<Kernel>,
    process: Option<Process>,
}

/// The output of `kfs status --json`.
pub struct Status(Value);

struct Process {
    node: Node,
    monitor: Arc<Monitor>,
    terminate: oneshot::Sender<()>,
    task: JoinHandle<Result<()>>,
    once: bool,
}

/// Writes the messages of the sync of this folder to the trace.
struct Messages(PathBuf);

impl Device {
    pub fn new(root: PathBuf, setup: &DeviceSetup, cluster: &Cluster, gate: &Gate, kernel: &Rc<Kernel>) -> Device {
        mkdir(&root).unwrap();
        let link = Link::new(Arc::clone(&cluster.log), Arc::clone(gate), setup.latency_ms);
        let (new_choice, kernel) = (Some(setup.choice.clone()), Rc::clone(kernel));
        Device {
            user: setup.user,
            root,
            remote_dir: setup.user.remote_dir(),
            link,
            new_choice,
            key_file: None,
            gitignore: None,
            no_delete: false,
            kernel,
            process: None,
        }
    }

    /// Does nothing while a sync runs. Fails if one has ended that should keep running.
    pub async fn start(&mut self, cluster: &Cluster, once: bool) -> Result<()> {
        if let Some(ended) = self.process.take_if(|process| process.task.is_finished()) {
            let result = ended.task.await?;
            ended.node.kill();
            if !ended.once {
                bail!("sync has exited with {result:?}");
            }
        }
        if self.process.is_some() {
            return Ok(());
        }
        let (root, kernel, node) = (self.root.clone(), Rc::clone(&self.kernel), Node::new());
        let stored = Pairing::load(&root)?;
        let init = stored.is_none().then(|| self.remote_dir.into());
        // Bob owns `team`, so a new pairing follows Alice's link only from a directory at its path.
        if stored.is_none() && self.remote_dir == User::Alice.remote_dir() && !root.join(TEAM).exists() {
            mkdir(&root.join(TEAM))?;
        }
        let key_file = self.key_file.clone();
        let options = Options {
            init,
            once,
            dry_run: false,
            ends_gitignore: self.gitignore == Some(false),
            requests: Vec::new(),
            own_files: Box::new(move || OwnFiles(key_file.iter().map(|file| (file.clone(), Kind::Secret)).collect())),
            config_files: Vec::new(),
        };
        let mut pairing = Pairing::update(stored, options.init.as_deref(), &Access::default()).context("no pairing")?;
        pairing.gitignore = self.gitignore.take().unwrap_or(pairing.gitignore);
        pairing.choices.no_delete = self.no_delete;
        if let Some(choice) = self.new_choice.take() {
            choose(&mut pairing, &root, choice)?;
        }
        let monitor = Arc::new(Monitor::new(&root, &pairing, Arc::new(Messages(root.clone()))));
        kernel.inotify(&root).restart(Arc::clone(&monitor.events));
        let login = ClientConfig { hard: !once, ..cluster.login(self.user, node.enter(|| self.link.connect())) };
        let ((terminate, signal), own) = (oneshot::channel(), node.clone());
        let mut main = Box::pin(sync(root.clone(), options, pairing, login, Arc::clone(&monitor), signal));
        let task = tokio::task::spawn_local(std::future::poll_fn(move |context| {
            let polled = own.enter(|| main.as_mut().poll(context));
            kernel.notice_changes(&root);
            polled
        }));
        self.process = Some(Process { node, monitor, terminate, task, once });
        Ok(())
    }

    /// `kfs sync --once`, to its end.
    pub async fn run_once(&mut self, cluster: &Cluster) -> Result<()> {
        self.start(cluster, true).await?;
        let process = self.process.take().expect("sync runs");
        let result = process.task.await?;
        process.node.kill();
        result
    }

    pub async fn kill(&mut self) -> Result<()> {
        let Some(Process { node, task, .. }) = self.process.take() else { return Ok(()) };
        node.kill();
        task.abort();
        match task.await {
            Err(error) if error.is_panic() => Err(error.into()),
            _ => Ok(()),
        }
    }

    pub async fn stop(&mut self) -> Result<()> {
        let Some(Process { node, terminate, task, once, .. }) = self.process.take() else { return Ok(()) };
        drop(terminate);
        let result = task.await?;
        node.kill();
        if once { Ok(()) } else { result }
    }

    pub fn answer(&self, answer: Answer) {
        let request = match answer {
            Answer::AllowDeletes => Request::AllowDeletes,
            Answer::UndoDeletes => Request::UndoDeletes,
            Answer::AllowUploads => Request::AllowUploads,
            Answer::Revert => Request::Revert,
        };
        self.process.as_ref().expect("sync runs").monitor.events.push(|queue| _ = queue.requests.insert(request));
    }

    /// `--hold PATH`.
    pub fn answer_at(&self, path: &str, decision: Decision) {
        let answer = commands::Answer::parse(&self.root, &[path.into()], decision).unwrap();
        answer.enqueue(&self.process.as_ref().expect("sync runs").monitor);
    }

    pub fn passes_flush(&self) -> bool {
        judge(&self.process.as_ref().expect("sync runs").monitor, Goal::Flushed).is_ok()
    }

    pub fn phase(&self) -> Phase {
        self.process.as_ref().map_or(Phase::Stopped, |process| process.monitor.report().state)
    }

    pub fn is_idle(&self) -> bool {
        self.process.as_ref().is_some_and(|process| !process.once && process.monitor.events.is_empty())
            && matches!(self.phase(), Phase::Synced | Phase::Incomplete)
            && !self.works_beside_question()
            && !self.link.is_stalled()
            && self.kernel.inotify(&self.root).is_idle()
    }

    /// A question makes the state `incomplete` while other paths are still on their way.
    fn works_beside_question(&self) -> bool {
        let report = self.process.as_ref().map(|process| process.monitor.report());
        report.is_some_and(|it| {
            it.pending.count > 0 && it.problem.is_none() && it.errors.count == 0 && it.held_deletions == 0
        })
    }

    pub fn status(&self) -> Status {
        Status(serde_json::to_value(self.process.as_ref().map(|process| process.monitor.report())).unwrap())
    }
}

impl Status {
    pub fn paths(&self, list: &str) -> Vec<RelPath> {
        let items = self.0[list]["items"].as_array().into_iter().flatten();
        items.filter_map(|item| item["path"].as_str()).map(|path| if path == "." { "" } else { path }.into()).collect()
    }

    /// The paths that it admits are not synced.
    pub fn named(&self) -> Vec<RelPath> {
        let lists = self.0.as_object().into_iter().flatten().filter(|(key, _)| *key != "conflicts");
        lists.flat_map(|(key, _)| self.paths(key)).chain(self.paused()).collect()
    }

    /// The directories whose rules are unreadable.
    pub fn paused(&self) -> Vec<RelPath> {
        let errors = self.0["errors"]["items"].as_array().into_iter().flatten();
        let fatal = errors.filter(|item| item["reason"].as_str().is_some_and(|it| it.starts_with("its directory")));
        fatal.filter_map(|item| Some(RelPath::from(item["path"].as_str()?).parent())).collect()
    }

    pub fn selects(&self, path: &RelPath) -> bool {
        let only = self.only();
        only.is_empty() || only.iter().any(|tree| path.is_within(tree))
    }

    pub fn only(&self) -> Vec<RelPath> {
        self.0["only"].as_array().unwrap().iter().map(|tree| RelPath::from(tree.as_str().unwrap())).collect()
    }

    pub fn files(&self) -> u64 {
        self.0["files"].as_u64().unwrap()
    }

    pub fn has_no_delete(&self) -> bool {
        self.0["no_delete"] == true
    }

    pub fn direction(&self) -> Direction {
        serde_json::from_value(self.0["direction"].clone()).unwrap()
    }

    /// Each as `KIND: PATH, PATH`.
    pub fn questions(&self) -> Vec<String> {
        let line = |it: &Value| {
            let paths = Vec::from_iter(it["paths"].as_array().unwrap().iter().filter_map(Value::as_str));
            format!("{}: {}", it["kind"].as_str().unwrap(), paths.join(", "))
        };
        self.0["questions"].as_array().unwrap().iter().map(line).collect()
    }

    /// Those of all questions.
    pub fn commands(&self) -> Vec<String> {
        let answers = self.0["questions"].as_array().unwrap().iter().flat_map(|it| it["answers"].as_array().unwrap());
        let commands = answers.filter_map(|it| it["command"].as_str());
        commands.map(|command| command.replace(self.0["folder"].as_str().unwrap(), "DIR")).collect()
    }

    /// Whether more than questions about private files and moves keeps the folder from being up to date.
    pub fn is_stuck(&self) -> bool {
        self.has_hold() || !self.paths("errors").is_empty() || !self.0["problem"].is_null()
    }

    pub fn conflict_advice(&self) -> Option<&str> {
        self.0["conflict_advice"].as_str()
    }

    pub fn has_hold(&self) -> bool {
        self.0["held_deletions"].as_u64() > Some(0)
    }
}

impl std::fmt::Display for Status {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (key, value) in self.0.as_object().into_iter().flatten() {
            let is_shown = ["state", "only", "problem", "held_deletions"].contains(&key.as_str()) && !value.is_null();
            if is_shown || value["count"].as_u64() > Some(0) {
                write!(out, "{key}={} ", value.get("items").unwrap_or(value))?;
            }
        }
        Ok(())
    }
}

impl Reporter for Messages {
    fn notice(&self, text: String) {
        let (device, text) = (self.0.file_name().unwrap().display(), text.replace(self.0.to_str().unwrap(), "DIR"));
        note(format_args!("  {device} says: {text}"));
    }
}

fn choose(pairing: &mut Pairing, root: &Path, choice: Choice) -> Result<()> {
    let (direction, only) = match choice {
        Choice::Everything => (Direction::TwoWay, Vec::new()),
        Choice::Only(paths) => (Direction::TwoWay, paths.iter().map(|path| path.as_path().to_owned()).collect()),
        Choice::SendOnly => (Direction::SendOnly, Vec::new()),
        Choice::ReceiveOnly => (Direction::ReceiveOnly, Vec::new()),
    };
    (pairing.choices.direction, pairing.choices.only) = (direction, Selection::parse(root, &only)?);
    Ok(())
}

/// `kfs sync`, after it has parsed its flags.
async fn sync(
    root: PathBuf,
    options: Options,
    pairing: Pairing,
    login: ClientConfig,
    monitor: Arc<Monitor>,
    signal: oneshot::Receiver<()>,
) -> Result<()> {
    let mut folder = options.init.is_none().then(|| Folder::open(&root, &monitor)).transpose()?;
    let remote = monitor.lookout.during(Remote::connect(login)).await?;
    let mut syncer = if folder.is_some() {
        monitor.lookout.during(prepare(&options, &root, pairing, &remote, &mut folder, &monitor)).await?
    } else {
        prepare(&options, &root, pairing, &remote, &mut folder, &monitor).await?
    };
    let result = tokio::select! {
        result = syncer.run() => result,
        _ = signal => Ok(()),
    };
    syncer.stop(result.as_ref().err()).await;
    remote.close().await;
    result?;
    if options.once { judge(&monitor, Goal::Complete).map_err(anyhow::Error::msg) } else { Ok(()) }
}
