//! `kfs-server backup` and `restore`, and the first start of a restored server.

use super::{Cluster, Setting, start, topics};
use crate::NewLog;
use crate::backup::Backup;
use crate::backup::base::Base;
use crate::backup::manifest::Manifest;
use crate::backup::nesting::ensure_outside;
use crate::backup::progress::Progress;
use crate::backup::restore::Restore;
use crate::backup::series::{self, Series};
use crate::restore_points::restore::{Catalog, Point};
use crate::run::restored::has_had_server;
use crate::storage::data;
use crate::storage::disk::shared::{TargetDisk, WouldRunLow, note_backup};
use crate::storage::s3::{BucketUrl, Environment, Location};
use anyhow::{Context, Result, bail, ensure};
use indicatif::HumanBytes;
use kfs_base::consent;
use kfs_base::consent::ADD_YES;
use kfs_base::escape::quoted;
use kfs_base::print::escape_controls;
use kfs_base::{errln, outln};
use kfs_kafka::KafkaLog;
use proto::keys::KeyPair;
use proto::log::Topic;
use std::num::{NonZeroU8, NonZeroUsize};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use tokio::signal::unix::{SignalKind, signal};

#[derive(clap::Args)]
pub(super) struct BackupArgs {
    /// A new or empty directory, or an interrupted backup to resume.
    dest: PathBuf,
    /// Transfer only the content that this earlier backup lacks. Both remain complete backups.
    #[arg(long, value_name = "OLD")]
    from: Option<PathBuf>,
    /// Write to a dated directory in DEST, starting from the newest backup there, and verify an Nth of its content.
    /// Then delete all but the last N.
    #[arg(long, value_name = "N", value_parser = parse_keep)]
    keep: Option<NonZeroUsize>,
    /// With --keep, confirm that DEST is on a server's disk, or that a lower N deletes backups.
    #[arg(short, long)]
    yes: bool,
    /// Read all content that the earlier backup has, and transfer damaged parts again.
    #[arg(long)]
    verify: bool,
    /// The exit status if the backup was saved, but the cluster's data is damaged.
    #[arg(long, value_name = "N", default_value = "1")]
    damaged_status: NonZeroU8,
    #[command(flatten)]
    cluster: Cluster,
}

/// The backup was saved, but the cluster's own data is damaged, so repeating the backup cannot help.
#[derive(Debug, thiserror::Error)]
#[error(
    "the cluster's data is damaged ({damage}). {dest:?} has everything else, and `restore --anyway` accepts it. \
     `kfs-server check` names the affected files"
)]
struct DamagedCluster {
    damage: String,
    dest: PathBuf,
    status: NonZeroU8,
}

#[derive(clap::Args)]
pub(super) struct RestoreArgs {
    /// The directory that `kfs-server backup` wrote, or the s3://BUCKET/PREFIX of servers that write restore points.
    src: PathBuf,
    /// The data directory to create; it must be empty or new.
    #[arg(long, value_name = "DIR", required_unless_present_any = ["check", "list"])]
    data: Option<PathBuf>,
    #[command(flatten)]
    storage: Storage,
    /// Only verify the backup's checksums.
    #[arg(long, conflicts_with_all = ["data", "objects"])]
    check: bool,
    /// Accept a backup of a cluster that was already damaged, or a backup or restore point with damaged content.
    #[arg(long)]
    anyway: bool,
    /// The recovery key that `init` wrote. It decrypts restore points.
    #[arg(long, value_name = "FILE")]
    recovery: Option<PathBuf>,
    /// Only list the restore points, newest first.
    #[arg(long, requires = "recovery", conflicts_with_all = ["data", "objects", "check"])]
    list: bool,
    /// The restore point, as named by --list. Default: the newest.
    #[arg(long, value_name = "NAME", requires = "recovery")]
    point: Option<String>,
    /// Restore a point's content to the data directory. Default: to a new server prefix in SRC.
    #[arg(long, requires = "recovery", conflicts_with = "objects")]
    local: bool,
}

#[derive(clap::Args)]
pub(super) struct Storage {
    /// Keep file content in s3://BUCKET/PREFIX instead of the data directory. Reads AWS_ACCESS_KEY_ID,
    /// AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL.
    #[arg(long, value_name = "URL")]
    objects: Option<BucketUrl>,
}

impl Storage {
    pub fn location(&self) -> Option<Location> {
        self.objects.clone().map(|url| Environment::of_process().locate(url))
    }
}

