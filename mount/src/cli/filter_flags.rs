//! The flags with which `put`, `get`, `cp`, `rm` and `compare` select files.

use super::failure::Usage;
use anyhow::{Context, Result, ensure};
use kfs_engines::transfer::Filter;
use kfs_engines::transfer::exclude::Pattern;
use kfs_sys::rate::parse_size_with_unit;
use kfs_sys::text::shown;
use proto::Time;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

const HEADING: &str = "Filter";
const MAX_PATTERN_FILE_BYTES: u64 = 1 << 20;
pub(super) const NOTHING_INCLUDED: &str = "--include has selected no file";

#[derive(clap::Args)]
pub(super) struct FilterFlags {
    /// Take only the files that match, or that are in a directory that matches. Can be repeated.
    #[arg(long, help_heading = HEADING, value_name = "GLOB")]
    include: Vec<String>,
    /// Skip files and directories that match, such as '*.tmp' or build/cache, even if they are included. Can be repeated.
    #[arg(long, help_heading = HEADING, value_name = "GLOB")]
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
    #[arg(long, help_heading = HEADING, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub min_age: Option<Duration>,
    /// Take only files that were last modified at most this long ago.
    #[arg(long, help_heading = HEADING, value_name = "TIME", value_parser = humantime::parse_duration)]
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
        let include = |glob: &String| glob.parse().with_context(|| format!("invalid --include {}", shown(glob)));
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
    let text = proto::text::read(proto::text::open_or_stdin(file)?, MAX_PATTERN_FILE_BYTES)?;
    let parse = |line: &str| {
        ensure!(!line.starts_with('!') && !line.starts_with("+ "), "exceptions are not supported; remove that line");
        line.strip_prefix("- ").unwrap_or(line).parse()
    };
    let lines = (1..).zip(text.lines().map(str::trim));
    let rules = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with(['#', ';']));
    rules.map(|(number, line)| parse(line).with_context(|| format!("line {number}"))).collect()
}

fn time_ago(age: Duration) -> Time {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    Time::from_nanos(now.as_nanos() as i128 - age.as_nanos().min(1 << 90) as i128)
}
