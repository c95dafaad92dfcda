//! Logs in for the local account of a mount that root has made, with that account's own saved login.

use super::log_in;
use anyhow::{Context, Result, bail};
use futures_util::future::LocalBoxFuture;
use kfs_client::connect::{Access, SavedLogin};
use kfs_engines::remote::Tree;
use kfs_sys::control::{self, Connection};
use kfs_sys::mountinfo::MountEntry;
use kfs_sys::options::Source;
use kfs_sys::text::{quoted, shown};

/// Fails unless the saved login leads to the mount's cluster and user.
pub fn connect(mount: &MountEntry, flags: &Access) -> Result<LocalBoxFuture<'static, Result<Tree>>> {
    let user = control::connect_to(mount)
        .and_then(Connection::user)
        .context("only the owner of a mount may give local paths in it")?;
    let (dir, brokers) = (shown(&mount.mountpoint), Source::parse(&mount.source)?.brokers);
    let source = quoted(format!("{}@{}", user.name, brokers.join(",")));
    let advice = format!("run `kfs login {source} --prefix {}`", quoted(&user.prefix));
    let Some(saved) = SavedLogin::access_for(&user.name, &user.prefix, &brokers)? else {
        bail!("root has mounted {dir}, so this command needs a login of your own; {advice}");
    };
    let login = log_in(&Access { timeout: flags.timeout, ..saved })?;
    Ok(Box::pin(async move {
        let remote = login.await?;
        if remote.client.own_key().fingerprint() != user.fingerprint {
            remote.close().await;
            bail!("your saved login is for another cluster than the mount on {dir}; {advice}");
        }
        Ok(Tree::clone(&remote))
    }))
}
