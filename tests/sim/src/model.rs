//! The reference filesystem. It predicts each request's result and keeps every version of every inode by log position.

mod replay;

use self::replay::{Author, Authors};
use super::check::FIRST_EPOCH;
use super::history::{Applied, Entry};
use super::work::TEST_XATTR;
use proto::message::{Attr, Delete, FileKind, Listing, Op, Outcome, Refusal, RenameHow, Upload, View, WriteAt};
use proto::{Ino, Position, Time};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The offset and plaintext of each piece of a write, in order.
pub type Pieces = Vec<(u64, Vec<u8>)>;

/// Decrypts a write's pieces.
pub type Decrypt<'a> = &'a dyn Fn(&Applied) -> Result<Pieces, String>;

/// Writes to a file's content, which grows if it must.
pub fn put(content: &mut Vec<u8>, from: usize, bytes: &[u8]) {
    // Without optimisation, `resize` writes one byte at a time.
    content.append(&mut vec![0; (from + bytes.len()).saturating_sub(content.len())]);
    content[from..from + bytes.len()].copy_from_slice(bytes);
}

/// The reference state of one namespace.
#[derive(Default)]
pub struct Model {
    pub inodes: BTreeMap<u64, Inode>,
    /// Each inode's versions in order, with the positions at which they began.
    pub versions: BTreeMap<u64, Vec<(Position, Arc<Inode>)>>,
    /// The content of each successful write.
    pub writes: BTreeMap<Position, (WriteAt, Pieces)>,
    /// The timestamps of the request being applied.
    now: RequestTime,
    authors: Authors,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inode {
    pub kind: FileKind,
    pub mode: u32,
    pub nlink: u32,
    pub entries: BTreeMap<Vec<u8>, u64>,
    pub content: Arc<Vec<u8>>,
    /// The value of [`TEST_XATTR`].
    pub mark: Option<Vec<u8>>,
    pub target_bytes: u64,
    /// A directory's parent.
    pub parent: u64,
    /// `None` for a root that was never modified.
    pub times: Option<AllowedTimes>,
}

/// The timestamp of a request, as the server and the client see it.
#[derive(Clone, Copy, Default)]
struct RequestTime {
    effective: Time,
    /// The client's timestamp. The server corrects it if it is ahead of log time.
    sent: Time,
    /// The client's timestamp as shown by a mount that knows all earlier corrections.
    last_sent: Time,
}

/// The timestamps that a mount may show for an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AllowedTimes {
    pub effective: Times,
    /// Shown by a mount that knows none of the server's timestamp corrections.
    pub sent: Times,
    /// Shown by a mount that knows all corrections but the last.
    pub last_sent: Times,
    /// Shown by a mount with unsent writes, which may be older than the last metadata change.
    pub held: Times,
    /// The lower bound while writes dated long before the file's ctime are unacknowledged, as after the broker's clock
    /// was set back: the file's times before the first such write.
    pub late: Option<Times>,
}

/// A write this much older than its file's ctime counts as late. No request may be further ahead of log time.
const LONG_BEFORE_SECS: i64 = 10;

impl AllowedTimes {
    /// Whether a mount may show `times`. mtime and ctime are checked separately, because the mount may know only one
    /// correction. An unacknowledged write's time may also hide the corrected ctime of a later change.
    fn may_be(&self, times: Times) -> bool {
        let all = [self.effective, self.sent, self.last_sent, self.held];
        let is_written = self.sent.mtime > self.effective.ctime && times.ctime == self.sent.mtime;
        let is_late = |late: Times| {
            (late.mtime..=self.effective.mtime).contains(&times.mtime)
                && (late.ctime..=self.effective.ctime).contains(&times.ctime)
        };
        self.late.is_some_and(is_late)
            || all.iter().any(|known| known.mtime == times.mtime)
                && (is_written || all.iter().any(|known| known.ctime == times.ctime))
    }
}

/// An inode's modification and change times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Times {
    pub mtime: Time,
    pub ctime: Time,
}

