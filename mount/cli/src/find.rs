//! `kfs find`: prints the paths that pass all tests, in the order of a depth-first walk by name.

mod delete;
mod search;
mod sieve;

use super::failure::Usage;
use super::list::{to_json, with_path};
use super::terminal::Terminal;
use crate::location::Spellings;
use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use futures_util::StreamExt;
use indicatif::ProgressBar;
use kfs_base::escape::shown;
use kfs_base::print::PrintError;
use kfs_client::connect::Access;
use kfs_engines::error::{self, Context, Error, Result, bail, ensure};
use kfs_engines::remote::{Entry, Syntax, Tree, Visited, Wildcard, walk};
use kfs_engines::report::Failures;
use proto::Time;
use proto::message::{Attr, FileKind};
use search::{Node, Search};
use std::cmp::Ordering;
use std::ffi::{OsStr, OsString};
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path};

const NO_START: Usage = Usage("-delete needs a remote starting point; for all your files, write /");

#[derive(clap::Args)]
#[command(after_help = "As in find(1), the tests may start with one dash, and N may be +N for more or -N for less.")]
pub(super) struct FindArgs {
    #[command(flatten)]
    pub access: Access,
    /// The last name matches GLOB.
    #[arg(long, value_name = "GLOB", allow_hyphen_values = true, value_parser = wildcard(false))]
    name: Vec<Wildcard>,
    /// Like --name, but ignores case.
    #[arg(long, value_name = "GLOB", allow_hyphen_values = true, value_parser = wildcard(true))]
    iname: Vec<Wildcard>,
    /// The whole path matches GLOB, whose wildcards also match slashes.
    #[arg(long, value_name = "GLOB", allow_hyphen_values = true, value_parser = wildcard(false))]
    path: Vec<Wildcard>,
    /// The type is one of these: f (file), d (directory), l (symlink), p, s, c or b. Separate them with commas.
    #[arg(long = "type", value_name = "TYPE", value_delimiter = ',', value_parser = parse_kind, action = clap::ArgAction::Set)]
    kinds: Vec<FileKind>,
    /// The size, rounded up to the unit, is N. The units are c (bytes), b (512 bytes, the default), k, M and G.
    #[arg(long, value_name = "N[UNIT]", allow_hyphen_values = true, value_parser = parse_size)]
    size: Vec<(Number, u64)>,
    /// The last modification was N whole days ago.
    #[arg(long, value_name = "N", allow_hyphen_values = true)]
    mtime: Vec<Number>,
    /// The last modification was N minutes ago.
    #[arg(long, value_name = "N", allow_hyphen_values = true)]
    mmin: Vec<Number>,
    /// The last modification was after that of this remote file.
    #[arg(long, value_name = "PATH")]
    pub newer: Option<OsString>,
    /// It is an empty file or directory.
    #[arg(long)]
    empty: bool,
    /// Descend at most this many levels.
    #[arg(long, value_name = "LEVELS")]
    maxdepth: Option<usize>,
    /// Print nothing above this level. 1 omits the starting points.
    #[arg(long, value_name = "LEVELS")]
    mindepth: Option<usize>,
    /// Remove the matches instead of printing them. A directory must be empty by then. Needs a starting point.
    #[arg(long, conflicts_with = "at")]
    pub delete: bool,
    #[arg(long, hide = true)]
    print: bool,
    /// End each path with NUL, and do not escape it.
    #[arg(long, conflicts_with = "json")]
    print0: bool,
    /// Print one JSON object per line.
    #[arg(long)]
    json: bool,
    /// Remote starting points or patterns [default: .].
    paths: Vec<OsString>,
}

/// `N`, `+N` or `-N`: how a value must compare with the number.
#[derive(Clone, Copy)]
struct Number(Ordering, i128);

