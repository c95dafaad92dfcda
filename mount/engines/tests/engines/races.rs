//! Runs each kind of job while another client renames, saves, replaces and deletes in its trees.
//!
//! `KFS_TEST_SEED=N` runs one case of each kind, and `KFS_TEST_SEEDS` sets their number.

mod model;
mod rival;
mod rules;

use super::cluster::{ROUND_TRIP_MS, with_cluster};
use super::trace::sleep_ms;
use kfs_engines::error::{Result, ensure};
use kfs_engines::history::restore::{self, Leftovers, Mode};
use kfs_engines::job::{Extra, Fate, Removal};
use kfs_engines::moves;
use kfs_engines::remote::Remote;
use kfs_engines::report::{Failures, Silent};
use kfs_engines::transfer::{Direction, Options, TargetMode, Transfer, Uploaders};
use kfs_support::random::Random;
use model::{Content, State};
use proto::planted::Bug;
use rival::Rival;
use rules::{Checker, OLD_SECS, Running};
use std::cell::{Cell, RefCell};
use std::fs;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, UNIX_EPOCH};

const CASES: u64 = 40;
/// A link to a share in which Alice may write.
const SHARE: &str = "/Documents/team";
/// The source has `kept` and `new`, and the target `kept` and `extra`. `a` is in each directory.
const SOURCE: [&str; 6] = ["a", "kept/a", "kept/sub/a", "kept/sub/b", "new/a", "new/sub/a"];
const TARGET: [&str; 7] = ["a", "b", "kept/a", "kept/c", "kept/sub/a", "extra/a", "extra/sub/a"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Remove,
    /// `rm --min-age` and `find -delete`.
    RemoveOld,
    MirrorUp,
    UpdateUp,
    MirrorDown,
    MirrorAcross,
    Move,
    MoveIntoShare,
    Restore,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Habit {
    Anything,
    /// Saves only files that both sides have, which must not make a mirror fail.
    Saving,
}

struct Case<'a> {
    kind: Kind,
    far: &'a Remote,
    rival: Rival<'a>,
    checker: &'a RefCell<Checker>,
    source: PathBuf,
    target: PathBuf,
    local: PathBuf,
}

#[test]
fn removals_keep_to_their_paths_and_versions() {
    check(&[Kind::Remove, Kind::RemoveOld], Habit::Anything);
}

#[test]
fn uploads_keep_to_their_paths_and_versions() {
    check(&[Kind::MirrorUp, Kind::UpdateUp], Habit::Anything);
}

#[test]
fn copies_have_each_name_that_has_lasted() {
    check(&[Kind::MirrorDown, Kind::MirrorAcross], Habit::Anything);
}

#[test]
fn moves_and_restores_keep_to_their_paths_and_versions() {
    check(&[Kind::Move, Kind::MoveIntoShare, Kind::Restore], Habit::Anything);
}

#[test]
fn a_mirror_succeeds_while_people_keep_saving() {
    check(&[Kind::MirrorUp, Kind::MirrorDown, Kind::MirrorAcross], Habit::Saving);
}

#[test]
fn the_rules_break_if_the_server_ignores_guards() {
    use Kind::{MirrorAcross, MirrorUp, Move, MoveIntoShare, Remove, RemoveOld, Restore, UpdateUp};
    for kind in [Remove, RemoveOld, MirrorUp, UpdateUp, MirrorAcross, Move, MoveIntoShare, Restore] {
        let failure = first_failure(kind, Habit::Anything, 0..10 * CASES, Some(Bug::IgnoreGuards));
        assert!(failure.as_ref().is_some_and(|failure| failure.contains("the job has")), "{kind:?}: {failure:?}");
    }
}

fn check(kinds: &[Kind], habit: Habit) {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let seeds = number("KFS_TEST_SEED").map_or(0..number("KFS_TEST_SEEDS").unwrap_or(CASES), |seed| seed..seed + 1);
    for kind in kinds {
        assert_eq!(first_failure(*kind, habit, seeds.clone(), None), None);
    }
}

/// Each seed has a cluster of its own, so that it repeats alone.
fn first_failure(kind: Kind, habit: Habit, mut seeds: std::ops::Range<u64>, bug: Option<Bug>) -> Option<String> {
    seeds.find_map(|seed| {
        let mut failure = None;
        with_cluster(async |near, far, dir| {
            bug.into_iter().for_each(proto::simulation::plant);
            let checker = watch(near).await?;
            let top = Path::new("/top");
            let target = if kind == Kind::MoveIntoShare { Path::new(SHARE) } else { top }.join("to/target");
            let rival = Rival { home: near, last_size: Cell::new(0) };
            let source = top.join("from/source");
            let case = Case { kind, far, rival, checker: &checker, source, target, local: dir.join("local") };
            if let Err(error) = Box::pin(case.check(habit, Random::new(seed))).await {
                failure = Some(format!("{kind:?}, KFS_TEST_SEED={seed}: {error:#}"));
            }
            Ok(())
        });
        failure
    })
}

