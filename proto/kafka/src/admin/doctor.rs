//! The Kafka checks that both doctors share: brokers, TLS, login, topics, ACLs, replicas, clocks, the link and topic settings.

mod clocks;
mod connection;
mod link;
mod listener;

pub use connection::test_connection;

use super::inspect::{Inspector, Survey, TopicState};
use super::{audit, topics};
use crate::settings::KafkaSettings;
use crate::settings::acl;
use crate::settings::acl::{Operation, Resource, Role};
use crate::view::faults;
use connection::{connect, unverified_by};
use kfs_base::print::report::Report;
use proto::log::Topic;
use rdkafka::error::RDKafkaErrorCode;
use std::collections::BTreeMap;

pub const FIX_BROKERS: &str = "check `brokers`, DNS and the firewall, that security.protocol in [kafka] matches the \
                           broker's listener, and that this address is below the broker's max.connections.per.ip";
const FIX_REPLICAS: &str = "ask the Kafka team to restore those brokers, or to move the replicas to others";

/// Adds the findings to `report`. Returns whether Kafka works well enough to try a kfs server.
pub fn examine(settings: &KafkaSettings, role: Role, report: &mut Report) -> bool {
    let problems = report.problems();
    let connected =
        connect(settings, &|_| {}).map_err(|failure| report.problem(failure.check, failure.error, failure.fix));
    let Ok((inspector, survey)) = connected else {
        for check in ["topics", "acl", "settings"] {
            report.skip(check, "needs a connection to Kafka");
        }
        return false;
    };
    let mut doctor = Doctor { settings, role, inspector, survey, report };
    doctor.brokers();
    doctor.security();
    doctor.topics();
    let may_read_settings = doctor.acls();
    let has_access = doctor.report.problems() == problems;
    match may_read_settings || role == Role::Server {
        true => doctor.topic_settings(),
        false => doctor.report.skip("settings", "this principal cannot read them; run `kfs-server doctor`"),
    }
    // After the settings, which include min.insync.replicas.
    let works = doctor.replicas() && has_access;
    if works && !doctor.inspector.is_embedded() {
        clocks::examine(settings, role, &doctor.survey, doctor.report);
        link::examine(settings, doctor.report);
    }
    works
}

struct Doctor<'a> {
    settings: &'a KafkaSettings,
    role: Role,
    inspector: Inspector,
    survey: Survey,
    report: &'a mut Report,
}

