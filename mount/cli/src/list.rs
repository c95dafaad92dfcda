//! `kfs ls` and `stat`: print metadata as text or JSON.

use super::terminal::Terminal;
use crate::location::Spellings;
use base64::prelude::{BASE64_STANDARD, Engine};
use futures_util::StreamExt;
use indicatif::{BinaryBytes, ProgressBar};
use kfs_base::escape::{printable, shown};
use kfs_base::outln;
use kfs_client::connect::Access;
use kfs_engines::error::{self, Result};
use kfs_engines::history::author;
use kfs_engines::remote::place::{may_link_to_share, shown_mode};
use kfs_engines::remote::{
    Entry, RemoteError, Tree, VIRTUAL_INO, Visited, is_moved, join, names, pipeline, virtual_attr, walk,
};
use kfs_engines::report::Failures;
use proto::message::{Attr, Author, FileKind, Listed, Owner};
use proto::{Ino, Time};
use serde_json::json;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

#[derive(clap::Args)]
pub(super) struct LsArgs {
    #[command(flatten)]
    pub access: Access,
    #[command(flatten)]
    pub format: Format,
    /// List deleted names that `kfs undelete` can bring back.
    #[arg(long, conflicts_with_all = ["at", "no_glob", "recursive", "by_time", "by_size", "reverse"])]
    pub deleted: bool,
    /// Remote paths or patterns [default: .].
    pub paths: Vec<OsString>,
}

impl LsArgs {
    /// A lone `-h` prints help, as in every other command.
    pub fn asks_for_help(&self) -> bool {
        matches!(self.format, Format { human_readable: true, long: false, all: false, recursive: false, .. })
            && !self.format.has_order()
    }
}

#[derive(Clone, Copy, Default, clap::Args)]
pub(super) struct Format {
    /// Show each entry's mode, links, owner, size and time.
    #[arg(short, long)]
    pub long: bool,
    /// With -l: show sizes with units.
    #[arg(short, long)]
    pub human_readable: bool,
    /// Also list what an interrupted `kfs share` has left and, with --deleted, editors' swap files.
    #[arg(short, long)]
    pub all: bool,
    /// List subdirectories too. This enters /Shared only if you name it.
    #[arg(short = 'R', long)]
    pub recursive: bool,
    /// Sort by modification time, newest first.
    #[arg(short = 't', overrides_with = "by_size")]
    pub by_time: bool,
    /// Sort by size, largest first.
    #[arg(short = 'S')]
    pub by_size: bool,
    /// Reverse the order.
    #[arg(short, long)]
    pub reverse: bool,
    /// Show the user and device that last wrote each file, or that deleted it.
    #[arg(long)]
    pub author: bool,
    /// Print one JSON object per line.
    #[arg(long)]
    pub json: bool,
}

#[derive(clap::Args)]
pub(super) struct StatArgs {
    #[command(flatten)]
    pub access: Access,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Remote paths or patterns.
    #[arg(required = true)]
    pub paths: Vec<OsString>,
}

/// A name or path to print.
type Row = (Vec<u8>, Attr);

/// Who last wrote each row, by its name.
type Authors = BTreeMap<Vec<u8>, Author>;

/// Where the rows of one path come from.
enum Listing {
    File(Tree, Attr),
    /// The rows that lead to shares, and the stored directory if there is one.
    Directory(Vec<Row>, Option<(Tree, Ino)>),
}

