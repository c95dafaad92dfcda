//! One of Alice's devices, for tests that change its folder with shell commands.

use super::cluster::{Cluster, simulate_alone};
use super::device::{Device, Status};
use super::files;
use super::kernel::{Kernel, shell};
use super::link::Gate;
use super::remote::RemoteUsers;
use super::script::{Answer, Choice, DeviceSetup, User};
use super::trace::sleep_ms;
use anyhow::{Result, bail};
use std::path::Path;
use std::rc::Rc;

const POLL_MS: i64 = 100;
const IDLE_POLLS: usize = 4;
const MAX_POLLS: usize = 600;
const PRELUDE: &str = r#"umask 022; git() { command git -c user.name=test -c user.email=test@example.org "$@"; }"#;

pub struct Laptop {
    pub cluster: Cluster,
    pub remote: RemoteUsers,
    pub device: Device,
    pub kernel: Rc<Kernel>,
}

impl Laptop {
    /// The test starts with a synced folder whose sync is stopped.
    pub fn test(test: impl AsyncFnOnce(&mut Laptop) + Send) {
        simulate_alone(0, async move |dir: &Path| {
            let (cluster, kernel) = (Cluster::from_template(dir).await.unwrap(), Kernel::install(None));
            let remote = RemoteUsers::connect(&cluster, dir).await.unwrap();
            let setup = DeviceSetup { user: User::Alice, choice: Choice::Everything, latency_ms: 1 };
            let device = Device::new(dir.join("laptop"), &setup, &cluster, &Gate::default(), &kernel);
            let mut laptop = Laptop { cluster, remote, device, kernel };
            laptop.sync().await;
            test(&mut laptop).await;
        });
    }

    /// A second machine, whose folder is not paired yet.
    pub fn other_device(&self, user: User) -> Device {
        let setup = DeviceSetup { user, choice: Choice::Everything, latency_ms: 1 };
        Device::new(self.device.root.with_file_name("other"), &setup, &self.cluster, &Gate::default(), &self.kernel)
    }

    /// Makes the other methods act on `other`, which becomes the machine that they have used.
    pub fn switch(&mut self, other: &mut Device) {
        std::mem::swap(&mut self.device, other);
    }

    /// A write in place keeps the simulated modification time, so an edit needs `sed -i` or `mv`.
    pub fn sh(&self, script: &str) -> String {
        let (root, before) = (&self.device.root, files::read(&self.device.root));
        let output = shell(root, root, &format!("{PRELUDE}; {script}")).output();
        assert!(output.as_ref().unwrap().status.success(), "{script}: {output:?}");
        for (path, _) in files::read(root).iter().filter(|(path, entry)| before.get(*path) != Some(*entry)) {
            self.kernel.touch(&root.join(path.as_path()));
        }
        self.kernel.notice_changes(root);
        String::from_utf8_lossy(&output.unwrap().stdout).into_owned()
    }

    /// Runs sync until it is idle, and stops it.
    pub async fn sync(&mut self) -> Status {
        let status = self.settle().await.unwrap();
        self.device.stop().await.unwrap();
        status
    }

    pub async fn answer(&mut self, answer: Answer) -> Status {
        self.device.start(&self.cluster, false).await.unwrap();
        self.device.answer(answer);
        self.sync().await
    }

    /// Leaves sync running.
    pub async fn settle(&mut self) -> Result<Status> {
        let mut idle_polls = 0;
        for _ in 0..MAX_POLLS {
            self.device.start(&self.cluster, false).await?;
            sleep_ms(POLL_MS).await;
            idle_polls = if self.device.is_idle() { idle_polls + 1 } else { 0 };
            if idle_polls == IDLE_POLLS {
                return Ok(self.device.status());
            }
        }
        bail!("sync does not become idle: {}", self.device.status())
    }

    /// The server's files, as `PATH=CONTENT`.
    pub async fn server(&mut self) -> String {
        files::describe(&self.remote.read().await.unwrap().all)
    }
}
