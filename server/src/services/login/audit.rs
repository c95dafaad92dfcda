//! Logs logins and failed logins.
//!
//! In OPAQUE only the client detects a wrong password. Unless it reports that, the server just sees a login that never
//! finishes. Such a login counts as failed once its challenge has expired.

use kfs_base::mutex::lock;
use proto::login::{CredentialId, HALF_STATE_MS};
use proto::message::UserName;
use proto::seal::hash_of;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// An unfinished login counts as failed after this time. The margin is for log time, in which challenges expire and
/// which lags a little.
const FINISH_WITHIN: Duration = Duration::from_millis(HALF_STATE_MS + 5_000);
const MAX_WATCHED: usize = 65_536;

/// The hash of a login's first message, and its attempt id. If the last message is refused, only the hash is known.
type AttemptKey = ([u8; 32], [u8; 16]);

#[derive(Clone, Default)]
pub(super) struct Audit {
    attempts: Arc<Mutex<Attempts>>,
}

/// Recent attempts, with the claimed identity until the result is logged.
#[derive(Default)]
struct Attempts(BTreeMap<AttemptKey, Option<String>>);

impl Audit {
    /// Logs a failure unless the attempt ends in time.
    pub fn started(&self, ke1: &[u8], attempt: [u8; 16], user: &UserName, credential: &CredentialId) {
        let (key, who) = ((hash_of(ke1), attempt), identity(user, credential));
        let mut attempts = lock(&self.attempts);
        if attempts.0.len() >= MAX_WATCHED {
            return tracing::warn!(target: "audit", "login attempt during a flood: {who}");
        }
        if attempts.0.contains_key(&key) {
            return;
        }
        attempts.0.insert(key, Some(who));
        let audit = self.clone();
        proto::task::spawn(async move {
            tokio::time::sleep(FINISH_WITHIN).await;
            if let Some(who) = lock(&audit.attempts).0.remove(&key).flatten() {
                log_failure(&who, "wrong password or secret, or the client did not finish in time");
            }
        });
    }

    pub fn succeeded(&self, ke1: &[u8], attempt: [u8; 16], user: &UserName, credential: &CredentialId) {
        lock(&self.attempts).0.entry((hash_of(ke1), attempt)).and_modify(|who| *who = None);
        tracing::info!(target: "audit", "login: {}", identity(user, credential));
    }

    /// Logs the failure of the unfinished attempts that began with `ke1`.
    pub fn refused(&self, ke1: &[u8], reason: impl Display) {
        let (first, mut attempts) = (hash_of(ke1), lock(&self.attempts));
        for who in attempts.0.range_mut((first, [0; 16])..=(first, [u8::MAX; 16])).filter_map(|(_, who)| who.take()) {
            log_failure(&who, &reason);
        }
    }
}

impl Drop for Attempts {
    fn drop(&mut self) {
        for who in self.0.values().flatten() {
            tracing::info!(target: "audit", "unfinished login: {who}: the server is stopping");
        }
    }
}

pub(super) fn failed(user: &UserName, credential: &CredentialId, reason: impl Display) {
    log_failure(&identity(user, credential), reason);
}

fn log_failure(who: &str, reason: impl Display) {
    tracing::info!(target: "audit", "failed login: {who}: {reason}");
}

/// Formats a login's user and credential for the log. Anyone can claim any device name, so it is escaped and shortened.
fn identity(user: &UserName, credential: &CredentialId) -> String {
    format!("{user} ({})", credential.to_string().escape_debug().take(80).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_login_is_logged_once_with_its_result() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let subscriber = tracing_subscriber::fmt().with_writer(file.reopen().expect("opens")).finish();
        let _logging = tracing::subscriber::set_default(subscriber);
        let [slow, wrong] = ["slow", "wrong"].map(|name| UserName::new(name).expect("valid"));
        let audit = Audit::default();
        audit.started(b"a", [1; 16], &slow, &CredentialId::Password);
        for _resent in 0..2 {
            audit.started(b"b", [2; 16], &wrong, &CredentialId::Password);
            audit.refused(b"b", "wrong password");
        }
        tokio::time::sleep(Duration::from_millis(5_200)).await;
        audit.succeeded(b"a", [1; 16], &slow, &CredentialId::Password);
        audit.refused(b"a", "a late duplicate");

        let log = std::fs::read_to_string(file.path()).expect("reads");
        let counts = ["failed login: wrong", "failed login: slow", "login: slow"].map(|line| log.matches(line).count());
        assert_eq!(counts, [1, 0, 1], "{log}");
    }
}
