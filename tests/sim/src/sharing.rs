//! A seeded scenario with several users. Owners change the members of their shares and users revoke devices, while
//! every device works in every share and faults hit the servers and the network.

mod device;
mod ledger;

pub use device::{open as open_share, read_file, write_file};

use super::bus::{Bus, Net};
use super::cluster::{Counts, Report, START_TIME_MS, client_clock, client_config, simulate};
use super::plan::{ACTIVE_SERVER, FaultKind, Plan};
use super::rng::Rng;
use super::servers::Servers;
use super::template::{Template, scratch, users_template};
use super::trace::Trace;
use anyhow::{Error, Result, ensure};
use device::Worker;
use kfs_client::{Client, JournalConfig};
use ledger::{DeviceId, Ledger};
use proto::message::Role;
use proto::simulation::Node;
use proto::{Name, NamespaceId};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// The first users own one share each.
const OWNERS: usize = 2;
const WORK_TIME: Duration = Duration::from_secs(40);
const TIME_LIMIT: Duration = Duration::from_secs(900);

/// Runs one seed on this thread.
pub fn run_sharing(seed: u64, is_traced: bool) -> Report {
    let mut plan = Plan::draw(seed);
    (plan.servers.count, plan.append_time) = (2, true);
    let template = users_template(plan.servers.count);
    simulate(&plan, is_traced, None, async |trace: &Trace| {
        trace.decrypt_with(template.cluster.clone());
        let clock_ms = START_TIME_MS + (template.ends_us / 1000) as i64;
        let bus = Bus::new(calm(), Rng::new(seed, "net"), clock_ms, true, trace.clone());
        bus.preload(&template.first_offsets, &template.records);
        tokio::spawn(bus.clone().run());
        let (servers, ledger) = (Servers::new(bus.clone(), template, &plan), Ledger::new(bus.clone()));
        let mut scenario = Scenario { plan: &plan, bus, servers, ledger, rng: Rng::new(seed, "sharing") };
        let result = scenario.run(template).await.map_err(|error| format!("{error:#}"));
        let Scenario { bus, mut servers, ledger, .. } = scenario;
        servers.end();
        let (operations, records, virtual_ms) = (ledger.successes(), bus.appends(), bus.now_us() / 1000);
        (result, Counts { operations, records, virtual_ms, ..Counts::default() })
    })
}

struct Scenario<'a> {
    plan: &'a Plan,
    bus: Bus,
    servers: Servers,
    ledger: Ledger,
    rng: Rng,
}