impl Inode {
    fn new(kind: FileKind, mode: u32) -> Inode {
        Inode {
            kind,
            mode,
            nlink: if kind == FileKind::Dir { 2 } else { 1 },
            entries: BTreeMap::new(),
            content: Arc::default(),
            mark: None,
            target_bytes: 0,
            parent: 0,
            times: None,
        }
    }

    /// Sets mtime and ctime after a change of content or directory entries.
    fn modified(&mut self, now: RequestTime) {
        let both = |time| Times { mtime: time, ctime: time };
        let (sent, last_sent) = (both(now.sent), both(now.last_sent));
        self.times = Some(AllowedTimes { effective: both(now.effective), sent, last_sent, held: sent, late: None });
    }

    /// Sets mtime and ctime after a write. Writes are sent late, but must not move the times backwards.
    fn written(&mut self, now: RequestTime) {
        let onward = |now: Time, before: Time| if now < before { before.just_after() } else { now };
        let before = self.times;
        self.modified(before.map_or(now, |before| RequestTime {
            effective: onward(now.effective, before.effective.ctime),
            sent: onward(now.sent, before.sent.ctime),
            last_sent: onward(now.sent, before.effective.ctime),
        }));
        if let (Some(times), Some(before)) = (&mut self.times, before) {
            times.held = Times { mtime: now.sent, ctime: now.sent.max(before.sent.ctime) };
            let is_long_before = now.sent.secs + LONG_BEFORE_SECS < before.effective.ctime.secs;
            times.late = is_long_before.then(|| before.late.unwrap_or(before.effective));
        }
    }

    /// Sets ctime after a metadata change.
    fn touched(&mut self, now: RequestTime) {
        self.times = self.times.map(|before| AllowedTimes {
            effective: Times { ctime: now.effective, ..before.effective },
            sent: Times { ctime: now.sent, ..before.sent },
            last_sent: Times { ctime: now.sent, ..before.last_sent },
            held: Times { ctime: now.sent, ..before.held },
            late: None,
        });
    }

    /// Whether `entry` has this inode's attributes. The caller compares the inode number.
    pub fn matches_entry(&self, entry: &Entry) -> bool {
        self.kind == entry.kind
            && self.mode == entry.mode
            && self.nlink == entry.nlink
            && entry.size.is_none_or(|size| size == self.content.len() as u64)
            && entry.times.is_none_or(|times| self.times.is_none_or(|known| known.may_be(times)))
    }
}

/// The model's prediction for a change.
enum Verdict {
    /// The change must succeed.
    Yes,
    /// The change must be refused.
    No,
    /// Both results are valid, because an unlinked inode may already be freed.
    Either,
}

impl Model {
    pub fn new(root: Ino) -> Model {
        let mut model = Model::default();
        let is_private = !root.namespace().is_share();
        model.inodes.insert(root.0, Inode::new(FileKind::Dir, if is_private { 0o700 } else { 0o755 }));
        model.record_version(Position::default(), root.0);
        model
    }

    /// Applies the next request of the log. Fails if the server's result differs from the model's.
    pub fn apply(&mut self, at: Position, applied: &Applied, plain: Decrypt<'_>) -> Result<(), String> {
        self.now = RequestTime { effective: applied.time, sent: applied.sent, last_sent: applied.sent };
        self.authors.now = Author::of(at, applied);
        if let Op::Upload(Upload::Merge { ino, .. }) = &applied.op {
            // The model has no extents, so it cannot predict whether a merge is refused.
            return if applied.result.is_ok() { self.holds(*ino, &plain(applied)?) } else { Ok(()) };
        }
        if self.check_inode_collision(applied)? || self.check_replay_conflict(applied)? {
            return Ok(());
        }
        match &applied.op {
            Op::View(view) => self.view(view, &applied.result),
            Op::Upload(upload) => self.upload(at, upload, applied, plain),
            Op::Delete(delete) => self.delete(at, delete, &applied.result),
            Op::Lock(_) | Op::Session(_) => Ok(()),
        }
    }

