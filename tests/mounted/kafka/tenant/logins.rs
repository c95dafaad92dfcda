//! Kerberos, OIDC and token-command logins, and the quota of a login.

use super::*;
use crate::commands::doctor::{assert_fails, problems};
use harness::cluster::Invocation;
use harness::kafka::USER;
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::sync::OnceLock;

fn cluster() -> &'static Cluster {
    static CLUSTER: OnceLock<&Cluster> = OnceLock::new();
    CLUSTER.get_or_init(|| {
        // The server creates the topics, so the admin client needs a token too.
        let mut cluster = new_cluster(&token_login(&format!("echo {}", token())));
        cluster.start_server().unwrap();
        cluster.user_add("ann").unwrap();
        cluster.keep_until_exit()
    })
}

fn token_login(command: &str) -> String {
    format!("'sasl.mechanism' = 'OAUTHBEARER'\ntoken_command = {command:?}\n")
}

/// An unsigned JWT that is valid for a day.
fn token() -> String {
    let script = r#"
        part() { printf "$@" | basenc --base64url | tr -d '=\n'; printf .; }
        part '{"alg":"none"}'
        part '{"sub":"%s","exp":%d}' "$1" $((EPOCHSECONDS + 86400))"#;
    harness::sh(run::root(), script, &[USER.as_ref()]).unwrap()
}

fn with_login(invocation: Invocation, name: &str, login: &str) -> Invocation {
    let config = write_config(cluster(), &format!("{name}.toml"), login);
    let krb5_config = ManagedKafka::shared().krb5_config();
    let invocation = invocation.env("TMPDIR", cluster().dir());
    invocation.env("KFS_CONFIG", config).env("KRB5_CONFIG", krb5_config).env("no_proxy", "127.0.0.1")
}

fn mount(name: &str, login: &str) -> Mount {
    let dir = cluster().mountpoint().unwrap();
    Mount::start(with_login(cluster().mount_command("ann", "", &dir), name, login), dir).unwrap()
}

/// Covers producers, consumers and the admin client.
fn assert_works(name: &str, login: &str) -> Mount {
    assert_fails(with_login(cluster().server_command(&["doctor"]), name, login), &[]);
    let [writer, reader] = [(); 2].map(|()| mount(name, login));
    write_synced(&writer, name);
    assert!(std::fs::read(reader.join(name)).unwrap() == content());
    writer
}

