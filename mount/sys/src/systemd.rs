//! Gives a background mount its own systemd scope, so that it lasts until it is unmounted.
//!
//! systemd ends every process of a login or service when that stops. At shutdown this can happen while other services
//! still use the mount, and they would then write to the directory below it.

use anyhow::{Context, ensure};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How the mount was requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Launcher {
    /// mount(8), whose mounts are expected to outlive the caller.
    Mount8,
    /// `kfs-mount`, which can be the main process of a service.
    Direct,
}

/// Moves this process to a new scope if it needs one. Call it before forking the supervisor, which inherits the scope.
pub fn enter_scope(dir: &Path, launcher: Launcher) -> anyhow::Result<()> {
    if !manages_our_mounts() {
        return Ok(());
    }
    let cgroup = own_cgroup()?;
    if !needs_scope(&cgroup, launcher) || is_forking_service(&cgroup)? {
        return Ok(());
    }
    let mount_unit = output(Command::new("systemd-escape").args(["--path", "--suffix=mount"]).arg(dir))?;
    let pid = std::process::id().to_string();
    let scope = format!("kfs-mount-{pid}.scope");
    // Units stop in reverse order: the mount, this scope, then a local server.
    let properties: [&[&str]; 7] = [
        &["Description", "s", &format!("kfs process for {mount_unit}")],
        &["PIDs", "au", "1", &pid],
        &["CollectMode", "s", "inactive-or-failed"],
        &["DefaultDependencies", "b", "false"],
        &["Conflicts", "as", "1", "umount.target"],
        &["Before", "as", "2", &mount_unit, "umount.target"],
        &["After", "as", "1", "kfs-server.service"],
    ];
    output(
        Command::new("busctl")
            .arg(format!("--timeout={}", TIMEOUT.as_secs()))
            .args(["--", "call", "org.freedesktop.systemd1", "/org/freedesktop/systemd1"])
            .args(["org.freedesktop.systemd1.Manager", "StartTransientUnit", "ssa(sv)a(sa(sv))"])
            // With this job mode the scope does not wait for a server that is still starting.
            .args([&scope, "ignore-dependencies", &properties.len().to_string()])
            .args(properties.concat())
            .arg("0"),
    )?;
    let deadline = Instant::now() + TIMEOUT;
    while !own_cgroup()?.ends_with(&scope) {
        ensure!(Instant::now() < deadline, "systemd did not start {scope} within {} s", TIMEOUT.as_secs());
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Only root may create a system scope, and systemd unmounts only in its own mount namespace.
fn manages_our_mounts() -> bool {
    let namespace = |pid: &str| std::fs::read_link(format!("/proc/{pid}/ns/mnt")).ok();
    super::attach::is_root() && Path::new("/run/systemd/system").is_dir() && namespace("1") == namespace("self")
}

fn needs_scope(cgroup: &str, launcher: Launcher) -> bool {
    match launcher {
        Launcher::Mount8 => !cgroup.ends_with(".mount"),
        Launcher::Direct => cgroup.contains("/user.slice/") && cgroup.ends_with(".scope"),
    }
}

/// systemd stops such a service when its last process leaves, and its `ExecStop=` would unmount.
fn is_forking_service(cgroup: &str) -> anyhow::Result<bool> {
    let Some(unit) = cgroup.rsplit('/').next().filter(|unit| unit.ends_with(".service")) else { return Ok(false) };
    Ok(output(Command::new("systemctl").args(["show", "--property=Type", "--", unit]))? == "Type=forking")
}

fn own_cgroup() -> anyhow::Result<String> {
    let table = std::fs::read_to_string("/proc/self/cgroup").context("cannot read /proc/self/cgroup")?;
    let path = |hierarchy: &str| table.lines().find_map(|line| line.split_once(':')?.1.strip_prefix(hierarchy));
    // cgroup v1 names systemd's hierarchy; v2 has a single unnamed one.
    Ok(path("name=systemd:").or_else(|| path(":")).context("this process is in no systemd cgroup")?.to_owned())
}

fn output(command: &mut Command) -> anyhow::Result<String> {
    let program = command.get_program().display().to_string();
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("cannot run {program}"))?;
    ensure!(output.status.success(), "{program} failed: {}", kfs_base::escape::printable(output.stderr.trim_ascii()));
    Ok(String::from_utf8_lossy(output.stdout.trim_ascii()).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_units_and_services_that_run_kfs_mount_keep_their_process() {
        for (cgroup, expected) in [
            ("/user.slice/user-0.slice/session-3.scope", [true, true]),
            ("/system.slice/files.service", [true, false]),
            ("/user.slice/user-0.slice/user@0.service/app.slice/files.service", [true, false]),
            ("/system.slice/mnt-files.mount", [false, false]),
        ] {
            assert_eq!([Launcher::Mount8, Launcher::Direct].map(|by| needs_scope(cgroup, by)), expected, "{cgroup}");
        }
    }
}
