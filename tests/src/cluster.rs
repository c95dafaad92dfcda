//! A test cluster: a broker, `kfs-server` processes (`servers.rs`), users and `kfs-mount` processes, with private
//! directories and ports.
//!
//! Programs find the cluster through `KFS_CONFIG`. `HOME` and the XDG variables redirect their journals and state into
//! the cluster's directory.

use crate::broker::Broker;
use crate::command::{self, Finished};
use crate::minio::{self, Endpoint};
use crate::process::Process;
use crate::programs::Programs;
use crate::run::{self, Scratch};
use anyhow::{Context, Result, bail, ensure};
use kfs_client::{Client, ClientConfig, JournalConfig, Secret};
use kfs_kafka::{KafkaLog, KafkaSettings};
use proto::clock::Clock;
use proto::message::UserName;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// The startup timeout of a program, sized for an overloaded machine.
pub const READY_BOUND: Duration = Duration::from_secs(60);
/// The timeout of a command, which allows for Argon2 in a debug build.
pub const COMMAND_BOUND: Duration = Duration::from_secs(90);

pub struct Cluster {
    pub broker: Broker,
    /// Where new servers keep their packs; `None` for their data directories.
    pub s3: Option<Endpoint>,
    /// Further arguments of `kfs-server run`.
    pub run_args: Vec<&'static str>,
    programs: Programs,
    prefix: String,
    // Declared before `dir`, so that the servers stop before it is removed. Server 0 created the cluster.
    pub(crate) servers: Vec<Option<Process>>,
    dir: Scratch,
}

impl Cluster {
    /// A cluster with a server that is ready. `executable` must [`crate::programs::dispatch`].
    pub fn start(executable: &str) -> Result<Cluster> {
        Cluster::start_small(executable, Broker::shared)
    }

    /// Like [`Cluster::start`], on a broker that the test may stop.
    pub fn start_with_own_broker(executable: &str) -> Result<Cluster> {
        Cluster::start_small(executable, Broker::own)
    }

    /// Uses the small layout, which starts faster, unless `KFS_TEST_LAYOUT` names another.
    pub fn start_small(executable: &str, broker: impl FnOnce(&str) -> Result<Broker>) -> Result<Cluster> {
        let mut cluster = Cluster::bare(executable, broker)?;
        cluster.s3 = Endpoint::from_env()?;
        let layout = std::env::var("KFS_TEST_LAYOUT").unwrap_or_else(|_| "small".to_owned());
        cluster.init_command().arg("--layout").arg(layout).finish()?;
        cluster.start_server()?;
        Ok(cluster)
    }

    /// A cluster with the standard layout, on the broker that `broker` gives.
    pub fn start_with(executable: &str, broker: impl FnOnce(&str) -> Result<Broker>) -> Result<Cluster> {
        Cluster::start_on(executable, broker, Endpoint::from_env()?)
    }

    /// Like [`Cluster::start_with`], with this object store regardless of `KFS_TEST_OBJECTS`.
    pub fn start_on(
        executable: &str,
        broker: impl FnOnce(&str) -> Result<Broker>,
        s3: Option<Endpoint>,
    ) -> Result<Cluster> {
        let mut cluster = Cluster::bare(executable, broker)?;
        cluster.s3 = s3;
        cluster.init_and_start()?;
        Ok(cluster)
    }

    /// Creates the data directory of a [`Cluster::bare`] and starts its server.
    pub fn init_and_start(&mut self) -> Result<()> {
        self.init_command().finish()?;
        self.start_server()
    }

    pub(crate) fn init_command(&self) -> Invocation {
        self.server_command(self.init_args()).arg("--recovery").arg(self.dir.join("recovery.key"))
    }

