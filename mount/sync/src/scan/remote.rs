//! Lists the remote side of directories, many with one request.

use super::{Dir, Entries, Entry};
use crate::model::is_reserved;
use crate::remote::{Namespace, Namespaces};
use kfs_engines::remote::place::is_link_target;
use kfs_engines::remote::{RemoteError, wrong};
use proto::message::{FileKind, Listed, Listing, Op, View};
use proto::{Ino, Name};

/// The reply fits one record even if all names are long.
const LOOKUPS_PER_REQUEST: usize = 512;
/// The most that a server puts in a reply.
const ENTRIES_PER_REQUEST: u32 = 1000;

/// Lists the first of these directories. With `walks`, the others and those below them follow while the reply has room.
pub(super) async fn list(
    namespaces: &Namespaces,
    dirs: &[Dir],
    walks: bool,
) -> Result<Vec<(Ino, Vec<Listed>)>, RemoteError> {
    let inos = Vec::from_iter(dirs.iter().filter_map(|dir| dir.remote));
    let (first, path, mut listed) = (inos[0], dirs[0].path.as_path().as_os_str(), Vec::new());
    if walks {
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
    let tree = &namespaces.of(ino).tree;
    let (path, mut listed) = (dir.path.as_path().as_os_str(), Vec::new());
    let names = Vec::from_iter(dir.only.iter().flatten().filter_map(|path| Name::new(path.name()).ok()));
    let mut left = &names[..];
    while !left.is_empty() {
        let asked = &left[..left.len().min(LOOKUPS_PER_REQUEST)];
        let lookups = Op::View(View::Lookups { dir: ino, names: asked.to_vec() });
        let page: Listing = tree.ask(path, lookups).await?;
        let last = || asked.iter().position(|name| page.entries.last().is_some_and(|last| last.name == *name));
        left = &left[if page.end { asked.len() } else { 1 + last().ok_or_else(|| wrong(path))? }..];
        listed.extend(page.entries);
    }
    if dir.only.is_none() {
        let add = |entry| {
            listed.push(entry);
            Ok::<_, RemoteError>(())
        };
        tree.each_entry(ino, add).await?;
    }
    Ok(listed)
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
            Some(target) => tree.session.decrypt_link(target).await.map_err(RemoteError::call(path))?,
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
