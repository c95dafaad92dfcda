//! Plans and runs every operation on a tree: transfers, copies, removals, restores and comparisons.
//!
//! A job makes a target like its source. Either side is local, remote or in the past. The survey lists both sides, the
//! pure planner gives each path an action, and the executor applies the plan. A dry run is the same run without its
//! effects. Callers supply only a [`Selection`] of the entries and a [`Carrier`] for one file.

mod deletions;
mod execute;
pub mod mass_deletion;
mod moved;
mod node;
pub mod plan;
mod quota;
mod removal;
mod spelling;
mod survey;

pub use node::{Check, Node, Place, Source, mtime_of, only_mtime};
pub use removal::Removal;
pub use spelling::ensure_spelled;

use crate::error::{Error, Result};
use crate::remote::listings::Listings;
use crate::remote::{RemoteError, files_in_flight};
use crate::report::{Failures, Reporter};
use indicatif::ProgressBar;
use plan::{Attributes, Facts, Policy};
use proto::Name;
use proto::message::Guard;
use std::cell::{Cell, OnceCell};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// The most attempts at an entry that changes while the job works on it.
const MAX_ATTEMPTS: u32 = 3;

#[derive(Clone, Copy)]
pub struct Job<'a> {
    pub policy: Policy,
    pub settings: Settings<'a>,
    pub reporter: &'a dyn Reporter,
    /// Gets the bad entries. The caller fails with them at its end.
    pub failures: &'a Failures<'a>,
}

#[derive(Clone, Copy, Default)]
pub struct Settings<'a> {
    /// Change nothing, but report what would change.
    pub dry_run: bool,
    /// A mirror deletes nothing if more files than this would go.
    pub max_delete: Option<u64>,
    pub on_change: Option<&'a dyn Fn(Change<'_>)>,
    pub totals: Option<&'a Totals>,
}

/// A job's effect on one path at its target.
pub struct Change<'a> {
    pub effect: Effect,
    pub path: &'a Path,
    pub is_dir: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    Create,
    Replace,
    Delete,
}

/// The files that a job has handled so far.
#[derive(Default)]
pub struct Totals {
    pub files: Cell<u64>,
    /// The size of `files`, which can be more than was sent.
    pub bytes: Cell<u64>,
    /// Files that were left as they are at the target.
    pub skipped: Cell<u64>,
    pub deleted: Cell<u64>,
}

/// A target that the command names.
pub struct Top {
    pub path: PathBuf,
    /// The directory that holds it. `None` for a root, and for a directory that a dry run has not created.
    pub dir: Option<Place>,
    pub target: Option<Node>,
    /// Directories merge, and otherwise the last source wins. Without any, the target is an extra.
    pub sources: Vec<Source>,
    /// The [`Source::origin`] of an extra.
    pub origin: usize,
}

/// Chooses the entries of a job.
#[expect(async_fn_in_trait, reason = "a job stays on one thread")]
pub trait Selection {
    /// The entries of a source directory that goes to `target`. A name without a source is omitted, and its target stays.
    async fn sources(&self, dir: &Source, target: &Path) -> Result<Vec<(OsString, Option<Source>)>>;

    fn facts(&self, source: &Source) -> Result<Facts> {
        Ok(source.node.facts())
    }

    fn fate(&self, extra: Extra<'_>) -> Fate;

    /// Whether two entries that are not directories have the same content. Many comparisons run at once.
    async fn is_equal(&self, source: &Source, path: &Path, target: &Node) -> Result<bool>;

    /// Whether the target is a copy that kfs has made of this source, and that nobody has changed. It is not newer then.
    fn is_earlier_copy(&self, _source: &Source, _target: &Node) -> bool {
        false
    }

    /// The listings of remote targets that an earlier run has kept.
    fn listings(&self) -> Option<&Listings> {
        None
    }

    /// Whether a target that stays needs [`Carrier::adjust`] for more than the mode and time that the policy gives it.
    fn is_outdated(&self, source: &Node, target: &Node) -> bool;
}

/// An entry of the target that the source lacks.
#[derive(Clone, Copy)]
pub struct Extra<'a> {
    pub origin: usize,
    pub path: &'a Path,
    pub node: &'a Node,
    /// The source lacks its directory too.
    pub is_nested: bool,
}

/// What becomes of an [`Extra`], from least to most careful.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fate {
    Delete,
    /// Keeps a directory, but selects among its entries.
    Search,
    Spare,
}

/// Changes one entry of the target.
#[expect(async_fn_in_trait, reason = "a job stays on one thread")]
pub trait Carrier {
    async fn create_dir(&self, step: &Step, mode: u32) -> Result<Place>;

