//! The printed ACLs are sufficient, and a missing one is named.

use super::*;
use crate::commands::doctor::problems;
use harness::cluster::Invocation;

/// A running cluster whose topics and ACLs come from `topics --print` alone.
struct Tenant {
    cluster: Cluster,
    client_config: PathBuf,
    script: String,
}

impl Tenant {
    fn start() -> Tenant {
        let mut cluster = new_cluster(&plain_login("server"));
        let client_config = write_config(&cluster, "client.toml", &plain_login("client"));
        let forbidden = cluster.server_command(&["topics"]).refused(1).unwrap();
        assert!(forbidden.contains("ACL") && !forbidden.contains("missing"), "{forbidden}");
        let print = cluster.server_command(&["topics", "--print", "--replication=1"]);
        let script =
            print.arg("--server-principal=User:server").arg("--client-principal=User:client").finish().unwrap().text();
        administer(&script);
        eventually(|| cluster.server_command(&["topics"]).run().unwrap(), |topics| topics.code() == 0);
        cluster.start_server().unwrap();
        cluster.user_add("ann").unwrap();
        Tenant { cluster, client_config, script }
    }

    fn doctor(&self, user: &str) -> Invocation {
        match user {
            "User:server" => self.cluster.server_command(&["doctor"]),
            _ => self.cluster.kfs("ann", &["doctor"]).env("KFS_CONFIG", &self.client_config),
        }
    }

    /// Removes one ACL and waits until the doctor names it and no other. Returns the doctor's fix.
    fn revoke(&self, user: &str, operation: &str, resource: &str) -> String {
        let tool = format!("kafka-acls.sh --bootstrap-server {}", self.cluster.broker.bootstrap());
        administer(&format!("{tool} --remove --force --allow-principal {user} --operation {operation} --{resource}"));
        let expected = format!("missing {operation} on {resource}");
        let mut found =
            eventually(|| problems(self.doctor(user)), |found| found.len() == 1 && found[0].message == expected);
        found.remove(0).fix
    }
}

#[test]
#[ignore = "needs Apache Kafka"]
fn the_printed_acls_suffice_and_a_mount_names_a_revoked_one() {
    let mut tenant = Tenant::start();
    let options = format!("config={}", tenant.client_config.display());
    let [writer, reader] = [(); 2].map(|()| tenant.cluster.mount_with("ann", &options).unwrap());
    write_synced(&writer, "file");
    assert!(std::fs::read(reader.join("file")).unwrap() == content());
    tenant.cluster.join(1).unwrap();
    tenant.cluster.bootstrap(1).unwrap().done().unwrap();
    let log = tenant.cluster.server().output();
    assert!(!log.contains("authorization") && !log.contains("DescribeConfigs"), "{log}");

    let cluster = &tenant.cluster;
    write_synced(&writer, "second");
    let reads = format!("topic {}.reads", cluster.prefix());
    let fix = tenant.revoke("User:client", "Write", &reads);
    std::thread::scope(|scope| {
        scope.spawn(|| std::fs::read(reader.join("second")));
        eventually(|| mount_status(cluster, &reader), |status| status.contains(&format!("Write on {reads}")));
        administer(&fix);
    });
    assert!(std::fs::read(reader.join("second")).unwrap() == content());

    let replies = format!("topic {}.replies", cluster.prefix());
    tenant.revoke("User:client", "Read", &replies);
    let refusal = cluster.mount_command("ann", &options, &cluster.mountpoint().unwrap()).refused(1).unwrap();
    assert!(refusal.contains(&format!("Read on {replies}")), "{refusal}");
}

#[test]
#[ignore = "needs Apache Kafka"]
fn doctor_names_each_missing_acl_and_the_command_that_grants_it() {
    let mut tenant = Tenant::start();
    tenant.cluster.stop_server().unwrap();
    let mut revoked = 0;
    // Only earlier releases need the group ACL.
    for line in tenant.script.lines().filter(|line| line.starts_with("kafka-acls.sh") && !line.contains("--group")) {
        let options: Vec<&str> = line.split(" --").collect();
        let values = |name: &'static str| options.iter().filter_map(move |option| option.strip_prefix(name));
        let user = values("allow-principal ").next().unwrap();
        for operation in values("operation ") {
            administer(&tenant.revoke(user, operation, options.last().unwrap()));
            revoked += 1;
        }
    }
    assert_eq!(revoked, 26);
    tenant.cluster.start_server().unwrap();
    for user in ["User:server", "User:client"] {
        eventually(|| problems(tenant.doctor(user)), Vec::is_empty);
    }
}
