//! Finds the secrets that an earlier release has uploaded, and says which devices to revoke.
//!
//! It reads the remote copies, because a synced login may hold another machine's credential.

use crate::local::conflict::is_conflict_copy;
use crate::model::{Items, RelPath, Scope};
use kfs_base::escape::{quoted, shown};
use kfs_engines::error::{self, Result};
use kfs_engines::remote::{Entry, Tree, join};
use kfs_engines::report::Reporter;
use kfs_engines::transfer::flow::Rate;
use kfs_engines::transfer::own_files::{Exclusions, is_saved_credential};
use kfs_engines::transfer::write_entry;
use proto::message::FileKind;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use zeroize::Zeroizing;

const MAX_CREDENTIAL_BYTES: u64 = 64 << 10;
/// The most remote copies to report for each secret path.
const MAX_COPIES: usize = 100;

/// The advice for each remote secret.
#[derive(Default)]
pub struct Exposed(BTreeMap<RelPath, String>);

impl Exposed {
    /// Sends no request unless the scope touches a secret path. `root` is the folder's remote path.
    pub async fn check(
        &mut self,
        scope: &Scope,
        items: &Items,
        own: &Exclusions,
        tree: &Tree,
        root: &OsStr,
        reporter: &dyn Reporter,
    ) {
        let mut secrets = BTreeSet::from_iter(own.secrets().map(|path| RelPath::new(path.as_os_str().as_bytes())));
        // Logins that were moved, or that another machine keeps at another path.
        let scanned = items.iter().filter(|(_, item)| item.skip().is_some() && item.now.remote.is_some());
        let others = self.0.keys().chain(scanned.map(|(path, _)| path));
        let others = others.filter(|path| is_saved_credential(path.as_path()) && !path.is_within_any(&secrets));
        let others = Vec::from_iter(others.take(MAX_COPIES).cloned());
        secrets.extend(others);
        let is_touched = |secret: &RelPath| scope.paths().any(|path| path.is_within(secret) || secret.is_within(path));
        if !secrets.iter().any(is_touched) && !self.0.keys().any(is_touched) {
            return;
        }
        let mut found = BTreeMap::new();
        for secret in &secrets {
            match copies(tree, root, secret).await {
                Ok(copies) => {
                    for (path, file) in copies.into_iter().take(MAX_COPIES) {
                        found.insert(path, advice(&file).await);
                    }
                }
                Err(error) if error.kind() == error::Kind::NotFound => {}
                // The scan reports an outage or a lost share.
                Err(_) => found.extend(self.0.clone()),
            }
        }
        for (path, advice) in found.iter().filter(|(path, advice)| self.0.get(*path) != Some(*advice)) {
            reporter.notice(format!("warning: the secret {path} is on the server: {advice}"));
        }
        self.0 = found;
    }

    pub fn advice(&self) -> impl Iterator<Item = (&RelPath, &str)> {
        self.0.iter().map(|(path, advice)| (path, advice.as_str()))
    }
}

/// The credentials in the directory of logins, or a secret file and its conflict copies.
async fn copies(tree: &Tree, root: &OsStr, secret: &RelPath) -> Result<Vec<(RelPath, Entry)>> {
    let (parent, stem) = (secret.parent(), secret.as_path().file_stem().unwrap_or_default().as_bytes());
    let is_copy = |path: &RelPath| {
        is_conflict_copy(path) && path.name().strip_prefix(stem).is_some_and(|rest| rest.starts_with(b" ("))
    };
    let top = tree.open(&join(root, secret.as_path().as_os_str())).await?;
    let mut found = Vec::new();
    if top.attr.kind == FileKind::Dir {
        let logins = children(secret, &top).await?.into_iter().filter(|(_, login)| login.attr.kind == FileKind::Dir);
        for (dir, login) in logins.take(MAX_COPIES) {
            found.extend(children(&dir, &login).await?);
        }
        found.retain(|(path, _)| path.name().starts_with(b"credential"));
    } else {
        found = children(&parent, &tree.open(&join(root, parent.as_path().as_os_str())).await?).await?;
        found.retain(|(path, _)| path == secret || is_copy(path));
    }
    found.retain(|(_, file)| file.attr.kind == FileKind::File);
    Ok(found)
}

async fn children(path: &RelPath, dir: &Entry) -> Result<Vec<(RelPath, Entry)>> {
    Ok(dir.children().await?.into_iter().map(|(name, child)| (path.join(name.as_bytes()), child.listed)).collect())
}

async fn advice(file: &Entry) -> String {
    let remedy = match device_of(file).await {
        Some((user, device)) => {
            format!("as {}, run `kfs devices revoke {}` and log in again on that device", shown(user), quoted(device))
        }
        None => "change or revoke the password or key in it".to_owned(),
    };
    format!("{remedy}; then run `kfs rm {}`", quoted(std::path::Path::new("/").join(&file.path)))
}

/// The user and the device, if the file is a readable credential.
async fn device_of(file: &Entry) -> Option<(String, String)> {
    if file.attr.size > MAX_CREDENTIAL_BYTES {
        return None;
    }
    let mut bytes = Zeroizing::new(vec![0; file.attr.size as usize]);
    write_entry(file, Rate::default(), &mut bytes[..]).await.ok()?;
    let text = kfs_base::text::read(&bytes[..], MAX_CREDENTIAL_BYTES).ok()?;
    let field = |wanted: &str| {
        let (_, value) =
            text.lines().filter_map(|line| line.split_once('=')).find(|(name, _)| name.trim() == wanted)?;
        Some(value.trim().to_owned())
    };
    field("user").zip(field("device"))
}
