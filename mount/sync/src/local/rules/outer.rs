//! The rules that git applies to a directory from outside it: the user's global ones, and an enclosing repository's.

use super::{RuleLine, pattern, read_bytes};
use crate::local::Disk;
use crate::local::git::Repository;
use crate::model::{GIT_IGNORE_FILE, RelPath};
use gix_ignore::glob::pattern::{Case, Mode};
use kfs_base::escape::shown;
use kfs_engines::error::{Context, Result};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::path::Path;

/// Only a rule for all entries of a directory matches this name.
const ANY_NAME: &[u8] = b"\x01";

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct OuterRules {
    /// One ignore file for the top of the work tree.
    #[serde(with = "serde_bytes")]
    pub(super) text: Vec<u8>,
    /// The path from that top to the directory.
    pub(super) prefix: RelPath,
    /// Git's `core.ignoreCase`, which applies to all its rules in the work tree.
    ignores_case: bool,
}

impl OuterRules {
    pub fn read(disk: &Disk, repository: &Repository) -> Result<OuterRules> {
        let config = repository.config(disk)?;
        let rules =
            OuterRules { text: Vec::new(), prefix: repository.prefix.clone(), ignores_case: config.ignores_case };
        let lines = collect(repository, config.global_ignore_file.as_deref(), rules.case())?;
        Ok(OuterRules { text: Vec::from_iter(lines.into_iter().map(|line| line.pattern)).join(&b'\n'), ..rules })
    }

    pub(super) fn case(&self) -> Case {
        case(self.ignores_case)
    }
}

/// The lines of [`OuterRules::read`], with their files.
pub(super) fn lines(disk: &Disk, repository: &Repository) -> Result<Vec<RuleLine>> {
    let config = repository.config(disk)?;
    collect(repository, config.global_ignore_file.as_deref(), case(config.ignores_case))
}

fn case(ignores_case: bool) -> Case {
    if ignores_case { Case::Fold } else { Case::Sensitive }
}

fn collect(repository: &Repository, global_file: Option<&Path>, case: Case) -> Result<Vec<RuleLine>> {
    let mut lines = global_file.map(read_lines).transpose()?.unwrap_or_default();
    let prefix = &repository.prefix;
    if !prefix.is_root() {
        lines.extend(read_lines(&repository.exclude_file)?);
    }
    for dir in Vec::from_iter(prefix.ancestry()).iter().rev() {
        let file = repository.top.join(dir.parent().as_path()).join(GIT_IGNORE_FILE);
        if !file.is_symlink() {
            let rebased = |line: RuleLine| RuleLine { pattern: rebase(&line.text, &dir.parent()), ..line };
            lines.extend(read_lines(&file)?.into_iter().map(rebased));
        }
        drop_rules_for(dir, &mut lines, case);
    }
    if !prefix.is_root() {
        drop_rules_for(&prefix.join(ANY_NAME), &mut lines, case);
    }
    Ok(lines)
}

/// A missing file has no lines.
fn read_lines(file: &Path) -> Result<Vec<RuleLine>> {
    if !file.is_file() {
        return Ok(Vec::new());
    }
    let text = File::open(file).and_then(read_bytes).with_context(|| format!("cannot read {}", shown(file)))?;
    Ok(RuleLine::all_in(file, &text))
}

/// Makes a line of the `.gitignore` in `dir` mean the same, below `dir`, in a file at the top of the work tree.
fn rebase(line: &[u8], dir: &RelPath) -> Vec<u8> {
    let is_anchored = |mode: Mode| mode.contains(Mode::ABSOLUTE) || !mode.contains(Mode::NO_SUB_DIR);
    if dir.is_root() || !pattern::parse_line(line).is_some_and(|pattern| is_anchored(pattern.mode)) {
        return line.to_vec();
    }
    let (negation, rest) = line.split_at(usize::from(line.starts_with(b"!")));
    let stars = "*/".repeat(dir.depth() + 1);
    [negation, b"/", stars.as_bytes(), rest.strip_prefix(b"/").unwrap_or(rest)].concat()
}

/// The user has chosen to sync a folder at or below `dir`, so the rules by which git ignores all of `dir` do not count.
fn drop_rules_for(dir: &RelPath, lines: &mut Vec<RuleLine>, case: Case) {
    for index in (0..lines.len()).rev() {
        match pattern::parse_line(&lines[index].pattern).filter(|it| pattern::matches(it, dir.bytes(), true, case)) {
            Some(pattern) if pattern.is_negative() => return,
            Some(_) => drop(lines.remove(index)),
            None => {}
        }
    }
}