/// Gives the tests of a `find` command the second dash that clap needs.
pub(super) fn with_long_flags(mut words: Vec<OsString>) -> Vec<OsString> {
    if words.get(1).is_some_and(|command| command == "find") {
        let command = FindArgs::augment_args(clap::Command::new("find"));
        let mut rest = words.iter_mut().skip(2).take_while(|word| *word != "--");
        while let Some(word) = rest.next() {
            let name = word.to_str().and_then(|word| word.strip_prefix("--").or(word.strip_prefix('-')));
            // In find(1), this is a test and not a login.
            let name = name.filter(|name| *name != "user");
            let Some(flag) = command.get_arguments().find(|flag| name.is_some() && flag.get_long() == name) else {
                continue;
            };
            *word = format!("--{}", name.unwrap_or_default()).into();
            if flag.get_action().takes_values() {
                rest.next();
            }
        }
    }
    words
}

impl FindArgs {
    /// Refuses operators, because a `!` that passed for a path would select the opposite files.
    pub fn paths(&self) -> Result<Vec<OsString>> {
        let has_operator = self.paths.iter().any(|path| matches!(path.as_bytes(), b"!" | b"(" | b")" | b","));
        ensure!(!has_operator, Usage("`kfs find` has no operators such as ! and (; filter its output instead"));
        ensure!(self.paths.iter().all(|path| !path.is_empty()), Usage("a path is empty; name a file or directory"));
        ensure!(!self.delete || !self.paths.is_empty(), NO_START);
        Ok(if self.paths.is_empty() { vec![".".into()] } else { self.paths.clone() })
    }

    /// In find(1), `.` is the working directory, but as a remote path it is the whole home.
    pub fn check_starts(&self, remote: &[OsString]) -> Result<()> {
        ensure!(!self.delete || !remote.iter().any(|path| is_dot(path)), NO_START);
        Ok(())
    }

    /// Whether a test selects by name, size or age.
    pub fn picks_files(&self) -> bool {
        let counts =
            [self.name.len(), self.iname.len(), self.path.len(), self.size.len(), self.mtime.len(), self.mmin.len()];
        counts.iter().any(|count| *count > 0) || self.newer.is_some() || self.empty
    }

    pub async fn search(
        &self,
        tree: &Tree,
        paths: &[OsString],
        newer: Option<&OsString>,
        spellings: &Spellings,
    ) -> Result<()> {
        let newer = if let Some(path) = newer { Some(tree.open(path).await?.attr.mtime) } else { None };
        let terminal = Terminal::default();
        let now = i64::try_from(jiff::Timestamp::now().as_nanosecond()).unwrap_or(i64::MAX);
        let search =
            Search { args: self, spellings, newer, now_nanos: now.into(), sieve: self.sieve(newer, now.into()) };
        let failures = &Failures::new(&terminal);
        let mut starts = Vec::new();
        let mut entries = std::pin::pin!(tree.open_all(paths));
        while let Some(entry) = entries.next().await {
            starts.extend(failures.check(entry)?);
        }
        let is_printing = !self.delete || self.print || self.print0 || self.json;
        let print = |entry: &Entry| {
            if is_printing {
                let line = self.format(&spellings.of(&entry.path), &entry.attr);
                std::io::stdout().write_all(&line).map_err(PrintError::from)?;
            }
            Ok(())
        };
        if self.delete {
            Box::pin(delete::delete(&search, tree, &starts, failures, print)).await?;
        } else {
            let roots = starts.into_iter().map(|entry| Node::Start(Box::new(entry))).collect();
            let visit =
                async |node| error::ok(failures.check(search.visit(node).await)?.unwrap_or(Visited::leaf(None)));
            walk(roots, &ProgressBar::hidden(), &visit, |entry| print(&entry)).await?;
        }
        std::io::stdout().flush().map_err(PrintError::from)?;
        failures.finish()
    }

    fn accepts(&self, path: &OsStr, attr: &Attr, now_nanos: i128) -> bool {
        self.name.iter().chain(&self.iname).all(|glob| glob.matches(last_name(path).as_bytes()))
            && self.path.iter().all(|glob| glob.matches(path.as_bytes()))
            && (self.kinds.is_empty() || self.kinds.contains(&attr.kind))
            && self.size.iter().all(|(number, unit)| number.accepts(attr.size.div_ceil(*unit).into()))
            && self.mtime.iter().all(|number| number.accepts_days(age_nanos(attr.mtime, now_nanos)))
            && self.mmin.iter().all(|number| number.accepts_minutes(age_nanos(attr.mtime, now_nanos)))
    }

