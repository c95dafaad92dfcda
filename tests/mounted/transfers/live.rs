//! Jobs in trees that others change, and what jobs leave alone; `live.sh` has the steps.

use super::follow;

#[test]
fn a_job_names_a_moved_directory_once_and_leaves_it_alone() {
    follow("moved");
}

#[test]
fn a_removal_by_age_keeps_files_that_are_saved_meanwhile() {
    follow("fresh");
}

#[test]
fn a_source_that_is_saved_during_a_job_is_copied() {
    follow("saved");
}

#[test]
fn a_slow_cat_keeps_its_version() {
    follow("slow_cat");
}

#[test]
fn a_repeated_move_out_of_a_full_home_finishes_the_first() {
    follow("full_move");
}

#[test]
fn a_file_is_replaced_at_a_full_quota_unless_it_grows() {
    follow("full_replace");
}

#[test]
fn a_mirror_replaces_all_files_of_a_full_share() {
    follow("full_mirror");
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to mount exFAT")]
fn a_mirror_to_exfat_keeps_respelled_entries_and_names_clashes() {
    follow("exfat");
}

#[test]
fn a_local_walk_skips_kfs_mounts() {
    follow("mount_below");
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to mount a tmpfs")]
fn a_local_walk_can_stay_on_one_filesystem() {
    follow("one_filesystem");
}

#[test]
fn a_local_walk_skips_secrets_that_are_not_named() {
    follow("secrets");
}

#[test]
fn the_newest_file_of_a_moved_run_arrives_last_or_stays() {
    follow("marker");
}

#[test]
fn a_move_deletes_empty_directories_on_request() {
    follow("empty_dirs");
}

#[test]
fn a_source_that_holds_the_target_does_not_stop_the_others() {
    follow("into_itself");
}
