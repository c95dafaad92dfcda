//! One example for each row of the table, and the cases in which two rows compete.

use super::*;
use std::collections::BTreeSet;

macro_rules! facts {
    ($($fact:ident $(: $value:expr)?),*) => {
        Facts { $($fact: facts!(@value $($value)?),)* ..Facts::default() }
    };
    (@value) => { true };
    (@value $value:expr) => { Some($value) };
}

fn examples() -> Vec<(Facts, Verdict)> {
    use Verdict::{Skip, Sync};
    vec![
        (facts!(has_base), Sync),
        (facts!(matches_rule, is_rule_foreign), Skip(Reason::ForeignRule)),
        (facts!(matches_rule, is_unselected, withheld: Cause::Copy), Skip(Reason::Ignored)),
        (facts!(matches_rule, has_invalid_rules), Skip(Reason::Ignored)),
        (facts!(matches_rule, has_invalid_rules, has_base), Skip(Reason::InvalidRules)),
        (facts!(is_new_backup), Skip(Reason::Backup)),
        (facts!(is_new_git_lock), Skip(Reason::GitLock)),
        (facts!(is_unselected, withheld: Cause::RuleEnded), Skip(Reason::Unselected)),
        (facts!(is_unselected, has_invalid_rules, has_rules), Sync),
        (facts!(has_invalid_rules, has_git_config), Sync),
        (facts!(is_reserved, is_unknown), Skip(Reason::Reserved)),
        (facts!(keeps_remote), Sync),
        (facts!(was_freed), Sync),
        (facts!(keeps_remote, was_freed), Skip(Reason::Freed)),
        (facts!(keeps_remote, is_deleted, is_linked_back), Skip(Reason::Freed)),
        (facts!(withheld: Cause::RuleEnded, is_build_output), Skip(Reason::BuildOutput)),
        (facts!(withheld: Cause::RuleEnded, is_unstaged), publish(Cause::RuleEnded)),
        (facts!(withheld: Cause::Unselected), publish(Cause::Unselected)),
        (facts!(withheld: Cause::Unshared), publish(Cause::Unshared)),
        (facts!(withheld: Cause::Copy, is_build_output), publish(Cause::Copy)),
        (facts!(is_private_copy), publish(Cause::Copy)),
        (facts!(was_secret), publish(Cause::Secret)),
        (facts!(is_unstaged, is_unknown), publish(Cause::Tracked)),
        (facts!(is_unknown), publish(Cause::LostRecords)),
        (facts!(share: ClosedShare::Lost, exists_locally), Skip(Reason::ClosedShare)),
        (facts!(share: ClosedShare::Locked), Skip(Reason::ClosedShare)),
        (facts!(share: ClosedShare::Lost), Skip(Reason::LostShare)),
        (facts!(share: ClosedShare::Duplicate), Skip(Reason::DuplicateShare)),
        (facts!(blocks_own_files, is_own_file), Skip(Reason::BlocksOwnFiles)),
        (facts!(is_own_file, was_secret), Skip(Reason::OwnFile)),
        (facts!(is_paired), Skip(Reason::Paired)),
        (facts!(hides_shares), Skip(Reason::HidesShares)),
        (facts!(is_mountpoint), Skip(Reason::Mountpoint)),
        (facts!(is_special), Skip(Reason::Special)),
        (facts!(is_too_large), Skip(Reason::TooLarge)),
        (facts!(would_select_private, is_unreadable), ask(Doubt::RenameWaits)),
        (facts!(takes_share_path, was_share), ask(Doubt::ShareReplaced)),
        (facts!(takes_share_path), ask(Doubt::SharePath)),
        (facts!(is_unreadable), Skip(Reason::Unreadable)),
        (facts!(has_moved_to_unsynced), ask(Doubt::MovedToUnsynced)),
        (facts!(is_linked_back, has_unsynced_namesake), Sync),
        (facts!(is_deleted), Sync),
        (facts!(is_deleted, is_unlinked_share), ask(Doubt::UnlinkedShare)),
        (facts!(is_deleted, is_linked_back, is_mass_deletion), ask(Doubt::LinkedBack)),
        (facts!(is_deleted, has_unsynced_namesake), ask(Doubt::Namesake)),
        (facts!(is_deleted, is_taken_from_share), ask(Doubt::CheckoutInShare)),
        (facts!(is_deleted, is_mass_deletion), ask(Doubt::MassDeletion)),
    ]
}

#[test]
fn each_row_decides_its_example() {
    let mut rows = BTreeSet::new();
    for (facts, verdict) in examples() {
        assert_eq!(decide(&facts), verdict, "{facts:?}");
        rows.extend(TABLE.iter().position(|(applies, _)| applies(&facts)));
    }
    assert_eq!(Vec::from_iter(rows), Vec::from_iter(0..TABLE.len()));
}

#[test]
fn the_specification_has_each_kind_under_its_question() {
    let page = include_str!("../../../../docs/spec/sync.md");
    for question in TABLE.iter().filter_map(|(_, verdict)| verdict.question()) {
        let kind = format!("`{}`", question.kind());
        let topic = question.topic().to_string();
        assert!(page.lines().any(|row| row.contains(&kind) && row.contains(&topic)), "{kind}: {topic}");
    }
}
