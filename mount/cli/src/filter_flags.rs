//! The flags with which `put`, `get`, `cp`, `rm` and `compare` select files.

use super::failure::Usage;
use kfs_base::escape::shown;
use kfs_engines::error::{Context, Result, ensure};
use kfs_engines::transfer::Filter;
use kfs_engines::transfer::exclude::Pattern;
use kfs_sys::rate::parse_size_with_unit;
use proto::Time;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

const HEADING: &str = "Filter";
const MAX_PATTERN_FILE_BYTES: u64 = 1 << 20;
const NO_EXCEPTIONS: &str = "exceptions are not supported; remove that rule";
pub(super) const NOTHING_INCLUDED: &str = "--include has selected no file";

#[derive(clap::Args)]
pub(super) struct FilterFlags {
    /// Take only the files that match, or that are in a directory that matches. Can be repeated.
    #[arg(long, help_heading = HEADING, value_name = "GLOB")]
    include: Vec<String>,
    /// Skip files and directories that match, such as '*.tmp' or build/cache, even if they are included. Can be repeated.
    #[arg(long, help_heading = HEADING, value_name = "GLOB", value_parser = parse_exclusion)]
    exclude: Vec<Pattern>,
    /// Read patterns for --exclude from FILE, one per line. `-` is standard input.
    #[arg(long, help_heading = HEADING, value_name = "FILE")]
    pub exclude_from: Vec<PathBuf>,
    /// Take only files of at least this size, such as 100B, 100K or 1.5G.
    #[arg(long, help_heading = HEADING, value_name = "SIZE", value_parser = parse_size_with_unit)]
    min_size: Option<u64>,
    /// Take only files of at most this size.
    #[arg(long, help_heading = HEADING, value_name = "SIZE", value_parser = parse_size_with_unit)]
    max_size: Option<u64>,
    /// Take only files that were last modified at least this long ago, such as 30s, 5m or 7d.
    #[arg(long, help_heading = HEADING, value_name = "TIME", value_parser = parse_age)]
    pub min_age: Option<Duration>,
    /// Take only files that were last modified at most this long ago.
    #[arg(long, help_heading = HEADING, value_name = "TIME", value_parser = parse_age)]
    max_age: Option<Duration>,
}

impl FilterFlags {
    pub fn read(&self) -> Result<Filter> {
        // In rsync, the first rule that matches wins. Its idiom would select all files here, or none.
        let excludes_all = self.exclude.iter().any(Pattern::is_wildcard);
        ensure!(
            self.include.iter().all(|glob| glob != "*/" && !excludes_all),
            Usage(
                "--include searches all directories and skips all other files; omit --include '*/' and --exclude '*'"
            )
        );
        ensure!(self.min_size <= self.max_size.or(self.min_size), Usage("--min-size exceeds --max-size; swap them"));
        ensure!(self.min_age <= self.max_age.or(self.min_age), Usage("--min-age exceeds --max-age; swap them"));
        let include =
            |glob: &String| parse_rule(glob, "+ ").with_context(|| format!("invalid --include {}", shown(glob)));
        let mut exclude = self.exclude.clone();
        for file in &self.exclude_from {
            exclude
                .extend(read_patterns(file).with_context(|| format!("cannot read the patterns in {}", shown(file)))?);
        }
        Ok(Filter {
            include: self.include.iter().map(include).collect::<Result<_>>()?,
            exclude,
            min_bytes: self.min_size,
            max_bytes: self.max_size,
            min_mtime: self.max_age.map(time_ago),
            max_mtime: self.min_age.map(time_ago),
        })
    }
}

/// Takes the files of rsync and rclone too, unless they have rules that include.
fn read_patterns(file: &Path) -> Result<Vec<Pattern>> {
    let text = kfs_base::text::read(kfs_base::text::open_or_stdin(file)?, MAX_PATTERN_FILE_BYTES)?;
    ensure!(!text.contains('\0'), "it contains NUL bytes; save it as UTF-8");
    let parse = |line: &str| {
        ensure!(!line.starts_with('!'), "{NO_EXCEPTIONS}");
        parse_exclusion(line)
    };
    let rules =
        (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty() && !line.trim().starts_with(['#', ';']));
    // rclone trims a line, and rsync does not.
    let readings = rules.flat_map(|(number, line)| BTreeSet::from([(number, line), (number, line.trim())]));
    readings.map(|(number, line)| parse(line).with_context(|| format!("line {number}"))).collect()
}

fn parse_exclusion(text: &str) -> Result<Pattern> {
    parse_rule(text, "- ")
}

/// In rsync, `- ` before a pattern excludes, and `+ ` includes.
fn parse_rule(text: &str, sign: &str) -> Result<Pattern> {
    let pattern = text.strip_prefix(sign);
    ensure!(pattern.is_some() || !text.starts_with("+ ") && !text.starts_with("- "), "{NO_EXCEPTIONS}");
    pattern.unwrap_or(text).parse()
}

fn parse_age(text: &str) -> Result<Duration, &'static str> {
    humantime::parse_duration(text).map_err(|_| "write an age with a unit, such as 90m or 7d, and no date")
}

fn time_ago(age: Duration) -> Time {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    Time::from_nanos(now.as_nanos() as i128 - age.as_nanos().min(1 << 90) as i128)
}
