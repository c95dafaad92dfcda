//! Properties files as Kafka teams write them.

use super::*;

const FILE: &str = "/etc/kfs/client.properties";

fn translated(text: &str) -> Vec<String> {
    let options = parse(Path::new(FILE), text).expect("translates");
    options.kafka.0.iter().map(|(key, value)| format!("{key}={value}")).collect()
}

fn refusal(text: &str) -> String {
    parse(Path::new(FILE), text).expect_err("has no translation").to_string()
}

#[test]
fn a_password_login_is_translated_and_application_settings_are_ignored() {
    for module in ["plain.PlainLoginModule", "scram.ScramLoginModule"] {
        let text = format!(
            r#"! a comment
            bootstrap.servers = SASL_SSL://a\:9093, b:9093
            security.protocol: SASL_SSL
            sasl.jaas.config=org.apache.kafka.common.security.{module} required \
                username='kfs' \
                password = "ä \\"=;\\\\ ";
            ssl.endpoint.identification.algorithm=
            ssl.protocol=TLSv1.3
            acks=1
            key.serializer=org.apache.kafka.common.serialization.StringSerializer"#
        );
        assert_eq!(parse(Path::new(FILE), &text).expect("translates").brokers.as_deref(), Some("a:9093,b:9093"));
        let expected = [
            r#"sasl.password=ä "=;\ "#,
            "sasl.username=kfs",
            "security.protocol=SASL_SSL",
            "ssl.endpoint.identification.algorithm=none",
        ];
        assert_eq!(translated(&text), expected);
    }
}

#[test]
fn both_forms_of_an_msk_iam_login_keep_their_options() {
    for (mechanism, module, role, handler) in [
        ("AWS_MSK_IAM", "IAMLoginModule", "client", "IAMClientCallbackHandler"),
        ("OAUTHBEARER", "OAuthBearerLoginModule", "login", "IAMOAuthBearerLoginCallbackHandler"),
    ] {
        let start = format!(
            "sasl.mechanism={mechanism}
            sasl.{role}.callback.handler.class=software.amazon.msk.auth.iam.{handler}
            sasl.jaas.config=a.{module} required"
        );
        assert_eq!(translated(&format!("{start};")), ["sasl.mechanism=AWS_MSK_IAM"]);
        let text = format!("{start} awsRoleSecretAccessKey='hunter2';");
        assert_eq!(translated(&text)[0], r#"kfs.msk.jaas={"awsRoleSecretAccessKey":"hunter2"}"#);
        assert!(!format!("{:?}", parse(Path::new(FILE), &text)).contains("hunter2"));
    }
}

#[test]
fn pem_and_pkcs12_stores_are_used_in_place() {
    assert_eq!(
        translated("ssl.truststore.type=PEM\nssl.truststore.location=ca\nssl.keystore.location=/me.p12"),
        ["ssl.ca.location=/etc/kfs/ca", "ssl.keystore.location=/me.p12"]
    );
    assert_eq!(
        translated("ssl.truststore.certificates=-----BEGIN CERTIFICATE----- \\\n AB \\\n CD-----END CERTIFICATE-----"),
        ["ssl.ca.pem=-----BEGIN CERTIFICATE-----\nABCD\n-----END CERTIFICATE-----\n"]
    );
}

#[test]
fn a_setting_without_translation_names_its_line_and_the_fix() {
    for (line, fix) in [
        ("ssl.truststore.location=/absent.jks", "cannot read /absent.jks"),
        ("ssl.enabled.protocols=TLSv1.3", "MinProtocol"),
        ("sasl.jaas.config=a.CustomLoginModule required;", "token_command"),
        ("sasl.jaas.config=a.ScramLoginModule required username=\"u\" password=\"hunter2;", "one login module"),
        ("sasl.jaas.config=a.ScramLoginModule required\n username=u password=hunter2;", "backslash"),
        ("ssl.key.password=${file:/s:key}\nconfig.providers=file", "replace ${...}"),
        ("ssl.\\u001b[2J=1", "remove the line"),
    ] {
        let message = refusal(&format!("# first\n{line}\n"));
        assert!(message.starts_with(&format!("{FILE}:2: ")) && message.contains(fix), "{message}");
        assert!(!message.contains("hunter2") && !message.contains(char::is_control), "{message}");
    }
}

#[test]
fn the_format_is_detected_whatever_the_name_and_encoding() {
    let dir = tempfile::tempdir().expect("made");
    for text in ["\u{feff}bootstrap.servers=a:1\r\n", "\u{feff}# kfs\rbrokers = 'a:1'\r"] {
        for file in ["client.properties", "client.conf"].map(|name| dir.path().join(name)) {
            std::fs::write(&file, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>()).expect("writes");
            assert_eq!(crate::file::read(&file).expect("reads").brokers.as_deref(), Some("a:1"));
        }
    }
    assert!(!is_properties(Path::new("kfs.conf"), "[kafka]\nsasl.mechanism = 'PLAIN'"));
}

fn sample(name: &str) -> String {
    format!("{}/../samples/java/{name}", env!("CARGO_MANIFEST_DIR"))
}

#[test]
fn truststores_open_whatever_their_declared_type() {
    let expected = [format!("ssl.ca.pem={}", std::fs::read_to_string(sample("ca.pem")).unwrap())];
    let text = |name: &str, password: &str| {
        format!("ssl.truststore.type=JKS\nssl.truststore.location={}\nssl.truststore.password={password}", sample(name))
    };
    for (name, password) in [("aes.p12", "secret"), ("rc2.p12", "secret"), ("open.p12", "changeit"), ("ca.jks", "")] {
        assert_eq!(translated(&text(name, password)), expected, "{name}");
    }
    for password in ["hunter2", r"hunter2\u0000"] {
        let message = refusal(&text("aes.p12", password));
        assert!(message.contains("ssl.truststore.password") && !message.contains("hunter2"), "{message}");
    }
}

#[test]
fn a_truncated_truststore_is_refused() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for (name, bytes) in [("ca.jks", 4), ("ca.jks", 17), ("ca.jks", 200), ("aes.p12", 200)] {
        std::fs::write(&file, &std::fs::read(sample(name)).unwrap()[..bytes]).unwrap();
        assert!(refusal(&format!("ssl.truststore.location={}", file.path().display())).contains("is damaged"));
    }
}

