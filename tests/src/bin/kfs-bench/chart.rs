//! Draws kfs's ratios to its peers as an SVG bar chart on a logarithmic axis.
//!
//! The input is Markdown. In a table column named `vs PEER`, each cell that starts with a ratio such as `2.7x` counts.
//! A row gets one bar, for its fastest peer, and the bars are grouped under their headings.

use crate::table::number;
use anyhow::{Context, Result, ensure};
use std::fmt::Write;
use std::path::PathBuf;

const WIDTH: f64 = 760.0;
const LABELS_END: f64 = 300.0;
/// The axis leaves room for a bar's text on its right.
const AXIS: std::ops::Range<f64> = 320.0..640.0;
const ROWS_TOP: f64 = 54.0;
const ROW_HEIGHT: f64 = 19.0;
/// The chart has its own background, because a page's theme can differ from the browser's.
const STYLE: &str = "text{font:12px sans-serif;fill:#1f2328}.page{fill:#fff}line{stroke:#888}\
    .faster{fill:#2f81d6}.slower{fill:#d9730d}.heading text{font-weight:bold}\
    @media(prefers-color-scheme:dark){text{fill:#e6edf3}.page{fill:#0d1117}}";

#[derive(clap::Args)]
pub struct ChartArgs {
    /// A Markdown file whose tables have columns named `vs PEER`.
    file: PathBuf,
    /// Use only the tables directly under this heading. May be given several times.
    #[arg(long = "section", value_name = "HEADING")]
    sections: Vec<String>,
}

struct Bar<'a> {
    section: &'a str,
    workload: &'a str,
    peer: &'a str,
    ratio: f64,
}

pub fn print(ChartArgs { file, sections }: &ChartArgs) -> Result<()> {
    let text = std::fs::read_to_string(file).with_context(|| format!("cannot read {file:?}"))?;
    let mut bars = parse(&text)?;
    for section in sections {
        ensure!(bars.iter().any(|bar| bar.section == section), "{file:?} has no ratios under the heading {section:?}");
    }
    bars.retain(|bar| sections.is_empty() || sections.iter().any(|section| section == bar.section));
    ensure!(!bars.is_empty(), "{file:?} has no ratios; a table needs a column named `vs PEER`");
    for group in bars.chunk_by_mut(is_same_section) {
        group.sort_by(|one, other| other.ratio.total_cmp(&one.ratio));
    }
    print!("{}", draw(&bars)?);
    Ok(())
}

fn is_same_section(one: &Bar<'_>, other: &Bar<'_>) -> bool {
    one.section == other.section
}

fn parse(text: &str) -> Result<Vec<Bar<'_>>> {
    let (mut bars, mut section, mut header) = (Vec::new(), "", Vec::new());
    for line in text.lines() {
        if line.starts_with('#') {
            section = line.trim_start_matches('#').trim();
        }
        let Some(row) = line.strip_prefix('|') else {
            header.clear();
            continue;
        };
        let cells = Vec::from_iter(row.split('|').map(str::trim));
        if header.is_empty() {
            header = cells;
            continue;
        }
        let mut candidates = Vec::new();
        for (&title, cell) in header.iter().zip(&cells).filter(|(_, cell)| cell.contains(char::is_numeric)) {
            let Some(peer) = title.strip_prefix("vs ") else { continue };
            let ratio =
                parse_ratio(cell).with_context(|| format!("{cell:?} is not a ratio such as 0.5x, in: {line}"))?;
            candidates.push(Bar { section, workload: without_unit(cells[0]), peer, ratio });
        }
        bars.extend(candidates.into_iter().min_by(|one, other| one.ratio.total_cmp(&other.ratio)));
    }
    Ok(bars)
}

fn parse_ratio(cell: &str) -> Option<f64> {
    let ratio: f64 = cell.trim_start_matches('*').split_once('x')?.0.parse().ok()?;
    (ratio.is_finite() && ratio > 0.0).then_some(ratio)
}

fn without_unit(workload: &str) -> &str {
    match workload.rsplit_once(' ') {
        Some((name, unit))
            if name.ends_with(',') && (unit.ends_with("/s") || ["s", "ms", "us", "µs"].contains(&unit)) =>
        {
            name.trim_end_matches(',')
        }
        _ => workload,
    }
}

fn draw(bars: &[Bar<'_>]) -> Result<String> {
    const TITLE: &str = "Speed of kfs relative to the fastest peer measured (log scale; above 1x, kfs is faster)";
    let exponents = || bars.iter().map(|bar| bar.ratio.log10());
    let (least, most) = (exponents().fold(-1.0, f64::min), exponents().fold(1.0, f64::max));
    let x_of = |ratio: f64| (AXIS.start + (ratio.log10() - least) / (most - least) * (AXIS.end - AXIS.start)).round();
    let bottom = ROWS_TOP + ROW_HEIGHT * (bars.len() + bars.chunk_by(is_same_section).count()) as f64;
    let (mut svg, height) = (String::new(), bottom + 8.0);
    writeln!(
        svg,
        r#"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}">"#
    )?;
    writeln!(svg, "<title>{TITLE}</title>\n<style>{STYLE}</style>")?;
    writeln!(svg, r#"<rect class="page" width="{WIDTH}" height="{height}" rx="6"/>"#)?;
    svg += &text(WIDTH / 2.0, 22.0, "middle", TITLE);
    for exponent in least.ceil() as i32..=most.floor() as i32 {
        let tick = 10_f64.powi(exponent);
        let (x, opacity) = (x_of(tick), if exponent == 0 { 1.0 } else { 0.25 });
        writeln!(svg, r#"<line x1="{x}" x2="{x}" y1="{ROWS_TOP}" y2="{bottom}" opacity="{opacity}"/>"#)?;
        svg += &text(x, ROWS_TOP - 6.0, "middle", &format!("{tick}x"));
    }
    let (mut y, mut section) = (ROWS_TOP + 3.0, None);
    for bar in bars {
        if section.replace(bar.section) != Some(bar.section) {
            writeln!(svg, r#"<g class="heading">{}</g>"#, text(12.0, y + 11.0, "start", bar.section))?;
            y += ROW_HEIGHT;
        }
        let (left, right) = (x_of(bar.ratio.min(1.0)), x_of(bar.ratio.max(1.0)));
        let class = if bar.ratio < 1.0 { "slower" } else { "faster" };
        svg += &text(LABELS_END, y + 11.0, "end", bar.workload);
        writeln!(svg, r#"<rect class="{class}" x="{left}" y="{y}" width="{}" height="13"/>"#, right - left)?;
        svg += &text(right + 5.0, y + 11.0, "start", &format!("{}x {}", number(bar.ratio), bar.peer));
        y += ROW_HEIGHT;
    }
    Ok(svg + "</svg>\n")
}

fn text(x: f64, y: f64, anchor: &str, markdown: &str) -> String {
    let escaped = markdown.replace(['`', '*'], "").replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    format!("<text x=\"{x}\" y=\"{y}\" text-anchor=\"{anchor}\">{escaped}</text>\n")
}
