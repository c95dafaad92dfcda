//! Moves a folder into a new share: copies it, exchanges it for a link in one step, and removes the original.
//!
//! All progress is on the server, so the command can be killed anywhere and run again. Until the exchange the folder is
//! untouched; from then on the share holds everything.

mod adopt;

pub use adopt::{adopt, finish_adoption};

use super::fill::Fill;
use super::inventory::{Inventory, Item, nested};
use super::space::{Disk, HistoryCost};
use super::{privacy, writers};
use crate::error::{self, Context, Error, Hint, Kind, Result, bail, ensure, message};
use crate::remote::place::{is_link_target, lookup, path_of};
use crate::remote::session::SessionError;
use crate::remote::{RemoteError, Tree, moved_name, names, pipeline};
use crate::report::Reporter;
use indicatif::BinaryBytes;
use kfs_base::escape::shown;
use kfs_client::reply::Statfs;
use proto::message::{
    Attr, CopyPass, Delete, Extension, FileKind, HistoryRequest, Mark, NewInode, Op, Refusal, Relocate, RenameHow,
    Role, SessionOp, ShareInfo, Upload, View, When,
};
use proto::{Ino, Name};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The most attempts to copy and commit the folder. Each copies what changed during the one before.
const MAX_PASSES: u32 = 6;
const PAUSE: Duration = Duration::from_millis(200);
const MAX_WAIT: Duration = Duration::from_hours(24);

/// The folder at one mark.
struct Folder<'a> {
    home: &'a Tree,
    path: &'a Path,
    mark: Mark,
    inventory: Inventory,
    cost: HistoryCost,
    /// See [`Relocate::Begin`].
    linked: BTreeSet<Ino>,
    /// Symlinks whose targets start by leaving the folder.
    outward_links: Vec<PathBuf>,
}

/// Copies the folder into a share and replaces it with a link. Returns the share, and the original tree for
/// [`discard`].
pub async fn into_share(
    home: &Tree,
    path: &OsStr,
    name: Option<Name>,
    shares: &[ShareInfo],
    reporter: &dyn Reporter,
) -> Result<(ShareInfo, Inventory)> {
    let entry = names(path)?.pop().context("the root cannot be shared; share a folder in it")?;
    let (dir, mark) = tokio::join!(home.resolve(path), home.session.mark_now());
    let dir = dir?;
    ensure!(dir.kind == FileKind::Dir, "{} is not a folder; put it into a folder and share that", shown(path));
    let owned = || shares.iter().filter(|share| share.role == Some(Role::Owner) && share.transferred_to.is_none());
    let unfinished = owned().find(|share| share.origin == dir.ino);
    let name = name.or_else(|| unfinished.map(|share| share.name.clone())).unwrap_or_else(|| entry.clone());
    if let Some(other) = owned().find(|share| share.name == name && share.origin != dir.ino) {
        bail!(message!("{} is another folder", path_of(other)).with_hint(Hint::ChooseShareName));
    }
    if let Some(share) = unfinished.filter(|share| share.name != name) {
        let conflict =
            message!("{} is partly copied to {}, which `kfs unshare --delete` removes", shown(path), path_of(share));
        bail!(conflict.with_hint(Hint::KeepShareName));
    }
    let mut folder = Folder::read(home, Path::new(path), &dir, mark?, reporter).await?;
    folder.preflight(unfinished.is_some(), reporter).await?;
    privacy::confirm_private_entries(&dir, &folder.inventory, reporter).await?;
    let share = home.session.account(|it| it.create_share(&name, dir.ino)).await?;
    let shared = path_of(&share);
    let unfinished = format!(
        "{} is not shared yet (run this command again, or delete the copy {shared} with `kfs unshare --delete`)",
        shown(path)
    );
    let mut cause = "";
    for number in 0..MAX_PASSES {
        tokio::time::sleep(PAUSE * number).await;
        let Err(error) = folder.pass(&share, &entry, reporter).await else {
            for link in &folder.outward_links {
                reporter
                    .notice(format!("warning: the symlink {} leads out of the share; change its target", shown(link)));
            }
            return Ok((share, folder.inventory));
        };
        cause = match refusal(&error) {
            Some(Refusal::Conflict | Refusal::Overtaken) => "keeps changing",
            Some(Refusal::WouldBlock) => "has locked files",
            None if error.kind() == Kind::Expired => "keeps changing",
            Some(Refusal::QuotaExceeded | Refusal::NoSpace) => {
                cancel(home, &share, reporter).await?;
                bail!("cannot copy {}: {error}; nothing was shared, so free some space and try again", shown(path));
            }
            Some(Refusal::Cancelled | Refusal::Stale | Refusal::NotFound) => {
                bail!("{} was moved, or another `kfs share` took over; see `kfs shares`", shown(path))
            }
            _ => {
                return Err(error.context(unfinished));
            }
        };
    }
    bail!("{unfinished}: it {cause}; stop the programs that use it")
}

