//! Decides which paths `.kfsignore` files exclude, and git's rules below its marker.

mod outer;
mod pattern;
mod source;
#[cfg(test)]
mod tests;

pub use outer::OuterRules;
pub use source::RuleLine;

use super::Disk;
use super::git::{self, Repository};
use crate::model::{Busy, DOT_GIT, GIT_IGNORE_FILE, IGNORE_FILE, Node, RelPath, originals};
use gix_ignore::glob::Pattern;
use gix_ignore::glob::pattern::Case;
use kfs_engines::error::Result;
use proto::message::Change;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

const MAX_FILE_BYTES: u64 = 1 << 20;

/// The ignore files from the root down to one directory.
#[derive(Clone, Default)]
pub struct Rules {
    syntax: Syntax,
    pub obeys_git: bool,
    pub files: Vec<Rc<Patterns>>,
    /// The innermost repository, if git's rules apply.
    pub repository: Option<Rc<Repository>>,
    has_searched_above: bool,
    /// The index of the file by which git ignores the directory itself. Only its tracked files are then synced.
    ignored_by: Option<usize>,
}

/// The rules of one ignore file.
pub struct Patterns {
    dir: RelPath,
    kind: RuleKind,
    patterns: Vec<Pattern>,
    /// The path from the top of an enclosing repository to `dir`.
    prefix: RelPath,
    case: Case,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RuleKind {
    Kfsignore,
    Gitignore,
    /// A repository's `info/exclude`, after its [`OuterRules`]. It ends the rules of outer repositories, so a missing
    /// one counts as empty.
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
    pub text: Vec<u8>,
    pub outer: OuterRules,
    /// From before the read.
    pub node: Node,
}

impl Rules {
    pub fn new(syntax: Syntax) -> Rules {
        Rules { syntax, ..Rules::default() }
    }

    /// Adds the ignore files of a local directory. Returns each with its path, in the order of `files`.
    pub fn enter(&mut self, disk: &Disk, dir: &RelPath) -> Vec<(RelPath, Result<RuleFile>)> {
        let [git, own] = [GIT_IGNORE_FILE, IGNORE_FILE].map(|name| dir.join(name.as_bytes()));
        self.descend(dir);
        self.obeys_git = self.obeys_git || git::has_marker(disk, dir);
        let mut files = Vec::new();
        if let Some(repository) = self.find_repository(disk, dir) {
            let name = git::inside(disk, &repository.exclude_file).unwrap_or_else(|| dir.join(DOT_GIT.as_bytes()));
            files.push((name, read_excludes(disk, &repository)));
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
            self.push(Patterns::new(dir.clone(), &file.text, &file.outer, file.kind, self.syntax)?);
            Ok(file)
        };
        files.into_iter().map(|(name, file)| (name, file.and_then(&mut add))).collect()
    }

    /// The repository whose rules begin to apply in `dir`.
    fn find_repository(&mut self, disk: &Disk, dir: &RelPath) -> Option<Repository> {
        if !self.obeys_git {
            return None;
        }
        let is_first = !std::mem::replace(&mut self.has_searched_above, true);
        Repository::at(disk, dir).or_else(|| is_first.then(|| Repository::around(disk, dir))?)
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
        let decide = |(index, file): (usize, &Rc<Patterns>), case| Some((index, file.decide(path, is_dir, case)?));
        let inner_first = || self.files.iter().enumerate().rev();
        // A cloned project's exceptions must not uncover what a `.kfsignore` above it hides.
        let own = inner_first().filter(|(index, _)| !self.is_git(*index)).find_map(|it| decide(it, Case::Sensitive));
        // Git's rules apply neither to its repository nor to the files that every machine needs for its rules.
        if own.is_some_and(|(_, is_ignored)| is_ignored) || path.is_in_dot_git() {
            return own;
        }
        if self.ignored_by.is_some() || own.is_some() || path.may_have_rules() {
            return self.ignored_by.map(|index| (index, true)).or(own);
        }
        // A `.gitignore` above all repositories of the folder applies to each of them.
        let is_top = |file: &Rc<Patterns>| file.kind == RuleKind::Exclude && file.prefix.is_root();
        let outer = self.files.iter().position(is_top).unwrap_or(0)..self.files.iter().rposition(is_top).unwrap_or(0);
        let innermost = inner_first().find(|(_, file)| file.kind == RuleKind::Exclude);
        let applies = |(index, file): &(usize, &Rc<Patterns>)| match file.kind {
            RuleKind::Kfsignore => false,
            RuleKind::Gitignore => !outer.contains(index),
            RuleKind::Exclude => innermost.is_some_and(|(innermost, _)| innermost == *index),
        };
        let case = self.git_case();
        inner_first().filter(applies).find_map(|it| decide(it, case))
    }

