//! Keeps one line per mount in `/etc/fstab`, with root's own copy of a saved login: a home directory may be missing at
//! boot.
//!
//! A line is its own if it names that copy. A new line is written last, after the mount has worked and its top directory
//! is private.

use super::call;
use kfs_base::escape::{quoted, shown};
use kfs_base::outln;
use kfs_base::small_file::{Survives, commit, replace_private};
use kfs_client::connect::{SavedLogin, overlap};
use kfs_config::{Config, Options, kafka_table};
use kfs_engines::error::{Context, Result, bail, ensure, message};
use kfs_sys::mountinfo::{self, MountEntry, PROBE_TIMEOUT, ProbeResult, probe};
use kfs_sys::options::MountOptions;
use kfs_sys::utab;
use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const FSTAB: &str = "/etc/fstab";
/// The machine must boot although Kafka is down. The first needs systemd.
const AT_BOOT: [&str; 2] = [",noauto,x-systemd.automount", ",bg"];

/// An fstab line that `kfs autostart` has written.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Entry {
    source: String,
    dir: PathBuf,
    /// `uid=` and `gid=`, each with its comma.
    owner: String,
    /// The mount may hide what the directory contains. It cannot start without that, so it outlasts other options.
    is_nonempty: bool,
    /// The path of the login's two files, without their extensions.
    login: String,
    /// The user's further options.
    extra: String,
}

/// Adds the line, or replaces it. Its owner stays, and so do its options and its user unless they are given.
pub fn add(dir: &Path, extra: Option<&str>, user: Option<String>) -> Result<()> {
    require_root()?;
    ensure!(Path::new("/sbin/mount.kfs").exists(), "/sbin/mount.kfs is missing; run the installer of kfs with sudo");
    let (owner, home) = adopt_sudo_account()?;
    // This does not access an existing mount or automount, which may hang.
    let mounts = mountinfo::read()?;
    let (dir, mounted) = match mountinfo::resolve(dir, &mounts) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            fs::create_dir_all(dir).and_then(|()| mountinfo::resolve(dir, &mounts))
        }
        found => found,
    }
    .with_context(|| format!("cannot create {}", shown(dir)))?;
    let old = Entry::find(&dir)?;
    let is_dead = mounted.as_ref().is_some_and(MountEntry::is_kfs) && probe(&dir, PROBE_TIMEOUT)? == ProbeResult::Dead;
    let is_free = mounted.is_none() || is_dead;
    ensure!(old.is_some() || is_free, "{} is mounted; run `umount {}` first", shown(&dir), quoted(&dir));
    let extra = extra.or(old.as_ref().map(|old| old.extra.as_str())).unwrap_or_default().to_owned();
    check_options(&extra)?;
    let is_nonempty = old.as_ref().is_some_and(|old| old.is_nonempty) || home.as_ref() == Some(&dir);

    let old_user = old.as_ref().and_then(|old| Some(old.source.split_once('@')?.0.to_owned()));
    let user = user.or(old_user.clone());
    let has_same_user = user == old_user;
    ensure!(has_same_user || is_free, "{} is mounted for another user; add --remove first", shown(&dir));
    let credential = |entry: &Entry| fs::read(&login_files(&entry.login)[0]).ok();
    let old_credential = old.as_ref().and_then(credential);
    let (source, login) = match (SavedLogin::find(&Options { user, ..Options::default() })?, &old) {
        (Some((saved, config)), _) => copy_login(&saved, &config, &dir)?,
        // A home directory on kfs hides the saved login.
        (None, Some(old)) if has_same_user => (old.source.clone(), old.login.clone()),
        (None, _) => bail!("no login is saved; run `kfs login` with your invitation first"),
    };
    let owner = old.as_ref().map_or(owner, |old| old.owner.clone());
    let entry = Entry { source, dir, owner, is_nonempty, login, extra };
    let has_new_login = old.as_ref().is_none_or(|old| old.login != entry.login);
    if is_free {
        entry.mount_privately().inspect_err(|_| {
            if has_new_login {
                entry.remove_login();
            }
        })?;
    }
    write_line(&entry.dir, Some(entry.line()))?;
    old.iter().filter(|_| has_new_login).for_each(Entry::remove_login);
    if !is_free && mounted.is_some_and(|mounted| mounted.is_kfs()) && credential(&entry) != old_credential {
        // The running mount may have a revoked login.
        let mut replace = Command::new(std::env::current_exe()?);
        replace.arg0("kfs-mount").env_remove("HOME").arg("--replace").arg(&entry.dir);
        ensure!(replace.status()?.success(), "the new login applies only from the next mount");
    }
    Ok(match is_free {
        true => outln!("mounted {}; {FSTAB} mounts it at every boot", shown(&entry.dir)),
        false => outln!("updated the line of {}; new options apply from its next mount", shown(&entry.dir)),
    }?)
}

