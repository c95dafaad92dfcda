//! Creates and deletes snapshots. A snapshot of a home has a part in each share that its user owns.
//!
//! A part is an ordinary snapshot of the share. The home's snapshot is created last and deleted last, so an interrupted
//! command can be run again.

use super::original;
use super::when::{Moment, part_name};
use crate::error::{self, Context, Result, bail, ensure};
use crate::remote::place::path_of;
use crate::remote::session::{Session, SessionError};
use crate::remote::{Tree, in_each_share};
use crate::report::Reporter;
use proto::message::{HistoryRequest, Mark, Op, Refusal, SessionOp, ShareInfo, Snapshot, When};

const OLDER_PART_REMEDY: &str = "choose another name, or delete that one with `kfs snapshot delete --share PATH`";

/// Creates a snapshot and waits until it is durable. A share that fails does not prevent the rest of the snapshot.
pub async fn create(tree: &Tree, name: &str, at: Option<&Moment>, reporter: &dyn Reporter) -> Result<Mark> {
    let session = &tree.session;
    let mark = async {
        match at {
            Some(at) => at.resolve(session).await,
            None => Ok(session.mark_now().await?),
        }
    };
    let (is_taken, has_no_parts, mark) = tokio::join!(exists(session, name), refuse_older_parts(tree, name), mark);
    // Check here: the server accepts a duplicate name for the same mark, because requests can be resent.
    ensure!(!is_taken?, "snapshot {name} already exists; delete it or choose another name");
    let mark = has_no_parts.and(mark)?;
    let create_part = async |share: &ShareInfo, session: &Session, part: &str| {
        ensure!(
            is_creator(tree, share) || !exists(session, part).await?,
            "it has an older snapshot {part}; {OLDER_PART_REMEDY}"
        );
        // An interrupted command, or a deletion by an older client, leaves its part behind.
        remove(session, part).await?;
        if original::folder_path(tree, share.origin, mark).await?.is_some() {
            return Ok(());
        }
        let path = path_of(share);
        match mark_in_share(tree, session, at, mark).await? {
            Some(mark) => add(session, part, mark).await?,
            None => reporter.notice(format!("warning: omitting the share {path}, which has no version of that time")),
        }
        error::ok(())
    };
    let parts = each_part(tree, name, create_part).await;
    if let Err(error) = add(session, name, mark).await {
        if !exists(session, name).await? {
            remove_parts(tree, name).await?;
        }
        bail!("cannot create snapshot {name}: {error}");
    }
    parts.with_context(|| format!("snapshot {name} was created without some shares"))?;
    Ok(mark)
}

/// Deletes a snapshot and its parts in shares, and waits until that is durable.
pub async fn delete(tree: &Tree, name: &str) -> Result<()> {
    let parts = remove_parts(tree, name).await;
    let existed = remove(&tree.session, name).await?;
    let had_parts = parts.with_context(|| {
        format!("some shares still have snapshot {name:?} (run `kfs snapshot delete --share PATH` there)")
    })?;
    ensure!(existed || had_parts, "there is no snapshot {name:?}; see `kfs snapshot list`");
    Ok(())
}

/// The most that deleting a snapshot erases: the history that only snapshots keep, also in the user's shares.
pub async fn pinned_bytes(tree: &Tree, name: &str) -> Result<u64> {
    // The deletion reports the shares that fail.
    let parts =
        each_part(tree, name, async |_, session, part| pinned_by(session, part).await).await.unwrap_or_default();
    Ok(pinned_by(&tree.session, name).await? + parts.iter().sum::<u64>())
}

/// Nothing, if history still has the snapshot's state. Otherwise all that snapshots keep, which has no finer count.
async fn pinned_by(session: &Session, name: &str) -> Result<u64> {
    let (usage, mark) =
        tokio::try_join!(session.manage(HistoryRequest::Usage), session.find_mark(When::Snapshot(name.to_owned())))?;
    let thinned = usage.status.and_then(|status| status.early_expiry).map(|expiry| expiry.time);
    let may_have_expired = |mark: Mark| mark.time < usage.oldest || Some(mark.time) <= thinned;
    Ok(if mark.is_some_and(may_have_expired) { usage.pinned_bytes } else { 0 })
}

