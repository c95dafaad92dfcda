//! `kfs shell`: runs one command per line, from a terminal or a script. A failed command prints its error, and the
//! shell continues. A command affects only the files that it names.

use super::connection::check_paths;
use super::list;
use super::terminal::Terminal;
use crate::location::spelling::Intent;
use anyhow::Context;
use kfs_client::connect::Access;
use kfs_engines::remote::{Remote, RemoteError};
use kfs_engines::transfer::{self, Uploaders};
use proto::outln;
use proto::print::PrintError;
use std::ffi::OsString;
use std::io::{BufRead, IsTerminal, Write};
use std::path::Path;
use std::slice::from_ref;

#[derive(clap::Args)]
pub(super) struct ShellArgs {
    #[command(flatten)]
    pub access: Access,
}

const COMMANDS: &str = "UPLOAD file [name], DOWNLOAD name [file], DELETE name, VIEW [name], EXIT";

/// A parsed input line.
#[derive(Debug, PartialEq, Eq)]
enum Line {
    Nothing,
    Upload { file: OsString, name: OsString },
    Download { name: OsString, file: Option<OsString> },
    Delete { name: OsString },
    View { name: OsString },
    Exit,
}

/// Runs commands until EXIT or the end of the input. If stdin is not a terminal, fails at the end if any command
/// failed.
pub(super) async fn run(remote: &Remote, uploaders: &Uploaders) -> anyhow::Result<()> {
    let prompt = std::io::stdin().is_terminal();
    let mut failed = 0_u32;
    loop {
        if prompt {
            let mut out = std::io::stdout();
            write!(out, "kfs> ").and_then(|()| out.flush())?;
        }
        // Reads on another thread, so that the session keeps renewing its lease.
        let read = tokio::task::spawn_blocking(|| {
            let mut line = Vec::new();
            std::io::stdin().lock().read_until(b'\n', &mut line).map(|bytes| (bytes, line))
        });
        let (bytes, line) = read.await??;
        if bytes == 0 {
            break;
        }
        let done = match parse(&String::from_utf8_lossy(&line)) {
            Ok(Line::Exit) => break,
            Ok(line) => execute(remote, uploaders, line).await,
            Err(reason) => Err(anyhow::anyhow!(reason)),
        };
        // A closed stdout does not count as a failed command.
        if let Err(error) = done
            && !matches!(error.downcast_ref(), Some(PrintError::Closed))
        {
            failed += 1;
            proto::errln!("{error:#}");
        }
    }
    anyhow::ensure!(prompt || failed == 0, "{failed} of the shell's commands failed");
    Ok(())
}

async fn execute(remote: &Remote, uploaders: &Uploaders, line: Line) -> anyhow::Result<()> {
    match &line {
        Line::Nothing | Line::Exit => {}
        Line::Upload { file, name } if Path::new(file).ends_with(name) => {
            check_paths(remote, from_ref(name), Intent::Create).await?
        }
        Line::Upload { name, .. } | Line::Delete { name } => {
            check_paths(remote, from_ref(name), Intent::Change).await?
        }
        Line::Download { name, .. } | Line::View { name } => check_paths(remote, from_ref(name), Intent::Read).await?,
    }
    match line {
        Line::Nothing | Line::Exit => Ok(()),
        Line::Upload { file, name } => {
            let file = Path::new(&file);
            anyhow::ensure!(file.exists(), "UPLOAD: there is no local file {}", file.display());
            transfer::put_one(&remote.enter(&name).await?, uploaders, file, &name, &Terminal::new(true)).await?;
            outln!("uploaded {} as {}", file.display(), name.display())?;
            Ok(())
        }
        Line::Download { name, file } => {
            let remote = &explain_error("DOWNLOAD", remote.enter(&name).await)?;
            explain_error("DOWNLOAD", remote.resolve(&name).await)?;
            // Follow a local symlink only if the user named it. Otherwise it may come from an earlier download.
            let (target, file) = match &file {
                Some(file) => (transfer::followed(Path::new(file)), file.as_os_str()),
                None => (".".into(), Path::new(&name).file_name().context("DOWNLOAD: invalid file name")?),
            };
            transfer::get_one(remote, &name, &target, &Terminal::new(true)).await?;
            outln!("downloaded {} to {}", name.display(), file.display())?;
            Ok(())
        }
        Line::Delete { name } => {
            let remote = explain_error("DELETE", remote.enter_parent(&name).await)?;
            explain_error("DELETE", remote.resolve(&name).await)?;
            remote.remove(&name, false).await?;
            outln!("deleted {}", name.display())?;
            Ok(())
        }
        Line::View { name } => {
            list::print(remote, &name, true).await.or_else(|error| explain_error("VIEW", Err(error.downcast()?)))
        }
    }
}

