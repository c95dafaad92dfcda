//! Parses a line of `kfs shell`. Command names ignore case.

use crate::read::WithAt;
use crate::{list, long_help_flag, transfer};
use clap::Parser;
use kfs_base::escape::shown;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;

const PLAIN_COMMANDS: &str = "UPLOAD file [name], DOWNLOAD name [file], DELETE name, VIEW [name], EXIT";

pub enum Line {
    Nothing,
    Help(String),
    Command(Box<Command>),
    Plain(PlainCommand),
}

#[derive(Parser)]
#[command(multicall = true, max_term_width = 100, help_template = "{all-args}{after-help}")]
#[command(after_help = format!("Also: {PLAIN_COMMANDS}.\nPut names with spaces in double quotes."))]
pub enum Command {
    /// List remote files.
    #[command(disable_help_flag = true, arg = long_help_flag())]
    Ls(WithAt<LsArgs>),
    /// Change the remote working directory.
    Cd {
        #[arg(default_value = "/")]
        dir: OsString,
    },
    /// Print the remote working directory.
    Pwd,
    /// Download files or directories.
    Get(WithAt<TransferArgs>),
    /// Upload files or directories.
    Put(TransferArgs),
    /// Leave the shell.
    Quit,
}

#[derive(clap::Args)]
pub struct LsArgs {
    #[command(flatten)]
    pub format: list::Format,
    /// Remote paths or patterns [default: the working directory].
    pub paths: Vec<OsString>,
}

#[derive(clap::Args)]
pub struct TransferArgs {
    #[command(flatten)]
    pub flags: transfer::Flags,
    /// Sources or patterns, then the target. A single path is copied to the other side's working directory.
    #[arg(required = true)]
    pub paths: Vec<OsString>,
}

/// A command without flags, patterns or single quotes: `-r`, `*` and `it's` are names.
#[derive(Debug, PartialEq, Eq)]
pub enum PlainCommand {
    Upload { file: OsString, name: OsString },
    Download { name: OsString, file: Option<OsString> },
    Delete { name: OsString },
    View { name: Option<OsString> },
}

pub fn parse(line: &[u8]) -> Result<Line, String> {
    let name = command_name(line);
    if name != "help" && !<Command as clap::Subcommand>::has_subcommand(&name) {
        return parse_plain(&words(line, &['"'])?);
    }
    let words =
        Vec::from_iter([OsString::from(name)].into_iter().chain(words(line, &['"', '\''])?.into_iter().skip(1)));
    crate::transfer_flags::check_clusters(&words)?;
    match Command::try_parse_from(words) {
        Ok(command) => Ok(Line::Command(Box::new(command))),
        Err(error) if error.use_stderr() => Err(error.to_string().trim_end().to_owned()),
        Err(help) => Ok(Line::Help(help.to_string().trim_end().to_owned())),
    }
}

/// The first word in lower case, even if the rest of the line is invalid.
pub fn command_name(line: &[u8]) -> String {
    String::from_utf8_lossy(line).split_whitespace().next().unwrap_or_default().replace('"', "").to_lowercase()
}

fn parse_plain(words: &[OsString]) -> Result<Line, String> {
    let Some((command, args)) = words.split_first() else { return Ok(Line::Nothing) };
    let command = command.to_string_lossy().to_uppercase();
    let invalid = |what: &str| {
        Err(format!("{what} {}; the commands are ls, cd, pwd, get, put, help, quit, {PLAIN_COMMANDS}", shown(&command)))
    };
    Ok(Line::Plain(match (command.as_str(), args) {
        ("UPLOAD", [file] | [file, _]) => {
            let name = args.get(1).cloned().or_else(|| Path::new(file).file_name().map(OsString::from));
            PlainCommand::Upload { file: file.clone(), name: name.ok_or("UPLOAD: invalid file name")? }
        }
        ("DOWNLOAD", [name] | [name, _]) => PlainCommand::Download { name: name.clone(), file: args.get(1).cloned() },
        ("DELETE", [name]) => PlainCommand::Delete { name: name.clone() },
        ("VIEW", [] | [_]) => PlainCommand::View { name: args.first().cloned() },
        ("EXIT", []) => return Ok(Line::Command(Box::new(Command::Quit))),
        ("UPLOAD" | "DOWNLOAD" | "DELETE" | "VIEW" | "EXIT", _) => return invalid("wrong arguments for"),
        _ => return invalid("unknown command"),
    }))
}

/// Whitespace separates words, except inside `quotes`. Bytes that are not UTF-8 are kept.
pub fn words(line: &[u8], quotes: &[char]) -> Result<Vec<OsString>, String> {
    let mut words = Vec::new();
    let mut word: Option<Vec<u8>> = None;
    let mut open_quote = None;
    for chunk in line.utf8_chunks() {
        for c in chunk.valid().chars() {
            match open_quote {
                Some(quote) if quote == c => open_quote = None,
                None if quotes.contains(&c) => {
                    open_quote = Some(c);
                    word.get_or_insert_default();
                }
                None if c.is_whitespace() => words.extend(word.take()),
                _ => word.get_or_insert_default().extend(c.encode_utf8(&mut [0; 4]).bytes()),
            }
        }
        chunk.invalid().iter().for_each(|byte| word.get_or_insert_default().push(*byte));
    }
    match open_quote {
        Some('"') => Err("a double quote is not closed".to_owned()),
        Some(_) => Err("a single quote is not closed; put a name that has one in double quotes".to_owned()),
        None => Ok(words.into_iter().chain(word).map(OsString::from_vec).collect()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plain(line: &str) -> PlainCommand {
        let Ok(Line::Plain(command)) = parse(line.as_bytes()) else { panic!("{line}") };
        command
    }

    #[test]
    fn commands_are_read_with_quotes_and_defaults() {
        assert!(matches!(parse(b"  \n"), Ok(Line::Nothing)));
        assert_eq!(
            plain("upload \"/tmp/a b.txt\""),
            PlainCommand::Upload { file: "/tmp/a b.txt".into(), name: "a b.txt".into() }
        );
        assert_eq!(plain("DOWNLOAD x/y z"), PlainCommand::Download { name: "x/y".into(), file: Some("z".into()) });
        assert_eq!(plain("View"), PlainCommand::View { name: None });
        assert!(matches!(parse(b"exit\n"), Ok(Line::Command(command)) if matches!(*command, Command::Quit)));
    }

    #[test]
    fn invalid_lines_get_a_usage_error() {
        let error = |line: &str| parse(line.as_bytes()).err().expect(line);
        assert!(error("FETCH x").contains("unknown command FETCH"));
        assert!(error("DELETE").contains("DELETE name"));
        assert!(error("DELETE a b").contains("wrong arguments"));
        assert!(error("UPLOAD \"a").contains("quote"));
        assert!(error("UPLOAD /").contains("invalid file name"));
    }
}
