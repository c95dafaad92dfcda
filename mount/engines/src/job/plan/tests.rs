//! Tests of the planner's rules.

use super::Action::{Create, Delete, Displace, Equal, Merge, Refuse, Replace, ReplaceNewer, Skip, Spare};
use super::*;

const FILE: Facts =
    Facts { kind: Kind::File, mode: 0o644, mtime: Time { secs: 10, nanos: 0 }, bytes: 1, is_top: false };
const NEWER: Facts = Facts { mtime: Time { secs: 10, nanos: 1 }, ..FILE };
const DIR: Facts = Facts { kind: Kind::Dir, mode: 0o755, bytes: 0, ..FILE };
const LINK: Facts = Facts { kind: Kind::Symlink, mode: 0o777, bytes: 0, ..FILE };
const FIFO: Facts = Facts { kind: Kind::Special, bytes: 0, ..FILE };

const COPY: Policy = Policy {
    existing: Existing::Replace,
    extras: Extras::Keep,
    keeps_newer: false,
    preserves: false,
    is_exact: false,
    local_umask: None,
    skips_folders: false,
    is_shallow: false,
};
const GET: Policy = Policy { local_umask: Some(0o022), ..COPY };
const UPDATE: Policy = Policy { existing: Existing::Update, ..COPY };
const MIRROR: Policy = Policy { extras: Extras::DeleteLast, preserves: true, ..UPDATE };
const RESTORE: Policy = Policy { extras: Extras::DeleteFirst, is_exact: true, ..UPDATE };

#[test]
fn a_free_name_is_created_and_directories_merge_under_every_policy() {
    for policy in policies() {
        for source in [FILE, DIR, LINK, FIFO] {
            assert_eq!(policy.decide(&source, None, false, false), Create, "{policy:?}");
        }
        assert_eq!(policy.decide(&DIR, Some(&DIR), true, false), Merge, "{policy:?}");
    }
}

#[test]
fn only_a_job_that_deletes_removes_a_directory_and_a_careful_one_replaces_nothing() {
    let all = [FILE, NEWER, DIR, LINK, FIFO];
    for policy in policies() {
        for (source, target) in all.iter().flat_map(|source| all.iter().map(move |target| (source, target))) {
            let action = policy.decide(source, Some(target), false, false);
            let case = format!("{policy:?}: {source:?} over {target:?}");
            let is_lost = matches!(action, Replace | ReplaceNewer | Displace);
            assert!(!(is_lost && matches!(policy.existing, Existing::Skip | Existing::Refuse)), "{case}");
            assert!(!(is_lost && target.is_dir()) || action == Displace && policy.deletes(), "{case}");
        }
    }
}

#[test]
fn an_existing_file_follows_the_policy() {
    let differs = Refuse(Obstacle::Differs);
    // The actions for other content, and for the same.
    for (policy, target, expected) in [
        (COPY, NEWER, [Replace, Replace]),
        (Policy { existing: Existing::Skip, ..COPY }, FILE, [Skip, Skip]),
        (Policy { existing: Existing::Refuse, ..COPY }, FILE, [differs, Equal]),
        (Policy { keeps_newer: true, ..COPY }, FILE, [Replace, Replace]),
        (Policy { keeps_newer: true, ..MIRROR }, NEWER, [Skip, Skip]),
        (UPDATE, FILE, [Replace, Equal]),
        (UPDATE, NEWER, [ReplaceNewer, Equal]),
        (UPDATE, Facts { kind: Kind::Symlink, ..NEWER }, [Replace, Equal]),
        (MIRROR, NEWER, [ReplaceNewer, Equal]),
        (RESTORE, NEWER, [Replace, Equal]),
        (GET, FIFO, [Refuse(Obstacle::IsSpecial); 2]),
        (COPY, FIFO, [Replace, Replace]),
    ] {
        let actions = [false, true].map(|is_equal| policy.decide(&FILE, Some(&target), false, is_equal));
        assert_eq!(actions, expected, "{policy:?} over {target:?}");
    }
}

#[test]
fn a_stream_has_no_time_to_compare_or_copy() {
    let policy = Policy { keeps_newer: true, preserves: true, ..UPDATE };
    assert_eq!(policy.decide(&FIFO, Some(&NEWER), true, false), Replace);
    assert_eq!(policy.attributes(Replace, &FIFO, Some(&NEWER)), Attributes::default());
}

