//! Decides which paths `.kfsignore` files exclude, and `.gitignore` files below a [`GIT_MARKER`].

mod pattern;
#[cfg(test)]
mod tests;

use super::Disk;
use crate::model::{Busy, GIT_IGNORE_FILE, GIT_MARKER, IGNORE_FILE, Node, RelPath, originals};
use anyhow::{Result, anyhow, ensure};
use ignore::gitignore::{Gitignore, GitignoreBuilder};
use kfs_sys::text::printable;
use proto::message::Change;
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::rc::Rc;

const MAX_FILE_BYTES: u64 = 1 << 20;

/// The ignore files from the root down to one directory.
#[derive(Clone)]
pub struct Rules {
    syntax: Syntax,
    pub obeys_git: bool,
    pub files: Vec<Rc<Patterns>>,
}

/// The rules of one ignore file.
pub struct Patterns {
    dir: RelPath,
    is_git: bool,
    matcher: Gitignore,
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
    pub is_git: bool,
    pub text: String,
    /// From before the read.
    pub node: Node,
}

impl Rules {
    pub fn new(syntax: Syntax) -> Rules {
        Rules { syntax, obeys_git: false, files: Vec::new() }
    }

    /// Adds the ignore files of a local directory. Returns each with its path, in the order of `files`.
    pub fn enter(&mut self, disk: &Disk, dir: &RelPath) -> Vec<(RelPath, Result<RuleFile>)> {
        let [marker, git, own] = [GIT_MARKER, GIT_IGNORE_FILE, IGNORE_FILE].map(|name| dir.join(name.as_bytes()));
        self.obeys_git = self.obeys_git || disk.assumes_git_marker || disk.join(&marker).exists();
        // Git follows no symlink to its rules either.
        let has_git = self.obeys_git && disk.join(&git).symlink_metadata().is_ok_and(|meta| meta.is_file());
        let files = has_git.then_some(git).into_iter().chain([own]);
        files.filter_map(|path| self.add(disk, &path).transpose().map(|file| (path, file))).collect()
    }

    fn add(&mut self, disk: &Disk, name: &RelPath) -> Result<Option<RuleFile>> {
        let (path, is_git) = (disk.join(name), !name.is_ignore_file());
        let file = match std::fs::File::options().read(true).custom_flags(libc::O_NONBLOCK).open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound && path.is_symlink() => return Err(Busy::Dangling.into()),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let (node, text) = (Node::local(&file.metadata()?), proto::text::read(file, MAX_FILE_BYTES)?.to_string());
        self.files.push(Patterns::new(name.parent(), &text, is_git, self.syntax)?);
        Ok(Some(RuleFile { is_git, text, node }))
    }

    pub fn excludes(&self, path: &RelPath, is_dir: bool) -> bool {
        self.verdict(path, is_dir).is_some_and(|(_, is_ignored)| is_ignored)
    }

    /// Whether it is an editor's backup of an excluded file, and no rule names it.
    pub fn excludes_original_of(&self, path: &RelPath) -> bool {
        originals(path).any(|original| self.excludes(&original, false)) && self.verdict(path, false).is_none()
    }

    /// The index of the file that decides about a path, and whether it excludes the path.
    pub fn verdict(&self, path: &RelPath, is_dir: bool) -> Option<(usize, bool)> {
        // A cloned project's exceptions must not uncover what a `.kfsignore` above it hides.
        let of_kind = |is_git| self.files.iter().enumerate().rev().filter(move |(_, file)| file.is_git == is_git);
        of_kind(false).chain(of_kind(true)).find_map(|(index, file)| {
            let found =
                file.matcher.matched(RelPath::new(Change::relative(file.dir.bytes(), path.bytes())?).as_path(), is_dir);
            // Git's rules apply neither to its repository nor to the files that every machine needs for its rules.
            let is_exempt = || path.may_have_rules() || path.ancestry().any(|it| it.name() == b".git");
            (!(found.is_none() || file.is_git && is_exempt())).then(|| (index, found.is_ignore()))
        })
    }
}

impl Patterns {
    pub fn new(dir: RelPath, text: &str, is_git: bool, syntax: Syntax) -> Result<Rc<Patterns>> {
        Ok(Rc::new(Patterns { dir, is_git, matcher: parse(text, if is_git { Syntax::Git } else { syntax })? }))
    }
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
