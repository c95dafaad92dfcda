//! Predicts numbered names such as `frame_0041.png`, `frame_0042.png`. Most large directories are written and read in
//! such an order, which is unrelated to listing order.

use proto::Name;
use std::cmp::Reverse;
use std::collections::VecDeque;
use std::iter::successors;

/// The interleaved series tracked per directory, such as images and their labels, or several workers.
const MAX_SERIES: usize = 8;
/// The largest step from one number to the next.
const MAX_STEP: u64 = 1024;
/// The most names per request.
const MAX_BATCH: usize = 512;

/// The position of the number in a name, and its increment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Step {
    prefix_len: usize,
    suffix_len: usize,
    by: u64,
}

impl Step {
    /// The step that turns `from` into `to`, if any.
    fn between(from: &Name, to: &Name) -> Option<Step> {
        let (one, other) = (from.as_bytes(), to.as_bytes());
        let same = one.iter().zip(other).take_while(|(one, other)| one == other).count();
        let prefix_len = same - one[..same].iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
        let suffix_len = one[prefix_len..].iter().skip_while(|byte| byte.is_ascii_digit()).count();
        let place = Step { prefix_len, suffix_len, by: 0 };
        let by = place.number(to)?.checked_sub(place.number(from)?).filter(|by| (1..=MAX_STEP).contains(by))?;
        Some(Step { by, ..place }).filter(|step| step.after(from).as_ref() == Some(to))
    }

    fn number(self, name: &Name) -> Option<u64> {
        let digits = name.as_bytes().get(self.prefix_len..name.as_bytes().len().checked_sub(self.suffix_len)?)?;
        str::from_utf8(digits).ok()?.parse().ok()
    }

    /// The next name. Its number has at least as many digits.
    fn after(self, name: &Name) -> Option<Name> {
        let number = self.number(name)?.checked_add(self.by)?;
        let (prefix, rest) = name.as_bytes().split_at(self.prefix_len);
        let width = rest.len() - self.suffix_len;
        Name::new(&[prefix, format!("{number:0width$}").as_bytes(), &rest[width..]].concat()).ok()
    }
}

#[derive(Debug)]
struct Run {
    last: Name,
    step: Option<Step>,
    /// How many consecutive names have followed `step`.
    steps: usize,
    /// The number of names after `last` that are already requested.
    ahead: usize,
}

impl Run {
    /// The run extended by `name`, if a step leads there.
    fn advance(&self, name: &Name) -> Option<Run> {
        let step = Some(Step::between(&self.last, name)?);
        let (steps, ahead) = if step == self.step { (self.steps + 1, self.ahead.saturating_sub(1)) } else { (1, 0) };
        Some(Run { last: name.clone(), step, steps, ahead })
    }

    /// How many names to prefetch. It grows with the run, so waste stays within a small multiple of the lookups.
    fn batch(&self) -> usize {
        (4 * self.steps).min(MAX_BATCH)
    }
}

/// The recent runs of lookups in a directory, newest first.
#[derive(Debug, Default)]
pub struct Series(VecDeque<Run>);

impl Series {
    pub fn record_lookup(&mut self, name: &Name) {
        if self.0.iter().any(|run| run.last == *name) {
            return;
        }
        let followed = self.0.iter().enumerate().filter_map(|(at, run)| Some((at, run.advance(name)?)));
        // If a name has two numbers, the last is usually the counter.
        let best = followed.min_by_key(|(_, next)| (Reverse(next.steps), next.step.map(|step| step.suffix_len)));
        // Keep the old run until the series is established, because its name may start another series.
        if let Some((at, _)) = best.as_ref().filter(|(_, next)| next.steps >= MAX_SERIES) {
            self.0.remove(*at);
        }
        let next = best.map_or_else(|| Run { last: name.clone(), step: None, steps: 0, ahead: 0 }, |(_, next)| next);
        self.0.truncate(MAX_SERIES - 1);
        self.0.push_front(next);
    }

    /// Whether the latest run has at least `steps` steps and few prefetched names left.
    pub fn is_due(&self, steps: u32) -> bool {
        self.0.front().is_some_and(|run| run.steps >= steps as usize && run.ahead <= run.batch() / 2)
    }

    /// Returns the next names of the latest run, and marks them as requested.
    pub fn next_request(&mut self) -> Vec<Name> {
        let Some(run @ &mut Run { step: Some(step), .. }) = self.0.front_mut() else { return Vec::new() };
        let names =
            successors(step.after(&run.last), |name| step.after(name)).skip(run.ahead).take(run.batch()).collect();
        run.ahead += run.batch();
        names
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn name(name: &str) -> Name {
        Name::new(name.as_bytes()).expect("a name")
    }

    /// Returns the number of lookups that were not prefetched, and the number of wasted prefetches.
    fn missed(names: impl Iterator<Item = String>) -> (usize, usize) {
        let (mut series, mut requested, mut missed) = (Series::default(), BTreeSet::new(), 0);
        for name in names.map(|text| name(&text)) {
            missed += usize::from(!requested.remove(&name));
            // The kernel may look a name up twice.
            (0..2).for_each(|_| series.record_lookup(&name));
            if series.is_due(3) {
                requested.extend(series.next_request());
            }
        }
        (missed, requested.len())
    }

    #[test]
    fn the_changing_number_is_extrapolated() {
        let third = |first, second| Step::between(&name(first), &name(second))?.after(&name(second));
        for [first, second, next] in
            [["8", "9", "10"], ["a9", "a10", "a11"], ["x2_0090.mp4", "x2_0095.mp4", "x2_0100.mp4"]]
        {
            assert_eq!(third(first, second), Some(name(next)));
        }
        let largest = ["18446744073709551614", "18446744073709551615"];
        for [first, second] in
            [["a", "b"], ["a2", "a1"], ["1.a", "2.b"], ["1.long", "2"], ["1", "+2"], ["1", "5000"], largest]
        {
            assert_eq!(third(first, second), None, "{first} {second}");
        }
    }

    #[test]
    fn interleaved_series_are_each_followed() {
        let (one, wasted) = missed((0..5000).map(|number| format!("file{number}")));
        assert!(one == 4 && wasted <= MAX_BATCH * 3 / 2, "{one} {wasted}");
        assert_eq!(missed((0..5000).map(|number| format!("{}.{}", number / 2, ["png", "txt"][number % 2]))).0, 8);
        assert!(missed((0..5000).map(|number| format!("{}-{}", number % 4, number / 4))).0 <= 20);
    }

    #[test]
    fn random_lookups_prefetch_nothing() {
        assert_eq!(missed((0..5000_u64).map(|number| format!("file{}", number * number % 99_991))), (5000, 0));
    }
}
