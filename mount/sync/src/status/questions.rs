//! Groups the paths that wait for the user into questions, each with its reason and its commands.

use super::MAX_LISTED;
use crate::model::{self, RelPath, Remedy, Sides, Topic, Verdict, with_path};
use kfs_base::escape::quoted;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;

const MAX_NAMED: usize = 10;

/// All text is escaped for terminals.
#[derive(Clone, Serialize, Deserialize)]
pub struct Question {
    #[serde(default = "unknown_topic")]
    pub question: Topic,
    pub kind: String,
    pub reason: String,
    count: usize,
    /// The first [`MAX_NAMED`].
    paths: Vec<String>,
    answers: Vec<Answer>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Answer {
    effect: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    command: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    advice: Option<String>,
}

impl Question {
    /// One for each reason that a verdict asks about.
    pub(crate) fn group<'a>(sides: Sides<&Path>, all: impl Iterator<Item = (&'a RelPath, Verdict)>) -> Vec<Question> {
        let mut groups = BTreeMap::<model::Question, Vec<&RelPath>>::new();
        for (path, verdict) in all {
            if let Verdict::Hold(question) = verdict {
                groups.entry(question).or_default().push(path);
            }
        }
        let question = |(reason, paths): (&model::Question, &Vec<&RelPath>)| {
            let common = RelPath::common_directory(paths.iter().copied());
            let mut others = groups.iter().filter(|(other, _)| *other != reason).flat_map(|(_, paths)| paths);
            // An answer for a directory would cover the other questions in it too.
            let holds = match paths.len() > MAX_NAMED && !others.any(|path| path.is_within(&common)) {
                true => Vec::from_iter((!common.is_root()).then_some(&common)),
                false => paths.iter().copied().take(MAX_LISTED).collect(),
            };
            Question::new(sides, *reason, paths, &holds)
        };
        let mut questions = Vec::from_iter(groups.iter().map(question));
        questions.sort_by(|one, other| one.kind.cmp(&other.kind));
        questions
    }

    /// Completes a question from the report of an earlier release.
    pub(super) fn add_topic(&mut self) {
        self.question = Topic::of_kind(&self.kind);
    }

    /// Whether it is known to be about the path.
    pub(super) fn names(&self, path: &RelPath) -> bool {
        path.ancestry().any(|part| self.paths.contains(&part.to_string()))
    }

    /// The paths and the reason, in one line.
    pub fn summary(&self) -> String {
        let more = self.count.saturating_sub(self.paths.len());
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        format!("{}{more}: {}", self.paths.join(", "), self.reason)
    }

    pub(super) fn lines(&self) -> impl Iterator<Item = String> {
        let line = |it: &Answer| {
            format!("  to {}: {}", it.effect, it.command.as_ref().or(it.advice.as_ref()).map_or("", |it| it))
        };
        [format!("QUESTION: {}", self.summary()), format!("  {}", self.question)]
            .into_iter()
            .chain(self.answers.iter().map(line))
    }

    fn new(sides: Sides<&Path>, reason: model::Question, paths: &[&RelPath], holds: &[&RelPath]) -> Question {
        let named = &paths[..paths.len().min(MAX_NAMED)];
        let holds = String::from_iter(holds.iter().map(|path| with_path(" --hold PATH", path)));
        let (folder, remote) = (sides.local, |path: &RelPath| Path::new("/").join(sides.remote).join(path.as_path()));
        let files = String::from_iter(named.iter().map(|path| format!(" {}", quoted(remote(path)))));
        let answer = |(effect, remedy): &(&str, Remedy)| {
            let (command, advice) = match remedy {
                Remedy::Answer(it) => (Some(format!("kfs sync {} --once {}{holds}", quoted(folder), it.flag())), None),
                Remedy::Command(command) => (Some(format!("{command}{files}")), None),
                Remedy::Advice(advice) => (None, Some((*advice).to_owned())),
            };
            Answer { effect: (*effect).to_owned(), command, advice }
        };
        Question {
            question: reason.topic(),
            kind: reason.kind().to_owned(),
            reason: reason.why().to_owned(),
            count: paths.len(),
            paths: named.iter().map(ToString::to_string).collect(),
            answers: reason.remedies().iter().map(answer).collect(),
        }
    }
}

fn unknown_topic() -> Topic {
    Topic::Publish
}
