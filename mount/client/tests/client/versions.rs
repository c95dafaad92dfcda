//! Logins between a client and servers of different releases.

use super::*;
use kfs_cluster::LyingServer;
use proto::frame::{Frame, record_hash};
use proto::login::public_key;
use proto::message::LoginReply;
use proto::seal::{Context, Direction, Head, seal};

/// A running cluster, and the configuration of a client that reaches it through the double.
async fn behind_double() -> (TestCluster, TestServer, LyingServer, ClientConfig) {
    let cluster = TestCluster::empty();
    let server = cluster.server().await;
    cluster.add_user("anna").await;
    let double = LyingServer::new(data::Identity::read(&cluster.data(), None).unwrap().cluster_key);
    let mut config = cluster.config("anna");
    config.log = double.in_front_of(config.log);
    (cluster, server, double, config)
}

#[kfs_macros::simulated_test]
async fn a_login_to_an_older_cluster_fails_at_once() {
    let (_cluster, _server, double, config) = behind_double().await;
    for version in [None, Some(7)] {
        double.alter_logins(move |done| done.machine_version = version);
        let start = Instant::now();
        let error = Client::connect(config.clone()).await.err().expect("is refused");
        assert!(error.to_string().contains("upgrade the servers first"), "{error}");
        assert!(start.elapsed() < config.timeout / 2);
    }
    double.alter_logins(|done| done.machine_version = Some(u32::MAX));
    Client::connect(config).await.expect("accepts a newer cluster").close().await;
}

#[kfs_macros::simulated_test]
async fn a_running_client_keeps_its_changes_until_the_servers_are_upgraded() {
    let (cluster, _server, double, config) = behind_double().await;
    let client = Client::connect(config).await.expect("connects");
    double.alter_logins(|done| done.machine_version = None);
    // This ends the session.
    cluster.set_password("anna").await;
    tokio::time::sleep(Duration::from_secs(15)).await;
    let mut change = std::pin::pin!(client.requests().submit(create(client.root(), "kept", FileKind::File)));
    assert!(tokio::time::timeout(Duration::from_secs(30), &mut change).await.is_err(), "the change did not wait");
    double.alter_logins(|_| ());
    tokio::time::timeout(TIMEOUT, change).await.expect("in time").expect("creates");
    client.close().await;
}

#[kfs_macros::simulated_test]
async fn a_server_can_tell_a_client_to_upgrade() {
    let cluster = TestCluster::empty();
    let mut config = cluster.config("anna");
    // In place of a login, the log gets a later server's reply to it.
    config.log = Arc::new(Altered::new(config.log).appends(|log, topic, partition, value| {
        let answers = Some(record_hash(&value));
        let request = Frame::parse(value).unwrap();
        let header = request.header();
        let head = Head {
            kind: Kind::LoginAnswer,
            namespace: header.namespace,
            epoch: header.epoch,
            sender: header.sender,
            number: header.number,
        };
        let context = Context { direction: Direction::ToClient, topic, partition, answers };
        log.append(topic, partition, seal(&public_key(), &head, &context, &LoginReply::Upgrade, &[]).unwrap().record)
    }));
    let error = Client::connect(config).await.err().expect("is refused");
    assert!(error.to_string().contains("upgrade kfs on this machine"), "{error}");
}