pub(super) fn backup(BackupArgs { dest, from, keep, yes, verify, damaged_status, cluster }: &BackupArgs) -> Result<()> {
    ensure!(!dest.starts_with("s3:"), "a backup needs a local directory; for S3, see `run --restore-point-interval`");
    let setting = cluster.setting()?;
    let identity = data::Identity::read(&setting.data, setting.key_file.as_deref())?;
    let open_base = |dir: &PathBuf| -> Result<Base> {
        let base = Base::open(dir, &identity).with_context(|| format!("cannot start from {dir:?}"))?;
        Ok(match if *verify { Some(NonZeroUsize::MIN) } else { *keep } {
            Some(runs) => base.verified_within(runs),
            None => base,
        })
    };
    let base = from.as_ref().map(open_base).transpose()?;
    // Check only a real data directory. One with just a copy of the keys may hold the backups too.
    if setting.data.join("state").exists() {
        ensure_outside(dest, &setting.data, "data directory")?;
    }
    if let Some(from) = from {
        ensure_outside(dest, from, "backup")?;
    }
    let Some(keep) = *keep else { return report(dest, &write_backup(dest, base, &setting)?, *damaged_status) };

    // If the backup disk is not mounted, a nightly job would otherwise succeed on the wrong one.
    if TargetDisk::of(dest, Some(&setting.data)).is_shared() {
        consent::require(*yes, &on_servers_disk(dest), "mount another disk there, or add --yes")
            .context("no backup was made")?;
    }
    let series = Series::open(dest, identity.clone(), keep)?;
    confirm_lower_keep(series.count_retained()?, keep, *yes)?;
    // Prune first, so that a lower --keep frees a full disk. With --from, that could delete the base backup.
    if base.is_none() {
        series.prune(None)?;
    }
    let newest = series.newest_first()?.first().map(open_base).transpose()?;
    let base = match (newest, base) {
        (Some(newest), Some(seed)) => Some(newest.or_seed(seed)),
        (newest, seed) => newest.or(seed),
    };
    let manifest = write_backup(&series.incomplete(), base, &setting)?;
    let dest = series.publish(&manifest)?;
    series.prune(Some(&dest))?;
    report(&dest, &manifest, *damaged_status)
}

pub(super) fn failure_status(error: &anyhow::Error) -> ExitCode {
    error.downcast_ref().map_or(ExitCode::FAILURE, |damaged: &DamagedCluster| damaged.status.get().into())
}

fn parse_keep(text: &str) -> Result<NonZeroUsize, &'static str> {
    text.parse().map_err(|_| "give the number of backups to keep, at least 1; the new backup counts too")
}

fn confirm_lower_keep(existing: usize, keep: NonZeroUsize, yes: bool) -> Result<()> {
    if existing <= keep.get() {
        return Ok(());
    }
    let effect = format!("this deletes up to {} of the {existing} intact backups", existing + 1 - keep.get());
    consent::require(yes, &effect, ADD_YES).context("no backup was made")
}

fn on_servers_disk(dest: &Path) -> String {
    format!("{dest:?} is on a server's disk, so one failure destroys both")
}

fn report(dest: &Path, manifest: &Manifest, status: NonZeroU8) -> Result<()> {
    if let Some(damage) = &manifest.damage {
        bail!(DamagedCluster { damage: damage.clone(), dest: dest.to_owned(), status });
    }
    let (size, time) = (HumanBytes(manifest.bytes()), &manifest.time);
    match manifest.unread_bytes() {
        0 => outln!("backed up and verified {size} as of {time} in {dest:?}")?,
        unread => outln!("backed up {size} as of {time} in {dest:?}; linked {} of it unread", HumanBytes(unread))?,
    }
    Ok(())
}

