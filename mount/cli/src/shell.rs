//! `kfs shell`: runs one command per line, from a terminal or a script. A command affects only the files that it names.
//!
//! A failed command prints its error, and the shell continues. Only a failed `cd` ends a script or a paste, because the
//! later lines would run in the wrong directory.

mod input;
mod paths;
pub(super) mod syntax;

use super::connection::{self, explained};
use super::list;
use super::read::{View, WithAt};
use super::terminal::Terminal;
use super::transfer::{download, locate_upload, refuse_same_file, upload};
use crate::location::{Intent, Location, as_url, default_path, default_target, from_root};
use input::Input;
use kfs_base::escape::shown;
use kfs_base::outln;
use kfs_client::connect::Access;
use kfs_config::Config;
use kfs_engines::error::{Context, Error, Kind, Result, bail, ensure, message};
use kfs_engines::remote::{Remote, Tree};
use kfs_engines::transfer::{self, Uploaders, is_standard_input};
use paths::{WorkingDir, ends_with_dots, expand_home, expand_local};
use proto::message::{FileKind, Refusal};
use std::ffi::{OsStr, OsString};
use std::io::IsTerminal;
use std::path::Path;
use syntax::{Command, Line, LsArgs, PlainCommand, TransferArgs};

#[derive(clap::Args)]
#[command(
    after_help = "The shell takes ls, cd, pwd, get, put, help and quit, and UPLOAD, DOWNLOAD, DELETE, VIEW and EXIT."
)]
pub(super) struct ShellArgs {
    #[command(flatten)]
    access: Access,
}

pub(super) fn run(args: &ShellArgs) -> Result<()> {
    let location = Location::resolve(&args.access, &[], Intent::Read)?;
    let config = &location.config()?.clone();
    connection::upload(location, async |remote, uploaders, _| {
        Shell { remote, uploaders, access: &args.access, config, dir: WorkingDir::default() }.run().await
    })
}

struct Shell<'a> {
    remote: &'a Remote,
    uploaders: &'a Uploaders,
    access: &'a Access,
    config: &'a Config,
    dir: WorkingDir,
}