#[test]
fn a_keystores_content_decides_its_format() {
    let line = |name: &str| format!("ssl.keystore.location={}", sample(name));
    assert_eq!(translated(&(line("aes.p12") + "\nssl.keystore.type=JKS")), [line("aes.p12")]);
    assert!(refusal(&line("ca.jks")).contains("has no private key"));
}

#[test]
fn a_jks_keystore_gives_its_key_and_chain() {
    let text = |passwords: &str| format!("ssl.keystore.location={}\n{passwords}", sample("client.jks"));
    for passwords in ["ssl.keystore.password=secret\nssl.key.password=key-secret", "ssl.keystore.password=key-secret"] {
        let properties = parse(Path::new(FILE), &text(passwords)).unwrap().kafka;
        let chain = openssl::x509::X509::stack_from_pem(properties.0["ssl.certificate.pem"].as_bytes()).unwrap();
        let key = openssl::pkey::PKey::private_key_from_pem(properties.0["ssl.key.pem"].as_bytes()).unwrap();
        assert!(chain.len() == 2 && chain[0].public_key().unwrap().public_eq(&key));
        assert!(!format!("{properties:?}").contains("PRIVATE"));
    }
    let message = refusal(&text("ssl.key.password=hunter2"));
    assert!(message.contains("check ssl.key.password") && !message.contains("hunter2"), "{message}");
}

#[test]
fn the_oidc_logins_of_kafka_and_strimzi_keep_the_endpoints_ca() {
    let kafka = "sasl.oauthbearer.jwt.retriever.class=a.ClientCredentialsJwtRetriever
        sasl.oauthbearer.client.credentials.client.id=me
        sasl.oauthbearer.token.endpoint.url=https://idp/\n";
    let jaas = "sasl.jaas.config=a.OAuthBearerLoginModule required";
    let strimzi = format!(
        "sasl.login.callback.handler.class=a.JaasClientOauthLoginCallbackHandler
        {jaas} oauth.client.id=me oauth.token.endpoint.uri='https://idp/' oauth.ssl.truststore.location='ca.pem';"
    );
    let expected = [
        "https.ca.location=/etc/kfs/ca.pem",
        "sasl.oauthbearer.client.id=me",
        "sasl.oauthbearer.method=oidc",
        "sasl.oauthbearer.token.endpoint.url=https://idp/",
    ];
    for text in [
        format!("{kafka}{jaas} ssl.truststore.location='ca.pem';"),
        format!("{kafka}https.ca.location=ca.pem"),
        strimzi,
    ] {
        assert_eq!(translated(&text), expected);
    }
}

#[test]
fn broker_settings_are_ignored_but_unknown_ones_are_not() {
    let text = "security.protocol=SSL\nssl.client.auth=required\nsasl.server.callback.handler.class=a.B";
    assert_eq!(translated(text), ["security.protocol=SSL"]);
    assert!(refusal("ssl.client.typo=required").contains("ssl.client.typo"));
}
