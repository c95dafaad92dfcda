//! Adds a mount to `/etc/fstab`, with root's own copy of a saved login: a home directory may be missing at boot.
//!
//! The line is written last, after the mount has worked and its top directory is private.

use super::call;
use anyhow::{Context, Result, anyhow, ensure};
use kfs_base::escape::{quoted, shown};
use kfs_base::outln;
use kfs_base::small_file::{Survives, commit, replace_private};
use kfs_client::connect::SavedLogin;
use kfs_config::{Options, kafka_table};
use kfs_sys::mountinfo::{self, MountEntry, PROBE_TIMEOUT, ProbeResult, probe};
use kfs_sys::utab;
use std::fs::{self, File, Permissions};
use std::io::{ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

const FSTAB: &str = "/etc/fstab";
/// The user's uid may differ on their other machines.
const IDMAP: &str = "idmap=user,";

pub fn add(dir: &Path, extra: Option<&str>, user: Option<String>) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "only root can mount at boot; repeat the command with sudo");
    ensure!(Path::new("/sbin/mount.kfs").exists(), "/sbin/mount.kfs is missing; run the installer of kfs with sudo");
    let owner = adopt_sudo_account()?;
    let found = SavedLogin::find(&Options { user, ..Options::default() })?;
    let (saved, config) = found.context("no login is saved; run `kfs login` with your invitation first")?;
    // This does not access an existing mount or automount, which may hang.
    let mounts = mountinfo::read()?;
    let (dir, mounted) = match mountinfo::resolve(dir, &mounts) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            fs::create_dir_all(dir).and_then(|()| mountinfo::resolve(dir, &mounts))
        }
        found => found,
    }
    .with_context(|| format!("cannot create {}", shown(dir)))?;

    let name = format!("/etc/kfs/{}-{:.8}", saved.user, blake3::hash(dir.as_os_str().as_bytes()).to_hex());
    let (credential, settings) = (format!("{name}.cred"), format!("{name}.toml"));
    let source = format!("{}@{}", saved.user, config.brokers()?.replace(' ', ""));
    let mut options =
        format!("_netdev,nosuid,nodev,allow_other,{IDMAP}{owner}credential={credential},config={settings}");
    options.extend(extra.map(|extra| format!(",{extra}")));
    let has_systemd = Path::new("/run/systemd/system").is_dir();
    // The machine must boot although Kafka is down.
    let at_boot = format!("{options},{}", if has_systemd { "noauto,x-systemd.automount" } else { "bg" });
    let line = fstab_line(&source, &dir, &at_boot);
    let line_of_0_1 = |options: &str| fstab_line(&source, &dir, &at_boot.replacen(IDMAP, options, 1));
    let lacks_idmap = |entry: &[u8]| entry == line_of_0_1("") || entry == line_of_0_1("share_dirs,");
    let is_current = |entry: &[u8]| entry == line || entry == line_of_0_1(&format!("share_dirs,{IDMAP}"));

    let mut fstab =
        File::options().read(true).append(true).create(true).open(FSTAB).context("cannot open /etc/fstab")?;
    let table = fs::read(FSTAB)?;
    let existing = table.split(|byte| *byte == b'\n').find(|entry| mountpoint(entry).as_ref() == Some(&dir));
    ensure!(
        existing.is_none_or(|entry| is_current(entry) || lacks_idmap(entry)),
        "{FSTAB} has another line for {}; remove it first",
        shown(&dir)
    );
    let is_dead = mounted.as_ref().is_some_and(MountEntry::is_kfs) && probe(&dir, PROBE_TIMEOUT)? == ProbeResult::Dead;
    let is_free = mounted.is_none() || is_dead;
    ensure!(existing.is_some() || is_free, "{} is mounted; run `umount {}` first", shown(&dir), quoted(&dir));

    let text = format!("prefix = {:?}\n\n{}", config.prefix, kafka_table(&config.kafka.0));
    fs::create_dir_all("/etc/kfs")?;
    for (file, content) in [(&credential, fs::read(saved.credential())?), (&settings, text.into_bytes())] {
        replace_private(file.as_ref(), content, Survives::OldOrNew).with_context(|| format!("cannot write {file}"))?;
    }
    if let Some(existing) = existing {
        if lacks_idmap(existing) {
            replace_line(&table, existing, &line).context("cannot write /etc/fstab")?;
            reload_units(has_systemd)?;
            outln!("added idmap=user to the line in {FSTAB}; it applies from the next mount")?;
        }
        if is_dead {
            mount(&source, &dir, &options)?;
        }
        return Ok(outln!("updated {credential} and {settings}; {FSTAB} already mounts {}", shown(&dir))?);
    }
    mount_privately(&source, &dir, &options).inspect_err(|_| drop([&credential, &settings].map(fs::remove_file)))?;
    let separator = if table.is_empty() || table.ends_with(b"\n") { "" } else { "\n" };
    let written = fstab.write_all(&[separator.as_bytes(), &line, b"\n"].concat()).and_then(|()| fstab.sync_all());
    written.context("cannot write /etc/fstab")?;
    reload_units(has_systemd)?;
    outln!("wrote {credential} and {settings}")?;
    outln!("mounted {}; its mode 700 keeps other local users out", shown(&dir))?;
    Ok(outln!("added to {FSTAB}:\n{}", kfs_base::escape::printable(&line))?)
}

