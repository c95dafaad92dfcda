//! Starts, stops, joins and checks the servers of a [`Cluster`].

use crate::cluster::{COMMAND_BOUND, Cluster, READY_BOUND};
use crate::command::Finished;
use crate::process::Process;
use crate::run;
use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use std::path::PathBuf;
use std::sync::Mutex;

impl Cluster {
    /// The data directory of the server with this index.
    pub fn data_of(&self, server: usize) -> PathBuf {
        match server {
            0 => self.data(),
            _ => self.dir().join(format!("data-{}", server + 1)),
        }
    }

    /// The first server's pack files, in no order.
    pub fn packs(&self) -> Result<Vec<PathBuf>> {
        let entries = std::fs::read_dir(self.data().join("packs"))?;
        let mut files = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
        files.retain(|path| path.extension().is_some_and(|end| end == "pack"));
        Ok(files)
    }

    /// Starts the first server and waits until it is ready.
    pub fn start_server(&mut self) -> Result<()> {
        self.start_server_at(0)
    }

    /// The first server's process, for signals and measurements.
    pub fn server(&mut self) -> &mut Process {
        self.server_at(0)
    }

    /// Sends SIGKILL to the first server.
    pub fn kill_server(&mut self) {
        self.kill_server_at(0);
    }

    /// Sends SIGTERM to the first server, which must exit with code 0.
    pub fn stop_server(&mut self) -> Result<()> {
        let status = self.server().stop(READY_BOUND)?;
        ensure!(status.success(), "kfs-server answered SIGTERM by {status}: {}", self.server().output());
        Ok(())
    }

    /// Joins one more server to the cluster, waits until it is ready, and gives its index.
    pub fn add_server(&mut self) -> Result<usize> {
        let server = self.servers.len();
        self.join(server)?;
        // A server whose state has diverged also asks for a bootstrap, and that must fail the test. The third message
        // reports a trim between the new server's check of the log and its first read.
        const TRIMMED: [&str; 3] =
            ["this server is new, and", "that it needs were deleted", "at offset 0: records were deleted"];
        match self.start_server_at(server) {
            // Even a new cluster may have trimmed its log already.
            Err(error) if TRIMMED.iter().any(|words| error.to_string().contains(words)) => {
                self.bootstrap(server)?.done()?;
                self.start_server_at(server)?;
            }
            started => started?,
        }
        Ok(server)
    }

    /// `kfs-server init --join` of the data directory with this index.
    pub fn join(&self, server: usize) -> Result<Finished> {
        let mut init = self.command("kfs-server");
        init.args(self.init_args()).arg("--data").arg(self.data_of(server)).arg("--join").arg(self.data());
        crate::command::run(&mut init, READY_BOUND)?.done()
    }

    /// `kfs-server bootstrap` of the server with this index.
    pub fn bootstrap(&self, server: usize) -> Result<Finished> {
        let mut bootstrap = self.command("kfs-server");
        bootstrap.arg("bootstrap").arg("--data").arg(self.data_of(server));
        crate::command::run(&mut bootstrap, READY_BOUND)
    }

    pub fn start_server_at(&mut self, server: usize) -> Result<()> {
        self.servers.resize_with(self.servers.len().max(server + 1), || None);
        self.servers[server] = None;
        self.servers[server] = Some(self.launch_server(server)?);
        Ok(())
    }

    pub fn server_at(&mut self, server: usize) -> &mut Process {
        self.servers[server].as_mut().expect("the test has started this server")
    }

    pub fn kill_server_at(&mut self, server: usize) {
        self.server_at(server).kill();
    }

    /// `kfs-server status --json`
    pub fn status(&self) -> Result<Value> {
        let text = self.server_command(&["status", "--json"]).finish()?.text();
        serde_json::from_str(&text).with_context(|| text.clone())
    }

    /// The index of the active server, according to `kfs-server status`.
    pub fn active_server(&self) -> Result<Option<usize>> {
        let status = self.status()?;
        let servers = status["servers"].as_array().context("the status lists the servers")?;
        let Some(answering) = servers.iter().find(|server| server["role"] == "answering") else { return Ok(None) };
        let id = answering["server"].as_str().context("a server has an id")?;
        for server in 0..self.servers.len() {
            if std::fs::read_to_string(self.data_of(server).join("server.toml"))?.contains(id) {
                return Ok(Some(server));
            }
        }
        bail!("the server {id} is none of this cluster's")
    }

    /// Kills every server and checks what it has on disk.
    pub fn check(&mut self) -> Result<()> {
        self.servers.fill_with(|| None);
        self.check_data()
    }

    /// For a cluster in a static, which is never dropped: checks it at exit, and fails the process if it is damaged.
    pub fn keep_until_exit(mut self) -> &'static Cluster {
        static KEPT: Mutex<Vec<(&Cluster, Vec<Process>)>> = Mutex::new(Vec::new());
        extern "C" fn check_one() {
            let check = || {
                let (cluster, servers) = KEPT.lock().unwrap().pop().expect("each cluster has one handler");
                drop(servers);
                cluster.check_data().unwrap_or_else(|error| panic!("{error:#}"));
            };
            // The exiting thread has lost its thread-local variables.
            if std::thread::spawn(check).join().is_err() {
                // SAFETY: unlike `exit`, this may be called from an exit handler.
                unsafe { libc::_exit(101) };
            }
        }
        let servers = self.servers.iter_mut().filter_map(Option::take).collect();
        let cluster: &Cluster = Box::leak(Box::new(self));
        KEPT.lock().unwrap().push((cluster, servers));
        // SAFETY: the handler uses only statics.
        assert_eq!(unsafe { libc::atexit(check_one) }, 0);
        cluster
    }

    fn check_data(&self) -> Result<()> {
        for server in 0..self.servers.len() {
            let data = self.data_of(server);
            if data.join("server.toml").exists() {
                let mut check = self.command("kfs-server");
                check.arg("check").arg("--data").arg(&data);
                let finished = crate::command::run(&mut check, COMMAND_BOUND)?;
                finished.done().with_context(|| format!("the data of server {server} is damaged"))?;
            }
        }
        Ok(())
    }

    fn launch_server(&self, server: usize) -> Result<Process> {
        let mut command = self.command("kfs-server");
        command.arg("run").args(&self.run_args).arg("--data").arg(self.data_of(server));
        let (name, log) = match server {
            0 => ("kfs-server".to_owned(), "server.log".to_owned()),
            _ => (format!("kfs-server {}", server + 1), format!("server-{}.log", server + 1)),
        };
        let log = self.dir().join(log);
        let before = std::fs::metadata(&log).map_or(0, |metadata| metadata.len()) as usize;
        let mut process = Process::start(&name, &mut command, &log)?;
        let mut ended = None;
        run::wait_for(&format!("{name} to be ready"), READY_BOUND, || {
            ended = process.ended();
            (ended.is_some() || process.output().get(before..).is_some_and(|new| new.contains("ready"))).then_some(())
        })
        .with_context(|| process.output())?;
        if let Some(status) = ended {
            bail!("{name} ended at its start ({status}): {}", process.output());
        }
        Ok(process)
    }
}
