//! Compares the files that a filtered mirror copies and deletes with those of the real rsync.
//!
//! Where the manual lists a difference, rsync gets further patterns that spell it out.

use super::cluster::{Cluster, simulate};
use super::users::User;
use kfs_engines::error::{Result, ensure};
use kfs_engines::job::{Change, Effect};
use kfs_engines::remote::Remote;
use kfs_engines::report::{Failures, Silent};
use kfs_engines::transfer::{self, Direction, Filter, Options, TargetMode, Transfer, Uploaders};
use kfs_support::random::Random;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const TREES: u8 = 4;
const PATTERNS_PER_TREE: usize = 40;
const NAMES: [&str; 8] = ["build", "data", "a.c", "b.o", "[2024] photos", "{4F2A}", "two words", "cafe\u{301}"];
/// A file at the top of each source that only `*` matches.
const PROBE: &str = "probe";

/// The wildcards and names in a pattern of kfs, each with what rsync needs in addition.
const PARTS: [(&str, &[&str]); 17] = [
    ("build", &[]),
    ("data", &[]),
    ("a.c", &[]),
    ("two words", &[]),
    ("*", &[]),
    ("*.?", &[]),
    ("[a-d]*", &[]),
    ("[!abp]*", &[]),
    ("* *", &[]),
    ("{4F2A}", &[]),
    ("{4F*}", &[]),
    (r"\[2024\] *", &[]),
    ("cafe\u{301}", &[]),
    ("**", &[]),
    ("[2024] photos", &[r"\[2024] photos"]),
    ("*.{c,o}", &["*.c", "*.o"]),
    ("caf\u{e9}", &["cafe\u{301}"]),
];

/// Files below the target, and whether they are deleted instead of copied.
type Changes = BTreeSet<(PathBuf, bool)>;

#[test]
fn mirrors_copy_and_spare_the_same_files_as_rsync() {
    let run = async |dir: &Path| {
        let cluster = Cluster::from_template(dir).await?;
        let remote = cluster.connect(User::Alice).await?;
        let mut selective = 0;
        for seed in 0..TREES {
            selective += Box::pin(compare_on_tree(&remote, &dir.join(format!("tree{seed}")), seed)).await?;
        }
        ensure!(selective >= usize::from(TREES) * PATTERNS_PER_TREE / 3, "only {selective} patterns matched a file");
        Ok(())
    };
    simulate(0, run).unwrap();
}

/// The tree has the same path locally and on the server. Returns how many patterns have made a difference.
async fn compare_on_tree(remote: &Remote, top: &Path, seed: u8) -> Result<usize> {
    let mut random = Random::new(seed.into());
    let name = ["data", "build", "[2024] photos", "cafe\u{301}"][usize::from(seed) % 4];
    let (source, target) = (top.join("build").join(name), top.join("target").join(name));
    fill(&mut random, &source, &target, 3)?;
    fs::write(source.join(PROBE), "")?;
    let whole = Options { recursive: true, ..Options::default() };
    transfer::put(remote, &Uploaders::default(), &[top.into()], top.as_os_str(), whole, &Silent).await?;

    let unfiltered = rsync(&source.join(""), &target, &[])?;
    let mut selective = 0;
    for _ in 0..PATTERNS_PER_TREE {
        let (pattern, for_rsync) = generate_pattern(&mut random, name);
        let ending = *random.pick(&["", "", "/", "/."]);
        let spelled = PathBuf::from(format!("{}{ending}", source.display()));
        let mut expected = None;
        if ending.is_empty() {
            // A leading slash also stands for the source itself.
            let escaped = name.replace('[', r"\[");
            let anchored = for_rsync.iter().filter(|pattern| pattern.starts_with('/'));
            let below = anchored.flat_map(|pattern| [format!("/{name}{pattern}"), format!("/{escaped}{pattern}")]);
            let patterns = [&for_rsync[..], &Vec::from_iter(below)].concat();
            let changes = rsync(&spelled, &target, &patterns)?;
            // The source's name never makes a pattern match all of the source.
            expected = changes.contains(&(PROBE.into(), false)).then_some(changes);
        }
        let expected = match expected {
            Some(changes) => changes,
            None => rsync(&source.join(""), &target, &for_rsync)?,
        };
        selective += usize::from(expected != unfiltered);
        for command in ["put", "get", "cp"] {
            let case = format!("seed {seed}: {command} --exclude {pattern:?} {spelled:?}");
            match Box::pin(kfs(remote, command, &spelled, &target, &pattern)).await {
                Ok(changes) => {
                    let differences = Vec::from_iter(changes.symmetric_difference(&expected));
                    ensure!(differences.is_empty(), "{case}: {differences:?}");
                }
                Err(error) => {
                    let is_ambiguous = !ending.is_empty() && error.to_string().contains("is ambiguous");
                    ensure!(is_ambiguous && !pattern.starts_with(['/', '*']), "{case}: {error:#}");
                }
            }
        }
    }
    Ok(selective)
}

