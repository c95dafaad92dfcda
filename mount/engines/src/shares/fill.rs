//! The jobs that make a share equal to a directory tree, encrypting everything with the share's key.
//!
//! The last step for each inode stores a stamp of its source in the nanoseconds of its access time. A later pass, from
//! any machine, keeps exactly the inodes whose stamp still matches.

use super::inventory::{Inventory, Item};
use super::space;
use crate::error::{Context, Result};
use crate::job::plan::{Attributes, Existing, Facts, Policy};
use crate::job::{Carrier, Copied, Extra, Fate, Job, Node, Place, Selection, Source, Step, Top};
use crate::remote::place::source_tag;
use crate::remote::session::{SessionError, SmallFile};
use crate::remote::{Entry, Tree};
use crate::report::{Failures, Reporter, Silent};
use indicatif::ProgressBar;
use proto::chunk::ValuePurpose;
use proto::message::{Assumptions, Attr, CopyPass, Extension, FileKind, Mark, NewInode, Op, Relocate, Upload};
use proto::{Ino, Name, Time};
use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::path::Path;
use tokio::sync::{OnceCell, Semaphore};

const BYTES_IN_FLIGHT: usize = 16 << 20;
/// Files up to this size are created with their content. A larger one would fill a Kafka record alone.
const SMALL_BYTES: u64 = 64 << 10;

/// One pass that copies a folder into its share.
pub struct Fill<'a> {
    from: Tree,
    source: &'a Inventory,
    /// The source's entries, by their directory.
    children: HashMap<Ino, Vec<Item<'a>>>,
    to: &'a Tree,
    pass: CopyPass,
    budget: Semaphore,
    /// The copy of each source that has several names.
    linked: HashMap<Ino, OnceCell<Ino>>,
    /// The copies that this pass has made of directories, by their source.
    new_dirs: RefCell<HashMap<Ino, Attr>>,
}

impl<'a> Fill<'a> {
    /// `source` is the folder at `mark`.
    pub fn new(home: &Tree, mark: Mark, source: &'a Inventory, to: &'a Tree, pass: CopyPass) -> Fill<'a> {
        let mut children = HashMap::<_, Vec<_>>::new();
        source.items().for_each(|item| children.entry(item.dir).or_default().push(item));
        let linked = source.items().filter(|item| item.attr.kind != FileKind::Dir && item.attr.nlink > 1);
        Fill {
            from: home.at(mark),
            source,
            children,
            to,
            pass,
            budget: Semaphore::new(BYTES_IN_FLIGHT),
            linked: linked.map(|item| (item.attr.ino, OnceCell::new())).collect(),
            new_dirs: RefCell::default(),
        }
    }

    pub async fn run(&self, reporter: &dyn Reporter) -> Result<()> {
        let path = &self.source.path;
        let root = self.to.resolve(OsStr::new("/")).await?;
        self.remove_outdated(root.clone(), reporter).await?;

        let node = |tree: &Tree, attr| Node::from(Entry { tree: tree.clone(), path: path.into(), attr });
        let sources = vec![Source::named(node(&self.from, self.source.top.clone()), path, 0)];
        let top = Top { path: path.clone(), dir: None, target: Some(node(self.to, root)), sources, origin: 0 };
        let failures = Failures::ending_at(|_| true, &Silent);
        let policy = Policy { existing: Existing::Refuse, preserves: true, ..Policy::default() };
        let job = Job::new(policy, reporter, &failures);
        let (steps, disk) = tokio::join!(Box::pin(job.plan(vec![top], self)), space::Disk::measure(&self.from.session));
        let steps = steps?;
        let missing = steps.iter().filter(|step| step.writes()).filter_map(|step| step.source);
        disk?.check(missing.map(|source| source.bytes).sum())?;
        Box::pin(job.run(&steps, self, self)).await?;
        failures.finish()
    }

    /// Removes what earlier passes have copied and this one cannot keep. It goes first, which frees its quota.
    async fn remove_outdated(&self, root: Attr, reporter: &dyn Reporter) -> Result<()> {
        let top = &self.source.path;
        let wanted = HashMap::<_, _>::from_iter(self.source.items().map(|item| (item.path, item)));
        let kept_dirs = RefCell::new(HashSet::from([self.source.top.ino]));
        let select = |Extra { path, node, .. }: Extra<'_>| {
            let source = path.strip_prefix(top).ok().and_then(|below| wanted.get(below));
            let is_kept = |it: &&Item<'_>| kept_dirs.borrow().contains(&it.dir) && is_reusable(attr_of(node), it.attr);
            match source.filter(is_kept) {
                None => Fate::Delete,
                Some(source) if source.attr.kind != FileKind::Dir => Fate::Spare,
                Some(source) => {
                    kept_dirs.borrow_mut().insert(source.attr.ino);
                    Fate::Search
                }
            }
        };
        let outdated = Inventory::select(self.to, top, root, &select, reporter).await?;
        outdated.remove(Some(Relocate::Copy(self.pass)), reporter).await
    }

    /// Copies a file with one read and one create.
    async fn copy_small(&self, step: &Step) -> Result<()> {
        let source = attr_of(&step.input().node);
        let mut plain = vec![0; source.size as usize];
        let fill = |offset: u64, block: &[u8]| {
            let part = plain.get_mut(offset as usize..).and_then(|rest| rest.get_mut(..block.len()));
            part.ok_or_else(SessionError::wrong_reply)?.copy_from_slice(block);
            Ok(())
        };
        self.from.read_file(step.path.as_os_str(), source, fill).await?;
        let (dir, name) = slot(step)?;
        let atime = stamped_atime(source);
        let file = SmallFile { dir, name, new: new_inode(source), atime, mtime: source.mtime, plain: plain.into() };
        Ok(self.to.session.create_small(self.pass, file).await?)
    }

    /// Copies anything but a directory.
    async fn copy_inode(&self, step: &Step, bar: &ProgressBar) -> Result<Ino> {
        let source = attr_of(&step.input().node);
        let copy = self.create(step).await?;
        let mut next = (source.kind == FileKind::File && source.allocated > 0).then_some(0);
        let content = self.from.session.file_source();
        while let Some(from) = next {
            let page = self.from.extents(step.path.as_os_str(), source.ino, from).await?;
            next = page.next;
            self.from
                .copy_page(
                    (page, &content),
                    (&self.to.session, copy.ino),
                    &Assumptions::default(),
                    Some(&self.budget),
                    bar,
                )
                .await?;
        }
        self.finish(step, &copy).await?;
        Ok(copy.ino)
    }

    async fn create(&self, step: &Step) -> Result<Attr> {
        let source = attr_of(&step.input().node);
        let mut new = new_inode(source);
        if source.kind == FileKind::Symlink {
            let target = self.from.readlink(source.ino).await?;
            new.target = Some(self.to.session.encrypt(ValuePurpose::SymlinkTarget, &target));
        }
        let (dir, name) = slot(step)?;
        self.change(Upload::Create { dir, name, new }).await
    }

    async fn finish(&self, step: &Step, copy: &Attr) -> Result<()> {
        let source = attr_of(&step.input().node);
        let source = &Attr { atime: stamped_atime(source), ..source.clone() };
        for change in self.from.attribute_changes(step.path.as_os_str(), source, (self.to, copy), true).await? {
            self.change(change).await?;
        }
        Ok(())
    }

    async fn change(&self, upload: Upload) -> Result<Attr> {
        Ok(self.to.session.ask(Op::Upload(upload), Some(Extension::Relocate(Relocate::Copy(self.pass)))).await?)
    }
}

