//! Records the configuration files, so that rotated credentials can be told from the original ones.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::OnceLock;

pub(crate) type Properties = BTreeMap<String, String>;
type ConfigReader = fn(&[PathBuf]) -> Result<(Option<String>, Properties), String>;

/// Reads the brokers and Kafka properties from configuration files. The crate `kfs_config`, above this one, sets it.
pub static CONFIG_READER: OnceLock<ConfigReader> = OnceLock::new();

/// The configuration files as they were when the settings were made, which can be long before a mount's restart.
///
/// Only differences from it apply, because a program may override the files.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Baseline {
    pub files: Vec<PathBuf>,
    pub brokers: Option<String>,
    pub properties: Properties,
}

impl Baseline {
    pub fn read(files: &[PathBuf]) -> Result<Baseline, String> {
        let (brokers, properties) = CONFIG_READER.get().map(|read| read(files)).transpose()?.unwrap_or_default();
        Ok(Baseline { files: files.to_vec(), brokers, properties })
    }
}
