//! Adds up the space and the entries below a path.

use super::place::may_link_to_share;
use super::{Child, Entry, RemoteError, Tree, Visited, walk};
use indicatif::ProgressBar;
use proto::Ino;
use proto::message::{Attr, FileKind, Listed};
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

#[derive(Default)]
pub struct Usage {
    pub directories: u64,
    files: u64,
    bytes: u64,
    /// The sizes of the files with several names. Each counts once.
    linked: BTreeMap<Ino, u64>,
}

/// The usage of each directory down to some depth, by relative path, and the total.
pub type Breakdown = (BTreeMap<PathBuf, Usage>, Usage);

impl Usage {
    pub async fn measure(tree: &Tree, top: &Attr, progress: &ProgressBar) -> Result<Usage, RemoteError> {
        let top = Entry { tree: tree.clone(), path: "/".into(), attr: top.clone() };
        Ok(Usage::by_directory(&top, 0, progress).await?.1)
    }

    /// Measures `top`, and each directory up to `max_depth` levels below it.
    pub async fn by_directory(top: &Entry, max_depth: usize, progress: &ProgressBar) -> Result<Breakdown, RemoteError> {
        let mut sums = Breakdown::default();
        let visit = |(entry, path)| Usage::visit(entry, path, max_depth);
        let add = |part| {
            Usage::add_part(&mut sums, part);
            Ok(())
        };
        walk(vec![(top.clone().into(), PathBuf::new())], progress, visit, add).await?;
        Ok(sums)
    }

    /// [`Usage::by_directory`] for many paths in one walk. Passes each path's result to `each`, in order.
    pub async fn of_each<E>(
        tree: &Tree,
        paths: &[OsString],
        max_depth: usize,
        progress: &ProgressBar,
        mut each: impl FnMut(&OsStr, Result<Breakdown, RemoteError>) -> Result<(), E>,
    ) -> Result<(), E> {
        // A node without an entry is the path itself.
        let visit = |(index, node): (usize, Option<Box<(Child, PathBuf)>>)| async move {
            let visited = async {
                let (entry, path) = match node {
                    Some(node) => *node,
                    None => (tree.open(&paths[index]).await?.into(), PathBuf::new()),
                };
                Usage::visit(entry, path, max_depth).await
            };
            Ok(match visited.await {
                Ok(Visited { output, children }) => Visited {
                    output: output.map(|part| (index, Ok(part))),
                    children: children.into_iter().map(|node| (index, Some(Box::new(node)))).collect(),
                },
                Err(error) => Visited::leaf(Some((index, Err(error)))),
            })
        };
        let mut current = 0;
        // `None` once the current path has failed.
        let mut sums = Some(Breakdown::default());
        let add = |(index, part): (usize, Result<(PathBuf, Usage), RemoteError>)| {
            if index != current {
                sums.replace(Breakdown::default()).map_or(Ok(()), |sums| each(&paths[current], Ok(sums)))?;
                current = index;
            }
            match (part, &mut sums) {
                (Ok(part), Some(sums)) => Usage::add_part(sums, part),
                (Err(error), Some(_)) => {
                    sums = None;
                    each(&paths[index], Err(error))?;
                }
                (_, None) => {}
            }
            Ok(())
        };
        walk((0..paths.len()).map(|index| (index, None)).collect(), progress, visit, add).await?;
        paths.last().zip(sums).map_or(Ok(()), |(path, sums)| each(path, Ok(sums)))
    }

    /// Counts an entry without its subdirectories. `path` is relative, and cut off at `max_depth`.
    async fn visit(
        entry: Child,
        path: PathBuf,
        max_depth: usize,
    ) -> Result<Visited<(Child, PathBuf), (PathBuf, Usage)>, RemoteError> {
        let mut usage = Usage::default();
        if !entry.is_dir() {
            usage.count(&entry.listed.attr);
            return Ok(Visited::leaf(Some((path, usage))));
        }
        let dir = entry.open().await?;
        usage.directories = 1;
        let mut others = Vec::new();
        let count = |entry: Listed| match entry.attr.kind == FileKind::Dir || may_link_to_share(&entry.attr) {
            true => others.push(entry),
            false => usage.count(&entry.attr),
        };
        match dir.tree.scan(dir.attr.ino, count).await {
            // It may have been removed since it was listed.
            Ok(()) | Err(RemoteError::NotFound { .. }) => {}
            Err(error) => return Err(error),
        }
        let mut children = Vec::new();
        for (name, child) in dir.tree.classify(&dir.path, others).await? {
            let below = path.iter().chain([OsStr::from_bytes(name.as_bytes())]).take(max_depth);
            match child.is_dir() {
                true => children.push((child, PathBuf::from_iter(below))),
                false => usage.count(&child.listed.attr),
            }
        }
        Ok(Visited { output: Some((path, usage)), children })
    }

    fn add_part((subdirs, total): &mut Breakdown, (path, usage): (PathBuf, Usage)) {
        for dir in path.ancestors().filter(|dir| !dir.as_os_str().is_empty()) {
            subdirs.entry(dir.to_owned()).or_default().add(&usage);
        }
        total.add(&usage);
    }

    pub fn files(&self) -> u64 {
        self.files + self.linked.len() as u64
    }

    pub fn bytes(&self) -> u64 {
        self.bytes + self.linked.values().sum::<u64>()
    }

    fn add(&mut self, other: &Usage) {
        self.directories += other.directories;
        self.files += other.files;
        self.bytes += other.bytes;
        self.linked.extend(&other.linked);
    }

    fn count(&mut self, attr: &Attr) {
        if attr.nlink > 1 {
            self.linked.insert(attr.ino, attr.allocated);
        } else {
            self.files += 1;
            self.bytes += attr.allocated;
        }
    }
}
