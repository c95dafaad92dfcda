//! `kfs watch --closed --publish`, read with kcat.

use crate::{executable, shared};
use harness::broker::Broker;
use harness::cluster::{COMMAND_BOUND, Invocation};
use harness::distance::{Distance, Faults};
use harness::kafka::managed::ManagedKafka;
use harness::kafka::{Kafka, PASSWORD};
use harness::process::Process;
use harness::{Cluster, Scratch, run};
use serde_json::{Value, json};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// A user with the directory `/in`, a topic and a state directory.
struct User<'a> {
    cluster: &'a Cluster,
    topic: String,
    brokers: String,
    dir: Scratch,
    starts: Cell<u32>,
}

impl<'a> User<'a> {
    fn add(cluster: &'a Cluster, name: &str) -> User<'a> {
        let (topic, dir) = (format!("{}-{name}", cluster.prefix()), Scratch::new("pipeline"));
        let add = cluster.server_command(&["user", "add", name, "--password-file=-"]).input(&Cluster::password(name));
        add.arg("--credential").arg(dir.join("credential")).finish().unwrap();
        let user = User { cluster, topic, brokers: cluster.broker.bootstrap(), dir, starts: Cell::new(0) };
        user.run("mkdir /in");
        user
    }

    fn kfs(&self, words: &str) -> Invocation {
        let mut command = self.cluster.command("kfs");
        command.args(words.split(' ')).args(["--credential", "credential", "--brokers", &self.brokers]);
        command.current_dir(self.dir.path()).env("XDG_STATE_HOME", self.dir.path());
        command.into()
    }

    /// Runs a command with 5 bytes on its stdin.
    fn run(&self, words: &str) {
        self.kfs(words).input("12345").finish().unwrap();
    }

    fn publisher(&self, words: &str) -> Invocation {
        self.kfs(&format!("watch --closed --publish {} {words}", self.topic))
    }

    fn spawn(&self, mut invocation: Invocation) -> Process {
        let log = self.dir.join(format!("{}.log", self.starts.replace(self.starts.get() + 1)));
        Process::start("kfs", &mut invocation.command, &log).unwrap()
    }

    fn publish(&self, words: &str) -> Process {
        let publisher = self.spawn(self.publisher(words));
        wait_for_output(&publisher, "from cursor");
        publisher
    }

    fn kcat(&self, options: &str) -> String {
        let script = format!("kcat -b {} -t {} {options}", self.cluster.broker.bootstrap(), self.topic);
        self.cluster.shell(&script).finish().unwrap().text()
    }

    /// The test brokers create a topic for any client that allows it.
    fn create_topic(&self) {
        eventually("the topic", || self.kcat("-L -X allow.auto.create.topics=true").contains("partition 0, leader"));
    }

    fn records(&self) -> Vec<Value> {
        let parse = |line: &str| {
            let (key, value) = line.split_once('\t').unwrap();
            let value: Value = serde_json::from_str(value).unwrap();
            assert_eq!(value["path"], key);
            value
        };
        self.kcat(r"-Ceq -X fetch.wait.max.ms=10 -f '%k\t%s\n'").lines().map(parse).collect()
    }

    fn record(&self, path: &str) -> Value {
        run::wait_for(path, COMMAND_BOUND, || self.records().into_iter().find(|record| record["path"] == path)).unwrap()
    }

    fn cursor_file(&self) -> PathBuf {
        let mut files = fs::read_dir(self.dir.join("kfs/publish")).unwrap().map(|entry| entry.unwrap().path());
        files.find(|file| file.extension() == Some("cursor".as_ref())).unwrap()
    }
}

fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    run::wait_for(what, COMMAND_BOUND, || holds().then_some(())).unwrap();
}

fn wait_for_output(process: &Process, text: &str) {
    eventually(text, || process.output().contains(text));
}

fn assert_refused(command: Invocation, reason: &str) {
    let message = command.refused(1).unwrap();
    assert!(message.contains(reason), "{message}");
}

fn paths(records: &[Value]) -> BTreeSet<&str> {
    records.iter().map(|record| record["path"].as_str().unwrap()).collect()
}