/// Removes the tree that a committed share has replaced, if it still exists.
pub async fn remove_original(home: &Tree, share: &ShareInfo, reporter: &dyn Reporter) -> Result<()> {
    let Some(origin) = origin_of(home, share).await?.filter(|origin| origin.parent.is_some()) else { return Ok(()) };
    let name = moved_name(share.namespace);
    let original = Inventory::read(home, OsStr::from_bytes(name.as_bytes()).as_ref(), origin, reporter).await?;
    // History may have grown since the command was interrupted.
    let usage = home.session.manage(HistoryRequest::Usage).await?;
    HistoryCost::measure(&home.session, &usage, &original).await?.check(home).await?;
    discard(home, share, &original, reporter).await
}

/// [`remove_original`] for a tree that has just been listed and checked.
pub async fn discard(home: &Tree, share: &ShareInfo, original: &Inventory, reporter: &dyn Reporter) -> Result<()> {
    // Set a mark, to separate these removals from those that the user made before sharing.
    let (origin, mark) = tokio::join!(origin_of(home, share), home.session.find_mark(When::Now));
    let Some(dir) = origin?.and_then(|origin| origin.parent) else { return Ok(()) };
    mark?;
    original.remove(Some(Relocate::Discard), reporter).await?;
    home.session.request(Op::Delete(Delete::Rmdir { dir, name: moved_name(share.namespace) }), None).await?;
    Ok(home.session.request(Op::Session(SessionOp::Sync), None).await.map(drop)?)
}

/// Deletes an unfinished share.
pub async fn cancel(home: &Tree, share: &ShareInfo, reporter: &dyn Reporter) -> Result<()> {
    // Begin a new copy pass, which keeps another command from committing the half-deleted copy.
    let guard = match begin(home, share.origin, share, Vec::new(), reporter).await {
        Err(SessionError::Refused(Refusal::Stale)) => None,
        pass => Some(Relocate::Copy(pass?)),
    };
    let is_unfinished = |now: &ShareInfo| now.namespace == share.namespace && !now.is_committed;
    ensure!(
        home.session.shares().await?.iter().any(is_unfinished),
        "another command has changed {}; see `kfs shares`",
        path_of(share)
    );
    let copy = home.in_share(share.namespace, 0).await?;
    read_share(&copy, share, reporter).await?.remove(guard, reporter).await?;
    if let Some(dir) = origin_of(home, share).await?.and_then(|origin| origin.parent) {
        remove_spare_link(home, dir, share).await?;
    }
    home.close_shares().await;
    Ok(home.session.account(|it| it.delete_share(share.namespace)).await?)
}