    /// Whether a file has these bytes at these offsets.
    fn holds(&self, ino: Ino, pieces: &[(u64, Vec<u8>)]) -> Result<(), String> {
        let holds = self.inodes.get(&ino.0).is_some_and(|inode| {
            pieces
                .iter()
                .all(|(from, bytes)| inode.content.get(*from as usize..).is_some_and(|rest| rest.starts_with(bytes)))
        });
        if holds { Ok(()) } else { Err("the model has other bytes there".into()) }
    }

    /// The inode's state at a log position.
    pub fn version(&self, ino: u64, at: Position) -> Option<&Arc<Inode>> {
        self.version_since(ino, at).map(|(_, inode)| inode)
    }

    /// The position of the inode's last change up to `at`. Observing the inode at `at` proves no later position.
    pub fn last_change(&self, ino: u64, at: Position) -> Position {
        self.version_since(ino, at).map(|(from, _)| *from).unwrap_or_default()
    }

    fn version_since(&self, ino: u64, at: Position) -> Option<&(Position, Arc<Inode>)> {
        let versions = self.versions.get(&ino)?;
        versions[..versions.partition_point(|(from, _)| *from <= at)].last()
    }

    fn record_version(&mut self, at: Position, ino: u64) {
        if let Some(inode) = self.inodes.get(&ino) {
            let versions = self.versions.entry(ino).or_default();
            if versions.last().is_some_and(|(from, _)| *from == at) {
                versions.pop();
            }
            versions.push((at, Arc::new(inode.clone())));
        }
    }

    fn dir(&self, ino: Ino) -> Option<&Inode> {
        self.inodes.get(&ino.0).filter(|inode| inode.kind == FileKind::Dir && inode.nlink > 0)
    }

    fn named(&self, dir: Ino, name: &[u8]) -> Option<u64> {
        self.dir(dir)?.entries.get(name).copied()
    }

    fn view(&self, view: &View, result: &Result<Outcome, Refusal>) -> Result<(), String> {
        match (view, result) {
            (View::Lookup { dir, name }, Ok(Outcome::Entry(attr))) => match self.named(*dir, name.as_bytes()) {
                Some(ino) if ino == attr.ino.0 => self.check_attr(attr),
                other => Err(format!("found inode {}, the model has {other:?}", attr.ino.0)),
            },
            (View::Lookup { dir, name }, Err(Refusal::NotFound)) => match self.named(*dir, name.as_bytes()) {
                Some(ino) => Err(format!("found nothing, the model has inode {ino}")),
                None => Ok(()),
            },
            (View::Getattr { .. }, Ok(Outcome::Entry(attr)))
            | (View::Extents { .. }, Ok(Outcome::Extents { attr, .. })) => self.check_attr(attr),
            (View::Getattr { ino }, Err(_)) => match self.inodes.get(&ino.0) {
                Some(inode) if inode.nlink > 0 => Err("refused, though the model has the inode".into()),
                _ => Ok(()),
            },
            (View::Readdir { after: None, .. }, Ok(Outcome::Listing(listing))) => self.lists(listing),
            (View::Lookups { .. }, Ok(Outcome::Listing(found))) => {
                found.entries.iter().try_for_each(|entry| self.check_attr(&entry.attr))
            }
            (View::Walk { .. }, Ok(Outcome::Listings { listings, .. })) => {
                listings.iter().try_for_each(|listing| self.lists(listing))
            }
            _ => Ok(()),
        }
    }

    /// Compares a complete listing with the model. Partial listings are not checked.
    fn lists(&self, Listing { dir, entries, end, .. }: &Listing) -> Result<(), String> {
        if !end {
            return Ok(());
        }
        let listed: BTreeMap<Vec<u8>, u64> =
            entries.iter().map(|entry| (entry.name.as_bytes().to_vec(), entry.attr.ino.0)).collect();
        match self.dir(dir.ino).map(|dir| &dir.entries) {
            Some(known) if *known == listed => entries.iter().try_for_each(|entry| self.check_attr(&entry.attr)),
            known => Err(format!("listed {listed:?}, the model has {known:?}")),
        }
    }

