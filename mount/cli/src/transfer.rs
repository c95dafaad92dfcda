//! `kfs put` and `kfs get`.

use super::connection;
use super::failure::Usage;
use super::own_files;
use super::terminal::Terminal;
use super::transfer_flags::{CopyFlags, Transfer};
use crate::location::{Intent, Location, default_target, from_root};
use kfs_base::escape::{quoted, shown};
use kfs_client::connect::Access;
use kfs_config::Config;
use kfs_engines::error::{Context, Result, ensure};
use kfs_engines::remote::{Remote, Tree, means_directory, strip_scheme};
use kfs_engines::transfer::flow::Rate;
use kfs_engines::transfer::{self, Options, STANDARD, TargetMode, Uploaders, is_standard_input};
use proto::message::FileKind;
use std::ffi::{OsStr, OsString};
use std::path::{Path, absolute};

const ONE_PATH: Usage = Usage("the source or the target is missing; name both");

#[derive(clap::Args)]
pub(super) struct PutArgs {
    #[command(flatten)]
    access: Access,
    #[command(flatten)]
    flags: Flags,
    /// Skip directories that are on another filesystem. Without it, only kfs mounts are skipped.
    #[arg(short = 'x', long)]
    one_file_system: bool,
    /// Delete each file once a server has it on disk, unless it has changed or is open for writing.
    /// --min-age then counts from the last write or rename.
    #[arg(long = "move", conflicts_with_all = ["delete", "dereference", "keep_newer"])]
    moves: bool,
    /// Afterwards, delete the empty directories below the sources, unless they were younger than --min-age.
    #[arg(long, requires = "moves", alias = "delete-empty-src-dirs")]
    delete_empty_dirs: bool,
    /// Also move files from a directory that this machine exports by NFS. kfs cannot see writers there, so they must
    /// write under an excluded name and then rename.
    #[arg(long, requires = "moves")]
    allow_nfs_export: bool,
    /// Local sources, then the remote target, which is created if it ends in `/`. The default target is `.`.
    /// `-` is standard input.
    #[arg(required = true)]
    paths: Vec<OsString>,
}

#[derive(clap::Args)]
pub(super) struct GetArgs {
    #[command(flatten)]
    pub access: Access,
    #[command(flatten)]
    pub flags: Flags,
    /// Remote sources, then the local target, which is created if it ends in `/`. A single path is downloaded to the
    /// working directory. `-` is standard output.
    #[arg(required = true)]
    paths: Vec<OsString>,
}

#[derive(clap::Args)]
pub(super) struct Flags {
    #[command(flatten)]
    pub copy: CopyFlags,
    /// Skip files whose content equals the target's. Copies keep their modification times. Replacing a newer
    /// target needs consent; see --keep-newer.
    #[arg(short, long)]
    update: bool,
    /// Like --update, but read every file again, even those that an earlier run has found equal.
    #[arg(long)]
    checksum: bool,
    /// Transfer at most RATE bytes of content per second, such as 500K or 2M.
    #[arg(long, value_name = "RATE", default_value = "0", hide_default_value = true, value_parser = Rate::parse_flag)]
    bwlimit: Rate,
}

impl GetArgs {
    /// The sources and the target.
    pub fn split(&self) -> Result<(&[OsString], &OsStr)> {
        let (sources, to) = self.flags.copy.split(&self.paths, Some("."))?;
        ensure!(self.paths.len() > 1 || to != "." || Path::new(&sources[0]) != Path::new("."), ONE_PATH);
        ensure!(strip_scheme(to).is_none(), Usage("the target of `kfs get` is local; use `kfs cp` for a remote copy"));
        Ok((sources, to))
    }
}

pub(super) fn put(args: &PutArgs) -> Result<()> {
    // If a local glob matches nothing, the target is the only path.
    let default = (!args.moves && Path::new(&args.paths[0]) != Path::new("/")).then(default_target);
    let (sources, to) = args.flags.copy.split(&args.paths, default)?;
    let has_url = sources.iter().any(|source| strip_scheme(source).is_some());
    ensure!(!has_url, Usage("the sources of `kfs put` are local; use `kfs get` or `kfs cp` for a remote file"));
    let location = locate_upload(&args.access, &args.flags, sources, to)?.with_any_login()?;
    let location = location.tuned(|config| config.for_upload(args.flags.certain_upload_bytes(sources)))?;
    let config = location.usable_config()?;
    let may_mistake = location.intent() == Intent::Write && args.flags.copy.target() == TargetMode::Auto;
    let may_be_match = location.may_be_beside(sources[0].as_ref());
    connection::upload(location, async |home, uploaders, remote| {
        if may_mistake && !args.flags.copy.dry_run {
            confirm_target(home, sources, (to, &remote[0]), may_be_match, args.flags.copy.yes).await?;
        }
        upload(home, uploaders, &args.flags, sources, &remote[0], Some(args), config.as_ref()).await
    })
}

pub(super) fn locate_upload(access: &Access, flags: &Flags, sources: &[OsString], to: &OsStr) -> Result<Location> {
    // In `put NAME NAME`, the target cannot mean the local file.
    let is_source = sources.iter().any(|source| is_same_path(source.as_ref(), to.as_ref()));
    let location = match is_source {
        true => Location::resolve(access, &[to.into()], Intent::Create)?.mirroring_home(),
        false => Location::resolve(access, &[to.into()], Intent::Write)?,
    };
    let location = location.previewing(flags.copy.dry_run);
    let location = if flags.copy.mirrors_onto_target() { location.removing(0..1) } else { location };
    if let Some((to, remote)) = location.translated().next() {
        sources.iter().try_for_each(|source| flags.refuse_same_file(source.as_ref(), to, remote))?;
    }
    Ok(location)
}

