//! Draws the setup and the steps of a seed. Each seed leaves out some kinds of step, so that the others meet more often.

use super::files::{CLUB, EXTRACTED, Files, LINKED_RULES, REWRITTEN, TEAM, is_named, may_be_share, share_above};
use super::script::{Action, Answer, Choice, Command, DeviceSetup, Edit, Incident, Place, Setup, Step, Trigger, User};
use crate::model::{IGNORE_FILE, RelPath};
use proto::message::Role;
use proto::simulation::split_mix;

pub const STEPS: usize = 16;
/// It moves in the background.
const LARGE_BYTES: usize = 1_100_000;

#[derive(Clone, Copy)]
enum Topic {
    Create,
    Overwrite,
    Move,
    MoveIntoNew,
    Remove,
    Rules,
    Events,
    Process,
    Choice,
    Answer,
    History,
    Sharing,
    Quota,
    Settle,
    Habit,
}

const WEIGHTS: [(Topic, usize); 14] = [
    (Topic::Create, 5),
    (Topic::Overwrite, 5),
    (Topic::Move, 8),
    (Topic::MoveIntoNew, 2),
    (Topic::Remove, 4),
    (Topic::Rules, 2),
    (Topic::Events, 3),
    (Topic::Process, 3),
    (Topic::Choice, 1),
    (Topic::Answer, 1),
    (Topic::History, 2),
    (Topic::Sharing, 2),
    (Topic::Quota, 1),
    (Topic::Settle, 3),
];

pub struct Generator {
    random: Random,
    topics: Vec<Topic>,
    places: Vec<Place>,
    devices: usize,
    /// Makes names and texts unique.
    serial: usize,
    removed: Vec<RelPath>,
    /// The last path that was edited. Edits often return to it.
    recent: RelPath,
}

struct Random(u64);

pub fn setup(seed: u64) -> Setup {
    let mut random = Random(seed);
    let only = Choice::Only(random.pick(&[["work", "team"], ["work/old", "team/art"]]).map(RelPath::from).into());
    let special = random.pick(&[only.clone(), only, Choice::SendOnly, Choice::ReceiveOnly]);
    let first = (User::Alice, random.pick(&[Choice::Everything, special]));
    let second = random.pick(&[None, Some(User::Alice), Some(User::Bob)]).map(|user| (user, Choice::Everything));
    let device = |(user, choice)| DeviceSetup { user, choice, latency_ms: random.pick(&[1, 7, 30]) };
    let devices = std::iter::once(first).chain(second).map(device).collect();
    Setup {
        seed,
        devices,
        has_birth_times: seed % 8 != 5,
        no_delete: seed % 7 == 6,
        role: if random.one_in(5) { Role::Reader } else { Role::Writer },
        fault: None,
    }
}

impl Generator {
    pub fn new(setup: &Setup) -> Generator {
        let (mut random, devices) = (Random(!setup.seed), setup.devices.len());
        let topics = WEIGHTS.into_iter().filter(|_| !random.one_in(3)).flat_map(|(topic, weight)| vec![topic; weight]);
        let habits = vec![Topic::Habit; if setup.seed % 4 < 2 { 8 } else { 0 }];
        let topics = topics.chain(habits).chain([Topic::Create, Topic::Move, Topic::Settle]).collect();
        let places = (0..devices).map(Place::Device).chain([Place::Server]).filter(|_| !random.one_in(4));
        let places = places.chain([Place::Device(0)]).collect();
        Generator { random, topics, places, devices, serial: 0, removed: Vec::new(), recent: RelPath::default() }
    }

    /// The next steps, which may be none. `view` gives the files that a user sees in a place.
    pub fn draw(&mut self, view: impl Fn(Place) -> Files) -> Vec<Step> {
        self.serial += 1;
        let (topic, place) = (self.random.pick(&self.topics), self.random.pick(&self.places));
        let actions = self.actions(topic, place, &view(place)).unwrap_or_default();
        actions.into_iter().map(|action| self.schedule(action)).collect()
    }

    fn schedule(&mut self, action: Action) -> Step {
        if let Action::Edit(place, edit) = &action {
            self.recent = edit.target().clone();
            if *place != Place::Server && self.random.one_in(4) {
                return Step(Trigger::AfterStats(1 + self.random.below(12) as u32), action);
            }
        }
        let longest = self.random.pick(&[1, 60, 200, 600]);
        Step(Trigger::AfterMs(self.random.below(longest) as i64), action)
    }

