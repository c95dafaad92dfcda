//! Each test has its own variables, files and mock of AWS's services.

use super::environment::{CONFIG_FILE, CONTAINER_ENDPOINT, CREDENTIALS_FILE, INSTANCE_ENDPOINT};
use super::*;
use crate::contract_tests::lock_children;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::UNIX_EPOCH;

const KEYS: &str = "AWS_ACCESS_KEY_ID=ID AWS_SECRET_ACCESS_KEY=hunter2";
/// Only a name; no test connects to it.
const BROKERS: &str = "b-1.files.c2.kafka.eu-west-1.amazonaws.com:9098";
const PROFILES: &str = r#"
[profile keys] ; a comment
aws_access_key_id = OVERRIDDEN
region = us-east-2 # a comment
s3 =
  region = nested
[profile role]
role_arn = team
source_profile = keys
[profile process]
credential_process = echo '{"AccessKeyId": "PROCESS", "SecretAccessKey": "hunter2"}'
[profile cycle]
role_arn = team
source_profile = back
[profile back]
role_arn = team
source_profile = cycle
"#;

struct Aws {
    dir: tempfile::TempDir,
    url: String,
}

impl Aws {
    fn start() -> Aws {
        let (dir, listener) = (tempfile::tempdir().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
        let keys = "[keys]\r\naws_access_key_id=ID\r\naws_secret_access_key=hunter2\r\n";
        for (name, text) in [("config", PROFILES), ("credentials", keys), ("token", "jwt\n")] {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        let url = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || listener.incoming().flatten().for_each(serve));
        Aws { dir, url }
    }

    /// The token's URL and lifetime. `settings` are variables and JAAS options.
    fn log_in(&self, brokers: &str, settings: &str, unix_s: u64) -> Result<(String, u64), String> {
        let settings = format!(
            "{CONFIG_FILE}=$DIR/config {CREDENTIALS_FILE}=$DIR/credentials {INSTANCE_ENDPOINT}=$URL \
             AWS_ENDPOINT_URL_STS=$URL {settings}"
        );
        let expand = |value: &str| value.replace("$URL", &self.url).replace("$DIR", self.dir.path().to_str().unwrap());
        let pairs = settings.split(' ').filter_map(|pair| pair.split_once('='));
        let table = BTreeMap::from_iter(pairs.map(|(name, value)| (name.to_owned(), expand(value))));
        let login =
            Login { brokers: brokers.to_owned(), options: serde_json::to_string(&table).unwrap(), has_tls: true };
        let (token, lifetime) = login.token_in(&Environment(Table(table)), UNIX_EPOCH + Duration::from_secs(unix_s))?;
        Ok((String::from_utf8(URL_SAFE_NO_PAD.decode(token).unwrap()).unwrap(), lifetime.as_secs()))
    }
}

fn serve(mut stream: TcpStream) {
    let (mut reader, mut request) = (BufReader::new(&stream), String::new());
    while reader.read_line(&mut request).unwrap() > 2 {}
    let length = request.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse::<u64>().ok());
    reader.take(length.unwrap_or(0)).read_to_string(&mut request).unwrap();
    let denied = (403, "<Message>not authorized\nhunter2</Message>".to_owned());
    let (status, body) = reply(&request).map_or(denied, |body| (200, body));
    let _ = write!(stream, "HTTP/1.1 {status} -\r\nConnection: close\r\n\r\n{body}");
}

