//! Finds the log positions at which the model matches an operation's result.

use crate::history::Found;
use crate::model::Model;
use proto::Position;
use proto::message::{FileKind, Refusal};
use std::collections::BTreeSet;

/// The positions in `(from, to]` at which the inode changed.
pub fn changes(model: &Model, ino: u64, from: Position, to: Position) -> impl Iterator<Item = Position> {
    let versions = model.versions.get(&ino).into_iter().flatten();
    versions.map(|(at, _)| *at).filter(move |at| *at > from && *at <= to)
}

/// The first position in `from..=to` at which the model matches `found`.
pub fn find_position(model: &Model, found: &Found, from: Position, to: Position) -> Option<Position> {
    if matches(model, found, from) {
        return Some(from);
    }
    let mut places = Vec::new();
    for ino in involved_inodes(found).into_iter().chain(ever_named(model, found)) {
        places.extend(changes(model, ino, from, to));
    }
    places.sort_unstable();
    places.into_iter().find(|at| matches(model, found, *at))
}

/// All inodes that ever had one of the names in a refused change.
fn ever_named(model: &Model, found: &Found) -> BTreeSet<u64> {
    let Found::Refused { names, .. } = found else { return BTreeSet::new() };
    let versions = |dir| model.versions.get(dir).into_iter().flatten();
    names.iter().flat_map(|(dir, name)| versions(dir).filter_map(|(_, dir)| dir.entries.get(name).copied())).collect()
}

/// Whether a listing is valid given that its own mount changed the directory meanwhile (`is_own` selects those
/// changes). Each name only has to match at some point of the listing, as POSIX allows for readdir.
pub fn is_valid_concurrent_listing(
    model: &Model,
    found: &Found,
    is_own: impl Fn(&Position) -> bool,
    from: Position,
    to: Position,
) -> bool {
    let Found::Names { dir, names } = found else { return false };
    let places: Vec<Position> = changes(model, *dir, from, to).collect();
    if !places.iter().any(is_own) {
        return false;
    }
    let moments: Vec<_> = [from].iter().chain(&places).filter_map(|at| model.version(*dir, *at)).collect();
    let all = moments.iter().flat_map(|moment| moment.entries.keys()).chain(names.keys());
    all.collect::<BTreeSet<_>>()
        .into_iter()
        .all(|name| moments.iter().any(|moment| moment.entries.get(name) == names.get(name)))
}

/// The separate positions at which a lookup's directory entry and its inode match the model.
pub struct LookupPositions {
    pub dir: (u64, Position),
    pub inode: (u64, Position),
}

impl LookupPositions {
    pub fn first(&self) -> Position {
        self.dir.1.min(self.inode.1)
    }
}

/// Like [`find_position`] for a lookup, but the entry and its inode may match at different positions.
pub fn find_lookup_positions(
    model: &Model,
    found: &Found,
    from: impl Fn(u64) -> Position,
    to: Position,
) -> Option<LookupPositions> {
    let Found::Entry { dir, name, entry: Some(entry) } = found else { return None };
    let is_named = |at: Position| model.version(*dir, at).is_some_and(|dir| dir.entries.get(name) == Some(&entry.ino));
    let from_dir = from(*dir);
    let named = [from_dir].into_iter().chain(changes(model, *dir, from_dir, to)).find(|at| is_named(*at))?;
    let inode = Found::Inode { ino: entry.ino, entry: Some(entry.clone()) };
    let at = find_position(model, &inode, from(entry.ino), to)?;
    Some(LookupPositions { dir: (*dir, named), inode: (entry.ino, at) })
}

pub fn involved_inodes(found: &Found) -> Vec<u64> {
    match found {
        Found::Entry { dir, entry, .. } => {
            [Some(*dir), entry.as_ref().map(|entry| entry.ino)].into_iter().flatten().collect()
        }
        Found::Inode { ino, .. }
        | Found::Content { ino, .. }
        | Found::Mark { ino, .. }
        | Found::Extended { ino, .. } => vec![*ino],
        Found::Names { dir, .. } => vec![*dir],
        Found::Refused { names, .. } => names.iter().map(|(dir, _)| *dir).collect(),
        Found::Nothing | Found::Failed(_) | Found::Changed(_) | Found::Written { .. } | Found::Counted(_) => Vec::new(),
    }
}

fn matches(model: &Model, found: &Found, at: Position) -> bool {
    match found {
        Found::Entry { dir, name, entry } => {
            let named = model.version(*dir, at).and_then(|dir| dir.entries.get(name));
            match (named, entry) {
                (None, None) => true,
                (Some(ino), Some(entry)) => {
                    *ino == entry.ino && model.version(*ino, at).is_some_and(|inode| inode.matches_entry(entry))
                }
                _ => false,
            }
        }
        Found::Inode { ino, entry } => {
            let inode = model.version(*ino, at);
            match entry {
                Some(entry) => *ino == entry.ino && inode.is_some_and(|inode| inode.matches_entry(entry)),
                None => inode.is_none_or(|inode| inode.nlink == 0),
            }
        }
        Found::Mark { ino, mark } => model.version(*ino, at).is_some_and(|inode| inode.mark == *mark),
        Found::Names { dir, names } => model.version(*dir, at).is_some_and(|dir| dir.entries == *names),
        Found::Content { ino, range, content } => {
            model.version(*ino, at).is_some_and(|inode| range.of(&inode.content) == content)
        }
        Found::Refused { refusal, names } => names.iter().any(|(dir, name)| {
            let named = model.version(*dir, at).and_then(|dir| model.version(*dir.entries.get(name)?, at));
            match refusal {
                Refusal::NotFound => named.is_none(),
                Refusal::Exists => named.is_some(),
                Refusal::IsDirectory => named.is_some_and(|inode| inode.kind == FileKind::Dir),
                Refusal::NotDirectory => named.is_some_and(|inode| inode.kind != FileKind::Dir),
                Refusal::NotEmpty => named.is_some_and(|inode| !inode.entries.is_empty()),
                _ => false,
            }
        }),
        Found::Nothing
        | Found::Failed(_)
        | Found::Changed(_)
        | Found::Extended { .. }
        | Found::Written { .. }
        | Found::Counted(_) => true,
    }
}

pub fn show(found: &Found) -> String {
    match found {
        Found::Content { ino, range, content } => format!("inode {ino} with {} in {range:?}", short(content)),
        other => format!("{other:?}"),
    }
}

/// Describes the model's latest versions of the inodes involved, for a violation message.
pub fn describe_versions(model: &Model, found: &Found, from: Position, to: Position) -> String {
    let mut out = String::from("the model has");
    for ino in involved_inodes(found) {
        for (at, inode) in model.versions.get(&ino).into_iter().flatten().filter(|(at, _)| *at <= to).rev().take(4) {
            let since = if *at <= from { "before" } else { "meanwhile" };
            out.push_str(&format!(
                " [{ino} at {at} ({since}): {:?} {:o} nlink {} {:?} {} {:?}]",
                inode.kind,
                inode.mode,
                inode.nlink,
                inode.entries.iter().map(|(name, ino)| (String::from_utf8_lossy(name), ino)).collect::<Vec<_>>(),
                short(&inode.content),
                inode.times
            ));
        }
    }
    out
}

/// Summarises content as its length and hash.
fn short(content: &[u8]) -> String {
    let hash = blake3::hash(content).to_hex();
    format!("{} bytes {}", content.len(), &hash[..8])
}
