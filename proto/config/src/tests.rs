//! Tests the precedence of configuration sources, and the error messages.

use super::*;
use std::collections::HashMap;

fn parse(text: &str) -> Result<Options, ConfigError> {
    file::parse(Path::new("/there/config.toml"), text)
}

fn error_text(text: &str) -> String {
    parse(text).expect_err("something is wrong").to_string()
}

#[test]
fn every_key_is_read() {
    let text = r#"
        brokers = "b1:9092,[::1]:9093"
        prefix = "shop"
        user = "anna"
        password_file = "secret"
        credential = "/abs/credential"

        [kafka]
        "sasl.mechanism" = "SCRAM-SHA-512"
        "socket.timeout.ms" = 5000
        "socket.keepalive.enable" = true

        [server]
        data = "/var/lib/kfs"
        key_file = "/etc/kfs/key"

        [mount]
        timeout = "500ms"
        hard = true
        cache = "512M"
        cache_dir = "pieces"
        cache_dir_size = "2G"
        journal = 1048576
        umount_timeout = 90
    "#;
    let options = parse(text).expect("all of it is right");
    assert_eq!(options.brokers.as_deref(), Some("b1:9092,[::1]:9093"));
    assert_eq!(options.prefix.as_deref(), Some("shop"));
    assert_eq!(options.user.as_deref(), Some("anna"));
    assert_eq!(options.password_file, Some("/there/secret".into()));
    assert_eq!(options.credential, Some("/abs/credential".into()));
    let kafka: Vec<(&str, &str)> = options.kafka.0.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
    let expected =
        [("sasl.mechanism", "SCRAM-SHA-512"), ("socket.keepalive.enable", "true"), ("socket.timeout.ms", "5000")];
    assert_eq!(kafka, expected);
    assert_eq!(options.server.data, Some("/var/lib/kfs".into()));
    assert_eq!(options.server.key_file, Some("/etc/kfs/key".into()));
    assert_eq!(options.mount.timeout, Some(Duration::from_millis(500)));
    assert_eq!(options.mount.hard, Some(true));
    assert_eq!((options.mount.cache, options.mount.journal), (Some(512 << 20), Some(1 << 20)));
    assert_eq!(options.mount.cache_dir, Some("/there/pieces".into()));
    assert_eq!(options.mount.cache_dir_size, Some(2 << 30));
    assert_eq!(options.mount.umount_timeout, Some(Duration::from_secs(90)));
}

#[test]
fn the_example_in_the_manual_is_right() {
    let page = include_str!("../../../mount/docs/reference/settings.md");
    let (_, example) = page.split_once("```toml\n").expect("there is an example");
    let (example, _) = example.split_once("```").expect("it ends");
    parse(example).expect("all of it is right");
}

#[test]
fn an_error_names_its_file_and_line() {
    for (text, expected) in [
        (
            "user = \"a\"\nbrokrs = \"b:1\"",
            "/there/config.toml:2: unknown field `brokrs`, expected one of `brokers`, `prefix`,",
        ),
        ("[mount]\n\ncash = 3", "/there/config.toml:3: unknown field `cash`, expected one of `timeout`, `hard`,"),
        ("[server]\ndat = \"x\"", "/there/config.toml:2: unknown field `dat`, expected one of `data`, `key_file`"),
        ("[topics]\nreplicas = 3", "/there/config.toml:2: unknown variant `replicas`, expected one of `replication`"),
        ("[server]\ndata = ''", "/there/config.toml:2: `server.data`: the path must not be empty"),
        ("mount = { cache = 1.5 }", "/there/config.toml:1: `mount.cache`: invalid type: float, expected"),
        ("prefix = 3", "/there/config.toml:1: `prefix`: invalid type: integer, expected a string"),
        ("prefix = \"a b\"", "/there/config.toml:1: `prefix`: `a b` is not a prefix; it takes"),
        ("brokers = \"kafka\"", "/there/config.toml:1: `brokers`: `kafka` is not a broker; write HOST:PORT"),
        ("[mount]\ntimeout = \"soon\"", "/there/config.toml:2: `mount.timeout`: `soon` is not a duration"),
        ("[mount]\ncache = -1", "/there/config.toml:2: `mount.cache`: `-1` is not a size"),
        ("[mount]\nhard = \"yes\"", "/there/config.toml:2: `mount.hard`: invalid type: string, expected a boolean"),
        ("mount = 1", "/there/config.toml:1: `mount`: invalid type: integer, expected a table"),
        ("[kafka]\n\"no.such\" = 1", "/there/config.toml:2: `kafka.no.such`: No such configuration property"),
        ("[kafka]\n\"socket.timeout.ms\" = \"x\"", "/there/config.toml:2: `kafka.socket.timeout.ms`: "),
        ("[kafka]\nsasl.mechanism = \"PLAIN\"", "/there/config.toml:2: `kafka.sasl`: is a table; quote names"),
        (
            "[kafka]\n\"bootstrap.servers\" = \"b:1\"",
            "/there/config.toml:2: `kafka.bootstrap.servers`: set `brokers` at the top",
        ),
        ("user = \"a\"\nuser = \"b\"", "/there/config.toml:2: "),
        ("user = ", "/there/config.toml:1: "),
    ] {
        let error_text = error_text(text);
        assert!(error_text.starts_with(expected), "{text:?}: {error_text}");
        assert!(!error_text.contains('\n'), "one line: {error_text}");
    }
}

