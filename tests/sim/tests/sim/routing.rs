//! Counts the foreign downloads that clients receive on a shared partition of `bulk`.

use kfs_client::{Client, ClientConfig};
use kfs_sim::Script;
use proto::chunk::ChunkName;
use proto::log::altered::Altered;
use proto::log::{Consumer, Topic};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::sleep;

#[derive(Clone, Copy, Debug, Default)]
struct Received {
    partition: u32,
    chunks: usize,
}

struct Metered {
    client: Client,
    received: Arc<Mutex<Received>>,
}

impl Metered {
    async fn connect(config: ClientConfig) -> Metered {
        let received = Arc::<Mutex<Received>>::default();
        let meter = received.clone();
        let log = Altered::new(config.log.clone()).reads(move |log, starts| {
            let mut tail = log.read_from(starts)?;
            let [(Topic::Bulk, partition, _)] = *starts else { return Ok(tail) };
            meter.lock().unwrap().partition = partition;
            let (meter, (sender, records)) = (meter.clone(), tokio::sync::mpsc::channel(16));
            tokio::spawn(async move {
                while let Some(Ok(record)) = tail.next().await
                    && sender.send(Ok(record.clone())).await.is_ok()
                {
                    meter.lock().unwrap().chunks += usize::from(record.value.len() > 1000);
                }
            });
            Ok(Consumer::queue(records))
        });
        Metered { client: Client::connect(ClientConfig { log: Arc::new(log), ..config }).await.unwrap(), received }
    }

    fn received(&self) -> Received {
        *self.received.lock().unwrap()
    }

    async fn download(&self, chunk: &ChunkName, times: usize) {
        for _ in 0..times {
            sleep(Duration::from_millis(20)).await;
            self.client.content().download(chunk, Some(0), &self.client.patience()).await.unwrap();
        }
    }
}

/// Connects clients until two share a partition. Returns them and a chunk of 100 kB.
async fn neighbours(script: &Script) -> (Metered, Metered, ChunkName) {
    let mut clients: BTreeMap<u32, Metered> = BTreeMap::new();
    loop {
        let new = Metered::connect(script.device(0, 0)).await;
        let partition = new.received().partition;
        if clients.contains_key(&partition) {
            assert!(clients.keys().copied().eq(0..60), "all but the reserved partitions: {:?}", clients.keys());
            let content = new.client.keys().seal_content(&kfs_support::random::Random::new(1).bytes(100_000)).unwrap();
            let chunk = new.client.content().upload_chunk(&content, &new.client.patience()).await.unwrap();
            return (clients.remove(&partition).unwrap(), new, chunk);
        }
        clients.insert(partition, new);
    }
}

#[test]
fn an_idle_client_receives_no_downloads_and_resumes() {
    Script::run(async |script| {
        let (idle, busy, chunk) = neighbours(script).await;
        sleep(Duration::from_secs(7)).await;
        busy.download(&chunk, 20).await;
        idle.download(&chunk, 1).await;
        assert_eq!(idle.received().chunks, 1);
        // Other clients' downloads pause the consumer before the idle timeout.
        sleep(Duration::from_secs(1)).await;
        busy.download(&chunk, 20).await;
        assert!(idle.received().chunks <= 5, "{:?}", idle.received());
    });
}

#[test]
fn busy_clients_separate() {
    Script::run(async |script| {
        let (one, other, chunk) = neighbours(script).await;
        tokio::join!(one.download(&chunk, 100), other.download(&chunk, 100));
        sleep(Duration::from_secs(1)).await;
        let received = [one.received(), other.received()];
        assert_ne!(received[0].partition, received[1].partition, "{received:?}");
        assert!(received.iter().all(|got| (100..=119).contains(&got.chunks)), "{received:?}");
    });
}
