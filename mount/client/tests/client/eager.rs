//! Sessions whose first requests travel with their open, and the records of a login.

use super::*;
use kfs_kafka::connection::LOGIN_FETCH_BYTES;
use std::sync::Mutex;

type Records = Arc<Mutex<Vec<Vec<Kind>>>>;

/// A client whose log notes the kinds in each request record, and loses the first `lost` of them.
async fn eager_client(cluster: &TestCluster, lost: usize) -> (Client, Records) {
    let (mut config, records) = (cluster.config("anna"), Records::default());
    let noted = Arc::clone(&records);
    config.log = Arc::new(Altered::new(config.log).appends(move |log, topic, partition, value| {
        if topic == Topic::Requests {
            let mut noted = noted.lock().unwrap();
            noted.push(frames(value.clone()).unwrap().iter().map(|frame| frame.header().kind).collect());
            if noted.len() <= lost {
                return Box::pin(async { Ok(0) });
            }
        }
        log.append(topic, partition, value)
    }));
    let start = kfs_client::Start { config, loan: None, is_eager: true };
    (Client::connect_with_state(start, None).await.unwrap(), records)
}

async fn running() -> (TestCluster, TestServer) {
    let cluster = TestCluster::empty();
    let server = cluster.server().await;
    cluster.add_user("anna").await;
    (cluster, server)
}

#[kfs_macros::simulated_test]
async fn the_first_reads_share_a_record_with_the_open() {
    let (cluster, _server) = running().await;
    let (client, records) = eager_client(&cluster, 0).await;
    let wait_limit = client.patience();
    let root = client.requests().call_batched(View::Getattr { ino: client.root() }, &wait_limit);
    let (root, shares) = tokio::join!(root, client.account().shares());
    assert_eq!((attr(&root.unwrap()).ino, shares.unwrap().len()), (client.root(), 0));
    assert_eq!(*records.lock().unwrap(), [[Kind::Open, Kind::Request, Kind::Request]]);

    // One request makes the change, one waits for its checkpoint, and one logs out.
    make_file(&client, "file").await;
    client.close().await;
    assert_eq!(records.lock().unwrap().len(), 4);
}

#[kfs_macros::simulated_test]
async fn a_change_waits_for_the_reply_to_the_open() {
    let (cluster, _server) = running().await;
    let (client, records) = eager_client(&cluster, 1).await;
    make_file(&client, "file").await;
    assert_eq!(*records.lock().unwrap(), [[Kind::Open], [Kind::Open], [Kind::Request]]);
}

#[kfs_macros::simulated_test]
async fn reads_survive_a_lost_open() {
    let (cluster, _server) = running().await;
    let (client, _) = eager_client(&cluster, 1).await;
    let missing = call(&client, lookup(client.root(), "missing")).await.unwrap_err();
    assert_eq!(missing.refusal(), Some(Refusal::NotFound));
}

#[kfs_macros::simulated_test]
async fn only_a_reply_fills_the_fetch_of_a_login() {
    const BATCH_OVERHEAD_BYTES: usize = 70;
    let (cluster, _server) = running().await;
    let mut records = cluster.config("anna").log.read_from(&[(Topic::Auth, 0, Start::End)]).unwrap();
    Client::connect(cluster.config("anna")).await.unwrap();
    let sizes = Vec::from_iter(std::iter::from_fn(|| records.try_next()).map(|record| record.unwrap().value.len()));
    let fills = sizes.iter().map(|bytes| bytes + BATCH_OVERHEAD_BYTES >= LOGIN_FETCH_BYTES);
    assert_eq!(Vec::from_iter(fills), [false, true, false, true], "{sizes:?}");
}
