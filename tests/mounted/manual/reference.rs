//! Generates the manual's reference pages from the programs, and fails if a committed page differs.
//!
//! A page is written by hand up to [`MARKER`].

use crate::executable;
use harness::programs::Programs;
use harness::{Scratch, command};
use kfs_config::{Config, Options};
use std::fs;
use std::path::Path;

const MARKER: &str = "<!-- The rest is generated. To update it: KFS_TEST_UPDATE=1 tests/run reference:: -->\n";

/// The settings that no flag describes.
const FILE_ONLY_SETTINGS: [(&str, &str); 2] = [
    ("transient_retention", "Retention of the other new topics. Default: 10m"),
    ("check_interval", "How often a server checks the topics' settings. Default: 1m"),
];

#[test]
fn the_pages_of_commands_are_current() {
    assert_current("mount/docs/reference/commands.md", &commands("kfs"));
    assert_current("server/docs/reference/commands.md", &commands("kfs-server"));
}

#[test]
fn the_page_of_mount_options_is_current() {
    let help = help("kfs-mount");
    let (usage, rest) = help.split_once("\nMount options:\n").expect("the help lists the options");
    let (options, notes) = rest.split_once("\n\n").expect("notes follow the options");
    let mut page = format!("\n```text\n{usage}```\n\n| Option | Effect |\n|---|---|\n");
    for (option, effect) in entries(options) {
        page += &format!("| `{option}` | {effect} |\n");
    }
    assert_current("mount/docs/reference/mount-options.md", &format!("{page}\n{notes}"));
}

#[test]
fn the_page_of_settings_is_current() {
    let mut page = String::new();
    let tables = [("", "kfs ls"), ("mount", "kfs-mount"), ("server", "kfs-server run"), ("topics", "kfs-server run")];
    for (table, command) in tables {
        let heading = if table.is_empty() { "Top level".to_owned() } else { format!("`[{table}]`") };
        page += &format!("\n## {heading}\n\n| Key | Overridden by | Meaning |\n|---|---|---|\n");
        let flags = entries(&help(command));
        for key in keys(table) {
            let name = if table == "mount" { key.clone() } else { format!("--{}", key.replace('_', "-")) };
            let flag = flags.iter().find(|(flag, _)| flag.split([' ', '=']).next() == Some(&name));
            page += &match (flag, FILE_ONLY_SETTINGS.iter().find(|(setting, _)| *setting == key)) {
                (Some((flag, meaning)), _) => format!("| `{key}` | `{flag}` | {meaning} |\n"),
                (None, Some((_, meaning))) => format!("| `{key}` | | {meaning} |\n"),
                (None, None) => panic!("`{command}` has no {name}; describe the setting in FILE_ONLY_SETTINGS"),
            };
        }
    }
    assert_current("mount/docs/reference/settings.md", &page);
}

fn assert_current(page: &str, generated: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(page);
    let text = fs::read_to_string(&path).unwrap();
    let (introduction, committed) = text.split_once(MARKER).unwrap_or_else(|| panic!("{page} lacks {MARKER}"));
    if std::env::var_os("KFS_TEST_UPDATE").is_some() {
        return fs::write(path, [introduction, MARKER, generated].concat()).unwrap();
    }
    let difference = committed.lines().zip(generated.lines()).find(|(old, new)| old != new);
    assert!(committed == generated, "{page} is stale, first at {difference:#?}\n{MARKER}");
}

/// A section for the command and for each of its subcommands. The connection flags appear once, at the end.
fn commands(program: &str) -> String {
    let (mut page, mut connection, mut pending) = (String::new(), None, vec![program.to_owned()]);
    while let Some(command) = pending.pop() {
        let help = help(&command);
        let mut parts = Vec::from_iter(help.trim_end().split("\n\n"));
        pending.extend(subcommands(&parts).iter().rev().map(|name| format!("{command} {name}")));

        let mut note = "";
        if let Some(at) = parts.iter().position(|part| part.starts_with("Connection:\n"))
            && connection.get_or_insert_with(|| parts[at].to_owned()) == parts[at]
        {
            parts.remove(at);
            note = "\nThe command also takes the [connection flags](#connection-flags).\n";
        }
        let lines = Vec::from_iter(parts.join("\n\n").lines().map(|line| line.trim_end().to_owned()));
        page += &format!("\n## {command}\n\n```text\n{}\n```\n{note}", lines.join("\n"));
    }
    page + &connection.map(|flags| format!("\n## Connection flags\n\n```text\n{flags}\n```\n")).unwrap_or_default()
}

/// The subcommands that the paragraphs of a help text list, under any heading.
fn subcommands(paragraphs: &[&str]) -> Vec<String> {
    let lists = paragraphs.iter().filter(|paragraph| !paragraph.starts_with("Examples:"));
    let names = lists.flat_map(|list| entries(list)).map(|(name, _)| name);
    names.filter(|name| name.starts_with(char::is_lowercase) && name != "help").collect()
}

/// The indented names in a help text, each with its description on one line.
fn entries(help: &str) -> Vec<(String, String)> {
    const DEEPEST_NAME: usize = 6;
    let mut entries: Vec<(String, String)> = Vec::new();
    for line in help.lines().filter(|line| line.starts_with("  ")) {
        let text = line.trim_start();
        if line.len() - text.len() <= DEEPEST_NAME {
            let (name, description) = text.split_once("  ").unwrap_or((text, ""));
            entries.push((name.to_owned(), description.trim().to_owned()));
        } else if let Some((_, description)) = entries.last_mut() {
            *description = format!("{description} {text}").trim().to_owned();
        }
    }
    entries
}

fn help(command_line: &str) -> String {
    let mut words = command_line.split(' ');
    let mut command = Programs::install(&executable()).unwrap().command(words.next().unwrap());
    // The help shows the values of variables, and wraps at `COLUMNS`.
    command.args(words).arg("--help").env_clear();
    command::run(&mut command, command::SCRIPT_BOUND).unwrap().done().unwrap().text()
}

/// The keys of a table of the configuration, as the error for an unknown key lists them.
fn keys(table: &str) -> Vec<String> {
    let scratch = Scratch::new("settings");
    let (file, header) =
        (scratch.join("config.toml"), if table.is_empty() { String::new() } else { format!("[{table}]") });
    fs::write(&file, header + "\nunknown = 1").unwrap();
    let error = Config::load(&Options { config: Some(file), ..Options::default() }).unwrap_err().to_string();
    let (_, keys) = error.rsplit_once("expected one of ").expect("the error lists the valid keys");
    let is_table = |key: &&str| ["kafka", "server", "mount", "topics"].contains(key);
    keys.split(", ").map(|key| key.trim_matches('`')).filter(|key| !is_table(key)).map(str::to_owned).collect()
}
