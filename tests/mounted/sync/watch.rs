//! `kfs watch`: its output, and resuming.

use super::*;

fn start(user: &User, words: &str) -> Process {
    let watcher = user.start(words);
    eventually("the watcher", || watcher.output().contains("from cursor"));
    watcher
}

fn changes(watcher: &Process) -> Vec<Value> {
    watcher.output().lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

#[test]
fn a_watcher_prints_escaped_paths_and_rejects_foreign_cursors() {
    let user = User::add(shared(), "watcher");
    user.kfs("mkdir /w").finish().unwrap();
    let watcher = start(&user, "watch /w");
    for words in ["put - /w/a", "put - /w/a", "mkdir /wx", "mv /w/a /w/b\n", "rm /w/b\n"] {
        user.kfs(words).finish().unwrap();
    }
    eventually("the deletion", || watcher.output().contains("delete"));
    let output = watcher.output();
    let lines = Vec::from_iter(output.lines().filter_map(|line| line.splitn(3, '\t').nth(2)));
    assert_eq!(lines, ["create\t/w/a", "write\t/w/a", "rename\t/w/a\t/w/b\\n", "delete\t/w/b\\n"]);
    let reset = user.kfs("watch --since 2-0123456789abcdef").run().unwrap();
    assert_eq!((reset.code(), reset.text().as_str()), (1, "reset\n"));
}

#[test]
fn a_watcher_misses_nothing_across_a_kill_and_a_failover() {
    let mut cluster = Cluster::start(&crate::executable()).unwrap();
    cluster.add_server().unwrap();
    let user = User::add(&cluster, "resumed");
    let mount = cluster.mount_with("resumed", "hard").unwrap();
    let create =
        |names: std::ops::Range<u32>| names.for_each(|name| fs::create_dir(mount.join(name.to_string())).unwrap());
    let (mut killed, steady) = (start(&user, "watch --json"), start(&user, "watch --json"));
    create(0..20);
    eventually("a change", || !changes(&killed).is_empty());
    killed.kill();
    let active = run::wait_for("an active server", BOUND, || cluster.active_server().unwrap()).unwrap();
    create(20..40);
    cluster.kill_server_at(active);
    create(40..60);
    let before = changes(&killed);
    let resumed = start(&user, &format!("watch --json --since {}", before.last().unwrap()["cursor"].as_str().unwrap()));
    create(60..80);
    eventually("the last change", || [&resumed, &steady].iter().all(|watcher| watcher.output().contains("\"/79\"")));
    let all = [before, changes(&resumed)].concat();
    assert_eq!(all, changes(&steady));
    let paths = Vec::from_iter(all.iter().map(|change| change["path"].as_str().unwrap()));
    assert_eq!(paths, Vec::from_iter((0..80).map(|name| format!("/{name}"))));
}