#[test]
fn a_mirror_displaces_another_type_unless_the_command_names_it() {
    let [is_dir, not_dir] = [Obstacle::IsDirectory, Obstacle::NotDirectory].map(Refuse);
    // The actions below a source, and for the source itself.
    for (policy, source, target, expected) in [
        (COPY, FILE, DIR, [is_dir, is_dir]),
        (COPY, DIR, FILE, [not_dir, not_dir]),
        (COPY, DIR, LINK, [not_dir, not_dir]),
        (GET, DIR, LINK, [Replace, Replace]),
        (MIRROR, FILE, DIR, [Displace, is_dir]),
        (MIRROR, DIR, FILE, [Displace, not_dir]),
        (Policy { existing: Existing::Skip, ..MIRROR }, FILE, DIR, [Skip, Skip]),
        (RESTORE, FILE, DIR, [Displace, Displace]),
        (RESTORE, DIR, FILE, [Replace, Replace]),
    ] {
        let actions = [false, true].map(|is_named| policy.decide(&source, Some(&target), is_named, false));
        assert_eq!(actions, expected, "{policy:?}: {source:?} over {target:?}");
    }
}

#[test]
fn times_are_copied_on_request_and_for_the_files_that_an_update_writes() {
    let preserve = Policy { preserves: true, ..COPY };
    for (policy, action, source, target, is_copied) in [
        (COPY, Create, FILE, None, false),
        (preserve, Create, FILE, None, true),
        (preserve, Merge, DIR, Some(DIR), true),
        (UPDATE, Replace, FILE, Some(FILE), true),
        (UPDATE, Create, DIR, None, false),
        (UPDATE, Equal, FILE, Some(NEWER), false),
        (MIRROR, Equal, FILE, Some(NEWER), true),
        (MIRROR, Equal, FILE, Some(FILE), false),
    ] {
        let mtime = policy.attributes(action, &source, target.as_ref()).mtime;
        assert_eq!(mtime, is_copied.then_some(source.mtime), "{policy:?}: {action:?} {source:?}");
    }
}

#[test]
fn only_a_mirror_opens_a_target_to_more_users_and_never_its_top() {
    let update = Policy { preserves: true, ..UPDATE };
    let local = Policy { local_umask: Some(0o027), ..MIRROR };
    for (policy, facts, old, new, expected) in [
        (Policy { preserves: true, ..COPY }, FILE, 0o644, 0o600, None),
        (UPDATE, FILE, 0o644, 0o600, None),
        (update, FILE, 0o644, 0o600, Some(0o600)),
        (update, FILE, 0o600, 0o644, None),
        (update, FILE, 0o640, 0o755, Some(0o750)),
        (MIRROR, FILE, 0o600, 0o644, Some(0o644)),
        (MIRROR, LINK, 0o600, 0o777, None),
        (MIRROR, DIR, 0o2700, 0o1755, Some(0o2755)),
        (MIRROR, Facts { is_top: true, ..DIR }, 0o700, 0o755, None),
        (MIRROR, Facts { is_top: true, ..DIR }, 0o755, 0o700, Some(0o700)),
        (local, FILE, 0o604, 0o666, Some(0o644)),
        (local, DIR, 0o755, 0o500, Some(0o700)),
    ] {
        let attributes = policy.attributes(Equal, &Facts { mode: new, ..facts }, Some(&Facts { mode: old, ..facts }));
        assert_eq!(attributes.mode, expected, "{policy:?}: {new:o} over {old:o}");
    }
}

#[test]
fn a_mode_that_was_carried_is_not_changed_again() {
    for policy in policies() {
        for (old, new) in (0..0o1000).step_by(7).flat_map(|old| (0..0o1000).step_by(23).map(move |new| (old, new))) {
            let carry =
                |mode| policy.attributes(Equal, &Facts { mode: new, ..FILE }, Some(&Facts { mode, ..FILE })).mode;
            assert_eq!(carry(old).and_then(carry), None, "{policy:?}: {new:o} over {old:o}");
        }
    }
}

