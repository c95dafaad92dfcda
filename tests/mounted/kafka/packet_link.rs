//! Mounts behind a link that delays packets, on a broker with TLS, SCRAM and Kafka's default socket buffers.

use crate::executable;
use harness::broker::Broker;
use harness::link::{Conditions, Link, Site};
use harness::tree::{self, Depth, Random};
use harness::{Cluster, Mount, Scratch, sh};
use std::fs;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

const USER: &str = "far";

#[test]
#[ignore = "needs Apache Kafka, root and network namespaces"]
fn a_large_file_and_a_source_tree_cross_a_link_of_50_ms() {
    let local = Scratch::new("local");
    let original = local.join("data");
    fs::create_dir(&original).unwrap();
    fs::write(original.join("large"), Random::new(1).bytes(12 << 20)).unwrap();
    let disturbed = Random::new(2).bytes(12 << 20);
    tree::make(&original.join("source"), 60, 1).unwrap();

    let site = Site::enter().unwrap();
    let cluster = Cluster::start_small(&executable(), |_| Broker::kafka_at(&site, None)).unwrap();
    cluster.user_add(USER).unwrap();
    cluster.server_command(&["user", "quota", USER, "--bytes", "1G"]).finish().unwrap();
    let [writer_link, reader_link] = [(); 2].map(|()| site.link(Conditions::of_ms(50)).unwrap());

    let writer = writer_link.on_client(|| mount(&cluster)).unwrap();
    let copy = || sh(writer.path(), r#"cp -a "$1" .; sync data/large data"#, &[&original]);
    let (_, writer_connections) = writer_link.peak_connections(copy).unwrap();
    with_resets(&writer_link, || {
        fs::write(writer.join("disturbed"), &disturbed).unwrap();
        fs::File::open(writer.join("disturbed")).unwrap().sync_all().unwrap();
    });
    writer.unmount().unwrap();

    let reader = reader_link.on_client(|| mount(&cluster)).unwrap();
    let compare = || tree::compare(&original, &reader.join("data"), Depth::Everything);
    let ((), reader_connections) = reader_link.peak_connections(compare).unwrap();
    with_resets(&reader_link, || assert!(fs::read(reader.join("disturbed")).unwrap() == disturbed));
    reader.unmount().unwrap();

    let (up, down) = (writer_link.take_usage().unwrap().sent_bytes, reader_link.take_usage().unwrap().received_bytes);
    assert!(up.min(down) > 12 << 20, "the links carried only {up} and {down} bytes");
    for connections in [writer_connections, reader_connections] {
        assert!((7..=16).contains(&connections), "{writer_connections} and {reader_connections} connections");
    }
}

/// Resets up to six single connections during `work`. `KFS_TEST_SEED` chooses them.
fn with_resets(link: &Link, work: impl FnOnce()) {
    let mut random = Random::new(std::env::var("KFS_TEST_SEED").map_or(1, |seed| seed.parse().unwrap()));
    let (working, ended) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let pause = || ended.recv_timeout(Duration::from_millis(200)) == Err(RecvTimeoutError::Timeout);
            for _ in (0..6).take_while(|_| pause()) {
                let ports = Vec::from_iter(link.connections().unwrap());
                // The connection may have closed meanwhile.
                let _ = link.reset(*random.pick(&ports));
            }
        });
        work();
        drop(working);
    });
}

/// Each mount has its own journal and cache, as on a machine of its own.
fn mount(cluster: &Cluster) -> anyhow::Result<Mount> {
    let dir = cluster.mountpoint()?;
    let command = cluster.mount_command(USER, "", &dir).env("XDG_STATE_HOME", dir.with_extension("state"));
    Mount::start(command.env("XDG_CACHE_HOME", dir.with_extension("cache")), dir)
}
