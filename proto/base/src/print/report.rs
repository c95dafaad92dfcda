//! The findings of `kfs doctor` and `kfs-server doctor`, as text or JSON.

use crate::outln;
use crate::print::{PrintError, escape_controls};
use serde::Serialize;
use std::fmt::{self, Display};

/// Findings in the order of the checks.
#[derive(Debug, Default)]
pub struct Report {
    findings: Vec<Finding>,
}

#[derive(Debug, Serialize)]
struct Finding {
    check: &'static str,
    status: Status,
    message: String,
    fix: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Status {
    Ok,
    Skipped,
    Warning,
    Problem,
}

/// Why a doctor exits with 1.
#[derive(Debug, thiserror::Error)]
pub enum ReportError {
    #[error("problems found: {0}")]
    Problems(usize),
    #[error(transparent)]
    Print(PrintError),
}

impl Report {
    pub fn ok(&mut self, check: &'static str, message: impl Display) {
        self.add(check, Status::Ok, message, None);
    }

    pub fn skip(&mut self, check: &'static str, reason: impl Display) {
        self.add(check, Status::Skipped, reason, None);
    }

    /// A finding that does not change the exit code.
    pub fn warning(&mut self, check: &'static str, message: impl Display, fix: impl Display) {
        self.add(check, Status::Warning, message, Some(fix.to_string()));
    }

    pub fn problem(&mut self, check: &'static str, message: impl Display, fix: impl Display) {
        self.add(check, Status::Problem, message, Some(fix.to_string()));
    }

    /// Reports a problem if `result` is an error.
    pub fn require<T>(&mut self, check: &'static str, result: Result<T, impl Display>, fix: &str) -> Option<T> {
        result.map_err(|error| self.problem(check, format!("{error:#}"), fix)).ok()
    }

    pub fn problems(&self) -> usize {
        self.findings.iter().filter(|finding| finding.status == Status::Problem).count()
    }

    /// Prints the report to stdout. Fails if it holds a problem, even when nobody reads the output.
    pub fn finish(self, as_json: bool) -> Result<(), ReportError> {
        let problems = self.problems();
        let printed = match as_json {
            true => outln!("{:#}", serde_json::json!({ "ok": problems == 0, "findings": self.findings })),
            false => self.findings.iter().try_for_each(|finding| outln!("{finding}")),
        };
        match printed {
            Err(error @ PrintError::Failed(_)) => Err(ReportError::Print(error)),
            _ if problems > 0 => Err(ReportError::Problems(problems)),
            _ => Ok(()),
        }
    }

    fn add(&mut self, check: &'static str, status: Status, message: impl Display, fix: Option<String>) {
        self.findings.push(Finding { check, status, message: message.to_string(), fix });
    }
}

impl Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let status = match self.status {
            Status::Ok => "ok",
            Status::Skipped => "skipped",
            Status::Warning => "warning",
            Status::Problem => "PROBLEM",
        };
        write!(f, "{status:<8} {:<11} {}", self.check, escape_controls(&self.message))?;
        self.fix.iter().try_for_each(|fix| write!(f, "\n{:<20} fix: {}", "", escape_controls(fix)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_problems_count_and_control_characters_are_escaped() {
        let mut report = Report::default();
        report.warning("disk", "a\x1b[2J\nb", "free space");
        assert_eq!(report.problems(), 0);
        assert!(report.findings[0].to_string().contains("a\\u{1b}[2J\\nb\n"));
        assert_eq!(report.require("config", Err::<(), _>("unreadable"), "fix it"), None);
        assert_eq!(report.problems(), 1);
    }
}