pub(super) async fn ls(tree: &Tree, paths: &[OsString], format: Format, spellings: &Spellings) -> Result<()> {
    if let ([path], false) = (paths, format.recursive) {
        return list_one(tree, path, format, spellings).await;
    }
    // The output has a heading if it is a directory's.
    let list = async |(path, known): (OsString, Option<(Tree, Ino)>)| {
        let listing = if known.is_some() { Listing::Directory(Vec::new(), known) } else { open(tree, &path).await? };
        let (mut rows, dir) = match listing {
            Listing::File(tree, attr) => {
                let rows = vec![(path.into_encoded_bytes(), attr)];
                let authors = format.authors(Some(&tree), None, &rows).await?;
                return Ok(Visited::leaf(Some((None, rows, authors))));
            }
            Listing::Directory(rows, dir) => (rows, dir),
        };
        if let Some((tree, ino)) = &dir {
            let mut links = Vec::new();
            match tree.scan(*ino, |entry| add_row(entry, &mut rows, &mut links)).await {
                // It was removed after it was found.
                Err(RemoteError::NotFound { .. }) => return Ok(Visited::leaf(None)),
                scanned => scanned?,
            }
            rows.extend(link_rows(tree, &path, links, format).await?);
        }
        rows.retain(|(name, _)| format.all || !is_moved(name));
        rows.sort_by(|a, b| format.compare(a, b));
        let mut children = Vec::new();
        for (name, attr) in rows.iter().filter(|(_, attr)| format.recursive && attr.kind == FileKind::Dir) {
            if dir.is_none() || attr.ino != VIRTUAL_INO {
                let stored = dir.as_ref().filter(|(_, dir)| dir.namespace() == attr.ino.namespace());
                children.push((join(&path, OsStr::from_bytes(name)), stored.map(|(tree, _)| (tree.clone(), attr.ino))));
            }
        }
        let authors = format.authors(dir.as_ref().map(|(tree, _)| tree), Some(&path), &rows).await?;
        error::ok(Visited { output: Some((Some(path), rows, authors)), children })
    };
    let terminal = Terminal::default();
    let failures = Failures::new(&terminal);
    let visit = async |node| error::ok(failures.check(list(node).await)?.unwrap_or(Visited::leaf(None)));
    let mut had_heading: Option<bool> = None;
    let emit = |(dir, rows, authors): (Option<OsString>, Vec<Row>, Authors)| {
        let dir = dir.map(|dir| spellings.of(&dir));
        if !format.json && had_heading.replace(dir.is_some()).is_some_and(|had| had || dir.is_some()) {
            outln!("")?;
        }
        if let Some(dir) = dir.as_ref().filter(|_| !format.json) {
            outln!("{}:", shown(dir))?;
        }
        rows.iter().try_for_each(|(name, attr)| match &dir {
            Some(dir) if format.json => {
                format.print(None, join(dir, OsStr::from_bytes(name)).as_bytes(), attr, authors.get(name))
            }
            Some(_) => format.print(None, name, attr, authors.get(name)),
            None => format.print(None, spellings.of(OsStr::from_bytes(name)).as_bytes(), attr, authors.get(name)),
        })
    };
    let roots = if format.has_order() { sorted(tree, paths, format, &failures).await? } else { paths.to_vec() };
    walk(roots.into_iter().map(|path| (path, None)).collect(), &ProgressBar::hidden(), &visit, emit).await?;
    failures.finish()
}

/// The command's own paths in order, with the directories last.
async fn sorted(tree: &Tree, paths: &[OsString], format: Format, failures: &Failures<'_>) -> Result<Vec<OsString>> {
    let mut entries = std::pin::pin!(tree.open_all(paths));
    let mut rows = Vec::new();
    while let Some(entry) = entries.next().await {
        rows.extend(failures.check(entry)?.map(|entry| (entry.path.into_encoded_bytes(), entry.attr)));
    }
    rows.sort_by(|a, b| (a.1.kind == FileKind::Dir).cmp(&(b.1.kind == FileKind::Dir)).then(format.compare(a, b)));
    Ok(rows.iter().map(|(path, _)| OsStr::from_bytes(path).to_owned()).collect())
}

async fn list_one(tree: &Tree, path: &OsStr, format: Format, spellings: &Spellings) -> Result<()> {
    // Listings up to this size are sorted. Larger ones are streamed to bound memory, unless a flag needs all rows.
    const SORTED_ENTRIES: usize = 100_000;
    let typed = &spellings.of(path);
    let (mut rows, dir) = match open(tree, path).await? {
        Listing::File(tree, attr) => {
            let authors = format.authors(Some(&tree), None, &[(path.as_bytes().to_vec(), attr.clone())]).await?;
            return format.print(None, typed.as_bytes(), &attr, authors.get(path.as_bytes()));
        }
        Listing::Directory(rows, dir) => (rows, dir),
    };
    if let Some((tree, ino)) = &dir {
        let mut is_streaming = false;
        let mut links = Vec::new();
        tree.each_entry(*ino, |entry| {
            if format.all || !is_moved(entry.name.as_bytes()) {
                add_row(entry, &mut rows, &mut links);
            }
            is_streaming |= rows.len() > SORTED_ENTRIES && !format.has_order() && !format.author;
            if is_streaming {
                rows.drain(..).try_for_each(|(name, attr)| format.print(Some(typed), &name, &attr, None))
            } else {
                Ok(())
            }
        })
        .await?;
        rows.extend(link_rows(tree, path, links, format).await?);
    }
    rows.sort_by(|a, b| format.compare(a, b));
    let authors = format.authors(dir.as_ref().map(|(tree, _)| tree), Some(path), &rows).await?;
    rows.iter().try_for_each(|(name, attr)| format.print(Some(typed), name, attr, authors.get(name)))
}

/// Sets aside the symlinks that may be shared folders.
fn add_row(entry: Listed, rows: &mut Vec<Row>, links: &mut Vec<Listed>) {
    if may_link_to_share(&entry.attr) {
        links.push(entry)
    } else {
        rows.push((entry.name.as_bytes().to_vec(), entry.attr))
    }
}

