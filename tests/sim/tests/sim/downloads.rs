//! Downloads from several servers. All times are virtual.

use bytes::Bytes;
use futures_util::future::try_join_all;
use kfs_client::{CallError, Client};
use kfs_sim::{FaultKind, Forwarding, Script, StalledPartitions};
use kfs_support::random::Random;
use proto::Name;
use proto::chunk::{CHUNK_BYTES, ChunkName};
use proto::log::altered::Altered;
use proto::log::{Appended, Log, LogError, Topic};
use proto::message::Role;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

/// 100 Mbit/s.
const TIME_PER_BYTE: Duration = Duration::from_nanos(80);
const SECOND: Duration = Duration::from_secs(1);

/// A server's connection to the broker.
#[derive(Default)]
struct Link {
    busy_until: Option<Instant>,
    refuses: Option<Topic>,
    bulk_records: usize,
    reads_records: usize,
}

#[derive(Clone, Default)]
struct Links(Arc<Mutex<[Link; 3]>>);

impl Links {
    fn append(&self, server: usize, log: Arc<dyn Log>, topic: Topic, partition: u32, value: Bytes) -> Appended {
        let link = &mut self.0.lock().unwrap()[server];
        if link.refuses == Some(topic) {
            return Box::pin(async { Err(LogError::Refused { tried: "append".into(), reason: "denied".into() }) });
        }
        link.reads_records += usize::from(topic == Topic::Reads);
        if topic != Topic::Bulk {
            return log.append(topic, partition, value);
        }
        link.bulk_records += 1;
        let sent = link.busy_until.max(Some(Instant::now())).unwrap() + TIME_PER_BYTE * value.len() as u32;
        link.busy_until = Some(sent);
        Box::pin(async move {
            sleep_until(sent).await;
            log.append(topic, partition, value).await
        })
    }

    /// Each server's replies to downloads since the last call.
    fn take_sent(&self) -> [usize; 3] {
        self.0.lock().unwrap().each_mut().map(|link| std::mem::take(&mut link.bulk_records))
    }

    fn forwarding_records(&self) -> usize {
        self.0.lock().unwrap().iter().map(|link| link.reads_records).sum()
    }
}

fn run<T>(servers: u8, forwarding: Forwarding, test: impl AsyncFnOnce(&mut Script, &Links) -> T) -> T {
    let links = Links::default();
    let shared = links.clone();
    let connect =
        move |server: usize, log: Arc<dyn Log>| -> Arc<dyn Log> {
            let links = shared.clone();
            Arc::new(Altered::new(log).appends(move |log, topic, partition, value| {
                links.append(server, log.clone(), topic, partition, value)
            }))
        };
    Script::run_with_servers(servers, forwarding, connect, async |script| test(script, &links).await)
}

/// Of two servers, the standby has the partition of user 0.
async fn connect(script: &Script, user: usize, device: usize) -> Client {
    let client = Client::connect(script.device(user, device)).await.expect("logs in");
    sleep(SECOND).await;
    client
}

async fn upload(client: &Client, count: usize, bytes: usize) -> Vec<ChunkName> {
    let (content, mut names) = (client.keys().seal_content(&Random::new(1).bytes(bytes)).unwrap(), Vec::new());
    for _ in 0..count {
        names.push(client.content().upload_chunk(&content, &client.patience()).await.unwrap());
    }
    sleep(SECOND / 10).await;
    names
}

async fn download(client: &Client, names: &[ChunkName]) -> Result<Duration, CallError> {
    let started = Instant::now();
    let patience = client.patience();
    try_join_all(names.iter().map(|name| client.content().download(name, Some(0), &patience))).await?;
    Ok(started.elapsed())
}

/// Downloads one chunk, and returns the only server that replied.
async fn sender(client: &Client, chunk: &[ChunkName], links: &Links) -> usize {
    let took = download(client, chunk).await.expect("downloads");
    let sent = links.take_sent();
    assert!(took < SECOND / 10 && sent.iter().sum::<usize>() == 1, "{sent:?} in {took:?}");
    sent.iter().position(|count| *count == 1).unwrap()
}

#[test]
fn each_server_adds_bandwidth() {
    const CHUNKS: usize = 24;
    let seconds = |servers: u8, users: usize| {
        run(servers, Forwarding::WhenBusy, async |script, links| {
            let (mut readers, mut tasks) = (Vec::new(), JoinSet::new());
            for user in 0..users {
                let names = upload(&connect(script, user, 0).await, CHUNKS, CHUNK_BYTES).await;
                for _ in 0..4 / users {
                    readers.push((connect(script, user, 1).await, names.clone()));
                }
            }
            for (client, names) in readers {
                tasks.spawn(async move { download(&client, &names).await.unwrap() });
            }
            let (took, sent) = (tasks.join_all().await.into_iter().max().unwrap(), links.take_sent());
            println!("{servers} servers, {users} users: {sent:?} chunks in {took:?}");
            assert_eq!(sent.iter().sum::<usize>(), 4 * CHUNKS, "each chunk is sent once");
            assert_eq!(links.forwarding_records() > 0, servers > 1);
            took.as_secs_f64()
        })
    };
    let (one, two, three) = (seconds(1, 1), seconds(2, 2), seconds(3, 1));
    assert!(one / two >= 1.7 && one / three >= 2.4, "{one} s, {two} s, {three} s");
}

