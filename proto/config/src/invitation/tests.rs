//! What an invitation may hold, and what happens to one on its way.

use super::*;
use openssl::asn1::Asn1Time;
use openssl::ec::{EcGroup, EcKey};
use openssl::hash::MessageDigest;
use openssl::nid::Nid;
use openssl::pkcs12::Pkcs12;
use openssl::pkey::PKey;
use openssl::x509::{X509, X509Name};
use std::fs;

const SCRAM: &str = "'security.protocol' = 'SASL_SSL'\n'ssl.ca.location' = 'both.pem'\n\
                     'sasl.mechanism' = 'SCRAM-SHA-512'\n'sasl.username' = 'clients'\n'sasl.password' = 'hunter2'\n";

/// A directory with a certificate and its key, as `both.pem` and as `store.p12`.
struct Office(tempfile::TempDir);

impl Office {
    fn new() -> Office {
        Office::with_subject(None)
    }

    fn with_subject(common_name: Option<&str>) -> Office {
        let group = EcGroup::from_curve_name(Nid::X9_62_PRIME256V1).unwrap();
        let key = PKey::from_ec_key(EcKey::generate(&group).unwrap()).unwrap();
        let mut certificate = X509::builder().unwrap();
        if let Some(common_name) = common_name {
            let mut subject = X509Name::builder().unwrap();
            subject.append_entry_by_nid(Nid::COMMONNAME, common_name).unwrap();
            certificate.set_subject_name(&subject.build()).unwrap();
        }
        certificate.set_pubkey(&key).unwrap();
        certificate.set_not_before(&Asn1Time::from_unix(0).unwrap()).unwrap();
        certificate.set_not_after(&Asn1Time::from_unix(1).unwrap()).unwrap();
        certificate.sign(&key, MessageDigest::sha256()).unwrap();
        let certificate = certificate.build();
        let dir = tempfile::tempdir().unwrap();
        let both = [key.private_key_to_pem_pkcs8().unwrap(), certificate.to_pem().unwrap()].concat();
        fs::write(dir.path().join("both.pem"), both).unwrap();
        let store = Pkcs12::builder().pkey(&key).cert(&certificate).build2("word").unwrap();
        fs::write(dir.path().join("store.p12"), store.to_der().unwrap()).unwrap();
        Office(dir)
    }

    /// The arguments are the tables `[kafka]` of the server and of the clients.
    fn invite(&self, server: &str, clients: &str) -> Result<Invitation, String> {
        let file = self.0.path().join("clients.toml");
        let properties = file::parse(&file, &format!("[kafka]\n{server}")).unwrap().kafka.0;
        fs::write(&file, format!("[topics]\nreplication = 1\n[kafka]\n{clients}")).unwrap();
        let server = KafkaSettings { properties, ..KafkaSettings::new("a:1, b:2", "kfs") };
        Invitation::new(&UserName::new("ann").unwrap(), &server, Some(&file)).map_err(|error| error.to_string())
    }

    fn text(&self, invitation: &Invitation) -> String {
        let file = self.0.path().join("ann.kfs");
        let _ = fs::remove_file(&file);
        invitation.write(&file).unwrap();
        fs::read_to_string(file).unwrap()
    }
}

#[test]
fn an_invitation_has_the_ca_but_not_the_key_beside_it() {
    let office = Office::new();
    let text = office.text(&office.invite("", SCRAM).unwrap());
    assert!(text.contains("BEGIN CERTIFICATE") && !text.contains("PRIVATE") && !text.contains("both.pem"), "{text}");
    assert_eq!(Invitation::parse(&text).unwrap().brokers, "a:1,b:2");
}

#[test]
fn an_invitation_never_has_the_servers_login() {
    let office = Office::new();
    assert!(office.invite(SCRAM, SCRAM).err().unwrap().contains("server's own"));
    assert!(office.invite("", &format!("{SCRAM}[server]\ndata = 'data'")).err().unwrap().contains("[server]"));
    let files = "'ssl.key.location' = 'both.pem'\n'ssl.certificate.location' = 'both.pem'";
    let store = "'ssl.keystore.location' = 'store.p12'\n'ssl.keystore.password' = 'word'";
    assert!(office.invite(files, store).err().unwrap().contains("server's own"));
    let [of_files, of_store] = [files, store].map(|clients| office.invite(SCRAM, clients).unwrap().kafka);
    assert_eq!(of_files, of_store);
    assert!(of_files.keys().eq(["ssl.certificate.pem", "ssl.key.pem"]));

    let mut server = KafkaSettings::new("a:1", "kfs");
    server.properties.insert("security.protocol".into(), "SSL".into());
    let error = Invitation::new(&UserName::new("ann").unwrap(), &server, None).err().unwrap();
    assert!(error.to_string().contains("--client-config"), "{error}");
}

#[test]
fn another_key_with_the_servers_subject_is_the_servers_login() {
    let store = "'ssl.keystore.location' = 'store.p12'\n'ssl.keystore.password' = 'word'";
    for (of_server, of_clients, is_refused) in
        [(Some("kfs"), Some("kfs"), true), (Some("kfs"), Some("clients"), false), (None, None, false)]
    {
        let server = Office::with_subject(of_server);
        let both = server.0.path().join("both.pem");
        let files = format!("'ssl.key.location' = {both:?}\n'ssl.certificate.location' = {both:?}");
        let error = Office::with_subject(of_clients).invite(&files, store).err();
        assert_eq!(error.map(|error| error.contains("server's own")), is_refused.then_some(true), "{of_clients:?}");
    }
}

