//! `kfs ls`, `stat` and `du`: print metadata as text or JSON.

use super::terminal::Terminal;
use base64::prelude::{BASE64_STANDARD, Engine};
use kfs_client::connect::Access;
use kfs_engines::remote::place::{Place, shown_mode};
use kfs_engines::remote::{Tree, Usage, is_moved, names};
use kfs_engines::report::{Reporter, Work};
use kfs_sys::text::printable;
use proto::message::{Attr, FileKind, Listed, Owner};
use proto::{Ino, Time, outln};
use serde_json::json;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

#[derive(clap::Args)]
pub(super) struct LsArgs {
    #[command(flatten)]
    pub access: Access,
    /// Show each entry's mode, links, owner, size and time.
    #[arg(short, long)]
    pub long: bool,
    /// Print one JSON object per line.
    #[arg(long)]
    pub json: bool,
    /// List deleted names that `kfs undelete` can bring back.
    #[arg(long, conflicts_with = "at")]
    pub deleted: bool,
    /// With --deleted: show the user and device that deleted each name.
    #[arg(long, requires = "deleted", conflicts_with = "at")]
    pub author: bool,
    /// The remote path.
    /// [default: /; with --at or --deleted in a mount or synced folder, the working directory]
    pub path: Option<OsString>,
}

impl LsArgs {
    pub fn path(&self) -> &OsStr {
        self.path.as_deref().unwrap_or(OsStr::new("/"))
    }
}

#[derive(clap::Args)]
pub(super) struct StatArgs {
    #[command(flatten)]
    pub access: Access,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Remote paths.
    #[arg(required = true)]
    pub paths: Vec<OsString>,
}

#[derive(clap::Args)]
pub(super) struct DuArgs {
    #[command(flatten)]
    pub access: Access,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// The remote path.
    #[arg(default_value = "/")]
    pub path: OsString,
}

pub(super) async fn ls(remote: &Tree, args: &LsArgs) -> anyhow::Result<()> {
    let show = |name: &[u8], attr: &Attr| {
        let printed = if args.json {
            outln!("{}", to_json(name, attr))
        } else if args.long {
            outln!("{}", long_line(name, attr))
        } else {
            outln!("{}", printable(name))
        };
        printed.map_err(anyhow::Error::from)
    };
    let names = names(args.path())?;
    let remote = match remote.place(args.path(), &names).await? {
        Place::Directory(entries) => {
            let attr = virtual_dir(remote.resolve(OsStr::new("/")).await?);
            return entries.iter().try_for_each(|name| show(name, &attr));
        }
        place => remote.enter_place(args.path(), place).await?,
    };
    let attr = remote.resolve(args.path()).await?;
    if attr.kind != FileKind::Dir {
        return show(args.path().as_bytes(), &attr);
    }
    // Listings up to this size are sorted. Larger ones are streamed, to bound memory.
    const SORTED_ENTRIES: usize = 100_000;
    let mut buffered = Vec::new();
    if names.is_empty()
        && let Some(name) = remote.shares_entry().await?
    {
        buffered.push(Listed { name, attr: virtual_dir(attr.clone()), target: None });
    }
    let mut streaming = false;
    remote
        .each_entry(attr.ino, |entry| {
            if is_moved(entry.name.as_bytes()) {
                return Ok(());
            }
            if streaming {
                return show(entry.name.as_bytes(), &entry.attr);
            }
            buffered.push(entry);
            if buffered.len() > SORTED_ENTRIES {
                streaming = true;
                return buffered.drain(..).try_for_each(|entry| show(entry.name.as_bytes(), &entry.attr));
            }
            Ok(())
        })
        .await?;
    buffered.sort_by(|a, b| a.name.cmp(&b.name));
    buffered.iter().try_for_each(|entry| show(entry.name.as_bytes(), &entry.attr))
}

/// The attributes shown for `/Shared` and the entries that lead to a share.
fn virtual_dir(root: Attr) -> Attr {
    Attr { ino: Ino(0), mode: 0o755, nlink: 1, ..root }
}

/// Prints a listing for the VIEW command of `kfs shell`.
pub(super) async fn print(remote: &Tree, path: &OsStr, long: bool) -> anyhow::Result<()> {
    let args = LsArgs {
        access: Access::default(),
        long,
        json: false,
        deleted: false,
        author: false,
        path: Some(path.to_owned()),
    };
    ls(remote, &args).await
}

pub(super) async fn stat(remote: &Tree, args: &StatArgs) -> anyhow::Result<()> {
    for path in &args.paths {
        let attr = remote.enter(path).await?.resolve(path).await?;
        if args.json {
            outln!("{}", to_json(path.as_bytes(), &attr))?;
            continue;
        }
        outln!("  File: {}", printable(path.as_bytes()))?;
        outln!("  Kind: {}  Inode: {}  Links: {}", kind_name(attr.kind), attr.ino.0, attr.nlink)?;
        outln!("  Size: {}  Stored: {}", attr.size, attr.allocated)?;
        outln!("  Mode: {:04o}  Uid: {}  Gid: {}", shown_mode(attr.kind, attr.mode), owner(attr.uid), owner(attr.gid))?;
        outln!("Access: {}", format_utc(attr.atime))?;
        outln!("Modify: {}", format_utc(attr.mtime))?;
        outln!("Change: {}", format_utc(attr.ctime))?;
        outln!("Version: {}", attr.version)?;
    }
    Ok(())
}

pub(super) async fn du(remote: &Tree, args: &DuArgs) -> anyhow::Result<()> {
    let remote = remote.enter(&args.path).await?;
    let top = remote.resolve(&args.path).await?;
    let usage = Usage::measure(&remote, &top, &Terminal::default().progress(Work::Entries("listing"))).await?;
    for share in usage.omitted_shares(&remote).await? {
        proto::errln!("kfs: the total leaves out the linked share {share}; run `kfs du` on that path");
    }
    let (bytes, files, dirs) = (usage.bytes(), usage.files(), usage.directories);
    if args.json {
        outln!("{}", json!({ "bytes": bytes, "files": files, "directories": dirs }))?;
    } else {
        outln!(
            "{} in {files} files and {dirs} directories: {}",
            indicatif::BinaryBytes(bytes),
            printable(args.path.as_bytes())
        )?;
    }
    Ok(())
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

pub(super) fn long_line(name: &[u8], attr: &Attr) -> String {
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
        attr.size,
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
    match chrono::DateTime::from_timestamp(time.secs, time.nanos) {
        Some(date) => date.to_rfc3339_opts(chrono::SecondsFormat::Secs, true),
        None => format!("@{}", time.secs),
    }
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
