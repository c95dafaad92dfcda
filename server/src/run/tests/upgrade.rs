//! Old logs, and the versions that a login exchanges.

use super::restart::start;
use super::*;
use kfs_machine::MIN_SERVED_VERSION;
use proto::ServerId;
use proto::message::{Heartbeat, ServerRecord};

/// Writes the log of a cluster at version 1, and returns its registered server, which supports no more.
async fn write_old_log(fixture: &Fixture) -> ServerId {
    let cluster = Arc::new(Identity::read(&fixture.data(), None).expect("reads").cluster_key);
    let own = OwnRecords::new(Arc::new(fixture.log.clone()), cluster.clone(), RunId::random());
    let server = ServerId::random();
    let epoch = ServerRecord::Epoch {
        server,
        supports: 1,
        append_time: true,
        volatile: false,
        from: None,
        uploads_lost: false,
        is_restore: false,
    };
    for partition in 0..cluster.layout().request_partitions() {
        own.open(partition, Epoch(1), epoch.clone()).appended.await.expect("appends");
    }
    let heartbeat = Heartbeat { answers: false, ends: true, partitions: Vec::new() };
    own.append(0, ServerRecord::Heartbeat(heartbeat)).appended.await.expect("appends");
    server
}

async fn version_at_login(fixture: &Fixture) -> Option<u32> {
    login(&fixture.log, "ann", b"secret").await.expect("logs in").1.machine_version
}

#[kfs_macros::simulated_test]
async fn an_old_server_holds_back_only_the_versions_above_the_minimum() {
    let fixture = Fixture::new();
    let old = write_old_log(&fixture).await;
    let server = start(&fixture, NewLog::Refuse).await;
    fixture.add_user("ann", b"secret").await;
    assert_eq!(version_at_login(&fixture).await, Some(MIN_SERVED_VERSION));
    assert!(fixture.admin().await.deregister(old).await.expect("replies"));
    assert_eq!(version_at_login(&fixture).await, Some(MACHINE_VERSION));
    server.stop().await.expect("stops cleanly");
}

#[kfs_macros::simulated_test]
async fn a_command_before_the_upgrade_leaves_an_old_log_replayable() {
    let fixture = Fixture::new();
    write_old_log(&fixture).await;
    let identity = Identity::read(&fixture.data(), None).expect("reads");
    let mut admin = Admin::connect(&identity, Epoch(1), Arc::new(fixture.log.clone()), WAIT).await.expect("connects");
    assert!(admin.sessions().await.is_err());
    let server = start(&fixture, NewLog::Refuse).await;
    assert!(admin.sessions().await.expect("replies").is_empty());
    server.stop().await.expect("stops cleanly");
}

#[kfs_macros::simulated_test]
async fn only_a_client_with_an_old_protocol_is_told_to_upgrade() {
    let fixture = Fixture::new();
    let server = fixture.start().await;
    let reply_to = async |protocol| {
        let (_, ke1) = ClientLogin::start(b"secret").expect("starts");
        let user = UserName::new("ann").expect("a name");
        let start = LoginRequest::Start { user, credential: CredentialId::Password, ke1, protocol };
        login_step(&fixture.log, random(), 1, &start).await
    };
    assert_eq!(reply_to(Some(0)).await, LoginReply::Upgrade);
    for protocol in [None, Some(LoginRequest::PROTOCOL), Some(LoginRequest::PROTOCOL + 1)] {
        assert!(matches!(reply_to(protocol).await, LoginReply::Challenge { .. }), "{protocol:?}");
    }
    server.stop().await.expect("stops cleanly");
}
