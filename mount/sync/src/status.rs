//! `kfs status` for a synced folder. A running sync answers on a socket in `.kfs`, which works on a full disk too.

pub mod commands;
pub(super) mod counterpart;
pub mod flush;
pub(super) mod growing;
pub mod lag;
pub mod metrics;
pub mod outcome;
pub mod path;
mod questions;
mod text;

pub use questions::Question;

use crate::events::{Events, Request};
use crate::local::disk::is_in_mount;
use crate::model::{Direction, NOTHING_TO_REVERT, RelPath, STATE_DIR, STATUS_FILE, Topic, Verdict, with_path};
use crate::privacy::Lookout;
use crate::state::Pairing;
use commands::{Answer, Commands};
use indicatif::{ProgressBar, WeakProgressBar};
use kfs_base::escape::shown;
use kfs_base::mutex::lock;
use kfs_client::Client;
use kfs_client::Speed;
use kfs_client::lending::Host;
use kfs_engines::error::{Context, Result, ensure};
use kfs_engines::report::Reporter;
use kfs_engines::transfer::flow::Rate;
use kfs_sys::control::RELEASE;
use kfs_sys::socket::{Channel, Server};
use outcome::Goal;
use path::PathStatus;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Stays after sync exits: other commands trust a pairing only beside it.
pub const SOCKET_FILE: &str = "control";
const TIMEOUT: Duration = Duration::from_secs(10);
/// A suspended sync delays a command's own login this long.
const BORROW_TIMEOUT: Duration = Duration::from_secs(2);
pub(super) const MAX_LISTED: usize = 100;

/// A command's message to a running sync.
#[derive(Serialize, Deserialize)]
enum Ask {
    /// → [`Report`], after taking the request if there is one.
    Report(Option<Request>),
    /// → [`crate::events::Verdict`].
    Flush,
    /// → `Option<Lag>`.
    Wait(BTreeSet<RelPath>),
    /// → `Option<PathStatus>`, after the next round.
    Explain(RelPath),
    /// → `null`.
    Answer(Answer),
    /// → `null`, and then a loan. Sync hangs up on another release.
    Borrow { release: String },
}

/// The output of `--json`. All text is escaped for terminals.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    folder: String,
    pub(super) remote: String,
    pid: Option<u32>,
    pub state: Phase,
    pub files: u64,
    bytes_done: u64,
    bytes_total: u64,
    pub questions: Vec<Question>,
    pub pending: List,
    pub conflicts: List,
    /// What to do about the conflicts in git repositories.
    pub(super) conflict_advice: Option<String>,
    pub errors: List,
    /// The quota or the server's disk has no room for a file.
    pub is_out_of_space: bool,
    pub skipped: List,
    pub held_deletions: u64,
    /// The parts of the held deletions that `--hold` can name.
    pub holds: List,
    pub warning: Option<String>,
    /// The error that keeps the whole folder from syncing.
    pub problem: Option<String>,
    direction: Direction,
    no_delete: bool,
    pub only: Vec<String>,
    bwlimit: Rate,
    /// The folder is or contains a share that the user cannot change.
    pub read_only: bool,
    /// Changes that a one-way folder does not copy.
    pub differences: List,
    /// If sync polls, later local changes may be unnoticed.
    pub polled_at: Option<String>,
    /// Paths that were synced before a rule excluded them, unless they are `skipped`.
    pub ignored: List,
    /// The local deletions that `--no-delete` has not passed on.
    pub freed: List,
    /// The shares that a sync of `/` does not include.
    pub other_shares: List,
    /// Secrets of kfs that the server has, and how to revoke each.
    pub exposed: List,
    kafka: serde_json::Value,
    /// `None` unless sync runs and has connected.
    speed: Option<Speed>,
    /// The path in the folder that `kfs status` was given.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<PathStatus>,
    /// The pending paths that have a reason. They stay during a round.
    #[serde(skip)]
    pub(super) waiting: List,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    #[default]
    Stopped,
    Offline,
    Scanning,
    Syncing,
    Incomplete,
    Synced,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct List {
    pub count: usize,
    /// The first [`MAX_LISTED`].
    items: Vec<Line>,
    /// How many of all are skipped although the user does not miss them on the server.
    #[serde(default, skip_serializing_if = "is_default")]
    harmless: usize,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Line {
    path: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    reason: String,
    #[serde(default, skip_serializing_if = "is_default")]
    is_harmless: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    question: Option<Topic>,
    /// A local program that has the file open for writing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    program: Option<String>,
}

/// The state that a syncer shares with its socket.
pub struct Monitor {
    pub events: Arc<Events>,
    pub lookout: Arc<Lookout>,
    pub(super) commands: Commands,
    pub reporter: Arc<dyn Reporter>,
    live: Mutex<Live>,
}

#[derive(Default)]
struct Live {
    report: Report,
    client: Option<Client>,
    host: Option<Arc<Host>>,
    server: Option<Server>,
    progress: WeakProgressBar,
}

/// The report of the running or the last sync, or `None` if `dir` is not a synced folder.
pub fn read(dir: &Path) -> Result<Option<Report>> {
    let dir = std::path::absolute(dir)?;
    let Some(pairing) = (if is_in_mount(&dir) { None } else { Pairing::load(&dir)? }) else { return Ok(None) };
    Ok(Some(match request(&dir, None) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {
            Report { pid: None, state: Phase::Stopped, kafka: serde_json::Value::Null, speed: None, ..saved(&dir) }
                .with_pairing(&dir, &pairing)
        }
        report => {
            let mute = || format!("the sync of {} does not respond; continue or restart it", shown(&dir));
            let mut report = report.with_context(mute)?;
            report.name_writers(&dir);
            report.questions.iter_mut().for_each(Question::add_topic);
            report
        }
    }))
}

