//! The users, their devices, and the quiet moments at which the rules are checked.

use super::device::Device;
use super::files::{self, Content, Files, Label, below, differences};
use super::rules::{self, DIARY, Membership, Rules, Sighting, owner};
use anyhow::{Result, ensure};
use harness::cluster::{COMMAND_BOUND, Invocation};
use harness::tree::Random;
use harness::{Cluster, sh};
use serde_json::Value;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

pub const DOCUMENTS: &str = "/Documents";
pub const TEAM: &str = "/team";
pub const SHAREABLE: [&str; 2] = ["/Documents/taxes", "/Documents/plans"];
/// Two of these have the names of synced directories, to catch a command that starts at the wrong root.
pub const PRIVATE: [&str; 3] = ["/taxes", "/plans", DIARY];
/// Holds most of Alice's files, and 30% of her quota. It must fit twice, because a killed client's session keeps
/// deleted files for a minute.
pub const PHOTOS: &str = "/Documents/photos";
pub const QUOTA_BYTES: usize = 8 << 20;
const PHOTO_COUNT: usize = 50;
/// The server guarantees a version for a state that has lasted one second.
const VERSION_PAUSE: Duration = Duration::from_millis(1100);
const POLL_INTERVAL: Duration = Duration::from_millis(400);

/// An index into [`World::devices`].
pub type DeviceId = usize;
pub const ALICE_MOUNT: DeviceId = 0;
pub const BOB_MOUNT: DeviceId = 1;
pub const LAPTOP: DeviceId = 2;
pub const DESKTOP: DeviceId = 3;
pub const BOB_FOLDER: DeviceId = 4;

pub struct World {
    pub devices: [Device; 5],
    pub cluster: Cluster,
    pub rng: Random,
    pub rules: Rules,
    /// Both users' remote files at the last quiet moment.
    pub files: Files,
    pub serial: u64,
}

impl World {
    pub fn start(seed: u64) -> Result<World> {
        let cluster = Cluster::start(&crate::executable())?;
        for user in ["alice", "bob"] {
            let password = cluster.password_file(user);
            fs::write(&password, Cluster::password(user))?;
            fs::set_permissions(&password, PermissionsExt::from_mode(0o600))?;
            let add = cluster.server_command(&["user", "add", user]).arg("--password-file").arg(password);
            add.arg("--credential").arg(cluster.dir().join(user)).finish()?;
            cluster.server_command(&["user", "quota", user, "--bytes", &QUOTA_BYTES.to_string()]).finish()?;
        }
        let devices = [
            Device::new(&cluster, "alice-mount", "alice", "/")?,
            Device::new(&cluster, "bob-mount", "bob", "/")?,
            Device::new(&cluster, "laptop", "alice", DOCUMENTS)?,
            Device::new(&cluster, "desktop", "alice", DOCUMENTS)?,
            Device::new(&cluster, "bob-folder", "bob", TEAM)?,
        ];
        let rng = Random::new(seed);
        let mut world = World { devices, cluster, rng, rules: Rules::default(), files: Files::new(), serial: 0 };
        world.populate()?;
        Ok(world)
    }

    fn populate(&mut self) -> Result<()> {
        self.restart(ALICE_MOUNT)?;
        self.restart(BOB_MOUNT)?;
        for dir in areas() {
            self.write(owners_mount(dir), &dir.join("notes"), 100)?;
        }
        for number in 0..PHOTO_COUNT {
            self.write(ALICE_MOUNT, &Path::new(PHOTOS).join(number.to_string()), QUOTA_BYTES / 10 * 3 / PHOTO_COUNT)?;
        }
        for dir in [DOCUMENTS, TEAM] {
            fs::write(self.devices[ALICE_MOUNT].local(dir).join(".kfsignore"), "*.secret\n")?;
        }
        self.kfs(ALICE_MOUNT, "/", &["share", "team", "bob", "--rw"]).finish()?;
        self.rules.shares.insert(TEAM, Membership::Granted);
        for (id, remote) in [(LAPTOP, DOCUMENTS), (DESKTOP, DOCUMENTS), (BOB_FOLDER, "/Shared/alice/team")] {
            let pair = self.kfs(id, self.devices[id].root, &["sync", ".", "--once", "--init", remote, "--credential"]);
            pair.arg(self.cluster.dir().join(self.devices[id].user)).finish()?;
            self.restart(id)?;
        }
        Ok(())
    }

