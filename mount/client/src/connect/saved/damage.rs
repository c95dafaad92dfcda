//! Keeps a damaged login from making a command use another user or cluster.
//!
//! Skipping such a login is the danger. Using an altered one is safe, because its credential works only for its own user
//! and cluster, so an address that was edited by hand keeps working.

use super::{DESCRIPTION, SavedLogin, logins_dir};
use anyhow::{Context, bail};
use kfs_base::escape::shown;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Once;
use std::time::SystemTime;

/// Fails if a damaged login of `user` (or of anyone, without one) might have been selected in place of `chosen`.
pub(super) fn check_choice(user: Option<&str>, chosen: Option<&SavedLogin>) -> anyhow::Result<()> {
    let Some(logins) = logins_dir().filter(|dir| dir.is_dir()) else { return Ok(()) };
    let unlisted = || format!("cannot list the saved logins; make {} readable, or give --credential", shown(&logins));
    let chosen_at = chosen.and_then(|login| saved_at(&login.dir));
    for entry in logins.read_dir().with_context(unlisted)? {
        let dir = entry.with_context(unlisted)?.path();
        let why = match SavedLogin::read(&dir) {
            Ok((_, login)) if is_altered(&login) => "it is not as `kfs login` wrote it".to_owned(),
            Err(error) if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => error.to_string(),
            _ => continue,
        };
        let (file, owner) = (shown(dir.join(DESCRIPTION)), user_of(&dir));
        let is_another_users = user.zip(owner).is_some_and(|(user, owner)| user != owner);
        let is_older = saved_at(&dir).is_some_and(|saved| Some(saved) < chosen_at);
        if chosen.is_some_and(|login| login.dir == dir) {
            // A command may select its login several times.
            static WARNING: Once = Once::new();
            WARNING.call_once(|| {
                kfs_base::errln!(
                    "kfs: {file} was edited or is damaged; `kfs login USER@HOST:PORT` saves the login again"
                );
            });
        } else if !is_another_users && !is_older {
            bail!(
                "the saved login {file} is damaged or unreadable ({}); run `kfs login {}@HOST:PORT` again, or delete \
                 the file's directory",
                shown(why),
                shown(owner.unwrap_or("USER"))
            );
        }
    }
    Ok(())
}

pub(super) fn is_altered(login: &SavedLogin) -> bool {
    match &login.checksum {
        Some(saved) => *saved != checksum(login),
        None => user_of(&login.dir).is_some_and(|user| user != login.user),
    }
}

/// The list of fields is part of the format.
pub(super) fn checksum(login: &SavedLogin) -> String {
    let SavedLogin { user, brokers, prefix, follows_config, other_brokers, former_brokers, .. } = login;
    let config = login.config.as_deref().map(Path::to_string_lossy);
    let fields = serde_json::json!([user, brokers, prefix, config, follows_config, other_brokers, former_brokers]);
    blake3::hash(fields.to_string().as_bytes()).to_hex()[..16].to_owned()
}

/// A login's directory is named `USER-HASH`.
fn user_of(dir: &Path) -> Option<&str> {
    let (user, hash) = dir.file_name()?.to_str()?.rsplit_once('-')?;
    (hash.len() >= 8 && hash.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(user)
}

fn saved_at(dir: &Path) -> Option<SystemTime> {
    dir.join(DESCRIPTION).metadata().ok()?.modified().ok()
}