fn write_backup(dest: &Path, base: Option<Base>, setting: &Setting) -> Result<Manifest> {
    let log = Arc::new(KafkaLog::connect(setting.kafka.clone())?);
    let backup = Backup::open(dest, &setting.data, setting.key_file.as_deref(), log)?;
    let disk = TargetDisk::of(dest, Some(&setting.data));
    if disk.is_shared() {
        errln!("kfs-server: warning: {}; use another disk", on_servers_disk(dest));
        note_backup(
            &setting.data,
            if dest.ends_with(series::INCOMPLETE) { dest.parent().unwrap_or(dest) } else { dest },
        );
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let progress = Arc::new(Progress::new());
    let result = runtime.block_on(until_signal(disk.guard(backup.run(base, &progress))));
    progress.finish();
    let is_discarded = result.as_ref().is_err_and(|error| error.is::<WouldRunLow>());
    if is_discarded {
        backup.discard();
    }
    if result.is_err()
        && let Err(error) = runtime.block_on(until_signal(backup.deregister()))
    {
        tracing::warn!("cannot release the log: {error}; run `kfs-server deregister {}`", backup.server());
    }
    // An interrupted verification may still be running.
    runtime.shutdown_background();

    result.with_context(|| match is_discarded {
        true => format!("stopped and removed the backup in {dest:?}"),
        false => format!("the backup in {dest:?} is incomplete (run again to resume)"),
    })
}

pub(super) fn restore(args: &RestoreArgs) -> Result<()> {
    if args.list {
        return list_points(args);
    }
    let progress = Progress::new();
    let result =
        if args.src.starts_with("s3:") { restore_point(args, &progress) } else { restore_directory(args, &progress) };
    progress.finish();
    let (size, time) = result.with_context(|| format!("cannot restore {:?}", args.src))?;
    let Some(data) = &args.data else { return Ok(outln!("the backup of {time} is intact: {size}")?) };
    errln!(
        "kfs-server: warning: revocations after {time} are undone. Repeat later share transfers first, then removals \
         of users, devices and shares, `user disable`, password changes and any `kfs-server rekey`. Members of shares \
         have no access until each owner runs `kfs share --confirm`"
    );
    Ok(outln!("restored {size} as of {time} to {data:?}")?)
}

/// Starts the epoch that a restored server needs. Topics that a server has used need the operator's decision.
pub(super) fn begin_epoch_if_restored(setting: &Setting, machine_version: u32) -> Result<()> {
    if !setting.data.join(data::RESTORED).exists() {
        return Ok(());
    }
    ensure!(
        setting.data.join("server.toml").exists(),
        "the restore to {:?} is incomplete; run `kfs-server restore` again",
        setting.data
    );
    topics::ensure(&setting.kafka)?;
    let cluster = data::Identity::read(&setting.data, setting.key_file.as_deref())?.cluster_key;
    ensure!(
        !has_had_server(&cluster, &KafkaLog::connect(setting.kafka.clone())?)?,
        "this data directory was restored from a backup, but the topic {} is not empty. Use empty topics or a new \
         --prefix. To reuse this cluster's topics, stop all servers and run `kfs-server epoch --anyway --from {}`. To \
         join running servers, run `kfs-server bootstrap`",
        setting.kafka.topic_name(Topic::Requests),
        quoted(&setting.data)
    );
    tracing::info!("starting a new epoch from the restored backup");
    let server = start(setting, NewLog::NewEpochAnyway, machine_version)?;
    server.ready()?;
    Ok(server.stop()?)
}

/// Returns the backup's size and time.
fn restore_directory(args: &RestoreArgs, progress: &Progress) -> Result<(HumanBytes, String)> {
    ensure!(args.recovery.is_none(), "--recovery is for s3://BUCKET/PREFIX; a backup directory needs no key");
    let (source, objects) = (args.src.as_path(), args.storage.location());
    let manifest = if args.anyway { Manifest::parse(source)? } else { Manifest::read(source)? };
    if let Some(damage) = manifest.damage.as_deref().filter(|_| !args.anyway) {
        bail!("the cluster was damaged before the backup ({}); add --anyway for the rest", escape_controls(damage));
    }
    let bytes = match &args.data {
        Some(data) => {
            ensure_outside(data, source, "backup")?;
            Restore { data, objects: objects.as_ref(), progress }.copy_backup(source, &manifest, args.anyway)?
        }
        None => manifest.verify(source, progress).map(|()| manifest.bytes())?,
    };
    Ok((HumanBytes(bytes), escape_controls(&manifest.time)))
}

fn restore_point(args: &RestoreArgs, progress: &Progress) -> Result<(HumanBytes, String)> {
    let (source, points) = open_points(args, 1)?;
    let (point, objects) = (&points[0], args.storage.location().or((!args.local).then_some(source)));
    ensure!(
        !point.is_damaged() || (args.anyway && args.data.is_some()),
        "the cluster was damaged before the point {}; choose another with --point, or restore the rest with --anyway",
        point.name
    );
    let Some(data) = &args.data else {
        point.verify(progress)?;
        return Ok((HumanBytes(point.bytes()), point.time()));
    };
    let restored = point.restore(&Restore { data, objects: objects.as_ref(), progress }, args.anyway)?;
    if let Some(damage) = restored.damage {
        let message = format!(
            "the data is damaged ({}). {data:?} has everything else; `kfs-server check` names the affected files",
            escape_controls(&damage)
        );
        ensure!(args.anyway, message);
        tracing::warn!("{message}");
    }
    Ok((HumanBytes(restored.bytes), point.time()))
}

fn list_points(args: &RestoreArgs) -> Result<()> {
    let (_, points) = open_points(args, usize::MAX).with_context(|| format!("cannot list {:?}", args.src))?;
    points.iter().try_for_each(|point| {
        let remark = if point.is_damaged() { "  damaged" } else { "" };
        Ok(outln!("{}  {}{remark}", point.name, HumanBytes(point.bytes()))?)
    })
}

fn open_points(args: &RestoreArgs, limit: usize) -> Result<(Location, Vec<Point>)> {
    let source = Environment::of_process().locate(args.src.to_string_lossy().parse()?);
    let key = args.recovery.as_ref().context("restore points are encrypted; give the key with --recovery FILE")?;
    let points = Catalog::read(&source, KeyPair::read_recovery(key)?)?.open(args.point.as_deref(), limit)?;
    Ok((source, points))
}

async fn until_signal<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    tokio::select! {
        result = work => result,
        _ = terminate.recv() => bail!("terminated"),
        _ = interrupt.recv() => bail!("interrupted"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_damaged_cluster_gives_the_chosen_status() {
        let manifest = r#"{"format": 1, "time": "", "damage": "a chunk is missing", "files": [], "checksum": ""}"#;
        let result = report(Path::new("backup"), &serde_json::from_str(manifest).unwrap(), NonZeroU8::new(65).unwrap());
        assert_eq!(failure_status(&result.unwrap_err()), ExitCode::from(65));
        assert_eq!(failure_status(&anyhow::anyhow!("no server replies")), ExitCode::FAILURE);
    }
}