/// Each file is in one of the two trees, and each directory in both.
fn fill(random: &mut Random, source: &Path, target: &Path, depth: usize) -> Result<()> {
    fs::create_dir_all(source)?;
    fs::create_dir_all(target)?;
    for name in NAMES {
        match random.below(10) {
            ..3 if depth > 1 => fill(random, &source.join(name), &target.join(name), depth - 1)?,
            ..6 => fs::write(source.join(name), "")?,
            6..9 => fs::write(target.join(name), "")?,
            _ => {}
        }
    }
    Ok(())
}

/// A pattern, and those that mean the same in rsync.
fn generate_pattern(random: &mut Random, source_name: &str) -> (String, Vec<String>) {
    let mut pattern = random.pick(&["", "", "/", "**/"]).to_string();
    let mut for_rsync = vec![pattern.clone()];
    let count = *random.pick(&[1, 1, 2, 2, 3]);
    for number in 1..=count {
        let fits_source = PARTS.iter().find(|(part, _)| *part == source_name).filter(|_| number == 1 && count > 1);
        let any = *random.pick(&PARTS);
        let (part, others) = fits_source.filter(|_| random.below(2) == 0).copied().unwrap_or(any);
        let end = if number < count { "/" } else { *random.pick(&["", "", "", "/", "/***"]) };
        // rsync's `**/` and `**/***` also depend on how it marks directories.
        let end = if part == "**" && number == count { "" } else { end };
        let mut spellings = Vec::from_iter([part].iter().chain(others).map(|part| format!("{part}{end}")));
        // `a/**/b` also matches `a/b`.
        spellings.extend((part == "**" && number < count).then(String::new));
        pattern += &spellings[0];
        for_rsync =
            for_rsync.iter().flat_map(|start| spellings.iter().map(move |part| format!("{start}{part}"))).collect();
    }
    (pattern, for_rsync)
}

fn rsync(source: &Path, target: &Path, patterns: &[String]) -> Result<Changes> {
    let has_name = source.as_os_str().as_encoded_bytes().last() != Some(&b'/');
    let name = Path::new(target.file_name().filter(|_| has_name).unwrap_or_default());
    let mut command = Command::new("rsync");
    command.args(["--recursive", "--delete", "--dry-run", "--8-bit-output", "--out-format=%o %n"]);
    command.args(patterns.iter().map(|pattern| format!("--exclude={pattern}")));
    let output = command.arg(source).arg(target.parent().filter(|_| has_name).unwrap_or(target)).output()?;
    ensure!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout)?;
    let files = text.lines().filter(|line| !line.ends_with('/')).filter_map(|line| line.split_once(' '));
    files.map(|(verb, path)| Ok((Path::new(path).strip_prefix(name)?.to_owned(), verb == "del."))).collect()
}

async fn kfs(remote: &Remote, command: &str, source: &Path, target: &Path, pattern: &str) -> Result<Changes> {
    let changes = RefCell::new(Changes::new());
    let note = |Change { effect, path, is_dir }: Change<'_>| {
        let below = path.strip_prefix(target).expect("a change is at the target").to_owned();
        changes.borrow_mut().extend((!is_dir).then_some((below, effect == Effect::Delete)));
    };
    let filter = Filter { exclude: vec![pattern.parse()?], ..Filter::default() };
    let options = Options {
        recursive: true,
        delete: true,
        dry_run: true,
        target: TargetMode::Exact,
        filter: Some(&filter),
        on_change: Some(&note),
        ..Options::default()
    };
    let (sources, uploaders) = ([source.into()], Uploaders::default());
    let to: &OsStr = target.as_ref();
    match command {
        "put" => transfer::put(remote, &uploaders, &sources, to, options, &Silent).await?,
        "get" => transfer::get(remote, &sources, target, options, &Silent).await?,
        _ => {
            let failures = Failures::new(&Silent);
            Transfer::new(Direction::Copy, remote, &uploaders, options, &Silent, &failures)
                .run(&sources, target)
                .await?;
            failures.finish()?;
        }
    }
    Ok(changes.take())
}
