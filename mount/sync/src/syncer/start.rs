//! Checks a pairing, creates what `--init` needs, and opens the state. A dry run creates nothing.

use super::folder::Folder;
use super::{ERROR_DELAY, Syncer, overlap};
use crate::local::modes::{self, GROUP, OTHERS};
use crate::local::{Disk, disk};
use crate::model::{Direction, NOTHING_TO_REVERT};
use crate::privacy::Withheld;
use crate::remote::own_suspension;
use crate::safety::is_copy;
use crate::scan::markers;
use crate::state::{Identity, Merge, Pairing, State};
use crate::status::{self, Monitor};
use crate::{Options, Request};
use kfs_base::escape::shown;
use kfs_engines::error::{Context, Hint, Result, ensure, message};
use kfs_engines::remote::place::{Place, SHARED, is_shared_copy};
use kfs_engines::remote::{Remote, join, names, umask};
use kfs_engines::transfer::attributes::{local_mode, remote_mode};
use proto::Ino;
use proto::message::{Attr, AttrChange, FileKind, Op, Upload};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

/// `pairing` includes the command line. `folder` is `None` if `dir` is not paired yet.
pub async fn prepare<'a>(
    args: &'a Options,
    dir: &Path,
    mut pairing: Pairing,
    home: &Remote,
    folder: &mut Option<Folder>,
    monitor: &Arc<Monitor>,
) -> Result<Syncer<'a>> {
    while args.keeps_running()
        && let Place::Share { share, .. } = home.place(&pairing.remote, &names(&pairing.remote)?).await?
        && let Some(reason) = own_suspension(&share)
    {
        monitor.set_problem(Some(reason));
        monitor.lookout.during(tokio::time::sleep(ERROR_DELAY)).await;
    }
    let remote = home.enter(&pairing.remote).await?;
    let is_one_way = pairing.choices.direction != Direction::TwoWay || !remote.client.role().can_write();
    if !is_one_way && args.requests.contains(&Request::Revert) {
        // The folder may contain that share.
        let has_read_only =
            home.client.account().shares().await?.iter().any(|share| share.role.is_some_and(|role| !role.can_write()));
        ensure!(has_read_only, NOTHING_TO_REVERT);
    }
    let stored = Pairing::load(dir)?;
    let mut root = remote.find(&pairing.remote).await?;
    // A real /Shared would hide the shares that arrive later.
    let names = Vec::from_iter(Path::new(&pairing.remote).iter().filter(|name| *name != "/"));
    if root.is_none() && names.len() > 2 && names[0] == SHARED {
        ensure!(home.find(names[0]).await?.is_some(), "nobody has shared that folder with you; see `kfs shares`");
    }
    let is_dir = root.as_ref().is_none_or(|attr| attr.kind == FileKind::Dir);
    ensure!(is_dir || args.init.is_none(), "{}: not a directory", shown(&pairing.remote));
    pairing.account = Some(home.client.account().own_key().name.to_string());
    pairing.fingerprint = Some(home.client.account().own_key().fingerprint());
    overlap::check(home, dir, &pairing, stored.as_ref().is_none_or(|stored| stored.remote != pairing.remote)).await?;
    check_selection(dir, &pairing, stored.as_ref(), home).await?;
    if !args.dry_run {
        if args.init.is_some() && folder.is_none() {
            *folder = Some(Folder::create(dir, monitor)?);
        }
        let receives = |pairing: &Pairing| pairing.choices.direction != Direction::SendOnly;
        if receives(&pairing) && !stored.as_ref().is_some_and(receives) {
            Folder::check_filesystem(dir)?;
        }
    }
    let mut state = State::open(folder.as_ref().map(Folder::state_file))?;
    if args.init.is_some()
        && let Some(stored) = &stored
        && !is_same_remote(home, stored, state.meta().root, &pairing, &remote, root.as_ref()).await?
    {
        let old = if stored.remote == pairing.remote {
            "another directory of the same path".to_owned()
        } else {
            shown(&stored.remote)
        };
        let effect =
            format!("{} is paired with {old}, and this merges its files with {}", shown(dir), shown(&pairing.remote));
        if args.dry_run {
            monitor.reporter.notice(format!("a real run needs consent: {effect}"));
        } else {
            monitor
                .reporter
                .confirm(effect, Hint::Consent { alternative: None })
                .await
                .context("nothing was changed")?;
        }
    }
    if !args.dry_run && args.init.is_some() && root.is_none() {
        remote.mkdir(&pairing.remote, true, (local_mode(dir, dir.metadata()?.mode())? | 0o700) & !umask()).await?;
        monitor.reporter.notice(format!("created the remote directory {}", shown(&pairing.remote)));
        root = remote.find(&pairing.remote).await?;
    }
    // A new folder's path is resolved only now.
    let mut disk = Disk::new(&dir.canonicalize().unwrap_or_else(|_| dir.to_owned()));
    disk.is_dry_run = args.dry_run;
    if args.ends_gitignore {
        markers::delete_all(&disk)?;
    }
    let ino = root.as_ref().map(|attr| attr.ino);
    let is_copy = stored.is_some() && is_copy(&disk, &mut state)?;
    if is_copy {
        monitor
            .reporter
            .notice(format!("{} was copied or restored, so sync merges both sides without deleting", shown(dir)));
    }
    // An earlier syncer of this process may have renewed the tag.
    pairing.tag = stored.as_ref().map_or(pairing.tag, |stored| stored.tag.clone());
    pairing.claim_tag(is_copy);
    if state.meta().root != ino && is_shared_as(home, state.meta().root, root.as_ref()).await? {
        state.change_meta(|meta| (meta.root, meta.horizon) = (ino, None))?;
    }
    if stored.is_none() || state.meta().root != ino && (args.init.is_some() || state.meta().root.is_none()) {
        let has_lost_records = match state.meta().root {
            None => stored.is_some() || status::is_saved(dir),
            Some(_) => stored.is_none(),
        };
        if args.dry_run {
            state = State::open(None)?;
        } else if let Some(root) = &root {
            match_privacy(&disk.root, &pairing, &remote, root).await?;
        }
        if has_lost_records {
            Withheld::note_lost_records(&mut state)?;
            monitor.reporter.notice(format!(
                "the state or pairing in {}/.kfs was lost, so sync merges both sides without deleting, and files that \
                 only this machine has wait for --allow-uploads",
                shown(dir)
            ));
        }
        state.reset(ino)?;
    } else if args.init.is_some() && !is_copy {
        monitor
            .reporter
            .notice(format!("{} is already paired with this directory, so deletions are synced too", shown(dir)));
    }
    let has_new_choices = stored.as_ref().is_some_and(|stored| stored.choices != pairing.choices);
    let merge = is_copy.then_some(Merge::CopiedFolder).or(has_new_choices.then_some(Merge::NewChoices));
    let merge = merge.max(state.meta().merge);
    // In this order, a crash forgets neither the merge nor the new tag.
    if !args.dry_run && state.meta().root == ino {
        state.change_meta(|meta| meta.merge = merge)?;
        let kept = stored
            .as_ref()
            .filter(|_| args.init.is_none())
            .map_or_else(|| pairing.clone(), |stored| pairing.with_flags_of(stored));
        kept.save(dir)?;
        let identity = Identity::of(&disk)?;
        state.change_meta(|meta| meta.identity = Some(identity))?;
    }
    Syncer::new(args, disk, pairing, &remote, state, merge, Arc::clone(monitor)).await
}

