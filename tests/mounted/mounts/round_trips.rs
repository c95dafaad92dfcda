//! Bounds the round trips of mounting and of commands.

use crate::{executable, mounted, shared};
use harness::broker::Broker;
use harness::distance::{DelayProxy, Distance};
use harness::kafka::Kafka;
use harness::{Cluster, Mount, sh};

const USER: &str = "round-trips";
const ATTEMPTS: usize = 12;

#[test]
#[ignore = "needs Apache Kafka"]
fn mounting_and_commands_take_few_round_trips() {
    let kafka = Kafka::start_far(Distance::of_ms(100)).unwrap();
    let cluster = Cluster::start_with(&executable(), |_| Ok(Broker::at(kafka.bootstrap()))).unwrap();
    let (link, credential) = (kafka.link(0), cluster.dir().join("credential"));
    std::fs::write(cluster.password_file(USER), Cluster::password(USER)).unwrap();
    let add = cluster.server_command(&["user", "add", USER]).arg("--password-file").arg(cluster.password_file(USER));
    add.arg("--credential").arg(&credential).finish().unwrap();
    let shell = |script| cluster.shell(script).env("CREDENTIAL", &credential).env("BROKERS", link.address());

    takes_at_most(link, "kfs ls", 16, || {
        shell(r#"kfs ls --brokers "$BROKERS" --credential "$CREDENTIAL" /"#).finish().unwrap()
    });
    let mount = takes_at_most(link, "mounting", 15, || {
        let (dir, script) =
            (cluster.mountpoint().unwrap(), r#"kfs-mount -o "credential=$CREDENTIAL" "$SOURCE" "$DIR""#);
        let mounting = shell(script).env("SOURCE", format!("{USER}@{}", link.address())).env("DIR", &dir);
        Mount::start(mounting, dir).unwrap()
    });
    let kfs = |script| cluster.shell(script).env("DIR", mount.join("a/b/c/d")).finish().unwrap();
    kfs(r#"mkdir -p "$DIR"; kfs versions "$DIR"; echo text >"$DIR/file"; sync "$DIR/file""#);
    takes_at_most(link, "kfs versions", 8, || kfs(r#"kfs versions "$DIR/file""#));
    mount.unmount().unwrap();
}

#[test]
fn versions_in_a_mount_uses_its_session_and_does_not_walk_the_path() {
    let mount = mounted("borrowed-session");
    let dir = mount.join("a/b/c/d/e/f/g/h");
    let kfs = |script| shared().shell(script).env("DIR", &dir).finish().unwrap().text();
    kfs(r#"mkdir -p "$DIR"; kfs versions "$DIR""#);
    sh(&dir, "echo text >file; sync file", &[]).unwrap();
    let requests = || shared().counter(&mount, "requests").unwrap();
    let counts = [(); 4].map(|()| {
        let before = requests();
        assert!(kfs(r#"kfs versions "$DIR/file""#).contains("current"));
        requests() - before
    });
    // The last five requests travel together. With a separate session, the mount would send only the barrier.
    assert!(counts.iter().any(|count| (6..=10).contains(count)), "{counts:?}");
    mount.unmount().unwrap();
}

/// Tries again because idle consumers' polls lengthen the chain while an overloaded machine delays the work.
fn takes_at_most<T>(link: &DelayProxy, what: &str, limit: u64, work: impl Fn() -> T) -> T {
    for _ in 0..ATTEMPTS {
        link.take_usage();
        let (result, round_trips) = (work(), link.take_usage().round_trips);
        eprintln!("{what}: {round_trips} round trips");
        if (1..=limit).contains(&round_trips) {
            return result;
        }
    }
    panic!("{what} takes more than {limit} round trips");
}
