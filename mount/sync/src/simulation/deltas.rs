//! Delta transfers between two synced folders.

use super::device::Device;
use super::kernel::Kernel;
use super::link::Gate;
use super::number;
use super::script::{Choice, DeviceSetup, User};
use super::simulated::deltas::*;
use super::trace::sleep_ms;
use anyhow::{Result, bail};
use std::fs;
use std::rc::Rc;
use std::time::Duration;

#[test]
fn syncs_exchange_deltas_and_copy_only_whole_chunks() {
    Site::test(2, async |site, random| {
        let (mut folders, mut content) = (Folders::new(site), random.bytes(4 * MIB));
        content.splice(5000..5000, SECRET.bytes());
        folders.save(0, "data", &content)?;
        folders.settle(site).await?;
        for round in 1..4 {
            content.drain(5000..5100);
            folders.save(round % 2, "data", &content)?;
            let (up, down) = folders.settle(site).await?;
            at_most("sync up", up, 50 * KIB);
            at_most("sync down", down, 200 * KIB);
            assert!(fs::read(folders.devices[1 - round % 2].root.join("data"))? == content);
        }
        folders.save(0, "copy", &content)?;
        at_most("copy", folders.settle(site).await?.0, MIB);
        assert!(fs::read(folders.devices[1].root.join("copy"))? == content);
        assert!(site.stores_secret(FILE).await? && !site.stores_secret("/Documents/copy").await?);
        Ok(())
    });
}

#[test]
fn random_edits_kills_and_concurrent_changes_yield_exact_content() {
    for seed in 0..number("KFS_TEST_DELTA_SEEDS").unwrap_or(3) {
        println!("seed {seed}");
        Site::test(seed, async |site, random| {
            let (mut folders, other) = (Folders::new(site), site.cluster.connect(User::Alice).await?);
            let size = below(random, 3 * MIB);
            let mut content = random.bytes(size);
            site.put(FILE, &content).await?;
            folders.settle(site).await?;
            for step in 0..6 {
                any_edit(&mut content, random);
                if random.below(2) == 0 {
                    folders.save(below(random, 2), "data", &content)?;
                } else {
                    let lifetime = Duration::from_millis(random.below(200));
                    let _ = tokio::time::timeout(lifetime, site.put(FILE, &content)).await;
                    sleep_ms(100).await;
                    any_edit(&mut content, random);
                    let write = overwrite(&other, random.below(300) as i64, random.bytes(100));
                    tokio::try_join!(site.put(FILE, &content), write)?;
                }
                sleep_ms(random.below(400) as i64).await;
                folders.devices[below(random, 2)].kill().await?;
                folders.settle(site).await?;
                assert!(site.read(FILE).await? == content, "step {step}");
                for device in &folders.devices {
                    assert!(fs::read(device.root.join("data"))? == content, "step {step}");
                }
            }
            Ok(())
        });
    }
}

struct Folders {
    devices: [Device; 2],
    kernel: Rc<Kernel>,
}

impl Folders {
    fn new(site: &Site) -> Folders {
        let kernel = Kernel::install(None);
        let setup = DeviceSetup { user: User::Alice, choice: Choice::Everything, latency_ms: LATENCY_MS };
        let new = |name| Device::new(site.dir.join(name), &setup, &site.cluster, &Gate::default(), &kernel);
        Folders { devices: ["x", "y"].map(new), kernel }
    }

    fn save(&self, number: usize, name: &str, content: &[u8]) -> Result<()> {
        let device = &self.devices[number];
        let (new, path) = (device.root.with_file_name("saved"), device.root.join(name));
        fs::write(&new, content)?;
        fs::rename(new, &path)?;
        self.kernel.touch(&path);
        self.kernel.notice_changes(&device.root);
        Ok(())
    }

    /// Runs the syncs until they are idle. Returns the bytes sent and received.
    async fn settle(&mut self, site: &Site) -> Result<(usize, usize)> {
        let mut idle_polls = 0;
        for _ in 0..600 {
            for device in &mut self.devices {
                device.start(&site.cluster, false).await?;
            }
            sleep_ms(500).await;
            idle_polls = if self.devices.iter().all(Device::is_idle) { idle_polls + 1 } else { 0 };
            if idle_polls == 6 {
                return Ok(site.meter.take());
            }
        }
        bail!("the syncs do not become idle")
    }
}
