//! The behaviour that scripts rely on; `scripts.sh` has the steps.

use super::follow;

#[test]
fn a_changing_source_is_published_whole_or_not_at_all() {
    follow("changing");
}

#[test]
fn descriptors_and_fifos_are_streamed_and_never_replaced() {
    follow("streams");
}

#[test]
fn commands_continue_and_name_each_failed_path() {
    follow("continuing");
}

#[test]
fn parallel_jobs_lose_no_file_in_a_new_directory() {
    follow("parallel");
}

#[test]
fn all_three_commands_preview_and_mirror_a_tree() {
    follow("mirror");
}

#[test]
fn lists_and_symlinks_select_what_is_copied() {
    follow("selection");
}

#[test]
fn one_filter_selects_the_files_of_all_commands() {
    follow("filters");
}

#[test]
fn mass_deletions_and_newer_files_need_consent() {
    follow("guards");
}

#[test]
fn ordinary_nightly_mirrors_need_no_consent() {
    follow("nightly");
}

#[test]
fn a_mirror_of_a_much_smaller_unrelated_source_deletes_nothing() {
    follow("wrong_source");
}

#[test]
fn update_tells_its_own_copies_from_edits() {
    follow("update_times");
}

#[test]
fn an_upload_to_a_missing_share_creates_no_private_directory() {
    follow("missing_share");
}

#[test]
fn a_mirror_carries_a_later_chmod() {
    follow("modes");
}

#[test]
fn a_vanished_file_does_not_cancel_the_deletions() {
    follow("vanishing");
}

#[test]
fn an_undelete_names_a_full_quota_first() {
    follow("undelete_quota");
}

#[test]
fn find_ls_and_cat_agree_with_their_namesakes() {
    follow("queries");
}

#[test]
fn failures_have_their_own_exit_codes_and_json_kinds() {
    follow("exit_codes");
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to replace the user database")]
fn a_job_logs_in_without_home_or_with_a_credential_from_root() {
    follow("unattended");
}
