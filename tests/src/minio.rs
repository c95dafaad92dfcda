//! MinIO on a loopback port. With `KFS_TEST_OBJECTS=s3`, clusters keep their packs in one that the process shares.

use crate::cluster::READY_BOUND;
use crate::process::Process;
use crate::run::{self, Scratch};
use anyhow::{Context, Result, bail};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Mutex;

/// The argument of `--objects`. Server ids keep the clusters apart.
pub const URL: &str = "s3://kfs/main";

const ACCESS_KEY: &str = "kfs-tests";
const SECRET_KEY: &str = "kfs-tests-secret";

pub struct Minio {
    process: Option<Process>,
    endpoint: Endpoint,
    dir: Scratch,
}

#[derive(Clone, Copy)]
pub struct Endpoint {
    port: u16,
}

impl Minio {
    /// Starts MinIO with the buckets `kfs` and, for the filesystems that benchmarks compare with, `peer`.
    pub fn start() -> Result<Minio> {
        let dir = Scratch::new("minio");
        ["data/kfs", "data/peer"].iter().try_for_each(|bucket| std::fs::create_dir_all(dir.join(bucket)))?;
        let mut minio = Minio { process: None, endpoint: Endpoint { port: run::free_port() }, dir };
        minio.restart()?;
        Ok(minio)
    }

    pub fn endpoint(&self) -> Endpoint {
        self.endpoint
    }

    pub fn kill(&mut self) {
        self.process = None;
    }

    pub fn restart(&mut self) -> Result<()> {
        self.kill();
        let mut command = Command::new("minio");
        command.env_clear().env("PATH", std::env::var("PATH")?).env("HOME", self.dir.path());
        command.envs(["MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"].map(|name| (name, "off")));
        command.env("MINIO_ROOT_USER", ACCESS_KEY).env("MINIO_ROOT_PASSWORD", SECRET_KEY);
        command.args(["server", "--quiet", "--address", &self.endpoint.address()]).arg(self.dir.join("data"));
        let process = Process::start("minio", &mut command, &self.dir.join("log"));
        let process = self.process.insert(process.context("put MinIO in PATH; see tests/README.md")?);
        run::wait_for("MinIO", READY_BOUND, || self.endpoint.is_ready().ok()?.then_some(()))
            .with_context(|| process.output())
    }

    /// The directories in which MinIO stores the packs below [`URL`].
    pub fn packs(&self) -> Result<Vec<PathBuf>> {
        let found = crate::sh(self.dir.path(), r#"find "$PWD/data/kfs" -name '*.pack' -prune | sort"#, &[])?;
        Ok(found.lines().map(PathBuf::from).collect())
    }
}

impl Endpoint {
    /// The shared MinIO, if `KFS_TEST_OBJECTS` asks for it.
    pub fn from_env() -> Result<Option<Endpoint>> {
        static SHARED: Mutex<Option<Minio>> = Mutex::new(None);
        match std::env::var("KFS_TEST_OBJECTS").as_deref() {
            Err(_) | Ok("" | "local") => return Ok(None),
            Ok("s3") => {}
            Ok(other) => bail!("KFS_TEST_OBJECTS is {other:?}; it takes `local` or `s3`"),
        }
        let mut shared = SHARED.lock().expect("no test panics while it starts MinIO");
        if shared.is_none() {
            *shared = Some(Minio::start()?);
        }
        Ok(shared.as_ref().map(Minio::endpoint))
    }

    /// Gives a program this endpoint and its keys, and hides the developer's own.
    pub fn configure(self, command: &mut Command) {
        for (name, _) in std::env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"AWS_") && name != "AWS_UNSIGNED_PAYLOAD" {
                command.env_remove(name);
            }
        }
        command.env_remove("KFS_S3_INSTANCE_CREDENTIALS").env("AWS_EC2_METADATA_DISABLED", "true");
        command.env("AWS_ENDPOINT_URL", format!("http://{}", self.address())).env("NO_PROXY", "127.0.0.1");
        command.env("AWS_ACCESS_KEY_ID", ACCESS_KEY).env("AWS_SECRET_ACCESS_KEY", SECRET_KEY);
        command.env("AWS_REGION", "us-east-1");
    }

    fn address(self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    fn is_ready(self) -> std::io::Result<bool> {
        let (mut stream, mut reply) = (TcpStream::connect(self.address())?, String::new());
        stream.set_read_timeout(Some(READY_BOUND))?;
        stream.write_all(b"GET /minio/health/cluster HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n")?;
        stream.read_to_string(&mut reply)?;
        Ok(reply.split(' ').nth(1) == Some("200"))
    }
}
