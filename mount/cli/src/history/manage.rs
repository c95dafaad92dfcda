//! `kfs snapshot`.

use super::scope::SnapshotScope;
use crate::terminal::Terminal;
use indicatif::BinaryBytes;
use kfs_base::consent::ADD_YES;
use kfs_base::escape::printable;
use kfs_base::outln;
use kfs_engines::error::{Context, Result, ensure};
use kfs_engines::history::when::{self, Moment, local_time, part_name, version_id};
use kfs_engines::history::{original, snapshots};
use kfs_engines::remote::Tree;
use kfs_engines::remote::session::Session;
use proto::message::{Mark, Snapshot, When};
use serde_json::json;

#[derive(clap::Subcommand)]
pub enum SnapshotCommand {
    /// Keep the whole tree and the shares that you own under a name, until the snapshot is deleted.
    Create {
        #[command(flatten)]
        scope: SnapshotScope,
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
        scope: SnapshotScope,
        /// Print one JSON object per line.
        #[arg(long)]
        json: bool,
    },
    /// Delete a snapshot.
    Delete {
        #[command(flatten)]
        scope: SnapshotScope,
        /// Confirm that versions which only snapshots keep may be erased.
        #[arg(short, long)]
        yes: bool,
        /// The snapshot to delete.
        name: String,
    },
}

pub fn snapshot(command: SnapshotCommand) -> Result<()> {
    match command {
        SnapshotCommand::Create { scope, mut at, name } => scope.run(true, at.is_none(), async |tree, around| {
            // In a share, an id is one of its own.
            if let Some((share, id)) = around.zip(at.as_ref())
                && matches!(id.readings(), [When::Mark(_)])
            {
                at = Some(local_time(id.resolve(&share.session).await?.time).into());
            }
            let mark = snapshots::create(tree, &name, at.as_ref(), &Terminal::default()).await?;
            let id = id_here(&tree.session, &parts_in(around).await?, &name, mark);
            Ok(outln!("created snapshot {name} of version {id} ({})", local_time(mark.time))?)
        }),
        SnapshotCommand::List { scope, json } => scope.run(false, false, async |tree, around| {
            if has_own_snapshots(around).await? {
                kfs_base::errln!("kfs: this shared folder also has snapshots of its own; list them with `--share .`");
            }
            list(&tree.session, &parts_in(around).await?, json).await
        }),
        SnapshotCommand::Delete { scope, yes, name } => scope.run(true, false, async |tree, around| {
            // A script that rotates the share's snapshots must not delete those of the home.
            ensure!(
                !has_own_snapshots(around).await?,
                "nothing was deleted: this shared folder has snapshots of its own; add `--share .` for one of those, or \
                 run the command outside the folder"
            );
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
pub async fn confirm_erasure(what: &str, has_yes: bool, outcome: &'static str) -> Result<()> {
    let effect = format!("this permanently deletes {what}");
    Terminal::default().with_yes(has_yes).ask(effect, ADD_YES).await.context(outcome)
}

/// Whether the share has a snapshot that is no part of a home's.
async fn has_own_snapshots(share: Option<&Tree>) -> Result<bool> {
    Ok(parts_in(share).await?.iter().flatten().any(|snapshot| when::snapshot_name(&snapshot.name).is_ok()))
}

async fn parts_in(share: Option<&Tree>) -> Result<Option<Vec<Snapshot>>> {
    let Some(share) = share else { return Ok(None) };
    Ok(Some(share.session.snapshots().await?))
}

/// The id that selects the snapshot in the working directory. `parts` are the snapshots of the share around that.
fn id_here(home: &Session, parts: &Option<Vec<Snapshot>>, name: &str, mark: Mark) -> String {
    let part_name = part_name(&home.own_key().name, name);
    match parts.iter().flatten().find(|part| part.name == part_name) {
        Some(part) => version_id(&part.mark),
        None => original::qualify(version_id(&mark), parts.is_some()),
    }
}

async fn list(session: &Session, parts: &Option<Vec<Snapshot>>, json: bool) -> Result<()> {
    for Snapshot { name, mark, created, .. } in session.snapshots().await? {
        let (id, time, created) = (id_here(session, parts, &name, mark), local_time(mark.time), local_time(created));
        if json {
            outln!("{}", json!({ "name": name, "id": id, "time": time, "created": created }))?;
        } else {
            outln!("{id:<8} {created}  {}", printable(name.as_bytes()))?;
        }
    }
    Ok(())
}