impl<'a> Folder<'a> {
    /// Lists the folder at `mark`. Fails if it cannot become a share.
    async fn read(
        home: &'a Tree,
        path: &'a Path,
        dir: &Attr,
        mark: Mark,
        reporter: &dyn Reporter,
    ) -> Result<Folder<'a>> {
        let tree = home.at(mark);
        let read_top = async {
            let mut top = tree.entry(path.as_os_str(), Op::View(View::Getattr { ino: dir.ino })).await?;
            privacy::inherit(&tree, path.as_os_str(), &mut top).await?;
            error::ok(top)
        };
        let listing = Inventory::read(&tree, path, dir.clone(), reporter);
        let (top, inventory, usage) = tokio::join!(read_top, listing, home.session.manage(HistoryRequest::Usage));
        let top = top?;
        let mut inventory = inventory?;
        inventory.top = top;
        let mut link_counts = BTreeMap::<Ino, u32>::new();
        let parentless = || inventory.items().filter(|node| node.attr.parent.is_none());
        parentless().for_each(|node| *link_counts.entry(node.attr.ino).or_default() += 1);
        if let Some(node) = parentless().find(|node| link_counts[&node.attr.ino] < node.attr.nlink) {
            bail!("{} has a hard link outside the folder; replace it with a copy first", shown(path.join(node.path)));
        }
        ensure!(
            link_counts.len() <= Relocate::MAX_LINKED,
            "{} has over {} files with hard links across directories; share an empty folder and move them into it",
            shown(path),
            Relocate::MAX_LINKED
        );
        let check_symlink = async |node: Item<'_>| {
            let (target, link) = (tree.readlink(node.attr.ino).await?, path.join(node.path));
            ensure!(!is_link_target(&target), nested(&link));
            let steps_up = target.split(|byte| *byte == b'/').take_while(|part| *part == b"..").count();
            Ok((steps_up >= node.path.iter().count()).then_some(link))
        };
        let symlinks = inventory.items().filter(|node| node.attr.kind == FileKind::Symlink);
        let outward_links = pipeline(symlinks.map(&check_symlink)).await?.into_iter().flatten().collect();
        let cost = HistoryCost::measure(&home.session, &usage?, &inventory).await?;
        Ok(Folder { home, path, mark, inventory, cost, linked: link_counts.into_keys().collect(), outward_links })
    }

    async fn check_quota(&self) -> Result<()> {
        let Statfs { bytes_total, bytes_used, inodes_total, inodes_used } =
            self.home.ask(self.path.as_os_str(), Op::View(View::Statfs)).await?;
        let needed = self.inventory.usage();
        let lack = match (bytes_total.saturating_sub(bytes_used), inodes_total.saturating_sub(inodes_used)) {
            (bytes, _) if bytes < needed.bytes => {
                // The server reports the free quota or the free disk space, whichever is smaller.
                let (needed, free) = (BinaryBytes(needed.bytes), BinaryBytes(bytes));
                format!("{needed}, but the server's disk or your quota has only {free} free")
            }
            // The link to the share needs one more inode.
            (_, inodes) if inodes <= needed.inodes => {
                format!("{} inodes, but your quota has only {inodes} free", needed.inodes + 1)
            }
            _ => return Ok(()),
        };
        bail!(
            "sharing {} needs space for a temporary copy of {lack}; delete files, or share an empty folder and move them \
             into it",
            shown(self.path)
        )
    }

    /// Refuses a move that would do harm, before anything is copied.
    async fn preflight(&self, is_resumed: bool, reporter: &dyn Reporter) -> Result<()> {
        let session = &self.home.session;
        let context = || format!("cannot share {}", shown(self.path));
        let check_space = async {
            let (quota, disk, history) =
                tokio::join!(self.check_quota(), Disk::measure(session), self.cost.check(self.home));
            if !is_resumed {
                quota?;
                disk?.check(self.inventory.usage().bytes).with_context(context)?;
            }
            history.with_context(context)
        };
        let wait = async { writers::wait(session, &self.inventory, reporter).await.with_context(context) };
        tokio::try_join!(check_space, wait).map(drop)
    }

    /// Brings the copy up to date and commits it. `entry` is the folder's name in its parent.
    async fn pass(&mut self, share: &ShareInfo, entry: &Name, reporter: &dyn Reporter) -> Result<()> {
        let (home, guarded) = (self.home, self.linked.clone());
        let start = async {
            let pass = begin(home, share.origin, share, guarded.iter().copied().collect(), reporter).await?;
            error::ok((pass, home.session.mark_now().await?))
        };
        let (started, copy) = tokio::join!(start, Box::pin(home.in_share(share.namespace, 0)));
        let (pass, mark) = started?;
        if mark != self.mark {
            *self = Folder::read(home, self.path, &self.inventory.top, mark, reporter).await?;
        }
        ensure!(self.linked.is_subset(&guarded), SessionError::Refused(Refusal::Conflict));
        Fill::new(home, mark, &self.inventory, &copy?, pass).run(reporter).await?;
        self.commit(share, pass, entry, reporter).await
    }

    async fn commit(&self, share: &ShareInfo, pass: CopyPass, entry: &Name, reporter: &dyn Reporter) -> Result<()> {
        let (session, from) = (&self.home.session, moved_name(share.namespace));
        let Some(dir) = self.inventory.top.parent else { bail!(SessionError::wrong_reply()) };
        let copy = self.home.in_share(share.namespace, 0).await?.session;
        // The guarded create below proves that this mark precedes any commit.
        let (history, copied, removed) = tokio::join!(
            self.cost.check(self.home),
            copy.find_mark(When::Now),
            remove_spare_link(self.home, dir, share)
        );
        history?;
        removed?;
        let copied = copied?.ok_or_else(SessionError::wrong_reply)?;
        let new = new_link(self.home, share, &self.inventory.top).await?;
        let create = Upload::Create { dir, name: from.clone(), new };
        let link: Attr = session.ask(Op::Upload(create), Some(Extension::Relocate(Relocate::Copy(pass)))).await?;
        // An interrupted command has registered its own link, and the folder has moved since.
        if link.folder_of().is_none() {
            self.home.set_folder(share.namespace, link.ino).await?;
        }
        // What earlier passes copied is not the share's history.
        copy.manage(HistoryRequest::Purge { before: Some(copied) }).await?;
        // Last, so that programs have the least time to open another file.
        if let Err(error) = writers::wait(session, &self.inventory, reporter).await {
            remove_spare_link(self.home, dir, share).await?;
            return Err(error);
        }
        let exchange = Upload::Rename { from_dir: dir, from, to_dir: dir, to: entry.clone(), how: RenameHow::Exchange };
        let committed = session.request(Op::Upload(exchange), Some(Extension::Relocate(Relocate::Commit(pass)))).await;
        if matches!(committed, Err(SessionError::Refused(refusal)) if refusal != Refusal::Cancelled) {
            remove_spare_link(self.home, dir, share).await?;
        }
        Ok(committed.map(drop)?)
    }
}