    pub(crate) fn init_args(&self) -> &'static [&'static str] {
        if self.s3.is_some() { &["init", "--objects", minio::URL] } else { &["init"] }
    }

    /// Selects the programs for all later commands, servers and mounts.
    pub fn use_programs(&mut self, programs: Programs) {
        self.programs = programs;
    }

    /// A broker and a configuration; no server, and no data directory yet.
    pub fn bare(executable: &str, broker: impl FnOnce(&str) -> Result<Broker>) -> Result<Cluster> {
        let prefix = run::unique_prefix();
        Cluster::with_prefix(Programs::install(executable)?, broker(&prefix)?, prefix)
    }

    /// [`Cluster::bare`] for stored client state, which is tied to a prefix.
    pub(crate) fn with_prefix(programs: Programs, broker: Broker, prefix: String) -> Result<Cluster> {
        let dir = Scratch::new("cluster");
        for name in ["home", "state", "share", "run", "cache", "mnt"] {
            std::fs::create_dir(dir.join(name))?;
        }
        // systemd requires this mode for XDG_RUNTIME_DIR. The name is short because socket paths are limited to 107
        // bytes.
        std::fs::set_permissions(dir.join("run"), std::os::unix::fs::PermissionsExt::from_mode(0o700))?;
        let mut config = config_start(&broker.bootstrap(), &prefix);
        for (name, value) in broker.client_properties() {
            config += &format!("{name:?} = {value:?}\n");
        }
        std::fs::write(dir.join("config.toml"), config)?;
        Ok(Cluster { broker, s3: None, run_args: Vec::new(), programs, prefix, servers: vec![None], dir })
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    pub fn programs(&self) -> &Programs {
        &self.programs
    }

    /// The server's data directory.
    pub fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// A kfs program, configured for this cluster.
    pub fn command(&self, program: &str) -> Command {
        let mut command = self.programs.command(program);
        self.set_env(&mut command);
        command
    }

    /// Sets the environment in which any program, such as a shell or mount(8), uses this cluster.
    pub fn set_env(&self, command: &mut Command) {
        let path = std::env::var("PATH").unwrap_or_default();
        command
            .env("PATH", format!("{}:{path}", self.programs.dir().display()))
            .env("KFS_CONFIG", self.dir.join("config.toml"))
            .env("HOME", self.dir.join("home"))
            .env("XDG_STATE_HOME", self.dir.join("state"))
            .env("XDG_DATA_HOME", self.dir.join("share"))
            .env("XDG_RUNTIME_DIR", self.dir.join("run"))
            .env("XDG_CACHE_HOME", self.dir.join("cache"))
            .env_remove("XDG_CONFIG_HOME")
            .env_remove("KFS_BROKERS")
            .env_remove("KFS_USER")
            .env_remove("KFS_PASSWORD_FILE");
        if let Some(s3) = self.s3 {
            s3.configure(command);
        }
    }

    /// A bash script that stops at its first error. Further arguments become `$1`, `$2` and so on.
    pub fn shell(&self, script: &str) -> Invocation {
        let mut command = Command::new("bash");
        self.set_env(command.args(["-euc", &command::strict(script), "script"]));
        command.into()
    }

    /// `kfs-server ARGS --data DATA`.
    pub fn server_command(&self, args: &[&str]) -> Invocation {
        let mut command = self.command("kfs-server");
        command.args(args).arg("--data").arg(self.data());
        Invocation { command, input: String::new() }
    }

    /// `kfs ARGS`, as a user.
    pub fn kfs(&self, user: &str, args: &[&str]) -> Invocation {
        let mut command = self.command("kfs");
        command.args(args).env("KFS_USER", user).env("KFS_PASSWORD_FILE", self.password_file(user));
        Invocation { command, input: String::new() }
    }

    /// Derives a test user's password from the user name.
    pub fn password(user: &str) -> String {
        // Test builds skip Argon2 for this prefix. Other builds do not, so the two could not share a user.
        let has_other_builds =
            ["KFS_TEST_PROGRAMS", "KFS_TEST_ARTIFACTS"].iter().any(|name| std::env::var_os(name).is_some());
        format!("{}password of {user}", if has_other_builds { "the " } else { "unstretched test " })
    }

    pub fn password_file(&self, user: &str) -> PathBuf {
        self.dir.join(format!("{user}.password"))
    }

    /// Runs only `user add` with `args`, and writes the password to [`Cluster::password_file`].
    pub fn user_add_with(&self, user: &str, args: &[&str]) -> Result<()> {
        let file = self.password_file(user);
        std::fs::write(&file, format!("{}\n", Cluster::password(user)))?;
        std::fs::set_permissions(&file, std::os::unix::fs::PermissionsExt::from_mode(0o600))?;
        self.server_command(&[&["user", "add", user], args].concat()).arg("--password-file").arg(&file).finish()?;
        Ok(())
    }

    /// An empty directory to mount on.
    pub fn mountpoint(&self) -> Result<PathBuf> {
        static NUMBER: AtomicU32 = AtomicU32::new(1);
        let dir = self.dir.join(format!("mnt/{}", NUMBER.fetch_add(1, Ordering::Relaxed)));
        std::fs::create_dir(&dir)?;
        Ok(dir)
    }

    /// Connects to the user's namespace with the client library, without a mount or a journal.
    pub async fn client(&self, user: &str) -> Result<Client> {
        self.client_with(user, None).await
    }

    /// Like [`Cluster::client`], with this journal.
    pub async fn client_with(&self, user: &str, journal: Option<JournalConfig>) -> Result<Client> {
        let settings = KafkaSettings::new(self.broker.bootstrap(), self.prefix());
        let log = tokio::task::spawn_blocking(|| KafkaLog::connect(settings)).await??;
        let config = ClientConfig {
            log: Arc::new(log),
            brokers: self.broker.bootstrap(),
            prefix: self.prefix().to_owned(),
            user: UserName::new(user)?,
            secret: Secret::Password(Cluster::password(user).into()),
            timeout: COMMAND_BOUND,
            hard: false,
            journal,
            clock: Clock::default(),
        };
        Ok(Client::connect(config).await?)
    }

    /// The mount's status from `kfs status --json`.
    pub fn mount_status(&self, mount: &Mount) -> Result<serde_json::Value> {
        let mut status = self.command("kfs");
        status.args(["status", "--json"]).arg(mount.path());
        let json = crate::command::run(&mut status, COMMAND_BOUND)?.done()?.text();
        Ok(serde_json::from_str::<serde_json::Value>(&json)?["status"].take())
    }

    /// One of a mount's counters.
    pub fn counter(&self, mount: &Mount, name: &str) -> Result<u64> {
        let status = self.mount_status(mount)?;
        status["client"]["counters"][name].as_u64().with_context(|| format!("no {name} in {status}"))
    }

    /// `USER@HOST:PORT`
    pub fn source(&self, user: &str) -> String {
        format!("{user}@{}", self.broker.bootstrap_of_mounts())
    }

    /// `kfs-mount -o OPTIONS USER@BROKERS DIR` with the user's password, not yet run.
    pub fn mount_command(&self, user: &str, options: &str, dir: &Path) -> Invocation {
        let comma = if options.is_empty() { "" } else { "," };
        let mut command = self.command("kfs-mount");
        command.arg("-o").arg(format!("password_file={}{comma}{options}", self.password_file(user).display()));
        command.arg(self.source(user)).arg(dir);
        Invocation { command, input: String::new() }
    }

    /// Mounts the user's namespace on a directory of its own.
    pub fn mount(&self, user: &str) -> Result<Mount> {
        self.mount_with(user, "")
    }

    /// Like [`Cluster::mount`], with extra options for `-o`.
    pub fn mount_with(&self, user: &str, options: &str) -> Result<Mount> {
        let dir = self.mountpoint()?;
        Mount::start(self.mount_command(user, options, &dir), dir)
    }

    /// Mounts, and opens the home's root for a test that acts as other local users.
    pub fn mount_for_all(&self, user: &str, options: &str) -> Result<Mount> {
        let mount = self.mount_with(user, options)?;
        crate::sh(mount.path(), "chmod 755 .", &[])?;
        Ok(mount)
    }

    /// Mounts on an existing directory, such as an earlier mountpoint.
    pub fn mount_at(&self, user: &str, options: &str, dir: &Path) -> Result<Mount> {
        Mount::start(self.mount_command(user, options, dir), dir.to_owned())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            crate::process::print_log_tail("the mounts", &self.dir.join("mounts.log"));
            return;
        }
        // The servers' data must be consistent, however the test stopped them.
        self.check().unwrap_or_else(|error| panic!("{error:#}"));
    }
}

