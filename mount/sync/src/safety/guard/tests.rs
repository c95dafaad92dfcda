//! The guard's decisions, on a clock that the tests advance.

use super::*;

fn files(dir: &str, count: u64) -> Paths {
    (0..count).map(|file| (format!("{dir}/{file}").as_str().into(), Deletion::File)).collect()
}

fn admits(guard: &mut Guard, count: u64, total: u64, now: Instant) -> bool {
    guard.admit(|_| true, files("d", count), Some(total), now).len() as u64 == count
}

/// Scans only these paths, twice. Returns how many may run.
fn confirm(guard: &mut Guard, found: &Paths, total: u64, now: Instant) -> usize {
    let scan = |now| guard.admit(|path| found.contains_key(path), found.clone(), Some(total), now).len();
    [now, now + CONFIRM_AFTER].map(scan).iter().sum()
}

#[test]
fn deletions_need_a_second_scan_and_a_plausible_number() {
    let plausible = [(1, 1), (10, 11), (11, 22), (1000, 9000)];
    for (files, total) in plausible.into_iter().chain([(2, 2), (11, 21), (1001, 9000)]) {
        let (guard, now) = (&mut Guard::default(), Instant::now());
        assert!(!admits(guard, files, total, now));
        assert_eq!(admits(guard, files, total, now + CONFIRM_AFTER), plausible.contains(&(files, total)));
    }
}

#[test]
fn a_long_round_does_not_confirm_new_deletions() {
    let (guard, now) = (&mut Guard::default(), Instant::now());
    assert!(!admits(guard, 1, 100, now) && !admits(guard, 3, 100, now + MAX_WAIT));
    assert_eq!(guard.pending().count(), 2);
}

#[test]
fn slow_deletions_add_up_and_stay_held() {
    let (guard, now) = (&mut Guard::default(), Instant::now());
    assert_eq!(confirm(guard, &files("earlier", 45), 100, now), 45);
    assert!(!admits(guard, 6, 55, now) && !admits(guard, 6, 55, now + 2 * WINDOW));
    assert_eq!(guard.held_files(), 6);
}

#[test]
fn a_hold_covers_only_its_own_deletions() {
    let (guard, now) = (&mut Guard::default(), Instant::now());
    let mut burst = files("d", 60);
    burst.insert("db-journal".into(), Deletion::Routine);
    assert_eq!(confirm(guard, &burst, 100, now), 1);
    let restarted = &mut Guard::new(guard.held().clone(), 60);
    for guard in [guard, restarted] {
        assert_eq!(confirm(guard, &files("later", 3), 99, now), 3);
        assert_eq!(confirm(guard, &Paths::from([("d".into(), Deletion::Uncounted)]), 96, now), 0);
        assert_eq!((guard.held_files(), guard.due()), (60, None));
    }
}

#[test]
fn the_rest_of_a_mass_deletion_joins_the_hold() {
    let (guard, now) = (&mut Guard::default(), Instant::now());
    assert!(!admits(guard, 1001, 9000, now));
    assert_eq!(confirm(guard, &files("same burst", 2), 9000, now), 0);
    let slow = (0..50).map(|dir| confirm(guard, &files(&format!("d/slow{dir}"), 1), 9000, now));
    assert_eq!(slow.sum::<usize>(), FEW_FILES as usize);
    assert_eq!(confirm(guard, &files("elsewhere", 50), 9000, now), 50);
}

#[test]
fn temporary_files_do_not_add_up() {
    let (guard, now) = (&mut Guard::default(), Instant::now());
    for job in 0..50 {
        let found = files(&job.to_string(), 1);
        guard.added(&Vec::from_iter(found.keys()));
        assert_eq!(confirm(guard, &found, 2, now), 1);
    }
}

#[test]
fn a_hold_survives_an_upgrade_and_a_rename() {
    let (guard, now) = (&mut Guard::new(Paths::new(), 3), Instant::now());
    assert_eq!(confirm(guard, &files("old", 3), 100, now), 0);
    guard.renaming(&"old".into(), &"d".into());
    assert!(!admits(guard, 3, 100, now) && !admits(guard, 3, 100, now + WINDOW));
    assert_eq!(guard.held_files(), 3);
}

#[test]
fn a_slow_removal_is_judged_as_a_whole() {
    for (pause_ms, most_deleted) in [(100, 0), (1000, 3)] {
        let (guard, start, mut deleted) = (&mut Guard::default(), Instant::now(), BTreeSet::new());
        for count in 1..=160 {
            let mut found = files("d", count);
            found.retain(|path, _| !deleted.contains(path));
            let (total, now) = (200 - deleted.len() as u64, start + Duration::from_millis(pause_ms * count));
            for now in [now, now + Duration::from_millis(pause_ms / 2)] {
                deleted.extend(guard.admit(|_| true, found.clone(), Some(total), now));
            }
        }
        assert!(deleted.len() <= most_deleted && guard.held_files() > 100, "{deleted:?}");
    }
}
