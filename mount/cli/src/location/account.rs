//! Logs in with the account's own saved login, where a mount does not lend its login.

use super::{Connecting, log_in};
use anyhow::{Context, Result, bail};
use kfs_base::escape::{quoted, shown};
use kfs_client::connect::{Access, SavedLogin};
use kfs_engines::remote::Tree;
use kfs_sys::control::{self, Connection};
use kfs_sys::mountinfo::MountEntry;
use kfs_sys::options::Source;

/// Fails unless the saved login leads to the mount's cluster and user. `why` completes "the mount on DIR" with
/// the reason why the mount lends none.
pub fn connect(mount: &MountEntry, flags: &Access, why: &str) -> Result<Connecting> {
    let user = control::connect_to(mount)
        .and_then(Connection::user)
        .context("only the owner of a mount may give local paths in it")?;
    let (dir, brokers) = (shown(&mount.mountpoint), Source::parse(&mount.source)?.brokers);
    let source = quoted(format!("{}@{}", user.name, brokers.join(",")));
    let advice = format!("run `kfs login {source} --prefix {}`", quoted(&user.prefix));
    let Some(saved) = SavedLogin::access_for(&user.name, &user.prefix, &brokers)? else {
        bail!("the mount on {dir} {why}, so this command needs a login of your own; {advice}");
    };
    let login = log_in(&Access { timeout: flags.timeout, ..saved })?;
    Ok(Connecting::own(async move {
        let remote = login.await?;
        if remote.client.account().own_key().fingerprint() != user.fingerprint {
            remote.close().await;
            bail!("your saved login is for another cluster than the mount on {dir}; {advice}");
        }
        Ok(Tree::clone(&remote))
    }))
}
