//! AWS credentials and Signature Version 4. `object_store` presigns URLs only for S3.

use jiff::Timestamp;
use openssl::hash::MessageDigest;
use openssl::pkey::PKey;
use openssl::sha::sha256;
use openssl::sign::Signer;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::Url;
use std::time::{Duration, SystemTime};
use zeroize::Zeroizing;

pub(super) const URL_LIFETIME: Duration = Duration::from_secs(900);
const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

pub(super) struct Credentials {
    key_id: String,
    secret: Zeroizing<String>,
    session_token: Option<String>,
    pub expires: Option<SystemTime>,
}

impl Credentials {
    /// `None` without both keys.
    pub fn new([key_id, secret, session_token]: [Option<&str>; 3]) -> Option<Credentials> {
        Some(Credentials {
            key_id: key_id?.to_owned(),
            secret: Zeroizing::new(secret?.to_owned()),
            session_token: session_token.map(str::to_owned),
            expires: None,
        })
    }

    /// All credential sources use the same field names, in JSON or XML.
    pub fn from_reply<'a>(field: impl Fn(&str) -> Option<&'a str>) -> Result<Credentials, String> {
        let keys = [field("AccessKeyId"), field("SecretAccessKey"), field("SessionToken").or(field("Token"))];
        let credentials = Credentials::new(keys).ok_or("the reply lacks AccessKeyId or SecretAccessKey")?;
        let expires = field("Expiration").map(str::parse::<Timestamp>).transpose();
        let expires = expires.map_err(|_| "the reply has an invalid Expiration")?;
        Ok(Credentials { expires: expires.and_then(|at| SystemTime::try_from(at).ok()), ..credentials })
    }

    pub fn from_json(text: &str) -> Result<Credentials, String> {
        let reply: serde_json::Value = serde_json::from_str(text).map_err(|_| "the reply is not JSON")?;
        Credentials::from_reply(|name| reply.get(name)?.as_str())
    }

    /// The URL of a signed GET request.
    pub fn presign(
        &self,
        endpoint: &Url,
        service: &str,
        region: &str,
        parameters: &[(&str, &str)],
        now: SystemTime,
    ) -> String {
        let time = Timestamp::try_from(now).unwrap_or_default().strftime("%Y%m%dT%H%M%SZ").to_string();
        let scope = format!("{}/{region}/{service}/aws4_request", &time[..8]);
        let (credential, seconds) = (format!("{}/{scope}", self.key_id), URL_LIFETIME.as_secs().to_string());
        let mut pairs = vec![
            ("X-Amz-Algorithm", ALGORITHM),
            ("X-Amz-Credential", credential.as_str()),
            ("X-Amz-Date", time.as_str()),
            ("X-Amz-Expires", seconds.as_str()),
            ("X-Amz-SignedHeaders", "host"),
        ];
        pairs.extend_from_slice(parameters);
        pairs.extend(self.session_token.as_deref().map(|token| ("X-Amz-Security-Token", token)));
        pairs.sort_unstable();
        let (query, path, host) = (encode_query(&pairs), endpoint.path(), endpoint.authority());
        let request = format!("GET\n{path}\n{query}\nhost:{host}\n\nhost\n{}", hex::encode(sha256(b"")));
        let to_sign = format!("{ALGORITHM}\n{time}\n{scope}\n{}", hex::encode(sha256(request.as_bytes())));
        let hmac = |key: &[u8], text: &str| {
            let sign = |key: PKey<_>| Signer::new(MessageDigest::sha256(), &key)?.sign_oneshot_to_vec(text.as_bytes());
            PKey::hmac(key).and_then(sign).expect("HMAC takes any key")
        };
        let secret = Zeroizing::new([b"AWS4".as_slice(), self.secret.as_bytes()].concat());
        let key = scope.split('/').fold(secret, |key, part| Zeroizing::new(hmac(&key, part)));
        format!("{endpoint}?{query}&X-Amz-Signature={}", hex::encode(hmac(&key, &to_sign)))
    }
}

pub(super) fn encode_query(pairs: &[(&str, &str)]) -> String {
    Vec::from_iter(pairs.iter().map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, RESERVED))))
        .join("&")
}