/// Refuses a transfer within a mount or synced folder onto its own source. `remote` is the path of its remote side.
pub(super) fn refuse_same_file(source: &Path, to: &Path, remote: &Path) -> Result<()> {
    ensure!(
        source == Path::new(STANDARD) || !is_same_path(source, to),
        "{} would be copied onto itself, because the remote path means {} here; start a remote path with kfs:///",
        quoted(source),
        quoted(from_root(remote))
    );
    Ok(())
}

fn is_same_path(one: &Path, other: &Path) -> bool {
    absolute(one).ok() == absolute(other).ok()
}

/// `put` has the flags that the shell's upload lacks.
pub(super) async fn upload(
    home: &Remote,
    uploaders: &Uploaders,
    flags: &Flags,
    sources: &[OsString],
    to: &OsStr,
    put: Option<&PutArgs>,
    config: Option<&Config>,
) -> Result<()> {
    let moving = put.filter(|args| args.moves);
    let one_file_system = put.is_some_and(|args| args.one_file_system);
    let move_after = moving.map(|args| args.flags.copy.filter.min_age.unwrap_or_default());
    let allow_nfs_export = moving.is_some_and(|args| args.allow_nfs_export);
    let delete_empty_dirs = moving.is_some_and(|args| args.delete_empty_dirs);
    let work = async |options: Options<'_>, terminal: &Terminal| {
        let options = Options { move_after, allow_nfs_export, delete_empty_dirs, one_file_system, ..options };
        transfer::put(home, uploaders, sources, to, options, terminal).await
    };
    flags.run(if moving.is_some() { Transfer::Move } else { Transfer::Upload }, config, work).await
}

pub(super) async fn download(
    tree: &Tree,
    flags: &Flags,
    sources: &[OsString],
    to: &OsStr,
    config: Option<&Config>,
) -> Result<()> {
    let work = async |options: Options<'_>, terminal: &Terminal| {
        transfer::get(tree, sources, to.as_ref(), options, terminal).await
    };
    flags.run(if to == STANDARD { Transfer::Print } else { Transfer::Download }, config, work).await
}

impl Flags {
    pub fn download_intent(&self) -> Intent {
        if self.copy.delete { Intent::Select } else { Intent::Read }
    }

    /// [`refuse_same_file`] for a target that may be a directory.
    pub fn refuse_same_file(&self, source: &Path, to: &Path, remote: &Path) -> Result<()> {
        if let Some(name) = source.file_name().filter(|_| self.copy.target() != TargetMode::Exact) {
            refuse_same_file(source, &to.join(name), remote)?;
        }
        refuse_same_file(source, to, remote)
    }

    /// The size of the named files, unless a flag may skip or slow down their upload.
    fn certain_upload_bytes(&self, sources: &[OsString]) -> u64 {
        if self.update || self.checksum || self.copy.no_clobber || self.copy.dry_run || self.bwlimit != Rate::default()
        {
            return 0;
        }
        let files = sources.iter().filter_map(|source| Path::new(source).symlink_metadata().ok());
        files.filter(|file| file.is_file()).map(|file| file.len()).fold(0, u64::saturating_add)
    }

    async fn run(
        &self,
        transfer: Transfer,
        config: Option<&Config>,
        work: impl AsyncFnOnce(Options<'_>, &Terminal) -> Result<()>,
    ) -> Result<()> {
        let own_files = own_files::list(config);
        let Flags { ref copy, update, checksum, bwlimit } = *self;
        let update = update || checksum;
        let work = async |options: Options<'_>, terminal: &Terminal| {
            work(Options { update, checksum, bwlimit, own_files: Some(&own_files), ..options }, terminal).await
        };
        copy.run(transfer, work).await
    }
}

/// Whether the path starts like scp's `HOST:` or `USER@HOST:`, or like rclone's `kfs:`.
pub(super) fn looks_like_address(path: &OsStr) -> bool {
    let is_address = |head: &str| {
        head.ends_with(':') || head.starts_with("kfs:") || head.split_once('@').is_some_and(|(_, at)| at.contains(':'))
    };
    strip_scheme(path).is_none() && path.to_string_lossy().split('/').next().is_some_and(is_address)
}

/// Needs consent if the target looks like scp's address, or like the last match of a local glob. `to` is as typed.
async fn confirm_target(
    home: &Tree,
    sources: &[OsString],
    (to, remote): (&OsStr, &OsStr),
    may_be_match: bool,
    has_yes: bool,
) -> Result<()> {
    let local = Path::new(to);
    let is_like = |source: &Path| {
        (!means_directory(to) || means_directory(source.as_os_str()))
            && (local.is_relative() || source.iter().take(2).eq(local.iter().take(2)))
    };
    let (doubt, advice) = match sources {
        // The answer would be taken from the data.
        [source] if is_standard_input(source) => return Ok(()),
        _ if looks_like_address(to) => {
            ("looks like an address", "choose the server with `kfs login`, and give only a path as the target")
        }
        _ if local.starts_with("~") => ("starts with a ~ that the shell did not expand", "write it without quotes"),
        [source] if may_be_match && is_like(source.as_ref()) && local.symlink_metadata().is_ok() => {
            ("also exists locally", "to upload both, add a target directory such as /")
        }
        _ => return Ok(()),
    };
    let action = match home.open(remote).await {
        Ok(entry) if entry.attr.kind == FileKind::Dir => return Ok(()),
        Ok(_) => "replaces",
        Err(_) => "creates",
    };
    let (remote, source) = (shown(from_root(remote)), shown(&sources[0]));
    let effect =
        format!("the target {} {doubt} ({advice}). This {action} the remote {remote} with {source}", shown(to));
    Terminal::default().with_yes(has_yes).ask(effect, "add -T to confirm that").await.context("nothing was uploaded")
}