    /// Creates or replaces anything but a directory, atomically.
    async fn copy(&self, step: &Step, progress: &ProgressBar) -> Result<Copied>;

    /// Updates a directory, or a file that has its source's content.
    async fn adjust(&self, step: &Step, attributes: Attributes) -> Result<()>;

    /// How many entries it can work on at once.
    fn in_flight(&self) -> usize {
        files_in_flight()
    }

    /// A file is copied only after those of earlier rounds have ended.
    fn round(&self, _step: &Step) -> usize {
        0
    }

    /// False if a failed copy has used up a part of its source.
    fn can_repeat(&self, _step: &Step) -> bool {
        true
    }

    /// Words the failure of an entry for this kind of job.
    fn explain(&self, error: Error) -> Error {
        error
    }
}

pub enum Copied {
    Bytes(u64),
    /// The name was taken meanwhile, and the policy leaves it.
    Skipped,
    /// One side has changed since the plan. The executor plans the entry again, or fails with this error.
    Outdated(Error),
}

pub type Step = plan::Step<Ends>;

/// The entries behind a step's facts. A step that changes nothing has none.
#[derive(Default)]
pub struct Ends {
    pub source: Option<Box<Source>>,
    pub target: Option<Node>,
    /// The names in a target directory that may be temporary files of earlier jobs.
    pub litter: Vec<Name>,
    /// The target as its directory lists it, if it is a shared folder.
    folder: Option<Node>,
    /// The command names the target.
    is_named: bool,
    is_outdated: bool,
    /// The directory that holds the target.
    dir: Rc<Dir>,
    /// The target, if it is or becomes a directory.
    own: Option<Rc<Dir>>,
    is_removed: Cell<bool>,
}

/// A directory of the target, which the steps of its entries share.
#[derive(Default)]
struct Dir {
    place: OnceCell<Place>,
    /// It exists and has its mode, so it may get entries.
    is_ready: Cell<bool>,
    has_changed: Cell<bool>,
}

impl<'a> Job<'a> {
    pub fn new(policy: Policy, reporter: &'a dyn Reporter, failures: &'a Failures<'a>) -> Job<'a> {
        Job { policy, settings: Settings::default(), reporter, failures }
    }
}

impl Settings<'_> {
    /// Notes a change of `bytes` that has happened, or would in a real run.
    pub fn report(&self, effect: Effect, path: &Path, is_dir: bool, bytes: u64) {
        self.on_change.iter().for_each(|on_change| on_change(Change { effect, path, is_dir }));
        if let Some(totals) = self.totals.filter(|_| !is_dir) {
            let files = if effect == Effect::Delete { &totals.deleted } else { &totals.files };
            files.update(|files| files + 1);
            totals.bytes.update(|sum| sum.saturating_add(bytes));
        }
    }

    pub fn skip(&self) {
        self.totals.iter().for_each(|totals| totals.skipped.update(|files| files + 1));
    }
}

impl Step {
    /// The source of a step that writes or adjusts its target.
    pub fn input(&self) -> &Source {
        self.ends.source.as_ref().expect("the step has a source")
    }

    /// The directory that holds the target, once it exists.
    pub fn dir(&self) -> Option<&Place> {
        self.ends.dir.place.get()
    }

    /// [`Step::dir`] for a step that is being carried out.
    pub fn parent(&self) -> &Place {
        self.dir().expect("a step runs after its directory is created")
    }

    /// The guards for a change that gives the target's name a new entry. A local target has none.
    pub fn name_guards(&self) -> Result<Vec<Guard>, RemoteError> {
        match self.dir() {
            Some(Place::Remote(tree, dir)) => tree.guard_parent(self.path.as_os_str(), *dir),
            _ => Ok(Vec::new()),
        }
    }

    /// The guards for a change of the target's attributes. An old mtime would hide a later edit of a file.
    pub fn attribute_guards(&self) -> Result<Vec<Guard>> {
        if let Some(Place::Remote(tree, dir)) = self.own_dir() {
            return Ok(tree.guard(self.path.as_os_str(), *dir)?);
        }
        let mut guards = self.name_guards()?;
        if let Some(listed) = self.ends.target.as_ref().and_then(Node::entry) {
            let (_, dir, name) = self.parent().slot(&self.path)?;
            guards.push(Guard::content(dir, name, &listed.attr));
        }
        Ok(guards)
    }

    /// Takes over the directory that the caller has just created for this step.
    pub fn adopt(&mut self, dir: Place) {
        self.action = plan::Action::Merge;
        self.ends.own.iter().for_each(|own| _ = own.place.set(dir.clone()));
    }

    /// The target, once it exists as a directory.
    pub fn own_dir(&self) -> Option<&Place> {
        self.ends.own.as_ref()?.place.get()
    }
}