#[test]
fn event_hubs_logins_differ_by_their_policy_and_keep_their_timeouts() {
    let office = Office::new();
    let login = |policy: &str, key: &str| {
        format!(
            "'security.protocol' = 'SASL_SSL'\n'sasl.mechanism' = 'PLAIN'\n'sasl.username' = '$ConnectionString'\n\
             'sasl.password' = 'Endpoint=sb://a/;SharedAccessKeyName={policy};SharedAccessKey={key}'\n\
             'request.timeout.ms' = 60000\n'socket.timeout.ms' = 30000"
        )
    };
    let server = login("server", "primary");
    assert!(office.invite(&server, &login("server", "secondary")).err().unwrap().contains("server's own"));
    let text = office.text(&office.invite(&server, &login("clients", "other")).unwrap());
    let kafka = Invitation::parse(&text).unwrap().kafka;
    assert_eq!(kafka["request.timeout.ms"], "60000");
    assert_eq!(kafka["socket.timeout.ms"], "30000");
}

#[test]
fn a_directory_of_cas_gives_those_that_openssl_trusts() {
    let office = Office::new();
    let dir = office.0.path().join("certs");
    fs::create_dir(&dir).unwrap();
    let add = |name: &str| fs::copy(Office::new().0.path().join("both.pem"), dir.join(name)).unwrap();
    let invite = || office.invite("", "'ssl.ca.location' = 'certs'");
    add("unlisted.pem");
    assert!(invite().err().unwrap().contains("no certificate"));

    add("5ad8a5d6.0");
    add("5ad8a5d6.1");
    std::os::unix::fs::symlink("5ad8a5d6.0", dir.join("0123abcd.0")).unwrap();
    std::os::unix::fs::symlink("removed.pem", dir.join("0123abcd.1")).unwrap();
    let kafka = invite().unwrap().kafka;
    assert_eq!(kafka["ssl.ca.pem"].matches("BEGIN CERTIFICATE").count(), 2);
    assert!(!kafka["ssl.ca.pem"].contains("PRIVATE"));
}

#[test]
fn an_invitation_with_a_right_checksum_still_names_no_command_library_or_file() {
    let office = Office::new();
    let valid = office.invite("", SCRAM).unwrap();
    for (key, value) in [
        ("token_command", "true"),
        (properties::TOKEN_COMMAND, "true"),
        ("sasl.oauthbearer.config", "kfs.token.source={}"),
        ("sasl.kerberos.kinit.cmd", "true"),
        ("plugin.library.paths", "absent.so"),
        ("ssl.providers", "absent"),
        ("ssl.engine.location", "absent.so"),
        ("ssl.key.location", "key.pem"),
        ("kfs.broker.cache", "file"),
        ("sasl.mechanisms", "GSSAPI"),
        ("sasl.mechanism", "GSSAPI"),
        ("sasl.mechanism", "AWS_MSK_IAM"),
        ("sasl.mechanism", "OAUTHBEARER"),
        ("sasl.oauthbearer.token.endpoint.url", "file:///token"),
        ("sasl.password", "a\0b"),
    ] {
        let mut forged = valid.clone();
        forged.kafka.insert(key.to_owned(), value.to_owned());
        assert!(
            Invitation::parse(&office.text(&forged)).is_err_and(|error| error.contains("another invitation")),
            "{key}"
        );
    }
    let mut with_kerberos = valid.clone();
    with_kerberos.kafka.remove("sasl.mechanism");
    let brokers = Invitation { brokers: "a\x1b:1".into(), ..valid.clone() };
    for forged in [with_kerberos, brokers, Invitation { user: "../ann".into(), ..valid }] {
        assert!(Invitation::parse(&office.text(&forged)).is_err());
    }
    assert!(office.invite("", "token_command = 'true'").err().unwrap().contains("`token_command`"));
}

#[test]
fn a_damaged_invitation_is_refused_without_showing_its_secrets() {
    let office = Office::new();
    let invitation = office.invite("", SCRAM).unwrap().with_password("hunter3".into());
    let text = office.text(&invitation);
    let indented = text.replace('\n', " \n\n  ");
    assert_eq!(Invitation::parse(&indented).unwrap().kafka, invitation.kafka);
    for at in 0..text.trim_end().len() {
        let changed = format!("{}#{}", &text[..at], &text[at + 1..]);
        match Invitation::parse(&changed) {
            Ok(read) => assert_eq!(read.checksum(), invitation.checksum()),
            Err(error) => assert!(!error.contains("hunter"), "{error}"),
        }
        assert!(Invitation::parse(&text[..at]).is_err(), "{at}");
    }
    assert!(Invitation::parse(&text.replace("invitation = 1", "invitation = 2")).err().unwrap().contains("upgrade"));
    assert!(Invitation::parse("brokers = 'a:1'").err().unwrap().contains("--config"));
    assert!(Invitation::read(Path::new("/dev/zero")).err().unwrap().to_string().contains("larger than"));
}
