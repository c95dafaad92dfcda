//! What users do in a run, and which faults happen. A step that has become impossible is skipped, so any can be removed.

pub use super::users::User;

use super::files::Files;
use crate::model::RelPath;
use crate::model::host::Fault;
use proto::message::Role;

#[derive(Clone)]
pub struct Script {
    pub setup: Setup,
    pub steps: Vec<Step>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Setup {
    pub seed: u64,
    pub devices: Vec<DeviceSetup>,
    /// Alice's role in Bob's share.
    pub role: Role,
    pub has_birth_times: bool,
    /// The first device has `--no-delete`.
    pub no_delete: bool,
    pub fault: Option<Fault>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct DeviceSetup {
    pub user: User,
    pub choice: Choice,
    pub latency_ms: i64,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Choice {
    Everything,
    Only(Vec<RelPath>),
    SendOnly,
    ReceiveOnly,
}

#[derive(Clone, Debug)]
pub struct Step(pub Trigger, pub Action);

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Trigger {
    AfterMs(i64),
    /// Between two system calls of a sync, after this many more calls of `stat`. For edits on a device.
    AfterStats(u32),
}

#[derive(Clone, Debug)]
pub enum Action {
    Edit(Place, Edit),
    Device(usize, Incident),
    Command(Command),
    /// `None` removes Alice from the share.
    SetRole(Option<Role>),
    /// Leaves this many bytes free; `None` lifts the quota.
    SetQuota(User, Option<u64>),
    /// Ends the faults, waits until all syncs are idle, and checks the rules.
    Settle,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    Device(usize),
    Server,
}

#[derive(Clone, Debug)]
pub enum Edit {
    Write {
        path: RelPath,
        text: String,
        size: usize,
        in_place: bool,
    },
    /// Makes an ignore file a symlink to the rules beside it, on a device.
    LinkRules(RelPath),
    Mkdir(RelPath),
    Move(RelPath, RelPath),
    Remove(RelPath),
}

#[derive(Clone, Debug)]
pub enum Incident {
    StallMs(i64),
    /// Each event comes this long after the one before.
    DelayEventsMs(i64),
    /// Loses every nth event, until a full scan.
    LoseEvents(u32),
    /// The full scan after an inotify overflow, or the hourly one.
    Rescan,
    Kill,
    Stop,
    Start,
    RunOnce,
    Choose(Choice),
    Answer(Answer),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Answer {
    AllowDeletes,
    UndoDeletes,
    AllowUploads,
    Revert,
}

#[derive(Clone, Debug)]
pub enum Command {
    Undelete(RelPath),
    /// Goes back to the start of the run.
    Restore {
        path: RelPath,
        deletes: bool,
    },
    Share(RelPath),
}

impl Edit {
    pub fn is_possible(&self, files: &Files) -> bool {
        let is_dir = |path: &RelPath| files.get(path).map(|entry| entry.is_dir());
        let has_parent = |path: &RelPath| path.parent().is_root() || is_dir(&path.parent()) == Some(true);
        match self {
            Edit::Write { path, .. } | Edit::LinkRules(path) => has_parent(path) && is_dir(path) != Some(true),
            Edit::Mkdir(path) => has_parent(path) && is_dir(path).is_none(),
            Edit::Move(from, to) => {
                let fits = matches!((is_dir(from), is_dir(to)), (Some(_), None) | (Some(false), Some(false)));
                fits && has_parent(to) && !to.is_within(from)
            }
            Edit::Remove(path) => files.contains_key(path),
        }
    }

    /// The path whose earlier content the edit destroys.
    pub fn target(&self) -> &RelPath {
        let (Edit::Write { path, .. }
        | Edit::LinkRules(path)
        | Edit::Mkdir(path)
        | Edit::Move(_, path)
        | Edit::Remove(path)) = self;
        path
    }
}