fn fstab_line(source: &str, dir: &Path, options: &str) -> Vec<u8> {
    let mut line = Vec::new();
    for field in [source.as_ref(), dir.as_os_str(), "kfs".as_ref(), options.as_ref()] {
        utab::escape(field, &mut line);
        line.push(b' ');
    }
    line.extend(b"0 0");
    line
}

/// Replaces the file in one step, because the machine may not boot with half of it.
fn replace_line(table: &[u8], old: &[u8], new: &[u8]) -> std::io::Result<()> {
    let lines = Vec::from_iter(table.split(|byte| *byte == b'\n').map(|line| if line == old { new } else { line }));
    let path = fs::canonicalize(FSTAB)?;
    let permissions = path.metadata()?.permissions();
    let temporary = path.with_extension("kfs-new");
    commit(File::create(&temporary)?, &temporary, &path, Survives::New, |file| {
        file.set_permissions(permissions)?;
        file.write_all(&lines.join(&b'\n'))
    })
}

fn reload_units(has_systemd: bool) -> Result<()> {
    if has_systemd {
        call(Command::new("systemctl").arg("daemon-reload"))?;
    }
    Ok(())
}

/// Selects the saved logins of the account that ran sudo, if it has any. Returns the options that make it the owner.
fn adopt_sudo_account() -> Result<String> {
    let Some(uid) = std::env::var("SUDO_UID").ok().and_then(|uid| uid.parse::<u32>().ok()) else {
        return Ok(String::new());
    };
    let entry = call(Command::new("getent").args(["passwd", &uid.to_string()]))?;
    let [_, _, _, gid, _, home, ..] = Vec::from_iter(entry.split(':'))[..] else {
        anyhow::bail!("no account has the uid {uid}")
    };
    if Path::new(home).join(".config/kfs/logins").is_dir() {
        // SAFETY: this is the only thread so far.
        unsafe { std::env::set_var("HOME", home) };
    }
    Ok(format!("uid={uid},gid={gid},"))
}

fn mount(source: &str, dir: &Path, options: &str) -> Result<()> {
    let mut mount = Command::new("mount");
    mount.env_remove("HOME").args(["-t", "kfs", "-o", options, source]).arg(dir);
    // The mount's daemon would keep a pipe open.
    ensure!(mount.status().context("cannot run mount")?.success(), "cannot mount {}", shown(dir));
    Ok(())
}

fn mount_privately(source: &str, dir: &Path, options: &str) -> Result<()> {
    mount(source, dir, options).map_err(|error| anyhow!("{error:#}, so {FSTAB} is unchanged"))?;
    if dir.metadata().is_ok_and(|found| found.mode() & 0o077 == 0) {
        return Ok(());
    }
    let result = fs::set_permissions(dir, Permissions::from_mode(0o700));
    let result = result.inspect_err(|_| drop(call(Command::new("umount").arg(dir))));
    result.with_context(|| format!("cannot keep other local users out of {}; omit read-only options", shown(dir)))
}

fn mountpoint(entry: &[u8]) -> Option<PathBuf> {
    let mut fields = entry.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty());
    fields.next().filter(|source| !source.starts_with(b"#"))?;
    Some(mountinfo::unescape(fields.next()?).into())
}
