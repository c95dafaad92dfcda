//! Logs on which a server must stop.

use super::*;

#[kfs_macros::simulated_test]
async fn a_server_that_can_read_no_more_stops_and_says_why() {
    let fixture = Fixture::new();
    // The consumer of `requests` works until the test makes it fail permanently.
    let (refuse, refused) = watch::channel(false);
    let log = Altered::new(Arc::new(fixture.log.clone())).reads(move |log, starts| {
        let mut consumer = log.read_from(starts)?;
        if starts.iter().all(|(topic, ..)| *topic != Topic::Requests) {
            return Ok(consumer);
        }
        let (queue, items) = mpsc::channel(Consumer::QUEUE_RECORDS);
        let mut refused = refused.clone();
        tokio::spawn(async move {
            loop {
                let item = tokio::select! {
                    _ = refused.wait_for(|refused| *refused) => break,
                    item = consumer.next() => item,
                };
                let Some(item) = item else { return };
                if queue.send(item).await.is_err() {
                    return;
                }
            }
            let refusal = LogError::Refused { tried: "assign partitions".into(), reason: "no more memory".into() };
            let _ = queue.send(Err(refusal)).await;
        });
        Ok(Consumer::queue(items))
    });
    let server = TestServer::start(ServerConfig::embedded(fixture.data()), Arc::new(log)).expect("starts");
    server.ready().await.expect("becomes ready");
    refuse.send_replace(true);
    let error = server.failed().await.to_string();
    assert!(error.contains("cannot read the log: Kafka refused to assign partitions: no more memory"), "{error}");
}

#[kfs_macros::simulated_test]
async fn a_topic_without_append_times_is_refused_until_it_has_them() {
    let fixture = Fixture::new();
    let start = || TestServer::start(ServerConfig::new(fixture.data()), Arc::new(fixture.log.clone())).expect("starts");
    fixture.log.set_time(0);
    let error = start().ready().await.expect_err("refused").to_string();
    assert!(
        error.contains("--entity-name PREFIX.requests --add-config message.timestamp.type=LogAppendTime"),
        "{error}"
    );
    fixture.log.set_time(1);
    let server = start();
    server.ready().await.expect("becomes ready");
    server.stop().await.expect("stops cleanly");
}