    /// Compares attributes with the model.
    fn check_attr(&self, attr: &Attr) -> Result<(), String> {
        let Some(inode) = self.inodes.get(&attr.ino.0) else {
            return Err(format!("attributes of inode {}, which the model does not have", attr.ino.0));
        };
        let size = match inode.kind {
            FileKind::File => Some(inode.content.len() as u64),
            FileKind::Symlink => Some(inode.target_bytes),
            _ => None,
        };
        let wrong = attr.kind != inode.kind
            || attr.mode != inode.mode
            || attr.nlink != inode.nlink
            || size.is_some_and(|size| size != attr.size)
            || inode.times.is_some_and(|times| times.effective != Times { mtime: attr.mtime, ctime: attr.ctime });
        match wrong {
            true => Err(format!(
                "{attr:?}, the model has {:?} mode {:o} nlink {} size {size:?} {:?}",
                inode.kind, inode.mode, inode.nlink, inode.times
            )),
            false => Ok(()),
        }
    }

    fn check_verdict(&self, verdict: &Verdict, result: &Result<Outcome, Refusal>) -> Result<bool, String> {
        match (verdict, result) {
            (Verdict::Yes | Verdict::Either, Ok(_)) => Ok(true),
            (Verdict::No | Verdict::Either, Err(_)) => Ok(false),
            (Verdict::Yes, Err(refusal)) => Err(format!("refused ({refusal}), the model says yes")),
            (Verdict::No, Ok(outcome)) => Err(format!("done ({outcome:?}), the model says no")),
        }
    }