    /// Adds a line to the output of a failed test.
    pub fn log(&self, id: DeviceId, action: &str) {
        println!("{}: {action}", self.devices[id].name);
    }

    pub fn kfs(&self, id: DeviceId, dir: impl AsRef<Path>, args: &[&str]) -> Invocation {
        self.log(id, &format!("in {:?}: kfs {}", dir.as_ref(), args.join(" ")));
        self.devices[id].kfs(&self.cluster, dir, args)
    }

    pub fn restart(&mut self, id: DeviceId) -> Result<()> {
        self.log(id, "kill and start");
        self.devices[id].kill();
        self.devices[id].start(&self.cluster)
    }

    /// Writes new content. The extensions `secret` and `key` mark files that the device must ignore.
    pub fn write(&mut self, id: DeviceId, path: &Path, size: usize) -> io::Result<()> {
        self.serial += 1;
        let is_ignored = path.extension().is_some_and(|extension| extension == "secret" || extension == "key");
        let ignored_by = is_ignored.then(|| self.devices[id].name.to_owned());
        let local = self.devices[id].local(path);
        fs::create_dir_all(local.parent().expect("a file has a parent"))?;
        fs::write(local, Label { serial: self.serial, written_to: path.to_owned(), ignored_by }.fill(size))
    }

    /// The devices that keep `path` up to date.
    pub fn devices_with(&self, path: &Path) -> Vec<DeviceId> {
        let folders = self.folders().into_iter().filter(|id| path.starts_with(self.devices[*id].root));
        folders.chain([owners_mount(path)]).collect()
    }

