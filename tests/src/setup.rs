//! The guides' set-up, which users get by default: a quota and protected history.

use crate::Cluster;
use anyhow::Result;
use std::sync::atomic::{AtomicBool, Ordering};

static IS_BARE: AtomicBool = AtomicBool::new(false);

/// Turns the set-up off in this process, for programs of releases that lack it and for benchmarks.
pub fn use_bare() {
    IS_BARE.store(true, Ordering::Relaxed);
}

fn is_bare() -> bool {
    IS_BARE.load(Ordering::Relaxed)
}

impl Cluster {
    /// Adds a user with a quota and protected history, and writes the password to [`Cluster::password_file`].
    pub fn user_add(&self, user: &str) -> Result<()> {
        self.user_add_unprotected(user)?;
        self.protect_history(user)
    }

    pub fn protect_history(&self, user: &str) -> Result<()> {
        if !is_bare() {
            self.server_command(&["user", "history", user, "--protect", "7d"]).finish()?;
        }
        Ok(())
    }

    /// [`Cluster::user_add`] for a test that erases history, or whose servers are too old to protect it.
    pub fn user_add_unprotected(&self, user: &str) -> Result<()> {
        self.user_add_with(user, if is_bare() { &[] } else { &["--quota", "100G"] })
    }
}