/// The snapshots that may be deleted with a share: the user's own parts. `None` if it has any that must stay.
pub async fn disposable(home: &Tree, share: &Session) -> Result<Option<Vec<String>>> {
    let (snapshots, usage) = tokio::try_join!(share.snapshots(), share.manage(HistoryRequest::Usage))?;
    let prefix = part_name(&home.session.own_key().name, "");
    // Keep the snapshots if history is protected, because the server may then refuse to delete the share.
    let is_protected = usage.status.is_some_and(|status| status.protect_ms > 0);
    Ok(snapshots
        .into_iter()
        .map(|Snapshot { name, .. }| (!is_protected && name.starts_with(&prefix)).then_some(name))
        .collect())
}

/// The share's state at the WHEN that has selected `mark` in the home.
pub async fn mark_in_share(home: &Tree, share: &Session, at: Option<&Moment>, mark: Mark) -> Result<Option<Mark>> {
    let Some(at) = at else { return Ok(Some(share.mark_now().await?)) };
    share.barrier().await?;
    let when = match at.readings() {
        [When::Snapshot(name), ..] if exists(&home.session, name).await? => {
            When::Snapshot(part_name(&home.session.own_key().name, name))
        }
        [.., time @ When::Time(_)] => at.selector(time),
        _ => When::Time(mark.time),
    };
    Ok(share.find_mark(when).await?)
}

/// Deletes a snapshot's parts in the user's shares. Returns whether there were any.
async fn remove_parts(tree: &Tree, name: &str) -> Result<bool> {
    let is_own = exists(&tree.session, name).await?;
    let remove_part = async |share: &ShareInfo, session: &Session, part: &str| {
        if is_own || is_creator(tree, share) { remove(session, part).await } else { Ok(false) }
    };
    Ok(each_part(tree, name, remove_part).await?.contains(&true))
}

/// Fails if a received share already has a part with this name, which deleting the new snapshot would delete too.
async fn refuse_older_parts(tree: &Tree, name: &str) -> Result<()> {
    if tree.own_shares().await?.iter().all(|share| is_creator(tree, share)) {
        return Ok(());
    }
    let find = async |share: &ShareInfo, session: &Session, part: &str| {
        let is_taken = !is_creator(tree, share) && exists(session, part).await?;
        error::ok(is_taken.then(|| format!("{} has an older snapshot {part}", path_of(share))))
    };
    // The creation reports the shares that fail.
    match each_part(tree, name, find).await.unwrap_or_default().into_iter().flatten().next() {
        Some(taken) => bail!("{taken}; {OLDER_PART_REMEDY}"),
        None => Ok(()),
    }
}

/// Whether this user created the share. If not, its snapshots may belong to a removed user of the same name.
fn is_creator(home: &Tree, share: &ShareInfo) -> bool {
    share.origin.namespace() == home.root.namespace()
}

/// Runs `work` with the part's name in every owned share, also after a failure. The error names each failed share.
async fn each_part<T>(
    tree: &Tree,
    name: &str,
    work: impl AsyncFn(&ShareInfo, &Session, &str) -> Result<T>,
) -> Result<Vec<T>> {
    let part = part_name(&tree.session.own_key().name, name);
    in_each_share(tree, &tree.own_shares().await?, async |share, inner| work(share, &inner.session, &part).await).await
}

async fn add(session: &Session, name: &str, mark: Mark) -> Result<()> {
    match session.manage(HistoryRequest::CreateSnapshot { name: name.to_owned(), mark }).await {
        Ok(_) => Ok(session.request(Op::Session(SessionOp::Sync), None).await.map(drop)?),
        Err(SessionError::Refused(Refusal::TooLarge)) => bail!("the limit is {}; delete one", Snapshot::MAX_COUNT),
        Err(SessionError::Refused(Refusal::QuotaExceeded)) => {
            bail!("snapshots already keep more than the history limit; delete one")
        }
        Err(SessionError::Refused(Refusal::Stale | Refusal::Invalid)) => {
            bail!("that version of the tree is not complete; choose a later one")
        }
        Err(error) => bail!(error),
    }
}

/// Returns whether the snapshot existed.
pub async fn remove(session: &Session, name: &str) -> Result<bool> {
    let existed = exists(session, name).await?;
    if existed {
        session.manage(HistoryRequest::DeleteSnapshot { name: name.to_owned() }).await?;
        session.request(Op::Session(SessionOp::Sync), None).await?;
    }
    Ok(existed)
}

async fn exists(session: &Session, name: &str) -> Result<bool, SessionError> {
    Ok(session.find_mark(When::Snapshot(name.to_owned())).await?.is_some())
}
