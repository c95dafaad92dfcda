//! Two Syncthing processes that talk only to each other, on loopback or across a link.

use anyhow::{Context, Result};
use harness::link::{Link, Site};
use harness::{Process, run, sh};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Switches off everything that would contact another host.
const OPTIONS: [(&str, &str); 12] = [
    ("globalAnnounceEnabled", "false"),
    ("localAnnounceEnabled", "false"),
    ("relaysEnabled", "false"),
    ("natEnabled", "false"),
    ("stunKeepaliveStartS", "0"),
    ("autoUpgradeIntervalH", "0"),
    ("urAccepted", "-1"),
    ("crashReportingEnabled", "false"),
    ("announceLANAddresses", "false"),
    ("startBrowser", "false"),
    // These two are for a fair comparison.
    ("setLowPriority", "false"),
    ("reconnectionIntervalS", "5"),
];

pub struct Pair {
    homes: [PathBuf; 2],
}

impl Pair {
    pub fn configure(dir: &Path, folders: &[PathBuf; 2]) -> Result<Pair> {
        let listeners = ["127.0.0.1"; 2].map(listener);
        Pair::configure_with(dir, folders, &listeners, &listeners, "metadata")
    }

    /// The first process runs at the site, and the second connects to it from the link's client. Both compress content,
    /// as suits a slow link.
    pub fn start_far(dir: &Path, folders: &[PathBuf; 2], link: &Link) -> Result<Vec<Process>> {
        let listeners = [&Site::ADDRESS.to_string(), "127.0.0.1"].map(listener);
        // Discovery is off, so `dynamic` resolves to no address.
        let addresses = [listeners[0].clone(), "dynamic".to_owned()];
        let [near, far] = Pair::configure_with(dir, folders, &listeners, &addresses, "always")?.homes;
        Ok(vec![start(&near)?, link.on_client(|| start(&far))?])
    }

    fn configure_with(
        dir: &Path,
        folders: &[PathBuf; 2],
        listeners: &[String; 2],
        addresses: &[String; 2],
        compression: &str,
    ) -> Result<Pair> {
        let homes = ["home-a", "home-b"].map(|name| dir.join(name));
        let options: String = OPTIONS.map(|(name, value)| format!("<{name}>{value}</{name}>")).concat();
        let write = |index: usize, peers: &str| {
            let listen = format!("<listenAddress>{}</listenAddress>", listeners[index]);
            let config = format!(
                r#"<configuration version="35">{peers}<gui enabled="false"/><options>{listen}{options}</options></configuration>"#
            );
            fs::write(homes[index].join("config.xml"), config)
        };
        let (mut devices, mut members) = (String::new(), String::new());
        for (index, home) in homes.iter().enumerate() {
            fs::create_dir_all(home)?;
            // Syncthing never sees its default configuration, not even while it generates its key.
            write(index, "")?;
            let id = sh(
                home,
                "export HOME=$PWD; syncthing generate --home=. >&2; syncthing serve --home=. --device-id",
                &[],
            );
            let id = id.context("this benchmark needs the Debian package syncthing")?;
            let (id, address) = (id.trim(), &addresses[index]);
            devices +=
                &format!(r#"<device id="{id}" compression="{compression}"><address>{address}</address></device>"#);
            members += &format!(r#"<device id="{id}"/>"#);
        }
        for (index, folder) in folders.iter().enumerate() {
            // One second is the shortest delay of version 1.19; the default is ten.
            let settings = r#"id="bench" rescanIntervalS="3600" fsWatcherEnabled="true" fsWatcherDelayS="1""#;
            write(index, &format!(r#"<folder {settings} path="{}">{members}</folder>{devices}"#, folder.display()))?;
        }
        Ok(Pair { homes })
    }

    /// The second starts when the first listens, so that its first connection attempt succeeds.
    pub fn start(&self) -> Result<Vec<Process>> {
        self.homes.iter().map(|home| start(home)).collect()
    }
}

fn listener(host: &str) -> String {
    format!("tcp://{host}:{}", run::free_port())
}

fn start(home: &Path) -> Result<Process> {
    let mut command = Command::new("syncthing");
    command.args(["serve", "--no-browser", "--no-restart", "--no-upgrade", "--home"]).arg(home);
    // Without a monitor process, the pid is the one to measure and to end.
    command.env_clear().env("PATH", std::env::var("PATH")?).env("HOME", home).env("STMONITORED", "yes");
    let process = Process::start("syncthing", &mut command, &home.join("log"))?;
    let listens = || process.output().contains("TCP listener").then_some(());
    run::wait_for("Syncthing to listen", super::BOUND, listens).with_context(|| process.output())?;
    Ok(process)
}
