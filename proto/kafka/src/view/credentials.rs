//! Follows rotated passwords and certificates in the configuration and the files that it names.
//!
//! A change takes effect only after Kafka has accepted it. Clients read private copies of the TLS files, so neither a
//! half-written file nor a password that is not valid yet can break a new connection.

use super::{KafkaSettings, properties};
use crate::connection::Backoff;
use crate::settings::baseline::{Baseline, Properties};
use rdkafka::ClientConfig;
use rustix::fs::{MemfdFlags, memfd_create};
use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::{Duration, Instant};
use zeroize::Zeroizing;

/// The files that librdkafka reads once, when a client is created.
const FILE_PROPERTIES: [&str; 5] =
    ["ssl.ca.location", "ssl.certificate.location", "ssl.key.location", "ssl.keystore.location", "ssl.crl.location"];
const MAX_FILE_BYTES: u64 = 16 << 20;
/// The properties that decide who can see the secret. They never change while a process runs.
const FIXED_PROPERTIES: [&str; 4] =
    ["security.protocol", "sasl.mechanism", "sasl.mechanisms", "ssl.endpoint.identification.algorithm"];
/// Repeated failed logins could lock an account whose old password still works.
const FIRST_RETRY: Duration = Duration::from_secs(30);
const MAX_RETRY: Duration = Duration::from_secs(3600);
/// The delays once the old credentials have failed too, and users are waiting.
const FIRST_URGENT_RETRY: Duration = Duration::from_secs(4);
const MAX_URGENT_RETRY: Duration = Duration::from_secs(120);

/// The properties that override those from the start of the process.
pub(super) struct Credentials {
    overrides: Properties,
    /// Covers the changed properties and the content of the files.
    digest: blake3::Hash,
    /// The in-memory files to which `overrides` refers.
    _copies: Vec<File>,
}

impl Credentials {
    /// The result is valid while `self` lives.
    pub fn apply(&self, config: &ClientConfig) -> ClientConfig {
        let mut config = config.clone();
        config.extend(self.overrides.clone());
        config
    }

    fn read(settings: &KafkaSettings, mut overrides: Properties) -> Credentials {
        let (mut digest, mut copies) = (blake3::Hasher::new(), Vec::new());
        digest.update(format!("{overrides:?}").as_bytes());
        for key in FILE_PROPERTIES {
            let path =
                overrides.get(key).or(settings.properties.get(key)).filter(|path| properties::is_path(key, path));
            // librdkafka reads a directory itself, and reports a missing file.
            let Some(content) = path.and_then(|path| read_regular(Path::new(path))) else { continue };
            digest.update(key.as_bytes()).update(&content);
            if let Some((copy, path)) = copy_in_memory(&content) {
                overrides.insert(key.to_owned(), path);
                copies.push(copy);
            }
        }
        Credentials { overrides, digest: digest.finalize(), _copies: copies }
    }
}

/// Detects and tests changed credentials.
pub(super) struct Rotation {
    original: Baseline,
    rejected: Option<Rejected>,
    /// Why the changed files are not in use.
    pub problem: Option<String>,
}

struct Rejected {
    digest: blake3::Hash,
    retry_at: Instant,
    backoff: Backoff,
    is_urgent: bool,
}

impl Rejected {
    /// The first attempt is due at once.
    fn new(digest: blake3::Hash, is_urgent: bool) -> Rejected {
        let (first, max) = if is_urgent { (FIRST_URGENT_RETRY, MAX_URGENT_RETRY) } else { (FIRST_RETRY, MAX_RETRY) };
        let backoff = Backoff::new(first, max, u64::from_le_bytes(proto::random::random()));
        Rejected { digest, retry_at: Instant::now(), backoff, is_urgent }
    }
}

impl Rotation {
    pub fn start(settings: &KafkaSettings) -> (Rotation, Credentials) {
        (
            Rotation { original: settings.baseline(), rejected: None, problem: None },
            Credentials::read(settings, Properties::new()),
        )
    }

    /// Call this when Kafka refuses the current credentials: those that it rejected earlier may be valid now.
    pub fn shorten_backoff(&mut self) {
        if let Some(rejected) = self.rejected.as_mut().filter(|rejected| !rejected.is_urgent) {
            *rejected = Rejected::new(rejected.digest, true);
        }
    }

    /// The credentials in the files, if they differ from `current` and pass `verify`.
    pub fn check(
        &mut self,
        settings: &KafkaSettings,
        current: &Credentials,
        verify: impl FnOnce(&Credentials) -> Result<(), String>,
    ) -> Option<Credentials> {
        let changed = Baseline::read(&self.original.files).and_then(|latest| changes(&self.original, latest));
        let result = match changed.map(|changed| Credentials::read(settings, changed)) {
            Ok(candidate) if candidate.digest == current.digest => Ok(None),
            Ok(candidate) => {
                self.rejected.take_if(|rejected| rejected.digest != candidate.digest);
                let rejected = self.rejected.get_or_insert_with(|| Rejected::new(candidate.digest, false));
                let now = Instant::now();
                if now < rejected.retry_at {
                    return None;
                }
                verify(&candidate)
                    .map(|()| Some(candidate))
                    .inspect_err(|_| rejected.retry_at = now + rejected.backoff.next_delay())
            }
            Err(reason) => Err(reason),
        };
        if std::mem::replace(&mut self.problem, result.as_ref().err().cloned()).is_none()
            && let Err(reason) = &result
        {
            tracing::warn!("keeping the previous Kafka credentials, because the changed ones are unusable: {reason}");
        }
        result.ok().flatten()
    }
}