#[test]
fn a_light_load_is_not_forwarded() {
    run(2, Forwarding::WhenBusy, async |script, links| {
        let client = connect(script, 0, 0).await;
        let chunk = upload(&client, 1, 1000).await;
        for _ in 0..20 {
            assert_eq!(sender(&client, &chunk, links).await, script.active_server());
        }
        assert_eq!(links.forwarding_records(), 0);
    });
}

#[test]
fn a_standby_that_lacks_a_chunk_or_session_returns_the_download_and_rejoins() {
    for unread in [StalledPartitions::Uploads, StalledPartitions::Others] {
        run(2, Forwarding::Always, async |script, links| {
            let active = script.active_server();
            script.fault_on(1 - active, &FaultKind::ServerDeaf { unread, for_ms: 5000 });
            let client = connect(script, 0, 0).await;
            let chunk = upload(&client, 1, 1000).await;
            for _ in 0..5 {
                assert_eq!(sender(&client, &chunk, links).await, active, "{unread:?}");
                sleep(SECOND / 100).await;
            }
            assert_eq!(links.forwarding_records(), 2, "{unread:?}: one batch and its return");
            sleep(5 * SECOND).await;
            assert_eq!(sender(&client, &chunk, links).await, 1 - active, "{unread:?}");
        });
    }
}

#[test]
fn a_failed_standby_delays_one_download_and_the_client_does_not_retry() {
    #[derive(Debug)]
    enum Failure {
        Fault(FaultKind),
        Refuses(Topic),
    }
    let for_ms = 60_000;
    let faults =
        [FaultKind::ServerCrash { for_ms }, FaultKind::ServerPause { for_ms }, FaultKind::ServerCut { for_ms }];
    for failure in faults.map(Failure::Fault).into_iter().chain([Failure::Refuses(Topic::Bulk)]) {
        run(2, Forwarding::Always, async |script, links| {
            let (client, active) = (connect(script, 0, 0).await, script.active_server());
            let chunk = upload(&client, 1, 1000).await;
            assert_eq!(sender(&client, &chunk, links).await, 1 - active);
            sleep(SECOND).await;
            match &failure {
                Failure::Fault(what) => script.fault_on(1 - active, what),
                Failure::Refuses(topic) => links.0.lock().unwrap()[1 - active].refuses = Some(*topic),
            }
            let took = download(&client, &chunk).await.unwrap();
            assert!(took < 3 * SECOND / 2 && links.take_sent()[active] == 1, "{failure:?}: {took:?}");
            for _ in 0..20 {
                sleep(SECOND / 3).await;
                assert_eq!(sender(&client, &chunk, links).await, active, "{failure:?}");
            }
        });
    }
}

#[test]
fn only_the_active_server_reports_a_missing_chunk() {
    run(2, Forwarding::Always, async |script, links| {
        let (client, standby) = (connect(script, 0, 0).await, 1 - script.active_server());
        let chunk = upload(&client, 1, 1000).await;
        let result = download(&client, &[ChunkName { hash: [0; 32], ..chunk[0] }]).await;
        assert!(matches!(result, Err(CallError::ChunkMissing { .. })), "{result:?}");
        assert_eq!(links.take_sent()[standby], 0);
        sleep(SECOND / 10).await;
        assert_eq!(sender(&client, &chunk, links).await, standby, "the standby is not suspended");
    });
}

#[test]
fn a_standby_that_has_missed_a_revocation_sends_nothing() {
    run(2, Forwarding::Always, async |script, links| {
        // The member's last request is repeated, because its client stops asking once it learns of the revocation.
        let (mut config, last_read) = (script.device(1, 0), Arc::new(Mutex::new(None)));
        let (log, recorded) = (config.log.clone(), last_read.clone());
        config.log = Arc::new(Altered::new(log.clone()).appends(move |log, topic, partition, value| {
            if topic == Topic::Reads {
                *recorded.lock().unwrap() = Some((partition, value.clone()));
            }
            log.append(topic, partition, value)
        }));
        let (member, owner) = (Client::connect(config).await.unwrap(), connect(script, 0, 0).await);
        let share = owner.account().create_share(&Name::new(b"share").unwrap(), owner.root()).await.unwrap().namespace;
        owner.account().grant_share(share, &member.account().own_key(), Role::Writer).await.unwrap();
        let (reader, standby) = (member.open_share(share, None).await.unwrap(), 1 - script.active_server());
        let chunk = upload(&reader, 1, 1000).await;
        assert_eq!(sender(&reader, &chunk, links).await, standby);
        let (partition, request) = last_read.lock().unwrap().take().unwrap();
        let repeat = async || {
            log.append(Topic::Reads, partition, request.clone()).await.unwrap();
            sleep(2 * SECOND).await;
            links.take_sent()
        };

        script.fault_on(standby, &FaultKind::ServerDeaf { unread: StalledPartitions::Others, for_ms: 60_000 });
        assert_eq!(repeat().await[standby], 1);
        owner.account().revoke_share(share, &member.account().own_key().name).await.unwrap();
        assert_eq!(repeat().await, [0; 3]);
    });
}
