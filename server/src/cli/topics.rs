//! `kfs-server topics`, and the creation of missing topics when a server starts.

use super::{Cluster, layout, topic_guard};
use anyhow::{anyhow, bail};
use kfs_base::{errln, outln};
use kfs_kafka::admin::topics::{grow_commands, grow_reply_topics};
use kfs_kafka::settings::acl;
use kfs_kafka::settings::acl::Role;
use kfs_kafka::settings::policy::TopicOption;
use kfs_kafka::{KafkaSettings, create_topics, missing_topics, topic_commands};
use proto::log::{Layout, LogError, Topic};

#[derive(clap::Args)]
#[group(skip)]
pub struct Args {
    /// Create the missing topics.
    #[arg(long, conflicts_with = "print")]
    create: bool,
    /// Print the commands with which a Kafka administrator creates the topics and grants the ACLs.
    #[arg(long)]
    print: bool,
    /// The servers' Kafka principal in the printed ACLs, such as User:kfs-server.
    #[arg(long, value_name = "PRINCIPAL", requires = "print", value_parser = principal)]
    server_principal: Vec<String>,
    /// A client's Kafka principal in the printed ACLs. Can be repeated.
    #[arg(long, value_name = "PRINCIPAL", requires = "print", value_parser = principal)]
    client_principal: Vec<String>,
    /// `standard` (177 partitions) or `small` (12). Default: the data directory's layout, else `standard`.
    #[arg(long)]
    layout: Option<Layout>,
    /// Raise `replies` and `bulk` to N partitions each, at most 10000. This cannot be undone.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(4..=10_000))]
    reply_partitions: Option<u32>,
    #[command(flatten)]
    policy: Policy,
    #[command(flatten)]
    cluster: Cluster,
}

/// The flags that override the table `topics` of the configuration.
#[derive(clap::Args)]
pub struct Policy {
    /// Replicas of new topics. Default: one per broker, at most 3.
    #[arg(long, value_name = "N", value_parser = |text: &str| TopicOption::Replication.parse(text))]
    replication: Option<(String, String)>,
    /// Retention of new `requests` and `chunks` topics. Default: 180d.
    #[arg(long, value_name = "DURATION", value_parser = |text: &str| TopicOption::Retention.parse(text))]
    retention: Option<(String, String)>,
    /// Accept these topic settings although they can lose data, such as retention.bytes,min.insync.replicas.
    #[arg(long, value_name = "SETTINGS", value_parser = |text: &str| TopicOption::AcceptUnsafe.parse(text))]
    accept_unsafe: Option<(String, String)>,
    /// Leave these topic settings to Kafka, such as segment.ms,segment.bytes.
    #[arg(long, value_name = "SETTINGS", value_parser = |text: &str| TopicOption::Omit.parse(text))]
    omit: Option<(String, String)>,
}

impl Policy {
    pub fn apply(self, kafka: &mut KafkaSettings) {
        kafka
            .properties
            .extend([self.replication, self.retention, self.accept_unsafe, self.omit].into_iter().flatten());
    }
}

pub fn run(args: Args) -> anyhow::Result<()> {
    let config = args.cluster.config()?;
    let mut kafka = args.cluster.kafka(&config)?.with_layout(layout::for_topics(args.layout, &config)?);
    args.policy.apply(&mut kafka);
    let minimum = kafka.layout().reply_partitions();
    if args.reply_partitions.is_some_and(|count| count < minimum) {
        bail!(
            "--reply-partitions must be at least {minimum} in the {} layout; if the cluster has the small layout, \
             pass --data or --layout small",
            kafka.layout()
        );
    }
    if args.print {
        topic_commands(&kafka).iter().try_for_each(|command| outln!("{command}"))?;
        if let Some(count) = args.reply_partitions.filter(|count| *count > minimum) {
            grow_commands(&kafka, count).iter().try_for_each(|command| outln!("{command}"))?;
        }
        print_acls(&kafka, Role::Server, "server", &args.server_principal)?;
        return print_acls(&kafka, Role::Client, "client", &args.client_principal);
    }
    if args.create {
        create(&kafka)?;
    }
    match args.reply_partitions {
        Some(count) => grow(&kafka, count),
        None if args.create => Ok(()),
        None => list(&kafka),
    }
}

