//! `kfs status PATH`: whether one path of a folder is synced, and why not.

pub use crate::scan::inspect::Unsent;

use super::{Ask, Line, List, Monitor, Phase, Report, is_running, send};
use crate::local::{Disk, RuleLine};
use crate::model::{Question, Reason, RelPath, STATE_DIR, STATE_FILE, Skip, Topic, Verdict, with_path};
use crate::privacy::{Lookout, Withheld};
use crate::safety::Paths;
use crate::scan::inspect::{Inspected, Inspector};
use crate::state::{Note, Pairing, State};
use kfs_base::escape::{printable, quoted, shown};
use kfs_engines::error::{Context, Result};
use kfs_sys::socket::Channel;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// A sync in a long round does not answer, so any path may be waiting.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// All text is escaped for terminals.
#[derive(Clone, Serialize, Deserialize)]
pub struct PathStatus {
    path: String,
    pub state: PathState,
    /// The question that holds it.
    question: Option<Topic>,
    reason: Option<String>,
    /// The directory above the path that the reason is about.
    directory: Option<String>,
    rule: Option<Rule>,
    /// A local program that has the file open for writing.
    program: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PathState {
    Synced,
    Waiting,
    Ignored,
    Held,
}

#[derive(Clone, Serialize, Deserialize)]
struct Rule {
    file: String,
    line: usize,
    pattern: String,
}

/// The facts about a path that the folder's report lacks.
pub(crate) struct Evidence {
    pub inspected: Inspected,
    pub is_deletion_held: bool,
    pub is_pending: bool,
    /// Otherwise, every local file looks new.
    pub has_base: bool,
}

/// `None` if sync would not leave the path out, but neither the folder nor its base has it. While no sync runs, the
/// caller keeps one from starting, because this opens the state.
pub fn read(dir: &Path, path: &Path, report: &Report) -> Result<Option<PathStatus>> {
    let path = RelPath::new(path.as_os_str().as_bytes());
    let ask = || send(dir, &Ask::Explain(path.clone()))?.receive(ANSWER_TIMEOUT);
    let answer = if report.state == Phase::Offline { None } else { ask().ok() };
    let mut status = match answer {
        Some(answer) => answer,
        None => read_alone(dir, &path, report)?,
    };
    if let Some(PathStatus { state: PathState::Waiting, program, .. }) = &mut status
        && report.state != Phase::Stopped
    {
        *program = super::writer_of(&dir.join(path.as_path()));
    }
    Ok(status)
}

/// Looks for unsent changes at or below these relative paths. The caller must keep the folder's sync stopped.
pub fn unsent(dir: &Path, paths: &[PathBuf]) -> Result<Unsent> {
    inspect(dir, &mut open_state(dir)?, |inspector| {
        let mut unsent = Unsent::Nothing;
        for path in paths {
            unsent = unsent.max(inspector.unsent(&RelPath::new(path.as_os_str().as_bytes()))?);
        }
        Ok(unsent)
    })
}

pub(super) fn enqueue(channel: Channel, path: RelPath, monitor: &Monitor) {
    monitor.events.push(|queue| {
        queue.scope.add_entry(path.clone());
        // The feed may not have reported its last change yet.
        queue.feed.add_change(path.clone());
        queue.askers.retain(|(channel, _)| !channel.has_input());
        queue.askers.push((channel, path));
    });
}

fn read_alone(dir: &Path, path: &RelPath, report: &Report) -> Result<Option<PathStatus>> {
    let is_stopped = !is_running(dir);
    let mut state = if is_stopped { open_state(dir)? } else { State::open(None)? };
    let evidence = Evidence {
        inspected: inspect(dir, &mut state, |inspector| inspector.path(path))?,
        is_deletion_held: state.load::<Paths>(Note::Held)?.contains_key(path),
        is_pending: !is_stopped && (report.state != Phase::Offline || report.pending.may_have(path)),
        has_base: is_stopped,
    };
    Ok(PathStatus::new(dir, path, evidence, report))
}

fn open_state(dir: &Path) -> Result<State> {
    State::open(Some(dir.join(STATE_DIR).join(STATE_FILE)).filter(|file| file.exists()))
}

fn inspect<T>(dir: &Path, state: &mut State, work: impl FnOnce(&mut Inspector<'_>) -> Result<T>) -> Result<T> {
    let pairing = Pairing::load(dir)?.with_context(|| format!("{} is no longer a synced folder", shown(dir)))?;
    let mut withheld = Withheld::load(state, Arc::new(Lookout::load(dir, &pairing)))?;
    work(&mut Inspector::new(&Disk::new(dir), &pairing, &mut withheld, &state.snapshot()?))
}

impl PathStatus {
    pub(crate) fn new(dir: &Path, path: &RelPath, evidence: Evidence, report: &Report) -> Option<PathStatus> {
        let mut status = explain(path, &evidence, report)?;
        status.directory.take_if(|directory| *directory == status.path || directory == ".");
        status.rule = evidence.inspected.rule.map(|RuleLine { file, number, text, .. }| Rule {
            file: shown(file.strip_prefix(dir).unwrap_or(&file)),
            line: number,
            pattern: printable(text.trim_ascii_end()).to_string(),
        });
        Some(status)
    }

    fn bare(path: &RelPath, state: PathState) -> PathStatus {
        let path = path.to_string();
        PathStatus { path, state, question: None, reason: None, directory: None, rule: None, program: None }
    }
}

fn explain(path: &RelPath, evidence: &Evidence, report: &Report) -> Option<PathStatus> {
    let Inspected { path: decisive, item, .. } = &evidence.inspected;
    let verdict = item.decided.verdict();
    let own = |state, reason: String| PathStatus { reason: Some(reason), ..PathStatus::bare(path, state) };
    let decided = |state| PathStatus {
        question: verdict.question().map(Question::topic),
        directory: Some(decisive.to_string()),
        ..own(state, with_path(verdict, decisive))
    };
    let listed = |state, line: &Line| PathStatus {
        question: line.question,
        directory: Some(line.path.clone()),
        ..own(state, line.reason.clone())
    };
    if matches!(verdict.skip(), Some(Skip::Ignored | Skip::Unselected | Skip::Freed)) {
        return Some(decided(PathState::Ignored));
    }
    // The last scan has seen the server too. The lines of earlier releases name no question.
    if let Some(line) = report.skipped.covering(path)
        && (line.question.is_some() || line.is_harmless || verdict.question().is_none())
    {
        return Some(listed(if line.question.is_some() { PathState::Held } else { PathState::Ignored }, line));
    }
    if evidence.is_deletion_held {
        let deletions = || report.questions.iter().filter(|question| question.question == Topic::Delete);
        let question = deletions().find(|question| question.names(path)).or_else(|| deletions().next_back());
        let why = question.map_or("its deletion is on hold", |question| &question.reason);
        let reason = format!("{why}; `kfs status {}` says how to answer", quoted(&report.folder));
        return Some(PathStatus { question: Some(Topic::Delete), ..own(PathState::Held, reason) });
    }
    if let Some(line) = report.errors.covering(path) {
        return Some(listed(PathState::Waiting, line));
    }
    match verdict {
        Verdict::Hold(_) => return Some(decided(PathState::Held)),
        Verdict::Skip(Reason::InvalidRules | Reason::Unreadable) => return Some(decided(PathState::Waiting)),
        Verdict::Skip(_) => return Some(decided(PathState::Ignored)),
        Verdict::Sync => {}
    }
    if report.differences.items.iter().any(|line| line.path == path.to_string()) {
        return Some(own(PathState::Ignored, "this one-way folder does not copy its change".to_owned()));
    }
    let is_stopped = report.state == Phase::Stopped;
    if !is_stopped
        && let Some(line) = report.pending.covering(path)
        && !line.reason.is_empty()
    {
        return Some(listed(PathState::Waiting, line));
    }
    if evidence.is_pending || evidence.has_base && item.has_local_change() {
        let why = match report.state {
            Phase::Stopped => format!("sync is not running; run `kfs sync {}`", quoted(&report.folder)),
            Phase::Offline => "sync is offline".to_owned(),
            _ => report.problem.clone().unwrap_or_else(|| "sync has not finished with it yet".to_owned()),
        };
        return Some(own(PathState::Waiting, why));
    }
    item.now.local?;
    if is_stopped {
        return Some(own(PathState::Synced, "it has not changed here since sync stopped".to_owned()));
    }
    Some(PathStatus::bare(path, PathState::Synced))
}

impl List {
    fn covering(&self, path: &RelPath) -> Option<&Line> {
        self.items.iter().find(|line| line.covers(path))
    }
}

impl fmt::Display for PathStatus {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match self.state {
            PathState::Synced => "synced",
            PathState::Waiting => "waiting",
            PathState::Ignored => "ignored",
            PathState::Held => "held",
        };
        write!(out, "{} is {state}", self.path)?;
        if let Some(directory) = &self.directory {
            write!(out, " with {directory}")?;
        }
        if let Some(question) = self.question {
            write!(out, " by the question \"{question}\"")?;
        }
        if let Some(reason) = &self.reason {
            write!(out, ": {reason}")?;
        }
        if let Some(Rule { file, line, pattern }) = &self.rule {
            write!(out, " ({file}:{line}:{pattern})")?;
        }
        if let Some(program) = &self.program {
            write!(out, " ({program})")?;
        }
        Ok(())
    }
}
