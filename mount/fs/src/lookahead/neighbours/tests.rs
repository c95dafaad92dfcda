//! Tests of file prefetching for sequential and random opens.

use super::*;

/// Opens a file and prefetches the due files, numbered from `from`. Returns their count.
fn open(pattern: &mut OpenPattern, (dir, ino): (u64, u64), waited: bool, from: u64) -> u64 {
    let more = pattern.opened(Ino(dir), Ino(ino), waited) as u64;
    pattern.mark_requested(Ino(dir), (from..from + more).map(Ino).collect()).len() as u64
}

#[test]
fn prefetching_grows_with_sequential_opens() {
    let mut pattern = OpenPattern::default();
    assert_eq!([1, 2].map(|ino| open(&mut pattern, (1, ino), true, 0)), [0, 0]);
    let mut end = 4 + open(&mut pattern, (1, 3), true, 4);
    assert_eq!(end, 4 + INITIAL_BATCH as u64);
    for ino in 4..400 {
        assert!(ino < end, "the prefetch came too late");
        end += open(&mut pattern, (1, ino), false, end);
    }
    assert!(end >= 399 + MAX_BATCH as u64 / 2, "{end}");
}

#[test]
fn unpredictable_opens_waste_few_prefetches() {
    let mut pattern = OpenPattern::default();
    let mut requested = 0;
    for ino in 0..10_000 {
        requested += open(&mut pattern, (1 + ino % 7, ino), true, 1_000_000 + requested);
    }
    assert!(requested <= 1000, "{requested}");
    // The same bound holds after a sequential phase.
    let mut pattern = OpenPattern::default();
    let mut end = 4;
    for ino in 1..1000 {
        end += open(&mut pattern, (1, ino), ino < 4, end);
    }
    let before = end;
    for ino in 0..10_000 {
        end += open(&mut pattern, (2, 1_000_000 + ino), true, end);
    }
    assert!(end - before <= 1000, "{}", end - before);
}

#[test]
fn the_score_carries_over_to_the_next_directory() {
    let mut pattern = OpenPattern::default();
    let mut end = 4;
    for ino in 1..40 {
        end += open(&mut pattern, (1, ino), ino < 4, end);
    }
    assert_eq!(open(&mut pattern, (2, 900), true, 901), INITIAL_BATCH as u64, "from the first file on");
    // The first directory keeps its state.
    assert_eq!(open(&mut pattern, (1, 40), false, end), 0, "enough are ahead");
    // Opens of cached files start no prefetch.
    let mut pattern = OpenPattern::default();
    assert!((0..100).all(|ino| open(&mut pattern, (1, ino), false, 0) == 0));
}

#[test]
fn a_single_miss_keeps_the_prediction() {
    let mut pattern = OpenPattern::default();
    for ino in 1..4 {
        open(&mut pattern, (1, ino), true, 4);
    }
    open(&mut pattern, (1, 900), true, 0);
    assert_eq!(pattern.unread.len(), INITIAL_BATCH);
    assert_eq!(open(&mut pattern, (1, 4), false, 1000), 0);
    assert_eq!((pattern.unread.len(), pattern.score), (INITIAL_BATCH - 1, 1));
}

#[test]
fn a_wrong_guess_is_soon_given_up() {
    let mut pattern = OpenPattern::default();
    for ino in 1..3 {
        open(&mut pattern, (1, ino), true, 0);
    }
    assert_eq!(open(&mut pattern, (1, 3), true, 1000), INITIAL_BATCH as u64, "and these are never opened");
    let mut end = 4;
    for ino in 4..100 {
        end = end.max(ino + 1);
        end += open(&mut pattern, (1, ino), ino + 1 == end, end);
    }
    assert!(end > 100 + MAX_BATCH as u64 / 2, "{end}");
}

#[test]
fn following_directories_are_in_depth_first_order() {
    let tree = |dir: Ino| match dir.0 {
        1 => vec![Ino(2), Ino(3), Ino(4)],
        3 => vec![Ino(31), Ino(32)],
        31 => vec![Ino(310)],
        _ => vec![],
    };
    let parent = |dir: Ino| Some(Ino((dir.0 / 10).max(1)));
    assert_eq!(following_dirs(Ino(3), parent, tree), [31, 310, 32, 4].map(Ino));
    assert_eq!(following_dirs(Ino(310), parent, tree), [32, 4].map(Ino));
    assert_eq!(following_dirs(Ino(4), parent, tree), []);
}

/// One directory was moved into the other, whose cached parent is outdated.
#[test]
fn the_search_ends_on_a_cycle_of_cached_parents() {
    let parent = |dir: Ino| Some(Ino(3 - dir.0));
    assert_eq!(following_dirs(Ino(1), parent, |_| vec![]), []);
    let inside = |dir: Ino| vec![Ino(3 - dir.0)];
    assert_eq!(following_dirs(Ino(1), parent, inside).len(), MAX_FOLLOWING_DIRS);
}

#[test]
fn the_order_of_opening_is_noticed() {
    let (listed, made, named) = ([true, false, false], [false, true, false], [false, false, true]);
    let mut order = OrderDetector::default();
    let mut after = |counts: &[[bool; 3]]| {
        counts.iter().for_each(|is_after| order.count(*is_after));
        order.best_key()
    };
    assert_eq!(after(&[named; 4]), SortKey::Listing, "that is too few");
    assert_eq!(after(&[named, listed, [true; 3]]), SortKey::Name);
    // A change of order is detected too.
    assert_eq!(after(&[made; 12]), SortKey::Age);
    assert_eq!(after(&[[false, true, true]; 100]), SortKey::Age, "they are the same");
    assert_eq!(after(&[listed; 12]), SortKey::Listing);
}