/// Creates the missing topics. If Kafka refuses, the error holds the commands for an administrator.
pub fn ensure(kafka: &KafkaSettings) -> anyhow::Result<()> {
    let created = match create_topics(kafka) {
        // If the login was refused, nothing is known about the topics.
        Err(error @ LogError::Refused { .. }) if missing_topics(kafka).is_ok_and(|missing| !missing.is_empty()) => {
            let commands = topic_commands(kafka).join("\n  ");
            bail!("{error}\nthe topics are missing; ask a Kafka administrator to run\n  {commands}");
        }
        created => created.map_err(|error| with_layout_hint(error, kafka))?,
    };
    if !created.topics.is_empty() {
        tracing::info!("created {} with replication {}", names(kafka, &created.topics), created.replication);
    }
    if let Some(warning) = created.warning {
        tracing::warn!("{warning}");
    }
    Ok(())
}

/// Prints the commands that grant a role's ACLs. Without a principal the commands are comments, so that a shell can run
/// the output on a Kafka without ACLs.
fn print_acls(kafka: &KafkaSettings, role: Role, name: &str, principals: &[String]) -> anyhow::Result<()> {
    if principals.is_empty() {
        outln!("# ACLs for {name}s. Name the principal with --{name}-principal to enable these commands.")?;
        for command in acl::commands(kafka, role, &format!("User:kfs-{name}")) {
            outln!("# {}", command.replace('\n', "\n# "))?;
        }
    }
    let mut commands = principals.iter().flat_map(|principal| acl::commands(kafka, role, principal));
    Ok(commands.try_for_each(|command| outln!("{command}"))?)
}

fn create(kafka: &KafkaSettings) -> anyhow::Result<()> {
    let created = create_topics(kafka).map_err(|error| with_layout_hint(error, kafka))?;
    if !created.topics.is_empty() {
        outln!("created {}", names(kafka, &created.topics))?;
    }
    if let Some(warning) = created.warning {
        errln!("kfs-server: warning: {warning}");
    }
    warn_of_settings(kafka);
    Ok(())
}

fn grow(kafka: &KafkaSettings, count: u32) -> anyhow::Result<()> {
    grow_reply_topics(kafka, count).map_err(|error| with_layout_hint(error, kafka))?;
    let [replies, bulk] = [Topic::Replies, Topic::Bulk].map(|topic| kafka.topic_name(topic));
    Ok(outln!("{replies} and {bulk} have {count} partitions each")?)
}

fn list(kafka: &KafkaSettings) -> anyhow::Result<()> {
    let missing = missing_topics(kafka).map_err(|error| with_layout_hint(error, kafka))?;
    warn_of_settings(kafka);
    for topic in Topic::ALL {
        let state = if missing.contains(&topic) { "missing" } else { "there" };
        outln!("{:<24} {state}", kafka.topic_name(topic))?;
    }
    if missing.is_empty() {
        return Ok(());
    }
    bail!("{} topics are missing; create them with `kfs-server topics --create`", missing.len());
}

fn names(kafka: &KafkaSettings, topics: &[Topic]) -> String {
    Vec::from_iter(topics.iter().map(|topic| kafka.topic_name(*topic))).join(", ")
}

fn warn_of_settings(kafka: &KafkaSettings) {
    topic_guard::issues(kafka).iter().for_each(|issue| errln!("kfs-server: warning: {issue}"));
}

fn with_layout_hint(error: LogError, kafka: &KafkaSettings) -> anyhow::Error {
    match (&error, kafka.layout()) {
        (LogError::NoTopic { .. }, Layout::Standard) => {
            anyhow!("{error}. With `--layout small`, a new cluster needs fewer partitions")
        }
        _ => error.into(),
    }
}

fn principal(text: &str) -> Result<String, &'static str> {
    let has_both_parts = text.split_once(':').is_some_and(|(kind, name)| !kind.is_empty() && !name.is_empty());
    match has_both_parts && !text.contains(char::is_control) {
        true => Ok(text.to_owned()),
        false => Err("write a principal as TYPE:NAME, like User:alice"),
    }
}
