//! The text of a folder's status: one line if it is healthy, and otherwise what to do, followed by the problems.

use super::{Line, List, Phase, Question, Report};
use crate::model::Direction;
use crate::safety::held_message;
use indicatif::BinaryBytes;
use kfs_base::escape::quoted;
use kfs_engines::transfer::flow::Rate;
use std::fmt;

const MAX_NAMED_SHARES: usize = 10;

impl Report {
    pub fn text(&self, is_verbose: bool) -> String {
        let advice = self.advice();
        let pid = self.pid.map(|pid| format!(" (pid {pid})")).unwrap_or_default();
        let mut lines = vec![format!("{} is paired with {}{pid}: {}", self.folder, self.remote, self.state_text())];
        if self.other_shares.count > 0 {
            let paths = Vec::from_iter(self.other_shares.items.iter().take(MAX_NAMED_SHARES).map(|line| &*line.path));
            let more = if self.other_shares.count > paths.len() { " and more" } else { "" };
            lines.push(format!("not included: {}{more}; pair a share with a folder of its own", paths.join(", ")));
        }
        if is_verbose || advice.is_some() {
            lines.extend(self.problem_lines());
        }
        if is_verbose {
            lines.extend(self.detail_lines());
        }
        Vec::from_iter(advice.into_iter().chain([lines.join("\n  ")])).join("\n")
    }

    /// Names a path that sync has yet to finish.
    pub fn awaited(&self) -> Option<String> {
        let line = self.pending.items.iter().find(|line| line.path != ".")?;
        Some(format!("waiting for {line}"))
    }

    /// Whether that path waits for another program.
    pub fn awaits_program(&self) -> bool {
        self.pending.items.first().is_some_and(|line| !line.reason.is_empty())
    }

    /// Returns the advice for the folder's most urgent problem.
    fn advice(&self) -> Option<String> {
        let advice = match self.state {
            _ if self.exposed.count > 0 => "Revoke the secrets below, which are on the server.",
            _ if !self.questions.is_empty() || self.held_deletions > 0 => "Answer the question below.",
            _ if self.is_out_of_space => "Delete files, or ask for more space; `kfs df` shows what takes it.",
            Phase::Offline => "Run `kfs doctor` to find out why the connection fails.",
            _ if self.problem.is_some() || self.errors.count > 0 => "Remove the cause of the errors below.",
            _ if self.conflicts.count > 0 => "Merge each conflict copy below into its file, and delete the copy.",
            _ if self.omits_paths() => "Check the paths below, which are not synced.",
            Phase::Stopped => return Some(format!("Run `kfs sync {}` to sync this folder.", quoted(&self.folder))),
            _ => return None,
        };
        Some(advice.to_owned())
    }

    fn omits_paths(&self) -> bool {
        self.differences.count > 0 || self.skipped.count > self.skipped.harmless
    }

    fn state_text(&self) -> String {
        match self.state {
            Phase::Stopped => "not running".to_owned(),
            Phase::Offline => "OFFLINE; changes are synced once the server is reachable".to_owned(),
            Phase::Scanning | Phase::Syncing if self.awaits_program() && self.bytes_done == 0 => {
                self.awaited().unwrap_or_default()
            }
            Phase::Scanning => "scanning".to_owned(),
            Phase::Syncing => format!("syncing {} of {}", BinaryBytes(self.bytes_done), BinaryBytes(self.bytes_total)),
            Phase::Incomplete => "NOT UP TO DATE".to_owned(),
            Phase::Synced => {
                let time = self.polled_at.as_ref().map(|time| format!(" as of {time}")).unwrap_or_default();
                let except = if self.omits_paths() { " except for the paths below" } else { "" };
                format!("up to date{time}{except}, {} file{}", self.files, if self.files == 1 { "" } else { "s" })
            }
        }
    }

    fn problem_lines(&self) -> Vec<String> {
        let mut lines = Vec::from_iter(self.questions.iter().flat_map(Question::lines));
        lines.extend((self.held_deletions > 0).then(|| held_message(self.held_deletions)));
        lines.extend(self.problem.clone());
        lines.extend(self.warning.clone());
        lines.extend(kfs_client::kafka::status_lines(&self.kafka).map(|line| line.trim_start().to_owned()));
        // Held deletions are pending too, and their question names them.
        if self.held_deletions == 0 {
            lines.extend(self.list_lines("pending", &self.pending));
        }
        for (title, list) in [
            ("conflicts", &self.conflicts),
            ("errors", &self.errors),
            ("skipped", &self.skipped),
            ("differences (`kfs sync --revert` discards them)", &self.differences),
            ("holds (add --hold PATH to answer only one)", &self.holds),
            ("EXPOSED SECRETS", &self.exposed),
        ] {
            lines.extend(self.list_lines(title, list));
        }
        lines.extend(self.conflict_advice.clone());
        lines
    }

    fn detail_lines(&self) -> Vec<String> {
        let mut lines = match self.direction {
            Direction::TwoWay => Vec::new(),
            Direction::SendOnly => vec!["send-only: remote changes stay there".to_owned()],
            Direction::ReceiveOnly => vec!["receive-only: local changes stay here".to_owned()],
        };
        lines.extend(self.no_delete.then(|| "no-delete: the server keeps what is deleted here".to_owned()));
        lines.extend(self.only.iter().map(|path| format!("only: {path}")));
        lines.extend((self.bwlimit != Rate::default()).then(|| format!("bwlimit: {}", self.bwlimit)));
        lines.extend(self.list_lines("ignored", &self.ignored));
        lines.extend(self.list_lines("deleted only here", &self.freed));
        lines.extend(self.speed.iter().flat_map(|speed| speed.lines(self.bwlimit)));
        lines
    }

    fn list_lines(&self, title: &str, list: &List) -> Vec<String> {
        let line = |line: &Line| match line.question {
            // The question has the reason.
            Some(_) => format!("  {}", line.path),
            None => format!("  {line}"),
        };
        let title = (list.count > 0).then(|| format!("{title}: {}", list.count));
        title.into_iter().chain(list.items.iter().map(line)).collect()
    }
}

impl fmt::Display for Line {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.path)?;
        if !self.reason.is_empty() {
            write!(out, ": {}", self.reason)?;
        }
        if let Some(program) = &self.program {
            write!(out, " ({program})")?;
        }
        Ok(())
    }
}
