//! Decides whether a command goes through a running mount or logs in, and runs it.

use super::restore::Leftovers;
use crate::cli::list::printable;
use crate::cli::tree::Tree;
use crate::cli::with_connection;
use crate::client::Client;
use crate::connect::{Access, Login};
use crate::history::relay::Relay;
use crate::history::session::Session;
use crate::sys::control;
use crate::sys::mountinfo::{self, MountEntry};
use crate::sys::options::Source;
use anyhow::{Context, ensure};
use std::cell::OnceCell;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

pub struct Target {
    via: Via,
    /// Remote paths. The command runs in the share that holds them.
    pub paths: Vec<OsString>,
}

enum Via {
    Login(Access),
    Mount(MountEntry),
}

impl Via {
    /// Without connection flags, selects the mount that holds the paths, or else the working directory. Rewrites paths
    /// inside that mount to remote paths.
    fn locate(access: &Access, paths: &mut [OsString]) -> anyhow::Result<Via> {
        let Access {
            brokers: None,
            user: None,
            password_file: None,
            credential: None,
            config: None,
            prefix: None,
            timeout: _,
        } = access
        else {
            return Ok(Via::Login(access.clone()));
        };
        let mounts = mountinfo::read().context("cannot read the mount table")?;
        let mut selected: Option<&MountEntry> = None;
        for path in paths {
            ensure!(!path.is_empty(), "the path is empty; name a file or directory");
            if let Some((mount, remote)) = remote_path(&mounts, Path::new(path)) {
                ensure!(
                    selected.is_none_or(|other| other.device == mount.device),
                    "the paths are in different mounts; run one command for each"
                );
                (selected, *path) = (Some(mount), remote.into());
            }
        }
        let Some(mount) = selected.or_else(|| Some(remote_path(&mounts, Path::new("."))?.0)) else {
            return Ok(Via::Login(access.clone()));
        };
        let me = rustix::process::geteuid();
        ensure!(
            me.is_root() || mount.user_id() == Some(me.as_raw()),
            "only the owner of the mount on {} may use its login; log in yourself with --brokers and --user",
            shown(mount)
        );
        Ok(Via::Mount(mount.clone()))
    }
}

impl Target {
    /// See [`Via::locate`].
    pub fn locate(access: &Access, paths: &mut [OsString]) -> anyhow::Result<Target> {
        Ok(Target { via: Via::locate(access, paths)?, paths: paths.to_vec() })
    }

    /// Runs in the user's own tree, even for paths in a share.
    pub fn at_home(self) -> Target {
        Target { paths: Vec::new(), ..self }
    }

    /// Refuses a read-only mount.
    pub fn writable(self) -> anyhow::Result<Target> {
        if let Via::Mount(mount) = &self.via {
            let is_read_only = mount.options.split(',').any(|option| option == "ro");
            ensure!(!is_read_only, "the mount on {} is read-only; run this command in a writable mount", shown(mount));
        }
        Ok(self)
    }

    pub fn run(self, work: impl AsyncFnOnce(&Tree) -> anyhow::Result<()>) -> anyhow::Result<()> {
        self.run_with_cleanup(async |tree, _| work(tree).await)
    }

    /// Removes the command's leftovers at the end, also after a failure or Ctrl-C.
    pub fn run_with_cleanup(
        self,
        work: impl AsyncFnOnce(&Tree, &Leftovers) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let (leftovers, entered, paths) = (Leftovers::default(), OnceCell::<Tree>::new(), self.paths.clone());
        let close = async |home: Tree| {
            leftovers.remove(&entered.get().unwrap_or(&home).session).await;
            home.close_shares().await;
            if let Session::Direct(client) = home.session {
                client.close().await;
            }
        };
        let session = self.connect()?;
        let connect = async {
            let session = session.await?;
            let root = session.root().await?;
            Ok(Tree::live(session, root))
        };
        let enter_and_work = async |home: &Tree| {
            let tree = home.enter_all(&paths).await?;
            work(entered.get_or_init(|| tree), &leftovers).await
        };
        with_connection(connect, enter_and_work, close)
    }

    /// Does the blocking part, including a password prompt, and returns the rest.
    fn connect(self) -> anyhow::Result<futures_util::future::LocalBoxFuture<'static, anyhow::Result<Session>>> {
        match self.via {
            Via::Login(access) => {
                let config = Login::from_config(&crate::connect::load_config(&access.options())?)?.connect()?;
                Ok(Box::pin(async {
                    Ok(Session::Direct(Client::connect(config).await.map_err(crate::kafka::root_cause)?))
                }))
            }
            Via::Mount(mount) => {
                let stream = control::connect_for(&mount.mountpoint)?.into_relay();
                let stream = stream
                    .context("cannot use the mount's login; mount again with this version of kfs, or pass --brokers")?;
                Ok(Box::pin(async { Ok(Session::Relayed(Relay::start(stream)?)) }))
            }
        }
    }
}

fn shown(mount: &MountEntry) -> String {
    printable(mount.mountpoint.as_os_str().as_bytes())
}

/// The kfs mount that holds a local path, and the path in the remote tree. The path need not exist.
fn remote_path<'a>(mounts: &'a [MountEntry], path: &Path) -> Option<(&'a MountEntry, PathBuf)> {
    let path = std::path::absolute(path).ok()?;
    let resolved = |skip: usize| {
        let real = path
            .ancestors()
            .skip(skip)
            .find_map(|above| Some(above.canonicalize().ok()?.join(path.strip_prefix(above).ok()?)))?;
        let mount = real.ancestors().find_map(|above| mountinfo::at(mounts, above)).filter(|mount| mount.is_kfs())?;
        let mut remote = PathBuf::from(Source::parse(&mount.source).ok()?.path);
        // A bind mount shows a subdirectory.
        remote.extend(mount.root.strip_prefix("/").ok()?);
        remote.extend(real.strip_prefix(&mount.mountpoint).ok()?);
        Some((mount, remote))
    };
    // A symlink in a mount has versions of its own; one outside may lead into a mount.
    path.file_name().and_then(|_| resolved(1)).or_else(|| resolved(0))
}
