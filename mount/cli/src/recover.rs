//! `kfs recover`: lists conflicts and writes their content to local files.
//!
//! A conflict is a change that a mount had acknowledged and the server then rejected, for example because another
//! client had changed its target. Mounts save conflicts encrypted, beside their journals.

mod paths;
mod tree;
mod versions;

use super::list::format_utc;
use kfs_base::escape::printable;
use kfs_base::outln;
use kfs_base::print;
use kfs_base::print::PrintError;
use kfs_client::connect::Access;
use kfs_client::keyring::Keyring;
use kfs_client::{Conflict, ContentKeys, JournalConfig, Links, describe, set_aside};
use kfs_daemon::program::journal_dir;
use kfs_engines::error::{Context, Result, ensure};
use kfs_engines::remote::Remote;
use kfs_routing::journals::settle;
use proto::chunk::ValuePurpose;
use proto::message::{FileKind, NewInode, Op, Upload};
use proto::{Ino, Time};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fmt::Arguments;
use std::fs::OpenOptions;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use tree::{Names, Tree};

#[derive(clap::Args)]
pub(super) struct RecoverArgs {
    #[command(flatten)]
    pub access: Access,
    /// Write the saved content to this local directory [default: only list the conflicts].
    to: Option<PathBuf>,
}

/// One saved conflict. Its content is read on demand, because all conflicts together may not fit in memory.
struct Change {
    path: PathBuf,
    op: Op,
    time: Time,
    links: Links,
    /// The conflict itself, kept in memory if its file is damaged. A journal is too long to scan again for each change.
    salvaged: Option<Conflict>,
}

impl Change {
    fn open(&self, keys: &ContentKeys) -> Result<Conflict> {
        if let Some(salvaged) = &self.salvaged {
            return Ok(salvaged.clone());
        }
        let path = self.path.display();
        let open = Conflict::open(&self.path, keys).with_context(|| format!("cannot read {path}"))?;
        open.with_context(|| format!("{path} has changed"))
    }
}

pub(super) async fn recover(remote: &Remote, args: &RecoverArgs) -> Result<()> {
    let journals = journal_dir().context("cannot locate the journals; set XDG_STATE_HOME or HOME")?;
    let shares = remote.client.account().shares().await?;
    for share in shares.iter().filter(|share| share.role.is_none()) {
        match settle(&remote.client, share, &JournalConfig::new(journals.clone(), 0)).await {
            Ok(None) => {}
            Ok(Some(unsaved)) => kfs_base::errln!("kfs: {unsaved}"),
            Err(error) => kfs_base::errln!("kfs: {error}"),
        }
    }
    let paths = set_aside(&journals).with_context(|| format!("cannot list {}", journals.display()))?;
    let keyring = Keyring::new(&remote.client, &shares);
    let (mut changes, mut sealed, mut damaged, mut failed) = (BTreeMap::new(), 0, 0, 0);
    for path in paths {
        match keyring.open(&path) {
            Ok(Some((saved, origin))) => {
                if let Some(notice) = &saved.damage {
                    damaged += 1;
                    kfs_base::errln!("kfs: {notice}");
                }
                let namespace = origin.share.map(|share| share.namespace);
                let (_, found) = changes.entry(namespace).or_insert((origin, BTreeMap::new()));
                for conflict in saved.changes {
                    let (op, time, links) = (conflict.op().clone(), conflict.time(), conflict.links().clone());
                    let (order, salvaged) = (conflict.order(), saved.damage.is_some().then_some(conflict));
                    // An intact copy of the same change wins.
                    if salvaged.is_none() || !found.contains_key(&order) {
                        found.insert(order, Change { path: path.clone(), op, time, links, salvaged });
                    }
                }
            }
            Ok(None) => sealed += 1,
            Err(error) => {
                failed += 1;
                kfs_base::errln!("kfs: cannot read {}: {error}", path.display());
            }
        }
    }
    if sealed > 0 {
        kfs_base::errln!(
            "kfs: skipped {sealed} conflicts that are encrypted with another user's keys or with earlier keys"
        );
    }
    if changes.is_empty() && failed == 0 {
        outln!("no {}conflicts are saved in {}", if sealed > 0 { "other " } else { "" }, journals.display())?;
        if kfs_client::unheld_journals(&journals).is_ok_and(|left| !left.is_empty()) {
            kfs_base::errln!(
                "kfs: an ended mount has left a journal there; mount again to replay it, and repeat this command"
            );
        }
        if !rustix::process::geteuid().is_root() {
            outln!("root and fstab mounts save conflicts in /var/lib/kfs; run this command as root to list them")?;
        }
        return Ok(());
    }
    for (origin, changes) in changes.into_values() {
        let dir = origin.dir();
        // Sorted in the order in which the changes were made.
        let mut changes: Vec<Change> = changes.into_values().collect();
        if origin.share.is_none()
            && let Err(error) = paths::complete(&remote.client, &mut changes).await
        {
            kfs_base::errln!("kfs: cannot ask the server for missing paths ({error}); using inode numbers instead");
        }
        match &args.to {
            Some(to) => failed += write(&to.join(&dir), origin.keys, &changes)?,
            None => {
                for Change { path, op, time, links, .. } in &changes {
                    outln!(
                        "{}  {}, in {}",
                        format_utc(*time),
                        describe(op, |ino| Some(dir.join(links.path(ino)?))),
                        path.display()
                    )?;
                }
            }
        }
    }
    match args.to {
        Some(_) => print_line(format_args!("the saved conflicts are kept until you delete them"))?,
        None => outln!("run `kfs recover DIR` to write the saved content to DIR")?,
    }
    ensure!(
        damaged == 0,
        "damaged files ({damaged}) may have held further changes, so any recovered file may be incomplete; check them"
    );
    ensure!(failed == 0, "{failed} items could not be recovered");
    Ok(())
}

