//! Failover from a server that applies requests but cannot use another topic.

use super::*;
use tokio::time::timeout;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Impairment {
    SilentConsumer(Topic),
    RefusedAppends(Topic),
    HangingAppends(Topic),
}

/// Appends are impaired once `is_on` is set, consumers from the start.
fn impaired(log: &MemoryLog, impairment: Impairment, is_on: Arc<AtomicBool>) -> Altered {
    let empty = MemoryLog::new();
    Altered::new(Arc::new(log.clone()))
        .reads(move |log, starts| match impairment == Impairment::SilentConsumer(starts[0].0) {
            true => empty.read_from(starts),
            false => log.read_from(starts),
        })
        .appends(move |log, topic, partition, value| match is_on.load(Ordering::Relaxed) {
            true if impairment == Impairment::HangingAppends(topic) => Box::pin(std::future::pending()),
            true if impairment == Impairment::RefusedAppends(topic) => {
                Box::pin(async { Err(LogError::Refused { tried: "append".into(), reason: "denied".into() }) })
            }
            _ => log.append(topic, partition, value),
        })
}

async fn fails_over(impairment: Impairment) {
    let (fixture, is_on) = (Fixture::new(), Arc::new(AtomicBool::new(false)));
    let log = Altered::untrimmed(Arc::new(impaired(&fixture.log, impairment, is_on.clone())));
    let active = TestServer::start(ServerConfig::new(fixture.data()), Arc::new(log)).expect("starts");
    active.ready().await.expect("becomes ready");
    fixture.add_user("ann", b"secret").await;
    let mut client = Client::open(&fixture.log, "ann", b"secret").await;
    let standby = fixture.run(fixture.joined(2)).await;

    is_on.store(true, Ordering::Relaxed);
    let chunk = client.upload(&[7; 1000]).await;
    let deadline = Instant::now() + 3 * WAIT;
    let served = loop {
        assert!(Instant::now() < deadline, "no failover from {impairment:?}");
        let attempt = async {
            assert!(client.root().await.result.is_ok());
            client.download(chunk).await.0
        };
        if let Ok(served) = timeout(Duration::from_secs(1), attempt).await {
            break served;
        }
    };
    assert_eq!(served, Served::Chunk(chunk));
    assert!(active.failure().is_none(), "the impaired server keeps running");
    active.crash().await;
    standby.stop().await.expect("stops cleanly");
}

#[kfs_macros::simulated_test]
async fn a_standby_takes_over_from_a_server_that_cannot_use_a_topic() {
    let cases = [
        Impairment::SilentConsumer(Topic::Chunks),
        Impairment::SilentConsumer(Topic::Reads),
        Impairment::RefusedAppends(Topic::Replies),
        Impairment::HangingAppends(Topic::Bulk),
    ];
    for case in cases {
        fails_over(case).await;
    }
}