    fn upload(&mut self, at: Position, upload: &Upload, applied: &Applied, plain: Decrypt<'_>) -> Result<(), String> {
        let result = &applied.result;
        if matches!(result, Err(Refusal::QuotaExceeded | Refusal::NoSpace)) {
            return match upload {
                // The reservation may have been lost with the log.
                _ if at.epoch > FIRST_EPOCH => Ok(()),
                Upload::Write { reserved: true, .. } => {
                    Err("refused for the quota, though its writer was told yes".into())
                }
                Upload::Create { new, .. } if new.reserved => {
                    Err("refused for the quota, though room was reserved for it".into())
                }
                Upload::Write { .. } | Upload::Create { .. } | Upload::Clone { .. } => Ok(()),
                Upload::SetXattr { .. } if !applied.local => Ok(()),
                _ if applied.op.adds_unreserved_metadata() && *result == Err(Refusal::NoSpace) => Ok(()),
                _ => Err("refused for the quota, though it adds nothing".into()),
            };
        }
        match upload {
            Upload::Create { dir, name, new } => {
                let free = self.dir(*dir).is_some() && self.named(*dir, name.as_bytes()).is_none();
                if !self.check_verdict(if free { &Verdict::Yes } else { &Verdict::No }, result)? {
                    return Ok(());
                }
                let Ok(Outcome::Entry(attr)) = result else { return Err(format!("gave {result:?}")) };
                let is_of_lost_epoch = new.ino.is_some() && applied.seen.is_some_and(|seen| seen.epoch < at.epoch);
                if self.versions.contains_key(&attr.ino.0) && !is_of_lost_epoch {
                    return Err(format!("inode {} was used before", attr.ino.0));
                }
                let mut inode = Inode::new(new.kind, new.mode);
                inode.parent = dir.0;
                inode.modified(self.now);
                if new.kind == FileKind::Symlink {
                    inode.target_bytes = attr.size;
                }
                self.inodes.insert(attr.ino.0, inode);
                self.authors.change(attr.ino.0, None);
                self.put(at, dir.0, name.as_bytes(), attr.ino.0);
                self.record_version(at, attr.ino.0);
                self.check_attr(attr)
            }
            Upload::Link { ino, dir, name } => {
                let is_taken = self.dir(*dir).is_none() || self.named(*dir, name.as_bytes()).is_some();
                let verdict = self.may_change(*ino, |inode| inode.kind == FileKind::Dir || is_taken);
                if !self.check_verdict(&verdict, result)? {
                    return Ok(());
                }
                let Ok(Outcome::Entry(attr)) = result else { return Err(format!("gave {result:?}")) };
                let inode = self.inodes.get_mut(&ino.0).expect("it was judged to be there");
                inode.nlink += 1;
                inode.touched(self.now);
                self.put(at, dir.0, name.as_bytes(), ino.0);
                self.record_version(at, ino.0);
                self.check_attr(attr)
            }
            Upload::Rename { from_dir, from, to_dir, to, how } => {
                let verdict = self.may_rename((*from_dir, from.as_bytes()), (*to_dir, to.as_bytes()), *how);
                if !self.check_verdict(&verdict, result)? {
                    return Ok(());
                }
                let Ok(Outcome::Renamed { moved, .. }) = result else { return Err(format!("gave {result:?}")) };
                self.rename(at, (from_dir.0, from.as_bytes()), (to_dir.0, to.as_bytes()), *how);
                self.check_attr(moved)
            }
            Upload::Setattr { ino, change } => {
                let verdict = self.may_change(*ino, |inode| change.size.is_some() && inode.kind != FileKind::File);
                if !self.check_verdict(&verdict, result)? {
                    return Ok(());
                }
                let Ok(Outcome::Entry(attr)) = result else { return Err(format!("gave {result:?}")) };
                let inode = self.inodes.get_mut(&ino.0).expect("it was judged to be there");
                if change.size.is_some() || change.mode.is_some_and(|mode| mode != inode.mode) {
                    self.authors.change(ino.0, applied.seen);
                }
                if let Some(mode) = change.mode {
                    inode.mode = mode;
                }
                if let Some(size) = change.size {
                    Arc::make_mut(&mut inode.content).resize(size as usize, 0);
                    inode.modified(self.now);
                }
                if let (Some(mtime), Some(times)) = (change.mtime, &mut inode.times) {
                    for known in [&mut times.effective, &mut times.sent, &mut times.last_sent, &mut times.held] {
                        known.mtime = mtime;
                    }
                }
                inode.touched(self.now);
                self.record_version(at, ino.0);
                self.check_attr(attr)
            }
            Upload::Write { ino, at: place, .. } => {
                let verdict = self.may_change(*ino, |inode| inode.kind != FileKind::File);
                if !self.check_verdict(&verdict, result)? {
                    return Ok(());
                }
                let Ok(Outcome::Entry(attr)) = result else { return Err(format!("gave {result:?}")) };
                let pieces = plain(applied)?;
                let inode = self.inodes.get_mut(&ino.0).expect("it was judged to be there");
                let content = Arc::make_mut(&mut inode.content);
                let base = if *place == WriteAt::End { content.len() } else { 0 };
                for (offset, bytes) in &pieces {
                    put(content, base + *offset as usize, bytes);
                }
                self.writes.insert(at, (*place, pieces));
                inode.written(self.now);
                self.authors.change(ino.0, applied.seen);
                self.record_version(at, ino.0);
                self.check_attr(attr)
            }
            Upload::Fallocate { ino, offset, len, how } => {
                let verdict = self.may_change(*ino, |inode| inode.kind != FileKind::File);
                if !self.check_verdict(&verdict, result)? {
                    return Ok(());
                }
                let Ok(Outcome::Entry(attr)) = result else { return Err(format!("gave {result:?}")) };
                let inode = self.inodes.get_mut(&ino.0).expect("it was judged to be there");
                let content = Arc::make_mut(&mut inode.content);
                let (from, end) = (*offset as usize, (offset + len) as usize);
                if how.extends() && content.len() < end {
                    content.resize(end, 0);
                }
                let end = end.min(content.len());
                if how.clears() && from < end {
                    content[from..end].fill(0);
                }
                inode.written(self.now);
                self.authors.change(ino.0, applied.seen);
                self.record_version(at, ino.0);
                self.check_attr(attr)
            }
            Upload::Clone { from, to, to_offset } => {
                let is_other = |inode: &Inode| inode.kind != FileKind::File;
                let source = self.inodes.get(&from.ino.0).map(|inode| inode.content.clone()).unwrap_or_default();
                let start = (from.offset as usize).min(source.len());
                let part = &source[start..((from.offset + from.len) as usize).min(source.len()).max(start)];
                let end = *to_offset as usize + part.len();
                let overlaps =
                    from.ino == *to && from.offset < end as u64 && *to_offset < from.offset + part.len() as u64;
                let verdict = match (self.may_change(from.ino, is_other), self.may_change(*to, is_other)) {
                    (Verdict::No, _) | (_, Verdict::No) => Verdict::No,
                    (Verdict::Yes, Verdict::Yes) if overlaps => Verdict::No,
                    (Verdict::Yes, Verdict::Yes) => Verdict::Yes,
                    _ => Verdict::Either,
                };
                if !self.check_verdict(&verdict, result)? {
                    return Ok(());
                }
                let Ok(Outcome::Cloned { to: attr, len }) = result else { return Err(format!("gave {result:?}")) };
                if *len != part.len() as u64 {
                    return Err(format!("cloned {len} bytes, the model has {}", part.len()));
                }
                if *len > 0 {
                    let inode = self.inodes.get_mut(&to.0).expect("it was judged to be there");
                    put(Arc::make_mut(&mut inode.content), *to_offset as usize, part);
                    inode.written(self.now);
                    self.authors.change(to.0, applied.seen);
                    self.record_version(at, to.0);
                }
                self.check_attr(attr)
            }
            Upload::SetXattr { ino, name, .. } | Upload::RemoveXattr { ino, name } => {
                let sets = matches!(upload, Upload::SetXattr { .. });
                let verdict = self.may_change(*ino, |inode| name != TEST_XATTR || (!sets && inode.mark.is_none()));
                if !self.check_verdict(&verdict, result)? {
                    return Ok(());
                }
                let Ok(Outcome::Entry(attr)) = result else { return Err(format!("gave {result:?}")) };
                let mark = plain(applied)?.pop().map(|(_, value)| value);
                let inode = self.inodes.get_mut(&ino.0).expect("it was judged to be there");
                inode.mark = mark;
                inode.touched(self.now);
                self.record_version(at, ino.0);
                self.check_attr(attr)
            }
            Upload::SetAcl { .. } | Upload::Accessed { .. } | Upload::Merge { .. } => Ok(()),
        }
    }