/// A command and its stdin, ready to run.
pub struct Invocation {
    pub command: Command,
    input: String,
}

impl From<Command> for Invocation {
    fn from(command: Command) -> Invocation {
        Invocation { command, input: String::new() }
    }
}

impl Invocation {
    pub fn arg(mut self, arg: impl AsRef<std::ffi::OsStr>) -> Invocation {
        self.command.arg(arg);
        self
    }

    pub fn env(mut self, name: &str, value: impl AsRef<std::ffi::OsStr>) -> Invocation {
        self.command.env(name, value);
        self
    }

    pub fn input(mut self, input: &str) -> Invocation {
        input.clone_into(&mut self.input);
        self
    }

    /// Runs the command to completion and accepts any exit status.
    pub fn run(mut self) -> Result<Finished> {
        command::run_with(&mut self.command, &self.input, COMMAND_BOUND)
    }

    /// Runs the command. A nonzero exit code is an error.
    pub fn finish(self) -> Result<Finished> {
        let command_line = format!("{:?}", self.command);
        self.run()?.done().with_context(|| command_line)
    }

    /// Runs the command, which must fail with this exit code and one line on stderr. Returns that line.
    pub fn refused(self, code: i32) -> Result<String> {
        let command_line = format!("{:?}", self.command);
        let finished = self.run()?;
        ensure!(
            finished.code() == code,
            "{command_line} ended with {}, not {code}: {}",
            finished.status,
            finished.stderr
        );
        let line = reason(&finished.stderr).with_context(|| command_line.clone())?;
        ensure!(finished.stdout.is_empty(), "{command_line} printed {:?} on stdout", finished.text());
        Ok(line)
    }
}