#[test]
fn a_wrong_secret_does_not_show() {
    for text in [
        "[kafka]\n'sasl.passwort' = 'hunter2'",
        "[kafka]\n'sasl.password' = ['hunter2']",
        "[kafka]\n'sasl.password' = hunter2",
        "[kafka]\nsasl.password = 'hunter2'",
        "kafka = 'sasl.password=hunter2'",
        "password = 'hunter2'",
    ] {
        let error_text = error_text(text);
        assert!(!error_text.contains("hunter2"), "{error_text}");
    }
    let options = parse("[kafka]\n\"sasl.password\" = \"hunter2\"\n\"ssl.key.password\" = \"hunter3\"").expect("right");
    let mut config = options.complete(Vec::new());
    config.brokers = Some("b:1".to_owned());
    let shown = format!("{config:?} {:?}", config.kafka_settings().expect("complete"));
    assert!(shown.contains("sasl.password") && !shown.contains("hunter"), "{shown}");
}

/// The configuration files and environment variables of one test.
struct Home {
    directory: tempfile::TempDir,
    variables: HashMap<&'static str, OsString>,
}

impl Home {
    fn new() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let variables = HashMap::from([("HOME", directory.path().join("home").into_os_string())]);
        Home { directory, variables }
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        let file = self.directory.path().join(name);
        std::fs::create_dir_all(file.parent().expect("inside")).expect("made");
        std::fs::write(&file, text).expect("written");
        file
    }

    fn load(&self, flags: &Options) -> Result<Config, ConfigError> {
        let variable = |name: &str| self.variables.get(name).cloned();
        let system_file = &self.directory.path().join("etc/config.toml");
        Config::load_in(&Sources { system_file, variable: &variable }, flags)
    }
}

#[test]
fn an_empty_configuration_has_the_defaults() {
    let config = Home::new().load(&Options::default()).expect("nothing is wrong");
    assert_eq!(config.prefix, "kfs");
    assert_eq!(config.mount.timeout, Duration::from_secs(30));
    assert!(config.files.is_empty());
    let error_text = config.kafka_settings().expect_err("there are no brokers").to_string();
    assert!(error_text.starts_with("no Kafka broker is given; set one with --brokers"), "{error_text}");
}

#[test]
fn a_later_layer_replaces_what_it_names() {
    let mut home = Home::new();
    home.write("etc/config.toml", "brokers = \"etc:1\"\nprefix = \"etc\"\nuser = \"etc\"\n[mount]\ncache = 1");
    home.write("home/.config/kfs/config.toml", "brokers = \"own:1\"\nuser = \"own\"\n[mount]\njournal = 2");
    home.variables.insert("KFS_USER", "env".into());
    home.variables.insert("KFS_BROKERS", "".into());
    let flags = Options { mount: MountOptions { cache: Some(3), ..Default::default() }, ..Default::default() };
    let config = home.load(&flags).expect("nothing is wrong");
    assert_eq!(config.prefix, "etc");
    assert_eq!(config.brokers.as_deref(), Some("own:1"), "an empty variable says nothing");
    assert_eq!(config.user.as_deref(), Some("env"));
    assert_eq!((config.mount.cache, config.mount.journal), (3, 2));
    assert_eq!(config.files.len(), 2);
}

#[test]
fn the_last_way_to_log_in_counts() {
    let home = Home::new();
    home.write("etc/config.toml", "password_file = \"/p\"");
    let flags = Options { credential: Some("/c".into()), ..Default::default() };
    let config = home.load(&flags).expect("nothing is wrong");
    assert_eq!((config.password_file, config.credential), (None, Some("/c".into())));
}

#[test]
fn a_later_timeout_ends_waiting_for_ever() {
    let home = Home::new();
    home.write("etc/config.toml", "[mount]\nhard = true\ntimeout = 90");
    let waits = |flags: &Options| home.load(flags).map(|config| (config.mount.hard, config.mount.timeout.as_secs()));
    assert_eq!(waits(&Options::default()), Ok((true, 90)));
    let mount = MountOptions { timeout: Some(Duration::from_secs(5)), ..Default::default() };
    assert_eq!(waits(&Options { mount, ..Default::default() }), Ok((false, 5)));
}

#[test]
fn xdg_moves_the_users_file() {
    let mut home = Home::new();
    home.write("xdg/kfs/config.toml", "user = \"xdg\"");
    home.write("home/.config/kfs/config.toml", "user = \"home\"");
    home.variables.insert("XDG_CONFIG_HOME", home.directory.path().join("xdg").into());
    assert_eq!(home.load(&Options::default()).expect("right").user.as_deref(), Some("xdg"));
    home.variables.insert("XDG_CONFIG_HOME", "relative".into());
    assert_eq!(home.load(&Options::default()).expect("right").user.as_deref(), Some("home"));
}

