//! Lists the remote side of directories, many with one request.

use super::{Dir, Entries, Entry};
use crate::model::{RelPath, is_reserved};
use crate::remote::{Namespace, Namespaces};
use futures_util::future::join_all;
use kfs_engines::remote::RemoteError;
use kfs_engines::remote::place::is_link_target;
use proto::message::{FileKind, Listed, Listing, Op, View};
use proto::{Ino, Name};
use std::collections::{BTreeMap, BTreeSet};

/// The most that a server puts in a reply.
const ENTRIES_PER_REQUEST: u32 = 1000;

/// For each directory, the entries that were wanted, and those that exist.
#[derive(Default)]
pub(super) struct Ahead(BTreeMap<Ino, (BTreeSet<RelPath>, Vec<Listed>)>);

impl Ahead {
    /// `None` unless the directory is still where the base has it, and the scan wants the same entries.
    pub fn take(&mut self, dir: &Dir) -> Option<Vec<Listed>> {
        let (only, listed) = self.0.remove(&dir.remote?)?;
        (dir.only == Some(only)).then_some(listed)
    }
}

/// Looks up the entries of all these directories at once, so that a deep path costs one round trip.
pub(super) async fn look_ahead(
    namespaces: &Namespaces,
    mut dirs: Vec<(Ino, &RelPath, &BTreeSet<RelPath>)>,
) -> Result<Ahead, RemoteError> {
    dirs.retain(|(ino, ..)| namespaces.of(*ino).client.namespace() == ino.namespace());
    let replies = join_all(dirs.iter().map(|(ino, path, only)| look_up(namespaces, *ino, path, only))).await;
    let mut ahead = Ahead::default();
    for ((ino, path, only), reply) in dirs.into_iter().zip(replies) {
        match reply {
            Ok(listed) => drop(ahead.0.insert(ino, (only.clone(), listed))),
            Err(error @ RemoteError::Failed { .. }) if path.is_root() => return Err(error),
            // The scan asks again if it reaches the directory.
            Err(_) => {}
        }
    }
    Ok(ahead)
}

/// Lists the first of these directories. With `walks`, the others and those below them follow while the reply has room.
pub(super) async fn list(
    namespaces: &Namespaces,
    dirs: &[Dir],
    ahead: Option<Vec<Listed>>,
    walks: bool,
) -> Result<Vec<(Ino, Vec<Listed>)>, RemoteError> {
    let inos = Vec::from_iter(dirs.iter().filter_map(|dir| dir.remote));
    let (first, path, mut listed) = (inos[0], dirs[0].path.as_path().as_os_str(), Vec::new());
    if let Some(entries) = ahead {
        listed.push((first, entries));
    } else if walks {
        let walk = Op::View(View::Walk { dirs: inos, limit: ENTRIES_PER_REQUEST });
        let listings: Vec<Listing> = namespaces.of(first).tree.ask(path, walk).await?;
        listed.extend(
            listings.into_iter().filter(|listing| listing.end).map(|Listing { dir, entries, .. }| (dir.ino, entries)),
        );
    }
    // A walk omits a directory that is large, gone, or delegated to a mount.
    if listed.first().is_none_or(|(ino, _)| *ino != first) {
        listed.push((first, list_one(namespaces, first, &dirs[0]).await?));
    }
    Ok(listed)
}

async fn list_one(namespaces: &Namespaces, ino: Ino, dir: &Dir) -> Result<Vec<Listed>, RemoteError> {
    if let Some(only) = &dir.only {
        return look_up(namespaces, ino, &dir.path, only).await;
    }
    let mut listed = Vec::new();
    let add = |entry| {
        listed.push(entry);
        Ok::<_, RemoteError>(())
    };
    namespaces.of(ino).tree.each_entry(ino, add).await?;
    Ok(listed)
}

async fn look_up(
    namespaces: &Namespaces,
    ino: Ino,
    dir: &RelPath,
    only: &BTreeSet<RelPath>,
) -> Result<Vec<Listed>, RemoteError> {
    let names = Vec::from_iter(only.iter().filter_map(|path| Name::new(path.name()).ok()));
    namespaces.of(ino).tree.find_names(dir.as_path().as_os_str(), ino, &names).await
}

pub(super) async fn entries(
    namespaces: &Namespaces,
    ino: Ino,
    dir: &Dir,
    mut listed: Vec<Listed>,
) -> Result<Entries, RemoteError> {
    let (Namespace { tree, uploader, .. }, path) = (namespaces.of(ino), dir.path.as_path().as_os_str());
    listed.retain(|entry| dir.only.as_ref().is_none_or(|only| only.contains(&dir.path.join(entry.name.as_bytes()))));
    listed.retain(|entry| !uploader.temporaries.adopt(ino, entry));
    let mut entries = Entries::new();
    for Listed { name, attr, target } in listed {
        let link = match target {
            Some(target) => tree.session.decrypt_link(target).map_err(RemoteError::call(path))?,
            None if attr.kind == FileKind::Symlink => tree.readlink(attr.ino).await?,
            None => bytes::Bytes::new(),
        };
        let mut entry = Entry::default();
        entry.set_remote(&attr);
        // A member could plant a link in a share, to send this user's files to another one.
        if is_link_target(&link) && !is_reserved(name.as_bytes()) && !ino.namespace().is_share() {
            entry.share = Some(Box::new((attr, link)));
        }
        entries.insert(dir.path.join(name.as_bytes()), entry);
    }
    Ok(entries)
}
