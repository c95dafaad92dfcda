//! Enables a systemd user unit that syncs one folder.
//!
//! It has the name of an instance of the packages' `kfs-sync@.service`, and replaces that instance. So it works however
//! kfs was installed, and a folder never has two units.

use super::call;
use anyhow::{Context, Result, ensure};
use kfs_base::escape::{quoted, shown};
use kfs_base::outln;
use kfs_client::connect::logins_dir;
use kfs_sync::Pairing;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const TEMPLATE: &str = include_str!("../../../../packaging/kfs-sync@.service");
/// These select the login, and systemd does not run the shell's profile.
const VARIABLES: [&str; 3] = ["KFS_CONFIG", "XDG_CONFIG_HOME", "XDG_STATE_HOME"];

pub fn add(dir: &Path) -> Result<()> {
    ensure!(Pairing::load(dir)?.is_some(), "{} is not a synced folder; add --init REMOTE to pair it", shown(dir));
    let dir = dir.canonicalize()?;
    let name = call(Command::new("systemd-escape").args(["--template=kfs-sync@.service", "--path"]).arg(&dir))?;
    let mut start = String::new();
    for (name, value) in
        VARIABLES.iter().filter_map(|name| Some((name, std::path::absolute(std::env::var_os(name)?).ok()?)))
    {
        start += &format!("Environment=\"{name}={}\"\n", escaped(value.as_os_str()));
    }
    start += &format!("ExecStart=\"{}\" sync %f", escaped(program().context("cannot find kfs in PATH")?.as_os_str()));
    let lines = TEMPLATE.lines().map(|line| if line.starts_with("ExecStart=") { &start } else { line });

    let config_home = logins_dir().and_then(|logins| Some(logins.parent()?.parent()?.to_owned()));
    let units = config_home.context("set HOME or XDG_CONFIG_HOME")?.join("systemd/user");
    let file = units.join(&name);
    let written =
        std::fs::create_dir_all(&units).and_then(|()| std::fs::write(&file, Vec::from_iter(lines).join("\n") + "\n"));
    written.with_context(|| format!("cannot write {}", shown(&file)))?;
    outln!("wrote {}:\n{start}", shown(&file))?;
    call(Command::new("systemctl").args(["--user", "enable", "--force", "--now", &name]))
        .context("cannot enable the unit; run this command in your own login session, without sudo or su")?;
    Ok(outln!(
        "{} syncs now and at every login; to end that, run `systemctl --user disable --now {}`",
        shown(&dir),
        quoted(&name)
    )?)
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