/// The link that replaces the folder `top`.
async fn new_link(home: &Tree, share: &ShareInfo, top: &Attr) -> Result<NewInode, SessionError> {
    Ok(NewInode { uid: top.uid, gid: top.gid, ..home.new_folder(share).await? })
}

/// Waits while the server guards as many other moves as it can.
async fn begin(
    home: &Tree,
    dir: Ino,
    share: &ShareInfo,
    linked: Vec<Ino>,
    reporter: &dyn Reporter,
) -> Result<CopyPass, SessionError> {
    let pass = CopyPass::new(dir, share.namespace, u64::from_le_bytes(proto::seal::random()));
    let begin = Extension::Relocate(Relocate::Begin { pass, linked });
    for attempt in 0..MAX_WAIT.as_secs() {
        match home.session.request(Extension::CARRIER, Some(begin.clone())).await {
            Err(SessionError::Refused(Refusal::WouldBlock)) => {}
            begun => return begun.map(|_| pass),
        }
        if attempt == 0 {
            reporter.notice("waiting for one of your other `kfs share` commands to finish".to_owned());
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    Err(SessionError::failed("your other `kfs share` commands are still running; repeat this one after them"))
}

async fn read_share(copy: &Tree, share: &ShareInfo, reporter: &dyn Reporter) -> Result<Inventory> {
    Inventory::read(copy, path_of(share).as_ref(), copy.resolve(OsStr::new("/")).await?, reporter).await
}

/// The directory from which the share was made, if it still exists.
async fn origin_of(home: &Tree, share: &ShareInfo) -> Result<Option<Attr>, RemoteError> {
    if share.origin.namespace() != home.root.namespace() {
        return Ok(None);
    }
    match home.entry(OsStr::new("(directory)"), Op::View(View::Getattr { ino: share.origin })).await {
        Err(RemoteError::NotFound { .. }) => Ok(None),
        origin => origin.map(Some),
    }
}

/// Removes the link of a commit that did not happen.
async fn remove_spare_link(home: &Tree, dir: Ino, share: &ShareInfo) -> Result<(), SessionError> {
    let name = moved_name(share.namespace);
    if lookup(&home.session, dir, &name).await?.is_some_and(|attr| attr.kind == FileKind::Symlink) {
        home.session.request(Op::Delete(Delete::Unlink { dir, name }), None).await?;
    }
    Ok(())
}

fn refusal(error: &Error) -> Option<Refusal> {
    match error.kind() {
        Kind::Refused(refusal) => Some(refusal),
        _ => None,
    }
}