impl Scenario<'_> {
    async fn run(&mut self, template: &Template) -> Result<()> {
        self.servers.start_all().map_err(Error::msg)?;
        self.servers.settle().await.map_err(Error::msg)?;
        let (mut devices, mut tasks, journals) = (Vec::new(), JoinSet::new(), scratch());
        for (user, credentials) in template.devices.iter().enumerate() {
            for (number, credential) in credentials.iter().enumerate() {
                let log = self.bus.log(&format!("client{}", devices.len()), Node::new());
                let clock = client_clock(&self.bus, devices.len() as u32, Arc::default());
                let home = Client::connect(client_config(Arc::new(log.clone()), credential, clock, None)).await?;
                devices.push((DeviceId { user, number }, home));
                if self.rng.chance(300) {
                    let (after, cut_us) = (self.moment(), self.rng.range(1, 15) * 1_000_000);
                    tokio::spawn(async move {
                        sleep(after).await;
                        log.block_sends_for(cut_us);
                        log.block_receives_for(cut_us, true);
                    });
                }
            }
        }
        let users: Vec<Client> =
            devices.iter().filter(|(id, _)| id.number == 0).map(|(_, home)| home.clone()).collect();
        let (mut workers, until) = (Vec::new(), Instant::now() + WORK_TIME);
        for (owner, home) in users.iter().enumerate().take(OWNERS) {
            let share = home.account().create_share(&Name::new(b"share")?, home.root()).await?.namespace;
            self.ledger.change_role(share, owner, Some(Role::Owner), async {}).await;
            for member in (0..users.len()).filter(|member| *member != owner) {
                let (ledger, users) = (self.ledger.clone(), users.clone());
                tasks.spawn(manage(ledger, users, (owner, member), share, self.fork(), until));
            }
            for (id, home) in devices.iter().cloned() {
                let dir = journals.path().join(id.to_string());
                let journal =
                    self.rng.chance(700).then_some(JournalConfig { dir, max_bytes: 16 << 20, leaves_bytes: 0 });
                let worker = Worker { id, home, share, ledger: self.ledger.clone() };
                tasks.spawn(worker.clone().work(journal, self.fork(), until));
                workers.push(worker);
            }
        }
        for (user, home) in users.into_iter().enumerate() {
            let (ledger, after, name) = (self.ledger.clone(), self.moment(), template.devices[user][1].device.clone());
            tasks.spawn(async move {
                sleep(after).await;
                let revoke = async {
                    while home.account().revoke_device(&name).await.is_err() {
                        sleep(Duration::from_secs(1)).await;
                    }
                };
                ledger.revoke_device(DeviceId { user, number: 1 }, revoke).await;
                Ok(())
            });
        }

        self.bus.set_net(self.plan.net.clone());
        self.fail_server().await?;
        self.finish(tasks).await?;
        self.bus.set_net(calm());
        self.servers.settle().await.map_err(Error::msg)?;
        self.finish(workers.into_iter().map(Worker::verify).collect()).await?;
        drop(devices);
        self.servers.compare().await.map_err(Error::msg)?;
        self.servers.check(false).await.map_err(Error::msg)
    }

    /// Injects a fault into the active server. After a disk loss it recovers through a state copy.
    async fn fail_server(&mut self) -> Result<()> {
        sleep(self.moment()).await;
        let for_ms = self.rng.range(100, 15_000);
        let faults =
            [FaultKind::ServerCrash { for_ms }, FaultKind::ServerPause { for_ms }, FaultKind::ServerLost { for_ms }];
        let (server, fault) = (self.servers.resolve_target(ACTIVE_SERVER), self.rng.pick(&faults));
        self.bus.trace(format_args!("server {server}: {fault:?}"));
        if let Some((ms, later)) = self.servers.begin(server, fault) {
            sleep(Duration::from_millis(ms)).await;
            self.servers.execute(server, later).map_err(Error::msg)?;
        }
        Ok(())
    }

    async fn finish(&mut self, mut tasks: JoinSet<Result<()>>) -> Result<()> {
        let deadline = Instant::now() + TIME_LIMIT;
        while !tasks.is_empty() {
            ensure!(Instant::now() < deadline, "{} tasks do not finish", tasks.len());
            self.servers.supervise().map_err(Error::msg)?;
            match tasks.try_join_next() {
                Some(result) => result??,
                None => sleep(Duration::from_millis(250)).await,
            }
        }
        Ok(())
    }

    fn moment(&mut self) -> Duration {
        Duration::from_millis(self.rng.range(2000, WORK_TIME.as_millis() as u64))
    }

    fn fork(&mut self) -> Rng {
        Rng::new(self.rng.next(), "task")
    }
}

/// Keeps changing one member's role. The tasks for a share's other members race with it.
async fn manage(
    ledger: Ledger,
    users: Vec<Client>,
    (owner, member): (usize, usize),
    share: NamespaceId,
    mut rng: Rng,
    until: Instant,
) -> Result<()> {
    let (owner, key) = (&users[owner], users[member].account().own_key());
    while Instant::now() < until {
        let role = *rng.pick(&[None, Some(Role::Reader), Some(Role::Writer), Some(Role::Writer)]);
        let change = async {
            loop {
                let result = match role {
                    Some(role) => owner.account().grant_share(share, &key, role).await,
                    None => owner.account().revoke_share(share, &key.name).await,
                };
                match result {
                    Err(error) if error.refusal().is_none() => sleep(Duration::from_secs(1)).await,
                    result => return result,
                }
            }
        };
        ledger.change_role(share, member, role, change).await?;
        sleep(Duration::from_millis(rng.range(0, 15_000))).await;
    }
    Ok(())
}

fn calm() -> Net {
    Net { delay_us: 500, ..Net::default() }
}
