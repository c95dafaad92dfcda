//! Finds the remote deletions that need no hold: those by `kfs restore --delete`, and those that this user has confirmed.
//!
//! A machine records the inodes of a confirmed deletion in an extended attribute of the user's home. Other users can
//! neither read nor write it.

use crate::model::{Items, RelPath, Side};
use crate::plan::{Action, Step};
use crate::remote::Namespaces;
use kfs_client::reply::Xattrs;
use kfs_engines::error::Result;
use kfs_engines::remote::Tree;
use proto::Ino;
use proto::chunk::ValuePurpose;
use proto::message::{AttrChange, FeedRequest, FeedResponse, Op, Upload, View, XattrHow};
use std::collections::BTreeSet;

const XATTR: &[u8] = b"user.kfs.confirmed-deletions";
/// These fit the limits for an attribute. The records of earlier confirmations get less room.
const MAX_RANGES: usize = 3000;
const MAX_EARLIER_RANGES: usize = 150;
/// Another machine may know a deleted tree under an earlier path, so some inner directories are recorded too.
const MAX_INNER_DIRS: usize = 50;

/// The first and the last inode of each.
type Ranges = Vec<(u64, u64)>;

#[derive(Default)]
pub struct Deliberate {
    /// The last plan's deletions that need no hold.
    paths: BTreeSet<RelPath>,
    /// The inodes that the user has confirmed, until the server has their record.
    unrecorded: BTreeSet<u64>,
}

impl Deliberate {
    pub async fn observe(&mut self, items: &Items, actions: &[Action], remote: &Namespaces) -> Result<()> {
        let deletions = actions.iter().filter(|action| action.step == Step::Delete(Side::Local));
        let deleted =
            Vec::from_iter(deletions.filter_map(|it| Some((&it.path, items[&it.path].before(Side::Remote)?))));
        let files = deleted.iter().filter(|(_, node)| !node.is_dir()).map(|(_, node)| node.ino());
        let record = async { if deleted.is_empty() { Ok(Ranges::new()) } else { read(&remote.home()).await } };
        let (restored, ranges) = tokio::try_join!(deleted_by_restore(files.collect(), remote), record)?;
        let is_recorded = |ino: u64| ranges.iter().any(|(first, last)| (*first..=*last).contains(&ino));
        let is_confirmed = |path: &RelPath| {
            path.ancestry()
                .filter_map(|path| items.get(&path)?.before(Side::Remote))
                .any(|node| is_recorded(node.id.ino))
        };
        let deliberate = deleted.iter().filter(|(path, node)| restored.contains(&node.ino()) || is_confirmed(path));
        self.paths = deliberate.map(|(path, _)| RelPath::clone(path)).collect();
        Ok(())
    }

    pub fn has(&self, path: &RelPath) -> bool {
        self.paths.contains(path)
    }

    /// Notes the deletions that the user has confirmed, and that run now. A directory stands for its content.
    pub fn confirm(&mut self, items: &Items, paths: &BTreeSet<&RelPath>) {
        // A share's files are the members' too, so each machine asks before it deletes its copy of a whole share.
        // The directories above a share with members stay, so their record would cover later deletions too.
        let is_share = |dir: &RelPath| items[dir].base.as_ref().is_some_and(|it| it.share().is_some());
        let shares = BTreeSet::from_iter(paths.iter().copied().filter(|dir| is_share(dir)).cloned());
        let is_private = |path: &&RelPath| !path.is_within_any(&shares) && !path.has_below(&shares);
        let paths = BTreeSet::from_iter(paths.iter().copied().filter(is_private));
        let old = |path: &&RelPath| items[*path].before(Side::Remote);
        let (inner, tops): (Vec<_>, Vec<_>) = paths.iter().partition(|path| paths.contains(&path.parent()));
        let dirs = inner.into_iter().filter_map(old).filter(|node| node.is_dir()).take(MAX_INNER_DIRS);
        self.unrecorded.extend(tops.into_iter().filter_map(old).chain(dirs).map(|node| node.id.ino));
    }

    /// Tells the user's other machines. Without the record, they only ask again.
    pub async fn record(&mut self, remote: &Namespaces, root: Option<Ino>) {
        if let Some(ino) = root.filter(|_| !self.unrecorded.is_empty())
            && write(&remote.home(), &self.unrecorded).await.is_ok()
        {
            self.unrecorded.clear();
            // The machines that are already holding these deletions scan again.
            let touch = Upload::Setattr { ino, change: AttrChange::default() };
            let _ = remote.top.tree.call("/".as_ref(), Op::Upload(touch)).await;
        }
    }
}

async fn deleted_by_restore(files: BTreeSet<Ino>, remote: &Namespaces) -> Result<BTreeSet<Ino>> {
    let (files, mut found) = (Vec::from_iter(files), BTreeSet::new());
    let namespaces = files.chunk_by(|one, next| one.namespace() == next.namespace());
    for files in namespaces.flat_map(|files| files.chunks(FeedRequest::MAX_FILES)) {
        let request = FeedRequest::DeletedByRestore { files: files.to_vec() };
        if let FeedResponse::Files(deleted) = remote.of(files[0]).client.requests().query_feed(request).await? {
            found.extend(deleted);
        }
    }
    Ok(found)
}

/// A damaged record counts as empty.
async fn read(home: &Tree) -> Result<Ranges> {
    let all: Xattrs = home.ask("/".as_ref(), Op::View(View::Xattrs { ino: home.root })).await?;
    let Some((_, value)) = all.into_iter().find(|(name, _)| name.as_slice() == XATTR) else { return Ok(Ranges::new()) };
    Ok(proto::msgpack::decode(&home.session.decrypt_xattr(value).unwrap_or_default()).unwrap_or_default())
}

async fn write(home: &Tree, inodes: &BTreeSet<u64>) -> Result<()> {
    let sorted = Vec::from_iter(inodes.iter().copied());
    let runs = sorted.chunk_by(|one, next| one + 1 == *next).map(|run| (run[0], run[run.len() - 1])).take(MAX_RANGES);
    let earlier = read(home).await?.into_iter().filter(|(first, _)| !inodes.contains(first)).take(MAX_EARLIER_RANGES);
    let plain = rmp_serde::to_vec(&Ranges::from_iter(runs.chain(earlier)))?;
    let value = home.session.encrypt(ValuePurpose::Xattr, &plain);
    let change = Upload::SetXattr { ino: home.root, name: XATTR.to_vec(), value, how: XattrHow::Set };
    Ok(home.call("/".as_ref(), Op::Upload(change)).await.map(drop)?)
}
