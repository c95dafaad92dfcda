//! kfs on a Kafka that another team operates. The submodules share one broker.

mod acls;
mod logins;
mod quota;
mod settings;

use crate::executable;
use harness::broker::Broker;
use harness::cluster::READY_BOUND;
use harness::kafka::PASSWORD;
use harness::kafka::managed::ManagedKafka;
use harness::{Cluster, Mount, run};
use std::io::Write;
use std::path::PathBuf;

#[test]
fn the_prefix_option_selects_the_cluster() {
    let cluster = crate::shared();
    let configured = crate::mounted("prefixed");
    write_synced(&configured, "file");
    let mount = cluster.mount_with("prefixed", &format!("config=/dev/null,prefix={}", cluster.prefix())).unwrap();
    assert!(std::fs::read(mount.join("file")).unwrap() == content());
}

/// An initialised cluster without topics or a running server. `login` ends the table `[kafka]` of its configuration.
fn new_cluster(login: &str) -> Cluster {
    let cluster = Cluster::bare(&executable(), |_| Ok(Broker::at(ManagedKafka::shared().bootstrap()))).unwrap();
    std::fs::copy(ManagedKafka::shared().dir().join("ca.pem"), cluster.dir().join("ca.pem")).unwrap();
    write_config(&cluster, "config.toml", login);
    let init = cluster.server_command(&["init", "--layout", "small"]);
    init.arg("--recovery").arg(cluster.dir().join("recovery.key")).finish().unwrap();
    cluster
}

/// The path of the CA is relative, which must survive a mount's change of directory.
fn write_config(cluster: &Cluster, name: &str, login: &str) -> PathBuf {
    let (brokers, prefix, file) = (cluster.broker.bootstrap(), cluster.prefix(), cluster.dir().join(name));
    let tls = "'security.protocol' = 'SASL_SSL'\n'ssl.ca.location' = 'ca.pem'";
    let start = harness::cluster::config_start(&brokers, prefix);
    std::fs::write(&file, format!("{start}{tls}\n{login}")).unwrap();
    file
}

fn plain_login(user: &str) -> String {
    format!("'sasl.mechanism' = 'PLAIN'\n'sasl.username' = {user:?}\n'sasl.password' = {PASSWORD:?}\n")
}

fn administer(script: &str) {
    ManagedKafka::shared().administer(script).unwrap();
}

/// `entity` selects the resource, for example `--topic NAME`.
fn alter(entity: &str, assignment: &str) {
    let brokers = ManagedKafka::shared().bootstrap();
    administer(&format!("kafka-configs.sh --bootstrap-server {brokers} --alter {entity} --add-config {assignment}"));
}

/// Incompressible, and large enough to travel on `chunks` and `bulk`.
fn content() -> Vec<u8> {
    let mut content = vec![0; 600_000];
    blake3::Hasher::new().finalize_xof().fill(&mut content);
    content
}

fn write_synced(mount: &Mount, name: &str) {
    let mut file = std::fs::File::create(mount.join(name)).unwrap();
    file.write_all(&content()).unwrap();
    file.sync_all().unwrap();
}

/// Repeats `observe` until `holds`, because a broker applies an administrator's changes with a delay.
fn eventually<T: std::fmt::Debug>(mut observe: impl FnMut() -> T, holds: impl Fn(&T) -> bool) -> T {
    let mut last = None;
    let waited = run::wait_for("the expected result", READY_BOUND, || holds(last.insert(observe())).then_some(()));
    assert!(waited.is_ok(), "unexpected: {last:#?}");
    last.unwrap()
}

fn mount_status(cluster: &Cluster, mount: &Mount) -> String {
    cluster.kfs("ann", &["status", "-v"]).arg(mount.path()).finish().unwrap().text()
}