pub fn is_running(dir: &Path) -> bool {
    with_socket(dir, UnixStream::connect).is_ok()
}

/// Whether sync may still have to move `path` or a directory above it. `None` if no sync is running.
pub(super) fn is_behind(dir: &Path, path: &RelPath) -> Option<bool> {
    let report = request(dir, None).ok()?;
    let is_pending = |above: RelPath| report.pending.items.iter().any(|line| line.path == above.to_string());
    Some(match report.state {
        Phase::Syncing => path.ancestry().any(is_pending),
        state => matches!(state, Phase::Offline | Phase::Scanning),
    })
}

/// Returns whether a running sync has taken the requests.
pub fn send_requests(dir: &Path, requests: &[Request]) -> Result<bool> {
    for sent in requests {
        let Ok(report) = request(dir, Some(*sent)) else { return Ok(false) };
        let is_one_way = report.direction != Direction::TwoWay || report.read_only;
        ensure!(*sent != Request::Revert || is_one_way, NOTHING_TO_REVERT);
    }
    Ok(!requests.is_empty())
}

/// A connection for [`kfs_client::lending::borrow_from`]. `None` if the command has to log in itself.
pub fn borrow(dir: &Path) -> Option<Channel> {
    let channel = send(dir, &Ask::Borrow { release: RELEASE.to_owned() }).ok()?;
    // Another user who can write to the folder could have put a socket there.
    (is_own(&channel) && channel.receive::<()>(BORROW_TIMEOUT).is_ok()).then_some(channel)
}

/// The caller holds the folder's lock.
pub fn serve(dir: &Path, monitor: Arc<Monitor>) -> io::Result<()> {
    let listener = with_socket(dir, |socket| {
        // Commands trust a folder by its socket, so the old one stays until the new one replaces it.
        let new = socket.with_extension("new");
        let _ = fs::remove_file(&new);
        let listener = UnixListener::bind(&new)?;
        fs::rename(new, socket)?;
        Ok(listener)
    })?;
    let answering = Arc::clone(&monitor);
    let server =
        Server::start(listener, rustix::process::geteuid().as_raw(), move |channel| answer(channel, &answering))?;
    lock(&monitor.live).server = Some(server);
    Ok(())
}

fn answer(channel: Channel, monitor: &Monitor) -> io::Result<()> {
    match channel.receive(TIMEOUT)? {
        Ask::Report(request) => {
            request.inspect(|request| monitor.events.push(|queue| _ = queue.requests.insert(*request)));
            channel.send(&monitor.report())?;
        }
        Ask::Flush => flush::enqueue(channel, monitor),
        Ask::Wait(paths) => commands::enqueue(channel, paths, monitor),
        Ask::Explain(path) => path::enqueue(channel, path, monitor),
        Ask::Answer(answer) => {
            answer.enqueue(monitor);
            channel.send(&())?;
        }
        Ask::Borrow { release } => {
            let host = lock(&monitor.live).host.clone();
            // The user may have a newer login or address than a sync that is offline.
            if let Some(host) = host.filter(|host| release == RELEASE && is_own(&channel) && host.is_online()) {
                channel.send(&())?;
                host.lend(channel, async {})?;
            }
        }
    }
    Ok(())
}

/// Whether a sync has run and ended in this folder.
pub(super) fn is_saved(dir: &Path) -> bool {
    dir.join(STATE_DIR).join(STATUS_FILE).exists()
}

