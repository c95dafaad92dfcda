//! Finds the private directories that have taken the place of a share, whose members would wait for new files forever.
//!
//! No removal has to cooperate, so the check covers every interface and older releases. `kfs share` records each link's
//! inode and path in an extended attribute of the home. Once the link has left that path, history supplies its
//! later ones.

use super::is_own;
use crate::history::renames::path_of;
use crate::history::{original, versions};
use crate::remote::place::{self, link_target, share_path};
use crate::remote::{Tree, is_connection_failure, names, pipeline};
use anyhow::Result;
use bytes::Bytes;
use indicatif::ProgressBar;
use kfs_sys::text::{quoted, shown};
use proto::chunk::{SealedValue, ValuePurpose};
use proto::message::{
    Attr, FileKind, HistoryRequest, Mark, Op, Outcome, Role, ShareInfo, Upload, View, When, XattrHow,
};
use proto::{Ino, Position, Time};
use serde::{Deserialize, Serialize};
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use tokio::sync::OnceCell;

const XATTR_PREFIX: &str = "user.kfs.share-link.";
const ROOT: &str = "/";
const MAX_PATHS: usize = 16;

/// A path at which a share was, before its link was removed or renamed. It displays as the warning about a directory there.
#[derive(Clone)]
pub struct Place {
    pub share: ShareInfo,
    pub path: OsString,
    /// The link's path, unless it is gone.
    pub moved_to: Option<OsString>,
}

/// What the home records about one share.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Record {
    /// The link and the position of its creation, unless the link is known to be gone.
    link: Option<(Ino, Position)>,
    /// The link's paths, oldest first.
    paths: Vec<OsString>,
}

/// One check of a home.
struct Search<'a> {
    home: &'a Tree,
    /// Finding the primary links walks the whole home, so all shares use one walk.
    links: OnceCell<Vec<(Ino, Bytes)>>,
    oldest_links: OnceCell<Vec<(Ino, Bytes)>>,
}

/// The private directories in the places of the user's shares.
pub async fn displaced(home: &Tree) -> Result<Vec<Place>> {
    taken(home, vacated(home).await?).await
}

/// The former places of the shares that have members. This takes one request if the user has no shares.
pub async fn vacated(home: &Tree) -> Result<Vec<Place>> {
    let mut shares = home.session.shares().await?;
    shares.retain(|share| is_own(share, home.root) && !share.members.is_empty());
    if shares.is_empty() {
        return Ok(Vec::new());
    }
    let Outcome::Xattrs(xattrs) = home.call(ROOT.as_ref(), Op::View(View::Xattrs { ino: home.root })).await? else {
        return Ok(Vec::new());
    };
    let search = Search { home, links: OnceCell::new(), oldest_links: OnceCell::new() };
    let check = async |share: &ShareInfo| {
        let value =
            xattrs.iter().find(|(name, _)| name.as_slice() == xattr_name(share)).map(|(_, value)| value.clone());
        let Record { link, mut paths } = Box::pin(search.refresh(share, value)).await?;
        let moved_to = link.and_then(|_| paths.pop());
        let place = |path| Place { share: share.clone(), path, moved_to: moved_to.clone() };
        Ok(Vec::from_iter(paths.into_iter().map(place)))
    };
    let mut places = pipeline(shares.iter().map(&check)).await?.concat();
    places.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(places)
}

/// Those of the `vacated` places that a directory has now.
pub async fn taken(home: &Tree, vacated: Vec<Place>) -> Result<Vec<Place>> {
    let mut taken = Vec::new();
    for place in vacated {
        if home.find(&place.path).await?.is_some_and(|attr| attr.kind == FileKind::Dir) {
            taken.push(place);
        }
    }
    Ok(taken)
}

/// The place that the directory at `path` has taken.
pub(super) async fn displaced_at(home: &Tree, path: &OsStr) -> Result<Option<Place>> {
    let path = crate::remote::path_of(&names(path)?);
    let mut places = vacated(home).await?;
    places.retain(|place| place.path == path);
    Ok(taken(home, places).await?.into_iter().max_by_key(|place| place.share.namespace))
}

/// Records the link at `path`, and drops its earlier paths. After a failure, as at a full quota, a later check searches for the link.
pub(super) async fn remember(home: &Tree, share: &ShareInfo, path: &OsStr) {
    if let Ok(names) = names(path)
        && let Ok(Some(record)) = Record::of_link_at(home, share, &crate::remote::path_of(&names)).await
    {
        let _ = record.save(home, share).await;
    }
}

