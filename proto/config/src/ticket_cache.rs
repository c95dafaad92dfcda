//! Gives a keytab login its own Kerberos ticket cache.
//!
//! librdkafka runs `kinit` every minute, which would replace the user's ticket. Only the environment can point both
//! `kinit` and the SASL library at another cache, so a program must opt in.

use std::collections::BTreeMap;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

static MAY_SET_VARIABLE: AtomicBool = AtomicBool::new(false);

/// Lets the first configuration with a keytab set `KRB5CCNAME`.
///
/// # Safety
/// While that configuration loads, no other thread may use the environment except through `std::env`.
pub unsafe fn enable() {
    MAY_SET_VARIABLE.store(true, Ordering::Relaxed);
}

/// Undoes [`enable`], so that the configuration can be loaded again while other threads run.
pub fn disable() {
    MAY_SET_VARIABLE.store(false, Ordering::Relaxed);
}

pub(crate) fn select(properties: &BTreeMap<String, String>) {
    if let Some(name) = name(properties)
        && MAY_SET_VARIABLE.swap(false, Ordering::Relaxed)
    {
        let runtime_dirs = ["RUNTIME_DIRECTORY", "XDG_RUNTIME_DIR"].into_iter().filter_map(std::env::var_os);
        // A mount can outlive the login session and its runtime directory, so that comes last.
        let mut parents = std::iter::once(std::env::temp_dir()).chain(runtime_dirs.map(PathBuf::from));
        let Some(dir) = parents.find_map(|parent| private_dir(&parent)) else {
            tracing::warn!("no private directory for Kerberos tickets, so kfs uses your ticket cache; set TMPDIR");
            return;
        };
        // SAFETY: the caller of `enable` guarantees it.
        unsafe { std::env::set_var("KRB5CCNAME", format!("FILE:{}/{name}", dir.display())) };
    }
}

/// `None` without a keytab, or if the user manages the tickets.
fn name(properties: &BTreeMap<String, String>) -> Option<String> {
    let get = |key: &str| properties.get(&format!("sasl.kerberos.{key}")).map(String::as_str);
    if get("kinit.cmd").is_some() || get("min.time.before.relogin") == Some("0") {
        return None;
    }
    let login = blake3::hash(format!("{}\0{}", get("keytab")?, get("principal").unwrap_or_default()).as_bytes());
    Some(login.to_hex()[..16].to_owned())
}

/// `None` if it cannot be created, or if another user could change it.
fn private_dir(parent: &Path) -> Option<PathBuf> {
    let uid = rustix::process::geteuid().as_raw();
    let dir = std::path::absolute(parent.join(format!("kfs-tickets-{uid}"))).ok()?;
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir).ok()?;
    let found = std::fs::symlink_metadata(&dir).ok()?;
    (found.is_dir() && found.uid() == uid && found.mode() & 0o077 == 0).then_some(dir)
}

#[test]
fn a_link_in_place_of_the_directory_is_not_used() {
    let parent = tempfile::tempdir().unwrap();
    let dir = private_dir(parent.path()).unwrap();
    std::fs::rename(&dir, parent.path().join("other")).unwrap();
    std::os::unix::fs::symlink("other", &dir).unwrap();
    assert_eq!(private_dir(parent.path()), None);
}