fn saved(dir: &Path) -> Report {
    let file = dir.join(STATE_DIR).join(STATUS_FILE);
    match fs::read(&file).and_then(|bytes| Ok(serde_json::from_slice::<Report>(&bytes)?)) {
        Ok(mut report) => {
            report.questions.iter_mut().for_each(Question::add_topic);
            report
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Report::default(),
        Err(_) => {
            let problem = format!("{} is unreadable, so the last result is unknown; run kfs sync", shown(&file));
            Report { problem: Some(problem), ..Report::default() }
        }
    }
}

fn request(dir: &Path, request: Option<Request>) -> io::Result<Report> {
    send(dir, &Ask::Report(request))?.receive(TIMEOUT)
}

fn send(dir: &Path, ask: &Ask) -> io::Result<Channel> {
    let stream = with_socket(dir, UnixStream::connect)?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    let channel = Channel::new(stream);
    channel.send(ask).map(|()| channel)
}

fn writer_of(file: &Path) -> Option<String> {
    kfs_sys::users_of::writer_of(file).map(|writer| format!("{}, pid {}", shown(&writer.program), writer.pid))
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn is_own(channel: &Channel) -> bool {
    channel.peer_uid() == Some(rustix::process::geteuid().as_raw())
}

/// A socket's path is limited to 107 bytes, so it goes through a descriptor.
fn with_socket<T>(dir: &Path, open: impl FnOnce(PathBuf) -> io::Result<T>) -> io::Result<T> {
    let state_dir = File::open(dir.join(STATE_DIR))?;
    open(format!("/proc/self/fd/{}/{SOCKET_FILE}", state_dir.as_raw_fd()).into())
}

impl Monitor {
    pub fn new(dir: &Path, pairing: &Pairing, reporter: Arc<dyn Reporter>) -> Monitor {
        let pid = Some(std::process::id());
        let report = Report { pid, state: Phase::Scanning, ..Report::default() }.with_pairing(dir, pairing);
        let events = Arc::new(Events::default());
        // Anything may have changed while no sync was running.
        events.push(|queue| queue.scope.add_everything());
        Monitor {
            events,
            lookout: Arc::new(Lookout::load(dir, pairing)),
            commands: Commands::default(),
            reporter,
            live: Mutex::new(Live { report, ..Live::default() }),
        }
    }

    pub fn update<T>(&self, change: impl FnOnce(&mut Report) -> T) -> T {
        change(&mut lock(&self.live).report)
    }

    /// Logs the problem if it is new.
    pub fn set_problem(&self, problem: Option<String>) {
        let earlier = self.update(|report| std::mem::replace(&mut report.problem, problem.clone()));
        if let Some(problem) = problem.filter(|problem| Some(problem) != earlier.as_ref()) {
            self.reporter.notice(format!("{problem}; sync keeps trying"));
        }
    }

    /// Makes the folder count as stopped while this process goes on.
    pub fn stop_serving(&self) {
        let server = lock(&self.live).server.take();
        drop(server);
    }

    pub fn set_client(&self, client: Client) {
        lock(&self.live).client = Some(client);
    }

    /// Lends the login to commands in the folder. Call this only in a sync that keeps running: its exit interrupts them.
    pub fn set_host(&self, host: Arc<Host>) {
        lock(&self.live).host = Some(host);
    }

    pub fn set_progress(&self, progress: &ProgressBar) {
        lock(&self.live).progress = progress.downgrade();
    }

    /// Leaves the report for when no sync runs. Without it, the status only says so.
    pub fn save(&self, dir: &Path) {
        let _ =
            fs::write(dir.join(STATE_DIR).join(STATUS_FILE), serde_json::to_vec(&self.report()).unwrap_or_default());
    }

    pub fn report(&self) -> Report {
        let live = lock(&self.live);
        let mut report = Report { kafka: kfs_client::kafka::status(), ..live.report.clone() };
        report.speed = live.client.as_ref().map(|client| client.health().speed());
        if let Some(progress) = live.progress.upgrade() {
            (report.bytes_done, report.bytes_total) = (progress.position(), progress.length().unwrap_or(0));
        }
        let is_offline = live.client.as_ref().is_none_or(|client| client.health().is_offline());
        // During a transfer, the queue mostly holds the echoes of finished files.
        if is_offline || report.state != Phase::Syncing {
            report.pending.add(self.events.queue().scope.paths().map(|path| (path, "")));
        }
        for line in std::mem::take(&mut report.waiting.items).into_iter().rev() {
            report.pending.put_first(line);
        }
        let is_stuck = report.problem.is_some() || report.reaches(Goal::Complete).is_err();
        report.state = match report.state {
            _ if is_offline => Phase::Offline,
            Phase::Synced if is_stuck => Phase::Incomplete,
            Phase::Synced if report.pending.count > 0 || !self.events.is_empty() => Phase::Scanning,
            state => state,
        };
        report
    }
}

impl List {
    pub fn of<'a>(paths: impl Iterator<Item = &'a RelPath>) -> List {
        List::with_reasons(paths.map(|path| (path, "")))
    }

    pub fn of_holds(holds: &BTreeMap<RelPath, u64>) -> List {
        let line = |(path, files): (&RelPath, &u64)| Line {
            path: path.to_string(),
            reason: format!("{files} file{}", if *files == 1 { "" } else { "s" }),
            ..Line::default()
        };
        List { count: holds.len(), items: holds.iter().take(MAX_LISTED).map(line).collect(), harmless: 0 }
    }

    pub fn of_verdicts<'a>(verdicts: impl Iterator<Item = (&'a RelPath, Verdict)>) -> List {
        let mut list = List::default();
        for (path, verdict) in verdicts {
            let is_harmless = !verdict.omits_content();
            if list.items.len() < MAX_LISTED {
                let reason = with_path(verdict, path);
                let question = verdict.question().map(|question| question.topic());
                list.items.push(Line { path: path.to_string(), reason, is_harmless, question, program: None });
            }
            list.count += 1;
            list.harmless += usize::from(is_harmless);
        }
        list
    }

    pub fn with_reasons<'a>(lines: impl Iterator<Item = (&'a RelPath, impl Display)>) -> List {
        let mut list = List::default();
        list.add(lines);
        list
    }

    fn put_first(&mut self, line: Line) {
        match self.items.iter().position(|other| other.path == line.path) {
            Some(position) => _ = self.items.remove(position),
            None => self.count = self.count.max(self.items.len() + 1),
        }
        self.items.insert(0, line);
        self.items.truncate(MAX_LISTED);
    }

    fn add<'a>(&mut self, mut lines: impl Iterator<Item = (&'a RelPath, impl Display)>) {
        while self.items.len() < MAX_LISTED
            && let Some((path, reason)) = lines.next()
        {
            let (reason, path) = (with_path(reason, path), path.to_string());
            if self.items.iter().all(|line| line.path != path) {
                self.items.push(Line { path, reason, ..Line::default() });
                self.count += 1;
            }
        }
        self.count += lines.count();
    }
}

