//! The invariants of each change that a job makes, whatever another client does meanwhile.

use super::Kind;
use super::model::{Content, Effect, Model, Past, is_temporary};
use proto::message::{Attr, Op, Outcome, Upload};
use proto::simulation::Observation;
use proto::{Ino, Position, SessionId};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Files from before a job are older, and the rival's are newer.
pub const OLD_SECS: i64 = 1000;

/// Sees every request that the server applies.
#[derive(Default)]
pub struct Checker {
    pub model: Model,
    pub rival_sessions: Vec<SessionId>,
    pub job: Option<Running>,
}

pub struct Running {
    kind: Kind,
    source: PathBuf,
    target: PathBuf,
    pub sources: Past,
    pub targets: Past,
    pub violations: Vec<String>,
    /// The versions that listings have shown to the job.
    listed: BTreeSet<(Ino, Position)>,
    first_change: Option<Position>,
    copied_sizes: BTreeSet<u64>,
    /// The missing parents of its target that the job has created.
    new_parents: BTreeSet<Ino>,
    /// The paths that the rival has changed.
    touched: BTreeSet<PathBuf>,
}

impl Checker {
    pub fn begin(&mut self, kind: Kind, source: &Path, target: &Path) {
        self.job = Some(Running {
            kind,
            source: source.to_owned(),
            target: target.to_owned(),
            sources: Past::new(self.model.state(source)),
            targets: Past::new(self.model.state(target)),
            violations: Vec::new(),
            listed: BTreeSet::new(),
            first_change: None,
            copied_sizes: BTreeSet::new(),
            new_parents: BTreeSet::new(),
            touched: BTreeSet::new(),
        });
    }

    pub fn observe(&mut self, observation: &Observation<'_>) {
        let Observation::Applied { at, session, op, result: Ok(outcome), .. } = observation else { return };
        let effect = self.model.apply(op, outcome);
        let Some(job) = &mut self.job else { return };
        if self.rival_sessions.contains(session) {
            job.touched.extend(effect.paths.iter().cloned());
        } else {
            job.check(*at, op, outcome, &effect);
        }
        if !effect.paths.is_empty() {
            job.sources.add(&self.model.state(&job.source));
            job.targets.add(&self.model.state(&job.target));
        }
    }
}

impl Running {
    /// Whether the target has held this version at this path.
    pub fn has_delivered(&self, path: &Path, versions: &[Content]) -> bool {
        versions.iter().any(|version| self.targets.has_held(path, Some(*version)))
    }

    pub fn is_touched(&self, path: &Path) -> bool {
        self.touched.contains(&self.target.join(path))
    }

    fn check(&mut self, at: Position, op: &Op, outcome: &Outcome, effect: &Effect) {
        match outcome {
            Outcome::Listing(listing) => self.listed.extend(listing.entries.iter().map(|entry| version(&entry.attr))),
            Outcome::Entry(attr) if matches!(op, Op::View(_)) => _ = self.listed.insert(version(attr)),
            Outcome::Renamed { moved, .. } => _ = self.copied_sizes.insert(moved.size),
            _ => {}
        }
        let paths = Vec::from_iter(effect.paths.iter().filter(|path| !is_temporary(path)));
        let Some(last) = paths.last() else { return };
        let first_change = *self.first_change.get_or_insert(at);
        if let Outcome::Entry(attr) = outcome
            && self.target.parent().is_some_and(|parent| parent.starts_with(last))
        {
            if matches!(op, Op::Upload(Upload::Create { .. })) {
                self.new_parents.insert(attr.ino);
            }
            if self.new_parents.contains(&attr.ino) {
                return;
            }
        }
        let may_change_source = matches!(self.kind, Kind::Move | Kind::MoveIntoShare);
        for path in &paths {
            if !(path.starts_with(&self.target) || may_change_source && path.starts_with(&self.source)) {
                self.violations.push(format!("the job has changed {path:?}"));
            }
        }
        let Some(lost) = &effect.lost else { return };
        let is_deleted = matches!(op, Op::Delete(_));
        let is_selected = match self.kind {
            Kind::RemoveOld => lost.mtime.secs <= OLD_SECS,
            Kind::UpdateUp if !is_deleted => lost.version < first_change && self.listed.contains(&version(lost)),
            Kind::UpdateUp | Kind::MirrorUp | Kind::MirrorAcross => !is_deleted || self.listed.contains(&version(lost)),
            Kind::MoveIntoShare => self.copied_sizes.contains(&lost.size),
            Kind::Restore => lost.version < first_change,
            Kind::Remove | Kind::Move | Kind::MirrorDown => true,
        };
        if !is_selected {
            self.violations.push(format!("the job has not selected the version of {last:?} that it has removed"));
        }
    }
}

fn version(attr: &Attr) -> (Ino, Position) {
    (attr.ino, attr.version)
}