/// Whether `new` names the directory of `old`, or one that has replaced it and is no more public. `remote` holds `new`.
async fn is_same_remote(
    home: &Remote,
    old: &Pairing,
    old_root: Option<Ino>,
    new: &Pairing,
    remote: &Remote,
    new_root: Option<&Attr>,
) -> Result<bool> {
    let namespace = remote.client.namespace();
    let is_same_account = old.fingerprint.is_none() || old.fingerprint == new.fingerprint;
    if old_root.is_some() && old_root == new_root.map(|attr| attr.ino) {
        // Inode numbers repeat in other clusters.
        return Ok(is_same_account || namespace.is_share() && old.may_share_cluster(new));
    }
    let is_other_share = namespace.is_share() && old_root.is_some_and(|root| root.namespace() != namespace);
    let is_replacement = names(&old.remote)? == names(&new.remote)? && !is_other_share;
    Ok(is_same_account && (is_replacement || is_shared_as(home, old_root, new_root).await?))
}

/// Whether `new` has replaced the directory `old` because that, or one above it, was shared.
async fn is_shared_as(home: &Remote, old: Option<Ino>, new: Option<&Attr>) -> Result<bool> {
    // Shares do not nest, so only a server that lies names a directory of one share as the origin of another.
    let Some((old, new)) = old.filter(|old| !old.namespace().is_share()).zip(new) else { return Ok(false) };
    Ok(home.client.account().shares().await?.iter().any(|share| is_shared_copy(share, old, new)))
}

/// A misspelt path would sync nothing, successfully.
async fn check_selection(dir: &Path, pairing: &Pairing, stored: Option<&Pairing>, home: &Remote) -> Result<()> {
    for path in pairing.choices.only.paths() {
        let remote = join(&pairing.remote, path.as_path().as_os_str());
        ensure!(
            stored.is_some_and(|stored| stored.choices.only.paths().contains(path))
                || disk::stat(&dir.join(path.as_path())).is_ok()
                || home.enter(&remote).await?.find(&remote).await?.is_some(),
            "--only {path}: neither {} nor {} has this path; check its spelling, or create it first",
            shown(dir),
            shown(&pairing.remote)
        );
    }
    Ok(())
}

/// Closes each top directory of a new pair to the users who cannot enter the other.
async fn match_privacy(dir: &Path, pairing: &Pairing, remote: &Remote, root: &Attr) -> Result<()> {
    let closed = |mode: u32| -> u32 { [GROUP, OTHERS].iter().filter(|class| mode & **class & 0o111 == 0).sum() };
    let (real, direction) = (dir.metadata()?.mode(), pairing.choices.direction);
    let (here, there) = (closed(local_mode(dir, real)?), closed(remote_mode(root)));
    if there & !here != 0 && direction != Direction::SendOnly {
        modes::chmod(&disk::open(dir)?, real & !(there & !here)).map_err(|error| {
            message!(
                "cannot make {} as private as the remote directory: {error}; pair a folder that you own",
                shown(dir)
            )
        })?;
    }
    // A member's local folder says nothing about who else may see a share.
    if here & !there != 0 && direction != Direction::ReceiveOnly && !root.ino.namespace().is_share() {
        let change = AttrChange { mode: Some(root.mode & !(here & !there)), ..AttrChange::default() };
        remote.call(&pairing.remote, Op::Upload(Upload::Setattr { ino: root.ino, change })).await?;
    }
    Ok(())
}