#[test]
fn a_killed_publisher_resumes_and_a_lost_cursor_skips_nothing() {
    let user = User::add(shared(), "publisher");
    // The second attempt shows that the first has created nothing.
    for _ in 0..2 {
        assert_refused(user.publisher("/in"), "does not exist");
    }
    assert_refused(user.kfs(&format!("watch --closed --publish {}.requests", shared().prefix())), "reserved");
    assert_refused(user.kfs("watch --closed --publish ../x"), "letters");
    user.create_topic();
    assert_eq!(user.publisher("--rescan").run().unwrap().code(), 2);
    user.run("put - /in/old");
    let mut publisher = user.publish("/in");
    assert_refused(user.publisher("in/"), "another process");
    publisher.kill();

    fs::create_dir_all(user.dir.join("tree/sub")).unwrap();
    fs::write(user.dir.join("tree/sub").join(OsStr::from_bytes(b"\xff")), "123").unwrap();
    fs::write(user.dir.join("tree/empty"), "").unwrap();
    for words in ["put -r tree /", "mv /tree /in", "put - /in/first", "mv /in/first /in/last"] {
        user.run(words);
    }
    assert_refused(user.publisher("--rescan --since 2-0123456789abcdef /in"), "another tree");
    let mut publisher = user.publish("/in");
    let last = user.record("/in/last");
    assert_eq!(json!([last["kind"], last["size"], last["author"]["user"]]), json!(["close", 5, "publisher"]));
    eventually("the saved cursor", || last["cursor"] == fs::read_to_string(user.cursor_file()).unwrap().trim());
    publisher.kill();
    let sizes = ["/in/first", "/in/tree/empty", "/in/tree/sub/\u{fffd}"].map(|path| user.record(path)["size"].take());
    assert_eq!(json!(sizes), json!([null, 0, 3]));
    let mut publisher = user.publish("--rescan /in");
    user.run("put - /in/live");
    user.record("/in/live");
    publisher.kill();
    assert_eq!(user.records().len(), 5);

    for (cursor, reason) in [("", "damaged"), ("0-0000000000000000", "expired")] {
        fs::write(user.cursor_file(), cursor).unwrap();
        assert_refused(user.publisher("/in"), reason);
        let before = user.records().len();
        let _publisher = user.publish("--rescan /in");
        eventually("the existing files", || user.records().len() == before + 5);
    }
    assert_eq!(user.record("/in/old")["size"], 5);
}

#[test]
fn watches_notice_a_new_share_and_its_move() {
    let [user, _] = ["pubowner", "pubmember"].map(|name| User::add(shared(), name));
    user.create_topic();
    let mut publisher = user.publish("--rescan /in");
    user.run("share /in pubmember");
    user.run("put - /in/file");
    assert_eq!(user.record("/in/file")["size"], 5);
    assert!(user.publish("/").output().contains("add --with-shares"));
    let watcher = user.spawn(user.kfs("watch /in"));
    wait_for_output(&watcher, "from cursor");
    user.run("mv /in /moved");
    wait_for_output(&watcher, "reset\n");
    assert_eq!(publisher.wait(COMMAND_BOUND).unwrap().code(), Some(1));
}

#[test]
fn a_publisher_discloses_the_names_in_shared_folders_only_on_request() {
    let [user, _] = ["discreet", "discreetmember"].map(|name| User::add(shared(), name));
    user.create_topic();
    for words in ["mkdir /in/team", "put - /in/team/old", "share /in/team discreetmember"] {
        user.run(words);
    }
    // Another watch makes the home's feed record the folder.
    wait_for_output(&user.spawn(user.kfs("watch /in")), "from cursor");
    let mut publisher = user.publish("--rescan /in");
    user.run("put - /in/team/secret");
    user.run("put - /in/public");
    user.record("/in/public");
    publisher.kill();
    assert_eq!(paths(&user.records()), BTreeSet::from(["/in/public"]));

    fs::remove_file(user.cursor_file()).unwrap();
    let _publisher = user.publish("--rescan --with-shares /in");
    user.run("put - /in/team/new");
    for path in ["/in/team/old", "/in/team/secret", "/in/team/new"] {
        assert_eq!(user.record(path)["size"], 5);
    }
}

#[test]
#[ignore = "needs Apache Kafka"]
fn a_publisher_uses_the_kafka_login_and_needs_the_write_acl() {
    let kafka = ManagedKafka::shared();
    let administer = |tool: &str, options: &str| {
        kafka.administer(&format!("kafka-{tool}.sh --bootstrap-server {} {options}", kafka.bootstrap())).unwrap();
    };
    let mut cluster = Cluster::bare(&executable(), |_| Ok(Broker::at(kafka.bootstrap()))).unwrap();
    let (config, ca) = (cluster.dir().join("config.toml"), kafka.dir().join("ca.pem"));
    let login = format!(
        "'security.protocol' = 'SASL_SSL'\n'ssl.ca.location' = {ca:?}\n'sasl.mechanism' = 'PLAIN'\n\
         'sasl.username' = 'client'\n'sasl.password' = {PASSWORD:?}\n"
    );
    fs::write(&config, fs::read_to_string(&config).unwrap() + &login).unwrap();
    let allow = "--allow-principal User:client --operation";
    administer("acls", &format!("--add {allow} All --resource-pattern-type prefixed --topic {}.", cluster.prefix()));
    cluster.init_and_start().unwrap();
    let user = User::add(&cluster, "ann");
    let topic = format!("--topic {}", user.topic);
    assert_refused(user.publisher("/in"), "Write");
    administer("acls", &format!("--add {allow} Read {topic}"));
    eventually("the ACL", || user.publisher("/in").refused(1).unwrap().contains("does not exist"));
    administer("topics", &format!("--create {topic}"));
    eventually("the topic", || user.publisher("/in").refused(1).unwrap().contains("Write"));

    administer("acls", &format!("--add {allow} Write {topic}"));
    administer("acls", &format!("--remove --force {allow} Read {topic}"));
    eventually("the ACL", || user.publisher("/absent").refused(1).unwrap().contains("no such file"));
    let mut publisher = user.publish("--json /in");
    user.run("put - /in/allowed");
    wait_for_output(&publisher, "/in/allowed");
    administer("acls", &format!("--remove --force {allow} Write {topic}"));
    eventually("the removal", || user.publisher("/absent").refused(1).unwrap().contains("Write"));
    user.run("put - /in/refused");
    assert_eq!(publisher.wait(COMMAND_BOUND).unwrap().code(), Some(1));
    assert!(publisher.output().contains("Write") && !publisher.output().contains("/in/refused"));
    administer("acls", &format!("--add {allow} Write {topic}"));
    eventually("the ACL", || user.publisher("/absent").refused(1).unwrap().contains("no such file"));
    wait_for_output(&user.publish("--json /in"), "/in/refused");
}

