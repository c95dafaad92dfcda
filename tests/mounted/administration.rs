//! An administrator's ordinary tasks: finding who uses what, restarts, compaction and unsuitable backup disks.

mod epoch;
mod health;
mod log;
pub mod metrics;
mod servers;
mod takeover;

use crate::executable;
use crate::storage::disk_full::small_disk;
use harness::broker::Broker;
use harness::cluster::READY_BOUND;
use harness::tree::Random;
use harness::{Cluster, run, sh};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::FileExt;

fn list(cluster: &Cluster, args: &[&str]) -> Vec<Value> {
    serde_json::from_str(&cluster.server_command(args).arg("--json").finish().unwrap().text()).unwrap()
}

/// Uploads a directory of files that are small enough to be stored as metadata.
fn put_small_files(cluster: &Cluster, user: &str, count: u64, to: &str) -> bool {
    let dir = tempfile::tempdir_in(cluster.dir()).unwrap();
    (0..count).for_each(|i| fs::write(dir.path().join(i.to_string()), Random::new(i).bytes(3500)).unwrap());
    cluster.kfs(user, &["put", "-r"]).arg(dir.path()).arg(to).run().unwrap().code() == 0
}

#[test]
fn the_lists_show_who_stores_what_and_who_is_connected() {
    let cluster = Cluster::start_with_own_broker(&executable()).unwrap();
    ["ann", "zoe"].iter().for_each(|user| cluster.user_add(user).unwrap());
    let mount = cluster.mount("zoe").unwrap();
    fs::create_dir(mount.join("team")).unwrap();
    cluster.kfs("zoe", &["share", "/team", "ann"]).finish().unwrap();
    sh(mount.path(), "head -c 1M /dev/urandom >team/kept; head -c 3M /dev/urandom >gone; sync team/kept gone", &[])
        .unwrap();
    cluster.kfs("zoe", &["snapshot", "create", "monday"]).finish().unwrap();
    cluster.kfs("zoe", &["rm", "/gone"]).finish().unwrap();

    let zoe = run::wait_for("the deleted file to enter history", READY_BOUND, || {
        Some(list(&cluster, &["user", "list"]).remove(0)).filter(|user| user["history_bytes"].as_u64() >= Some(3 << 20))
    });
    let zoe = zoe.unwrap();
    assert!(zoe["name"] == "zoe" && zoe["snapshots"].as_u64() >= Some(1) && zoe["quota_bytes"].is_u64(), "{zoe}");
    assert!((1 << 20..2 << 20).contains(&zoe["bytes"].as_u64().unwrap()), "the share counts for its owner: {zoe}");
    let table = cluster.server_command(&["user", "list"]).finish().unwrap().text();
    let released =
        "NAME                                 UID     GID NAMESPACE           BYTES           QUOTA  DEVICES";
    assert!(table.starts_with(released) && table.lines().nth(1).unwrap().starts_with("zoe "), "{table}");

    let busiest = run::wait_for("the mount to name its version", READY_BOUND, || {
        Some(list(&cluster, &["sessions"]).remove(0)).filter(|session| session["version"].is_string())
    });
    let busiest = busiest.unwrap();
    assert!(busiest["user"] == "zoe" && busiest["uploaded_bytes"].as_u64() >= Some(3 << 20), "{busiest}");
    assert!(cluster.server_command(&["sessions"]).finish().unwrap().text().contains(env!("CARGO_PKG_VERSION")));
}