/// Drops the record of a deleted share, if there is one.
pub(super) async fn forget(home: &Tree, share: &ShareInfo) {
    let _ = home.call(ROOT.as_ref(), Op::Upload(Upload::RemoveXattr { ino: home.root, name: xattr_name(share) })).await;
}

impl Place {
    /// Whether a change of the tree at `target` can reach this place.
    pub fn overlaps(&self, target: &Path) -> bool {
        let target = Path::new(ROOT).join(target);
        target.starts_with(&self.path) || Path::new(&self.path).starts_with(target)
    }

    /// What is wrong if a directory has this place.
    pub fn problem(&self) -> String {
        let path = shown(&self.path);
        let share = place::path_of(&self.share);
        format!("{path} is a private directory in the place of the share {share}, so the members do not get its files")
    }

    pub fn remedy(&self) -> String {
        let path = quoted(&self.path);
        if let Some(folder) = self.moved_to.as_ref().map(quoted) {
            let keep = format!("to keep them private, run `kfs share --primary {folder}`");
            return match self.share.role {
                Some(Role::Owner) => {
                    format!(
                        "to replace the share's files, now at {folder}, with them, run `kfs share --adopt {path}`; {keep}"
                    )
                }
                _ => format!("write to {folder} instead; {keep}"),
            };
        }
        let end = match &self.share.members[..] {
            _ if self.share.role != Some(Role::Owner) => {
                let share = quoted(OsStr::from_bytes(&share_path(&self.share)));
                return format!("write to the share instead, or run `kfs leave {share}`");
            }
            [only] => format!("`kfs unshare {path} {}`", quoted(only.user.name.as_str())),
            _ => format!("`kfs unshare {path} USER` for each member"),
        };
        format!("to replace the share's files with them, run `kfs share --adopt {path}`; to end the share, run {end}")
    }
}

impl fmt::Display for Place {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}; {}", self.problem(), self.remedy())
    }
}

impl Search<'_> {
    /// Updates the share's stored record, and returns it.
    async fn refresh(&self, share: &ShareInfo, value: Option<SealedValue>) -> Result<Record> {
        let stored = match value {
            Some(value) => proto::msgpack::decode::<Record>(&self.home.session.decrypt_xattr(value).await?).ok(),
            None => None,
        };
        let record = match stored.clone() {
            Some(record) => self.update(share, record).await?,
            None => self.discover(share).await?,
        };
        if stored.as_ref() != Some(&record) {
            // Without the record, the next check only takes longer.
            let _ = record.save(self.home, share).await;
        }
        Ok(record)
    }

    async fn update(&self, share: &ShareInfo, mut record: Record) -> Result<Record> {
        let home = self.home;
        if let Some((link, created)) = record.link {
            if let Some(path) = record.paths.last()
                && home.find(path).await?.is_some_and(|attr| attr.ino == link)
            {
                return Ok(record);
            }
            if let Some(attr) = home.linked_inode(ROOT.as_ref(), link).await? {
                record.follow(home, link, path_of(home, ROOT.as_ref(), attr).await?).await?;
                return Ok(record);
            }
            record.follow(home, link, unless_outage(last_path(home, link, created).await)?).await?;
        }
        // An undeleted link has a new inode.
        for path in &record.paths {
            if let Some(record) = Record::of_link_at(home, share, path).await? {
                return Ok(record);
            }
        }
        let elsewhere = if record.link.is_some() { primary_link(home, &self.links, share).await? } else { None };
        Ok(elsewhere.unwrap_or(Record { link: None, ..record }))
    }

    /// The first record of a share that an older release has made, or that the user has received.
    async fn discover(&self, share: &ShareInfo) -> Result<Record> {
        if let Some(record) = primary_link(self.home, &self.links, share).await? {
            return Ok(record);
        }
        self.update(share, unless_outage(self.find_in_history(share).await)?).await
    }

    /// History has either the link at its start, or the moment of sharing.
    async fn find_in_history(&self, share: &ShareInfo) -> Result<Record> {
        let home = self.home;
        let start =
            home.session.find_mark(When::Time(home.session.manage(HistoryRequest::Usage).await?.oldest)).await?;
        let mut record = match start {
            Some(start) => primary_link(&home.at(start), &self.oldest_links, share).await?.unwrap_or_default(),
            None => Record::default(),
        };
        if record.link.is_none()
            && let Ok(tree) = home.in_share(share.namespace, 0).await
            && let (path, Some(_)) = original::former_path(home, &tree, ROOT.as_ref()).await?
        {
            let link = versions::of_path(home, &path).await?.into_iter().find(|it| it.attr.kind == FileKind::Symlink);
            record = Record { link: link.map(|link| (link.attr.ino, link.attr.version)), paths: [path].into() };
        }
        Ok(record)
    }
}