async fn link_rows(tree: &Tree, dir: &OsStr, links: Vec<Listed>, format: Format) -> Result<Vec<Row>, RemoteError> {
    let children = tree.classify(dir, links).await?;
    let described = match format.long || format.json || format.has_order() {
        true => tree.describe(children).await?,
        false => children.into_iter().map(|(name, child)| (name, child.closed_attr())).collect(),
    };
    Ok(described.into_iter().map(|(name, attr)| (name.as_bytes().to_vec(), attr)).collect())
}

async fn open(tree: &Tree, path: &OsStr) -> Result<Listing, RemoteError> {
    let names = names(path)?;
    let shares = async { if names.is_empty() { tree.shares_entry().await } else { Ok(None) } };
    let (opened, shares) = tokio::join!(tree.open_for_walk(path), shares);
    let opened = opened?;
    if opened.is_virtual() {
        let row = |(name, _): (proto::Name, _)| (name.as_bytes().to_vec(), opened.attr.clone());
        return Ok(Listing::Directory(opened.virtual_children().await?.into_iter().map(row).collect(), None));
    }
    let Entry { tree, attr, .. } = opened;
    if attr.kind != FileKind::Dir {
        return Ok(Listing::File(tree, attr));
    }
    let rows = Vec::from_iter(shares?.map(|name| (name.as_bytes().to_vec(), virtual_attr(attr.clone()))));
    Ok(Listing::Directory(rows, Some((tree, attr.ino))))
}

impl Format {
    fn has_order(self) -> bool {
        self.by_time || self.by_size || self.reverse
    }

    fn compare(self, (a_name, a): &Row, (b_name, b): &Row) -> Ordering {
        let key = |attr: &Attr| (self.by_time.then_some(attr.mtime), self.by_size.then_some(attr.size));
        let order = key(b).cmp(&key(a)).then(a_name.cmp(b_name));
        if self.reverse { order.reverse() } else { order }
    }

    /// With --author, looks up all rows at once. `tree` is `None` for a directory that only lists shares.
    async fn authors(self, tree: Option<&Tree>, dir: Option<&OsStr>, rows: &[Row]) -> Result<Authors> {
        let Some(tree) = tree.filter(|_| self.author) else { return Ok(Authors::new()) };
        if !tree.is_past() {
            // Authors come with versions, and the newest change has no version until a mark shows it.
            tree.session.mark_now().await?;
        }
        let find = async |(name, attr): &Row| {
            error::ok(last_writer(tree, &row_path(dir, name), attr).await?.map(|author| (name.clone(), author)))
        };
        let stored = rows.iter().filter(|(_, attr)| attr.ino.namespace() == tree.root.namespace());
        Ok(pipeline(stored.map(&find)).await?.into_iter().flatten().collect())
    }

    fn print(self, dir: Option<&OsStr>, name: &[u8], attr: &Attr, written_by: Option<&Author>) -> Result<()> {
        if self.json {
            let mut object = with_path(to_json(name, attr), &row_path(dir, name));
            if self.author {
                object["author"] = author::to_json(written_by);
            }
            return Ok(outln!("{object}")?);
        }
        let by = if self.author { format!("{:<16} ", author::label(written_by)) } else { String::new() };
        Ok(outln!("{by}{}", if self.long { long_line(name, attr, self) } else { printable(name) })?)
    }
}

/// Without `dir`, `name` is the whole path.
fn row_path(dir: Option<&OsStr>, name: &[u8]) -> OsString {
    let own = OsStr::from_bytes(name);
    dir.map_or(own.to_owned(), |dir| join(dir, own))
}

/// The author of the first version of `path` that has the content of `attr`.
async fn last_writer(tree: &Tree, path: &OsStr, attr: &Attr) -> Result<Option<Author>, RemoteError> {
    let mut position = Some(attr.version);
    while let Some(from) = position {
        let (versions, next) = tree.versions(path, from).await?;
        let found = versions.into_iter().find(|it| it.attr.ino == attr.ino && it.attr.version >= attr.version);
        if let Some(version) = found {
            return Ok(version.authors.written_by);
        }
        position = next;
    }
    Ok(None)
}

/// Prints a listing for the VIEW command of `kfs shell`.
pub(super) async fn print(remote: &Tree, path: &OsStr, long: bool) -> Result<()> {
    list_one(remote, path, Format { long, ..Format::default() }, &Spellings::default()).await
}

pub(super) fn stat(path: &OsStr, attr: &Attr, args: &StatArgs) -> Result<()> {
    if args.json {
        return Ok(outln!("{}", with_path(to_json(path.as_bytes(), attr), path))?);
    }
    outln!("  File: {}", printable(path.as_bytes()))?;
    outln!("  Kind: {}  Inode: {}  Links: {}", kind_name(attr.kind), attr.ino.0, attr.nlink)?;
    outln!("  Size: {}  Stored: {}", attr.size, attr.allocated)?;
    outln!("  Mode: {:04o}  Uid: {}  Gid: {}", shown_mode(attr.kind, attr.mode), owner(attr.uid), owner(attr.gid))?;
    outln!("Access: {}", format_utc(attr.atime))?;
    outln!("Modify: {}", format_utc(attr.mtime))?;
    outln!("Change: {}", format_utc(attr.ctime))?;
    Ok(outln!("Version: {}", attr.version)?)
}