impl Selection for Fill<'_> {
    async fn sources(&self, dir: &Source, _: &Path) -> Result<Vec<(OsString, Option<Source>)>> {
        let source = |item: &Item<'_>| {
            let name = item.path.file_name().unwrap_or_default();
            (name.to_owned(), Some(dir.child(name, item.node.clone())))
        };
        Ok(self.children.get(&attr_of(&dir.node).ino).into_iter().flatten().map(source).collect())
    }

    /// The names of a file divide its bytes among them.
    fn facts(&self, source: &Source) -> Result<Facts> {
        let Attr { allocated, nlink, .. } = *attr_of(&source.node);
        Ok(Facts { bytes: allocated / u64::from(nlink.max(1)), ..source.node.facts() })
    }

    fn fate(&self, _: Extra<'_>) -> Fate {
        Fate::Spare
    }

    async fn is_equal(&self, source: &Source, _: &Path, target: &Node) -> Result<bool> {
        let (source, copy) = (attr_of(&source.node), attr_of(target));
        let is_equal = is_reusable(copy, source);
        if is_equal && let Some(linked) = self.linked.get(&source.ino) {
            linked.get_or_init(async || copy.ino).await;
        }
        Ok(is_equal)
    }

    fn is_outdated(&self, source: &Node, target: &Node) -> bool {
        let (source, copy) = (attr_of(source), attr_of(target));
        // The root's attributes are from before the removals.
        copy.ino == self.to.root || !is_current(copy, source) || (copy.mode, copy.uid) != (source.mode, source.uid)
    }
}

impl Carrier for Fill<'_> {
    async fn create_dir(&self, step: &Step, _: u32) -> Result<Place> {
        let copy = self.create(step).await?;
        let place = Place::Remote(self.to.clone(), copy.ino);
        self.new_dirs.borrow_mut().insert(attr_of(&step.input().node).ino, copy);
        Ok(place)
    }

    async fn copy(&self, step: &Step, bar: &ProgressBar) -> Result<Copied> {
        let source = attr_of(&step.input().node);
        if is_small(source) {
            self.copy_small(step).await?;
            bar.inc(source.size);
        } else if let Some(linked) = self.linked.get(&source.ino) {
            let mut is_first = false;
            let copy = || {
                is_first = true;
                Box::pin(self.copy_inode(step, bar))
            };
            let ino = *linked.get_or_try_init(copy).await?;
            if !is_first {
                let (dir, name) = slot(step)?;
                self.change(Upload::Link { ino, dir, name }).await?;
            }
        } else {
            Box::pin(self.copy_inode(step, bar)).await?;
        }
        Ok(Copied::Bytes(source.size))
    }

    async fn adjust(&self, step: &Step, _: Attributes) -> Result<()> {
        let created = self.new_dirs.borrow_mut().remove(&attr_of(&step.input().node).ino);
        let copy = created.as_ref().or(step.ends.target.as_ref().map(attr_of));
        self.finish(step, copy.expect("the directory is new or was listed")).await
    }
}

fn attr_of(node: &Node) -> &Attr {
    &node.entry().expect("both sides are remote").attr
}

fn slot(step: &Step) -> Result<(Ino, Name)> {
    let (_, dir, name) = step.dir().context("the share's root cannot be replaced")?.slot(&step.path)?;
    Ok((dir, name))
}

fn is_small(attr: &Attr) -> bool {
    let is_plain = attr.kind == FileKind::File && attr.nlink == 1 && !attr.has_xattrs && attr.rights.is_none();
    is_plain && attr.size <= SMALL_BYTES && attr.allocated == attr.size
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