    fn git_case(&self) -> Case {
        self.files.iter().rfind(|file| file.kind == RuleKind::Exclude).map_or(Case::Sensitive, |file| file.case)
    }

    fn has_git_files(&self) -> bool {
        (0..self.files.len()).any(|index| self.is_git(index))
    }

    fn is_git(&self, index: usize) -> bool {
        self.files[index].kind != RuleKind::Kfsignore
    }
}

impl Patterns {
    pub fn new(dir: RelPath, text: &[u8], outer: &OuterRules, kind: RuleKind, syntax: Syntax) -> Result<Rc<Patterns>> {
        let mut patterns = Vec::from_iter(pattern::lines(&outer.text).filter_map(pattern::parse_line));
        patterns.extend(pattern::parse(text, kind, syntax)?);
        Ok(Rc::new(Patterns { dir, kind, patterns, prefix: outer.prefix.clone(), case: outer.case() }))
    }

    /// Whether the last pattern that matches the path excludes it.
    fn decide(&self, path: &RelPath, is_dir: bool, case: Case) -> Option<bool> {
        let path = self.prefix.join(Change::relative(self.dir.bytes(), path.bytes()).filter(|it| !it.is_empty())?);
        let composed = (self.kind == RuleKind::Kfsignore).then(|| pattern::composed(path.bytes())).flatten();
        let spellings = || [path.bytes()].into_iter().chain(composed.as_deref());
        let last = self.patterns.iter().rfind(|it| spellings().any(|path| pattern::matches(it, path, is_dir, case)))?;
        Some(!last.is_negative())
    }
}

fn read(path: PathBuf, kind: RuleKind) -> Result<Option<RuleFile>> {
    let file = match File::options().read(true).custom_flags(libc::O_NONBLOCK).open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound && path.is_symlink() => return Err(Busy::Dangling.into()),
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let node = Node::local(&file.metadata()?);
    let text = match kind {
        RuleKind::Kfsignore => kfs_base::text::read(file, MAX_FILE_BYTES)?.as_bytes().to_vec(),
        RuleKind::Gitignore | RuleKind::Exclude => read_bytes(file)?,
    };
    Ok(Some(RuleFile { kind, path, text, outer: OuterRules::default(), node }))
}

fn read_bytes(file: File) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)? as u64 > MAX_FILE_BYTES {
        return Err(io::Error::other(format!("it is larger than {MAX_FILE_BYTES} bytes, the limit; shorten it")));
    }
    Ok(bytes)
}

/// The directory stands in for an exclude file that is missing, or that belongs to the outer rules.
fn read_excludes(disk: &Disk, repository: &Repository) -> Result<RuleFile> {
    let outer = OuterRules::read(disk, repository)?;
    if repository.prefix.is_root()
        && repository.exclude_file.exists()
        && let Some(file) = read(repository.exclude_file.clone(), RuleKind::Exclude)?
    {
        return Ok(RuleFile { outer, ..file });
    }
    let path = disk.join(&repository.work_tree);
    let node = Node::local(&path.metadata()?);
    Ok(RuleFile { kind: RuleKind::Exclude, path, text: Vec::new(), outer, node })
}

/// Adds the rules that only the local side of a conflict has, so that its ignored files stay ignored.
pub fn merge(local: &Path, downloaded: &Path) -> Result<()> {
    // The target of a link may be a private file.
    if local.is_symlink() {
        return Ok(());
    }
    let [local, remote] = [local, downloaded].map(|file| kfs_base::text::read_file(file, MAX_FILE_BYTES));
    let (local, remote) = (local?, remote?);
    let known = std::collections::BTreeSet::from_iter(remote.lines());
    // The last match wins, and a local exception must not uncover files on other machines.
    let (exceptions, rules): (Vec<&str>, Vec<&str>) =
        local.lines().filter(|line| !known.contains(line)).partition(|line| line.starts_with('!'));
    let lines = exceptions.into_iter().chain(remote.lines()).chain(rules);
    Ok(std::fs::write(downloaded, String::from_iter(lines.flat_map(|line| [line, "\n"])))?)
}