fn reply(request: &str) -> Option<String> {
    let end = "1970-01-01T01:00:00Z";
    let json = |id: &str| format!(r#"{{"AccessKeyId":"{id}","SecretAccessKey":"s","Token":"t","Expiration":"{end}"}}"#);
    let xml = |id: &str| {
        let fields = [("AccessKeyId", id), ("SecretAccessKey", "s"), ("SessionToken", "t"), ("Expiration", end)];
        fields.map(|(name, value)| format!("<{name}>{value}</{name}>")).concat()
    };
    let (session, signed) = ("metadata-token: session", "=ID%2F19700101%2Feu-west-1%2Fsts%2F");
    let routes = [
        (["PUT /latest/api/token ", "ttl-seconds"], "session".to_owned()),
        (["/placement/region ", session], "sa-east-1".to_owned()),
        (["/security-credentials/ ", session], "machine".to_owned()),
        (["/security-credentials/machine ", session], json("INSTANCE")),
        (["GET /task ", "authorization: jwt\r"], json("CONTAINER")),
        (["GET /large", ""], "x".repeat(100_000)),
        (["?Action=AssumeRole&RoleArn=team&RoleSessionName=aws-msk-iam-auth&", signed], xml("ROLE")),
        (["&ExternalId=e&RoleArn=team&RoleSessionName=me&", "%2Fus-west-2%2Fsts"], xml("EXTERNAL")),
        (["POST / ", "Action=AssumeRoleWithWebIdentity&WebIdentityToken=jwt"], xml("WEB")),
    ];
    routes.into_iter().find(|(parts, _)| parts.iter().all(|part| request.contains(part))).map(|(_, body)| body)
}

/// The signature is from botocore's `SigV4QueryAuth`, called as in aws-msk-iam-sasl-signer-python.
#[test]
fn the_token_has_the_signature_of_amazons_signer() {
    let (url, _) = Aws::start().log_in(BROKERS, &format!("{KEYS} AWS_SESSION_TOKEN=a+b/c="), 0).unwrap();
    assert_eq!(
        url.split_once("&User-Agent=kfs").unwrap().0,
        "https://kafka.eu-west-1.amazonaws.com/?Action=kafka-cluster%3AConnect&X-Amz-Algorithm=AWS4-HMAC-SHA256\
         &X-Amz-Credential=ID%2F19700101%2Feu-west-1%2Fkafka-cluster%2Faws4_request&X-Amz-Date=19700101T000000Z\
         &X-Amz-Expires=900&X-Amz-Security-Token=a%2Bb%2Fc%3D&X-Amz-SignedHeaders=host\
         &X-Amz-Signature=67a6f3c6841625e578e843de0d62840df4cf5069a44fcb5130689bd9756bfc7f"
    );
}

#[test]
fn each_source_of_credentials_overrides_those_after_it() {
    let _children = lock_children();
    let (aws, mut settings) = (Aws::start(), String::new());
    let container = format!("{CONTAINER_ENDPOINT}=$URL/task AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE=$DIR/token");
    for (added, key_id) in [
        ("", "INSTANCE"),
        (container.as_str(), "CONTAINER"),
        ("AWS_PROFILE=role", "ROLE"),
        ("AWS_ROLE_ARN=team AWS_WEB_IDENTITY_TOKEN_FILE=$DIR/token", "WEB"),
        (KEYS, "ID"),
        ("awsRoleArn=team", "ROLE"),
        ("awsRoleExternalId=e awsRoleSessionName=me awsStsRegion=us-west-2", "EXTERNAL"),
        ("awsProfileName=process", "PROCESS"),
    ] {
        settings = format!("{settings} {added}");
        let (url, _) = aws.log_in(BROKERS, &settings, 0).unwrap();
        assert!(url.contains(&format!("Credential={key_id}%2F")), "{added}: {url}");
        assert_eq!(url.contains("Security-Token=t&"), !matches!(key_id, "ID" | "PROCESS"));
    }
}

#[test]
fn the_brokers_names_decide_the_region_if_they_can() {
    let aws = Aws::start();
    for (brokers, setting, region) in [
        ("boot-1.c1.kafka-serverless.cn-north-1.amazonaws.com.cn:9098", "AWS_REGION=eu-west-3", "cn-north-1"),
        ("kafka1:9098", "AWS_REGION=eu-west-3", "eu-west-3"),
        ("kafka1:9098", "AWS_PROFILE=keys", "us-east-2"),
        ("kafka1:9098", "", "sa-east-1"),
    ] {
        let (url, _) = aws.log_in(brokers, &format!("{KEYS} {setting}"), 0).unwrap();
        assert!(url.starts_with(&format!("https://kafka.{region}.")), "{url}");
    }
}

#[test]
fn no_token_is_made_for_a_connection_without_tls() {
    let mut settings = KafkaSettings::new(BROKERS, "t");
    for (key, value) in [("sasl.mechanism", MECHANISM), ("security.protocol", "SASL_PLAINTEXT")] {
        settings.properties.insert(key.to_owned(), value.to_owned());
    }
    let token = Login::of(&settings).unwrap().token_in(&Environment(Table::default()), UNIX_EPOCH);
    assert!(token.unwrap_err().contains("SASL_SSL"));
}

#[test]
fn a_token_is_retired_well_before_its_credentials_expire() {
    let aws = Aws::start();
    assert_eq!([0, 3400].map(|unix_s| aws.log_in(BROKERS, "", unix_s).unwrap().1), [450, 100]);
    assert!(aws.log_in(BROKERS, "", 3601).unwrap_err().contains("have expired"));
}

#[test]
fn a_failing_source_is_reported_without_secrets_and_no_other_is_tried() {
    let aws = Aws::start();
    for (settings, cause) in [
        ("AWS_EC2_METADATA_DISABLED=true", "no AWS credentials"),
        ("AWS_SECRET_ACCESS_KEY=hunter2", "set both"),
        ("awsProfileName=absent", "aws configure --profile absent"),
        ("AWS_PROFILE=cycle", "part of a cycle"),
        ("awsRoleArn=other", "403 Forbidden: not authorized"),
        ("awsRoleArn=team awsStsRegion=a/b", "not a region"),
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI=$URL/large?hunter2", "over 65536 bytes"),
    ] {
        let error = aws.log_in(BROKERS, settings, 0).unwrap_err();
        assert!(error.contains(cause) && !error.contains("hunter2"), "{error}");
    }
}