    /// Polls until `obstacle` returns `None`.
    pub fn wait(&mut self, mut obstacle: impl FnMut(&mut World) -> Result<Option<String>>) -> Result<()> {
        let deadline = Instant::now() + COMMAND_BOUND;
        while let Some(obstacle) = obstacle(self)? {
            ensure!(Instant::now() < deadline, "timed out: {obstacle}");
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    pub fn wait_for_status(&mut self, id: DeviceId, holds: impl Fn(&Value) -> bool) -> Result<()> {
        self.wait(|world| {
            let status = world.devices[id].status(&world.cluster)?;
            Ok((!holds(&status)).then(|| format!("unexpected status {status}")))
        })
    }

    /// Waits for a quiet moment: every sync is idle, and all devices show the same files before and after a pause.
    pub fn settle(&mut self) -> Result<()> {
        // Elsewhere, the agreement of a synced folder shows that the server has the mount's changes.
        for dir in areas().filter(|dir| self.devices_with(dir).len() == 1) {
            fs::File::open(self.devices[owners_mount(dir)].local(dir))?.sync_all()?;
        }
        self.wait(|world| {
            for check in [World::busy_sync, World::compare_devices] {
                if let Some(obstacle) = check(world)? {
                    return Ok(Some(obstacle));
                }
            }
            let before = world.files.clone();
            thread::sleep(VERSION_PAUSE);
            Ok(world.compare_devices()?.or((before != world.files).then(|| "files keep changing".to_owned())))
        })?;
        let time = sh(self.cluster.dir(), "date -u +%FT%T.%NZ", &[])?;
        println!("quiet at {}", time.trim());
        self.rules.record(&self.files, time.trim());
        Ok(())
    }

    /// Settles, and checks that only `scope` has changed since the last quiet moment.
    pub fn settle_within(&mut self, scope: Option<&Path>) -> Result<()> {
        let before = self.files.clone();
        self.settle()?;
        rules::check_scope(&before, &self.files, scope)
    }

    /// Runs last, because listing versions sets a mark and could hide a missing one.
    pub fn check_history(&self) -> Result<()> {
        let mut expected = Vec::from_iter(self.rules.expected_in_history(&self.files));
        // A mount keeps few past views open.
        expected.sort_by_key(|(_, sighting)| sighting.time.clone());
        for (content, Sighting { path, time, .. }) in expected {
            ensure!(self.history_has(content, path, time)?, "lost: {content:?}, which was in {path:?} at {time}");
        }
        Ok(())
    }

    /// Tries all versions if the time rounds down to an earlier one.
    fn history_has(&self, content: &Content, path: &Path, time: &str) -> Result<bool> {
        let mount = &self.devices[owners_mount(path)];
        for dir in areas().filter(|dir| path.starts_with(dir)).chain([Path::new("/")]) {
            let past = mount.local(dir).join(".kfs-history").join(time).join(path.strip_prefix(dir)?);
            if fs::read(past).is_ok_and(|bytes| Content::of(&bytes) == *content) {
                return Ok(true);
            }
        }
        let kfs = |args: &[&str]| self.kfs(owners_mount(path), "/", args).arg(path);
        let has =
            |at: &str| kfs(&["get", "--at", at]).arg("-").run().is_ok_and(|got| Content::of(&got.stdout) == *content);
        let versions = kfs(&["versions"]).run()?.text();
        Ok(has(time) || versions.split_whitespace().filter(|word| word.starts_with('@')).any(has))
    }

    fn folders(&self) -> Vec<DeviceId> {
        let is_member = self.rules.shares[TEAM] == Membership::Granted;
        [LAPTOP, DESKTOP].into_iter().chain(is_member.then_some(BOB_FOLDER)).collect()
    }

    /// Allows held deletions, as the users meant them.
    fn busy_sync(&mut self) -> Result<Option<String>> {
        let mut busy = None;
        for id in self.folders() {
            let status = self.devices[id].status(&self.cluster)?;
            if status["held_deletions"].as_u64() > Some(0) || status["skipped"].to_string().contains("--allow-deletes")
            {
                self.kfs(id, self.devices[id].root, &["sync", ".", "--once", "--allow-deletes"]).finish()?;
            }
            if status["state"] != "synced" {
                busy = Some(format!("{} reports {status}", self.devices[id].name));
            }
        }
        Ok(busy)
    }

    /// Reads all devices, checks them for disclosures and updates `files`. Returns the first disagreement.
    fn compare_devices(&mut self) -> Result<Option<String>> {
        let mut views = Vec::new();
        for device in &self.devices {
            let mut view = match files::read(&device.dir, device.root) {
                Ok(view) => view,
                Err(error) => return Ok(Some(format!("cannot read {}: {error}", device.name))),
            };
            self.rules.check_disclosure(device.user, device.name, &view)?;
            view.retain(|_, content| !content.is_ignored());
            views.push(view);
        }
        self.files = views[ALICE_MOUNT].clone();
        self.files.extend(views[BOB_MOUNT].clone());
        self.files.retain(|path, _| !path.starts_with("/Shared"));

        let mut expected = Vec::from_iter(self.folders().into_iter().map(|id| (id, self.devices[id].root.to_owned())));
        let granted = self.rules.shares.iter().filter(|(_, membership)| **membership == Membership::Granted);
        expected.extend(granted.map(|(dir, _)| (BOB_MOUNT, PathBuf::from("/Shared/alice").join(name_of(dir)))));
        Ok(expected.into_iter().find_map(|(id, dir)| {
            let (remote, local) = (below(&views[ALICE_MOUNT], &dir), below(&views[id], &dir));
            (remote != local)
                .then(|| format!("{} differs in {:?}", self.devices[id].name, differences(&remote, &local)))
        }))
    }
}

pub fn owners_mount(path: &Path) -> DeviceId {
    if owner(path) == "bob" { BOB_MOUNT } else { ALICE_MOUNT }
}

pub fn name_of(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// The directories in which users edit. Content never moves from one to another.
fn areas() -> impl Iterator<Item = &'static Path> {
    SHAREABLE.into_iter().chain(PRIVATE).chain([TEAM]).map(Path::new)
}
