//! What is asked for ahead of programs that open files in turn, and of those that do not.

use super::*;

/// Opens a file, and asks for as many after `from` as are due. Gives how many.
fn open(reads: &mut Reads, (dir, ino): (u64, u64), waited: bool, from: u64) -> u64 {
    let more = reads.opened(Ino(dir), Ino(ino), waited) as u64;
    reads.asks(Ino(dir), (from..from + more).map(Ino).collect()).len() as u64
}

#[test]
fn who_opens_one_file_after_the_other_gets_more_and_more_ahead() {
    let mut reads = Reads::default();
    assert_eq!([1, 2].map(|ino| open(&mut reads, (1, ino), true, 0)), [0, 0]);
    let mut end = 4 + open(&mut reads, (1, 3), true, 4);
    assert_eq!(end, 4 + BATCH_FIRST as u64);
    for ino in 4..400 {
        assert!(ino < end, "it was not asked for in time");
        end += open(&mut reads, (1, ino), false, end);
    }
    assert!(end >= 399 + BATCH_MAX as u64 / 2, "{end}");
}

#[test]
fn who_opens_others_costs_little_more() {
    let mut reads = Reads::default();
    let mut asked = 0;
    for ino in 0..10_000 {
        asked += open(&mut reads, (1 + ino % 7, ino), true, 1_000_000 + asked);
    }
    assert!(asked <= 1000, "{asked}");
    // After a walk too.
    let mut reads = Reads::default();
    let mut end = 4;
    for ino in 1..1000 {
        end += open(&mut reads, (1, ino), ino < 4, end);
    }
    let before = end;
    for ino in 0..10_000 {
        end += open(&mut reads, (2, 1_000_000 + ino), true, end);
    }
    assert!(end - before <= 1000, "{}", end - before);
}

#[test]
fn what_was_learnt_in_one_directory_counts_in_the_next() {
    let mut reads = Reads::default();
    let mut end = 4;
    for ino in 1..40 {
        end += open(&mut reads, (1, ino), ino < 4, end);
    }
    assert_eq!(open(&mut reads, (2, 900), true, 901), BATCH_FIRST as u64, "from the first file on");
    // And where it was left for another one.
    assert_eq!(open(&mut reads, (1, 40), false, end), 0, "enough are ahead");
    // What is known already needs nobody's help.
    let mut reads = Reads::default();
    assert!((0..100).all(|ino| open(&mut reads, (1, ino), false, 0) == 0));
}

#[test]
fn one_file_that_is_none_of_those_ahead_changes_nothing() {
    let mut reads = Reads::default();
    for ino in 1..4 {
        open(&mut reads, (1, ino), true, 4);
    }
    open(&mut reads, (1, 900), true, 0);
    assert_eq!(reads.unread.len(), BATCH_FIRST);
    assert_eq!(open(&mut reads, (1, 4), false, 1000), 0);
    assert_eq!((reads.unread.len(), reads.score), (BATCH_FIRST - 1, 1));
}

#[test]
fn a_wrong_guess_is_soon_given_up() {
    let mut reads = Reads::default();
    for ino in 1..3 {
        open(&mut reads, (1, ino), true, 0);
    }
    assert_eq!(open(&mut reads, (1, 3), true, 1000), BATCH_FIRST as u64, "and these are never opened");
    let mut end = 4;
    for ino in 4..100 {
        end = end.max(ino + 1);
        end += open(&mut reads, (1, ino), ino + 1 == end, end);
    }
    assert!(end > 100 + BATCH_MAX as u64 / 2, "{end}");
}

#[test]
fn what_is_inside_comes_before_what_is_beside_and_above() {
    let tree = |dir: Ino| match dir.0 {
        1 => vec![Ino(2), Ino(3), Ino(4)],
        3 => vec![Ino(31), Ino(32)],
        31 => vec![Ino(310)],
        _ => vec![],
    };
    let parent = |dir: Ino| Some(Ino((dir.0 / 10).max(1)));
    assert_eq!(behind(Ino(3), parent, tree), [31, 310, 32, 4].map(Ino));
    assert_eq!(behind(Ino(310), parent, tree), [32, 4].map(Ino));
    assert_eq!(behind(Ino(4), parent, tree), []);
}

/// One was moved into the other, and of that only where it was before is known.
#[test]
fn directories_that_seem_to_stand_in_each_other_end_the_search() {
    let parent = |dir: Ino| Some(Ino(3 - dir.0));
    assert_eq!(behind(Ino(1), parent, |_| vec![]), []);
    let inside = |dir: Ino| vec![Ino(3 - dir.0)];
    assert_eq!(behind(Ino(1), parent, inside).len(), MAX_BEHIND);
}

#[test]
fn the_order_of_opening_is_noticed() {
    let (listed, made, named) = ([true, false, false], [false, true, false], [false, false, true]);
    let mut order = Order::default();
    let mut after = |counts: &[[bool; 3]]| {
        counts.iter().for_each(|is_behind| order.count(*is_behind));
        order.is()
    };
    assert_eq!(after(&[named; 4]), By::Listing, "that is too few");
    assert_eq!(after(&[named, listed, [true; 3]]), By::Name);
    // And so is another one after it.
    assert_eq!(after(&[made; 12]), By::Age);
    assert_eq!(after(&[[false, true, true]; 100]), By::Age, "they are the same");
    assert_eq!(after(&[listed; 12]), By::Listing);
}
