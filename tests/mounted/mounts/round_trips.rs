//! Bounds the round trips of mounting, of commands and of Python.

use crate::executable;
use harness::broker::Broker;
use harness::distance::{DelayProxy, Distance};
use harness::kafka::Kafka;
use harness::{Cluster, Mount};
use std::cell::Cell;
use std::path::{Path, PathBuf};

const USER: &str = "round-trips";
const ATTEMPTS: usize = 12;

#[test]
#[ignore = "needs Apache Kafka"]
fn mounting_and_commands_take_few_round_trips() {
    let kafka = Kafka::start_far(Distance::of_ms(100)).unwrap();
    let (cluster, credential) = start_cluster(&kafka);
    let link = kafka.link(0);
    let shell = |script: &str| {
        let function = r#"k() { kfs "$@" --brokers "$BROKERS" --credential "$CREDENTIAL"; }; cd "${CREDENTIAL%/*}""#;
        let shell = cluster.shell(&format!("{function}\n{script}")).env("KFS_LINGER", "0");
        shell.env("CREDENTIAL", &credential).env("BROKERS", link.address())
    };
    let takes = |limit, script| takes_at_most(link, script, limit, || shell(script).finish().unwrap());

    takes(13, "k ls /");
    takes(15, "echo text >file; k put file /file");
    shell("mkdir -p tree/{1..20}/{1..20}; k sync tree --init /tree --once; k sync tree --once").finish().unwrap();
    takes(18, "k sync tree --once");
    shell("KFS_LINGER=3s k ls /").finish().unwrap();
    takes(12, "k ls /; k stat /file; k cat /file; k cp /file /copy; k rm /copy");
    let mount = takes_at_most(link, "mounting", 15, || {
        let (dir, script) =
            (cluster.mountpoint().unwrap(), r#"kfs-mount -o "credential=$CREDENTIAL" "$SOURCE" "$DIR""#);
        let mounting = shell(script).env("SOURCE", format!("{USER}@{}", link.address())).env("DIR", &dir);
        Mount::start(mounting, dir).unwrap()
    });
    let kfs = |script| cluster.shell(script).env("DIR", mount.join("a/b/c/d")).finish().unwrap();
    kfs(r#"mkdir -p "$DIR"; kfs versions "$DIR"; echo text >"$DIR/file"; sync "$DIR/file""#);
    takes(3, "k cat /file");
    takes_at_most(link, "kfs snapshot create", 12, || kfs(r#"cd "${DIR%/a/b/c/d}"; kfs snapshot create "s$RANDOM""#));
    // The command's session recalls the mount's delegations, so the mount also looks up the path again.
    takes_at_most(link, "kfs versions", 21, || kfs(r#"kfs versions "$DIR/file""#));
    mount.unmount().unwrap();
}

#[test]
#[ignore = "needs Apache Kafka"]
fn python_takes_few_round_trips_for_trees_and_lists() {
    const PRELUDE: &str = "import os, kfs
fs = kfs.KfsFileSystem(brokers=os.environ['BROKERS'], credential=os.environ['CREDENTIAL'])
new, local = '/new-' + os.environ['RUN'], os.environ['LOCAL']
names = [f'a{n % 4}/b{n // 4 % 5}/c{n // 20 % 5}/{n}' for n in range(500)]
files, others = ([f'{new}/{folder}/{n}' for n in range(200)] for folder in ('files', 'others'))
";
    let kafka = Kafka::start_far(Distance::of_ms(100)).unwrap();
    let (cluster, credential) = start_cluster(&kafka);
    let link = kafka.link(0);
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/python/bin/python");
    let run = Cell::new(0);
    let python = |brokers: String, code: &str| {
        let shell = cluster.shell(r#"KFS_PROGRAM=$(command -v kfs) "$PYTHON" -B -c "$CODE""#);
        let shell = shell.env("PYTHON", &program).env("CODE", format!("{PRELUDE}{code}")).env("BROKERS", brokers);
        let shell = shell.env("CREDENTIAL", &credential).env("LOCAL", cluster.dir().join("local"));
        shell.env("KFS_LINGER", "0").env("RUN", run.get().to_string()).finish().unwrap();
    };
    python(kafka.bootstrap(), "fs.pipe({f'/tree/{name}': b'x' for name in names}); fs.get('/tree', local, True)");

    let write_files = "fs.pipe(dict.fromkeys(files, b'x'))";
    // Each limit includes the login, which takes 12.
    for (limit, preparation, code) in [
        (30, "", "assert len(list(fs.walk('/tree'))) == 125"),
        (40, "", "[fs.pipe(new, b'x') for _ in range(10)]"),
        (40, "", "[(file := fs.open(new, 'ab'), file.write(b'x'), file.close()) for _ in range(10)]"),
        (52, "", "fs.copy('/tree', new, recursive=True)"),
        (52, "", "fs.put(local, new, recursive=True)"),
        (52, "", "fs.get('/tree', local + new, recursive=True); import shutil; shutil.rmtree(local + new)"),
        (42, "", write_files),
        (42, write_files, "fs.mv(files, others)"),
        (37, write_files, "fs.rm(files)"),
        (37, write_files, "fs.rm(files, recursive=True)"),
        (42, write_files, "fs.copy(files, new + '/others/', recursive=True)"),
    ] {
        takes_at_most(link, code, limit, || {
            run.update(|run| run + 1);
            python(kafka.bootstrap(), preparation);
            python(link.address(), code);
        });
    }
}

/// Also returns the user's credential file.
fn start_cluster(kafka: &Kafka) -> (Cluster, PathBuf) {
    let cluster = Cluster::start_with(&executable(), |_| Ok(Broker::at(kafka.bootstrap()))).unwrap();
    let credential = cluster.dir().join("credential");
    std::fs::write(cluster.password_file(USER), Cluster::password(USER)).unwrap();
    let add = cluster.server_command(&["user", "add", USER]).arg("--password-file").arg(cluster.password_file(USER));
    add.arg("--credential").arg(&credential).finish().unwrap();
    (cluster, credential)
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
