//! Walks a tree with many requests in flight, so that it takes a round trip per level instead of per entry.
//!
//! The caller defines the nodes: entries of one tree, pairs from two, or ended names. Visits run in any order, each after
//! its parent's. Their outputs arrive in the order of a sequential depth-first walk.
//!
//! The earliest waiting node starts first. Memory therefore grows with the size of directories, not with their number.

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use indicatif::ProgressBar;
use std::collections::{BTreeMap, BTreeSet};
use tokio::task::coop::{consume_budget, unconstrained};

/// The most concurrent visits: enough to keep the server busy over a long link.
pub const VISITS_IN_FLIGHT: usize = 1024;
/// Once this many outputs wait for a slow visit, only nodes that precede them in depth-first order may start.
const MAX_HELD_OUTPUTS: usize = 16_384;

/// The result of visiting a node of type `N`.
pub struct Visited<N, T> {
    pub output: Option<T>,
    pub children: Vec<N>,
}

impl<N, T> Visited<N, T> {
    pub fn leaf(output: Option<T>) -> Self {
        Visited { output, children: Vec::new() }
    }
}

/// Visits `roots` and all their descendants. The first error cancels the running visits.
///
/// `progress` counts the visits. Its length grows by the children, so it should already include the roots.
pub async fn walk<N, T, E, F: Future<Output = Result<Visited<N, T>, E>>>(
    roots: Vec<N>,
    progress: &ProgressBar,
    mut visit: impl FnMut(N) -> F,
    mut emit: impl FnMut(T) -> Result<(), E>,
) -> Result<(), E> {
    let mut frontier = Frontier { waiting: BTreeMap::new(), running: BTreeSet::new(), held: BTreeMap::new() };
    frontier.finish(Rank::new(), Visited { output: None, children: roots });
    let mut visits = FuturesUnordered::new();
    loop {
        while let Some((rank, node)) = frontier.start() {
            // A used-up budget would make Tokio poll every visit in vain, so this loop yields instead.
            visits.push(unconstrained(visit(node)).map(move |visited| (rank, visited)));
        }
        consume_budget().await;
        let Some((rank, visited)) = visits.next().await else { return Ok(()) };
        let visited = visited?;
        if !visited.children.is_empty() {
            progress.inc_length(visited.children.len() as u64);
        }
        progress.inc(1);
        frontier.finish(rank, visited);
        while let Some(output) = frontier.next_output() {
            emit(output)?;
        }
    }
}

/// A [`walk`] that returns all its outputs.
pub async fn gather<N, T, E, F: Future<Output = Result<Visited<N, T>, E>>>(
    roots: Vec<N>,
    progress: &ProgressBar,
    visit: impl FnMut(N) -> F,
) -> Result<Vec<T>, E> {
    let mut outputs = Vec::new();
    let add = |output| {
        outputs.push(output);
        Ok(())
    };
    walk(roots, progress, visit, add).await?;
    Ok(outputs)
}

/// The index among its siblings of each ancestor and of the node itself. Ranks sort in depth-first order.
type Rank = Vec<usize>;

/// A walk's waiting and running nodes, and the outputs that wait for earlier ones.
struct Frontier<N, T> {
    /// Runs of siblings, by the rank of the first. None is empty.
    waiting: BTreeMap<Rank, std::vec::IntoIter<N>>,
    running: BTreeSet<Rank>,
    held: BTreeMap<Rank, T>,
}

impl<N, T> Frontier<N, T> {
    fn start(&mut self) -> Option<(Rank, N)> {
        let first = self.waiting.first_entry().filter(|_| self.running.len() < VISITS_IN_FLIGHT)?;
        if self.held.len() >= MAX_HELD_OUTPUTS && self.held.keys().next() < Some(first.key()) {
            return None;
        }
        let (rank, mut siblings) = first.remove_entry();
        let node = siblings.next().expect("no run is empty");
        if !siblings.as_slice().is_empty() {
            let mut next = rank.clone();
            *next.last_mut().expect("a node has an index") += 1;
            self.waiting.insert(next, siblings);
        }
        self.running.insert(rank.clone());
        Some((rank, node))
    }

    fn finish(&mut self, rank: Rank, Visited { output, children }: Visited<N, T>) {
        self.running.remove(&rank);
        if !children.is_empty() {
            self.waiting.insert([&rank[..], &[0]].concat(), children.into_iter());
        }
        self.held.extend(output.map(|output| (rank, output)));
    }

    fn next_output(&mut self) -> Option<T> {
        let first = self.held.first_entry()?;
        let mut unfinished = self.running.first().into_iter().chain(self.waiting.keys().next());
        unfinished.all(|rank| first.key() < rank).then(|| first.remove())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use std::time::Duration;
    use tokio::time::{Instant, sleep};

    /// Walks a full tree and checks the order. Returns the seconds taken, and how far the visits ran ahead of the output.
    async fn measure(fan_out: usize, depth: u32, delay_secs: fn(&[usize]) -> u64) -> (u64, usize) {
        let (start, started, progress) = (Instant::now(), Cell::new(0), ProgressBar::hidden());
        let (mut outputs, mut most_ahead) = (Vec::new(), 0);
        let visit = |node: Rank| {
            started.set(started.get() + 1);
            async move {
                sleep(Duration::from_secs(delay_secs(&node))).await;
                let count = if node.len() < depth as usize { fan_out } else { 0 };
                let children = (0..count).map(|index| [&node[..], &[index]].concat()).collect();
                Ok::<_, ()>(Visited { output: Some(node), children })
            }
        };
        let emit = |node| {
            most_ahead = most_ahead.max(started.get() - outputs.len());
            outputs.push(node);
            Ok(())
        };
        walk(vec![Rank::new()], &progress, visit, emit).await.unwrap();
        let nodes: usize = (0..=depth).map(|level| fan_out.pow(level)).sum();
        assert_eq!((outputs.len(), progress.position()), (nodes, nodes as u64));
        assert!(outputs.is_sorted_by(|a, b| a < b));
        (start.elapsed().as_secs(), most_ahead)
    }

    #[tokio::test(start_paused = true)]
    async fn a_walk_waits_once_per_level_or_full_window() {
        assert_eq!(measure(3, 4, |_| 1).await.0, 5);
        assert!(measure(10, 4, |_| 1).await.0 <= 5 + 11_111 / VISITS_IN_FLIGHT as u64);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_visit_changes_no_order_and_bounds_the_lookahead() {
        let (secs, ahead) = measure(30, 3, |node| if node == [0] { 1000 } else { 1 }).await;
        assert!((MAX_HELD_OUTPUTS..MAX_HELD_OUTPUTS + 4 * VISITS_IN_FLIGHT).contains(&ahead), "{ahead}");
        assert!(secs < 1100, "{secs}");
    }

    #[tokio::test]
    async fn an_error_ends_the_walk_without_waiting_for_earlier_visits() {
        let visit = |fails: bool| async move {
            if fails { Err::<Visited<bool, ()>, _>("refused") } else { std::future::pending().await }
        };
        assert_eq!(walk(vec![false, true], &ProgressBar::hidden(), visit, Ok).await, Err("refused"));
    }
}