impl Report {
    /// Finds the program that keeps the first path waiting. That reads all of /proc, so only commands do it.
    pub fn name_writers(&mut self, dir: &Path) {
        if let Some(line) = self.pending.items.first_mut().filter(|line| !line.reason.is_empty()) {
            line.program = writer_of(&dir.join(&line.path));
        }
    }

    fn with_pairing(self, dir: &Path, Pairing { remote, choices, bwlimit, .. }: &Pairing) -> Report {
        let (direction, only) = (choices.direction, choices.only.paths().iter().map(RelPath::to_string).collect());
        let no_delete = choices.no_delete;
        Report { folder: shown(dir), remote: shown(remote), direction, no_delete, only, bwlimit: *bwlimit, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kfs_engines::report::{Silent, Work};
    use rustix::fs::inotify;

    #[test]
    fn a_starting_sync_never_leaves_its_folder_without_a_socket() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join(STATE_DIR)).unwrap();
        let deletions = inotify::init(inotify::CreateFlags::NONBLOCK).unwrap();
        inotify::add_watch(&deletions, dir.path().join(STATE_DIR), inotify::WatchFlags::DELETE).unwrap();
        for _ in 0..2 {
            serve(dir.path(), Arc::new(Monitor::new(dir.path(), &Pairing::default(), Arc::new(Silent)))).unwrap();
            with_socket(dir.path(), UnixStream::connect).unwrap();
        }
        assert_eq!(rustix::io::read(&deletions, &mut [0; 256]), Err(rustix::io::Errno::AGAIN));
    }

    #[test]
    fn the_status_shows_the_progress_of_the_running_transfer() {
        let (monitor, bar) = (
            Monitor::new(Path::new("/folder"), &Pairing::default(), Arc::new(Silent)),
            Work::Transfer { files: 2, bytes: 4 << 20 }.counter(),
        );
        monitor.set_progress(&bar);
        bar.inc(1 << 20);
        let text = Report { state: Phase::Syncing, ..monitor.report() }.text(false);
        assert!(text.contains("syncing 1.00 MiB of 4.00 MiB"), "{text}");
        drop(bar);
        assert_eq!(monitor.report().bytes_total, 0);
    }
}