impl Record {
    async fn of_link_at(home: &Tree, share: &ShareInfo, path: &OsStr) -> Result<Option<Record>> {
        let Some(link) = home.find(path).await?.filter(|attr| attr.kind == FileKind::Symlink) else { return Ok(None) };
        Ok((home.readlink(link.ino).await? == link_target(share)).then(|| Record::new(&link, Some(path.to_owned()))))
    }

    fn new(link: &Attr, path: Option<OsString>) -> Record {
        Record { link: Some((link.ino, link.version)), paths: Vec::from_iter(path) }
    }

    /// Adds the paths that the link has had since the last recorded one, up to `latest`.
    async fn follow(&mut self, home: &Tree, link: Ino, latest: Option<OsString>) -> Result<()> {
        let Some(latest) = latest else { return Ok(()) };
        let all = unless_outage(versions::under_all_names(home, &latest).await.map_err(Into::into))?;
        let paths = all.into_iter().filter(|named| named.version.attr.ino == link).map(|named| named.path);
        let newest_first = Vec::from_iter(paths.rev().take_while(|path| self.paths.last() != Some(path)));
        for path in newest_first.into_iter().rev().chain([latest]) {
            // A rename back undoes the renames in between.
            let kept = self.paths.iter().position(|earlier| *earlier == path).unwrap_or(self.paths.len());
            self.paths.truncate(kept.min(MAX_PATHS - 1));
            self.paths.push(path);
        }
        Ok(())
    }

    async fn save(&self, home: &Tree, share: &ShareInfo) -> Result<()> {
        let value = home.session.encrypt(ValuePurpose::Xattr, rmp_serde::to_vec_named(self)?.into()).await?;
        let change = Upload::SetXattr { ino: home.root, name: xattr_name(share), value, how: XattrHow::Set };
        Ok(home.call(ROOT.as_ref(), Op::Upload(change)).await.map(drop)?)
    }
}

/// The share's primary link in a live or past tree. `all` caches that tree's primary links.
async fn primary_link(tree: &Tree, all: &OnceCell<Vec<(Ino, Bytes)>>, share: &ShareInfo) -> Result<Option<Record>> {
    let progress = ProgressBar::hidden();
    let all = all.get_or_try_init(|| tree.primary_links(&progress)).await?;
    let Some((link, _)) = all.iter().find(|(_, target)| *target == link_target(share)) else { return Ok(None) };
    let Some(link) = tree.linked_inode(ROOT.as_ref(), *link).await? else { return Ok(None) };
    Ok(Some(Record::new(&link, path_of(tree, ROOT.as_ref(), link.clone()).await?)))
}

/// The last path that history has for a removed link. A job may rename the folder before it removes it.
async fn last_path(home: &Tree, link: Ino, created: Position) -> Result<Option<OsString>> {
    let Some((mark, attr)) = last_seen(home, link, created).await? else { return Ok(None) };
    Ok(path_of(&home.at(mark), ROOT.as_ref(), attr).await?)
}

/// Bisects history by time for the last mark that shows a removed inode.
async fn last_seen(home: &Tree, ino: Ino, created: Position) -> Result<Option<(Mark, Attr)>> {
    let millis = |time: Time| time.secs.saturating_mul(1000).saturating_add(i64::from(time.nanos / 1_000_000));
    let Some(mut gone) = home.session.find_mark(When::Now).await? else { return Ok(None) };
    let mut from_ms = millis(home.session.manage(HistoryRequest::Usage).await?.oldest);
    let mut until_ms = millis(gone.time);
    let mut seen = None::<(Mark, Attr)>;
    while from_ms < until_ms && seen.as_ref().is_none_or(|(mark, _)| mark.id.0 + 1 < gone.id.0) {
        let middle_ms = from_ms.midpoint(until_ms);
        let mark = home.session.find_mark(When::Time(Time::from_millis(middle_ms))).await?;
        if let Some(mark) = mark.filter(|mark| mark.at > created) {
            let Some(attr) = home.at(mark).linked_inode(ROOT.as_ref(), ino).await? else {
                gone = mark;
                until_ms = millis(mark.time).min(middle_ms);
                continue;
            };
            seen = Some((mark, attr));
        }
        from_ms = middle_ms + 1;
    }
    Ok(seen)
}

/// History can expire during a search, which must not end the check.
fn unless_outage<T: Default>(found: Result<T>) -> Result<T> {
    found.or_else(|error| if is_connection_failure(&error) { Err(error) } else { Ok(T::default()) })
}

fn xattr_name(share: &ShareInfo) -> Vec<u8> {
    format!("{XATTR_PREFIX}{}", share.namespace.0).into_bytes()
}
