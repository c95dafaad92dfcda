//! Saves a cluster's brokers for later processes, which try them if the configured ones are down. The brokers' ids
//! save each client a connection.
//!
//! The file is only a cache: if it is damaged, old or for other settings, it is ignored. Kafka reveals its cluster id
//! only after the login, so a login that exposes its secret to an unverified broker never uses the file.

use super::{KafkaSettings, properties};
use kfs_base::small_file;
use kfs_base::small_file::Survives;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

/// An address may be given to another machine in time.
const MAX_AGE: Duration = Duration::from_secs(30 * 24 * 3600);
const MAX_ADDRESSES: usize = 16;
const MAX_FILE_BYTES: u64 = 64 << 10;

#[derive(Serialize, Deserialize)]
pub(super) struct SavedBrokers {
    pub cluster_id: String,
    pub addresses: Vec<String>,
    /// One for each address. A wrong id does no harm, so the checksum omits them.
    #[serde(default)]
    ids: Vec<i32>,
    /// Also covers the settings with which the brokers were found.
    checksum: String,
}

impl SavedBrokers {
    pub fn listed(self) -> BTreeMap<i32, String> {
        self.ids.into_iter().zip(self.addresses).collect()
    }
}

pub(super) fn load(settings: &KafkaSettings) -> Option<SavedBrokers> {
    let saved: SavedBrokers = read(path(settings)?)?;
    (saved.checksum == checksum(settings, &saved.cluster_id, &saved.addresses)).then_some(saved)
}

pub(super) fn store(settings: &KafkaSettings, cluster_id: String, listed: BTreeMap<i32, String>) {
    let Some(path) = path(settings) else { return };
    let (ids, addresses): (Vec<_>, Vec<_>) = listed.into_iter().take(MAX_ADDRESSES).unzip();
    write(path, &SavedBrokers { checksum: checksum(settings, &cluster_id, &addresses), cluster_id, addresses, ids });
}

/// The content of a cache file, if it is recent and this user's own.
pub(super) fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let found = path.metadata().ok().filter(|found| found.is_file() && is_own(found))?;
    let saved = serde_json::from_str(&kfs_base::text::read_file(path, MAX_FILE_BYTES).ok()?).ok()?;
    (found.modified().ok()?.elapsed().unwrap_or_default() < MAX_AGE).then_some(saved)
}

/// Replaces a cache file, if its directory is this user's own.
pub(super) fn write(path: &Path, saved: &impl Serialize) {
    if !path.parent().is_some_and(|dir| dir.metadata().is_ok_and(|dir| is_own(&dir))) {
        return;
    }
    let write = || small_file::replace_private(path, serde_json::to_vec(saved)?, Survives::Nothing);
    if let Err(error) = write() {
        tracing::debug!("cannot save {}: {error}", path.display());
    }
}

fn path(settings: &KafkaSettings) -> Option<&Path> {
    let is = |key: &str, value: &str| settings.property(key).is_some_and(|set| set.eq_ignore_ascii_case(value));
    let sends_secret = ["PLAIN", "OAUTHBEARER", "AWS_MSK_IAM"]
        .iter()
        .any(|name| is("sasl.mechanism", name) || is("sasl.mechanisms", name));
    let verifies_broker = is("security.protocol", "SASL_SSL")
        && settings.property("enable.ssl.certificate.verification").is_none_or(|value| value == "true")
        && !is("ssl.endpoint.identification.algorithm", "none");
    settings.property(properties::BROKER_CACHE).filter(|_| verifies_broker || !sends_secret).map(Path::new)
}

/// Another user's file must not decide where this user's Kafka login goes.
fn is_own(found: &fs::Metadata) -> bool {
    found.uid() == rustix::process::geteuid().as_raw()
}

fn checksum(settings: &KafkaSettings, cluster_id: &str, addresses: &[String]) -> String {
    let login = ["security.protocol", "sasl.username"].map(|key| settings.property(key));
    let fields = serde_json::json!([settings.brokers.replace(' ', ""), login, cluster_id, addresses]);
    blake3::hash(fields.to_string().as_bytes()).to_hex()[..16].to_owned()
}

#[test]
fn saved_brokers_apply_only_intact_and_with_the_same_settings() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("brokers.json");
    let settings = KafkaSettings::new("a:1", "t").with_broker_cache(&file);
    store(&settings, "id".into(), [(7, "b:2".into())].into());
    assert_eq!(load(&settings).unwrap().listed(), [(7, "b:2".into())].into());
    assert!(load(&KafkaSettings { brokers: "other:1".into(), ..settings.clone() }).is_none());
    for (key, value) in [("security.protocol", "SSL"), ("sasl.username", "bob"), ("sasl.mechanism", "PLAIN")] {
        let mut changed = settings.clone();
        changed.properties.insert(key.into(), value.into());
        assert!(load(&changed).is_none(), "{key}");
    }
    fs::File::open(&file).unwrap().set_modified(std::time::SystemTime::now() - MAX_AGE).unwrap();
    assert!(load(&settings).is_none());
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("b:2", "c:2")).unwrap();
    assert!(load(&settings).is_none());
}