/// The directories of all kfs lines.
pub fn mountpoints() -> Vec<PathBuf> {
    let table = fs::read(FSTAB).unwrap_or_default();
    let mountpoint = |line: &[u8]| match &fields(line)[..] {
        [_, dir, kind, ..] if kind == "kfs" || kind == mountinfo::FSTYPE => Some(dir.into()),
        _ => None,
    };
    table.split(|byte| *byte == b'\n').filter_map(mountpoint).collect()
}

fn check_options(options: &str) -> Result<()> {
    // mount(8) keeps the options that start with `x-` to itself.
    let own = Vec::from_iter(options.split(',').filter(|option| !option.starts_with("x-"))).join(",");
    MountOptions::parse(own.as_ref())?;
    let mut cache_dirs = options.split(',').filter_map(|option| option.strip_prefix("cache_dir="));
    ensure!(
        cache_dirs.all(|dir| dir.trim_start_matches('"').starts_with('/')),
        "cache_dir is relative; give its full path"
    );
    Ok(())
}

/// Writes root's copy of a login for `dir`. Returns the line's source and [`Entry::login`].
fn copy_login(saved: &SavedLogin, config: &Config, dir: &Path) -> Result<(String, String)> {
    let login = format!("/etc/kfs/{}-{}", saved.user, short_hash(dir));
    let settings = format!("prefix = {:?}\n\n{}", config.prefix, kafka_table(&config.kafka.0));
    fs::create_dir_all("/etc/kfs")?;
    for (file, content) in login_files(&login).iter().zip([fs::read(saved.credential())?, settings.into()]) {
        let written = replace_private(file.as_ref(), content, Survives::OldOrNew);
        written.with_context(|| format!("cannot write {file}"))?;
    }
    Ok((format!("{}@{}", saved.user, config.brokers()?.replace(' ', "")), login))
}

pub fn remove(dir: &Path) -> Result<()> {
    require_root()?;
    let resolved = mountinfo::resolve(dir, &mountinfo::read()?);
    let (dir, mounted) = resolved.or_else(|_| std::path::absolute(dir).map(|dir| (dir, None)))?;
    let entry = Entry::find(&dir)?.with_context(|| format!("{FSTAB} has no line for {}", shown(&dir)))?;
    if mounted.is_some_and(|mounted| mounted.is_kfs()) {
        call(Command::new("umount").arg(&dir)).context("nothing was removed; close the programs that use the mount")?;
    }
    if has_systemd() {
        let unit = call(Command::new("systemd-escape").args(["--path", "--suffix=automount"]).arg(&dir))?;
        call(Command::new("systemctl").args(["stop", &unit]))?;
    }
    write_line(&dir, None)?;
    entry.remove_login();
    Ok(outln!("unmounted {}, and removed its line from {FSTAB}", shown(&dir))?)
}

