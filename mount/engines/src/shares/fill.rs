//! Makes a share equal to a directory tree, encrypting everything with the share's key.
//!
//! The last step for each inode stores a stamp of its source in the nanoseconds of its access time. A later pass, from
//! any machine, keeps exactly the inodes whose stamp still matches.

use super::inventory::{Inventory, Node};
use super::space;
use crate::remote::place::source_tag;
use crate::remote::session::{BATCH_FILES, BATCHES_IN_FLIGHT, SmallFile};
use crate::remote::{Tree, pipeline};
use crate::report::{Reporter, Work};
use anyhow::Result;
use futures_util::{StreamExt, TryStreamExt, stream};
use indicatif::ProgressBar;
use proto::chunk::ValuePurpose;
use proto::message::{Attr, CopyPass, Extension, FileKind, Mark, NewInode, Op, Relocate, Upload};
use proto::{Ino, Time};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::OsStr;
use std::path::Path;
use tokio::sync::Semaphore;

const BYTES_IN_FLIGHT: usize = 16 << 20;
/// Files up to this size are copied in batches. A larger one would fill a Kafka record alone.
const SMALL_BYTES: u64 = 64 << 10;
/// A batch must fit one message of a relay.
const BATCH_BYTES: u64 = 512 << 10;

/// One pass that copies a folder into its share.
pub struct Fill<'a> {
    from: Tree,
    mark: Mark,
    to: &'a Tree,
    pass: CopyPass,
    budget: Semaphore,
}

impl<'a> Fill<'a> {
    pub fn new(home: &Tree, mark: Mark, to: &'a Tree, pass: CopyPass) -> Fill<'a> {
        Fill { from: home.at(mark), mark, to, pass, budget: Semaphore::new(BYTES_IN_FLIGHT) }
    }

    pub async fn run(&self, source: &Inventory, reporter: &dyn Reporter) -> Result<()> {
        let present = Inventory::read(self.to, self.to.root, reporter).await?;
        let wanted: HashMap<&Path, &Node> = source.nodes().map(|node| (&*node.path, node)).collect();

        // `copies` maps source inodes to their copies, and `changed` holds copied directories whose times have moved.
        let mut copies = BTreeMap::from([(source.top.ino, present.top.clone())]);
        let (mut kept, mut changed) = (BTreeSet::new(), BTreeSet::new());
        for copy in present.nodes() {
            if let Some(Node { dir, attr, .. }) = wanted.get(&*copy.path)
                && copies.contains_key(dir)
                && is_reusable(&copy.attr, attr)
            {
                if copy.is_dir() || attr.nlink > 1 {
                    copies.insert(attr.ino, copy.attr.clone());
                }
                kept.insert(&copy.path);
            } else {
                changed.insert(copy.dir);
            }
        }
        present.remove(self.to, Some(Relocate::Copy(self.pass)), reporter, |copy| !kept.contains(&copy.path)).await?;

        let is_missing = |node: &&Node| !kept.contains(&node.path);
        let missing = || source.nodes().filter(is_missing);
        let bytes = missing().map(|node| node.attr.allocated / u64::from(node.attr.nlink.max(1))).sum();
        space::check_disk(&self.from.session, bytes).await?;
        let bar = reporter.progress(Work::Transfer { files: missing().count(), bytes });
        for level in &source.levels {
            let mut first_names = BTreeSet::new();
            let is_new = |node: &&Node| !copies.contains_key(&node.attr.ino) && first_names.insert(node.attr.ino);
            let (new, links): (Vec<&Node>, Vec<&Node>) = level.iter().filter(is_missing).partition(is_new);
            let (small, mut others): (Vec<&Node>, Vec<&Node>) = new.into_iter().partition(|node| is_small(&node.attr));
            let copied = stream::iter(batches(&small)).map(|batch| self.copy_small(batch, &copies, &bar));
            others.extend(copied.buffer_unordered(BATCHES_IN_FLIGHT).try_concat().await?);
            let created = pipeline(others.iter().map(|node| self.create(node, copies[&node.dir].ino, &bar))).await?;
            copies.extend(created);
            let link = |node: &Node| Upload::Link {
                ino: copies[&node.attr.ino].ino,
                dir: copies[&node.dir].ino,
                name: node.name.clone(),
            };
            pipeline(links.into_iter().map(|node| self.change(link(node)))).await?;
        }
        changed.extend(missing().map(|node| copies[&node.dir].ino));

        let dirs = source.nodes().filter(|node| node.is_dir()).map(|node| &node.attr).chain([&source.top]);
        let outdated = dirs.map(|dir| (dir, &copies[&dir.ino])).filter(|(dir, copy)| {
            changed.contains(&copy.ino) || !is_current(copy, dir) || (copy.mode, copy.uid) != (dir.mode, dir.uid)
        });
        pipeline(outdated.map(|(dir, copy)| self.finish(dir, copy))).await.map(drop)
    }

    /// Copies each file with one read and one create. Returns the files that need more requests.
    async fn copy_small<'n>(
        &self,
        batch: &[&'n Node],
        copies: &BTreeMap<Ino, Attr>,
        bar: &ProgressBar,
    ) -> Result<Vec<&'n Node>> {
        let contents =
            self.from.session.read_small(self.mark, batch.iter().map(|node| node.attr.ino).collect()).await?;
        let (mut files, mut rest) = (Vec::new(), Vec::new());
        for (&node, content) in batch.iter().zip(contents) {
            match content {
                Some(plain) => files.push(SmallFile {
                    dir: copies[&node.dir].ino,
                    name: node.name.clone(),
                    new: new_inode(&node.attr),
                    atime: stamped_atime(&node.attr),
                    mtime: node.attr.mtime,
                    plain,
                }),
                None => rest.push(node),
            }
        }
        let bytes = files.iter().map(|file| file.plain.len() as u64).sum();
        self.to.session.create_small(self.pass, files).await?;
        bar.inc(bytes);
        Ok(rest)
    }