#[test]
#[ignore = "needs Apache Kafka"]
fn kerberos_logs_in_with_a_keytab_or_a_ticket() {
    let ticket = "'sasl.mechanism' = 'GSSAPI'\n";
    let doctor = || with_login(cluster().kfs("ann", &["doctor"]), "ticket", ticket);
    assert_fails(doctor(), &["login"]);
    let keytab = ManagedKafka::shared().keytab();
    assert_works(
        "keytab",
        &format!("{ticket}'sasl.kerberos.principal' = {USER:?}\n'sasl.kerberos.keytab' = {keytab:?}"),
    );
    // The keytab login has left the user's ticket cache alone.
    assert_fails(doctor(), &["login"]);
    with_login(cluster().shell(r#"kinit -kt "$1" "$2""#).arg(&keytab).arg(USER), "ticket", ticket).finish().unwrap();
    assert_fails(doctor(), &[]);
}

#[test]
#[ignore = "needs Apache Kafka"]
fn oidc_logs_in_with_a_token_from_the_endpoint() {
    let endpoint = TcpListener::bind("127.0.0.1:0").unwrap();
    let login = format!(
        "'sasl.mechanism' = 'OAUTHBEARER'\n'sasl.oauthbearer.method' = 'oidc'\n'sasl.oauthbearer.client.id' = 'id'\n\
         'sasl.oauthbearer.client.secret' = 'secret'\n'sasl.oauthbearer.token.endpoint.url' = 'http://{}/'",
        endpoint.local_addr().unwrap()
    );
    let body = serde_json::json!({ "access_token": token() }).to_string();
    let head = "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nConnection: close";
    let response = format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    std::thread::spawn(move || {
        for stream in endpoint.incoming().flatten() {
            // Replies after the headers, and reads on until the client closes.
            for _ in BufReader::new(&stream).lines().map_while(Result::ok).filter(String::is_empty) {
                let _ = (&stream).write_all(response.as_bytes());
            }
        }
    });
    assert_works("oidc", &login);
}

#[test]
#[ignore = "needs Apache Kafka"]
fn a_token_command_logs_in_and_runs_again_for_a_new_token() {
    let runs = cluster().dir().join("runs");
    let mount = assert_works("token", &token_login(&format!("echo $PPID >>{runs:?}; echo {}; echo 8", token())));
    let count = || std::fs::read_to_string(&runs).unwrap().lines().filter(|pid| pid.parse() == Ok(mount.pid())).count();
    eventually(count, |runs| *runs >= 3);
    write_synced(&mount, "renewed");
}

#[test]
#[ignore = "needs Apache Kafka"]
fn doctor_tells_login_failures_from_tls_failures() {
    for (login, check, cause) in [
        (plain_login("unknown"), "login", "Invalid username or password"),
        (token_login("echo session expired >&2; exit 1"), "login", "session expired"),
        (plain_login(USER) + "'ssl.certificate.location' = 'absent.pem'", "tls", "ssl.certificate.location"),
    ] {
        let found = problems(with_login(cluster().kfs("ann", &["doctor"]), "failing", &login));
        assert!(found.len() == 1 && found[0].check == check && found[0].message.contains(cause), "{found:#?}");
    }
    let config = write_config(cluster(), "untrusted.toml", &plain_login(USER));
    std::fs::write(&config, std::fs::read_to_string(&config).unwrap().replace("ca.pem", "probe")).unwrap();
    assert_fails(cluster().kfs("ann", &["doctor"]).env("KFS_CONFIG", config), &["tls"]);
}

#[test]
#[ignore = "needs Apache Kafka"]
fn status_shows_which_client_a_quota_throttles() {
    alter("--user metered --client-defaults", "producer_byte_rate=45000");
    let mount = mount("metered", &plain_login("metered"));
    write_synced(&mount, "metered");
    let status = eventually(|| mount_status(cluster(), &mount), |status| status.contains("throttled"));
    assert!(status.contains("\"kfs-mount-") && status.contains("-bulk\""), "{status}");
}

#[test]
#[ignore = "needs Apache Kafka"]
fn java_properties_connect_with_a_truststore_and_an_old_keystore() {
    let script = r#"
        keytool -importcert -noprompt -file ca.pem -keystore trust.jks -storepass secret
        keytool -genkeypair -keyalg EC -dname CN=ann -keystore ann.jks -storepass secret -J-Dkeystore.pkcs12.legacy
        printf '%s\n' "bootstrap.servers=$1" security.protocol=SASL_SSL sasl.mechanism=PLAIN \
            "sasl.jaas.config=a.PlainLoginModule required username='$2' password='$3';" \
            ssl.{key,trust}store.password=secret ssl.{keystore.location=ann,truststore.location=trust}.jks >java.properties"#;
    let (dir, brokers) = (cluster().dir(), cluster().broker.bootstrap());
    harness::sh(dir, script, &[brokers.as_ref(), USER.as_ref(), PASSWORD.as_ref()]).unwrap();
    let doctor = cluster().server_command(&["doctor", "--prefix", cluster().prefix()]);
    let report = doctor.env("KFS_CONFIG", dir.join("java.properties")).run().unwrap().text();
    assert!(["tls", "records", "trim"].iter().all(|check| report.contains(&format!("ok       {check}"))), "{report}");
}

/// Apache Kafka cannot verify an IAM token, so its verdict only shows that one arrived.
#[test]
#[ignore = "needs Apache Kafka"]
fn an_iam_login_sends_a_token_or_says_why_it_has_none() {
    for (key_id, cause) in [("ID", "invalid_token"), ("", "the IAM login failed: a key is missing")] {
        let doctor = with_login(cluster().kfs("ann", &["doctor"]), "iam", "'sasl.mechanism' = 'AWS_MSK_IAM'\n");
        let doctor = doctor.env("AWS_ACCESS_KEY_ID", key_id).env("AWS_SECRET_ACCESS_KEY", "secret");
        let found = problems(doctor.env("AWS_REGION", "eu-west-1").env("AWS_EC2_METADATA_DISABLED", "true"));
        assert!(found.len() == 1 && found[0].check == "login" && found[0].message.contains(cause), "{found:#?}");
    }
}
