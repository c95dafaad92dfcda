//! Enables a systemd user unit that syncs one folder.
//!
//! It has the name of an instance of the packages' `kfs-sync@.service`, and replaces that instance. So it works however
//! kfs was installed, and a folder never has two units. A path that is too long for such a name gets a hash.

use super::call;
use kfs_base::escape::shown;
use kfs_base::outln;
use kfs_client::connect::{Access, load_config, logins_dir};
use kfs_engines::error::{Context, Result, ensure};
use kfs_sync::Pairing;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const TEMPLATE: &str = include_str!("../../../../packaging/kfs-sync@.service");
/// These select the login, and systemd does not run the shell's profile.
const VARIABLES: [&str; 3] = ["KFS_CONFIG", "XDG_CONFIG_HOME", "XDG_STATE_HOME"];
const MAX_NAME_BYTES: usize = 255;

struct Unit {
    dir: PathBuf,
    name: String,
    file: PathBuf,
}

/// `init` is the remote directory to pair the folder with first.
pub fn add(dir: &Path, init: Option<OsString>, has_yes: bool) -> Result<()> {
    let unit = Unit::of(dir)?;
    unit.while_stopped(|| {
        if let Some(remote) = init {
            crate::sync::pair(dir.to_owned(), remote, has_yes)?;
        }
        check_login(dir)?;
        unit.write()
    })?;
    // The full path reaches a manager that has another XDG_CONFIG_HOME.
    systemctl(&["enable", "--force", "--now"], &unit.file)?;
    Ok(outln!("{} syncs now and at every login", shown(&unit.dir))?)
}

pub fn remove(dir: &Path) -> Result<()> {
    let Unit { dir, name, file } = Unit::of(dir)?;
    ensure!(
        file.exists(),
        "`kfs autostart` has made no unit for {}; `kfs status --all` lists your folders",
        shown(&dir)
    );
    systemctl(&["stop"], &name)?;
    systemctl(&["disable"], &name)?;
    std::fs::remove_file(&file).with_context(|| format!("cannot remove {}", shown(&file)))?;
    Ok(outln!("{} no longer syncs at login", shown(&dir))?)
}

/// Fails unless the folder can log in without a terminal.
fn check_login(dir: &Path) -> Result<()> {
    let pairing = Pairing::load(dir)?;
    let pairing =
        pairing.with_context(|| format!("{} is not a synced folder; add --init REMOTE to pair it", shown(dir)))?;
    let config = load_config(&pairing.access(&Access::default()).options())?;
    ensure!(
        config.credential.is_some() || config.password_file.is_some(),
        "the unit would have no login; run `kfs login`"
    );
    Ok(())
}

impl Unit {
    fn of(dir: &Path) -> Result<Unit> {
        let dir = crate::sync::resolve(dir)?;
        let mut name = format!("kfs-sync@{}.service", call(Command::new("systemd-escape").arg("--path").arg(&dir))?);
        if name.len() > MAX_NAME_BYTES {
            name = format!("kfs-sync-{:.16}.service", blake3::hash(dir.as_os_str().as_bytes()).to_hex());
        }
        let config_home = logins_dir().and_then(|logins| Some(logins.parent()?.parent()?.to_owned()));
        let file = config_home.context("set HOME or XDG_CONFIG_HOME")?.join("systemd/user").join(&name);
        Ok(Unit { dir, name, file })
    }

    /// Stops an earlier unit for `work`, and starts it again if that fails.
    fn while_stopped(&self, work: impl FnOnce() -> Result<()>) -> Result<()> {
        // A unit that an interrupted run has only written cannot be stopped.
        let was_stopped = self.file.exists() && systemctl(&["stop"], &self.name).is_ok();
        work().inspect_err(|_| drop(was_stopped.then(|| systemctl(&["start"], &self.name))))
    }

    fn write(&self) -> Result<()> {
        let mut start = String::new();
        for (name, value) in
            VARIABLES.iter().filter_map(|name| Some((name, std::path::absolute(std::env::var_os(name)?).ok()?)))
        {
            start += &format!("Environment=\"{name}={}\"\n", escaped(value.as_os_str()));
        }
        let program = program().context("cannot find kfs in PATH")?;
        let [program, dir] = [&program, &self.dir].map(|path| escaped(path.as_os_str()).replace('$', "$$"));
        // systemd refuses a program whose path has quotes or backslashes.
        start += &format!("SyslogIdentifier=kfs\nExecStart=/bin/sh -c 'exec \"$$@\"' kfs \"{program}\" sync \"{dir}\"");
        let description = format!("Description=kfs sync of {}.", shown(&self.dir).replace('%', "%%"));
        let lines = TEMPLATE.lines().skip(1).map(|line| match line.split_once('=') {
            Some(("ExecStart", _)) => &start,
            Some(("Description", _)) => &description,
            _ => line,
        });
        let text = Vec::from_iter(lines).join("\n") + "\n";
        let units = self.file.parent().expect("the file is in a directory");
        let written = std::fs::create_dir_all(units).and_then(|()| std::fs::write(&self.file, text));
        written.with_context(|| format!("cannot write {}", shown(&self.file)))
    }
}

fn systemctl(action: &[&str], unit: impl AsRef<OsStr>) -> Result<()> {
    call(Command::new("systemctl").args(["--user", "--quiet"]).args(action).arg(unit)).map(drop).with_context(|| {
        format!("cannot {} the unit; run this command in your own login session, without sudo or su", action[0])
    })
}

/// The path by which kfs was started. The executable behind it may have another name, or change with an upgrade.
fn program() -> Option<PathBuf> {
    let name = PathBuf::from(std::env::args_os().next()?);
    let search =
        || std::env::split_paths(&std::env::var_os("PATH")?).map(|dir| dir.join(&name)).find(|file| file.is_file());
    std::path::absolute(if name.components().count() > 1 { name.clone() } else { search()? }).ok()
}

/// Text for a quoted word of a unit.
fn escaped(text: &OsStr) -> String {
    text.as_bytes().escape_ascii().to_string().replace('%', "%%")
}