    fn actions(&mut self, topic: Topic, place: Place, files: &Files) -> Option<Vec<Action>> {
        let device = if let Place::Device(device) = place { device } else { self.random.below(self.devices) };
        let (edit, incident) = (|edit| Action::Edit(place, edit), |incident| Action::Device(device, incident));
        let (dir, stall) = (self.directory(files), Incident::StallMs(self.random.pick(&[300, 1000, 4000])));
        let is_plain = |path: &RelPath| !is_named(path, IGNORE_FILE);
        Some(vec![match topic {
            Topic::Create if self.random.one_in(4) => edit(Edit::Mkdir(self.new_path(&dir, true))),
            Topic::Create => {
                let path = self.new_path(&dir, false);
                edit(self.write(path))
            }
            Topic::Overwrite => {
                let path = self.existing(files, |path| is_plain(path) && !files[path].is_dir())?;
                edit(self.write(path))
            }
            Topic::Move => {
                let from = self.existing(files, is_plain)?;
                let to = match self.random.below(8) {
                    0 => self.existing(files, |path| is_plain(path) && *path != from && !may_be_share(path))?,
                    1..4 => self.renamed(&from, files[&from].is_dir()),
                    _ => dir.join(from.name()),
                };
                edit(movement(files, from, to).filter(|edit| edit.is_possible(files))?)
            }
            Topic::MoveIntoNew => {
                let from = self.existing(files, |path| files[path].is_dir())?;
                let new = self.new_path(&from.parent(), true);
                let moved = movement(files, from.clone(), new.join(from.name()))?;
                return Some(vec![incident(stall), edit(Edit::Mkdir(new)), edit(moved)]);
            }
            Topic::Remove => {
                let path = self.existing(files, |_| true)?;
                self.removed.push(path.clone());
                edit(Edit::Remove(path))
            }
            Topic::Rules => {
                let path = self.random.pick(&[dir, RelPath::default()]).join(IGNORE_FILE.as_bytes());
                let text = ["*.key\n", "*.log\n", "cache*\n"].into_iter().filter(|_| self.random.one_in(2)).collect();
                edit(Edit::Write { path, text, size: 0, in_place: self.random.one_in(2) })
            }
            Topic::Events => {
                let late = Incident::DelayEventsMs(self.random.pick(&[10, 60, 400]));
                let lost = Incident::LoseEvents(self.random.pick(&[1, 2, 3]));
                incident(self.random.pick(&[stall, late, lost, Incident::Rescan]))
            }
            Topic::Process => {
                let end = self.random.pick(&[Some(Incident::Kill), Some(Incident::Stop), None]);
                let start = self.random.pick(&[Some(Incident::Start), Some(Incident::RunOnce), None]);
                return Some(end.into_iter().chain(start).map(incident).collect());
            }
            Topic::Choice => {
                let choices = [Choice::Everything, Choice::Only(vec![dir]), Choice::SendOnly, Choice::ReceiveOnly];
                incident(Incident::Choose(self.random.pick(&choices)))
            }
            Topic::Answer => {
                let answers = [Answer::AllowDeletes, Answer::UndoDeletes, Answer::AllowUploads, Answer::Revert];
                incident(Incident::Answer(self.random.pick(&answers)))
            }
            Topic::History => Action::Command(match self.removed.pop() {
                Some(path) => Command::Undelete(path),
                None => {
                    let path = self.random.pick(&["", "a", "work", "team/art"]).into();
                    Command::Restore { path, deletes: self.random.one_in(2) }
                }
            }),
            Topic::Sharing if self.random.one_in(4) => {
                Action::Command(Command::Share(self.existing(files, |path| is_named(path, CLUB))?))
            }
            Topic::Sharing => Action::SetRole(self.random.pick(&[None, Some(Role::Reader), Some(Role::Writer)])),
            Topic::Quota => {
                let free_bytes = self.random.pick(&[Some(0), Some(30), Some(100_000), None]);
                Action::SetQuota(self.random.pick(&[User::Alice, User::Bob]), free_bytes)
            }
            Topic::Settle => Action::Settle,
            Topic::Habit if place == Place::Server => return None,
            Topic::Habit if self.random.one_in(8) => {
                // Two machines make a directory of one name, and the other one shares it.
                let new = RelPath::new(format!("{CLUB}{}", self.serial).as_bytes());
                let (mkdir, notes) = (Edit::Mkdir(new.clone()), self.fresh(new.join(b"notes")));
                let share = [Action::Edit(Place::Server, mkdir.clone()), Action::Command(Command::Share(new))];
                return Some([incident(Incident::Stop), edit(mkdir), edit(notes)].into_iter().chain(share).collect());
            }
            Topic::Habit => {
                let pause = self.random.pick(&[None, Some(stall), Some(Incident::Stop)]).map(incident);
                return Some(pause.into_iter().chain(self.habit(&dir, files)?.into_iter().map(edit)).collect());
            }
        }])
    }