/// The directories whose lines use a copy of this login.
pub fn boot_mounts(saved: &SavedLogin, config: &Config) -> Vec<PathBuf> {
    // A login that follows a configuration file may have moved before or after the line was written.
    let addresses = format!("{},{}", saved.brokers, config.brokers.as_deref().unwrap_or_default());
    let is_copy = |entry: &Entry| {
        entry.source.split_once('@').is_some_and(|(user, brokers)| user == saved.user && overlap(brokers, &addresses))
    };
    let table = fs::read(FSTAB).unwrap_or_default();
    let entries = table.split(|byte| *byte == b'\n').filter_map(Entry::parse);
    entries.filter(is_copy).map(|entry| entry.dir).collect()
}

impl Entry {
    /// Fails if someone else has written the directory's line.
    fn find(dir: &Path) -> Result<Option<Entry>> {
        let table = read_table()?;
        let Some(line) = table.split(|byte| *byte == b'\n').find(|line| is_for(line, dir)) else { return Ok(None) };
        let foreign = || format!("`kfs autostart` has not written the line for {} in {FSTAB}; remove it", shown(dir));
        Entry::parse(line).with_context(foreign).map(Some)
    }

    fn parse(line: &[u8]) -> Option<Entry> {
        let [source, dir, _, options, ..] = &fields(line)[..] else { return None };
        let (start, rest) = options.to_str()?.split_once("credential=")?;
        let (login, rest) = rest.split_once(".cred,")?;
        let rest = rest.strip_prefix(&format!("config={login}.toml"))?;
        let extra = AT_BOOT.iter().find_map(|end| rest.strip_suffix(end)).unwrap_or(rest);
        let ids = start.split_inclusive(',').filter(|option| option.starts_with("uid=") || option.starts_with("gid="));
        let is_own = login.starts_with("/etc/kfs/") && login.ends_with(&short_hash(dir.as_ref()));
        is_own.then_some(Entry {
            source: source.to_str()?.to_owned(),
            dir: dir.into(),
            owner: ids.collect(),
            is_nonempty: options.to_str()?.split(',').any(|option| option == "nonempty"),
            login: login.to_owned(),
            extra: extra.trim_start_matches(',').to_owned(),
        })
    }

    fn options(&self) -> String {
        let Entry { owner, login, extra, .. } = self;
        let [credential, settings] = login_files(login);
        let comma = if extra.is_empty() { "" } else { "," };
        let nonempty = if self.is_nonempty { "nonempty," } else { "" };
        // The user's uid may differ on their other machines.
        format!(
            "_netdev,nosuid,nodev,allow_other,idmap=user,{nonempty}{owner}credential={credential},config={settings}{comma}{extra}"
        )
    }

    fn line(&self) -> Vec<u8> {
        let [with_systemd, without] = AT_BOOT;
        fstab_line(&self.source, &self.dir, &(self.options() + if has_systemd() { with_systemd } else { without }))
    }

    fn mount_privately(&self) -> Result<()> {
        let dir = &self.dir;
        mount(&self.source, dir, &self.options()).map_err(|error| message!("{error:#}, so {FSTAB} is unchanged"))?;
        if dir.metadata().is_ok_and(|found| found.mode() & 0o077 == 0) {
            return Ok(());
        }
        let result = fs::set_permissions(dir, Permissions::from_mode(0o700));
        let result = result.inspect_err(|_| drop(call(Command::new("umount").arg(dir))));
        result.with_context(|| format!("cannot keep other local users out of {}; omit read-only options", shown(dir)))
    }

    fn remove_login(&self) {
        drop(login_files(&self.login).map(fs::remove_file));
    }
}

fn login_files(login: &str) -> [String; 2] {
    [format!("{login}.cred"), format!("{login}.toml")]
}

fn short_hash(dir: &Path) -> String {
    format!("{:.8}", blake3::hash(dir.as_os_str().as_bytes()).to_hex())
}

fn require_root() -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "only root can change {FSTAB}; repeat the command with sudo");
    Ok(())
}

fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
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

