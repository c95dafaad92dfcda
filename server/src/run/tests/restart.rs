//! Restarts after Kafka has deleted or lost records.

use super::*;
use proto::message::{Quota, Refusal, ServerRecord};
use proto::{Position, ServerId};

pub(super) async fn start(fixture: &Fixture, on_new_log: NewLog) -> TestServer {
    let config = ServerConfig { on_new_log, ..ServerConfig::new(fixture.data()) };
    let server = TestServer::start(config, Arc::new(fixture.log.clone())).expect("starts");
    server.ready().await.expect("becomes ready");
    server
}

#[kfs_macros::simulated_test]
async fn a_cleanly_stopped_server_starts_on_an_emptied_log() {
    let fixture = Fixture::new();
    let mut server = start(&fixture, NewLog::Refuse).await;
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let root = Ino::root(client.done.namespace);
    for name in ["a", "b"] {
        assert!(client.call(mkdir(root, name)).await.result.is_ok());
        server.stop().await.expect("stops cleanly");
        for partition in 0..Topic::Requests.partitions() {
            let (_, end) = fixture.log.bounds(Topic::Requests, partition).expect("bounds");
            fixture.log.trim(Topic::Requests, partition, end).expect("trims");
        }
        server = start(&fixture, NewLog::Refuse).await;
        assert_eq!(client.call(mkdir(root, name)).await.result, Err(Refusal::Exists));
    }
    server.stop().await.expect("stops cleanly");
}

/// Creates namespaces that partition 0 does not know, as a lost import leaves them.
async fn create_orphaned_namespaces(fixture: &Fixture, numbers: [u32; 2]) {
    let cluster = Arc::new(Identity::read(&fixture.data(), None).expect("reads").cluster_key);
    let own = OwnRecords::new(Arc::new(fixture.log.clone()), cluster.clone(), RunId::random());
    let decision = Position { epoch: Epoch(1), partition: 0, offset: 1000, index: 0 };
    for namespace in numbers.map(NamespaceId) {
        let partition = cluster.layout().partition_of(namespace);
        let incarnation = ServerRecord::Incarnation { server: ServerId::random(), supports: 0 };
        own.open(partition, Epoch(1), incarnation).appended.await.expect("appends");
        let quota = ServerRecord::Quota { namespace, quota: Quota::default(), decision };
        own.append(partition, quota).appended.await.expect("appends");
    }
}

#[kfs_macros::simulated_test]
async fn new_users_never_get_the_namespaces_of_a_lost_import() {
    let fixture = Fixture::new();
    start(&fixture, NewLog::Refuse).await.stop().await.expect("stops cleanly");
    // The epoch skips 256 namespaces, so the second new user would get 258.
    create_orphaned_namespaces(&fixture, [258, 700]).await;
    std::fs::write(
        fixture.data().join("epoch.begun"),
        "1
",
    )
    .expect("writes");
    start(&fixture, NewLog::NewEpochOnly).await.stop().await.expect("stops cleanly");

    let server = start(&fixture, NewLog::Refuse).await;
    let mut admin = fixture.admin().await;
    admin.user_add(&[spec("ann", b"secret"), spec("bob", b"secret")]).await.expect("adds");
    let namespaces: Vec<u32> = admin.user_list().await.expect("lists").iter().map(|user| user.namespace.0).collect();
    assert_eq!(namespaces, [701, 702]);
    server.stop().await.expect("stops cleanly");
}
