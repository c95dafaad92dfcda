//! Times select the right version after a broker's clock was wrong.

use super::*;

const HOUR_MS: i64 = 3_600_000;
const YEAR_MS: i64 = 365 * 24 * HOUR_MS;

/// A file whose size counts its edits, and the size that it had at some true times.
struct Edits {
    user: User,
    ino: Ino,
    size: u32,
    expected: Vec<(Time, u32)>,
}

impl Edits {
    fn new() -> Edits {
        let mut user = User::new();
        let mut edits = Edits { ino: user.file("doc", 1), user, size: 1, expected: Vec::new() };
        edits.edit_with_right_clock();
        edits
    }

    fn edit(&mut self) {
        self.user.world.pass_ms(2000);
        self.size += 1;
        self.user.change(write(self.ino, 0, self.size, 4));
    }

    fn edit_with_right_clock(&mut self) {
        self.edit();
        self.remember();
    }

    fn remember(&mut self) {
        self.user.world.pass_ms(2000);
        self.expected.push((self.user.world.now(), self.size));
    }

    fn edit_with_skew(&mut self, skew_ms: i64) {
        self.user.world.append_ms += skew_ms;
        (0..10).for_each(|_| self.edit());
        self.user.world.append_ms -= skew_ms;
    }

    fn check(&mut self) {
        for (time, size) in self.expected.clone() {
            let mark = self.user.mark(When::Time(time));
            let shown = self.user.view(Some(mark), View::Extents { ino: self.ino, from: 0, limit: 1 });
            let Ok(Outcome::Extents { attr, .. }) = shown else { panic!("{shown:?}") };
            assert_eq!(attr.size, u64::from(size), "at {time:?}");
        }
    }
}

#[test]
fn a_clock_that_was_ahead_hides_and_expires_no_version() {
    for skew_ms in [60_000, HOUR_MS, YEAR_MS] {
        // A query sets a mark, which changes how the next edit is marked.
        for queries_early in [false, true] {
            let mut edits = Edits::new();
            for _ in 0..3 {
                edits.edit_with_skew(skew_ms);
                edits.remember();
                if queries_early {
                    edits.check();
                }
                (0..2).for_each(|_| edits.edit_with_right_clock());
            }
            edits.check();
            // The true time passes the wrong dates.
            edits.user.world.append_ms += 2 * skew_ms;
            edits.remember();
            edits.edit_with_right_clock();
            edits.check();
        }
    }
}

#[test]
fn a_clock_that_was_behind_hides_no_earlier_version() {
    for skew_ms in [HOUR_MS, YEAR_MS] {
        let mut edits = Edits::new();
        edits.edit_with_right_clock();
        edits.edit();
        edits.edit_with_skew(-skew_ms);
        edits.remember();
        (0..2).for_each(|_| edits.edit_with_right_clock());
        edits.check();
    }
}

#[test]
fn a_clock_may_be_ahead_from_the_start() {
    let mut edits = Edits::new();
    edits.expected.clear();
    edits.user.world.append_ms -= YEAR_MS;
    edits.remember();
    (0..3).for_each(|_| edits.edit_with_right_clock());
    edits.check();
}
