//! Checks what every `put`, `get` and `cp` promises, on seeded trees and flags.
//!
//! `KFS_TEST_SEED=N` runs one case, and `KFS_TEST_SEEDS` sets their number.

use super::cluster::{ROUND_TRIP_MS, with_cluster};
use super::trace::sleep_ms;
use futures_util::future::BoxFuture;
use kfs_engines::error::{Context, Result, ensure};
use kfs_engines::job::{Change, Effect};
use kfs_engines::remote::{Remote, TEMPORARY_PREFIX};
use kfs_engines::report::{Failures, Reporter};
use kfs_engines::transfer::{self, Direction, Options, TargetMode, Transfer, Uploaders};
use kfs_support::random::Random;
use proto::message::FileKind;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::task::Poll;

const CASES: u64 = 24;
/// So few that the two sides often have the same one.
const NAMES: [&str; 3] = ["a", "b", "c"];
const MTIMES: [i64; 3] = [1000, 2000, 3000];

/// The entries of a tree by their relative paths. The top has the empty one.
type State = BTreeMap<PathBuf, Item>;

#[derive(Clone, Debug, PartialEq)]
struct Item {
    content: Content,
    mode: u32,
    /// `None` for the time of a run.
    mtime: Option<i64>,
}

#[derive(Clone, Debug, PartialEq)]
enum Content {
    Dir,
    File(String),
    Symlink(PathBuf),
}

#[derive(Debug, PartialEq)]
struct Outcome {
    /// Sorted, with paths as in a [`State`].
    changes: Vec<(PathBuf, Effect)>,
    has_failed: bool,
}

/// Each tree has the same path locally and on the server.
struct Case<'a> {
    near: &'a Remote,
    far: &'a Remote,
    direction: Direction,
    source: PathBuf,
}

struct Consenting;

#[test]
fn put_keeps_its_promises() {
    check_seeds(Direction::Put);
}

#[test]
fn get_keeps_its_promises() {
    check_seeds(Direction::Get);
}

#[test]
fn cp_keeps_its_promises() {
    check_seeds(Direction::Copy);
}

fn check_seeds(direction: Direction) {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let seeds = number("KFS_TEST_SEED").map_or(0..number("KFS_TEST_SEEDS").unwrap_or(CASES), |seed| seed..seed + 1);
    with_cluster(async |near, far, dir| {
        near.mkdir(dir.as_os_str(), true, 0o755).await?;
        let mut failed = Vec::new();
        for seed in seeds {
            let case = Case { near, far, direction, source: dir.join(seed.to_string()).join("source") };
            if let Err(error) = Box::pin(case.check(Random::new(seed))).await {
                println!("KFS_TEST_SEED={seed}: {error:#}");
                failed.push(seed);
            }
        }
        ensure!(failed.is_empty(), "these seeds have failed: {failed:?}");
        Ok(())
    });
}

