//! The settings of a `kfs login`. They are recorded until it succeeds, so that `kfs doctor` can examine a failure.
//!
//! The record has only flags and paths, and no secret.

use super::without_credential;
use kfs_base::small_file::{Survives, replace_private};
use kfs_client::connect::{SavedLogin, load_config, logins_dir};
use kfs_config::invitation::Invitation;
use kfs_config::{Config, Options};
use kfs_engines::error::Result;
use serde::{Deserialize, Serialize};
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const FILE: &str = "attempt.json";
const MAX_BYTES: u64 = 64 << 10;
/// After this time, `kfs doctor` examines the saved login again.
const MAX_AGE: Duration = Duration::from_secs(15 * 60);

#[derive(Serialize, Deserialize)]
pub struct Attempt {
    brokers: Option<String>,
    prefix: Option<String>,
    user: Option<String>,
    config: Option<PathBuf>,
    password_file: Option<PathBuf>,
    invitation_file: Option<PathBuf>,
    #[serde(skip)]
    invitation: Option<Invitation>,
}

pub struct Settings {
    pub options: Options,
    /// It has no credential.
    pub config: Config,
    pub invitation: Option<Invitation>,
}

impl Attempt {
    /// Fails for an unusable invitation.
    pub fn new(flags: &Options, invitation: Option<&Path>) -> Result<Attempt> {
        // A pipe cannot be read again.
        let lasting =
            |file: Option<&Path>| std::path::absolute(file?).ok().filter(|file| file.is_file() || !file.exists());
        Ok(Attempt {
            brokers: flags.brokers.clone(),
            prefix: flags.prefix.clone(),
            user: flags.user.clone(),
            config: lasting(flags.config.as_deref()),
            password_file: lasting(flags.password_file.as_deref().filter(|file| *file != Path::new("-"))),
            invitation_file: lasting(invitation),
            invitation: invitation.map(Invitation::read).transpose()?,
        })
    }

    /// The settings of the login that has recently failed, if one has.
    pub fn last_failed(timeout: Option<Duration>) -> Option<Result<Settings>> {
        let file = logins_dir()?.join(FILE);
        file.metadata().ok()?.modified().ok()?.elapsed().ok().filter(|age| *age < MAX_AGE)?;
        let Attempt { brokers, prefix, user, config, password_file, invitation_file, .. } =
            serde_json::from_str(&kfs_base::text::read_file(&file, MAX_BYTES).ok()?).ok()?;
        let mut flags = Options { brokers, prefix, user, config, password_file, ..Options::default() };
        flags.mount.timeout = timeout;
        Some(Attempt::new(&flags, invitation_file.as_deref()).and_then(|attempt| attempt.settings(&flags)))
    }

    /// A login does not depend on its record, so errors are ignored.
    pub fn record(&self) {
        if let Some((dir, text)) = logins_dir().zip(serde_json::to_vec(self).ok()) {
            let _ = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
            let _ = replace_private(&dir.join(FILE), text, Survives::OldOrNew);
        }
    }

    pub fn forget() {
        let _ = logins_dir().map(|dir| fs::remove_file(dir.join(FILE)));
    }

    pub fn settings(self, flags: &Options) -> Result<Settings> {
        if let Some(invitation) = self.invitation {
            let (options, config) = invitation.config(flags)?;
            return Ok(Settings { options, config, invitation: Some(invitation) });
        }
        // New brokers must not inherit the prefix of a saved login.
        let given = Config::load(flags)?;
        let config = match given.brokers {
            Some(_) => SavedLogin::with_invited_settings(flags, SavedLogin::with_earlier_file(flags, given)?)?,
            None => load_config(flags)?,
        };
        Ok(Settings { options: flags.clone(), config: without_credential(config)?, invitation: None })
    }
}
