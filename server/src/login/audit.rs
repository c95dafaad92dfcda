//! Logs logins and failed logins.
//!
//! In OPAQUE the client detects a wrong password and stops, so the server only sees a login that never finishes.

use proto::login::CredentialId;
use proto::message::UserName;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const FINISH_WITHIN: Duration = Duration::from_secs(5);
const MAX_WATCHED: usize = 4096;

#[derive(Clone, Default)]
pub(super) struct Audit {
    /// Recent attempts, and whether each has succeeded.
    attempts: Arc<Mutex<BTreeMap<[u8; 16], bool>>>,
}

impl Audit {
    /// Logs a failure unless the attempt succeeds in time.
    pub fn started(&self, attempt: [u8; 16], user: UserName, credential: CredentialId) {
        // A timer would change the schedule of every recorded seed.
        #[cfg(feature = "simulation")]
        if proto::simulation::is_on() {
            return;
        }
        let mut attempts = self.attempts();
        if attempts.len() >= MAX_WATCHED {
            return tracing::warn!(target: "audit", "login attempt during a flood: {}", identity(&user, &credential));
        }
        if attempts.contains_key(&attempt) {
            return;
        }
        attempts.insert(attempt, false);
        let audit = self.clone();
        proto::task::spawn(async move {
            tokio::time::sleep(FINISH_WITHIN).await;
            if audit.attempts().remove(&attempt) == Some(false) {
                failed(&user, &credential, "wrong password or secret, or the client did not finish in time");
            }
        });
    }

    pub fn succeeded(&self, attempt: [u8; 16], user: &UserName, credential: &CredentialId) {
        self.attempts().entry(attempt).and_modify(|has_succeeded| *has_succeeded = true);
        tracing::info!(target: "audit", "login: {}", identity(user, credential));
    }

    fn attempts(&self) -> MutexGuard<'_, BTreeMap<[u8; 16], bool>> {
        self.attempts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) fn failed(user: &UserName, credential: &CredentialId, reason: impl Display) {
    tracing::info!(target: "audit", "failed login: {}: {reason}", identity(user, credential));
}

/// Anyone can claim any device name, so it is escaped and shortened.
fn identity(user: &UserName, credential: &CredentialId) -> String {
    format!("{user} ({})", credential.to_string().escape_debug().take(80).collect::<String>())
}