pub(super) fn kind_name(kind: FileKind) -> &'static str {
    match kind {
        FileKind::File => "file",
        FileKind::Dir => "directory",
        FileKind::Symlink => "symlink",
        FileKind::Fifo => "fifo",
        FileKind::Socket => "socket",
        FileKind::CharDevice => "character device",
        FileKind::BlockDevice => "block device",
    }
}

fn owner(owner: Owner) -> String {
    match owner {
        Owner::Namespace => "owner".to_owned(),
        Owner::Number(n) => n.to_string(),
    }
}

pub(super) fn long_line(name: &[u8], attr: &Attr, format: Format) -> String {
    let kind = match attr.kind {
        FileKind::File => '-',
        FileKind::Dir => 'd',
        FileKind::Symlink => 'l',
        FileKind::Fifo => 'p',
        FileKind::Socket => 's',
        FileKind::CharDevice => 'c',
        FileKind::BlockDevice => 'b',
    };
    format!(
        "{kind}{} {:>3} {:>6} {:>6} {:>12} {} {}",
        permissions(shown_mode(attr.kind, attr.mode)),
        attr.nlink,
        owner(attr.uid),
        owner(attr.gid),
        if format.human_readable { BinaryBytes(attr.size).to_string() } else { attr.size.to_string() },
        format_utc(attr.mtime),
        printable(name)
    )
}

fn permissions(mode: u32) -> String {
    let special = [(mode & 0o4000, 's'), (mode & 0o2000, 's'), (mode & 0o1000, 't')];
    let mut text = String::with_capacity(9);
    for (class, (set, letter)) in special.into_iter().enumerate() {
        let bits = mode >> (6 - 3 * class);
        text.push(if bits & 4 != 0 { 'r' } else { '-' });
        text.push(if bits & 2 != 0 { 'w' } else { '-' });
        text.push(match (bits & 1 != 0, set != 0) {
            (true, true) => letter,
            (false, true) => letter.to_ascii_uppercase(),
            (true, false) => 'x',
            (false, false) => '-',
        });
    }
    text
}

/// Formats a time as RFC 3339 in UTC, to the second. A time outside the calendar's range prints as seconds since 1970.
pub(super) fn format_utc(time: Time) -> String {
    jiff::Timestamp::from_second(time.secs).map_or_else(|_| format!("@{}", time.secs), |time| time.to_string())
}

pub(super) fn with_path(mut object: serde_json::Value, path: &OsStr) -> serde_json::Value {
    object["path"] = path.to_string_lossy().into();
    object["path_base64"] = path.to_str().is_none().then(|| BASE64_STANDARD.encode(path.as_bytes())).into();
    object
}

pub(super) fn to_json(name: &[u8], attr: &Attr) -> serde_json::Value {
    let time = |t: Time| json!({ "secs": t.secs, "nanos": t.nanos });
    let number = |o: Owner| match o {
        Owner::Namespace => json!(null),
        Owner::Number(n) => json!(n),
    };
    // A JSON string cannot hold a name that is not UTF-8.
    let exact = std::str::from_utf8(name).err().map(|_| BASE64_STANDARD.encode(name));
    json!({
        "name": String::from_utf8_lossy(name), "name_base64": exact,
        "kind": kind_name(attr.kind), "ino": attr.ino.0, "mode": shown_mode(attr.kind, attr.mode), "nlink": attr.nlink, "uid": number(attr.uid), "gid": number(attr.gid), "size": attr.size,
        "allocated": attr.allocated, "atime": time(attr.atime), "mtime": time(attr.mtime), "ctime": time(attr.ctime),
        "rdev": kfs_engines::remote::place::device_number(attr), "version": attr.version.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_shown_as_dates_before_and_after_1970() {
        assert_eq!(format_utc(Time { secs: 0, nanos: 0 }), "1970-01-01T00:00:00Z");
        assert_eq!(format_utc(Time { secs: -1, nanos: 0 }), "1969-12-31T23:59:59Z");
        assert_eq!(format_utc(Time { secs: 1_709_210_096, nanos: 5 }), "2024-02-29T12:34:56Z");
    }

    #[test]
    fn modes_are_shown_as_ls_shows_them() {
        assert_eq!(permissions(0o755), "rwxr-xr-x");
        assert_eq!(permissions(0o4711), "rws--x--x");
        assert_eq!(permissions(0o1666), "rw-rw-rwT");
    }
}
