//! Follows the manual's guides, as `recipes.rs` follows the recipes; `guides.sh` has the steps.

use super::recipes;
use crate::executable;
use harness::Cluster;
use harness::broker::Broker;

#[test]
#[ignore = "needs Apache Kafka, and root for a mount namespace"]
fn a_server_is_set_up_used_run_and_restored() {
    // The guides use the default topic prefix, so they cannot share a broker with other tests.
    follow("server", &Cluster::bare(&executable(), Broker::own_kafka).unwrap());
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root for a mount namespace")]
fn fstab_gives_alice_a_private_directory() {
    follow_as_user("boot");
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root for a mount namespace")]
fn scripts_mirror_stream_and_select() {
    follow_as_user("scripts");
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root for a mount namespace")]
fn a_folder_syncs_ignores_and_asks() {
    follow_as_user("sync");
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root for a mount namespace")]
fn mistakes_are_undone() {
    follow_as_user("undo");
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root for a mount namespace")]
fn a_folder_is_shared_and_handed_over() {
    follow_as_user("share");
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root for a mount namespace")]
fn a_leaver_who_owns_a_share_is_removed() {
    follow_as_user("leaver");
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root for a mount namespace")]
fn the_archive_links_helpers_only_to_a_prefix_of_root() {
    follow_as_user("archive");
}

/// Each guide gets a cluster of its own, because the guides name their users.
fn follow_as_user(guide: &str) {
    follow(guide, &Cluster::start(&executable()).unwrap());
}

fn follow(guide: &str, cluster: &Cluster) {
    recipes::run_steps(cluster, &format!("{guide}_guide"), "alice", "bob");
}
