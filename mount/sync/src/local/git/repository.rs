//! The files of a repository that decide what git ignores in one work tree.

use super::index::{CachedStat, Index};
use super::{MAX_LINK_BYTES, repository};
use crate::local::disk::{self, Disk};
use crate::model::{DOT_GIT, RelPath, host};
use gix_config::file::{Metadata, includes, init};
use gix_config::path::interpolate;
use gix_config::{File, Source};
use kfs_engines::error::{Context, Error, Result};
use proto::message::Change;
use std::cell::OnceCell;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

pub struct Repository {
    /// The topmost directory of the work tree in which sync obeys git.
    pub work_tree: RelPath,
    /// The path from `top` to `work_tree`.
    pub prefix: RelPath,
    /// All these can be outside the folder.
    pub top: PathBuf,
    pub exclude_file: PathBuf,
    pub index_file: PathBuf,
    own_dir: PathBuf,
    common_dir: PathBuf,
    /// Most scans meet no ignored or new file, and so do not read it.
    index: OnceCell<Option<Index>>,
}

/// The settings that change what git ignores.
pub struct Config {
    pub global_ignore_file: Option<PathBuf>,
    pub ignores_case: bool,
}

impl Repository {
    /// `None` unless `dir` is the top of a work tree.
    pub fn at(disk: &Disk, dir: &RelPath) -> Option<Repository> {
        Repository::open(&disk.join(dir), dir, RelPath::default())
    }

    /// The repository whose work tree starts above `dir`. Like git, it searches only one filesystem, and uses no
    /// repository of another user.
    pub fn around(disk: &Disk, dir: &RelPath) -> Option<Repository> {
        let start = disk.join(dir);
        let own = start.metadata().ok()?;
        let mut tops = start.ancestors().skip(1).take_while(|top| top.metadata().is_ok_and(|it| it.dev() == own.dev()));
        tops.find_map(|top| {
            let prefix = RelPath::new(start.strip_prefix(top).ok()?.as_os_str().as_bytes());
            let is_own = |it: &Repository| it.own_dir.join("HEAD").metadata().is_ok_and(|head| head.uid() == own.uid());
            Repository::open(top, dir, prefix).filter(is_own)
        })
    }

    fn open(top: &Path, work_tree: &RelPath, prefix: RelPath) -> Option<Repository> {
        let dot_git = top.join(DOT_GIT);
        dot_git.symlink_metadata().ok()?;
        let own_dir = resolve(&repository(dot_git));
        // A further work tree has its own index, but shares the rest.
        let link = read_line(&own_dir.join("commondir"));
        let common_dir = link.map_or_else(|| own_dir.clone(), |link| resolve(&own_dir.join(link)));
        Some(Repository {
            work_tree: work_tree.clone(),
            prefix,
            top: top.to_owned(),
            exclude_file: common_dir.join("info/exclude"),
            index_file: own_dir.join("index"),
            own_dir,
            common_dir,
            index: OnceCell::new(),
        })
    }

    pub fn config(&self, disk: &Disk) -> Result<Config> {
        self.read_config(disk).context("cannot read git's configuration; check it with `git config --list`")
    }

    fn read_config(&self, disk: &Disk) -> Result<Config> {
        let variable = &mut |name: &str| host::variable(name, &disk.root);
        let home = variable("HOME").map(PathBuf::from);
        let user_dir = variable("XDG_CONFIG_HOME").map(PathBuf::from).or_else(|| Some(home.as_ref()?.join(".config")));
        let sources = [Source::System, Source::Git, Source::User, Source::Local, Source::Worktree];
        let files = sources.into_iter().filter_map(|source| {
            let dir = if source == Source::Worktree { &self.own_dir } else { &self.common_dir };
            let file = dir.join(source.storage_location(variable)?);
            file.is_file().then(|| Metadata::from(source).at(file))
        });
        let mut config =
            File::from_paths_metadata(files, init::Options::default()).map_err(Error::wrap)?.unwrap_or_default();
        let head = read_line(&self.own_dir.join("HEAD"));
        let branch_name = head.as_deref().and_then(|head| head.strip_prefix("ref: ")?.try_into().ok());
        let conditions = includes::conditional::Context {
            git_dir: Some(&self.own_dir),
            current_dir: Some(&self.top),
            branch_name,
            hostname: Some(&includes::conditional::hostname),
        };
        let paths = interpolate::Context { home_dir: home.as_deref(), ..Default::default() };
        let includes = includes::Options::follow(paths, conditions);
        config.resolve_includes(init::Options { includes, ..Default::default() }).map_err(Error::wrap)?;
        let global_ignore_file = match config.path("core.excludesFile") {
            None => user_dir.map(|dir| dir.join("git/ignore")),
            Some(path) if path.is_empty() => None,
            Some(path) => Some(self.top.join(path.interpolate(paths).map_err(Error::wrap)?)),
        };
        Ok(Config {
            global_ignore_file,
            ignores_case: config.boolean("core.ignoreCase").map_err(Error::wrap)?.unwrap_or(false),
        })
    }

    pub fn index(&self) -> Option<&Index> {
        self.index.get_or_init(|| Index::read(&self.index_file)).as_ref()
    }

    /// Whether git tracks the path, or a file below it.
    pub fn tracks(&self, path: &RelPath) -> bool {
        self.index().zip(self.relative(path)).is_some_and(|(index, path)| index.tracks(&path))
    }

    /// Whether git has staged or checked out this very file, and not just another machine's file of its name.
    pub fn has_staged(&self, disk: &Disk, path: &RelPath) -> bool {
        let cached = self.index().zip(self.relative(path)).and_then(|(index, path)| index.files.get(&path));
        cached.is_some_and(|cached| disk.join(path).symlink_metadata().is_ok_and(|it| CachedStat::of(&it) == *cached))
    }

    fn relative(&self, path: &RelPath) -> Option<RelPath> {
        Change::relative(self.work_tree.bytes(), path.bytes()).map(|below| self.prefix.join(below))
    }
}

/// The path of a file in the folder; `None` if it is outside.
pub fn inside(disk: &Disk, file: &Path) -> Option<RelPath> {
    Some(RelPath::new(file.strip_prefix(&disk.root).ok()?.as_os_str().as_bytes()))
}

fn read_line(file: &Path) -> Option<String> {
    Some(disk::open(file).and_then(|file| kfs_base::text::read(file, MAX_LINK_BYTES)).ok()?.trim().to_owned())
}

/// A submodule's repository may not have arrived yet.
fn resolve(dir: &Path) -> PathBuf {
    dir.canonicalize().unwrap_or_else(|_| {
        dir.components().fold(PathBuf::new(), |mut path, part| {
            match part {
                Component::ParentDir => _ = path.pop(),
                _ => path.push(part),
            }
            path
        })
    })
}