async fn watch(rival: &Remote) -> Result<Rc<RefCell<Checker>>> {
    let mut checker = Checker::default();
    for path in ["/", SHARE] {
        let tree = rival.open(path.as_ref()).await?.tree;
        checker.model.add_root(path.as_ref(), tree.root);
        checker.rival_sessions.extend(tree.session.client().requests().session());
    }
    let checker = Rc::new(RefCell::new(checker));
    let observer = Rc::clone(&checker);
    proto::simulation::observe(move |observation| observer.borrow_mut().observe(observation));
    Ok(checker)
}

impl Case<'_> {
    async fn check(&self, habit: Habit, mut random: Random) -> Result<()> {
        let (wanted, past) = self.create_trees().await?;
        self.checker.borrow_mut().begin(self.kind, &self.source, &self.target);
        let is_done = Cell::new(false);
        let job = async {
            let result = Box::pin(self.run(past)).await;
            is_done.set(true);
            result
        };
        let (result, ()) = tokio::join!(job, self.interfere(habit, &mut random, &is_done));
        let job = self.checker.borrow_mut().job.take().expect("it has begun");
        ensure!(job.violations.is_empty(), "{}", job.violations.join("; "));
        self.check_lasting_names(&job, result.is_ok())?;
        match result {
            Ok(()) => self.check_success(&job, &wanted),
            Err(error) if habit == Habit::Saving => Err(error),
            Err(error) => {
                println!("job: {error:#}");
                Ok(())
            }
        }
    }

    /// Returns what a put or a restore has to deliver, and the restore's source.
    async fn create_trees(&self) -> Result<(State, Option<restore::Source>)> {
        let home = self.rival.home;
        for top in [&self.source, &self.target] {
            home.mkdir(away_from(top).as_os_str(), true, 0o755).await?;
            home.mkdir(top.parent().unwrap().as_os_str(), true, 0o755).await?;
        }
        let mut wanted = State::new();
        let mut past = None;
        match self.kind {
            Kind::Remove | Kind::RemoveOld => {}
            Kind::MirrorUp | Kind::UpdateUp => {
                for file in SOURCE {
                    let path = self.local.join(file);
                    let size = self.rival.next_size();
                    fs::create_dir_all(path.parent().unwrap())?;
                    fs::write(&path, vec![b'x'; size as usize])?;
                    fs::File::open(&path)?.set_modified(UNIX_EPOCH + Duration::from_secs(OLD_SECS as u64))?;
                    wanted.insert(file.into(), Content::File(size));
                }
            }
            Kind::Restore => {
                self.fill(&self.target, &SOURCE).await?;
                wanted = self.checker.borrow().model.state(&self.target);
                let attr = home.resolve(self.target.as_os_str()).await?;
                past = Some(restore::Source::new(home.session.mark_now().await?, attr));
                home.remove(self.target.join("new").as_os_str(), true).await?;
            }
            _ => self.fill(&self.source, &SOURCE).await?,
        }
        if !matches!(self.kind, Kind::Move | Kind::MoveIntoShare) {
            self.fill(&self.target, &TARGET).await?;
        }
        Ok((wanted, past))
    }

    async fn fill(&self, top: &Path, files: &[&str]) -> Result<()> {
        for path in files.iter().map(|file| top.join(file)) {
            self.rival.home.mkdir(path.parent().unwrap().as_os_str(), true, 0o755).await?;
            self.rival.save(&path).await?;
            self.rival.set_mtime(&path, OLD_SECS).await?;
        }
        Ok(())
    }

    async fn run(&self, past: Option<restore::Source>) -> Result<()> {
        let target = self.target.as_os_str();
        match self.kind {
            Kind::Remove => self.far.remove(target, true).await,
            Kind::RemoveOld => self.remove_old().await,
            Kind::MirrorUp | Kind::UpdateUp => self.mirror(Direction::Put, &self.local, &self.target).await,
            Kind::MirrorDown => self.mirror(Direction::Get, &self.source, &self.local).await,
            Kind::MirrorAcross => self.mirror(Direction::Copy, &self.source, &self.target).await,
            Kind::Move | Kind::MoveIntoShare => {
                let pairs = [(self.source.clone().into(), target.into())];
                futures_util::TryStreamExt::try_collect(moves::run(self.far, &pairs, &Silent)).await
            }
            Kind::Restore => {
                let settings = restore::Target { live: self.far, leftovers: &Leftovers::default(), reporter: &Silent };
                restore::run(settings, target, past.expect("a restore has a source"), Mode::Exact).await.map(drop)
            }
        }
    }

    async fn remove_old(&self) -> Result<()> {
        let select = |extra: Extra<'_>| match extra.node.facts() {
            facts if facts.is_dir() => Fate::Search,
            facts if facts.mtime.secs <= OLD_SECS => Fate::Delete,
            _ => Fate::Spare,
        };
        let removal = Removal { recursive: true, select: Some(&select), ..Removal::default() };
        let failures = Failures::new(&Silent);
        let top = removal.find(self.far, self.target.as_os_str(), 0).await?;
        removal.run(self.far, vec![top], &Silent, &failures).await?;
        failures.finish()
    }

    async fn mirror(&self, direction: Direction, from: &Path, to: &Path) -> Result<()> {
        let options = Options {
            recursive: true,
            preserve: true,
            delete: true,
            max_delete: Some(u64::MAX),
            update: self.kind == Kind::UpdateUp,
            target: TargetMode::Exact,
            ..Options::default()
        };
        let uploaders = Uploaders::default();
        let failures = Failures::new(&Silent);
        Transfer::new(direction, self.far, &uploaders, options, &Silent, &failures).run(&[from.into()], to).await?;
        failures.finish()
    }

    /// Gets a turn between any two steps of the job. Some seeds take each turn, and others only a few.
    async fn interfere(&self, habit: Habit, random: &mut Random, is_done: &Cell<bool>) {
        let rarity = if habit == Habit::Saving { 1 } else { *random.pick(&[1, 3, 8, 20]) };
        let is_remote = |top: &&PathBuf| !self.checker.borrow().model.state(top.parent().unwrap()).is_empty();
        sleep_ms(ROUND_TRIP_MS / 4).await;
        while !is_done.get() {
            let tops = Vec::from_iter([&self.source, &self.target].into_iter().filter(is_remote));
            if !tops.is_empty() && random.below(rarity) == 0 {
                let top = *random.pick(&tops);
                // The job may be faster, so an action can fail.
                let _ = self.act(habit, random, top).await;
            }
            sleep_ms(ROUND_TRIP_MS / 2).await;
        }
    }

    async fn act(&self, habit: Habit, random: &mut Random, top: &Path) -> Result<()> {
        if habit == Habit::Saving {
            let file = top.join(random.pick(&["a", "kept/a", "kept/sub/a"]));
            return self.rival.save(&file).await;
        }
        // The top's own directory can move too.
        let parent = top.parent().unwrap();
        let state = self.checker.borrow().model.state(parent);
        self.rival.interfere(random, parent, &state, &away_from(top)).await
    }

    /// A source that existed throughout is in the copy, even if the job has failed for other paths.
    fn check_lasting_names(&self, job: &Running, has_succeeded: bool) -> Result<()> {
        for (path, versions) in job.sources.lasting_files() {
            // The rival can keep a copy from arriving in a remote target.
            let is_target_intact = path.ancestors().all(|above| {
                let first = job.targets.first().get(above).copied();
                first.is_some() && !job.targets.has_held(above, None)
            });
            let is_copied = match self.kind {
                Kind::MirrorDown => {
                    let copy = self.local.join(path).metadata();
                    copy.is_ok_and(|copy| versions.contains(&Content::File(copy.len())))
                }
                Kind::MirrorAcross if has_succeeded || is_target_intact => job.has_delivered(path, &versions),
                _ => true,
            };
            ensure!(is_copied, "the copy lacks {path:?}");
        }
        Ok(())
    }

    /// Each path has had its right content at some time. The rival may have changed it afterwards.
    fn check_success(&self, job: &Running, wanted: &State) -> Result<()> {
        for (path, content) in wanted {
            ensure!(job.has_delivered(path, &[*content]), "the job has succeeded without delivering {path:?}");
        }
        let is_extra = |path: &Path| !SOURCE.iter().any(|file| Path::new(file).starts_with(path));
        for (path, content) in job.targets.first() {
            let must_go = match self.kind {
                Kind::Remove => true,
                // A file that the rival has touched is not old any more.
                Kind::RemoveOld => *content != Content::Dir && !job.is_touched(path),
                Kind::MirrorDown => false,
                _ => is_extra(path) && !job.sources.has_ever_had(path),
            };
            ensure!(!must_go || job.targets.has_held(path, None), "the job has succeeded, but kept {path:?}");
        }
        if matches!(self.kind, Kind::Move | Kind::MoveIntoShare) {
            let top = Path::new("");
            ensure!(job.sources.has_held(top, None), "the job has succeeded, but kept its source");
            ensure!(job.targets.has_ever_had(top), "the job has succeeded without a target");
        }
        Ok(())
    }
}

/// A directory in the same namespace as `top`, and outside the job.
fn away_from(top: &Path) -> PathBuf {
    top.parent().unwrap().with_file_name("away")
}