impl Case<'_> {
    async fn check(&self, mut random: Random) -> Result<()> {
        let [target, twin] = ["target", "twin"].map(|name| self.source.with_file_name(name));
        let (source, before) = self.create_trees(&mut random, [&target, &twin]).await?;
        let options = generate_options(&mut random, self.direction);
        let Options { update, no_clobber, keep_newer, preserve, delete, .. } = options;
        println!(
            "update {update}, no_clobber {no_clobber}, keep_newer {keep_newer}, preserve {preserve}, delete {delete}"
        );

        let planned = self.run(&target, Options { dry_run: true, ..options }).await;
        ensure_same("a dry run changes nothing", &before, &self.read(&target).await?)?;
        let (done, polls) = poll_at_most(u64::MAX, self.run(&target, options)).await;
        let done = done.expect("the run ends");
        ensure!(planned == done, "a dry run has named {planned:?}, but the real one {done:?}");
        let after = self.read(&target).await?;
        check_changes(&done, options, &source, &before, &after)?;

        let mut again = self.run(&target, Options { dry_run: true, update: !no_clobber, ..options }).await;
        // `cp` has no `-u`, so it always replaces.
        again.changes.retain(|(_, effect)| self.direction != Direction::Copy || *effect != Effect::Replace);
        ensure!(again == Outcome { changes: Vec::new(), ..done }, "a second plan has {again:?}");

        poll_at_most(random.below(polls), self.run(&twin, options)).await;
        // The requests on their way arrive before a new process could log in.
        sleep_ms(2 * ROUND_TRIP_MS).await;
        self.run(&twin, options).await;
        let mut ends = [after, self.read(&twin).await?];
        // A run that resumes a new directory is an update, which copies times unasked.
        if before.is_empty() && !preserve && !update {
            ends.iter_mut().flat_map(State::values_mut).for_each(|item| item.mtime = None);
        }
        ensure_same("a killed run ends the same", &ends[0], &ends[1])
    }

    /// Returns the state of the source, and that of both targets.
    async fn create_trees(&self, random: &mut Random, targets: [&Path; 2]) -> Result<(State, State)> {
        let top = self.source.parent().expect("the source is in the case's directory");
        fs::create_dir(top)?;
        let source = generate_tree(random);
        let target = if random.below(8) == 0 { State::new() } else { generate_tree(random) };
        write_local(&self.source, &source)?;
        targets.iter().try_for_each(|path| write_local(path, &target))?;
        let whole = Options { recursive: true, preserve: true, ..Options::default() };
        transfer::put(self.near, &Uploaders::default(), &[top.into()], top.as_os_str(), whole, &Consenting).await?;
        Ok((source, self.read(targets[0]).await?))
    }

    async fn run(&self, target: &Path, options: Options<'_>) -> Outcome {
        let changes = RefCell::new(Vec::new());
        let note = |Change { effect, path, .. }: Change<'_>| {
            let below = path.strip_prefix(target).expect("a change is at the target");
            changes.borrow_mut().push((below.to_owned(), effect));
        };
        let options = Options { on_change: Some(&note), ..options };
        let uploaders = Uploaders::default();
        let failures = Failures::new(&Consenting);
        let sources = [self.source.clone().into()];
        let transfer = Transfer::new(self.direction, self.far, &uploaders, options, &Consenting, &failures);
        let result = Box::pin(transfer.run(&sources, target)).await.and_then(|()| failures.finish());
        let has_failed = result.inspect_err(|error| println!("{error:#}")).is_err();
        let mut changes = changes.take();
        changes.sort();
        Outcome { changes, has_failed }
    }

    /// Reads a target without the code under test. Omits the temporary files that a kill leaves for a later sweep.
    async fn read(&self, top: &Path) -> Result<State> {
        let mut state = State::new();
        let mut left = vec![top.to_owned()];
        while let Some(path) = left.pop() {
            let found = match self.direction {
                Direction::Get => read_local(&path, &mut left)?,
                Direction::Put | Direction::Copy => read_remote(self.near, &path, &mut left).await?,
            };
            let below = path.strip_prefix(top)?.to_owned();
            let is_temporary = below.to_string_lossy().contains(TEMPORARY_PREFIX);
            state.extend(found.filter(|_| !is_temporary).map(|item| (below, item)));
        }
        Ok(state)
    }
}

impl Item {
    fn new(content: Content, mode: u32, mtime: i64) -> Item {
        Item { content, mode: mode & 0o7777, mtime: MTIMES.contains(&mtime).then_some(mtime) }
    }
}

impl Reporter for Consenting {
    fn notice(&self, _: String) {}

    fn confirm(&self, _: String, _: kfs_engines::error::Hint) -> BoxFuture<'_, Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

/// The named changes lead from `before` to `after`, and the flags allow them.
fn check_changes(done: &Outcome, options: Options<'_>, source: &State, before: &State, after: &State) -> Result<()> {
    let contents = |state: &State| BTreeMap::from_iter(state.clone().into_iter().map(|(path, it)| (path, it.content)));
    let [source, before, after] = [source, before, after].map(contents);
    let mut expected = before.clone();
    let (deleted, written): (Vec<_>, Vec<_>) = done.changes.iter().partition(|(_, effect)| *effect == Effect::Delete);
    for (path, _) in deleted {
        ensure!(options.delete && expected.remove(path).is_some(), "{path:?} cannot be deleted");
    }
    for (path, effect) in written {
        let new = source.get(path).with_context(|| format!("{path:?} has no source"))?;
        let old = expected.insert(path.clone(), new.clone());
        ensure!(*new == Content::Dir || old.is_some() == (*effect == Effect::Replace), "{effect:?} of {path:?}");
        ensure!(!options.no_clobber || old.is_none(), "-n has replaced {path:?}");
        ensure!(!options.update || old.as_ref() != Some(new), "-u has copied the unchanged {path:?}");
    }
    ensure_same("a run names its changes", &expected, &after)?;
    if options.no_clobber || options.keep_newer {
        return Ok(());
    }
    if options.delete {
        return ensure_same("a mirror equals its source", &source, &after);
    }
    let is_complete = source.iter().all(|(path, content)| after.get(path) == Some(content));
    ensure!(is_complete != done.has_failed, "a run fails exactly if it omits something");
    Ok(())
}

fn ensure_same<T: PartialEq + std::fmt::Debug>(
    promise: &str,
    expected: &BTreeMap<PathBuf, T>,
    found: &BTreeMap<PathBuf, T>,
) -> Result<()> {
    for path in expected.keys().chain(found.keys()) {
        let [expected, found] = [expected, found].map(|state| state.get(path));
        ensure!(expected == found, "{promise}, but {path:?} is {found:?} instead of {expected:?}");
    }
    Ok(())
}

/// Drops `work` once it has been polled `limit` times. Also returns the number of polls.
async fn poll_at_most<T>(limit: u64, work: impl Future<Output = T>) -> (Option<T>, u64) {
    let mut work = Box::pin(work);
    let mut polls = 0;
    let output = std::future::poll_fn(|context| {
        polls += 1;
        match work.as_mut().poll(context) {
            Poll::Pending if polls >= limit => Poll::Ready(None),
            polled => polled.map(Some),
        }
    });
    (output.await, polls)
}

fn generate_options(random: &mut Random, direction: Direction) -> Options<'static> {
    let (update, no_clobber) = *random.pick(&[(false, false), (true, false), (true, false), (false, true)]);
    Options {
        recursive: true,
        target: TargetMode::Exact,
        update: update && direction != Direction::Copy,
        no_clobber,
        keep_newer: !no_clobber && random.below(4) == 0,
        preserve: random.below(2) == 0,
        delete: random.below(2) == 0,
        ..Options::default()
    }
}

