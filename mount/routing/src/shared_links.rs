//! The symlinks below `/Shared`: to the user's own folders, and to the shares' pasts.
//!
//! `/Shared` and its owners' directories have no history of their own, but Samba lists a past directory as empty unless
//! its parent has that version too. So their `.kfs-history/WHEN/NAME` is a symlink to `NAME/.kfs-history/WHEN`.

use super::directory::Directories;
use super::history::HISTORY_DIR;
use bytes::Bytes;
use foldhash::HashMap;
use kfs_base::mutex::lock;
use kfs_engines::history::when::Moment;
use kfs_fs::error::FsError;
use kfs_fs::{DirEntry, Stat};
use lru::LruCache;
use proto::Name;
use proto::message::{Cursor, Refusal, ShareInfo};
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::Mutex;

/// This module's inode numbers: in namespace 0, between the owners' directories and `.kfs-history`.
const NUMBERS: Range<u64> = 1 << 30..1 << 31;
const MAX_NODES: NonZeroUsize = NonZeroUsize::new(4096).unwrap();
const TO_ROOT: &[u8] = b"../..";

pub fn is_numbered(ino: u64) -> bool {
    NUMBERS.contains(&ino)
}

#[derive(Default)]
pub struct SharedLinks(Mutex<Nodes>);

#[derive(Clone, PartialEq, Eq, Hash)]
enum Node {
    History { dir: u64 },
    Version { dir: u64, when: Name },
    Link { target: Bytes },
}

struct Nodes {
    by_number: LruCache<u64, Node>,
    numbers: HashMap<Node, u64>,
    issued: u64,
}

impl SharedLinks {
    /// The symlink from an owner's directory to this path of the mount. `None` if the path is empty or too long.
    pub fn link_to(&self, path: &[(u64, Name)]) -> Option<u64> {
        let names = Vec::from_iter(std::iter::once(TO_ROOT).chain(path.iter().map(|(_, name)| name.as_bytes())));
        let target = Bytes::from(names.join(&b'/'));
        let fits = !path.is_empty() && target.len() < libc::PATH_MAX as usize;
        fits.then(|| lock(&self.0).number(Node::Link { target }))
    }

    /// The `.kfs-history` of a virtual directory.
    pub fn history_dir(&self, dir: u64) -> u64 {
        lock(&self.0).number(Node::History { dir })
    }

    pub fn lookup(
        &self,
        parent: u64,
        name: &Name,
        live: &Directories,
        shares: &[ShareInfo],
    ) -> Result<Option<u64>, FsError> {
        let node = match self.node(parent)? {
            Node::History { dir } if is_version_name(name) => Node::Version { dir, when: name.clone() },
            Node::Version { dir, when } if live.children(dir, shares).contains_key(name) => Node::link(name, &when),
            _ => return Ok(None),
        };
        Ok(Some(lock(&self.0).number(node)))
    }

    pub fn stat(&self, ino: u64, live: &Directories) -> Result<Stat, FsError> {
        Ok(live.stat_with_target(ino, self.target(ino)?.as_deref()))
    }

    /// A symlink's target; `None` for a directory.
    pub fn target(&self, ino: u64) -> Result<Option<Bytes>, FsError> {
        Ok(match self.node(ino)? {
            Node::Link { target } => Some(target),
            _ => None,
        })
    }

    /// Lists a version's symlinks. `.kfs-history` itself lists nothing, because each share has its own versions.
    pub fn list(
        &self,
        ino: u64,
        after: u64,
        live: &Directories,
        shares: &[ShareInfo],
    ) -> Result<Vec<DirEntry>, FsError> {
        let mut entries = vec![live.entry(b".", ino, 1), live.entry(b"..", ino, 2)];
        if let Node::Version { dir, when } = self.node(ino)? {
            for name in live.children(dir, shares).keys() {
                let link = lock(&self.0).number(Node::link(name, &when));
                let stat = self.stat(link, live)?;
                let (name, offset) = (name.as_bytes().to_vec(), Cursor::of(name).hash);
                entries.push(DirEntry { name, ino: link, kind: stat.kind, offset, stat: Some(stat) });
            }
        }
        entries.retain(|entry| entry.offset > after);
        entries.sort_by_key(|entry| entry.offset);
        Ok(entries)
    }

    fn node(&self, ino: u64) -> Result<Node, FsError> {
        lock(&self.0).by_number.get(&ino).cloned().ok_or(FsError::refused(Refusal::Stale))
    }
}

impl Node {
    fn link(name: &Name, when: &Name) -> Node {
        Node::Link { target: [TO_ROOT, name.as_bytes(), HISTORY_DIR, when.as_bytes()].join(&b'/').into() }
    }
}

impl Default for Nodes {
    fn default() -> Nodes {
        Nodes { by_number: LruCache::new(MAX_NODES), numbers: HashMap::default(), issued: 0 }
    }
}

impl Nodes {
    /// Finds or assigns a node's inode number. An evicted node gets a new number, because the kernel caches targets by
    /// inode.
    fn number(&mut self, node: Node) -> u64 {
        if let Some(&number) = self.numbers.get(&node) {
            self.by_number.promote(&number);
            return number;
        }
        let number = NUMBERS.start + self.issued % (NUMBERS.end - NUMBERS.start);
        self.issued += 1;
        if let Some((_, evicted)) = self.by_number.push(number, node.clone()) {
            self.numbers.remove(&evicted);
        }
        self.numbers.insert(node, number);
        number
    }
}

fn is_version_name(name: &Name) -> bool {
    !Moment::from(String::from_utf8_lossy(name.as_bytes()).into_owned()).readings().is_empty()
}