fn read_table() -> Result<Vec<u8>> {
    File::options()
        .append(true)
        .create(true)
        .open(FSTAB)
        .and_then(|_| fs::read(FSTAB))
        .context("cannot open /etc/fstab")
}

/// Sets or removes the directory's line. The file is replaced in one step: the machine may not boot with half of it.
fn write_line(dir: &Path, line: Option<Vec<u8>>) -> Result<()> {
    let table = read_table()?;
    let mut lines = Vec::from_iter(table.split(|byte| *byte == b'\n'));
    lines.pop_if(|last| last.is_empty());
    // Mounts below the directory must stay after its line.
    let old = lines.iter().position(|line| is_for(line, dir));
    drop(lines.splice(old.map_or(lines.len()..lines.len(), |at| at..at + 1), line.as_deref()));
    lines.push(b"");
    let write = || {
        let path = fs::canonicalize(FSTAB)?;
        let permissions = path.metadata()?.permissions();
        let temporary = path.with_extension("kfs-new");
        commit(File::create(&temporary)?, &temporary, &path, Survives::New, |file| {
            file.set_permissions(permissions)?;
            file.write_all(&lines.join(&b'\n'))
        })
    };
    write().context("cannot write /etc/fstab")?;
    if has_systemd() {
        call(Command::new("systemctl").arg("daemon-reload"))?;
    }
    Ok(())
}

/// Selects the saved logins of the account that ran sudo, if it has any. Returns the options that make it the owner,
/// and its home directory.
fn adopt_sudo_account() -> Result<(String, Option<PathBuf>)> {
    let Some(uid) = std::env::var("SUDO_UID").ok().and_then(|uid| uid.parse::<u32>().ok()) else {
        return Ok((String::new(), None));
    };
    let entry = call(Command::new("getent").args(["passwd", &uid.to_string()]))?;
    let [_, _, _, gid, _, home, ..] = Vec::from_iter(entry.split(':'))[..] else {
        bail!("no account has the uid {uid}")
    };
    if Path::new(home).join(".config/kfs/logins").is_dir() {
        // SAFETY: this is the only thread so far.
        unsafe { std::env::set_var("HOME", home) };
    }
    Ok((format!("uid={uid},gid={gid},"), Some(home.into())))
}

fn mount(source: &str, dir: &Path, options: &str) -> Result<()> {
    let mut mount = Command::new("mount");
    mount.env_remove("HOME").args(["-t", "kfs", "-o", options, source]).arg(dir);
    // The mount's daemon would keep a pipe open.
    ensure!(mount.status().context("cannot run mount")?.success(), "cannot mount {}", shown(dir));
    Ok(())
}

fn is_for(line: &[u8], dir: &Path) -> bool {
    fields(line).get(1).is_some_and(|mountpoint| Path::new(mountpoint) == dir)
}

/// A comment has none.
fn fields(line: &[u8]) -> Vec<OsString> {
    let fields = line.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty());
    fields.take_while(|field| !field.starts_with(b"#")).map(mountinfo::unescape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_own_lines_are_read_back() {
        let dir = PathBuf::from("/mnt/my files");
        let login = format!("/etc/kfs/ann-{}", short_hash(&dir));
        for extra in ["", "idmap=none,uid=7"] {
            let (source, owner) = ("ann@kafka:9092".to_owned(), "uid=5,gid=6,".to_owned());
            let entry = Entry {
                source,
                dir: dir.clone(),
                owner,
                is_nonempty: extra.is_empty(),
                login: login.clone(),
                extra: extra.to_owned(),
            };
            let line = String::from_utf8(entry.line()).unwrap();
            assert_eq!(Entry::parse(line.replace("idmap=user", "share_dirs").as_bytes()), Some(entry.clone()));
            assert_eq!(Entry::parse(line.as_bytes()), Some(entry));
            assert_eq!(Entry::parse(line.replace(&login, "/etc/kfs/ann").as_bytes()), None);
            assert_eq!(Entry::parse(format!("#{line}").as_bytes()), None);
        }
    }
}