impl Doctor<'_> {
    /// A bootstrap address can work although the advertised addresses do not.
    fn brokers(&mut self) {
        if self.inspector.cluster.view.has_used_saved_brokers() {
            let message = format!("no reply at {}; using the brokers that the login has saved", self.settings.brokers);
            self.report.warning(
                "brokers",
                message,
                "if that address is retired, run `kfs login --moved USER@HOST:PORT`",
            );
        } else {
            self.report.ok("brokers", format!("connected to {}", self.settings.brokers));
        }
        let mut led = BTreeMap::new();
        for (&topic, state) in &self.survey.topics {
            if let TopicState::Present { leaders, .. } = state {
                led.extend(leaders.iter().map(|(&partition, &leader)| (leader, (topic, partition))));
            }
        }
        for (id, address) in self.survey.brokers.iter().filter(|(id, _)| !led.contains_key(*id)) {
            self.report.skip("brokers", format!("broker {id} at {address} leads no partition of kfs"));
        }
        for (leader, (topic, partition)) in led {
            // `replicas` reports a partition without a leader.
            let Some(address) = self.survey.brokers.get(&leader) else { continue };
            match self.inspector.reach_leader(topic, partition) {
                Ok(()) => self.report.ok("brokers", format!("broker {leader} replies at {address}")),
                Err(error) => self.report.problem(
                    "brokers",
                    format!(
                        "broker {leader} does not reply at {address}, and leads {}/{partition}: {error}",
                        self.settings.topic_name(topic)
                    ),
                    "make that address reachable, or have the broker's advertised.listeners corrected",
                ),
            }
        }
    }

    /// Returns whether logins and writes can work.
    fn replicas(&mut self) -> bool {
        // The first survey may have aged during the other checks.
        if self.report.require("replicas", self.inspector.survey(), FIX_BROKERS).is_none() {
            return false;
        }
        let found = self.inspector.cluster.view.faults();
        let is_problem = |fault: &&faults::Fault| fault.is_blocking() && !fault.is_uncertain;
        if !self.survey.topics.values().any(|state| matches!(state, TopicState::Present { .. })) {
            self.report.skip("replicas", "needs the topics");
        } else if found.is_empty() {
            self.report.ok("replicas", "every partition has a leader, and all replicas are in sync");
        }
        for line in faults::summarize(found.iter().filter(is_problem)) {
            self.report.problem("replicas", line, FIX_REPLICAS);
        }
        for line in faults::summarize(found.iter().filter(|fault| !is_problem(fault))) {
            self.report.warning("replicas", line, FIX_REPLICAS);
        }
        !found.iter().filter(is_problem).any(faults::Fault::stops_service)
    }

    fn security(&mut self) {
        let property = |key| self.settings.property(key);
        let protocol = property("security.protocol").unwrap_or("plaintext").to_ascii_uppercase();
        match unverified_by(self.settings) {
            _ if !protocol.ends_with("SSL") => self.report.skip("tls", format!("security.protocol is {protocol}")),
            Some(key) => {
                self.report.warning(
                    "tls",
                    "the broker's identity is not verified",
                    format!("remove {key} from [kafka]"),
                );
            }
            None => self.report.ok("tls", "the broker's certificate is trusted"),
        }
        let mechanism = property("sasl.mechanism").or(property("sasl.mechanisms")).unwrap_or("GSSAPI");
        match protocol.starts_with("SASL") {
            true => self.report.ok("login", format!("Kafka accepts the {mechanism} login")),
            false => self.report.skip("login", format!("security.protocol is {protocol}")),
        }
    }

    fn topics(&mut self) {
        let problems = self.report.problems();
        let fix =
            "check the prefix, then run `kfs-server topics --create` or the output of `kfs-server topics --print`";
        for topic in self.survey.topics_in(&TopicState::Missing) {
            self.report.problem("topics", format!("topic {} does not exist", self.settings.topic_name(topic)), fix);
        }
        // Clients do not know the cluster's layout.
        if self.role == Role::Server {
            let fix = "add partitions with kafka-topics.sh --alter; `kfs-server topics --print` shows the counts";
            self.report.require("topics", topics::check_partitions(self.settings, &self.survey), fix);
        }
        if !self.survey.topics_in(&TopicState::Forbidden).is_empty() {
            self.report.skip("topics", "Kafka hides the topics on which this principal has no ACL");
        } else if self.report.problems() == problems {
            self.report.ok("topics", format!("all topics with the prefix {} exist", self.settings.prefix));
        }
    }

    /// Returns whether the principal may read the settings of every topic.
    fn acls(&mut self) -> bool {
        if self.inspector.is_embedded() {
            self.report.skip("acl", "the embedded broker has no ACLs");
            return true;
        }
        let mut may_read_settings = true;
        for topic in Topic::ALL {
            let allowed = match self.survey.topics[&topic] {
                TopicState::Missing => continue,
                TopicState::Forbidden => Ok(Vec::new()),
                TopicState::Present { .. } => self.inspector.topic_rights(topic),
            };
            may_read_settings &= allowed.as_ref().is_ok_and(|allowed| allowed.contains(&Operation::DescribeConfigs));
            self.compare(&Resource::Topic(self.settings.topic_name(topic)), self.role.needs(topic), allowed);
        }

        may_read_settings
    }

    fn compare(
        &mut self,
        resource: &Resource,
        needed: &[Operation],
        allowed: Result<Vec<Operation>, RDKafkaErrorCode>,
    ) {
        let allowed = match allowed {
            Ok(allowed) => allowed,
            Err(code) => {
                let message = format!("Kafka does not report the rights on {resource}: {code}");
                return self.report.warning("acl", message, "compare the ACLs with `kfs-server topics --print`");
            }
        };
        // With other logins, only the broker knows the principal's name.
        let principal = format!("User:{}", self.settings.property("sasl.username").unwrap_or("PRINCIPAL"));
        for &operation in needed {
            if allowed.contains(&operation) {
                self.report.ok("acl", format!("{operation:?} on {resource}"));
            } else {
                let fix = acl::grant(self.settings, &principal, &[operation], resource);
                self.report.problem("acl", format!("missing {operation:?} on {resource}"), fix);
            }
        }
    }

    fn topic_settings(&mut self) {
        let issues = audit::check_with(&self.inspector, self.settings);
        let Some(issues) = self.report.require("settings", issues, FIX_BROKERS) else { return };
        if issues.is_empty() {
            self.report.ok("settings", "no existing topic has an unsafe setting");
        }
        for issue in issues {
            match issue.is_blocking() {
                true => self.report.problem("settings", issue.message, issue.fix),
                false => self.report.warning("settings", issue.message, issue.fix),
            }
        }
    }
}