/// The changed credentials. Fails if the configuration seems incomplete, or meant for another cluster.
fn changes(original: &Baseline, latest: Baseline) -> Result<Properties, String> {
    let is_credential = |key: &str| ["sasl.", "ssl.", "https."].iter().any(|start| key.starts_with(start));
    let (before, mut after) = (&original.properties, latest.properties);
    if let Some(key) = before.keys().find(|key| is_credential(key) && !after.contains_key(*key)) {
        return Err(format!("the configuration lacks {key}; restore it, or restart kfs"));
    }
    let has_common_broker = match (&original.brokers, &latest.brokers) {
        (Some(old), Some(new)) => old.split(',').any(|old| new.split(',').any(|new| old.trim() == new.trim())),
        (old, new) => old == new,
    };
    let changed = FIXED_PROPERTIES.into_iter().find(|key| before.get(*key) != after.get(*key));
    if let Some(key) = changed.or((!has_common_broker).then_some("brokers")) {
        return Err(format!("`{key}` has changed; restart kfs to apply that"));
    }
    after.retain(|key, value| is_credential(key) && before.get(key) != Some(value));
    Ok(after)
}

fn read_regular(path: &Path) -> Option<Zeroizing<Vec<u8>>> {
    path.metadata().ok().filter(|found| found.is_file() && found.len() <= MAX_FILE_BYTES)?;
    std::fs::read(path).ok().map(Zeroizing::new)
}

/// `None` without `/proc`; clients then read the original.
fn copy_in_memory(content: &[u8]) -> Option<(File, String)> {
    let mut copy = File::from(memfd_create("kfs-tls", MemfdFlags::CLOEXEC).ok()?);
    copy.write_all(content).ok()?;
    let path = format!("/proc/self/fd/{}", copy.as_raw_fd());
    File::open(&path).is_ok().then_some((copy, path))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = "brokers = 'b:1'\n[kafka]\n'security.protocol' = 'SASL_SSL'\n'ssl.key.location' = 'key'\n'sasl.password' = 'old'";

    fn start() -> (tempfile::TempDir, KafkaSettings, Rotation, Credentials) {
        let dir = tempfile::tempdir().unwrap();
        let files = [dir.path().join("config.toml")];
        std::fs::write(&files[0], CONFIG).unwrap();
        std::fs::write(dir.path().join("key"), "old key").unwrap();
        // `enable_reloading` would set this in the copy of this crate that has no tests.
        let _ = crate::CONFIG_READER.set(kfs_config::reread_kafka);
        let properties = Baseline::read(&files).unwrap().properties;
        let settings = KafkaSettings { properties, ..KafkaSettings::new("b:1", "t") }.with_config_files(&files);
        let (rotation, credentials) = Rotation::start(&settings);
        (dir, settings, rotation, credentials)
    }

    #[test]
    fn changed_credentials_apply_only_once_kafka_accepts_them() {
        let (dir, settings, mut rotation, old) = start();
        let key =
            |credentials: &Credentials| std::fs::read_to_string(&credentials.overrides["ssl.key.location"]).unwrap();
        std::fs::write(dir.path().join("key"), "new key").unwrap();
        assert!(rotation.check(&settings, &old, |_| Err("refused".into())).is_none());
        assert!(rotation.check(&settings, &old, |_| panic!("retried at once")).is_none());
        rotation.shorten_backoff();
        let new = rotation.check(&settings, &old, |_| Ok(())).unwrap();
        assert_eq!([key(&old), key(&new)], ["old key", "new key"]);
        assert!(rotation.check(&settings, &new, |_| Ok(())).is_none());

        std::fs::write(dir.path().join("config.toml"), CONFIG.replace("old", "new") + "\nacks = 0").unwrap();
        // A restarted mount has the old settings and the new file.
        let (mut rotation, _) = Rotation::start(&settings);
        let config = rotation.check(&settings, &new, |_| Ok(())).unwrap().apply(&ClientConfig::new());
        assert_eq!((config.get("sasl.password"), config.get("acks")), (Some("new"), None));
    }

    #[test]
    fn repeated_refusals_shorten_the_backoff_only_once() {
        let (dir, settings, mut rotation, old) = start();
        std::fs::write(dir.path().join("key"), "wrong key").unwrap();
        let retry_at = |rotation: &Rotation| rotation.rejected.as_ref().unwrap().retry_at;
        for _ in 0..2 {
            rotation.shorten_backoff();
            assert!(rotation.check(&settings, &old, |_| Err("refused".into())).is_none());
        }
        let planned = retry_at(&rotation);
        rotation.shorten_backoff();
        assert_eq!(retry_at(&rotation), planned);
    }

    #[test]
    fn a_truncated_file_or_another_clusters_password_is_never_tried() {
        let (dir, settings, mut rotation, old) = start();
        let new = CONFIG.replace("old", "new");
        let truncated = (0..new.len()).map(|bytes| new[..bytes].to_owned());
        for text in truncated.chain([
            format!("{new}\n'ssl.endpoint.identification.algorithm' = 'none'"),
            new.replace("b:1", "c:1"),
            new.replace("SASL_SSL", "SASL_PLAINTEXT"),
        ]) {
            std::fs::write(dir.path().join("config.toml"), &text).unwrap();
            assert!(rotation.check(&settings, &old, |_| panic!("tried {text:?}")).is_none());
        }
    }
}
