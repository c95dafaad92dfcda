//! The least-privilege ACLs of servers and clients, and the commands that grant them.

use super::KafkaSettings;
use super::script::tool;
use kfs_base::escape::quoted;
use proto::log::{LogError, Topic};
use std::fmt;

/// The programs that use a Kafka principal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// `kfs-server` with all its commands.
    Server,
    /// `kfs-mount` and `kfs`.
    Client,
}

/// Named as `kafka-acls.sh` names them. Read and Write imply Describe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Read,
    Write,
    Delete,
    Describe,
    DescribeConfigs,
}

pub(crate) enum Resource {
    Topic(String),
    Group(String),
}

/// The commands that grant `principal`, such as `User:alice`, all that the role needs.
pub fn commands(settings: &KafkaSettings, role: Role, principal: &str) -> Vec<String> {
    let topics = Topic::ALL.map(|topic| (Resource::Topic(settings.topic_name(topic)), role.needs(topic)));
    let all = topics.into_iter().chain([(Resource::Group(settings.group()), &[Operation::Describe][..])]);
    all.map(|(resource, operations)| grant(settings, principal, operations, &resource)).collect()
}

pub(crate) fn grant(settings: &KafkaSettings, principal: &str, operations: &[Operation], on: &Resource) -> String {
    let operations: Vec<String> = operations.iter().map(|operation| format!("--operation {operation:?}")).collect();
    let tool = tool("kafka-acls.sh", settings);
    format!("{tool} --add --allow-principal {} {} --{on}", quoted(principal), operations.join(" "))
}

/// The error for an operation that Kafka's authorizer denied.
pub(crate) fn denied(operation: Operation, topics: &str) -> LogError {
    LogError::Refused {
        tried: format!("allow {operation:?} on topic {topics}"),
        reason: "topic authorization failed; ask for the ACLs that `kfs-server topics --print` lists".to_owned(),
    }
}

impl Role {
    pub(crate) fn needs(self, topic: Topic) -> &'static [Operation] {
        use Operation::{Delete, DescribeConfigs, Read, Write};
        match (self, topic) {
            // Delete is for trimming.
            (Role::Server, Topic::Requests) => &[Read, Write, Delete, DescribeConfigs],
            (Role::Server, Topic::Chunks) => &[Read, Delete, DescribeConfigs],
            // Administrative commands and `bootstrap` use these topics as clients do.
            (Role::Server, Topic::Reads | Topic::Replies | Topic::Bulk | Topic::Auth) => {
                &[Read, Write, DescribeConfigs]
            }
            (Role::Client, Topic::Requests | Topic::Chunks | Topic::Reads) => &[Write],
            (Role::Client, Topic::Replies | Topic::Bulk) => &[Read],
            (Role::Client, Topic::Auth) => &[Read, Write],
        }
    }
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Resource::Topic(name) => write!(f, "topic {}", quoted(name)),
            Resource::Group(name) => write!(f, "group {}", quoted(name)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn principals_and_brokers_are_quoted_for_the_shell() {
        let commands = commands(&KafkaSettings::new("[::1]:9092", "t"), Role::Client, "User:CN=O'Neil $HOME");
        let start = r#"kafka-acls.sh --bootstrap-server '[::1]:9092' --add --allow-principal "User:CN=O'Neil "'$HOME'"#;
        assert_eq!(commands[0], format!("{start} --operation Write --topic t.requests"));
        assert_eq!(commands[6], format!("{start} --operation Describe --group t-unused"));
    }
}