    fn delete(&mut self, at: Position, delete: &Delete, result: &Result<Outcome, Refusal>) -> Result<(), String> {
        let (dir, name, is_rmdir) = match delete {
            Delete::Unlink { dir, name } => (dir, name, false),
            Delete::Rmdir { dir, name } => (dir, name, true),
        };
        let found = self.named(*dir, name.as_bytes());
        let may = found.and_then(|ino| self.inodes.get(&ino)).is_some_and(|inode| match is_rmdir {
            true => inode.kind == FileKind::Dir && inode.entries.is_empty(),
            false => inode.kind != FileKind::Dir,
        });
        if !self.check_verdict(if may { &Verdict::Yes } else { &Verdict::No }, result)? {
            return Ok(());
        }
        let Ok(Outcome::Removed(attr)) = result else { return Err(format!("gave {result:?}")) };
        let ino = found.expect("it was judged to be there");
        self.take(at, dir.0, name.as_bytes());
        self.drop_name(at, ino);
        if attr.ino.0 != ino {
            return Err(format!("removed inode {}, the model has {ino}", attr.ino.0));
        }
        // The attributes of a removed directory are not checked.
        if is_rmdir { Ok(()) } else { self.check_attr(attr) }
    }

    /// Predicts whether a change to an inode succeeds. An unlinked inode may already be freed.
    fn may_change(&self, ino: Ino, is_refused: impl Fn(&Inode) -> bool) -> Verdict {
        match self.inodes.get(&ino.0) {
            Some(inode) if is_refused(inode) => Verdict::No,
            Some(inode) if inode.nlink == 0 => Verdict::Either,
            Some(_) => Verdict::Yes,
            None => Verdict::No,
        }
    }