/// Recreates the files, directories and symlinks of `changes` below `to`. Continues after a failed item, and returns
/// the number of missing items.
fn write(to: &Path, keys: &ContentKeys, changes: &[Change]) -> Result<usize> {
    let mut names = Names::default();
    for change in changes {
        names.add_links(&change.links);
        names.apply(&change.op);
    }
    std::fs::create_dir_all(to).with_context(|| format!("cannot create {}", to.display()))?;
    let named = names.still_named();
    let (mut tree, mut missing) = (Tree::new(to, names), 0);
    let mut report = |ino: Ino, done: Result<(PathBuf, usize)>, remark: &str| match done {
        Ok((path, missing_pieces)) => {
            missing += missing_pieces;
            print_line(format_args!("recovered {}{remark}", printable(path.as_os_str().as_bytes())))
        }
        Err(error) => {
            missing += 1;
            kfs_base::errln!("kfs: cannot recover inode {}: {error:#}", ino.0);
            Ok(())
        }
    };
    for change in changes {
        let Op::Upload(Upload::Create { new: NewInode { ino: Some(ino), kind, target, .. }, .. }) = &change.op else {
            continue;
        };
        let Some((_, name)) = tree.names.get(ino).filter(|_| named.contains(ino)) else { continue };
        let made = match (kind, target) {
            (FileKind::File, _) => continue,
            (FileKind::Dir, _) => tree.dir(*ino),
            (FileKind::Symlink, Some(target)) => {
                let target =
                    keys.open_value(ValuePurpose::SymlinkTarget, target).context("cannot decrypt the symlink's target");
                target.and_then(|target| tree.make(*ino, |path| symlink(OsStr::from_bytes(&target), path)))
            }
            _ => {
                print_line(format_args!("skipped {name:?}: a fifo, socket or device has no content"))?;
                continue;
            }
        };
        report(*ino, made.map(|path| (path, 0)), "")?;
    }
    let mut files = Vec::from_iter(versions::by_file(changes));
    // Write replaced files last, so that they cannot take the name of the file that replaced them.
    files.sort_by_key(|(ino, _)| !named.contains(ino));
    for (ino, versions) in files {
        // The newest version is written first, so that it gets the name without a suffix.
        for version in versions.iter().rev() {
            // Skips a file that was created and removed without any content.
            if !version.has_content() && version.starts_with_create && !named.contains(&ino) {
                continue;
            }
            let create = |path: &Path| OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).map(drop);
            let written = tree.make(ino, create).and_then(|path| {
                let missing_pieces =
                    version.write(&path, keys).with_context(|| format!("cannot write {}", path.display()))?;
                Ok((path, missing_pieces))
            });
            report(ino, written, version.remark())?;
        }
    }
    Ok(missing)
}

/// Prints a line. A closed stdout must not stop the recovery.
fn print_line(line: Arguments<'_>) -> Result<(), PrintError> {
    match print::out(line) {
        Err(PrintError::Closed) => Ok(()),
        result => result,
    }
}
