//! Explains a flag or command of rsync, rclone, find or cp that kfs spells differently. `other_tools.txt` has the table.

use super::command;
use clap::error::{ContextKind, ErrorKind};
use std::ffi::OsString;

const TABLE: &str = include_str!("other_tools.txt");
/// Stands for `kfs` itself in the column of commands.
const TOP: &str = "kfs";

struct Row {
    commands: &'static str,
    words: &'static str,
    advice: &'static str,
}

/// Replaces clap's guess, if the table has the word that clap has rejected.
pub(super) fn explain(error: clap::Error, args: &[OsString]) -> clap::Error {
    let name = args.get(1).and_then(|name| name.to_str()).unwrap_or_default();
    let rejected = |context| error.get(context).map(ToString::to_string);
    let found = match error.kind() {
        ErrorKind::InvalidSubcommand if rejected(ContextKind::InvalidSubcommand).as_deref() == Some(name) => {
            advice(TOP, name).map(|advice| format!("kfs has no command '{name}'. {advice}"))
        }
        ErrorKind::UnknownArgument => rejected(ContextKind::InvalidArg).and_then(|word| {
            let word = if name == "find" { whole_test(word, args) } else { word };
            advice(name, &word).map(|advice| format!("`kfs {name}` has no flag '{word}'. {advice}"))
        }),
        _ => None,
    };
    let Some(message) = found else { return error };
    let mut kfs = command();
    kfs.build();
    let mut shown = kfs.find_subcommand(name).cloned().unwrap_or(kfs);
    shown.error(error.kind(), message)
}

/// clap reads an unknown test such as `-exec` as short flags, and rejects `-e`.
fn whole_test(letter: String, args: &[OsString]) -> String {
    let mut words = args.iter().filter_map(|word| word.to_str());
    let is_it = |word: &&str| word.starts_with(&letter) && advice("find", word).is_some();
    words.find(is_it).map_or_else(|| letter.clone(), str::to_owned)
}

fn advice(command: &str, word: &str) -> Option<&'static str> {
    let has = |list: &str, item: &str| list.split_whitespace().any(|listed| listed == item);
    rows().find(|row| has(row.commands, command) && has(row.words, word)).map(|row| row.advice)
}

fn rows() -> impl Iterator<Item = Row> {
    TABLE.lines().filter(|line| !line.starts_with('#')).filter_map(|line| {
        let mut cells = line.splitn(3, '|').map(str::trim);
        Some(Row { commands: cells.next()?, words: cells.next()?, advice: cells.next()? })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_of(words: &[&str]) -> String {
        let words = Vec::from_iter(["kfs"].iter().chain(words).map(OsString::from));
        crate::parse(words).err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn every_word_of_the_table_gets_its_advice() {
        for row in rows() {
            for name in row.commands.split_whitespace() {
                for word in row.words.split_whitespace() {
                    let error = if name == TOP { error_of(&[word]) } else { error_of(&[name, "a", word]) };
                    assert!(error.contains(row.advice), "{name} {word}: {error}");
                }
            }
        }
        assert!(error_of(&["put", "-ravz", "a", "b"]).contains("-rp"));
        assert!(error_of(&["get", "--transfers=4", "a", "b"]).contains("many files at once"));
    }

    #[test]
    fn the_advice_names_only_commands_and_flags_that_exist() {
        let kfs = command();
        let has_flag = |command: &clap::Command, flag| command.get_arguments().any(|arg| arg.get_long() == Some(flag));
        for row in rows() {
            let words = Vec::from_iter(row.advice.split(|c: char| !c.is_alphanumeric() && c != '-'));
            let named = Vec::from_iter(words.windows(2).filter(|pair| pair[0] == "kfs").map(|pair| pair[1]));
            let commands = named.into_iter().chain(row.commands.split_whitespace());
            let commands = Vec::from_iter(commands.filter_map(|name| kfs.find_subcommand(name)));
            for flag in words.iter().filter_map(|word| word.strip_prefix("--")) {
                assert!(commands.iter().any(|command| has_flag(command, flag)), "--{flag} in {}", row.advice);
            }
            for quoted in row.advice.split("`kfs ").skip(1) {
                let name = quoted.split([' ', '`']).next().unwrap();
                assert!(kfs.find_subcommand(name).is_some(), "{name} in {}", row.advice);
            }
        }
    }
}