    fn format(&self, path: &OsStr, attr: &Attr) -> Vec<u8> {
        match self {
            FindArgs { print0: true, .. } => [path.as_bytes(), b"\0"].concat(),
            FindArgs { json: true, .. } => {
                format!("{}\n", with_path(to_json(last_name(path).as_bytes(), attr), path)).into()
            }
            _ => format!("{}\n", shown(path)).into(),
        }
    }
}

impl Number {
    const MINUTE_NANOS: i128 = 60_000_000_000;

    fn accepts(self, value: i128) -> bool {
        value.cmp(&self.1) == self.0
    }

    fn accepts_days(self, age_nanos: i128) -> bool {
        self.accepts(age_nanos.div_euclid(24 * 60 * Number::MINUTE_NANOS))
    }

    /// GNU find rounds minutes up, except for `-N`.
    fn accepts_minutes(self, age_nanos: i128) -> bool {
        let rounding = if self.0.is_lt() { 0 } else { Number::MINUTE_NANOS - 1 };
        self.accepts((age_nanos + rounding).div_euclid(Number::MINUTE_NANOS))
    }
}

impl std::str::FromStr for Number {
    type Err = Error;

    fn from_str(text: &str) -> Result<Number> {
        let (order, digits) = match text.split_at_checked(1) {
            Some(("+", digits)) => (Ordering::Greater, digits),
            Some(("-", digits)) => (Ordering::Less, digits),
            _ => (Ordering::Equal, text),
        };
        Ok(Number(order, digits.parse::<u64>().ok().context("write a whole number, such as 7, +7 or -7")?.into()))
    }
}

fn parse_size(text: &str) -> Result<(Number, u64)> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let unit = match &text[number.len()..] {
        "c" => 1,
        "" | "b" => 512,
        "k" => 1 << 10,
        "M" => 1 << 20,
        "G" => 1 << 30,
        _ => bail!("the units are c, b, k, M and G"),
    };
    Ok((number.parse()?, unit))
}

fn parse_kind(letter: &str) -> Result<FileKind> {
    Ok(match letter {
        "f" => FileKind::File,
        "d" => FileKind::Dir,
        "l" => FileKind::Symlink,
        "p" => FileKind::Fifo,
        "s" => FileKind::Socket,
        "c" => FileKind::CharDevice,
        "b" => FileKind::BlockDevice,
        _ => bail!("the types are f, d, l, p, s, c and b"),
    })
}

fn age_nanos(time: Time, now_nanos: i128) -> i128 {
    now_nanos - i128::from(time.secs) * 1_000_000_000 - i128::from(time.nanos)
}

fn is_dot(path: &OsStr) -> bool {
    Path::new(path).components().all(|part| part == Component::CurDir)
}

fn last_name(path: &OsStr) -> &OsStr {
    Path::new(path).file_name().unwrap_or(path)
}

/// Matches as find(1) does: wildcards match dots and slashes, and braces are literal.
fn wildcard(ignores_case: bool) -> impl TypedValueParser<Value = Wildcard> {
    OsStringValueParser::new().try_map(move |glob| {
        Wildcard::new(glob.as_bytes(), Syntax { has_braces: false, ignores_case })
            .context("the pattern has a reversed range or a final backslash")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_flags_get_a_second_dash() {
        let words = |line: &str| Vec::from_iter(line.split(' ').map(OsString::from));
        assert_eq!(
            with_long_flags(words("kfs find / -name -empty -size -1k -empty -user -- -type")),
            words("kfs find / --name -empty --size -1k --empty -user -- -type")
        );
        assert_eq!(with_long_flags(words("kfs ls -name")), words("kfs ls -name"));
    }

    #[test]
    fn ages_are_rounded_as_by_find() {
        let numbers = ["-1", "1", "+1", "-2", "2"].map(|text| text.parse::<Number>().unwrap());
        let age = 3 * Number::MINUTE_NANOS / 2;
        assert_eq!(numbers.map(|number| number.accepts_minutes(age)), [false, false, true, true, true]);
        assert_eq!(numbers.map(|number| number.accepts_days(24 * 60 * age)), [false, true, false, true, false]);
    }
}