#[test]
fn a_named_file_is_the_only_one_and_must_be_there() {
    let mut home = Home::new();
    home.write("etc/config.toml", "prefix = \"etc\"");
    let named = home.write("named.toml", "user = \"named\"");
    home.variables.insert("KFS_CONFIG", named.clone().into());
    let config = home.load(&Options::default()).expect("right");
    assert_eq!((config.prefix.as_str(), config.user.as_deref()), ("kfs", Some("named")));
    let flags = Options { config: Some(home.directory.path().join("absent.toml")), ..Default::default() };
    let error_text = home.load(&flags).expect_err("it is not there").to_string();
    assert!(error_text.contains("absent.toml: No such file"), "{error_text}");
}

#[test]
fn paths_in_a_file_that_is_named_relatively_hold_in_any_directory() {
    let mut home = Home::new();
    let named = home.write("named.toml", "[mount]\ncache_dir = \"pieces\"");
    let here = std::env::current_dir().expect("is there");
    let up: PathBuf = here.components().skip(1).map(|_| "..").collect();
    home.variables.insert("KFS_CONFIG", up.join(named.strip_prefix("/").expect("absolute")).into());
    let dir = home.load(&Options::default()).expect("right").mount.cache_dir.expect("is named");
    assert!(dir.is_absolute() && dir.with_file_name("named.toml").exists(), "{}", dir.display());
}

#[test]
fn a_wrong_variable_is_named() {
    let mut home = Home::new();
    home.variables.insert("KFS_BROKERS", "kafka".into());
    let error_text = home.load(&Options::default()).expect_err("no port").to_string();
    assert!(error_text.starts_with("environment variable KFS_BROKERS: `kafka` is not a broker"), "{error_text}");
}

#[test]
fn an_error_escapes_control_characters() {
    let mut home = Home::new();
    let load = |home: &Home, config| home.load(&Options { config, ..Default::default() }).unwrap_err().to_string();
    let mut errors = vec![
        load(&home, Some(home.directory.path().join("absent\x1b[2J"))),
        load(&home, Some(home.write("wrong\x1b[2J", "user = 1"))),
        error_text(r#""\u001b[2J" = 1"#),
        error_text(r#"kafka."\u001b[2J" = 1"#),
        parse_size("\x1b[2J").unwrap_err(),
        parse_duration("\x1b[2J").unwrap_err(),
        check_prefix("\x1b[2J").unwrap_err(),
    ];
    home.variables.insert("KFS_BROKERS", "\x1b[2J".into());
    errors.push(load(&home, None));
    for error in errors {
        assert!(error.contains("[2J") && !error.contains(char::is_control), "{error:?}");
    }
}

#[test]
fn sizes_and_durations_are_read_as_written() {
    for (text, bytes) in [("0", 0), ("7", 7), ("4k", 4096), ("1 GiB", 1 << 30), ("2T", 2 << 40)] {
        assert_eq!(parse_size(text), Ok(bytes), "{text}");
    }
    for text in ["", "M", "1.5G", "-1", "1X", "99999999999T"] {
        assert!(parse_size(text).is_err(), "{text}");
    }
    for (text, ms) in [("1", 1000), ("30s", 30_000), ("250ms", 250), ("2m", 120_000), ("1h", 3_600_000)] {
        assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text}");
    }
    for text in ["", "0", "s", "1d", "-3", "99999999h"] {
        assert!(parse_duration(text).is_err(), "{text}");
    }
}

#[test]
fn paths_in_kafka_properties_start_at_the_file() {
    for (key, value, expected) in [
        ("ssl.ca.location", "ca.pem", "/there/ca.pem"),
        ("ssl.ca.location", "probe", "probe"),
        ("ssl.key.location", "/etc/key.pem", "/etc/key.pem"),
        ("sasl.kerberos.keytab", "kfs.keytab", "/there/kfs.keytab"),
        ("sasl.kerberos.keytab", "FILE:/etc/kfs.keytab", "FILE:/etc/kfs.keytab"),
        // Exists only in the current directory.
        ("ssl.ca.location", "Cargo.toml", "/there/Cargo.toml"),
    ] {
        assert_eq!(parse(&format!("[kafka]\n{key:?} = {value:?}")).unwrap().kafka.0[key], expected);
    }
}

#[test]
fn topic_options_reach_the_printed_commands_and_bad_ones_are_refused() {
    let options = parse("brokers = 'b:1'\n[topics]\nreplication = 4\nretention = '30d'\ntransient_retention = '1h'");
    let commands = kfs_kafka::topic_commands(&options.unwrap().complete(Vec::new()).kafka_settings().unwrap());
    assert!(commands[0].contains("--replication-factor 4") && commands[0].contains("retention.ms=2592000000"));
    assert!(commands[3].contains("retention.ms=3600000"));
    for bad in
        ["replication = 0", "retention = 7", "retention = '-1d'", "accept_unsafe = ['all']", "accept_unsafe = [1]"]
    {
        assert!(error_text(&format!("[topics]\n{bad}")).starts_with("/there/config.toml:2: `topics."), "{bad}");
    }
}