#[test]
#[ignore = "needs Apache Kafka"]
fn a_thousand_files_are_delivered_and_announced_despite_kills() {
    const FILES: usize = 1000;
    const ROUNDS: usize = 10;
    const PUT: &str = "put -rnT --move --min-age 1s --exclude .* outbox /in";
    const PUBLISH: &str = "--rescan --json /in";
    let name = |number: usize| format!("{}/{number}.bin", number % 7);
    let content = |number: usize| {
        let mut content = vec![0; if number % 50 == 1 { 1_500_000 } else { number * 37 }];
        blake3::Hasher::new().update(&number.to_le_bytes()).finalize_xof().fill(&mut content);
        content
    };
    let kafka = Kafka::start_far(Distance::of_ms(50)).unwrap();
    let cluster = Cluster::start_small(&executable(), |_| Ok(Broker::at(kafka.bootstrap()))).unwrap();
    let user = User { brokers: kafka.far_bootstrap(), ..User::add(&cluster, "ann") };
    user.create_topic();
    let source = |number: usize| user.dir.join("outbox").join(name(number));
    let waiting =
        || harness::sh(user.dir.path(), "find outbox -ignore_readdir_race -type f", &[]).unwrap().lines().count();
    let (started, mut busy_puts, mut busy_publishers) = (Instant::now(), 0, 0);
    for round in 0..ROUNDS {
        let dropped = (round + 1) * FILES / ROUNDS;
        for number in round * FILES / ROUNDS..dropped {
            fs::create_dir_all(source(number).parent().unwrap()).unwrap();
            fs::write(source(number), content(number)).unwrap();
        }
        let (mut publisher, before) = (user.publish(PUBLISH), waiting());
        // Lets the sources reach their minimum age.
        std::thread::sleep(Duration::from_secs(1));
        let (mut put, backlog) = (user.spawn(user.kfs(PUT)), publisher.output().len());
        eventually("a new record", || publisher.output().len() > backlog);
        publisher.kill();
        // Kills alternate between the uploads and the deletions.
        eventually("a deletion", || round % 2 == 0 || waiting() < before);
        put.kill();
        busy_puts += usize::from(waiting() > 0);
        busy_publishers += usize::from(paths(&user.records()).len() < dropped);
    }
    assert!(busy_puts > 1 && busy_publishers > 1, "the kills came too late: {busy_puts}, {busy_publishers}");
    let mut publisher = user.publish(PUBLISH);
    user.run(PUT);
    eventually("all records", || paths(&user.records()).len() >= FILES);
    let (elapsed, records) = (started.elapsed(), user.records());
    publisher.kill();
    assert_eq!((waiting(), paths(&records).len()), (0, FILES));
    user.run("get -r /in copy");
    for number in 0..FILES {
        let (path, content) = (format!("/in/{}", name(number)), content(number));
        assert!(fs::read(user.dir.join("copy").join(name(number))).unwrap() == content, "{path} is damaged");
        let sizes = records.iter().filter(|record| record["path"] == path).map(|record| record["size"].as_u64());
        assert_eq!(BTreeSet::from_iter(sizes), BTreeSet::from([Some(content.len() as u64)]), "{path}");
    }
    println!(
        "{} records in {elapsed:?}; killed at work: {busy_puts} puts, {busy_publishers} publishers",
        records.len()
    );

    // The broker stalls for longer than the timeout, while a rescan announces all files again.
    user.run("mv /in /done");
    let publisher = user.publish("--timeout 10s --json --rescan /done");
    wait_for_output(&publisher, ".bin");
    kafka.link(0).set_faults(Faults { is_stalled: true, ..Faults::default() });
    eventually("a retry", || publisher.output().contains("retrying") || publisher.output().lines().count() > FILES);
    kafka.link(0).set_faults(Faults::default());
    eventually("all records", || paths(&user.records()).len() == 2 * FILES);
    println!("{} retries in the stall", publisher.output().matches("retrying").count());
}
