//! Lists the local files that transfers leave alone.

use kfs_client::connect::logins_dir;
use kfs_config::{Config, SECRET_PROPERTIES};
use kfs_daemon::program::journal_dir;
use kfs_engines::transfer::STANDARD;
use kfs_engines::transfer::own_files::{Kind, OwnFiles};
use std::path::{Path, PathBuf};

/// The ends of the Kafka properties that name a secret file.
const FILE_PROPERTIES: [&str; 5] = ["key.location", "keystore.location", "keytab", "key.file", "assertion.file"];

/// Lists the secret files and the state directory. `config` is `None` if the command has no login of its own.
pub(super) fn list(config: Option<&Config>) -> OwnFiles {
    let secrets = config.into_iter().flat_map(secret_files).chain(logins_dir()).map(|path| (path, Kind::Secret));
    OwnFiles(secrets.chain(journal_dir().map(|dir| (dir, Kind::State))).collect())
}

fn secret_files(config: &Config) -> Vec<PathBuf> {
    let properties = |ends: &'static [&'static str]| {
        config.kafka.0.iter().filter(move |(key, value)| !value.is_empty() && ends.iter().any(|end| key.ends_with(end)))
    };
    let may_set = |file: &Path, key: &str| {
        config.files.len() == 1 || std::fs::read_to_string(file).ok().is_none_or(|text| text.contains(key))
    };
    let with_secret =
        config.files.iter().filter(|file| properties(&SECRET_PROPERTIES).any(|(key, _)| may_set(file, key)));
    let password = config.password_file.iter().filter(|file| file.as_os_str() != STANDARD);
    let keys = properties(&FILE_PROPERTIES).map(|(_, file)| PathBuf::from(file.trim_start_matches("FILE:")));
    password.chain(&config.credential).chain(with_secret).cloned().chain(keys).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kfs_config::Options;

    #[test]
    fn a_configuration_is_secret_only_with_a_password() {
        let dir = tempfile::tempdir().unwrap();
        let [file, credential, key] = ["config.toml", "cred", "key"].map(|name| dir.path().join(name));
        let secrets = |kafka: &str| {
            std::fs::write(&file, format!("[kafka]\n{kafka}")).unwrap();
            let flags =
                Options { config: Some(file.clone()), credential: Some(credential.clone()), ..Options::default() };
            secret_files(&Config::load(&flags).unwrap())
        };
        assert_eq!(secrets("'ssl.key.location' = 'key'\n'ssl.ca.location' = 'ca'"), [credential.clone(), key]);
        assert_eq!(secrets("'sasl.password' = 'word'"), [credential.clone(), file.clone()]);
    }
}