/// A configuration up to its Kafka properties. It sets the journal's size, because the default depends on the filesystem
/// of the test's directory.
pub fn config_start(brokers: &str, prefix: &str) -> String {
    format!("brokers = {brokers:?}\nprefix = {prefix:?}\n[mount]\njournal = \"256M\"\n[kafka]\n")
}

/// Extracts a program's one-line error. All other lines must be log lines, or notices of a delay.
pub fn reason(stderr: &str) -> Result<String> {
    let is_log =
        |line: &&str| [" INFO ", " WARN ", " ERROR ", "kfs: waiting up to "].iter().any(|level| line.contains(level));
    let lines: Vec<&str> = stderr.lines().filter(|line| !is_log(line)).collect();
    match lines.as_slice() {
        [line] if !line.is_empty() => Ok((*line).to_owned()),
        _ => bail!("it printed {stderr:?}, not one line that says why"),
    }
}

/// One `kfs-mount` in the background; killed and detached on drop.
pub struct Mount {
    dir: PathBuf,
    pid: u32,
}

/// How long the daemon may take to exit after an unmount.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

impl Mount {
    /// Runs `kfs-mount`, which returns when the directory is usable.
    pub fn start(invocation: Invocation, dir: PathBuf) -> Result<Mount> {
        invocation.finish()?;
        ensure!(is_mounted(&dir), "kfs-mount has returned, but nothing is mounted at {dir:?}");
        let pid = daemon_of(&dir).with_context(|| format!("no process serves {dir:?}"))?;
        Ok(Mount { dir, pid })
    }

    pub fn path(&self) -> &Path {
        &self.dir
    }

    pub fn join(&self, name: impl AsRef<Path>) -> PathBuf {
        self.dir.join(name)
    }

    /// The daemon's process id.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// The running mount at `dir`, if any.
    pub fn at(dir: &Path) -> Option<Mount> {
        Some(Mount { dir: dir.to_owned(), pid: daemon_of(dir).filter(|_| is_mounted(dir))? })
    }

    /// Finds the daemon that the supervisor started after a kill.
    pub fn refresh_pid(&mut self) -> Result<()> {
        self.pid = daemon_of(&self.dir).with_context(|| format!("no process serves {:?}", self.dir))?;
        Ok(())
    }

