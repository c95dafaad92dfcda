//! Finds the line that excludes a path, like `git check-ignore -v`.

use super::{Patterns, RuleFile, RuleKind, Rules, outer, pattern};
use crate::local::Disk;
use crate::model::RelPath;
use gix_ignore::glob::pattern::Case;
use std::path::{Path, PathBuf};

/// One line of an ignore file.
pub struct RuleLine {
    pub file: PathBuf,
    pub number: usize,
    pub text: Vec<u8>,
    /// The text as it applies to paths from the top of the work tree.
    pub(super) pattern: Vec<u8>,
}

impl RuleLine {
    pub(super) fn all_in(file: &Path, text: &[u8]) -> Vec<RuleLine> {
        let line = |(number, text): (usize, &[u8])| RuleLine {
            file: file.to_owned(),
            number,
            text: text.to_vec(),
            pattern: text.to_vec(),
        };
        (1..).zip(pattern::lines(text)).filter(|(_, text)| pattern::parse_line(text).is_some()).map(line).collect()
    }

    /// `files` are those that [`Rules::enter`] has read on the way to the path.
    pub fn excluding(rules: &Rules, files: &[RuleFile], disk: &Disk, path: &RelPath, is_dir: bool) -> Option<RuleLine> {
        let (index, _) = rules.verdict(path, is_dir)?;
        let whole = &rules.files[index];
        let file = &files[index];
        let mut lines = Vec::new();
        if file.kind == RuleKind::Exclude {
            lines = outer::lines(disk, rules.repository.as_ref()?).ok()?;
        }
        lines.extend(RuleLine::all_in(&file.path, &file.text));
        let case = match file.kind {
            RuleKind::Kfsignore => Case::Sensitive,
            RuleKind::Gitignore | RuleKind::Exclude => rules.git_case(),
        };
        let excludes = |line: &RuleLine, part: &RelPath| {
            let patterns = pattern::parse(&line.pattern, file.kind, rules.syntax).unwrap_or_default();
            let single = Patterns { patterns, dir: whole.dir.clone(), prefix: whole.prefix.clone(), ..**whole };
            single.decide(part, is_dir || part != path, case) == Some(true)
        };
        // Git also ignores the untracked files of an ignored directory that has tracked ones.
        let position = path.ancestry().find_map(|part| lines.iter().rposition(|line| excludes(line, &part)))?;
        Some(lines.swap_remove(position))
    }
}
