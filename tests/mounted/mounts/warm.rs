//! `kfs warm`: afterwards reads download nothing, and a tree that cannot be cached is an error.

use crate::shared;
use crate::sharing::shares::User;
use crate::storage::disk_full::small_disk;
use harness::cluster::is_root;
use harness::{Cluster, Mount, sh};
use std::path::PathBuf;

/// The number of downloaded chunks, in the home and its shares.
fn downloaded(mount: &Mount) -> u64 {
    let status = shared().mount_status(mount).unwrap();
    let volumes = status["shares"].as_array().unwrap().iter().chain([&status]);
    volumes.map(|volume| volume["client"]["counters"]["chunks_downloaded"].as_u64().unwrap()).sum()
}

/// The cache keeps nothing on a disk that is nearly full, as this machine's may be.
fn cache_dir(user: &User, name: &str) -> PathBuf {
    if is_root() { small_disk(shared(), name, "64m") } else { user.state.join(name) }
}

#[test]
fn a_warmed_tree_with_a_share_is_read_without_downloads() {
    let [owner, member] = ["warmer", "warmerpeer"].map(User::new);
    let setup = "mkdir -p tree/{sub,team}; kfs share tree/team warmerpeer; echo x >outside; cd tree
        head -c 2500K /dev/urandom >sub/large; head -c 600K /dev/urandom >team/shared; head -c 30K /dev/urandom >small
        echo tiny >tiny; touch empty; ln small hard; ln -s .. up; mkfifo fifo
        dd if=small of=sparse bs=1M seek=100000; kfs flush .";
    owner.run(setup, &[]);
    let compare = r#"cd tree; for file in sub/large team/shared small tiny; do cmp $file "$1/tree/$file"; done
        tail -c 30K "$1/tree/sparse" | cmp small"#;

    let in_memory = shared().mount_with("warmer", "cache=8M").unwrap();
    owner.run(r#"kfs warm "$1/tree" | grep '3.09 MiB in 6 files cached in memory'"#, &[in_memory.path()]);
    let before = downloaded(&in_memory);
    owner.run(compare, &[in_memory.path()]);
    assert!(before >= 9, "{before} chunks");
    assert_eq!(downloaded(&in_memory), before);

    // Only now, because the reads above could have prefetched it.
    owner.run("head -c 9M /dev/zero >outside; kfs flush .", &[]);
    let options = format!("cache_dir={}", cache_dir(&owner, "warm-disk").display());
    let [first, second] = [(); 2].map(|()| shared().mount_with("warmer", &options).unwrap());
    owner.run(r#"kfs warm "$1" | grep '7 files cached on disk'; kfs warm "$2""#, &[first.path(), second.path()]);
    owner.run(compare, &[second.path()]);
    assert_eq!(downloaded(&second), 0);

    member.run("kfs warm Shared/ | grep '600.00 KiB in 1 file '", &[]);
}

#[test]
fn a_tree_that_cannot_be_cached_is_an_error() {
    let user = User::new("unwarmed");
    // Each of the small files keeps a whole chunk, which its size does not show.
    let setup = "head -c 20M /dev/urandom >large; mkdir cut; split -b 512K - cut/ < <(cat large); kfs flush .
        truncate -s 10K cut/*; kfs flush .; fails 'not in a kfs mount' kfs warm $T; fails 'No such' kfs warm absent";
    user.run(setup, &[]);
    let dir = cache_dir(&user, "unwarmed-disk");
    for options in ["cache=16M".to_owned(), format!("cache_dir={},cache_dir_size=16M", dir.display())] {
        let mount = shared().mount_with("unwarmed", &options).unwrap();
        user.run(r#"fails 'does not fit.*room for 14.00 MiB' kfs warm "$1""#, &[mount.path()]);
        assert_eq!(downloaded(&mount), 0);
        user.run(r#"fails evicted kfs warm "$1/cut""#, &[mount.path()]);
    }
    let mount = shared().mount_with("unwarmed", &format!("cache_dir={}/broken", dir.display())).unwrap();
    let block_writes = r#"cd "$2/broken/kfs-content"; touch $(printf '%02x ' {0..255})
        fails 'disk cache failed' kfs warm "$1/large""#;
    user.run(block_writes, &[mount.path(), &dir]);
}

#[test]
fn attributes_and_own_writes_are_readable_offline() {
    let mut cluster = Cluster::start(&crate::executable()).unwrap();
    cluster.user_add("traveller").unwrap();
    let desktop = cluster.mount("traveller").unwrap();
    sh(desktop.path(), "mkdir tree; echo old >tree/log; touch tree/empty; setfattr -n user.a -v 1 tree tree/*", &[])
        .unwrap();
    let dir = if is_root() { small_disk(&cluster, "disk", "64m") } else { cluster.dir().join("disk") };
    let options = format!("offline_reads,cache=8M,cache_dir={}", dir.display());
    let laptop = cluster.mount_with("traveller", &options).unwrap();
    cluster.kfs("traveller", &["warm"]).arg(laptop.join("tree")).finish().unwrap().done().unwrap();
    // The large file evicts the appended line from memory.
    sh(laptop.path(), "echo new >>tree/log; head -c 10M /dev/urandom >tree/large", &[]).unwrap();
    let read = "cd tree; getfattr -d . *; for file in *; do dd if=$file iflag=direct bs=1M status=none | cksum; done";
    let online = sh(desktop.path(), read, &[]).unwrap();
    cluster.kfs("traveller", &["flush"]).arg(laptop.path()).finish().unwrap().done().unwrap();
    cluster.kill_server();
    assert_eq!(sh(laptop.path(), read, &[]).unwrap(), online);
    cluster.start_server().unwrap();
}
