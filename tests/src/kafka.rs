//! Apache Kafka for tests, with one to three brokers. Maven fetches it once, and the class path is cached.
//!
//! Each node is a combined KRaft controller and broker. kfs must work with Kafka's defaults, so only ports, directories
//! and the internal topics are configured.

mod kdc;
pub mod maintenance;
pub mod managed;
mod site;
mod tools;

use crate::distance::{DelayProxy, Distance};
use crate::process::Process;
use crate::run::{self, Scratch};
use anyhow::{Context, Result, bail, ensure};
use rdkafka::consumer::{BaseConsumer, Consumer};
use std::fmt::Write as _;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// The SASL user of a secured broker.
pub const USER: &str = "kfs";
pub const PASSWORD: &str = "a password for the broker";

const START_BOUND: Duration = Duration::from_secs(90);
const STOP_BOUND: Duration = Duration::from_secs(30);
const INSTALL: &str = "install Java 25 and Maven 3.10";

/// Selects the newest Kafka 4.x and a console logger.
const POM: &str = include_str!("kafka/pom.xml");

/// A Kafka cluster on this machine; ended and removed on drop.
pub struct Kafka {
    brokers: Vec<Broker>,
    class_path: String,
    extras: Extras,
    client_properties: Vec<(&'static str, String)>,
    /// One delay proxy for each simulated link.
    far: Vec<DelayProxy>,
    dir: Scratch,
}

/// The kinds of listener that the brokers offer.
#[derive(Clone, Copy)]
enum Listeners<'a> {
    Plain,
    /// SASL_SSL at this address.
    Secured(Ipv4Addr),
    /// A plaintext listener, and another one behind each of these simulated links.
    Delayed(&'a [Distance]),
}

/// Additions to every broker's configuration.
#[derive(Default)]
struct Extras {
    /// `KEY=VALUE` lines, which override the others.
    properties: Vec<String>,
    java_options: Vec<String>,
    /// For `kafka-storage.sh format`.
    format_options: Vec<String>,
}

struct Broker {
    /// The listener for clients.
    address: SocketAddr,
    /// The listener without authentication, for other brokers and this harness.
    inner_address: SocketAddr,
    properties: PathBuf,
    log: PathBuf,
    process: Option<Process>,
}

impl Kafka {
    /// Starts `n_brokers` brokers and waits until all are ready.
    pub fn start(n_brokers: usize) -> Result<Kafka> {
        Kafka::start_as(n_brokers, Listeners::Plain)
    }

    /// One broker that requires TLS and [`USER`]'s password.
    pub fn start_secured() -> Result<Kafka> {
        Kafka::start_as(1, Listeners::Secured(Ipv4Addr::LOCALHOST))
    }

    /// One broker with a delay proxy at [`Kafka::far_bootstrap`].
    pub fn start_far(distance: Distance) -> Result<Kafka> {
        Kafka::start_with_links(&[distance])
    }

    /// One broker with a further listener behind each [`Kafka::link`].
    pub fn start_with_links(links: &[Distance]) -> Result<Kafka> {
        Kafka::start_as(1, Listeners::Delayed(links))
    }

    /// A client that bootstraps from this proxy's address makes all its connections through it.
    pub fn link(&self, index: usize) -> &DelayProxy {
        &self.far[index]
    }

    fn start_as(n_brokers: usize, reached: Listeners<'_>) -> Result<Kafka> {
        Kafka::start_with(n_brokers, reached, Extras::default())
    }

