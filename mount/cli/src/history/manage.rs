//! `kfs snapshot`, and the scope that it shares with `kfs history`.

use crate::connection;
use crate::location::{Intent, Location};
use crate::terminal::Terminal;
use anyhow::{Context, ensure};
use indicatif::BinaryBytes;
use kfs_base::consent::ADD_YES;
use kfs_base::escape::{printable, shown};
use kfs_base::outln;
use kfs_client::connect::Access;
use kfs_engines::history::snapshots;
use kfs_engines::history::when::{self, Moment, describe, local_time, version_id};
use kfs_engines::remote::Tree;
use kfs_engines::remote::session::Session;
use kfs_engines::report::Reporter;
use proto::message::{FileKind, Op, Role, SessionOp, ShareInfo, Snapshot};
use serde_json::json;
use std::ffi::{OsStr, OsString};

/// Whose history a command is about: the user's own, or a share's.
#[derive(clap::Args)]
pub struct Scope {
    #[command(flatten)]
    pub access: Access,
    /// Use this shared folder's history [default: that of the working directory in a mount or synced folder, else your own].
    #[arg(long, value_name = "PATH")]
    share: Option<OsString>,
}

impl Scope {
    pub fn run(&self, is_change: bool, work: impl AsyncFnOnce(&Tree) -> anyhow::Result<()>) -> anyhow::Result<()> {
        self.run_synced(is_change, false, work)
    }

    /// Runs `work` on the selected home or share. With `awaits_sync`, first lets a synced folder send its changes.
    fn run_synced(
        &self,
        is_change: bool,
        awaits_sync: bool,
        work: impl AsyncFnOnce(&Tree) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let location = Location::find_or_default(&self.access, self.share.clone())?;
        let sync = location.folder_sync();
        let stopped = sync.stopped_folder().filter(|_| awaits_sync);
        if let Some(dir) = stopped.clone() {
            crate::sync::once(dir).context("no snapshot was created, because the folder could not be synced")?;
        }
        connection::read(if is_change { location.changing(Intent::Change)? } else { location }, async |home, paths| {
            let tree = home.enter(&paths[0]).await?;
            ensure!(
                self.share.is_none() || tree.root.namespace().is_share(),
                "--share names no share; see `kfs shares`"
            );
            if is_change {
                let is_foreign =
                    |share: &ShareInfo| share.namespace == tree.root.namespace() && share.role != Some(Role::Owner);
                ensure!(
                    !tree.root.namespace().is_share() || !home.session.shares().await?.iter().any(is_foreign),
                    "permission denied: only the owner of a share can manage its snapshots and history"
                );
                if self.share.is_none() {
                    check_working_dir(&tree, &paths[0]).await?;
                }
            }
            if awaits_sync && stopped.is_none() {
                sync.before_snapshot(&[tree.root_path(&paths[0])?], &Terminal::default()).await?;
            }
            work(&tree).await
        })
    }
}

/// Says so if the working directory selects a share.
async fn check_working_dir(tree: &Tree, path: &OsStr) -> anyhow::Result<()> {
    if tree.root.namespace().is_share() {
        kfs_base::errln!("kfs: this applies to the share {}", shown(tree.root_path(path)?));
        return Ok(());
    }
    // A share's local copy remains after access has ended. A command run there must not fall back to the user's home.
    ensure!(
        tree.names(path)?.is_empty() || tree.find(path).await?.is_some_and(|attr| attr.kind == FileKind::Dir),
        "the remote directory {} does not exist or is no longer shared with you; run this command in another directory",
        shown(path)
    );
    Ok(())
}

#[derive(clap::Subcommand)]
pub enum SnapshotCommand {
    /// Keep the whole tree and the shares that you own under a name, until the snapshot is deleted.
    Create {
        #[command(flatten)]
        scope: Scope,
        /// Keep an earlier state instead of the current one.
        #[arg(long, value_name = "WHEN")]
        at: Option<Moment>,
        /// The snapshot's name, for use with --at.
        #[arg(value_parser = when::snapshot_name)]
        name: String,
    },
    /// List snapshots, oldest first.
    List {
        #[command(flatten)]
        scope: Scope,
        /// Print one JSON object per line.
        #[arg(long)]
        json: bool,
    },
    /// Delete a snapshot.
    Delete {
        #[command(flatten)]
        scope: Scope,
        /// Confirm that versions which only snapshots keep may be erased.
        #[arg(short, long)]
        yes: bool,
        /// The snapshot to delete.
        name: String,
    },
}

pub fn snapshot(command: SnapshotCommand) -> anyhow::Result<()> {
    match command {
        SnapshotCommand::Create { scope, at, name } => scope.run_synced(true, at.is_none(), async |tree| {
            let mark = snapshots::create(tree, &name, at.as_ref(), &Terminal::default()).await?;
            Ok(outln!("created snapshot {name} of version {}", describe(&mark))?)
        }),
        SnapshotCommand::List { scope, json } => scope.run(false, async |tree| list(&tree.session, json).await),
        SnapshotCommand::Delete { scope, yes, name } => scope.run(true, async |tree| {
            if let bytes @ 1.. = snapshots::pinned_bytes(tree, &name).await? {
                confirm_erasure(
                    &format!("up to {} of versions that only snapshots keep", BinaryBytes(bytes)),
                    yes,
                    "the snapshot stays",
                )
                .await?;
            }
            snapshots::delete(tree, &name).await?;
            Ok(outln!("deleted snapshot {}", printable(name.as_bytes()))?)
        }),
    }
}

/// Fails with `outcome` unless the user agrees that `what` is deleted for good.
pub async fn confirm_erasure(what: &str, has_yes: bool, outcome: &'static str) -> anyhow::Result<()> {
    let effect = format!("this permanently deletes {what}");
    Terminal::default().with_yes(has_yes).confirm(effect, ADD_YES).await.context(outcome)
}

/// Runs `work` and prints its message once the change is durable.
pub fn change(scope: &Scope, work: impl AsyncFnOnce(&Tree) -> anyhow::Result<String>) -> anyhow::Result<()> {
    scope.run(true, async |tree| {
        let message = work(tree).await?;
        tree.session.request(Op::Session(SessionOp::Sync), None).await?;
        Ok(outln!("{message}")?)
    })
}

async fn list(session: &Session, json: bool) -> anyhow::Result<()> {
    for Snapshot { name, mark, created, .. } in session.snapshots().await? {
        let (id, time, created) = (version_id(&mark), local_time(mark.time), local_time(created));
        if json {
            outln!("{}", json!({ "name": name, "id": id, "time": time, "created": created }))?;
        } else {
            outln!("{id:<8} {created}  {}", printable(name.as_bytes()))?;
        }
    }
    Ok(())
}