    /// Copies one entry, and returns the source inode and its copy. A directory gets its final attributes later.
    async fn create(&self, node: &Node, dir: Ino, bar: &ProgressBar) -> Result<(Ino, Attr)> {
        let Attr { ino, kind, allocated, .. } = node.attr;
        let target = match kind {
            FileKind::Symlink => {
                Some(self.to.session.encrypt(ValuePurpose::SymlinkTarget, self.from.readlink(ino).await?).await?)
            }
            _ => None,
        };
        let new = NewInode { target, ..new_inode(&node.attr) };
        let copy = self.change(Upload::Create { dir, name: node.name.clone(), new }).await?;
        let mut next = (kind == FileKind::File && allocated > 0).then_some(0);
        while let Some(from) = next {
            let page = self.from.extents(node.path.as_os_str(), ino, from).await?;
            next = page.next;
            self.from.copy_page(page, (&self.to.session, copy.ino), Some(&self.budget), bar).await?;
        }
        if !node.is_dir() {
            self.finish(&node.attr, &copy).await?;
        }
        Ok((ino, copy))
    }

    async fn finish(&self, source: &Attr, copy: &Attr) -> Result<()> {
        let source = &Attr { atime: stamped_atime(source), ..source.clone() };
        for change in self.from.attribute_changes(OsStr::new("(attributes)"), source, (self.to, copy), true).await? {
            self.change(change).await?;
        }
        Ok(())
    }

    async fn change(&self, upload: Upload) -> Result<Attr> {
        Ok(self.to.session.ask(Op::Upload(upload), Some(Extension::Relocate(Relocate::Copy(self.pass)))).await?)
    }
}

fn is_small(attr: &Attr) -> bool {
    let is_plain = attr.kind == FileKind::File && attr.nlink == 1 && !attr.has_xattrs && attr.rights.is_none();
    is_plain && attr.size <= SMALL_BYTES && attr.allocated == attr.size
}

fn batches<'a, 'n>(files: &'a [&'n Node]) -> impl Iterator<Item = &'a [&'n Node]> {
    let (mut count, mut bytes) = (0, 0);
    files.split_inclusive(move |node| {
        (count, bytes) = (count + 1, bytes + node.attr.size);
        let is_full = count == BATCH_FILES || bytes >= BATCH_BYTES;
        if is_full {
            (count, bytes) = (0, 0);
        }
        is_full
    })
}

fn new_inode(&Attr { ino, kind, mode, uid, gid, rdev, .. }: &Attr) -> NewInode {
    let rdev = if kind == FileKind::Dir { source_tag(ino) } else { rdev };
    NewInode { kind, mode, umask: 0, uid, gid, rdev, target: None, ino: None, reserved: false }
}

/// Whether an earlier pass has made a copy that can stay.
fn is_reusable(copy: &Attr, source: &Attr) -> bool {
    match copy.kind {
        kind if kind != source.kind => false,
        FileKind::Dir => copy.rdev == source_tag(source.ino),
        _ => is_current(copy, source),
    }
}

fn stamped_atime(source: &Attr) -> Time {
    Time { secs: source.atime.secs, nanos: stamp(source) }
}

fn is_current(copy: &Attr, source: &Attr) -> bool {
    let summary = |attr: &Attr| (attr.size, attr.allocated, attr.mtime, attr.has_xattrs);
    copy.atime.nanos == stamp(source) && summary(copy) == summary(source)
}

/// A hash of the source inode's number, version and ctime that fits a time's nanoseconds.
fn stamp(source: &Attr) -> u32 {
    let Attr { ino, version, ctime, .. } = source;
    let [a, b, c, d, ..] =
        *blake3::hash(format!("{} {version} {} {}", ino.0, ctime.secs, ctime.nanos).as_bytes()).as_bytes();
    u32::from_le_bytes([a, b, c, d]) % 1_000_000_000
}