impl Shell<'_> {
    /// Runs commands until `quit` or the end of the input. A script fails at its end if any command failed.
    async fn run(mut self) -> Result<()> {
        let is_interactive = std::io::stdin().is_terminal();
        let (mut input, mut failed) = (Input::open()?, 0_u32);
        'input: while let Some(lines) = input.read(self.dir.prompt()).await? {
            for line in lines.split(|byte| *byte == b'\n') {
                let done = match syntax::parse(line) {
                    Ok(Line::Nothing) => continue,
                    Ok(Line::Command(command)) if matches!(*command, Command::Quit) => break 'input,
                    Ok(Line::Help(text)) => outln!("{text}").map_err(Error::from),
                    Ok(Line::Command(command)) => Box::pin(self.execute(*command)).await,
                    Ok(Line::Plain(command)) => Box::pin(self.execute_plain(command)).await,
                    Err(reason) => Err(reason.into()),
                };
                // A closed stdout does not count as a failed command.
                if let Err(error) = explained(self.remote, done).await
                    && error.kind() != (Kind::Output { is_closed: true })
                {
                    failed += 1;
                    kfs_base::errln!("{}", crate::failure::text(&error));
                    if syntax::command_name(line) == "cd" {
                        ensure!(is_interactive, "cd failed, so the rest of the script did not run");
                        input.discard_typed_ahead().await?;
                        kfs_base::errln!("cd failed, so any lines after it did not run");
                        break;
                    }
                }
            }
        }
        ensure!(is_interactive || failed == 0, "{failed} of the shell's commands failed");
        Ok(())
    }

    async fn execute(&mut self, command: Command) -> Result<()> {
        match command {
            Command::Quit => Ok(()),
            Command::Pwd => Ok(outln!("{}", shown(from_root(self.checked(&self.here(), Intent::Read).await?)))?),
            Command::Cd { dir } => self.cd(&dir).await,
            Command::Put(args) => self.put(&args).await,
            Command::Ls(WithAt { args: LsArgs { format, paths }, view }) => {
                let paths = self.resolve(&if paths.is_empty() { vec![self.here()] } else { paths });
                let location = Location::resolve(self.access, &paths, Intent::Read)?;
                let (tree, paths) = self.find(&location, &view).await?;
                list::ls(&tree, &paths, format, &location.spellings()).await
            }
            Command::Get(WithAt { args: TransferArgs { flags, paths }, view }) => {
                let (typed, to) = flags.copy.split(&paths, Some("."))?;
                refuse_standard_input("get", flags.copy.inputs())?;
                let to = &expand_home(to);
                let location = Location::resolve(self.access, &self.resolve(typed), flags.download_intent())?;
                view.check_download(&location, &flags, to)?;
                let (tree, sources) = self.find(&location, &view).await?;
                download(&tree, &flags, &sources, to, Some(self.config)).await
            }
        }
    }

    async fn cd(&mut self, path: &OsStr) -> Result<()> {
        let dir = self.dir.join(&self.checked(path, Intent::Select).await?);
        match self.remote.kind_at(dir.path().as_os_str()).await? {
            Some(FileKind::Dir) => self.dir = dir,
            Some(_) => bail!("cd: {} is not a directory", shown(dir.path())),
            None => bail!("cd: there is no remote directory {}", shown(dir.path())),
        }
        Ok(())
    }

    async fn put(&self, TransferArgs { flags, paths }: &TransferArgs) -> Result<()> {
        let here = if self.dir.is_set() { "." } else { default_target() };
        let (patterns, to) = flags.copy.split(paths, Some(here))?;
        let sources = patterns.iter().map(|path| expand_local(path)).collect::<Result<Vec<_>>>()?.concat();
        refuse_standard_input("put", sources.iter().map(OsString::as_os_str).chain(flags.copy.inputs()))?;
        let location = locate_upload(self.access, flags, &sources, &self.dir.resolve(to))?;
        location.check(self.remote).await?;
        upload(self.remote, self.uploaders, flags, &sources, &location.paths()[0], None, Some(self.config)).await
    }

    /// The tree as it is now or at a moment, and the paths in it that match.
    async fn find(&self, location: &Location, view: &View) -> Result<(Tree, Vec<OsString>)> {
        location.check(self.remote).await?;
        view.open(self.remote, location.paths()).await
    }

    fn here(&self) -> OsString {
        if self.dir.is_set() { as_url(self.dir.path().as_os_str()) } else { default_path(self.access) }
    }

    fn resolve(&self, paths: &[OsString]) -> Vec<OsString> {
        paths.iter().map(|path| self.dir.resolve(path)).collect()
    }

    async fn execute_plain(&self, command: PlainCommand) -> Result<()> {
        let Shell { remote, uploaders, .. } = *self;
        match command {
            PlainCommand::Upload { file, name } => {
                let file = Path::new(&file);
                let is_same = file.ends_with(&name);
                let name = self.checked_copy(&name, if is_same { Intent::Create } else { Intent::Write }, file).await?;
                ensure!(file.exists(), "UPLOAD: there is no local file {}", shown(file));
                transfer::put_one(remote, uploaders, file, &name, &Terminal::new(true)).await?;
                outln!("uploaded {} as {}", file.display(), name.display())?;
                Ok(())
            }
            PlainCommand::Download { name, file } => {
                let local = file.as_deref().or(Path::new(&name).file_name()).unwrap_or_default();
                let name = self.checked_copy(&name, Intent::Read, local.as_ref()).await?;
                let remote = &explain_error("DOWNLOAD", remote.enter(&name).await)?;
                explain_error("DOWNLOAD", remote.resolve(&name).await)?;
                // Follow a local symlink only if the user named it. Otherwise it may come from an earlier download.
                let (target, file) = match &file {
                    Some(file) => (Path::new(file), file.as_os_str()),
                    None => (Path::new("."), Path::new(&name).file_name().context("DOWNLOAD: invalid file name")?),
                };
                transfer::get_one(remote, &name, target, &Terminal::new(true)).await?;
                outln!("downloaded {} to {}", name.display(), file.display())?;
                Ok(())
            }
            PlainCommand::Delete { name } => {
                ensure!(!ends_with_dots(&name), "DELETE: `.` and `..` cannot be removed; give the name");
                let location =
                    Location::resolve(self.access, &[self.dir.resolve(&name)], Intent::Change)?.removing(0..1);
                location.check(self.remote).await?;
                let name = location.paths()[0].clone();
                let remote = explain_error("DELETE", remote.enter_parent(&name).await)?;
                explain_error("DELETE", remote.resolve(&name).await)?;
                remote.remove(&name, false).await?;
                outln!("deleted {}", name.display())?;
                Ok(())
            }
            PlainCommand::View { name } => {
                let name = self.checked(&name.unwrap_or_else(|| self.here()), Intent::Read).await?;
                explain_error("VIEW", list::print(remote, &name, true).await)
            }
        }
    }

    /// The remote path for an argument, unless it is ambiguous.
    async fn checked(&self, path: &OsStr, intent: Intent) -> Result<OsString> {
        Ok(self.locate(path, intent).await?.paths()[0].clone())
    }

    async fn locate(&self, path: &OsStr, intent: Intent) -> Result<Location> {
        let location = Location::resolve(self.access, &[self.dir.resolve(path)], intent)?;
        location.check(self.remote).await?;
        Ok(location)
    }

    /// [`Shell::checked`] for the remote side of a transfer with the file `local`.
    async fn checked_copy(&self, path: &OsStr, intent: Intent, local: &Path) -> Result<OsString> {
        let location = self.locate(path, intent).await?;
        location.translated().try_for_each(|(given, remote)| refuse_same_file(local, given, remote))?;
        Ok(location.paths()[0].clone())
    }
}

fn refuse_standard_input<'p>(command: &str, mut inputs: impl Iterator<Item = &'p OsStr>) -> Result<()> {
    ensure!(
        !inputs.any(is_standard_input),
        "{command}: standard input holds the shell's commands; start a local path with ./ for a file named -"
    );
    Ok(())
}

/// Rewords "not found" and "not permitted" for the shell, and adds the command's name to any error.
fn explain_error<T>(command: &str, found: Result<T, impl Into<Error>>) -> Result<T> {
    found.map_err(Into::into).map_err(|error: Error| match (error.kind(), error.path()) {
        (Kind::NotFound, Some(path)) => message!("{command}: there is no remote file {path}"),
        (Kind::Refused(Refusal::NotPermitted), Some(path)) => message!("{command}: no permission for {path}"),
        (_, Some(_)) => error.context(command),
        (_, None) => error,
    })
}