    fn may_rename(&self, from: (Ino, &[u8]), to: (Ino, &[u8]), how: RenameHow) -> Verdict {
        let (Some(moved), true) = (self.named(from.0, from.1), self.dir(to.0).is_some()) else { return Verdict::No };
        let other = self.named(to.0, to.1);
        let (moved_is_dir, other_is_dir) = (self.is_dir(moved), other.is_some_and(|ino| self.is_dir(ino)));
        if moved_is_dir && self.is_below(to.0.0, moved) {
            return Verdict::No;
        }
        let may = match (how, other) {
            (RenameHow::Exchange, None) => false,
            (RenameHow::Exchange, Some(other)) => !(other_is_dir && self.is_below(from.0.0, other)),
            (RenameHow::NoReplace, other) => other.is_none(),
            (RenameHow::Replace, None) => true,
            (RenameHow::Replace, Some(other)) if other == moved => true,
            (RenameHow::Replace, Some(other)) => {
                moved_is_dir == other_is_dir && self.inodes.get(&other).is_some_and(|inode| inode.entries.is_empty())
            }
        };
        if may { Verdict::Yes } else { Verdict::No }
    }

    fn is_dir(&self, ino: u64) -> bool {
        self.inodes.get(&ino).is_some_and(|inode| inode.kind == FileKind::Dir)
    }

    /// Whether `ino` is `above` or one of its descendants.
    fn is_below(&self, mut ino: u64, above: u64) -> bool {
        loop {
            if ino == above {
                return true;
            }
            match self.inodes.get(&ino) {
                Some(inode) if inode.parent != 0 => ino = inode.parent,
                _ => return false,
            }
        }
    }

    fn rename(&mut self, at: Position, from: (u64, &[u8]), to: (u64, &[u8]), how: RenameHow) {
        let moved = self.inodes[&from.0].entries[from.1];
        let other = self.inodes[&to.0].entries.get(to.1).copied();
        if other == Some(moved) {
            return;
        }
        self.take(at, from.0, from.1);
        if let Some(other) = other {
            self.take(at, to.0, to.1);
            match how {
                RenameHow::Exchange => {
                    self.put(at, from.0, from.1, other);
                    self.moved(at, other);
                }
                _ => self.drop_name(at, other),
            }
        }
        self.put(at, to.0, to.1, moved);
        self.moved(at, moved);
    }

    /// Updates the ctime of a renamed inode.
    fn moved(&mut self, at: Position, ino: u64) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        inode.touched(self.now);
        self.record_version(at, ino);
    }

    /// Adds a directory entry. A subdirectory raises the parent's link count.
    fn put(&mut self, at: Position, dir: u64, name: &[u8], ino: u64) {
        let is_dir = self.is_dir(ino);
        let parent = self.inodes.get_mut(&dir).expect("the caller looked");
        parent.entries.insert(name.to_vec(), ino);
        self.authors.name(dir, name);
        parent.nlink += u32::from(is_dir);
        parent.modified(self.now);
        if let Some(inode) = self.inodes.get_mut(&ino).filter(|_| is_dir) {
            inode.parent = dir;
        }
        self.record_version(at, dir);
    }

    fn take(&mut self, at: Position, dir: u64, name: &[u8]) {
        let parent = self.inodes.get_mut(&dir).expect("the caller looked");
        let Some(ino) = parent.entries.remove(name) else { return };
        parent.modified(self.now);
        if self.is_dir(ino) {
            self.inodes.get_mut(&dir).expect("the caller looked").nlink -= 1;
        }
        self.record_version(at, dir);
    }

    fn drop_name(&mut self, at: Position, ino: u64) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        match inode.kind {
            FileKind::Dir => inode.nlink = 0,
            _ => inode.nlink -= 1,
        }
        inode.touched(self.now);
        self.record_version(at, ino);
    }
}
