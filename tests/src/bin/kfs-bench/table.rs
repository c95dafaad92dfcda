//! Collects the figures of several rounds, and prints their medians as a Markdown table that `chart` can read.

use harness::quantile::median;
use std::fmt;

#[derive(Default)]
pub struct Table {
    lines: Vec<Line>,
}

pub struct Line {
    what: String,
    values: Vec<f64>,
    comparisons: Vec<Comparison>,
}

struct Comparison {
    peer: String,
    value: f64,
    ratio: f64,
}

impl Table {
    /// Adds one round's figure to the line named `what`.
    pub fn record(&mut self, what: &str, value: f64) -> &mut Line {
        let index = self.lines.iter().position(|line| line.what == what).unwrap_or(self.lines.len());
        if index == self.lines.len() {
            self.lines.push(Line { what: what.to_owned(), values: Vec::new(), comparisons: Vec::new() });
        }
        self.lines[index].values.push(value);
        &mut self.lines[index]
    }
}

impl Line {
    /// Adds a peer's figure of the same round. A ratio above 1 means that kfs is faster.
    pub fn compare(&mut self, peer: &str, value: f64, ratio: f64) {
        self.comparisons.push(Comparison { peer: peer.to_owned(), value, ratio });
    }

    fn cells_of(&self, peer: &str) -> [String; 2] {
        let rounds = self.comparisons.iter().filter(|round| round.peer == peer);
        let (values, ratios): (Vec<f64>, Vec<f64>) = rounds.map(|round| (round.value, round.ratio)).unzip();
        if values.is_empty() { Default::default() } else { [number(median(values)), with_range(&ratios, "x")] }
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let peers = distinct(self.lines.iter().flat_map(|line| &line.comparisons).map(|round| round.peer.as_str()));
        let mut header = vec!["Median (range)".to_owned(), "kfs".to_owned()];
        header.extend(peers.iter().flat_map(|&peer| [peer.to_owned(), format!("vs {peer}")]));
        let rule = vec!["---".to_owned(); header.len()];
        let mut rows = vec![header, rule];
        for line in &self.lines {
            let mut cells = vec![line.what.clone(), with_range(&line.values, "")];
            cells.extend(peers.iter().flat_map(|peer| line.cells_of(peer)));
            rows.push(cells);
        }
        for row in &rows {
            for (column, cell) in row.iter().enumerate() {
                let width = rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
                write!(f, "| {cell:width$} ")?;
            }
            writeln!(f, "|")?;
        }
        Ok(())
    }
}

/// Removes duplicates, keeping the order of first appearance.
fn distinct<'a>(names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let mut seen = std::collections::BTreeSet::new();
    names.filter(|name| seen.insert(*name)).collect()
}

pub fn number(value: f64) -> String {
    let decimals = usize::from(value.abs() < 100.0) + usize::from(value.abs() < 10.0);
    format!("{value:.decimals$}")
}

pub fn with_range(values: &[f64], unit: &str) -> String {
    let all = || values.iter().copied();
    let [middle, least, most] =
        [median(all()), all().fold(f64::MAX, f64::min), all().fold(f64::MIN, f64::max)].map(number);
    if values.len() == 1 { format!("{middle}{unit}") } else { format!("{middle}{unit} ({least}-{most})") }
}
