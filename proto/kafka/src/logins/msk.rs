//! IAM logins to Amazon MSK.
//!
//! librdkafka lacks the mechanism `AWS_MSK_IAM`. The same listener accepts OAUTHBEARER, with a presigned URL as the token.

mod chain;
mod credentials;
mod environment;
mod http;
#[cfg(test)]
mod tests;

use crate::settings::KafkaSettings;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use chain::Chain;
use credentials::URL_LIFETIME;
use environment::{Environment, Table};
use serde::{Deserialize, Serialize};
use std::time::{Duration, SystemTime};

pub const MECHANISM: &str = "AWS_MSK_IAM";
pub(crate) const MECHANISM_KEYS: [&str; 2] = ["sasl.mechanism", "sasl.mechanisms"];
/// The property with the `aws*` options of `sasl.jaas.config`, as a JSON object.
pub const OPTIONS: &str = "kfs.msk.jaas";

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Login {
    brokers: String,
    options: String,
    has_tls: bool,
}

impl Login {
    pub fn of(settings: &KafkaSettings) -> Option<Login> {
        MECHANISM_KEYS.iter().any(|key| settings.property(key) == Some(MECHANISM)).then(|| Login {
            brokers: settings.brokers.clone(),
            options: settings.property(OPTIONS).unwrap_or("{}").to_owned(),
            has_tls: settings.property("security.protocol").is_some_and(|name| name.eq_ignore_ascii_case("SASL_SSL")),
        })
    }

    /// A new token, and how long to use it.
    pub fn token(&self, now: SystemTime) -> Result<(String, Duration), String> {
        // The caller may be inside a runtime, where another one cannot block.
        let joined = std::thread::scope(|scope| scope.spawn(|| self.token_in(&Environment::of_process(), now)).join());
        joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    fn token_in(&self, environment: &Environment, now: SystemTime) -> Result<(String, Duration), String> {
        if !self.has_tls {
            return Err("its token must not travel unencrypted; set security.protocol to SASL_SSL".to_owned());
        }
        let options = Table(serde_json::from_str(&self.options).map_err(|_| format!("{OPTIONS} is invalid"))?);
        let chain = Chain::new(environment, &options, &self.brokers, now)?;
        let (credentials, region) = (chain.credentials()?, chain.region()?);
        let remaining = credentials.expires.map_or(Ok(URL_LIFETIME), |expires| expires.duration_since(now));
        let remaining = remaining.map_err(|_| "the AWS credentials have expired; renew them, or correct the clock")?;
        let endpoint = http::url(&format!("https://kafka.{region}.amazonaws.com/"))?;
        let url = credentials.presign(&endpoint, "kafka-cluster", &region, &[("Action", "kafka-cluster:Connect")], now);
        let token = URL_SAFE_NO_PAD.encode(format!("{url}&User-Agent=kfs%2F{}", env!("CARGO_PKG_VERSION")));
        // MSK refuses a token near its end, or near that of its credentials, with "Session too short".
        Ok((token, remaining.min(URL_LIFETIME) / 2))
    }
}