    /// The edits of one command or routine.
    fn habit(&mut self, dir: &RelPath, files: &Files) -> Option<Vec<Edit>> {
        let rules = |path: RelPath| Edit::Write { path, text: "*.key\n*.log\n".to_owned(), size: 0, in_place: false };
        let is_plain_file = |path: &RelPath| !files[path].is_dir() && !is_named(path, IGNORE_FILE);
        let tree = self.existing(files, |path| files[path].is_dir())?;
        let inside = Vec::from_iter(tree.below(files).map(|(path, _)| path.clone()));
        let secret = dir.join(format!("file{}.key", self.serial).as_bytes());
        Some(match self.random.below(7) {
            // A save by rename, and a move.
            0 | 1 => {
                let from = self.existing(files, is_plain_file)?;
                let to = if self.random.one_in(3) { self.new_path(dir, false) } else { dir.join(from.name()) };
                let mut save = self.fresh(from.clone());
                // With a new name too, a rewrite is exactly a deletion and a new file.
                if let Edit::Write { text, .. } = &mut save
                    && from.name() == to.name()
                    && self.serial.is_multiple_of(2)
                {
                    text.insert_str(0, REWRITTEN);
                }
                vec![save, Edit::Move(from, to)]
            }
            // A rename of the directory that an anchored rule names.
            2 | 6 if self.serial.is_multiple_of(2) => {
                let text = format!("*.key\n/{}/*.pay\n", RelPath::new(tree.name()));
                let rule =
                    Edit::Write { path: tree.parent().join(IGNORE_FILE.as_bytes()), text, size: 0, in_place: true };
                let secret = self.fresh(tree.join(format!("file{}.pay", self.serial).as_bytes()));
                vec![rule, secret, Edit::Move(tree.clone(), self.renamed(&tree, true))]
            }
            // A checkout of a branch without the rules.
            2 => vec![self.fresh(secret), Edit::Remove(self.existing(files, RelPath::is_ignore_file)?)],
            // A checkout of a branch without the directory, and back.
            3 => {
                let mut edits = vec![Edit::Remove(tree.clone()), Edit::Mkdir(tree)];
                for path in inside.into_iter().filter(|path| !is_named(path, IGNORE_FILE)) {
                    edits.push(if files[&path].is_dir() { Edit::Mkdir(path) } else { self.fresh(path) });
                }
                edits
            }
            // A slow `rm -r`, which meets the ignore file first.
            4 => inside.into_iter().filter(|path| !files[path].is_dir()).chain([tree]).map(Edit::Remove).collect(),
            // A slow extraction, whose ignore file comes last.
            5 => {
                let new = dir.join(format!("dir{}", self.serial).as_bytes());
                let log = self.fresh(new.join(format!("{EXTRACTED}{}.log", self.serial).as_bytes()));
                vec![Edit::Mkdir(new.clone()), log, rules(new.join(IGNORE_FILE.as_bytes()))]
            }
            _ => {
                let link = Edit::LinkRules(dir.join(IGNORE_FILE.as_bytes()));
                vec![rules(dir.join(LINKED_RULES.as_bytes())), link, self.fresh(secret)]
            }
        })
    }

    fn fresh(&mut self, path: RelPath) -> Edit {
        self.serial += 1;
        Edit::Write { path, text: format!("V{}", self.serial), size: 20, in_place: false }
    }

    fn write(&mut self, path: RelPath) -> Edit {
        let size = if self.random.one_in(40) { LARGE_BYTES } else { self.random.pick(&[20, 20, 20, 30, 50, 70_000]) };
        Edit::Write { path, text: format!("V{}", self.serial), size, in_place: self.random.one_in(2) }
    }

    fn existing(&mut self, files: &Files, fits: impl Fn(&RelPath) -> bool) -> Option<RelPath> {
        let all = Vec::from_iter(files.keys().filter(|path| fits(path)));
        let near =
            Vec::from_iter(all.iter().copied().filter(|it| it.is_within(&self.recent) || self.recent.is_within(it)));
        let paths = if !near.is_empty() && self.random.one_in(3) { near } else { all };
        (!paths.is_empty()).then(|| self.random.pick(&paths).clone())
    }

    fn directory(&mut self, files: &Files) -> RelPath {
        self.existing(files, |path| files[path].is_dir()).filter(|_| !self.random.one_in(5)).unwrap_or_default()
    }

    fn new_path(&mut self, dir: &RelPath, is_dir: bool) -> RelPath {
        let name = match (self.random.below(8), is_dir) {
            (0, _) => "same".to_owned(),
            (1, true) => format!("cache{}", self.serial),
            (_, true) => format!("dir{}", self.serial),
            (1, false) => format!("file{}.log", self.serial),
            (2, false) => format!("file{}.key", self.serial),
            (_, false) => format!("file{}", self.serial),
        };
        dir.join(name.as_bytes())
    }

    fn renamed(&mut self, path: &RelPath, is_dir: bool) -> RelPath {
        match [TEAM, CLUB].into_iter().find(|prefix| is_named(path, prefix)) {
            Some(prefix) => path.parent().join(format!("{prefix}{}", self.serial).as_bytes()),
            None => self.new_path(&path.parent(), is_dir),
        }
    }
}

/// `None` if the move would put one share into another.
fn movement(files: &Files, from: RelPath, to: RelPath) -> Option<Edit> {
    let nests = share_above(&to).is_some() && files.keys().any(|path| path.is_within(&from) && may_be_share(path));
    (!nests).then_some(Edit::Move(from, to))
}

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        (split_mix(&mut self.0) % bound as u64) as usize
    }

    fn one_in(&mut self, cases: usize) -> bool {
        self.below(cases) == 0
    }

    fn pick<T: Clone>(&mut self, from: &[T]) -> T {
        from[self.below(from.len())].clone()
    }
}