#[test]
fn a_spared_entry_keeps_the_directories_above_it() {
    let steps = [
        step("/t/a", Displace, Some(FILE), Some(DIR)),
        step("/t/a/b", Delete, None, Some(DIR)),
        step("/t/a/b/kept", Spare, None, None),
        step("/t/a/b/other", Delete, None, Some(FILE)),
        step("/t/a/bb", Delete, None, Some(DIR)),
        step("/t/c", Displace, Some(DIR), Some(FILE)),
        step("/t/d", Replace, Some(FILE), Some(FILE)),
    ];
    assert_eq!(paths(vec![removals(&steps)]), ["/t/a/b/other /t/a/bb /t/c"]);
    assert_eq!(Loss::of(&steps, &removals(&steps)), Loss { files: 2, total: 3, needs_consent: false });
}

#[test]
fn a_mirror_needs_consent_for_deletions_that_new_files_do_not_make_up_for() {
    for (deleted, remaining, new, needs_consent) in [
        (0, 0, 0, false),
        (1, 0, 0, true),
        (1, 0, 1, false),
        (4, 0, 2, true),
        (10, 1, 0, false),
        (11, 10, 0, true),
        (11, 11, 0, false),
        (50, 1, 45, false),
        (1000, 2000, 0, false),
        (1001, 2000, 0, true),
    ] {
        let mut steps = vec![step("/t", Merge, Some(DIR), Some(DIR)), step("/t/empty", Delete, None, Some(DIR))];
        steps.extend((0..deleted).map(|_| step("/t/old", Delete, None, Some(FILE))));
        steps.extend((0..remaining).map(|_| step("/t/same", Equal, Some(FILE), Some(FILE))));
        steps.extend((0..new).map(|_| step("/t/new", Create, Some(FILE), None)));
        let expected = Loss { files: deleted, total: deleted + remaining, needs_consent };
        assert_eq!(Loss::of(&steps, &removals(&steps)), expected, "with {new} new files");
    }
}

#[test]
fn directories_are_created_before_their_entries_and_deleted_after_them() {
    let entries = [("./a", DIR), ("./a/b", DIR), ("./a/b/f", FILE), ("/c", DIR), ("/c/d", DIR), ("g", LINK)];
    let steps = entries.map(|(path, facts)| step(path, Delete, None, Some(facts)));
    assert_eq!(paths(bottom_up(steps.iter().collect())), ["./a/b/f g", "./a/b /c/d", "./a /c"]);
    let dirs = steps.iter().filter(|step| step.has_dir_target());
    assert_eq!(paths(top_down(dirs.collect())), ["./a /c", "./a/b /c/d"]);
}

#[test]
fn files_that_free_quota_go_before_those_that_need_it() {
    let sized = |bytes| Some(Facts { bytes, ..FILE });
    let steps = [
        step("new", Create, sized(1), None),
        step("1-to-9", Replace, sized(9), sized(1)),
        step("9-to-8", Replace, sized(8), sized(9)),
        step("5-to-6", Replace, sized(6), sized(5)),
        step("2-to-2", Replace, sized(2), sized(2)),
    ];
    assert_eq!(paths(thriftily(steps.iter().collect())), ["2-to-2 9-to-8", "5-to-6 1-to-9 new"]);
}

fn policies() -> impl Iterator<Item = Policy> {
    let existing = [Existing::Replace, Existing::Update, Existing::Skip, Existing::Refuse];
    let local_mirror = Policy { local_umask: Some(0o027), ..MIRROR };
    let kinds = [COPY, GET, Policy { preserves: true, keeps_newer: true, ..COPY }, MIRROR, local_mirror, RESTORE];
    kinds.into_iter().flat_map(move |policy| existing.map(|existing| Policy { existing, ..policy }))
}

fn step(path: &str, action: Action, source: Option<Facts>, target: Option<Facts>) -> Step<()> {
    Step { path: path.into(), action, source, target, is_in_the_way: false, ends: () }
}

/// One line for each batch.
fn paths(batches: Vec<Vec<&Step<()>>>) -> Vec<String> {
    let line = |batch: Vec<&Step<()>>| Vec::from_iter(batch.iter().map(|step| step.path.to_string_lossy())).join(" ");
    batches.into_iter().map(line).collect()
}