/// Rewords "not found" and "not permitted" for the shell, and adds the command's name to any error.
fn explain_error<T>(command: &str, found: Result<T, RemoteError>) -> anyhow::Result<T> {
    found.map_err(|error| match error {
        RemoteError::NotFound { path } => anyhow::anyhow!("{command}: there is no remote file {path}"),
        RemoteError::NotPermitted { path } => anyhow::anyhow!("{command}: no permission for {path}"),
        other => anyhow::Error::from(other).context(command.to_owned()),
    })
}

/// Whitespace separates words, except inside double quotes.
fn parse(line: &str) -> Result<Line, String> {
    let words = words(line)?;
    let mut words = words.into_iter();
    let Some(command) = words.next() else {
        return Ok(Line::Nothing);
    };
    let command = command.to_uppercase();
    let mut args: Vec<OsString> = words.map(OsString::from).collect();
    let allowed = match command.as_str() {
        "UPLOAD" | "DOWNLOAD" => 1..=2,
        "DELETE" => 1..=1,
        "VIEW" => 0..=1,
        "EXIT" => 0..=0,
        _ => return Err(format!("unknown command {command}; the commands are {COMMANDS}")),
    };
    if !allowed.contains(&args.len()) {
        return Err(format!("wrong arguments for {command}; the commands are {COMMANDS}"));
    }
    let second = (args.len() == 2).then(|| args.remove(1));
    let first = args.pop();
    Ok(match (command.as_str(), first) {
        ("UPLOAD", Some(file)) => {
            let name = second.or_else(|| Path::new(&file).file_name().map(OsString::from));
            let name = name.ok_or_else(|| "UPLOAD: invalid file name".to_owned())?;
            Line::Upload { file, name }
        }
        ("DOWNLOAD", Some(name)) => Line::Download { name, file: second },
        ("DELETE", Some(name)) => Line::Delete { name },
        ("VIEW", name) => Line::View { name: name.unwrap_or_else(|| "/".into()) },
        _ => Line::Exit,
    })
}

fn words(line: &str) -> Result<Vec<String>, String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quoted = false;
    for c in line.chars() {
        match c {
            '"' => {
                quoted = !quoted;
                word.get_or_insert_default();
            }
            c if c.is_whitespace() && !quoted => words.extend(word.take()),
            c => word.get_or_insert_default().push(c),
        }
    }
    if quoted {
        return Err("a double quote is not closed".to_owned());
    }
    words.extend(word);
    Ok(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_read_with_quotes_and_defaults() {
        assert_eq!(parse("  \n"), Ok(Line::Nothing));
        assert_eq!(
            parse("upload \"/tmp/a b.txt\""),
            Ok(Line::Upload { file: "/tmp/a b.txt".into(), name: "a b.txt".into() })
        );
        assert_eq!(parse("DOWNLOAD x/y z"), Ok(Line::Download { name: "x/y".into(), file: Some("z".into()) }));
        assert_eq!(parse("View"), Ok(Line::View { name: "/".into() }));
        assert_eq!(parse("exit\n"), Ok(Line::Exit));
    }

    #[test]
    fn invalid_lines_get_a_usage_error() {
        assert!(parse("FETCH x").unwrap_err().contains("unknown command FETCH"));
        assert!(parse("DELETE").unwrap_err().contains("DELETE name"));
        assert!(parse("DELETE a b").is_err());
        assert!(parse("UPLOAD \"a").unwrap_err().contains("quote"));
        assert!(parse("UPLOAD /").is_err());
    }
}
