//! Bounds the round trips of mounting, of commands and of Python.

use crate::executable;
use harness::broker::Broker;
use harness::distance::{DelayProxy, Distance, Usage};
use harness::kafka::Kafka;
use harness::{Cluster, Mount};
use std::cell::Cell;
use std::path::{Path, PathBuf};

const USER: &str = "round-trips";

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
    let borrows = |limit, script| takes_beside_a_lender(link, script, limit, || shell(script).finish().unwrap());
    borrows(12, "k ls /; k stat /file; k cat /file; k cp /file /copy; k rm /copy");
    let mount = takes_at_most(link, "mounting", 15, || {
        let (dir, script) =
            (cluster.mountpoint().unwrap(), r#"kfs-mount -o "credential=$CREDENTIAL" "$SOURCE" "$DIR""#);
        let mounting = shell(script).env("SOURCE", format!("{USER}@{}", link.address())).env("DIR", &dir);
        Mount::start(mounting, dir).unwrap()
    });
    let kfs = |script| cluster.shell(script).env("DIR", mount.join("a/b/c/d")).finish().unwrap();
    kfs(r#"mkdir -p "$DIR"; kfs versions "$DIR"; echo text >"$DIR/file"; sync "$DIR/file""#);
    borrows(3, "k cat /file");
    takes_beside_a_lender(link, "kfs snapshot create", 8, || {
        kfs(r#"cd "${DIR%/a/b/c/d}"; kfs snapshot create "s$RANDOM""#)
    });
    takes_beside_a_lender(link, "kfs versions", 10, || kfs(r#"kfs versions "$DIR/file""#));
    mount.unmount().unwrap();
}

#[test]
#[ignore = "needs Apache Kafka"]
fn python_and_other_programs_on_a_new_mount_take_few_round_trips_and_bytes() {
    const FILES: &str = r#"mkdir inbox repo; mkdir -p small/a{0,1}/b{0..2}; text() { head -c "$1" /dev/urandom | base64; }
        for n in {1..25}; do text 200 >inbox/$n; done; for dir in small/*/*; do for n in {1..5}; do text 3K >$dir/$n; done; done
        sqlite3 db 'create table t(k integer primary key, v); insert into t select value, randomblob(400) from generate_series(1, 1e5)'
        sqlite3 "$LOCAL.db" 'create table t(k integer primary key, v); insert into t select value, hex(zeroblob(50) || randomblob(150))
            from generate_series(1, 1e5)'; kfs put "$LOCAL.db" /text.db --brokers "$NEAR" --credential "$CREDENTIAL"
        head -c 48M /dev/urandom >video; cp -r "${PYTHON%/bin/*}"/lib/*/site-packages/pip .; python3 -m compileall -q pip
        python3 -c 'import os, random; image = os.open("image", os.O_CREAT | os.O_WRONLY)
for count, page in enumerate(random.sample(range(1024), 1024)):
    os.pwrite(image, os.urandom(4096), page * 4096)
    if count % 80 == 0: os.fsync(image)'
        (cd repo; git init -q; for n in {1..40}; do text 2K >$n; git add $n; git -c user.name=a -c user.email=a@b commit -qm $n; done)
        sync -f .; kfs snapshot create s"#;
    let kafka = Kafka::start_far(Distance::of_ms(100)).unwrap();
    let (cluster, credential) = start_cluster(&kafka);
    let link = kafka.link(0);
    let mount = |brokers: String| {
        let dir = cluster.mountpoint().unwrap();
        let shell = cluster.shell(r#"kfs-mount -o "credential=$CREDENTIAL" "$SOURCE" "$DIR""#).env("KFS_LINGER", "0");
        let shell = shell.env("CREDENTIAL", &credential).env("SOURCE", format!("{USER}@{brokers}")).env("DIR", &dir);
        Mount::start(shell, dir).unwrap()
    };
    let run = |mount: &Mount, script: &str| {
        let prelude = r#"PATH=${PYTHON%/*}:$PATH; cd "$DIR""#;
        let shell =
            cluster.shell(&format!("{prelude}\n{script}")).env("DIR", mount.path()).env("PYTHON", python_program());
        let shell = shell.env("CREDENTIAL", &credential).env("BROKERS", link.address()).env("NEAR", kafka.bootstrap());
        shell.env("LOCAL", cluster.dir().join("local")).env("KFS_LINGER", "0").finish().unwrap();
    };
    let near = mount(kafka.bootstrap());
    run(&near, FILES);
    near.unmount().unwrap();

    let lookups = |db| {
        format!(
            r#"for k in {{1..20}}; do echo "select v from t where k = $k * $k * 7919 % 99991;"; done | sqlite3 -readonly {db} | wc"#
        )
    };
    // The limits leave room for random content, and for other versions of these programs.
    for (max_round_trips, max_mib, script) in [
        (60, 3, lookups("db").as_str()),
        (55, 3, lookups("text.db").as_str()),
        (45, 7, "for mib in 0 47 20 33; do dd if=video bs=64k skip=$((mib * 16)) count=16 of=/dev/null; done"),
        (80, 6, "python3 -B -c 'import pip._internal.commands.list'"),
        (40, 1, "git -C repo log --oneline"),
        (14, 1, "ls -l .kfs-history/s/inbox"),
        (30, 1, r#"rm -rf "$LOCAL"; cp -r .kfs-history/s/small "$LOCAL""#),
        (45, 6, r#"rm -rf "$LOCAL"; kfs get /image "$LOCAL" --brokers "$BROKERS" --credential "$CREDENTIAL""#),
    ] {
        let far = mount(link.address());
        link.take_usage();
        run(&far, script);
        let Usage { round_trips, received_bytes, .. } = link.take_usage();
        far.unmount().unwrap();
        eprintln!("{script}: {round_trips} round trips, {} KiB", received_bytes >> 10);
        assert!(round_trips <= max_round_trips, "{script} takes {round_trips} round trips, not {max_round_trips}");
        assert!(received_bytes <= max_mib << 20, "{script} receives {received_bytes} bytes, not {max_mib} MiB");
    }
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
    let program = python_program();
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

fn python_program() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/python/bin/python")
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

/// The lender's own traffic shares the command's connections, and can only lengthen the chain. So the shortest of five
/// runs counts.
fn takes_beside_a_lender<T>(link: &DelayProxy, what: &str, limit: u64, work: impl Fn() -> T) {
    let mut counts = (0..5).map(|_| {
        link.take_usage();
        work();
        link.take_usage().round_trips
    });
    assert!(counts.any(|count| (1..=limit).contains(&count)), "{what} takes more than {limit} round trips");
}

fn takes_at_most<T>(link: &DelayProxy, what: &str, limit: u64, work: impl FnOnce() -> T) -> T {
    link.take_usage();
    let result = work();
    let round_trips = link.take_usage().round_trips;
    eprintln!("{what}: {round_trips} round trips of {limit}");
    assert!((1..=limit).contains(&round_trips), "{what} takes {round_trips} round trips, not {limit}");
    result
}
