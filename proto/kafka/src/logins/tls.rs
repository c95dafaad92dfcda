//! Chooses the CAs for brokers and token endpoints, so that the bundled OpenSSL behaves like the system's.

use crate::settings::properties::is_path;
use openssl::provider::Provider;
use rdkafka::ClientConfig;
use std::ffi::OsString;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// Where Debian, Red Hat, SUSE and Alpine keep their CAs. The bundled OpenSSL knows none of these.
const SYSTEM_BUNDLES: [&str; 5] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Sets the CA properties that the user has not set.
pub(crate) fn complete(config: &mut ClientConfig) {
    if config.get("ssl.keystore.location").is_some() {
        allow_legacy_stores();
    }
    let system = SYSTEM_BUNDLES.into_iter().find(|path| Path::new(path).exists()).unwrap_or(SYSTEM_BUNDLES[0]);
    let (file, dirs) = (std::env::var_os("SSL_CERT_FILE"), std::env::var_os("SSL_CERT_DIR"));
    let trust = Trust { system, file: file.map(PathBuf::from), dirs };
    if config.get("security.protocol").is_some_and(|protocol| protocol.to_ascii_lowercase().contains("ssl")) {
        trust.apply_to_brokers(config);
    }
    trust.apply_to_token_endpoint(config);
}

/// Replaces OpenSSL's complaint about a file that cannot be opened, which omits the path.
pub(crate) fn with_file_hint(config: &ClientConfig, reason: String) -> String {
    let named = config.config_map().into_iter().filter(|(key, path)| is_path(key, path) && reason.contains(key));
    let Some((key, path, error)) =
        named.filter_map(|(key, path)| Some((key, path, File::open(path).err()?))).min_by_key(|found| found.0)
    else {
        return reason;
    };
    format!("cannot read {key} {path:?}: {error}; copy that file to this machine, or correct its path in [kafka]")
}

/// Older tools encrypt PKCS#12 stores with RC2. If the provider is missing, opening such a store reports that.
pub fn allow_legacy_stores() {
    static LEGACY: OnceLock<Option<Provider>> = OnceLock::new();
    LEGACY.get_or_init(|| Provider::try_load(None, "legacy", true).ok());
}

/// The system's CA bundle, `SSL_CERT_FILE` and `SSL_CERT_DIR`.
struct Trust<'a> {
    system: &'a str,
    file: Option<PathBuf>,
    dirs: Option<OsString>,
}

impl Trust<'_> {
    fn apply_to_brokers(&self, config: &mut ClientConfig) {
        if config.get("ssl.ca.location").or(config.get("ssl.ca.pem")).is_none() {
            match self.custom_pem() {
                Some(pem) => config.set("ssl.ca.pem", pem),
                None => config.set("ssl.ca.location", "probe"),
            };
        }
    }

    /// Without explicit CAs, librdkafka passes libcurl's TLS context to its own OpenSSL, which may be another version.
    fn apply_to_token_endpoint(&self, config: &mut ClientConfig) {
        let url = config.get("sasl.oauthbearer.token.endpoint.url").unwrap_or_default().to_ascii_lowercase();
        let chosen = config.get("https.ca.pem").or(config.get("https.ca.location"));
        if url.starts_with("https:") && chosen.is_none_or(|chosen| chosen == "probe") {
            match self.custom_pem().filter(|_| chosen.is_none()) {
                Some(pem) => config.set("https.ca.pem", pem),
                None => config.set("https.ca.location", self.system),
            };
        }
    }

    /// `None` if neither variable is set. As with Debian's OpenSSL, only both together exclude the system's CAs.
    fn custom_pem(&self) -> Option<String> {
        let system = match (&self.file, &self.dirs) {
            (None, None) => return None,
            (Some(_), Some(_)) => None,
            _ => Some(PathBuf::from(self.system)).filter(|system| self.file.as_ref() != Some(system)),
        };
        let entries = self.dirs.iter().flat_map(std::env::split_paths).flat_map(std::fs::read_dir).flatten().flatten();
        // OpenSSL uses only the files that are named HASH.NUMBER.
        let is_hashed =
            |path: &PathBuf| path.extension().is_some_and(|end| end.to_string_lossy().parse::<u8>().is_ok());
        let files = entries.map(|entry| entry.path()).filter(is_hashed).chain(self.file.clone()).chain(system);
        Some(files.flat_map(std::fs::read).map(|pem| String::from_utf8_lossy(&pem).replace('\0', "") + "\n").collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_client_with_tls_loads_cas() {
        for (protocol, loads) in [("plaintext", false), ("SASL_PLAINTEXT", false), ("ssl", true), ("SASL_SSL", true)] {
            let mut config = ClientConfig::new();
            complete(config.set("security.protocol", protocol));
            assert_eq!(config.get("ssl.ca.location").or(config.get("ssl.ca.pem")).is_some(), loads, "{protocol}");
        }
    }

    #[test]
    fn one_variable_adds_to_the_systems_cas_and_a_property_replaces_them() {
        let dir = tempfile::tempdir().unwrap();
        let [system, file, _] = ["system", "private", "hash.0"].map(|name| {
            std::fs::write(dir.path().join(name), name).unwrap();
            dir.path().join(name)
        });
        let system = system.to_str().unwrap();
        let chosen = |has_file: bool, has_dir: bool, given: &[&str]| {
            let trust =
                Trust { system, file: has_file.then(|| file.clone()), dirs: has_dir.then(|| dir.path().into()) };
            let mut config = ClientConfig::new();
            for key in given {
                config.set(*key, "given");
            }
            trust.apply_to_brokers(&mut config);
            trust.apply_to_token_endpoint(config.set("sasl.oauthbearer.token.endpoint.url", "https://127.0.0.1/"));
            ["ssl.ca.location", "ssl.ca.pem", "https.ca.location", "https.ca.pem"]
                .map(|key| config.get(key).unwrap_or_default().to_owned())
        };
        assert_eq!(chosen(false, false, &[]), ["probe", "", system, ""]);
        assert_eq!(chosen(true, false, &[]), ["", "private\nsystem\n", "", "private\nsystem\n"]);
        assert_eq!(chosen(true, true, &[])[1], "hash.0\nprivate\n");
        assert_eq!(chosen(true, false, &["ssl.ca.location", "https.ca.pem"]), ["given", "", "", "given"]);
    }
}
