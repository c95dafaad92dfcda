//! `kfs-server check` accepts a stopped server's data and reports damage.

use crate::executable;
use harness::Cluster;
use harness::broker::Broker;
use std::fs;

#[test]
fn a_data_directory_is_checked_while_no_server_runs_on_it() {
    let mut cluster = Cluster::start_on(&executable(), Broker::shared, None).unwrap();
    cluster.user_add("ann").unwrap();
    let mount = cluster.mount("ann").unwrap();
    // Content that does not compress, so that there is a pack.
    let content: Vec<u8> = (0..8_u32 << 18).flat_map(|n| n.wrapping_mul(2_654_435_761).to_le_bytes()).collect();
    fs::create_dir(mount.join("dir")).unwrap();
    fs::write(mount.join("dir/large"), &content).unwrap();
    fs::write(mount.join("dir/small"), "a few bytes").unwrap();
    fs::hard_link(mount.join("dir/small"), mount.join("again")).unwrap();
    mount.unmount().unwrap();

    let line = cluster.server_command(&["check"]).refused(1).unwrap();
    assert!(line.contains("in use") && line.contains("stop that server first"), "{line}");
    cluster.stop_server().unwrap();
    let text = cluster.server_command(&["check"]).finish().unwrap().text();
    assert!(text.contains("sound: no violation"), "{text}");
    let json = cluster.server_command(&["check", "--json"]).finish().unwrap().text();
    let report: serde_json::Value = serde_json::from_str(&json).unwrap();
    let names: u64 = report["partitions"].as_array().unwrap().iter().map(|p| p["names"].as_u64().unwrap()).sum();
    assert_eq!(names, 4, "{json}");
    assert!(report["packs"]["packs"].as_u64().unwrap() >= 1, "{json}");

    // The check reports a flipped bit, with its pack and chunk.
    let pack = cluster.packs().unwrap().into_iter().min().unwrap();
    let mut bytes = fs::read(&pack).unwrap();
    bytes[1000] ^= 1;
    fs::write(&pack, &bytes).unwrap();
    let finished = cluster.server_command(&["check"]).run().unwrap();
    assert_eq!(finished.code(), 1);
    let text = finished.text();
    assert!(text.contains("VIOLATION") && text.contains("does not match its hash"), "{text}");
    assert!(finished.stderr.contains("1 violations"), "{}", finished.stderr);
    assert!(text.contains("UNREADABLE: \"/dir/large\" of user ann") && !text.contains("small"), "{text}");
    let json = cluster.server_command(&["check", "--json"]).run().unwrap().text();
    let report: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(report["unreadable_files"][0]["path"], "/dir/large", "{json}");
    // Undo the damage, because dropping the cluster checks it again.
    bytes[1000] ^= 1;
    fs::write(&pack, &bytes).unwrap();
}