#[test]
fn a_server_survives_sighup_and_its_files_can_be_checked_and_compacted() {
    let mut cluster = Cluster::start_with_own_broker(&executable()).unwrap();
    cluster.user_add_unprotected("ann").unwrap();
    cluster.server().signal(libc::SIGHUP);
    assert!(put_small_files(&cluster, "ann", 500, "/gone") && put_small_files(&cluster, "ann", 3, "/kept"));
    cluster.stop_server().unwrap();
    let data = cluster.data();
    assert!(data.join("state/0.hashes").exists() && data.join("packs/index.hashes").exists());
    cluster.start_server().unwrap();
    cluster.kfs("ann", &["rm", "-r", "/gone"]).finish().unwrap();
    cluster.kfs("ann", &["history", "purge", "--yes"]).finish().unwrap();
    let is_purged = || (list(&cluster, &["user", "list"])[0]["history_bytes"].as_u64() < Some(100_000)).then_some(());
    run::wait_for("the purge", READY_BOUND, is_purged).unwrap();
    cluster.stop_server().unwrap();

    let offline =
        |command: &str| cluster.shell(r#"kfs-server "$1" --data "$2""#).arg(command).arg(&data).finish().unwrap();
    // The layout decides the number of databases in `state`, and the packs have one more.
    let files = fs::read_dir(data.join("state")).unwrap().map(|entry| entry.unwrap().path());
    let databases = 1 + files.filter(|file| file.extension() == Some("hashes".as_ref())).count() as u64;
    let compacted = offline("compact").text();
    let sizes = Vec::from_iter(compacted.split_whitespace().filter_map(|word| word.parse::<u64>().ok()));
    // redb truncates free pages at the end of its file by itself, so the size before varies.
    assert!(sizes[1] <= sizes[0] && sizes[1] < databases * 150_000, "{compacted}");
    fs::write(data.join("packs/000000000777.pack"), "stray").unwrap();
    let report = offline("check").text();
    assert!(report.contains("LEFTOVER") && report.contains("777.pack") && report.contains("sound"), "{report}");
    cluster.start_server().unwrap();
    assert!(cluster.kfs("ann", &["cat", "/kept/2"]).finish().unwrap().stdout == Random::new(2).bytes(3500));
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to mount a small file system")]
fn a_disk_full_of_small_files_takes_writes_again_once_a_user_is_removed() {
    let mut cluster = Cluster::bare(&executable(), Broker::own).unwrap();
    small_disk(&cluster, "data", "40m");
    cluster.init_and_start().unwrap();
    ["bob", "ann"].iter().for_each(|user| cluster.user_add(user).unwrap());
    let fitted = (0..40).take_while(|round| put_small_files(&cluster, "bob", 400, &format!("/{round}"))).count();
    assert!((3..40).contains(&fitted), "{fitted} uploads fitted");
    // History is protected, so all of this only adds metadata.
    let mount = cluster.mount("bob").unwrap();
    let churn = |round: u32| {
        let changed = cluster.shell(r#"chmod -R "$1" "$2"/0 "$2"/1"#).arg(format!("7{}0", round % 2)).arg(mount.path());
        changed.finish()?;
        cluster.kfs("bob", &["snapshot", "create", &format!("round{round}")]).finish()
    };
    let refusal = format!("{:#}", (0..40).find_map(|round| churn(round).err()).expect("the disk is exhausted"));
    assert!(refusal.to_lowercase().contains("no space"), "{refusal}");
    mount.unmount().unwrap();
    (0..fitted).for_each(|round| drop(cluster.kfs("bob", &["rm", "-r", &format!("/{round}")]).finish().unwrap()));

    cluster.server_command(&["user", "remove", "bob", "--yes"]).finish().unwrap();
    let mut tries = 0..;
    let fits = || put_small_files(&cluster, "ann", 1500, &format!("/{}", tries.next().unwrap())).then_some(());
    run::wait_for("the erased files' space", READY_BOUND, || {
        let free = rustix::fs::statvfs(cluster.data()).map(|disk| disk.f_bavail * disk.f_frsize).unwrap();
        (free > 24 << 20).then_some(())
    })
    .unwrap();
    run::wait_for("a successful upload", READY_BOUND, fits).unwrap();
    assert!(cluster.server().ended().is_none());
}

#[test]
fn a_backup_reads_the_earlier_one_only_on_request() {
    let cluster = Cluster::start_with_own_broker(&executable()).unwrap();
    cluster.user_add("ann").unwrap();
    let dir = cluster.dir();
    let server = |args: &str| cluster.shell(&format!(r#"cd "$1"; kfs-server {args}"#)).arg(dir).run().unwrap();
    fs::write(dir.join("large"), Random::new(1).bytes(4500 << 10)).unwrap();
    cluster.kfs("ann", &["put", "--move"]).arg(dir.join("large")).arg("/").finish().unwrap();
    assert_eq!(server("backup --data data first").code(), 0);
    // Decay changes neither the size nor the time.
    let pack = fs::File::options().write(true).open(dir.join("first/packs/000000000001.pack")).unwrap();
    let modified = pack.metadata().unwrap().modified().unwrap();
    pack.write_all_at(b"decay", 1000).and_then(|()| pack.set_modified(modified)).unwrap();

    let (unread, verified) =
        (server("backup --data data second --from first"), server("backup --data data third --from second --verify"));
    assert!(unread.code() == 0 && !unread.stderr.contains("damaged"), "{unread:?}");
    assert!(verified.code() == 0 && verified.stderr.contains("is damaged"), "{verified:?}");
    assert_eq!([server("restore second --check").code(), server("restore third --check").code()], [1, 0]);
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root for bindfs")]
fn a_backup_writes_no_key_to_a_disk_that_ignores_modes() {
    let cluster = Cluster::start_with_own_broker(&executable()).unwrap();
    let script = r#"cd "$1"; mkdir disk nas; bindfs --chmod-ignore --perms="$2" disk nas
        trap 'umount nas; rm -r nas disk' EXIT
        kfs-server backup --data data nas/kfs --keep 1 --yes 2>&1 || find disk -type f"#;
    let back_up = |mode: &str| cluster.shell(script).arg(cluster.dir()).arg(mode).finish().unwrap().text();
    let (open, private) = (back_up("0755"), back_up("0700"));
    assert!(open.contains("umask=077") && !open.contains("disk/kfs/"), "{open}");
    assert!(private.contains("backed up"), "{private}");
}

#[test]
fn the_lists_show_who_locks_which_file_and_when_an_account_was_used() {
    let mut cluster = Cluster::start_with_own_broker(&executable()).unwrap();
    ["ann", "idle", "zoe"].iter().for_each(|user| cluster.user_add(user).unwrap());
    let (zoe, ann) = (cluster.mount("zoe").unwrap(), cluster.mount("ann").unwrap());
    sh(zoe.path(), "mkdir -p team/sub; touch team/sub/db; sync team/sub/db", &[]).unwrap();
    cluster.kfs("zoe", &["share", "/team", "ann"]).finish().unwrap();
    let shared = fs::File::open(ann.join("Shared/zoe/team/sub/db")).unwrap();
    shared.lock_shared().unwrap();
    let own = fs::File::create(zoe.join("two\nlines")).unwrap();
    own.lock().unwrap();

    let table = || cluster.server_command(&["sessions", "--locks"]).finish().unwrap().text();
    let table =
        run::wait_for("both locks", READY_BOUND, || Some(table()).filter(|it| it.lines().count() == 3)).unwrap();
    let has_row = |parts: [&str; 3]| table.lines().any(|line| parts.iter().all(|part| line.contains(part)));
    assert!(
        has_row([" ann ", "shared", " /Shared/zoe/team/sub/db"]) && has_row([" zoe ", "exclusive", " /two"]),
        "{table}"
    );
    let sessions = list(&cluster, &["sessions"]);
    let holder = sessions.iter().find(|session| session["locks"][0]["path"] == "/two\nlines").unwrap();
    assert!(holder["user"] == "zoe" && holder["locks"][0]["pid"].is_u64(), "{holder}");
    assert!(!cluster.server_command(&["sessions"]).finish().unwrap().text().contains("exclusive"));

    drop((shared, own));
    ann.unmount().unwrap();
    cluster.stop_server().unwrap();
    cluster.start_server().unwrap();
    let user = |name: &str| list(&cluster, &["user", "list"]).into_iter().find(|user| user["name"] == name).unwrap();
    let left = run::wait_for("ann's end", READY_BOUND, || Some(user("ann")).filter(|it| it["is_connected"] == false));
    assert!(left.unwrap()["last_used"].is_string() && user("idle")["last_used"].is_null());
    let at_terminal = r#"cd "$1"; script -qec 'kfs-server user list --data data' /dev/null"#;
    let table = cluster.shell(at_terminal).arg(cluster.dir()).finish().unwrap().text();
    assert!(table.lines().any(|line| line.starts_with("zoe ") && line.trim_end().ends_with(" now")), "{table}");
    assert!(!cluster.server_command(&["user", "list"]).finish().unwrap().text().contains("LAST_USED"));
}

#[test]
fn a_name_that_differs_only_in_case_gets_a_warning() {
    let cluster = Cluster::start_with_own_broker(&executable()).unwrap();
    let script = r#"cd "$1"; password='unstretched test password'
        for name in alice Alice; do kfs-server user add $name --data data --password-file - <<<$password; done
        printf "%s:$password\n" bob BOB carl | kfs-server user import - --data data"#;
    let warnings = cluster.shell(script).arg(cluster.dir()).finish().unwrap().stderr;
    let counts = ["Alice and alice are", "BOB and bob are", "different users"].map(|it| warnings.matches(it).count());
    assert_eq!(counts, [1, 1, 2], "{warnings}");
}

#[test]
fn a_server_starts_with_the_modes_of_a_kubernetes_volume() {
    let mut cluster = Cluster::start_with_own_broker(&executable()).unwrap();
    cluster.stop_server().unwrap();
    let script = r#"cd "$1"; trap 'kill $server; wait; chmod 600 data/cluster.key' EXIT
        refuses() { ! kfs-server run --data data 2>said || exit 1; grep "$1" said; }
        chmod -R g+rwX data; find data -type d -exec chmod g+s {} +
        group=$(stat -c %g data/cluster.key)
        refuses KFS_TRUSTED_GROUP; KFS_TRUSTED_GROUP=$((group + 1)) refuses KFS_TRUSTED_GROUP
        export KFS_TRUSTED_GROUP=$group
        chmod o+r data/cluster.key; refuses 'chmod 600'; chmod o-r data/cluster.key
        kfs-server run --data data & server=$!
        kfs-server user list --data data --timeout 90s"#;
    cluster.shell(script).arg(cluster.dir()).finish().unwrap();
}

#[test]
fn an_interrupted_restore_runs_again_but_replaces_nothing_else() {
    let cluster = Cluster::start_with_own_broker(&executable()).unwrap();
    // `server.toml` is written last, so a killed restore leaves everything else at most.
    let script = r#"cd "$1"; kfs-server backup old --data data
        restore() { kfs-server restore old --data new; }
        refuses() { ! restore 2>said || exit 1; grep "$1" said; test -s new/cluster.key; }
        restore; refuses 'initialised already'
        rm new/server.toml; touch new/notes; refuses 'not empty'; rm new/notes
        { flock 9; refuses 'another restore'; } 9<new/restored
        restore; kfs-server check --data new"#;
    cluster.shell(script).arg(cluster.dir()).finish().unwrap();
}
