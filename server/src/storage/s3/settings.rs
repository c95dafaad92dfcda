//! Parses the bucket URL and the `AWS_*` variables. Nothing here uses the network.

use super::S3Error;
use super::crypto::OpenSsl;
use object_store::aws::AmazonS3Builder;
use object_store::path::Path;
use object_store::{ClientOptions, RetryConfig};
use proto::ServerId;
use reqwest::Url;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

/// Without keys, the library would query the machine's metadata service. This variable allows that.
const INSTANCE_CREDENTIALS: &str = "KFS_S3_INSTANCE_CREDENTIALS";
const KEYS: [&str; 2] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];
/// In order of precedence.
const ENDPOINTS: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
const REGIONS: [&str; 2] = ["AWS_REGION", "AWS_DEFAULT_REGION"];
/// S3 allows keys of 1,024 bytes, which must include the server's id and a pack's name.
const MAX_URL_BYTES: usize = 900;
/// The default time limit of one request: enough to upload a full buffer at 2.3 Mbit/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// `s3://BUCKET` or `s3://BUCKET/PREFIX`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct BucketUrl {
    bucket: String,
    pub(super) prefix: Path,
}

/// The table `objects` of `server.toml`. With the endpoint stored, a shell that lacks the variable does not reach Amazon.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Location {
    pub url: BucketUrl,
    endpoint: Option<String>,
    region: Option<String>,
}

/// The S3 variables that are set and not empty.
pub(crate) struct Environment(BTreeMap<String, String>);

impl Environment {
    pub fn of_process() -> Environment {
        let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
        Environment::new(std::env::vars_os().map(|(name, value)| (text(name), text(value))))
    }

    fn new(variables: impl Iterator<Item = (String, String)>) -> Environment {
        let is_relevant = |name: &str| name.starts_with("AWS_") || name == INSTANCE_CREDENTIALS;
        Environment(variables.filter(|(name, value)| is_relevant(name) && !value.is_empty()).collect())
    }

    pub fn locate(&self, url: BucketUrl) -> Location {
        Location { url, endpoint: self.first(&ENDPOINTS).cloned(), region: self.first(&REGIONS).cloned() }
    }

    /// Configures an S3 client. Variables override the stored endpoint and region.
    pub(super) fn builder(&self, location: &Location) -> Result<AmazonS3Builder, S3Error> {
        self.check_credentials()?;
        let options = ClientOptions::new().with_timeout(REQUEST_TIMEOUT);
        let mut builder = AmazonS3Builder::new().with_client_options(options).with_disable_bulk_delete(true);
        for (name, value) in self.0.iter().filter(|(name, _)| !ENDPOINTS.contains(&name.as_str())) {
            let Ok(key) = name.to_ascii_lowercase().parse() else { continue };
            // The library panics on a value that is invalid in a header.
            if value.contains(char::is_control) && name != "AWS_PROXY_CA_CERTIFICATE" {
                return Err(S3Error::new(format!("{name} contains a line break or another control character")));
            }
            builder = builder.with_config(key, value);
        }
        if let Some(region) = self.first(&REGIONS).or(location.region.as_ref()) {
            if !is_name(region) {
                return Err(S3Error::new(format!("{region:?} is not a region such as eu-west-1")));
            }
            builder = builder.with_region(region);
        }
        if let Some(endpoint) = self.first(&ENDPOINTS).or(location.endpoint.as_ref()) {
            let url = parse_endpoint(endpoint)?;
            builder = builder.with_allow_http(url.scheme() == "http").with_endpoint(url.as_str().trim_end_matches('/'));
        }
        // `Bucket` retries, and logs once per outage instead of once per attempt.
        let retry = RetryConfig { max_retries: 0, ..RetryConfig::default() };
        Ok(builder.with_bucket_name(&location.url.bucket).with_retry(retry).with_crypto_provider(Arc::new(OpenSsl)))
    }

    fn check_credentials(&self) -> Result<(), S3Error> {
        let has_opted_in = self.0.get(INSTANCE_CREDENTIALS).is_some_and(|value| value == "1" || value == "true");
        let [id, secret] = KEYS;
        match KEYS.map(|name| self.0.contains_key(name)) {
            [true, true] => Ok(()),
            [false, false] if has_opted_in => Ok(()),
            _ => Err(S3Error::new(format!(
                "credentials are missing; set both {id} and {secret}, or set only {INSTANCE_CREDENTIALS}=1 to use \
                 this machine's IAM role"
            ))),
        }
    }

    fn first(&self, names: &[&str]) -> Option<&String> {
        names.iter().find_map(|name| self.0.get(*name))
    }
}

/// Parses an endpoint's URL. The error omits the text, which may contain a password.
fn parse_endpoint(text: &str) -> Result<Url, S3Error> {
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || ":/.-_[]".contains(c));
    let url = Url::parse(text).ok().filter(|url| is_plain && matches!(url.scheme(), "http" | "https"));
    url.ok_or_else(|| S3Error::new("the endpoint is invalid; set AWS_ENDPOINT_URL to https://HOST[:PORT]".into()))
}

fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c))
}

impl BucketUrl {
    pub(super) fn prefix_of(&self, server: ServerId) -> Path {
        self.prefix.parts().chain([server.to_string().into()]).collect()
    }
}

impl FromStr for BucketUrl {
    type Err = S3Error;

    fn from_str(text: &str) -> Result<BucketUrl, S3Error> {
        let invalid = |reason: &str| S3Error::new(format!("{reason}; write s3://BUCKET/PREFIX"));
        if text.len() > MAX_URL_BYTES {
            return Err(S3Error::new(format!("the URL is longer than {MAX_URL_BYTES} bytes")));
        }
        let rest = text.strip_prefix("s3://").ok_or_else(|| invalid("only S3 is supported"))?;
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        if !is_name(bucket) {
            return Err(invalid("the bucket name is invalid (a host belongs in AWS_ENDPOINT_URL)"));
        }
        let prefix = Path::parse(prefix).map_err(|_| invalid("the prefix has an empty or invalid part"))?;
        Ok(BucketUrl { bucket: bucket.to_owned(), prefix })
    }
}

impl fmt::Display for BucketUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(format!("s3://{}/{}", self.bucket, self.prefix).trim_end_matches('/'))
    }
}

impl TryFrom<String> for BucketUrl {
    type Error = S3Error;

    fn try_from(text: String) -> Result<BucketUrl, S3Error> {
        text.parse()
    }
}

impl From<BucketUrl> for String {
    fn from(url: BucketUrl) -> String {
        url.to_string()
    }
}

#[cfg(test)]
mod tests {
    //! These tests build no client.

    use super::*;
    use object_store::aws::AmazonS3ConfigKey;

    const WITH_KEYS: &str = "AWS_ACCESS_KEY_ID=id AWS_SECRET_ACCESS_KEY=hunter2";

    fn environment(line: &str) -> Environment {
        let pairs = line.split(' ').filter_map(|pair| pair.split_once('='));
        Environment::new(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())))
    }

    fn builder(line: &str) -> Result<AmazonS3Builder, S3Error> {
        let stored = environment("AWS_ENDPOINT=http://127.0.0.1:1").locate("s3://bucket".parse().unwrap());
        environment(line).builder(&stored)
    }

    #[test]
    fn instance_credentials_need_an_opt_in() {
        for line in [
            "",
            "AWS_ACCESS_KEY_ID= AWS_SECRET_ACCESS_KEY=",
            "AWS_ACCESS_KEY_ID=id KFS_S3_INSTANCE_CREDENTIALS=1",
            "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI=/role",
            "KFS_S3_INSTANCE_CREDENTIALS=0",
        ] {
            assert!(builder(line).unwrap_err().to_string().contains(INSTANCE_CREDENTIALS), "{line}");
        }
        assert!(environment("KFS_S3_INSTANCE_CREDENTIALS=1").check_credentials().is_ok());
        assert_eq!(builder(WITH_KEYS).unwrap().get_config_value(&AmazonS3ConfigKey::AccessKeyId).unwrap(), "id");
    }

    #[test]
    fn the_stored_endpoint_applies_unless_a_variable_overrides_it() {
        let endpoint = |line: &str| builder(line).unwrap().get_config_value(&AmazonS3ConfigKey::Endpoint).unwrap();
        assert_eq!(endpoint(WITH_KEYS), "http://127.0.0.1:1");
        assert_eq!(endpoint(&format!("{WITH_KEYS} AWS_ENDPOINT_URL=https://127.0.0.1:2/")), "https://127.0.0.1:2");
    }

    #[test]
    fn invalid_settings_are_refused_without_showing_secrets() {
        for bad in [
            "AWS_ENDPOINT_URL=localhost:9000",
            "AWS_ENDPOINT_URL=http://id:hunter2@127.0.0.1",
            "AWS_REGION=a/b",
            "AWS_SESSION_TOKEN=hunter2\r",
        ] {
            assert!(!builder(&format!("{WITH_KEYS} {bad}")).unwrap_err().to_string().contains("hunter2"), "{bad}");
        }
    }

    #[test]
    fn bucket_urls_are_normalised_or_refused() {
        for (text, normal) in [("s3://b", "s3://b"), ("s3://b/", "s3://b"), ("s3://b/x y/ä/", "s3://b/x y/ä")] {
            assert_eq!(text.parse::<BucketUrl>().unwrap().to_string(), normal);
        }
        for text in ["", "/srv", "gs://b", "s3://", "s3://..", "s3://host:9000/b", "s3://b/../x", "s3://b/x\n"] {
            assert!(text.parse::<BucketUrl>().is_err(), "{text}");
        }
    }
}
