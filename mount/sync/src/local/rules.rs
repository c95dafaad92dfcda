//! Decides which paths `.kfsignore` files exclude, and git's rules below its marker.

mod pattern;
#[cfg(test)]
mod tests;

use super::Disk;
use super::git::{self, Repository};
use crate::model::{Busy, DOT_GIT, GIT_IGNORE_FILE, IGNORE_FILE, Node, RelPath, originals};
use anyhow::{Result, anyhow, ensure};
use ignore::gitignore::{Gitignore, GitignoreBuilder};
use kfs_sys::text::printable;
use proto::message::Change;
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

const MAX_FILE_BYTES: u64 = 1 << 20;

/// The ignore files from the root down to one directory.
#[derive(Clone)]
pub struct Rules {
    syntax: Syntax,
    pub obeys_git: bool,
    pub files: Vec<Rc<Patterns>>,
    /// The innermost repository, if git's rules apply.
    pub repository: Option<Rc<Repository>>,
    /// The index of the file by which git ignores the directory itself. Only its tracked files are then synced.
    ignored_by: Option<usize>,
}

/// The rules of one ignore file.
pub struct Patterns {
    dir: RelPath,
    kind: RuleKind,
    matcher: Gitignore,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RuleKind {
    Kfsignore,
    Gitignore,
    /// A repository's `info/exclude`. It ends the rules of outer repositories, so a missing one counts as empty.
    Exclude,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Syntax {
    Git,
    /// Earlier versions expanded `*.{key,pem}`. Their folders still do, so that an upgrade uploads no ignored file.
    #[default]
    GitAndBraces,
}

/// An ignore file, or the target of its link.
pub struct RuleFile {
    pub kind: RuleKind,
    pub path: PathBuf,
    pub text: String,
    /// From before the read.
    pub node: Node,
}

impl Rules {
    pub fn new(syntax: Syntax) -> Rules {
        Rules { syntax, obeys_git: false, files: Vec::new(), repository: None, ignored_by: None }
    }

    /// Adds the ignore files of a local directory. Returns each with its path, in the order of `files`.
    pub fn enter(&mut self, disk: &Disk, dir: &RelPath) -> Vec<(RelPath, Result<RuleFile>)> {
        let [git, own] = [GIT_IGNORE_FILE, IGNORE_FILE].map(|name| dir.join(name.as_bytes()));
        self.descend(dir);
        self.obeys_git = self.obeys_git || disk.assumes_git_marker || git::has_marker(disk, dir);
        let mut files = Vec::new();
        if let Some(repository) = self.obeys_git.then(|| Repository::at(disk, dir)).flatten() {
            let name = git::inside(disk, &repository.exclude_file).unwrap_or_else(|| dir.join(DOT_GIT.as_bytes()));
            let file = match repository.exclude_file.exists() {
                true => read(repository.exclude_file.clone(), RuleKind::Exclude).transpose(),
                false => None,
            };
            files.push((name, file.unwrap_or_else(|| no_excludes(disk.join(dir)))));
            self.repository = Some(Rc::new(repository));
        }
        // Git follows no symlink to its rules either.
        let has_git = self.obeys_git && disk.join(&git).symlink_metadata().is_ok_and(|meta| meta.is_file());
        for (name, kind) in
            has_git.then_some((git, RuleKind::Gitignore)).into_iter().chain([(own, RuleKind::Kfsignore)])
        {
            files.extend(read(disk.join(&name), kind).transpose().map(|file| (name, file)));
        }
        let mut add = |file: RuleFile| {
            self.push(Patterns::new(dir.clone(), &file.text, file.kind, self.syntax)?);
            Ok(file)
        };
        files.into_iter().map(|(name, file)| (name, file.and_then(&mut add))).collect()
    }

    /// Moves on to a subdirectory. Call this before [`Rules::push`] adds its files.
    pub fn descend(&mut self, dir: &RelPath) {
        if self.has_git_files() {
            self.ignored_by = self.verdict(dir, true).filter(|it| it.1 && self.is_git(it.0)).map(|(index, _)| index);
        }
    }

    pub fn push(&mut self, patterns: Rc<Patterns>) {
        self.ignored_by.take_if(|_| patterns.kind == RuleKind::Exclude);
        self.files.push(patterns);
    }

    pub fn excludes(&self, path: &RelPath, is_dir: bool) -> bool {
        let verdict = self.verdict(path, is_dir);
        verdict.is_some_and(|(index, is_ignored)| is_ignored && !(self.is_git(index) && self.tracks(path)))
    }

    /// Whether a pattern of git excludes the path, unless it is tracked.
    pub fn git_matches(&self, path: &RelPath, is_dir: bool) -> bool {
        self.has_git_files()
            && self.verdict(path, is_dir).is_some_and(|(index, is_ignored)| is_ignored && self.is_git(index))
    }

    /// Whether git tracks the path, or a file below it.
    pub fn tracks(&self, path: &RelPath) -> bool {
        self.repository.as_ref().is_some_and(|repository| repository.tracks(path))
    }

    /// Whether it is an editor's backup of an excluded file, and no rule names it.
    pub fn excludes_original_of(&self, path: &RelPath) -> bool {
        originals(path).any(|original| self.excludes(&original, false))
            && self.verdict(path, false).is_none()
            && !self.tracks(path)
    }

    /// The index of the file whose patterns decide about a path, and whether they exclude it.
    pub fn verdict(&self, path: &RelPath, is_dir: bool) -> Option<(usize, bool)> {
        let decide = |(index, file): (usize, &Rc<Patterns>)| {
            let found =
                file.matcher.matched(RelPath::new(Change::relative(file.dir.bytes(), path.bytes())?).as_path(), is_dir);
            (!found.is_none()).then(|| (index, found.is_ignore()))
        };
        let inner_first = || self.files.iter().enumerate().rev();
        // A cloned project's exceptions must not uncover what a `.kfsignore` above it hides.
        let own = inner_first().filter(|(index, _)| !self.is_git(*index)).find_map(decide);
        // Git's rules apply neither to its repository nor to the files that every machine needs for its rules.
        if own.is_some_and(|(_, is_ignored)| is_ignored) || path.is_in_dot_git() {
            return own;
        }
        if self.ignored_by.is_some() || own.is_some() || path.may_have_rules() {
            return self.ignored_by.map(|index| (index, true)).or(own);
        }
        // A `.gitignore` above all repositories acts like git's global one.
        let is_start = |file: &Rc<Patterns>| file.kind == RuleKind::Exclude;
        let outer =
            self.files.iter().position(is_start).unwrap_or(0)..self.files.iter().rposition(is_start).unwrap_or(0);
        inner_first().filter(|(index, _)| self.is_git(*index) && !outer.contains(index)).find_map(decide)
    }

    fn has_git_files(&self) -> bool {
        (0..self.files.len()).any(|index| self.is_git(index))
    }

    fn is_git(&self, index: usize) -> bool {
        self.files[index].kind != RuleKind::Kfsignore
    }
}

impl Patterns {
    pub fn new(dir: RelPath, text: &str, kind: RuleKind, syntax: Syntax) -> Result<Rc<Patterns>> {
        let syntax = if kind == RuleKind::Kfsignore { syntax } else { Syntax::Git };
        Ok(Rc::new(Patterns { dir, kind, matcher: parse(text, syntax)? }))
    }
}

fn read(path: PathBuf, kind: RuleKind) -> Result<Option<RuleFile>> {
    let file = match std::fs::File::options().read(true).custom_flags(libc::O_NONBLOCK).open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound && path.is_symlink() => return Err(Busy::Dangling.into()),
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let node = Node::local(&file.metadata()?);
    Ok(Some(RuleFile { kind, path, text: proto::text::read(file, MAX_FILE_BYTES)?.to_string(), node }))
}

/// The work tree stands in for its missing exclude file.
fn no_excludes(work_tree: PathBuf) -> Result<RuleFile> {
    let node = Node::local(&work_tree.metadata()?);
    Ok(RuleFile { kind: RuleKind::Exclude, path: work_tree, text: String::new(), node })
}

/// Adds the rules that only the local side of a conflict has, so that its ignored files stay ignored.
pub fn merge(local: &Path, downloaded: &Path) -> Result<()> {
    // The target of a link may be a private file.
    if local.is_symlink() {
        return Ok(());
    }
    let [local, remote] = [local, downloaded].map(|file| proto::text::read_file(file, MAX_FILE_BYTES));
    let (local, remote) = (local?, remote?);
    let known = std::collections::BTreeSet::from_iter(remote.lines());
    // The last match wins, and a local exception must not uncover files on other machines.
    let (exceptions, rules): (Vec<&str>, Vec<&str>) =
        local.lines().filter(|line| !known.contains(line)).partition(|line| line.starts_with('!'));
    let lines = exceptions.into_iter().chain(remote.lines()).chain(rules);
    Ok(std::fs::write(downloaded, String::from_iter(lines.flat_map(|line| [line, "\n"])))?)
}

fn parse(text: &str, syntax: Syntax) -> Result<Gitignore> {
    let mut builder = GitignoreBuilder::new(".");
    let mut add = |line: &str| {
        ensure!(!line.contains('\0'), "it has a NUL byte, so the file is damaged; restore or rewrite it");
        let glob = pattern::translate(line)?.unwrap_or_default();
        if syntax == Syntax::GitAndBraces && glob != line {
            // A line that only git's syntax allows has no earlier meaning.
            let _ = builder.add_line(None, line);
        }
        builder.add_line(None, &glob)?;
        anyhow::Ok(())
    };
    for (number, line) in (1..).zip(text.lines()) {
        add(line).map_err(|error| anyhow!("line {number}: {}", printable(error.to_string().as_bytes())))?;
    }
    Ok(builder.build()?)
}