    fn start_with(n_brokers: usize, reached: Listeners<'_>, extras: Extras) -> Result<Kafka> {
        let (secured, host) = match reached {
            Listeners::Secured(host) => (true, host),
            Listeners::Plain | Listeners::Delayed(_) => (false, Ipv4Addr::LOCALHOST),
        };
        let class_path = fetch_class_path(&cache_dir()?, POM)?;
        let dir = Scratch::new("kafka");
        let client_properties = if secured { make_certificates(dir.path(), host)? } else { Vec::new() };
        let controllers: Vec<u16> = (0..n_brokers).map(|_| run::free_port()).collect();
        let mut voters = String::new();
        for (i, port) in controllers.iter().enumerate() {
            let comma = if i == 0 { "" } else { "," };
            write!(voters, "{comma}{}@127.0.0.1:{port}", i + 1).expect("a string takes everything");
        }
        let (mut brokers, mut far) = (Vec::new(), Vec::new());
        for (i, controller) in controllers.iter().enumerate() {
            let address = SocketAddr::from((host, run::free_port()));
            let inner_address = if secured { (Ipv4Addr::LOCALHOST, run::free_port()).into() } else { address };
            let data = dir.join(data_name(i));
            let properties = dir.join(format!("broker-{}.properties", i + 1));
            let mut text = [
                "process.roles=broker,controller".to_owned(),
                format!("node.id={}", i + 1),
                format!("controller.quorum.voters={voters}"),
                "controller.listener.names=CONTROLLER".to_owned(),
                format!("log.dirs={}", data.display()),
                format!("offsets.topic.replication.factor={n_brokers}"),
                format!("transaction.state.log.replication.factor={n_brokers}"),
                "transaction.state.log.min.isr=1".to_owned(),
                // Internal topics that kfs does not use; fewer partitions recover sooner.
                "offsets.topic.num.partitions=1".to_owned(),
                "transaction.state.log.num.partitions=1".to_owned(),
            ]
            .join("\n");
            let inner = format!("PLAINTEXT://{inner_address}");
            // Clients follow the advertised address, so it must be the proxy's.
            let (listeners, advertised, more) = match reached {
                Listeners::Plain => (inner.clone(), inner, String::new()),
                Listeners::Secured(_) => {
                    let both = format!("SASL_SSL://{address},{inner}");
                    (both.clone(), both, secured_listener(dir.path()))
                }
                Listeners::Delayed(links) => {
                    let (mut listeners, mut advertised) = (inner.clone(), inner);
                    for (index, distance) in links.iter().enumerate() {
                        let behind = run::free_port();
                        let way = DelayProxy::from(behind, *distance)?;
                        write!(listeners, ",FAR{index}://127.0.0.1:{behind}")?;
                        write!(advertised, ",FAR{index}://{}", way.address())?;
                        far.push(way);
                    }
                    (listeners, advertised, far_listeners(links.len()))
                }
            };
            write!(text, "\nlisteners={listeners},CONTROLLER://127.0.0.1:{controller}\n")?;
            write!(text, "advertised.listeners={advertised}\n{more}\n{}", extras.properties.join("\n"))?;
            std::fs::write(&properties, text)?;
            let log = dir.join(format!("broker-{}.log", i + 1));
            format_storage(&class_path, &properties, &extras.format_options)?;
            brokers.push(Broker { address, inner_address, properties, log, process: None });
        }
        let mut kafka = Kafka { brokers, class_path, extras, client_properties, far, dir };
        for i in 0..n_brokers {
            kafka.launch(i)?;
        }
        kafka.wait_ready()?;
        Ok(kafka)
    }

    /// The bootstrap addresses: `host:port[,host:port]`.
    pub fn bootstrap(&self) -> String {
        addresses(&self.brokers, |broker| broker.address)
    }

    /// The first delay proxy's address, or the direct addresses if there is no proxy.
    pub fn far_bootstrap(&self) -> String {
        self.far.first().map_or_else(|| self.bootstrap(), DelayProxy::address)
    }

