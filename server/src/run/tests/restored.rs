//! Servers that start from an old copy of the state.

use super::content::file;
use super::restart::start;
use super::*;
use crate::run::restored::has_had_server;
use proto::ServerId;
use proto::message::ServerRecord;

/// Restores a stopped server onto an empty log, and returns the epoch, a new inode and a new user's namespace.
async fn restore_at(backup: &Fixture, unix_s: i128) -> (Epoch, Ino, NamespaceId) {
    let fixture = Fixture { dir: CheckedDir::create(), log: stamping_log() };
    let copied = std::process::Command::new("cp").arg("-a").args([backup.data(), fixture.data()]).status();
    assert!(copied.expect("runs").success());
    std::fs::write(fixture.data().join(data::RESTORED), "").expect("writes");
    let clock = Clock::new(move || unix_s * 1_000_000_000);
    let config = ServerConfig { on_new_log: NewLog::NewEpochAnyway, clock, ..ServerConfig::embedded(fixture.data()) };
    let server = TestServer::start(config, Arc::new(fixture.log.clone())).expect("starts");
    server.ready().await.expect("becomes ready");
    fixture.add_user("bob", b"secret").await;
    let home = fixture.admin().await.user_list().await.expect("lists")[1].namespace;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    (client.done.epoch, file(&mut client).await, home)
}

#[kfs_macros::simulated_test]
async fn two_restores_of_one_backup_share_no_numbers() {
    let backup = Fixture::new();
    let server = start(&backup, NewLog::Refuse).await;
    backup.add_user("ann", b"secret").await;
    server.stop().await.expect("stops cleanly");

    let (first_epoch, first_ino, first_home) = restore_at(&backup, 1_800_000_000).await;
    let (second_epoch, second_ino, second_home) = restore_at(&backup, 1_800_000_060).await;
    assert!(first_epoch < second_epoch);
    assert!(first_ino.0.abs_diff(second_ino.0) >= 1 << 24, "{first_ino:?}, {second_ino:?}");
    assert_ne!(first_home, second_home);
}

#[kfs_macros::simulated_test]
async fn only_servers_make_topics_unusable_for_a_restore() {
    let (log, cluster) = (stamping_log(), Arc::new(ClusterKey::generate()));
    let is_used = |cluster: &ClusterKey| has_had_server(cluster, &log).expect("reads");
    let open_as = |supports| {
        let own = OwnRecords::new(Arc::new(log.clone()), cluster.clone(), RunId::random());
        own.open(0, Epoch(1), ServerRecord::Incarnation { server: ServerId::random(), supports }).appended
    };
    let head = Head { kind: Kind::Request, namespace: NamespaceId(16), epoch: Epoch(1), sender: [1; 16], number: 7 };
    let context = Context { direction: Direction::ToServer, topic: Topic::Requests, partition: 0, answers: None };
    let request = seal(&public_key(), &head, &context, &(), &[]).expect("seals");
    log.append(Topic::Requests, 0, request.record).await.expect("appends");
    open_as(0).await.expect("appends");
    assert!(!is_used(&cluster), "a client and an admin command have written");
    assert!(is_used(&ClusterKey::generate()), "the topics belong to another cluster");
    open_as(1).await.expect("appends");
    assert!(is_used(&cluster));
}
