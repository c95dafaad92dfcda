//! Judges a folder's report, for the status, `--once`, `kfs flush` and snapshots.

use super::{List, Monitor, Report};
use crate::model::Direction;
use crate::safety::held_message;
use kfs_base::mutex::lock;

/// The state that a caller requires of sync. Each goal includes the earlier ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Goal {
    /// No path has failed, and no deletion is held.
    NothingStuck,
    /// There is no question either. Otherwise, the state is `incomplete`.
    Complete,
    /// The server has everything that the user expects there, and no conflict is open.
    Flushed,
}

/// Call this when sync has nothing left to do.
pub fn judge(monitor: &Monitor, goal: Goal) -> Result<(), String> {
    lock(&monitor.live).report.reaches(goal)
}

impl Report {
    /// Otherwise, says what is most urgent.
    pub(super) fn reaches(&self, goal: Goal) -> Result<(), String> {
        if self.held_deletions > 0 {
            return Err(held_message(self.held_deletions));
        }
        require_empty(&self.errors, "paths could not be synced")?;
        if goal == Goal::NothingStuck {
            return Ok(());
        }
        if let Some(question) = self.questions.first() {
            let summary = question.summary();
            return Err(format!("sync waits for your answer: {summary}; `kfs status` with the folder's path says how"));
        }
        if goal == Goal::Complete {
            return Ok(());
        }
        require_empty(&self.pending, "paths are still pending")?;
        require_empty(&self.skipped, "paths are skipped")?;
        // The differences of a send-only folder are remote changes.
        if self.direction != Direction::SendOnly || self.read_only {
            require_empty(&self.differences, "local changes stay in this one-way folder")?;
        }
        require_empty(&self.conflicts, "conflict copies need to be merged or deleted")
    }
}

fn require_empty(list: &List, problem: &str) -> Result<(), String> {
    let count = list.count - list.harmless;
    if count == 0 {
        return Ok(());
    }
    let first = list.items.iter().find(|line| !line.is_harmless);
    let example = first.map(|line| format!(", such as {}", line.path)).unwrap_or_default();
    Err(format!("{problem} ({count}{example}); `kfs status` with the folder's path lists them"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Facts, RelPath, Sides, decide};
    use crate::status::Question;

    fn one() -> List {
        List::of([RelPath::from("file")].iter())
    }

    fn with(facts: Facts) -> Report {
        let path = RelPath::from("file");
        let verdicts = || [(&path, decide(&facts))].into_iter();
        let questions = Question::group(Sides { local: "/l".as_ref(), remote: "/r".as_ref() }, verdicts());
        Report { skipped: List::of_verdicts(verdicts()), questions, ..Report::default() }
    }

    #[test]
    fn each_problem_fails_the_goals_that_need_its_path() {
        let clean = Report::default;
        for (report, first_missed) in [
            (Report { held_deletions: 1, ..clean() }, Some(Goal::NothingStuck)),
            (Report { errors: one(), ..clean() }, Some(Goal::NothingStuck)),
            (with(Facts { was_secret: true, ..Facts::default() }), Some(Goal::Complete)),
            (Report { pending: one(), ..clean() }, Some(Goal::Flushed)),
            (with(Facts { is_too_large: true, ..Facts::default() }), Some(Goal::Flushed)),
            (Report { conflicts: one(), ..clean() }, Some(Goal::Flushed)),
            (Report { differences: one(), direction: Direction::ReceiveOnly, ..clean() }, Some(Goal::Flushed)),
            (Report { differences: one(), direction: Direction::SendOnly, ..clean() }, None),
            (with(Facts { is_special: true, ..Facts::default() }), None),
        ] {
            for goal in [Goal::NothingStuck, Goal::Complete, Goal::Flushed] {
                let is_missed = first_missed.is_some_and(|first| first <= goal);
                assert_eq!(report.reaches(goal).is_err(), is_missed, "{}", report.text(true));
            }
        }
    }
}
