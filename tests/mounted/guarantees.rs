//! Runs each guarantee through each interface, in a home and in a share.
//!
//! The table in `spec/guarantees.md` defines the matrix. A row without a scenario or a column without an adapter fails.

mod adapters;
mod scenarios;

use crate::shared;
use adapters::{ADAPTERS, Adapter};
use harness::Scratch;
use harness::cluster::Invocation;
use scenarios::SCENARIOS;

const PAGE: &str = include_str!("../../mount/docs/spec/guarantees.md");
/// The cell of an interface that has no such operation.
const NOT_APPLICABLE: &str = "n/a";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Home,
    Share,
}

/// One run of a scenario. It works in `/work`, which the owner shares with the member in [`Place::Share`].
struct Cell {
    place: Place,
    owner: String,
    member: String,
    dir: Scratch,
    connect: fn(&Cell) -> Box<dyn Adapter>,
}

/// How a job has ended, and what it has told its user.
#[derive(Debug)]
struct Outcome {
    is_ok: bool,
    text: String,
}

#[test]
fn mounts_keep_the_guarantees() {
    run_column("Mount");
}

#[test]
fn sync_keeps_the_guarantees() {
    run_column("Sync");
}

#[test]
fn commands_keep_the_guarantees() {
    run_column("Commands");
}

#[test]
fn rust_keeps_the_guarantees() {
    run_column("Rust");
}

#[test]
fn python_keeps_the_guarantees() {
    run_column("Python");
}

#[test]
fn the_matrix_covers_the_page() {
    let table = table();
    assert_eq!(table[0][1..], ADAPTERS.map(|(name, _)| name));
    assert_eq!(Vec::from_iter(table[1..].iter().map(|row| row[0])), SCENARIOS.map(|(name, _)| name));
    assert_eq!(PAGE.lines().filter(|line| line.starts_with(char::is_numeric)).count(), SCENARIOS.len());
    for (name, _) in ADAPTERS {
        assert!(include_str!("guarantees.rs").contains(&format!("run_column({name:?});")), "no test runs {name}");
    }
    assert!(PAGE.split_whitespace().filter(|word| *word != "|").count() < 400);
}

fn table() -> Vec<Vec<&'static str>> {
    let rows = PAGE.lines().filter_map(|line| line.strip_prefix("| ")?.strip_suffix(" |"));
    rows.map(|row| row.split(" | ").collect()).collect()
}

fn run_column(interface: &str) {
    let column = ADAPTERS.iter().position(|(name, _)| *name == interface).unwrap();
    for (number, (row, (_, scenario))) in table()[1..].iter().zip(SCENARIOS).enumerate() {
        for place in [Place::Home, Place::Share].into_iter().filter(|_| row[column + 1] != NOT_APPLICABLE) {
            println!("{}: {interface}, {place:?}", row[0]);
            scenario(&Cell::new(&format!("{interface}-{number}-{place:?}").to_lowercase(), place, ADAPTERS[column].1));
        }
    }
}

impl Cell {
    fn new(name: &str, place: Place, connect: fn(&Cell) -> Box<dyn Adapter>) -> Cell {
        let cell =
            Cell { place, owner: name.to_owned(), member: format!("{name}-member"), dir: Scratch::new(name), connect };
        shared().user_add(&cell.owner).unwrap();
        shared().user_add(&cell.member).unwrap();
        cell.sh("kfs mkdir /work");
        if place == Place::Share {
            cell.sh("kfs share /work $MEMBER --rw");
        }
        cell
    }

    fn adapter(&self) -> Box<dyn Adapter> {
        (self.connect)(self)
    }

    /// A script of the owner, in the cell's directory. `member COMMAND` runs kfs as the member.
    fn shell(&self, script: &str) -> Invocation {
        let member = r#"member() { KFS_USER=$MEMBER KFS_PASSWORD_FILE=$MEMBER_PASSWORD kfs "$@"; }"#;
        let mut shell = shared()
            .shell(&format!("umask 022; {member}; {script}"))
            .env("KFS_USER", &self.owner)
            .env("KFS_PASSWORD_FILE", shared().password_file(&self.owner))
            .env("KFS_SYNC_NOTIFY", "none")
            .env("MEMBER", &self.member)
            .env("MEMBER_PASSWORD", shared().password_file(&self.member));
        shell.command.current_dir(self.dir.path());
        shell
    }

    #[track_caller]
    fn sh(&self, script: &str) -> String {
        self.shell(script).finish().unwrap().text()
    }

    /// Runs a job that, even as root, may not read every file.
    fn job(&self, script: &str) -> Outcome {
        let limit =
            if harness::cluster::is_root() { "setpriv --bounding-set=-dac_override,-dac_read_search" } else { "" };
        let finished =
            self.shell(&format!(r#"{limit} bash -euc "$1""#)).arg(harness::command::strict(script)).run().unwrap();
        Outcome { is_ok: finished.code() == 0, text: format!("{}{}", finished.text(), finished.stderr) }
    }
}

impl Outcome {
    #[track_caller]
    fn succeeded(&self) {
        assert!(self.is_ok, "{}", self.text);
    }

    #[track_caller]
    fn failed_with(&self, text: &str) {
        assert!(!self.is_ok && self.text.contains(text), "expected a failure with {text:?}: {self:?}");
    }
}