    /// The librdkafka properties that a client needs besides the addresses.
    pub fn client_properties(&self) -> &[(&'static str, String)] {
        &self.client_properties
    }

    /// The directory with the brokers' files.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The process id of a broker that runs.
    pub fn pid(&self, broker: usize) -> Option<u32> {
        self.brokers[broker].process.as_ref().map(Process::pid)
    }

    /// SIGKILL to one broker (counted from 0).
    pub fn kill(&mut self, broker: usize) {
        if let Some(mut process) = self.brokers[broker].process.take() {
            process.kill();
        }
    }

    /// Suspends a broker for `long`, so that the cluster considers it dead when it resumes.
    pub fn sleep(&mut self, broker: usize, long: Duration) {
        if let Some(process) = &mut self.brokers[broker].process {
            process.signal(libc::SIGSTOP);
            std::thread::sleep(long);
            process.signal(libc::SIGCONT);
        }
    }

    /// Stops one broker cleanly.
    pub fn stop(&mut self, broker: usize) -> Result<()> {
        if let Some(mut process) = self.brokers[broker].process.take() {
            process.stop(STOP_BOUND)?;
        }
        Ok(())
    }

    /// Restarts a broker with its old port and data, and waits until all brokers are ready.
    pub fn restart(&mut self, broker: usize) -> Result<()> {
        self.stop(broker)?;
        self.launch(broker)?;
        self.wait_ready()
    }

    /// Ends all brokers and starts them again on the same ports with nothing on their disks.
    pub fn wipe(&mut self) -> Result<()> {
        for i in 0..self.brokers.len() {
            self.kill(i);
            std::fs::remove_dir_all(self.dir.join(data_name(i)))?;
            format_storage(&self.class_path, &self.brokers[i].properties, &self.extras.format_options)?;
        }
        for i in 0..self.brokers.len() {
            self.launch(i)?;
        }
        self.wait_ready()
    }

    /// Replaces the SASL mechanism and the password in [`Kafka::client_properties`].
    fn use_login(&mut self, mechanism: &str, password: &str) {
        self.client_properties.retain(|(key, _)| !matches!(*key, "sasl.mechanism" | "sasl.password"));
        self.client_properties.extend([("sasl.mechanism", mechanism.into()), ("sasl.password", password.into())]);
    }

    fn launch(&mut self, i: usize) -> Result<()> {
        let broker = &mut self.brokers[i];
        let mut command = java(&self.class_path);
        command.args(["-Xms256m", "-Xmx512m", "-XX:+UseSerialGC", jit_level()]);
        // Benchmarks sum the CPU time of these threads, so none may exit.
        command.arg("-XX:-UseDynamicNumberOfCompilerThreads");
        command.args([
            "-Dorg.slf4j.simpleLogger.defaultLogLevel=info",
            "-Dorg.slf4j.simpleLogger.log.state.change.logger=warn",
        ]);
        command.args(&self.extras.java_options).arg("kafka.Kafka").arg(&broker.properties);
        broker.process = Some(Process::start(&format!("Kafka broker {}", i + 1), &mut command, &broker.log)?);
        Ok(())
    }

    /// Waits until every running broker accepts connections and knows of all the running ones.
    fn wait_ready(&mut self) -> Result<()> {
        let mut running = 0;
        for (i, broker) in self.brokers.iter_mut().enumerate() {
            let Some(process) = &mut broker.process else { continue };
            running += 1;
            let address = broker.address;
            let mut ended = None;
            run::wait_for(&format!("Kafka broker {} to listen", i + 1), START_BOUND, || {
                ended = process.ended();
                (ended.is_some() || TcpStream::connect_timeout(&address, Duration::from_millis(100)).is_ok())
                    .then_some(())
            })?;
            if let Some(status) = ended {
                bail!("Kafka broker {} ended at its start ({status}):\n{}", i + 1, process.output());
            }
        }
        let client: BaseConsumer = rdkafka::ClientConfig::new()
            .set("bootstrap.servers", addresses(&self.brokers, |broker| broker.inner_address))
            .set("reconnect.backoff.max.ms", "200")
            .create()
            .context("create a Kafka client")?;
        run::wait_for("all Kafka brokers to know of each other", START_BOUND, || {
            let known = client.fetch_metadata(None, Duration::from_secs(1)).ok()?.brokers().len();
            (known >= running).then_some(())
        })
    }
}

fn data_name(broker: usize) -> String {
    format!("data-{}", broker + 1)
}

fn addresses(brokers: &[Broker], address: impl Fn(&Broker) -> SocketAddr) -> String {
    let addresses: Vec<String> = brokers.iter().map(|broker| address(broker).to_string()).collect();
    addresses.join(",")
}

/// Creates a CA and a broker certificate. Returns the client's TLS and SASL properties.
fn make_certificates(dir: &Path, host: Ipv4Addr) -> Result<Vec<(&'static str, String)>> {
    crate::command::sh(
        dir,
        r#"
        openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj "/CN=kfs test authority" -keyout ca.key -out ca.pem
        openssl req -newkey rsa:2048 -nodes -subj "/CN=$1" -keyout broker.key -out broker.csr
        echo "subjectAltName=IP:$1" >extensions
        openssl x509 -req -in broker.csr -CA ca.pem -CAkey ca.key -CAcreateserial -days 2 -extfile extensions -out broker.crt
        cat broker.key broker.crt ca.pem >broker.pem
        "#,
        &[host.to_string().as_ref()],
    )
    .context("make certificates with openssl (`apt-get install -y openssl`)")?;
    Ok(vec![
        ("security.protocol", "SASL_SSL".to_owned()),
        ("ssl.ca.location", dir.join("ca.pem").display().to_string()),
        ("sasl.mechanism", "PLAIN".to_owned()),
        ("sasl.username", USER.to_owned()),
        ("sasl.password", PASSWORD.to_owned()),
    ])
}

/// The broker's side of [`make_certificates`].
fn secured_listener(dir: &Path) -> String {
    [
        "listener.security.protocol.map=SASL_SSL:SASL_SSL,PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT".to_owned(),
        "inter.broker.listener.name=PLAINTEXT".to_owned(),
        "ssl.keystore.type=PEM".to_owned(),
        format!("ssl.keystore.location={}", dir.join("broker.pem").display()),
        "sasl.enabled.mechanisms=PLAIN".to_owned(),
        format!(
            "listener.name.sasl_ssl.plain.sasl.jaas.config=\
             org.apache.kafka.common.security.plain.PlainLoginModule required user_{USER}=\"{PASSWORD}\";"
        ),
    ]
    .join("\n")
}

/// The listeners that [`Kafka::start_with_links`] adds.
fn far_listeners(links: usize) -> String {
    let protocols = Vec::from_iter((0..links).map(|index| format!(",FAR{index}:PLAINTEXT"))).concat();
    format!(
        "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT{protocols}\n\
         inter.broker.listener.name=PLAINTEXT\n"
    )
}

/// The optimising compiler costs a short test more CPU than it saves. Measurements of release programs need it.
fn jit_level() -> &'static str {
    let runs_debug_programs = cfg!(unoptimised) && std::env::var_os("KFS_TEST_PROGRAMS").is_none();
    if runs_debug_programs { "-XX:TieredStopAtLevel=1" } else { "-XX:TieredStopAtLevel=4" }
}

fn java(class_path: &str) -> Command {
    let mut command = Command::new("java");
    command.arg("-cp").arg(class_path).env_remove("JAVA_TOOL_OPTIONS").stdin(Stdio::null());
    command
}

fn format_storage(class_path: &str, properties: &Path, options: &[String]) -> Result<()> {
    // All brokers of one cluster carry one id; clusters of different tests never meet.
    const CLUSTER_ID: &str = "kfsTestsClusterIdAAAAA";
    let output = java(class_path)
        .args(["-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "kafka.tools.StorageTool", "format"])
        .args(["--cluster-id", CLUSTER_ID, "--config"])
        .arg(properties)
        .args(options)
        .output()
        .with_context(|| format!("cannot run java; {INSTALL}"))?;
    ensure!(
        output.status.success(),
        "Kafka's StorageTool failed ({}): {}{}",
        output.status,
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

/// A POM's class path, from Maven the first time and from the cache afterwards.
fn fetch_class_path(cache: &Path, pom_text: &str) -> Result<String> {
    std::fs::create_dir_all(cache).with_context(|| format!("create {cache:?}"))?;
    // Test binaries may run side by side; one asks Maven, the others wait for it.
    let lock = std::fs::File::create(cache.join("lock"))?;
    rustix::fs::flock(&lock, rustix::fs::FlockOperation::LockExclusive)?;
    let (pom, kept) = (cache.join("pom.xml"), cache.join("classpath"));
    if std::fs::read_to_string(&pom).is_ok_and(|text| text == pom_text)
        && let Ok(text) = std::fs::read_to_string(&kept)
        && !text.trim().is_empty()
        && text.trim().split(':').all(|jar| Path::new(jar).exists())
    {
        return Ok(text.trim().to_owned());
    }
    std::fs::write(&pom, pom_text)?;
    let _ = std::fs::remove_file(&kept);
    let output = Command::new("mvn")
        .args(["--batch-mode", "--quiet", "dependency:build-classpath", "-Dmdep.includeScope=runtime"])
        .arg(format!("-Dmdep.outputFile={}", kept.display()))
        .arg("--file")
        .arg(&pom)
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot run mvn, which fetches Apache Kafka for these tests; {INSTALL}"))?;
    ensure!(
        output.status.success(),
        "Maven could not fetch Apache Kafka ({}); look at its message and try again:\n{}{}",
        output.status,
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    let text = std::fs::read_to_string(&kept).with_context(|| format!("read {kept:?}"))?;
    Ok(text.trim().to_owned())
}

fn cache_dir() -> Result<PathBuf> {
    if let Some(cache) = std::env::var_os("XDG_CACHE_HOME").filter(|cache| !cache.is_empty()) {
        return Ok(PathBuf::from(cache).join("kfs-tests"));
    }
    let home = std::env::var_os("HOME").context("neither XDG_CACHE_HOME nor HOME is set")?;
    Ok(PathBuf::from(home).join(".cache/kfs-tests"))
}
