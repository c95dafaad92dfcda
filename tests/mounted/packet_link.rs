//! Mounts behind a link that delays packets, on a broker with TLS, SCRAM and Kafka's default socket buffers.

use crate::executable;
use harness::broker::Broker;
use harness::link::{Conditions, Site};
use harness::tree::{self, Depth, Random};
use harness::{Cluster, Mount, Scratch, sh};
use std::fs;

const USER: &str = "far";

#[test]
#[ignore = "needs Apache Kafka, root and network namespaces"]
fn a_large_file_and_a_source_tree_cross_a_link_of_50_ms() {
    let local = Scratch::new("local");
    let original = local.join("data");
    fs::create_dir(&original).unwrap();
    fs::write(original.join("large"), Random::new(1).bytes(12 << 20)).unwrap();
    tree::make(&original.join("source"), 60, 1).unwrap();

    let site = Site::enter().unwrap();
    let cluster = Cluster::start_small(&executable(), |_| Broker::kafka_at(&site, None)).unwrap();
    cluster.user_add(USER).unwrap();
    cluster.server_command(&["user", "quota", USER, "--bytes", "1G"]).finish().unwrap();
    let [writer_link, reader_link] = [(); 2].map(|()| site.link(Conditions::of_ms(50)).unwrap());

    let writer = writer_link.on_client(|| mount(&cluster)).unwrap();
    let copy = || sh(writer.path(), r#"cp -a "$1" .; sync data/large data"#, &[&original]);
    let (_, writer_connections) = writer_link.peak_connections(copy).unwrap();
    writer.unmount().unwrap();

    let reader = reader_link.on_client(|| mount(&cluster)).unwrap();
    let compare = || tree::compare(&original, &reader.join("data"), Depth::Everything);
    let ((), reader_connections) = reader_link.peak_connections(compare).unwrap();
    reader.unmount().unwrap();

    let (up, down) = (writer_link.take_usage().unwrap().sent_bytes, reader_link.take_usage().unwrap().received_bytes);
    assert!(up.min(down) > 12 << 20, "the links carried only {up} and {down} bytes");
    assert!(writer_connections > 0 && reader_connections > 0);
}

/// Each mount has its own journal and cache, as on a machine of its own.
fn mount(cluster: &Cluster) -> anyhow::Result<Mount> {
    let dir = cluster.mountpoint()?;
    let command = cluster.mount_command(USER, "", &dir).env("XDG_STATE_HOME", dir.with_extension("state"));
    Mount::start(command.env("XDG_CACHE_HOME", dir.with_extension("cache")), dir)
}
