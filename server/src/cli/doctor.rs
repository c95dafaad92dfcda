//! `kfs-server doctor`: checks what a server needs, and names a fix for each problem.

mod operations;

use super::{Cluster, Setting, connected_by};
use crate::admin::servers::{Role, ServerWarning, Status};
use crate::storage::data;
use crate::storage::data::Identity;
use crate::storage::disk::shared::backups_beside;
use crate::storage::disk::{Databases, Files, lacks_inodes};
use crate::storage::s3;
use kfs_base::print::report::Report;
use kfs_kafka::KafkaLog;
use kfs_kafka::admin::doctor;
use kfs_kafka::settings::acl;
use proto::message::DiskSpace;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

const FIX_CONFIG: &str = "correct the configuration file or the command line";
const FIX_DATA: &str = "name the data directory with --data and run as its owner; `kfs-server init` creates one";
/// As large as a pack file, so that a nearly full bucket refuses it too.
const PROBE_BYTES: usize = 8 << 20;
const DISK_TIMEOUT: Duration = Duration::from_secs(20);

pub fn run(json: bool, cluster: &Cluster) -> anyhow::Result<()> {
    let mut report = Report::default();
    examine(cluster, &mut report);
    Ok(report.finish(json)?)
}

fn examine(cluster: &Cluster, report: &mut Report) {
    let kafka = cluster
        .config()
        .inspect(|config| config.report_exposed_files(report))
        .and_then(|config| cluster.kafka(&config));
    let Some(kafka) = report.require("config", kafka, FIX_CONFIG) else { return };
    let setting = cluster.setting().and_then(|setting| {
        let identity = Identity::read(&setting.data, setting.key_file.as_deref())?;
        report.ok("credential", format!("the key of cluster {} is readable", identity.cluster_key.id()));
        bucket(&setting.data, &identity, report);
        Ok(setting)
    });
    let setting = report.require("credential", setting, FIX_DATA);
    if let Some(setting) = &setting {
        // Either may be a mount point.
        disk(&setting.data.join("state"), report);
        disk(&setting.data.join("packs"), report);
        if let Some(dest) = backups_beside(&setting.data) {
            let problem = format!("the backups in {dest:?} are on the server's own disk");
            report.warning("disk", problem, "mount another disk there");
        }
    }
    let kafka_works =
        doctor::examine(setting.as_ref().map_or(&kafka, |setting| &setting.kafka), acl::Role::Server, report);
    if kafka_works {
        operations::examine(&kafka, report);
    }
    match setting.filter(|_| kafka_works) {
        Some(setting) => servers(&setting, report),
        None => report.skip("server", "fix the problems above first"),
    }
}

fn bucket(dir: &Path, identity: &Identity, report: &mut Report) {
    let fix = "run with the server's AWS_* variables, and check that the object store is up";
    let Some(Some(bucket)) = report.require("objects", data::bucket(dir, identity.server), fix) else { return };
    let fix = "check the bucket's quota, and allow s3:PutObject, s3:GetObject, s3:ListBucket and s3:DeleteObject";
    let Some(probed) = report.require("objects", s3::block_on(bucket.probe(PROBE_BYTES)), fix) else { return };
    report.ok("objects", format!("{bucket} allows uploads, reads, listings and deletions"));
    for (problem, fix) in probed.warnings() {
        report.warning("objects", format!("{bucket} {problem}"), fix);
    }
}

fn disk(dir: &Path, report: &mut Report) {
    const FIX: &str = "free space on that disk, or enlarge it";
    if hangs(dir) {
        let problem = format!("the disk of {} has not responded for {} s", dir.display(), DISK_TIMEOUT.as_secs());
        return report.problem("disk", problem, "check that disk and the kernel's log");
    }
    let stat = rustix::fs::statvfs(dir).map_err(|error| format!("cannot examine {}: {error}", dir.display()));
    let Some(stat) = report.require("disk", stat, FIX_DATA) else { return };
    if lacks_inodes(&stat) {
        let problem = format!("{} has no free inodes, so the server refuses writes", dir.display());
        return report.problem("disk", problem, "delete other programs' files from that disk, or enlarge it");
    }
    let free = format!("{} has {} MiB free", dir.display(), stat.f_bavail.saturating_mul(stat.f_frsize) >> 20);
    match Files.room(dir) {
        DiskSpace::Enough => report.ok("disk", free),
        DiskSpace::Short => report.warning("disk", format!("{free} and is nearly full"), FIX),
        DiskSpace::Full => report.problem("disk", format!("{free}, so the server refuses writes"), FIX),
    }
}

/// Whether a write to the disk of `dir` does not return. Another process tries it, because a blocked thread would keep
/// this one from exiting. A full or read-only disk fails at once.
fn hangs(dir: &Path) -> bool {
    let mut probe = Command::new("sh");
    probe.args(["-c", r#"touch -c -- "$1" && sync -- "$1""#, "sh"]).arg(dir);
    let Ok(mut probe) = probe.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn() else {
        return false;
    };
    let start = Instant::now();
    while matches!(probe.try_wait(), Ok(None)) {
        if start.elapsed() >= DISK_TIMEOUT {
            return true;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    false
}

fn servers(setting: &Setting, report: &mut Report) {
    let fix = "start `kfs-server run`; if it is running, read its log";
    let Some((status, warnings)) = report.require("server", status(setting), fix) else { return };
    report.ok("server", "the active server replies");
    for ServerWarning { message, fix, is_severe, .. } in warnings {
        if is_severe { report.problem("server", message, fix) } else { report.warning("server", message, fix) }
    }
    for server in status.servers.iter().filter(|server| server.role == Role::Down) {
        let id = &server.server;
        let fix = format!("start it, or remove it with `kfs-server deregister {id}` unless it is a running backup");
        report.warning("server", format!("server {id} is down"), fix);
    }
}

fn status(setting: &Setting) -> anyhow::Result<(Status, Vec<ServerWarning>)> {
    let log = Arc::new(KafkaLog::connect(setting.kafka.clone())?);
    connected_by(setting, log.clone(), async |mut admin| Ok(admin.status_with_warnings(log.as_ref()).await?))
}