fn generate_tree(random: &mut Random) -> State {
    let mut state = State::new();
    let mut left = vec![PathBuf::new()];
    while let Some(path) = left.pop() {
        let depth = path.iter().count();
        let (content, modes): (_, &[u32]) = match if depth == 0 { 0 } else { random.below(10) } {
            ..4 if depth < 3 => (Content::Dir, &[0o755, 0o750, 0o700]),
            ..7 => (Content::File(random.pick(&["", "one", "two"]).to_string()), &[0o644, 0o600, 0o755]),
            7 => (Content::Symlink(random.pick(&["a", "..", "absent"]).into()), &[0o777]),
            _ => continue,
        };
        if content == Content::Dir {
            left.extend(NAMES.map(|name| path.join(name)));
        }
        state.insert(path, Item::new(content, *random.pick(modes), *random.pick(&MTIMES)));
    }
    state
}

fn write_local(top: &Path, state: &State) -> Result<()> {
    for (below, Item { content, mode, .. }) in state {
        let path = top.join(below);
        match content {
            Content::Dir => fs::create_dir(&path)?,
            Content::File(text) => fs::write(&path, text)?,
            Content::Symlink(target) => symlink(target, &path)?,
        }
        if !matches!(content, Content::Symlink(_)) {
            fs::set_permissions(path, fs::Permissions::from_mode(*mode))?;
        }
    }
    for (below, item) in state {
        let time = Timespec { tv_sec: item.mtime.unwrap_or_default(), tv_nsec: 0 };
        let times = Timestamps { last_access: time, last_modification: time };
        rustix::fs::utimensat(CWD, top.join(below), &times, AtFlags::SYMLINK_NOFOLLOW)?;
    }
    Ok(())
}

/// Adds a directory's entries to `left`.
fn read_local(path: &Path, left: &mut Vec<PathBuf>) -> Result<Option<Item>> {
    let Ok(meta) = path.symlink_metadata() else { return Ok(None) };
    let content = if meta.is_dir() {
        for entry in fs::read_dir(path)? {
            left.push(entry?.path());
        }
        Content::Dir
    } else if meta.is_symlink() {
        Content::Symlink(fs::read_link(path)?)
    } else {
        Content::File(fs::read_to_string(path)?)
    };
    Ok(Some(Item::new(content, meta.mode(), meta.mtime())))
}

/// Adds a directory's entries to `left`.
async fn read_remote(home: &Remote, path: &Path, left: &mut Vec<PathBuf>) -> Result<Option<Item>> {
    let Some(attr) = home.find(path.as_os_str()).await? else { return Ok(None) };
    let content = match attr.kind {
        FileKind::Dir => {
            for name in home.entries(attr.ino).await?.keys() {
                left.push(path.join(str::from_utf8(name.as_bytes())?));
            }
            Content::Dir
        }
        FileKind::Symlink => Content::Symlink(str::from_utf8(&home.readlink(attr.ino).await?)?.into()),
        _ => {
            let mut text = String::new();
            let append = |_, block: &[u8]| {
                text += str::from_utf8(block)?;
                Ok(())
            };
            home.read_file(path.as_os_str(), &attr, append).await?;
            Content::File(text)
        }
    };
    Ok(Some(Item::new(content, attr.mode, attr.mtime.secs)))
}