    /// Simulates a machine crash: kills the daemon and its supervisor, then detaches the mount.
    pub fn kill(&self) -> Result<()> {
        self.leave_dead()?;
        self.detach()
    }

    /// Kills the daemon and its supervisor, and leaves the dead mount attached.
    pub fn leave_dead(&self) -> Result<()> {
        let children = format!("/proc/{0}/task/{0}/children", self.pid);
        for supervisor in std::fs::read_to_string(children).unwrap_or_default().split_whitespace() {
            // SAFETY: `kill` takes no pointers. The pid is a child of this run's daemon.
            unsafe { libc::kill(supervisor.parse()?, libc::SIGKILL) };
        }
        self.signal(libc::SIGKILL);
        self.wait_gone()
    }

    fn detach(&self) -> Result<()> {
        if is_root() {
            // A child process would close its inherited descriptors on exec, and hang if one is on a stopped mount.
            return Ok(rustix::mount::unmount(&self.dir, rustix::mount::UnmountFlags::DETACH)?);
        }
        command::run(Command::new("fusermount3").args(["-u", "-z"]).arg(&self.dir), Duration::from_secs(10))?
            .done()
            .map(drop)
    }

    pub fn signal(&self, signal: i32) {
        // SAFETY: `kill` takes no pointers. The pid serves this mount, so it belongs to this run.
        unsafe { libc::kill(self.pid as libc::pid_t, signal) };
    }

    /// Waits until the daemon has ended.
    pub fn wait_gone(&self) -> Result<()> {
        run::wait_for(&format!("the end of the daemon of {:?}", self.dir), EXIT_TIMEOUT, || {
            (!is_running(self.pid)).then_some(())
        })
    }

    /// An orderly unmount; waits until the daemon has ended too.
    pub fn unmount(&self) -> Result<()> {
        let mut command = if is_root() { Command::new("umount") } else { Command::new("fusermount3") };
        if !is_root() {
            command.arg("-u");
        }
        command::run(command.arg(&self.dir), EXIT_TIMEOUT)?.done()?;
        // The main thread can exit first. The journal stays locked, and its disk busy, until the last one has.
        run::wait_for(&format!("the last thread of the daemon of {:?}", self.dir), EXIT_TIMEOUT, || {
            (!has_running_thread(self.pid)).then_some(())
        })
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if is_running(self.pid) {
            let _ = self.leave_dead();
        }
        if is_mounted(&self.dir) {
            let _ = self.detach();
        }
    }
}

pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Whether a kfs mount is visible at `dir`.
pub fn is_mounted(dir: &Path) -> bool {
    let text = std::fs::read("/proc/self/mountinfo").expect("/proc is mounted");
    // Our own directories need no escapes in mountinfo.
    text.split(|byte| *byte == b'\n')
        .any(|line| line.split(|byte| *byte == b' ').nth(4) == Some(dir.as_os_str().as_bytes()))
}

fn is_running(pid: u32) -> bool {
    // A zombie counts as exited.
    std::fs::read_to_string(format!("/proc/{pid}/stat"))
        .is_ok_and(|stat| !matches!(stat.rsplit(") ").next().and_then(|rest| rest.chars().next()), Some('Z' | 'X')))
}

fn has_running_thread(pid: u32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.filter_map(|thread| thread.file_name().to_str()?.parse().ok()).any(is_running)
}

/// Finds the process that has `dir` as an argument and /dev/fuse open. The supervisor can have the same command line,
/// but has no such descriptor.
fn daemon_of(dir: &Path) -> Option<u32> {
    for entry in std::fs::read_dir("/proc").ok()?.flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<u32>().ok()) else { continue };
        let Ok(arguments) = std::fs::read(entry.path().join("cmdline")) else { continue };
        let mentions = arguments.split(|byte| *byte == 0).any(|argument| argument == dir.as_os_str().as_bytes());
        if !mentions {
            continue;
        }
        let Ok(descriptors) = std::fs::read_dir(entry.path().join("fd")) else { continue };
        if descriptors.flatten().any(|fd| std::fs::read_link(fd.path()).is_ok_and(|to| to == Path::new("/dev/fuse"))) {
            return Some(pid);
        }
    }
    None
}
