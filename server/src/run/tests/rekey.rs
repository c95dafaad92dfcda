//! The cluster key is replaced without loss, wherever the command is killed.

use super::*;
use crate::run::rekey::{Intent, Rekey, replace_key};
use crate::storage::data::key;
use proto::log::Layout;
use proto::message::Refusal;

const PASSWORD: &[u8] = b"unstretched test password";
const STEPS: usize = 7;

fn small_cluster() -> Fixture {
    let dir = CheckedDir::create();
    data::init_with_layout(&dir.path().join("data"), &dir.path().join("recovery.key"), Layout::Small).unwrap();
    Fixture { dir, log: stamping_log() }
}

/// Runs `work` outside the test's runtime, because it blocks on its own.
fn offline<T: Send>(data: &Path, log: &MemoryLog, work: impl FnOnce(&ServerConfig, &Arc<dyn Log>) -> T + Send) -> T {
    // This log's clock stands still, so a new epoch's grace period would never end by it.
    let config = ServerConfig { append_time: false, ..ServerConfig::new(data) };
    let log: Arc<dyn Log> = Arc::new(log.clone());
    std::thread::scope(|scope| scope.spawn(|| work(&config, &log)).join().unwrap())
}

fn run_steps(config: &ServerConfig, log: &Arc<dyn Log>, steps: usize) {
    let mut rekey = Rekey::open(config, log, DataDir::open(&config.data, None).unwrap()).unwrap();
    let mut staged = None;
    for step in 1..=steps {
        match step {
            1 => staged = Some(rekey.prepare().unwrap()),
            2 | 3 => rekey.fence(0..1).unwrap(),
            4 => rekey.catch_up().unwrap(),
            5 => staged.take().unwrap().install().unwrap(),
            6 => {
                // As if the kill had come before the new checksum.
                let (path, key) = (config.data.join("server.toml"), Identity::read(&config.data, None).unwrap());
                let checksum = &blake3::hash(&key.cluster_key.checksum()).to_hex()[..16];
                std::fs::write(&path, std::fs::read_to_string(&path).unwrap().replace(checksum, "suspended")).unwrap();
            }
            _ => {
                drop(rekey);
                return begin_epoch(config, log).unwrap().crash();
            }
        }
    }
}

fn begin_epoch(config: &ServerConfig, log: &Arc<dyn Log>) -> Result<Server, ServerError> {
    let server = Server::start(ServerConfig { on_new_log: NewLog::NewEpochOnly, ..config.clone() }, log.clone())?;
    server.ready().map(|()| server)
}

fn finish(config: &ServerConfig, log: &Arc<dyn Log>, intent: Intent) -> anyhow::Result<()> {
    if replace_key(config, log, intent)? {
        begin_epoch(config, log)?.stop()?;
    }
    Ok(())
}

fn generation(fixture: &Fixture) -> u32 {
    Identity::read(&fixture.data(), None).unwrap().cluster_key.generation()
}

async fn send_unanswered(client: &mut Client, op: Op) {
    client.number += 1;
    let request = Request::bare(Acked::default(), Time::from_millis(0), op);
    client.append(Kind::Request, Topic::Requests, client.number, &request, &[]).await;
}

async fn exists(client: &mut Client, name: &str) -> bool {
    let (dir, name) = (Ino::root(client.done.namespace), proto::Name::new(name.as_bytes()).unwrap());
    match client.call(Op::View(View::Lookup { dir, name })).await.result {
        Ok(Outcome::Entry(_)) => true,
        Err(Refusal::NotFound) => false,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_rekey_that_is_killed_at_any_step_keeps_what_the_log_holds() {
    // In parallel, because each new epoch has a grace period.
    std::thread::scope(|scope| {
        for steps in 0..=STEPS {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            scope.spawn(move || runtime.block_on(kill_after(steps)));
        }
    });
}

async fn kill_after(steps: usize) {
    // The small layout is faster, but has only one partition to fence.
    let fixture = if steps == 2 { Fixture::new() } else { small_cluster() };
    let server = fixture.start().await;
    fixture.add_user("ann", PASSWORD).await;
    let mut client = Client::open(&fixture.log, "ann", PASSWORD).await;
    let root = Ino::root(client.done.namespace);
    server.crash().await;
    send_unanswered(&mut client, mkdir(root, "early")).await;
    let content = vec![7; 1000];
    let chunk = client.upload(&content).await;
    offline(&fixture.data(), &fixture.log, |config, log| run_steps(config, log, steps));
    send_unanswered(&mut client, mkdir(root, "late")).await;

    if key::is_marked(&fixture.data()) {
        offline(&fixture.data(), &fixture.log, |config, log| finish(config, log, Intent::Resume)).unwrap();
    }
    assert_eq!(generation(&fixture), u32::from(steps >= 2), "after step {steps}");
    let server = fixture.start().await;
    if steps >= 2 {
        tokio::time::sleep(WAIT / 2).await;
    }
    client = Client::open(&fixture.log, "ann", PASSWORD).await;
    assert!(exists(&mut client, "early").await, "after step {steps}");
    assert!(steps < 3 || !exists(&mut client, "late").await, "after step {steps}");
    assert_eq!(client.download(chunk).await, (Served::Chunk(chunk), content.into()));
    assert!(!std::fs::read_to_string(fixture.data().join("server.toml")).unwrap().contains("suspended"));
    server.stop().await.unwrap();
}

#[tokio::test]
async fn a_rekey_stops_the_servers_of_the_old_key_for_good() {
    let (fixture, log) = (small_cluster(), |fixture: &Fixture| Arc::new(fixture.log.clone()));
    let (first, second) = (fixture.data(), fixture.dir.path().join("second"));
    let server = fixture.start().await;
    data::join(&second, &first, None).unwrap();
    let standby = TestServer::start(ServerConfig::new(&second), log(&fixture)).unwrap();
    standby.ready().await.unwrap();
    server.stop().await.unwrap();

    offline(&first, &fixture.log, |config, log| finish(config, log, Intent::Replace)).unwrap();
    // The standby meets the fence, unless the log is trimmed first.
    assert!(standby.failed().await.to_string().contains("bootstrap"));
    drop(standby);
    offline(&second, &fixture.log, |config, log| {
        assert!(Server::start(config.clone(), log.clone()).and_then(|server| server.ready()).is_err());
        assert!(finish(config, log, Intent::Replace).is_err());
        let error = begin_epoch(config, log).map(drop).unwrap_err().to_string();
        assert!(error.contains("kfs-server rekey --join") || error.contains("no new epoch is needed"), "{error}");
    });

    let (old, new) = (Identity::read(&second, None).unwrap(), Identity::read(&first, None).unwrap());
    assert!(key::adopt(&first, None, &old).unwrap_err().to_string().contains("not newer"));
    assert!(key::adopt(&second, None, &Identity::read(&small_cluster().data(), None).unwrap()).is_err());
    assert!(!key::adopt(&first, None, &new).unwrap());
    // A plain copy of the key does not start, and does not block the remedy.
    std::fs::copy(first.join("cluster.key"), second.join("cluster.key")).unwrap();
    assert!(Identity::read(&second, None).unwrap_err().to_string().contains("rekey --join"));
    assert!(key::adopt(&second, None, &new).unwrap());
    assert!(DataDir::open(&second, None).unwrap_err().to_string().contains("bootstrap"));
    std::fs::remove_dir_all(second).unwrap();
}
