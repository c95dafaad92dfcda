//! Finds the region and the credentials, in the order of Amazon's Java login module.
//!
//! Unlike there, a source that is configured but fails is an error: the next one would log in as someone else.

use super::super::command::{COMMAND_TIMEOUT, run};
use super::credentials::{Credentials, encode_query};
use super::environment::{CONTAINER_ENDPOINT, Environment, INSTANCE_ENDPOINT, Table, read_token};
use super::http::{self, Http};
use kfs_base::escape::quoted;
use reqwest::Method;
use std::time::SystemTime;

/// The Java module's default. It is part of the principal, which must not change while a connection lasts.
const SESSION_NAME: &str = "aws-msk-iam-auth";
const MAX_SOURCE_PROFILES: usize = 8;

pub(super) struct Chain<'a> {
    environment: &'a Environment,
    /// From `sasl.jaas.config`.
    options: &'a Table,
    brokers: &'a str,
    now: SystemTime,
    http: Http,
}

/// The authentication with which a role is assumed.
enum Proof<'a> {
    Keys { credentials: Credentials, external_id: Option<&'a str> },
    WebIdentity { token_file: &'a str },
}

impl<'a> Chain<'a> {
    pub fn new(
        environment: &'a Environment,
        options: &'a Table,
        brokers: &'a str,
        now: SystemTime,
    ) -> Result<Self, String> {
        Ok(Chain { environment, options, brokers, now, http: Http::new()? })
    }

    pub fn region(&self) -> Result<String, String> {
        let variable = |name: &str| self.environment.get(name);
        if let Some(region) = region_of(self.brokers).or(variable("AWS_REGION")).or(variable("AWS_DEFAULT_REGION")) {
            return checked_region(region);
        }
        let name = self.options.get("awsProfileName").or(variable("AWS_PROFILE")).unwrap_or("default");
        if let Some(region) = self.environment.profile(name)?.get("region") {
            return checked_region(region);
        }
        let region = self.instance_metadata("placement/region");
        checked_region(&region.map_err(|_| "the brokers' names do not show their region; set AWS_REGION")?)
    }

    pub fn credentials(&self) -> Result<Credentials, String> {
        let option = |name: &str| self.options.get(name);
        if let Some(name) = option("awsProfileName") {
            return self.named_profile(name, 0);
        }
        let Some(role) = option("awsRoleArn") else { return self.default_credentials() };
        let keys =
            Credentials::new(["awsRoleAccessKeyId", "awsRoleSecretAccessKey", "awsRoleSessionToken"].map(option));
        let credentials = keys.map_or_else(|| self.default_credentials(), Ok)?;
        let proof = Proof::Keys { credentials, external_id: option("awsRoleExternalId") };
        self.assume_role(role, option("awsRoleSessionName"), proof)
    }

    fn default_credentials(&self) -> Result<Credentials, String> {
        let variable = |name: &str| self.environment.get(name);
        if variable("AWS_ACCESS_KEY_ID").or(variable("AWS_SECRET_ACCESS_KEY")).is_some() {
            return self.variables();
        }
        if let Some((role, token_file)) = variable("AWS_ROLE_ARN").zip(variable("AWS_WEB_IDENTITY_TOKEN_FILE")) {
            return self.assume_role(role, variable("AWS_ROLE_SESSION_NAME"), Proof::WebIdentity { token_file });
        }
        if let Some(name) = variable("AWS_PROFILE").filter(|name| *name != "default") {
            return self.named_profile(name, 0);
        }
        match self.profile("default", 0)? {
            Some(credentials) => Ok(credentials),
            None if variable(CONTAINER_ENDPOINT).is_some() => self.container(),
            None => self.instance().map_err(|error| {
                format!(
                    "no AWS credentials ({error}); set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, run `aws configure`, \
                     or give this machine a role"
                )
            }),
        }
    }

    fn variables(&self) -> Result<Credentials, String> {
        let keys = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
        Credentials::new(keys.map(|name| self.environment.get(name)))
            .ok_or_else(|| format!("a key is missing; set both {} and {}", keys[0], keys[1]))
    }

    fn named_profile(&self, name: &str, depth: usize) -> Result<Credentials, String> {
        if depth > MAX_SOURCE_PROFILES {
            return Err(format!(
                "source_profile {name:?} is part of a cycle or of too long a chain; correct ~/.aws/config"
            ));
        }
        self.profile(name, depth)?.ok_or_else(|| {
            format!("the profile {name:?} has no credentials; run `aws configure --profile {}`", quoted(name))
        })
    }

    fn profile(&self, name: &str, depth: usize) -> Result<Option<Credentials>, String> {
        let profile = self.environment.profile(name)?;
        let Some(role) = profile.get("role_arn") else { return own_credentials(name, &profile) };
        let session = profile.get("role_session_name");
        if let Some(token_file) = profile.get("web_identity_token_file") {
            return self.assume_role(role, session, Proof::WebIdentity { token_file }).map(Some);
        }
        let incomplete =
            || format!("the profile {name:?} needs a valid source_profile or credential_source for its role");
        let credentials = match (profile.get("source_profile"), profile.get("credential_source")) {
            (Some(source), _) if source == name => own_credentials(name, &profile)?.ok_or_else(incomplete),
            (Some(source), _) => self.named_profile(source, depth + 1),
            (_, Some("Environment")) => self.variables(),
            (_, Some("EcsContainer")) => self.container(),
            (_, Some("Ec2InstanceMetadata")) => self.instance(),
            _ => Err(incomplete()),
        }?;
        self.assume_role(role, session, Proof::Keys { credentials, external_id: profile.get("external_id") }).map(Some)
    }

    fn assume_role(&self, role: &str, session: Option<&str>, proof: Proof<'_>) -> Result<Credentials, String> {
        let region = self.options.get("awsStsRegion").filter(|region| *region != "aws-global");
        let region = region.map_or_else(|| self.region(), checked_region)?;
        let endpoint = http::url(&self.sts_endpoint(&region))?;
        let mut query =
            vec![("Version", "2011-06-15"), ("RoleArn", role), ("RoleSessionName", session.unwrap_or(SESSION_NAME))];
        let reply = match proof {
            Proof::Keys { credentials, external_id } => {
                query.push(("Action", "AssumeRole"));
                query.extend(external_id.map(|id| ("ExternalId", id)));
                self.http.send(Method::GET, &credentials.presign(&endpoint, "sts", &region, &query, self.now), None, "")
            }
            Proof::WebIdentity { token_file } => {
                let token = read_token(token_file)?;
                query.extend([("Action", "AssumeRoleWithWebIdentity"), ("WebIdentityToken", token.as_str())]);
                let form = ("Content-Type", "application/x-www-form-urlencoded");
                self.http.send(Method::POST, endpoint.as_str(), Some(form), &encode_query(&query))
            }
        };
        let credentials = reply.and_then(|xml| Credentials::from_reply(|name| http::xml_element(&xml, name)));
        credentials.map_err(|error| format!("cannot assume the role {role}: {error}"))
    }

    /// `AWS_ENDPOINT_URL` does not apply, because it names a server's object store.
    fn sts_endpoint(&self, region: &str) -> String {
        if let Some(endpoint) = self.environment.get("AWS_ENDPOINT_URL_STS") {
            return endpoint.to_owned();
        }
        let wants_fips =
            self.options.get("awsShouldUseFips") == Some("true") || self.environment.is_true("AWS_USE_FIPS_ENDPOINT");
        // GovCloud's ordinary endpoints use FIPS.
        let service = if wants_fips && !region.starts_with("us-gov-") { "sts-fips" } else { "sts" };
        format!("https://{service}.{region}.amazonaws.com{}", if region.starts_with("cn-") { ".cn" } else { "" })
    }

    /// An ECS task role, or an EKS pod identity.
    fn container(&self) -> Result<Credentials, String> {
        let variable = |name: &str| self.environment.get(name);
        let url =
            variable(CONTAINER_ENDPOINT).ok_or("this is not a container with a role; change credential_source")?;
        let stored = variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE").map(read_token).transpose()?;
        let token = stored.as_deref().map(String::as_str).or(variable("AWS_CONTAINER_AUTHORIZATION_TOKEN"));
        let reply = self.http.send(Method::GET, url, token.map(|token| ("Authorization", token)), "");
        reply
            .and_then(|json| Credentials::from_json(&json))
            .map_err(|error| format!("cannot get the container's role: {error}"))
    }

    fn instance(&self) -> Result<Credentials, String> {
        let role = self.instance_metadata("iam/security-credentials/")?;
        Credentials::from_json(&self.instance_metadata(&format!("iam/security-credentials/{}", role.trim()))?)
    }

    /// Uses IMDSv2.
    fn instance_metadata(&self, path: &str) -> Result<String, String> {
        let endpoint = self.environment.get(INSTANCE_ENDPOINT);
        let endpoint = endpoint.filter(|_| !self.environment.is_true("AWS_EC2_METADATA_DISABLED"));
        let base = endpoint.ok_or("instance metadata is disabled")?.trim_end_matches('/');
        let lifetime = ("X-aws-ec2-metadata-token-ttl-seconds", "60");
        let token = self.http.send(Method::PUT, &format!("{base}/latest/api/token"), Some(lifetime), "")?;
        let session = ("X-aws-ec2-metadata-token", token.trim());
        self.http.send(Method::GET, &format!("{base}/latest/meta-data/{path}"), Some(session), "")
    }
}

/// A profile's credentials before it assumes any role.
fn own_credentials(name: &str, profile: &Table) -> Result<Option<Credentials>, String> {
    // The AWS CLI, which started such a session, also renews it.
    let has_session = ["sso_session", "sso_start_url", "login_session"].iter().any(|key| profile.get(key).is_some());
    let (program, command) = match profile.get("credential_process") {
        Some(command) => ("credential_process", command.to_owned()),
        None if has_session => ("the AWS CLI", format!("aws configure export-credentials --profile={}", quoted(name))),
        None => {
            let keys = ["aws_access_key_id", "aws_secret_access_key", "aws_session_token"];
            return Ok(Credentials::new(keys.map(|key| profile.get(key))));
        }
    };
    let credentials = run(&command, COMMAND_TIMEOUT).and_then(|json| Credentials::from_json(&json));
    credentials.map(Some).map_err(|error| format!("{program} for the profile {name:?}: {error}"))
}

/// MSK's host names end like `kafka.eu-west-1.amazonaws.com` or `kafka-serverless.eu-west-1.api.aws`.
fn region_of(brokers: &str) -> Option<&str> {
    let (start, _) = brokers.split_once(".amazonaws.com").or(brokers.split_once(".api.aws"))?;
    start.rsplit('.').next().filter(|label| label.matches('-').count() >= 2)
}

/// The region becomes part of host names.
fn checked_region(region: &str) -> Result<String, String> {
    match !region.is_empty() && region.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-') {
        true => Ok(region.to_owned()),
        false => Err(format!("{region:?} is not a region such as eu-west-1")),
    }
}
