//! The plan that a seed generates: clients, their steps, network behaviour and faults. A plan is plain data, so it can
//! be printed and minimised.

mod bursts;
mod extras;
mod home_dirs;
mod relay;
mod scenes;
mod servers;
mod stored;

use super::bus::{Net, StalledPartitions};
use super::counting::{self, Count};
use super::rng::Rng;
use super::template::Setup;
use super::workload::Kind;
use kfs_fs::COPIED_HERE_BYTES;
use proto::log::Topic;
use proto::message::{FallocateHow, Quota};
use proto::planted::Bug;
use scenes::Scene;
use serde::{Deserialize, Serialize};
pub use servers::{Forwarding, Servers};
use std::time::Duration;

/// The number of fixed directories: the root and its initial subdirectories.
pub const DIRS: u8 = 3;

/// The number of file names that steps choose from.
pub const NAMES: u8 = 6;

/// [`Plan::inline_bytes`] in most runs: few files have the 256 KiB of production.
pub const INLINE_BYTES: usize = 64 << 10;

/// A run must end within this virtual time after its last fault, plus an allowance per counter increment. Increments
/// are serialised, and each takes about 20 s under heavy record loss.
const CONVERGES_WITHIN: Duration = Duration::from_secs(900);
const TIME_PER_INCREMENT: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Plan {
    pub seed: u64,
    pub net: Net,
    /// The broker stamps records.
    pub append_time: bool,
    /// Clients keep journals.
    pub journal: bool,
    /// Client crashes are power failures, which lose the unsynced journal.
    pub power_goes: bool,
    pub servers: Servers,
    /// The maximum number of requests that a client has in flight.
    pub window: u32,
    /// Mounts treat every directory as large, and cache this many of its names.
    pub large_dirs: Option<u8>,
    /// Mounts merge any two small extents that they have read.
    pub merges: bool,
    /// The maximum pause between a worker's steps.
    pub pace_ms: u32,
    /// Half of the writes and copies wait this long after the open, so another client may get the delegation first.
    /// Some writers also chmod before closing.
    pub holds_ms: Option<u32>,
    /// Programs read what they have written before they close it, and some files have been open for a while when they are read.
    pub reads_back: bool,
    /// Mounts upload content above this size as chunks, instead of inlining it in the request.
    pub inline_bytes: usize,
    /// The steps of each worker of each client.
    pub clients: Vec<Vec<Vec<Step>>>,
    pub faults: Vec<Fault>,
    pub setup: Setup,
    /// The quotas that an administrator sets, each with its time in milliseconds.
    pub quotas: Vec<(u64, Quota)>,
    /// After the workload, servers keep running until all garbage must have been collected.
    pub tidies_up: bool,
}

/// A server number that selects the currently active server.
pub const ACTIVE_SERVER: u8 = u8::MAX;

/// A path, as a directory index and a name index.
pub type Place = (u8, u8);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    Create(Place),
    /// Creates a file inside the directory at this path.
    CreateIn(Place, u8),
    UnlinkIn(Place, u8),
    Mkdir(Place),
    Symlink(Place),
    Unlink(Place),
    Rmdir(Place),
    Rename(Place, Place, RenameMode),
    Link(Place, Place),
    Chmod(Place, u16),
    /// Sets or removes the extended attribute `user.mark`, and sometimes reads it back.
    Mark(Place, Option<u16>),
    Marked(Place),
    Truncate(Place, u32),
    /// Opens the file, punches a hole or extends it or both, and closes it.
    Fallocate(Place, Range, FallocateHow),
    /// Copies a range of the first file to an offset in the second.
    Clone(Place, Range, Place, u32),
    /// Opens, writes, closes.
    Write(Place, Content),
    /// As `Write`, with an fsync before the close.
    WriteSynced(Place, Content),
    Append(Place, Content),
    /// Opens the file, makes several writes and closes it.
    WriteSome(Place, Vec<Content>),
    /// Opens, removes the name, writes and reads through the handle.
    Unlinked(Place, Content),
    Lookup(Place),
    Stat(Place),
    List(u8),
    Read(Place),
    ReadPart(Place, Range),
    StatDir(u8),
    /// Polls a path, as `watch` or a file manager does.
    Watch {
        at: Place,
        times: u8,
        every_ms: u16,
    },
    /// Increments or reads a counter in a shared file, under a lock.
    Count(Count),
    SleepMs(u32),
    /// Operates on a nested path: a directory index followed by name indexes.
    Deep(Vec<u8>, Deep),
    /// Runs the step at this position in a sequence shared by all clients.
    InTurn(u32, Box<Step>),
    /// Runs the step this many milliseconds after the next full second, so that clients act simultaneously.
    OnBeat(u16, Box<Step>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Deep {
    Mkdir,
    Create,
    Look,
}

impl Step {
    /// Draws a chmod or an xattr change, with equal probability.
    pub fn chmod_or_xattr(rng: &mut Rng, at: Place) -> Step {
        match rng.below(0o1000) as u16 {
            mode if mode % 2 == 0 => Step::Chmod(at, mode),
            mark => Step::Mark(at, (mark % 5 > 0).then_some(mark)),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    pub offset: u32,
    pub len: u32,
}

impl Range {
    /// The part of `content` within this range.
    pub fn of(self, content: &[u8]) -> &[u8] {
        let rest = content.get(self.offset as usize..).unwrap_or_default();
        &rest[..rest.len().min(self.len as usize)]
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RenameMode {
    Replace,
    NoReplace,
    Exchange,
}

/// `len` pseudo-random bytes at `offset`, seeded by `fill`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    pub offset: u32,
    pub len: u32,
    pub fill: u32,
}

impl Content {
    pub fn bytes(&self) -> Vec<u8> {
        kfs_support::random::Random::new(u64::from(self.fill)).bytes(self.len as usize)
    }
}

/// A fault and the virtual time at which it starts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    pub at_ms: u64,
    /// The target of a server fault: a server number or [`ACTIVE_SERVER`].
    pub server: u8,
    pub what: FaultKind,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FaultKind {
    /// The server is killed, and restarted after `for_ms`.
    ServerCrash {
        for_ms: u64,
    },
    /// The server crashes after `steps` more database writes and syncs, if they happen soon.
    ServerCrashWriting {
        steps: u32,
    },
    ServerPause {
        for_ms: u64,
    },
    /// The server's link has extra latency in both directions.
    ServerSlow {
        by_ms: u64,
        for_ms: u64,
    },
    /// The server stops cleanly and restarts.
    ServerRestart {
        for_ms: u64,
    },
    /// The client is killed and restarted. With `busy`, the kill waits until a change is in flight.
    ClientCrash {
        client: u8,
        for_ms: u64,
        busy: bool,
    },
    ClientPause {
        client: u8,
        for_ms: u64,
    },
    /// The client can neither send nor receive.
    ClientCut {
        client: u8,
        for_ms: u64,
        forgetful: bool,
    },
    /// The client's outgoing records are held back.
    ClientMute {
        client: u8,
        for_ms: u64,
    },
    /// The client's incoming records are held back, or dropped if `forgetful`.
    ClientDeaf {
        client: u8,
        for_ms: u64,
        forgetful: bool,
    },
    ServerCut {
        for_ms: u64,
    },
    /// The server cannot read some partitions. Its other traffic is unaffected.
    ServerDeaf {
        unread: StalledPartitions,
        for_ms: u64,
    },
    BrokerDown {
        for_ms: u64,
    },
    BrokerClock {
        by_ms: i64,
    },
    ClientClock {
        client: u8,
        by_ms: i64,
    },
    ServerClock {
        by_ms: i64,
    },
    /// The server is killed and loses its disk. After `for_ms` it starts from a state copy.
    ServerLost {
        for_ms: u64,
    },
    /// The server is killed and deregistered by an administrator. It restarts after `for_ms`.
    ServerGivenUp {
        for_ms: u64,
    },
    /// The server restarts with support for the next machine version.
    ServerUpgrade {
        for_ms: u64,
    },
    /// The server stays down until the other servers deregister it.
    ServerLongDead {
        for_ms: u64,
    },
    /// Every write that needs new space fails on the server's disk.
    DiskFull {
        for_ms: u64,
    },
    /// The server's disk reports itself full, so users cannot add data, but the server's own writes succeed.
    DiskRunsFull {
        for_ms: u64,
    },
    /// The server's writes and syncs fail with a probability of `often` per mille.
    DiskFails {
        for_ms: u64,
        often: u32,
    },
    /// `count` bits flip in the server's packs.
    BitFlips {
        count: u8,
    },
    /// The broker loses records.
    LogLost {
        lost: Lost,
    },
}

/// The records that the broker loses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lost {
    All,
    /// All topics except `chunks`.
    ButUploads,
    /// Only the topic `chunks`.
    Uploads,
    /// The last records of some partitions.
    Ends,
    /// Retention deletes all uploads, read or not. Offsets continue.
    ExpiredUploads,
    /// Retention empties `requests` as well.
    Expired,
}

impl Lost {
    pub fn is_expiry(self) -> bool {
        matches!(self, Lost::ExpiredUploads | Lost::Expired)
    }

    pub fn takes(self, topic: Topic) -> bool {
        match self {
            Lost::All => true,
            Lost::ButUploads => topic != Topic::Chunks,
            Lost::Uploads | Lost::ExpiredUploads => topic == Topic::Chunks,
            Lost::Ends | Lost::Expired => topic.is_durable(),
        }
    }
}

impl FaultKind {
    /// Whether the fault can cost a server state that is not yet on disk.
    pub fn can_lose_unsaved_state(&self) -> bool {
        matches!(
            self,
            FaultKind::ServerCrash { .. }
                | FaultKind::ServerCrashWriting { .. }
                | FaultKind::ServerSlow { .. }
                | FaultKind::DiskFull { .. }
                | FaultKind::DiskFails { .. }
                | FaultKind::ServerCut { .. }
                | FaultKind::ServerDeaf { .. }
        ) || self.makes_servers_unequal()
    }

    /// Whether the fault leaves servers with different data or versions, so that not every one can start an epoch.
    fn makes_servers_unequal(&self) -> bool {
        matches!(
            self,
            FaultKind::ServerLost { .. }
                | FaultKind::ServerGivenUp { .. }
                | FaultKind::ServerLongDead { .. }
                | FaultKind::ServerUpgrade { .. }
        )
    }
}

impl Plan {
    /// Generates the plan for `seed`. All faults end eventually, so that the cluster can converge.
    pub fn draw(seed: u64) -> Plan {
        let mut plan = bursts::add(extras::add(Plan::plain(seed)));
        plan.servers.forwarding = Forwarding::draw(seed);
        // The other runs cover users without a quota, and quotas that are set while clients work.
        if Rng::new(seed, "set-up").chance(if plan.quotas.is_empty() { 800 } else { 500 }) {
            plan.setup = Setup::Readme;
        }
        plan
    }

    fn plain(seed: u64) -> Plan {
        let mut rng = Rng::new(seed, "plan");
        let clients = match rng.below(10) {
            0..2 => 1,
            2..7 => 2,
            _ => 3,
        };
        let is_fault_free = rng.chance(120);
        let kind = Kind::draw(&mut rng);
        // A polling client sees little if the workload finishes at once.
        let is_watched = matches!(kind, Kind::Watched | Kind::Links);
        let mut pace_ms = *rng.pick(if is_watched { &[40, 200, 1000, 3000] } else { &[0, 5, 40, 200, 1000, 3000] });
        let mut clients: Vec<Vec<Vec<Step>>> = (0..clients)
            .map(|client| {
                let workers = rng.range(1, 2);
                // Slow workers get fewer steps.
                let steps = rng.range(4, if pace_ms >= 1000 { 14 } else { 26 } / workers);
                (0..workers).map(|_| (0..steps).map(|_| kind.step(&mut rng, client)).collect()).collect()
            })
            .collect();
        let (scene, mut scene_rng) = Scene::draw(seed).filter(|_| !is_fault_free && clients.len() > 1).unzip();
        if let Some((scene, rng)) = scene.zip(scene_rng.as_mut()) {
            pace_ms = scene.pace_ms();
            clients = scene.steps(rng, clients.len()).into_iter().map(|steps| vec![steps]).collect();
        }
        let (mut holes, mut copies) = (Rng::new(seed, "holes"), Rng::new(seed, "copies"));
        for step in clients.iter_mut().flatten().flatten() {
            if let Step::Truncate(at, size) = *step
                && holes.chance(400)
            {
                let (offset, len) = (size / 2, 1 + holes.below(20_000) as u32);
                let how =
                    [FallocateHow::Extend, FallocateHow::Clear, FallocateHow::Clear, FallocateHow::ClearAndExtend];
                *step = Step::Fallocate(at, Range { offset, len }, *holes.pick(&how));
            }
            if let Step::Append(at, content) = *step
                && holes.chance(400)
            {
                // The mount turns a short copy between two files into a write.
                let more = if copies.chance(700) { COPIED_HERE_BYTES as u32 } else { 0 };
                let range = Range { offset: content.offset / 2, len: content.len + more };
                let to = if holes.chance(800) { (at.0, at.1 ^ 1) } else { at };
                *step = Step::Clone(at, range, to, holes.below(20_000) as u32);
            }
        }
        let mut locks = Rng::new(seed, "locks");
        // A tenth of the seeds add the lock workload.
        if seed % 10 == 8 && !matches!(scene, Some(Scene::Locks | Scene::DelegatedLock)) {
            let kind = *locks.pick(&[counting::Kind::Range, counting::Kind::Flock]);
            for workers in &mut clients {
                for _ in 0..locks.range(1, 2) {
                    let counts = locks.range(3, 10);
                    workers.push((0..counts).map(|_| Step::Count(Count::draw(&mut locks, kind))).collect());
                }
            }
        }
        let mut net = if is_fault_free { Net { delay_us: 2000, ..Net::default() } } else { net(&mut rng) };
        let mut faults = Vec::new();
        if !is_fault_free {
            let takes_ms = clients.iter().flatten().map(|steps| takes_ms(steps, pace_ms)).max().unwrap_or(0);
            let profile = FaultProfile::draw(&mut rng);
            for _ in 0..rng.below(5) {
                let at_ms = rng.range(20, takes_ms.clamp(200, 20_000));
                faults.push(Fault { at_ms, server: 0, what: profile.what(&mut rng, clients.len() as u8) });
            }
        }
        if let Some((scene, rng)) = scene.zip(scene_rng.as_mut()) {
            scene.net(rng, &mut net);
            if scene == Scene::Offline {
                // Other faults would keep the scene from reaching its conflicts.
                faults.clear();
            }
            faults.extend(scene.faults(rng, clients.len()));
        }
        let mut servers = Servers::draw(seed, is_fault_free, &mut faults);
        let mut flips = Rng::new(seed, "flips");
        let they_differ = faults.iter().any(|fault| fault.what.makes_servers_unequal());
        if !is_fault_free && !they_differ && kind == Kind::Large && flips.chance(400) {
            // The log keeps all records, so flipped bits can be repaired.
            servers.keeps_log = true;
            servers.upkeep_ms = 3_600_000;
            for _ in 0..flips.range(1, 4) {
                let (at_ms, server) = (flips.range(500, 20_000), flips.below(u64::from(servers.count)) as u8);
                faults.push(Fault { at_ms, server, what: FaultKind::BitFlips { count: flips.range(1, 20) as u8 } });
            }
        }
        let mut log = Rng::new(seed, "log");
        if !is_fault_free && !they_differ {
            for lost in [Lost::All, Lost::ButUploads, Lost::Uploads] {
                if log.chance(60) {
                    let what = FaultKind::LogLost { lost };
                    faults.push(Fault { at_ms: log.range(100, 5000), server: 0, what });
                    break;
                }
            }
        }
        let mut ends = Rng::new(seed, "ends");
        let is_lost = faults.iter().any(|fault| matches!(fault.what, FaultKind::LogLost { .. }));
        if !is_fault_free && !they_differ && !is_lost && ends.chance(80) {
            let at_ms = ends.range(100, 5000);
            faults.push(Fault { at_ms, server: 0, what: FaultKind::LogLost { lost: Lost::Ends } });
            if ends.chance(400) {
                // The broker's failure also takes the servers down.
                for server in 0..servers.count {
                    let for_ms = *ends.pick(&[50, 3_000]);
                    let at_ms = at_ms - ends.below(100);
                    faults.push(Fault { at_ms, server, what: FaultKind::ServerCrash { for_ms } });
                }
            }
        }
        let mut fuller = Rng::new(seed, "fuller disks");
        if scene.is_none() && !is_fault_free && !has_tail_loss(&faults) && fuller.chance(60) {
            for _ in 0..fuller.range(1, 3) {
                let at_ms = if fuller.chance(500) { 0 } else { fuller.below(8000) };
                let what = FaultKind::DiskRunsFull { for_ms: *fuller.pick(&[1000, 6000, 15_000]) };
                faults.push(Fault { at_ms, server: ACTIVE_SERVER, what });
            }
        }
        let mut deaf = Rng::new(seed, "deaf servers");
        if !is_fault_free && deaf.chance(80) {
            for _ in 0..deaf.range(1, 2) {
                let unread = *deaf.pick(&[
                    StalledPartitions::First,
                    StalledPartitions::Others,
                    StalledPartitions::Others,
                    StalledPartitions::Uploads,
                ]);
                let what = FaultKind::ServerDeaf { unread, for_ms: *deaf.pick(&[3_000, 14_000, 25_000, 75_000]) };
                let server = if deaf.chance(700) { ACTIVE_SERVER } else { deaf.below(u64::from(servers.count)) as u8 };
                faults.push(Fault { at_ms: deaf.range(100, 6000), server, what });
            }
        }
        faults.sort_by_key(|fault| fault.at_ms);
        // Waiting for garbage collection costs five virtual minutes, so long searches do it less often.
        let rarer = if cfg!(kfs_few_partitions) { 3 } else { 1 };
        let tidies_up = rng.chance(if kind == Kind::Large { 600 } else { 150 } / rarer);
        let quotas = quotas(seed, scene, &mut clients, &faults);
        // A client without a journal gets no delegations.
        let mut journal =
            rng.chance(500) || matches!(scene, Some(Scene::Relay | Scene::DelegatedLock | Scene::Offline));
        if let Some(mut rng) = home_dirs::draw(seed).filter(|_| matches!(scene, None | Some(Scene::Power))) {
            // A client without a journal gets no delegations.
            journal |= rng.chance(700);
            home_dirs::assign(&mut rng, &mut clients);
        }
        let mut power = Rng::new(seed, "power");
        let power_goes = !is_fault_free && (power.chance(150) || scene == Some(Scene::Power));
        if power_goes {
            // Without a journal no change completes locally, so a power failure could lose nothing.
            journal = true;
            add_power_failures(&mut power, &mut clients, &mut faults);
        }
        let mut few = Rng::new(seed, "window");
        let window = if few.chance(200) { few.range(1, 5) as u32 } else { 256 };
        let mut large = Rng::new(seed, "large directories");
        let large_dirs = large.chance(150).then(|| *large.pick(&[2, 4, 6, 100]));
        let mut held = Rng::new(seed, "held files");
        let holds_ms = held.chance(150).then(|| *held.pick(&[200, 1500, 3000]));
        Plan {
            seed,
            net,
            append_time: true,
            journal,
            power_goes,
            servers,
            window,
            large_dirs,
            merges: Rng::new(seed, "merges").chance(200),
            pace_ms,
            holds_ms,
            reads_back: false,
            inline_bytes: INLINE_BYTES,
            clients,
            faults,
            setup: Setup::Bare,
            quotas,
            tidies_up,
        }
    }

    /// Generates a plan for finding a planted bug. Reduced cache limits, held files and [`extras`] are included only if
    /// the bug needs them, and `ServerDeaf` faults never.
    pub fn to_find(bug: Bug, seed: u64) -> Plan {
        let mut plan = Plan::plain(seed);
        plan.faults.retain(|fault| !matches!(fault.what, FaultKind::ServerDeaf { .. }));
        match bug {
            Bug::AnsweredBehindParked => plan,
            Bug::CheckpointInTwoSteps | Bug::ReadOverOthers => extras::add(plan),
            Bug::AbsentBeyondFingerprints | Bug::DroppedNamesAbsent | Bug::MergeOverNewer => {
                Plan { holds_ms: None, ..plan }
            }
            // The checker notices only a reservation that is spent beyond the quota, so keep lowering that.
            Bug::ReserveNotSpent => {
                let quota =
                    |turn: u64| Quota { bytes: Some(if turn.is_multiple_of(2) { 10 << 20 } else { 1 }), inodes: None };
                Plan { quotas: (0..9).map(|turn| (turn * 400, quota(turn))).collect(), ..plan }
            }
            _ => Plan { large_dirs: None, merges: false, holds_ms: None, ..plan },
        }
    }

    /// Whether the plan has no fault that a program may notice: no lost or late record, and at most one failover.
    pub fn is_fault_free(&self) -> bool {
        self.net == Net { delay_us: self.net.delay_us, slow_us: self.net.slow_us, ..Net::default() }
            && (self.faults.is_empty() || self.servers.pause_ms.is_some())
    }

    /// Whether a quota or a full disk may cause refusals.
    pub fn may_lack_space(&self) -> bool {
        let fills = |fault: &Fault| matches!(fault.what, FaultKind::DiskFull { .. } | FaultKind::DiskRunsFull { .. });
        !self.quotas.is_empty() || self.faults.iter().any(fills)
    }

    /// Whether partitions lose their last records, and nothing else.
    pub fn has_tail_loss(&self) -> bool {
        has_tail_loss(&self.faults)
    }

    /// Virtual time within which everything ends after the last fault and the last step.
    pub fn converges_within(&self) -> Duration {
        let counts = self.clients.iter().flatten().flatten().filter(|step| matches!(step, Step::Count(_))).count();
        CONVERGES_WITHIN + TIME_PER_INCREMENT * counts as u32
    }

    /// Whether a client or the next epoch's server has every acknowledged change. With several servers, an epoch may
    /// begin from one that lacks what another had reported on disk.
    pub fn copies_survive(&self) -> bool {
        let crashes = self.faults.iter().any(|fault| matches!(fault.what, FaultKind::ClientCrash { .. }));
        self.servers.count == 1 && (!crashes || self.journal && !self.power_goes)
    }

    /// The number of steps and faults, which the minimiser reduces.
    pub fn size(&self) -> usize {
        self.clients.iter().flatten().map(Vec::len).sum::<usize>() + self.faults.len()
    }
}

fn has_tail_loss(faults: &[Fault]) -> bool {
    faults.iter().any(|fault| matches!(fault.what, FaultKind::LogLost { lost: Lost::Ends }))
}

/// Draws quotas for some runs, usually tight ones with a write-heavy workload.
fn quotas(seed: u64, scene: Option<Scene>, clients: &mut [Vec<Vec<Step>>], faults: &[Fault]) -> Vec<(u64, Quota)> {
    let mut rng = Rng::new(seed, "quota");
    let often = match scene {
        Some(Scene::Reservations) => 1000,
        Some(_) => 0,
        None => 70,
    };
    // A tail loss reuses log positions, which the quota check cannot tell apart.
    if has_tail_loss(faults) || !rng.chance(often) {
        return Vec::new();
    }
    let writes = rng.chance(600);
    if writes {
        for (client, workers) in clients.iter_mut().enumerate() {
            workers.iter_mut().flatten().for_each(|step| *step = Kind::Contents.step(&mut rng, client));
        }
    }
    let quota = |rng: &mut Rng| Quota {
        bytes: rng.chance(850).then(|| rng.range(1000, if writes { 60_000 } else { 10_000 })),
        inodes: rng.chance(400).then(|| rng.range(4, 16)),
    };
    let at_ms = if rng.chance(600) { 0 } else { rng.range(1, 3000) };
    let mut quotas = vec![(at_ms, quota(&mut rng))];
    if rng.chance(300) {
        let at_ms = at_ms + rng.range(50, 5000);
        quotas.push((at_ms, if rng.chance(400) { Quota::default() } else { quota(&mut rng) }));
    }
    quotas
}

fn net(rng: &mut Rng) -> Net {
    let some = |rng: &mut Rng, often: u32, most: u64| if rng.chance(often) { rng.range(1, most) as u32 } else { 0 };
    Net {
        delay_us: *rng.pick(&[200, 1000, 3000, 10_000]),
        slow: some(rng, 600, 80),
        slow_us: *rng.pick(&[20_000, 200_000, 2_000_000, 6_000_000]),
        lost: some(rng, 400, 80),
        no_offset: some(rng, 300, 60),
        late_ack: some(rng, 300, 200),
        repeated: some(rng, 400, 100),
        reply_lost: some(rng, 400, 120),
    }
}

/// Adds crashes of busy clients, and an fsync to many writes.
fn add_power_failures(rng: &mut Rng, clients: &mut [Vec<Vec<Step>>], faults: &mut Vec<Fault>) {
    for step in clients.iter_mut().flatten().flatten() {
        if let Step::Write(at, content) = *step
            && rng.chance(600)
        {
            *step = Step::WriteSynced(at, content);
        }
    }
    let clients = clients.len() as u64;
    for _ in 0..rng.range(1, 4) {
        let what =
            FaultKind::ClientCrash { client: rng.below(clients) as u8, for_ms: *rng.pick(&[50, 1500]), busy: true };
        faults.push(Fault { at_ms: rng.range(100, 8000), server: 0, what });
    }
    faults.sort_by_key(|fault| fault.at_ms);
}

/// About how long a worker's steps take if nothing goes wrong.
fn takes_ms(steps: &[Step], pace_ms: u32) -> u64 {
    let each = steps.iter().map(|step| match step {
        Step::SleepMs(ms) => u64::from(*ms),
        Step::Count(count) => u64::from(count.hold_ms),
        Step::Watch { times, every_ms, .. } => u64::from(*times) * u64::from(*every_ms),
        _ => 10,
    });
    each.map(|ms| ms + u64::from(pace_ms) / 2).sum()
}

/// The category from which a run's faults are drawn.
#[derive(Clone, Copy)]
enum FaultProfile {
    Anything,
    Network,
    Clients,
    Server,
    Disk,
}

impl FaultProfile {
    fn draw(rng: &mut Rng) -> FaultProfile {
        *rng.pick(&[
            FaultProfile::Anything,
            FaultProfile::Anything,
            FaultProfile::Network,
            FaultProfile::Network,
            FaultProfile::Network,
            FaultProfile::Clients,
            FaultProfile::Clients,
            FaultProfile::Server,
            FaultProfile::Disk,
        ])
    }

    fn what(self, rng: &mut Rng, clients: u8) -> FaultKind {
        let for_ms = match rng.chance(60) {
            // Sessions expire meanwhile.
            true => 75_000,
            false => *rng.pick(&[5, 50, 400, 1500, 5000, 12_000, 20_000]),
        };
        let client = rng.below(u64::from(clients)) as u8;
        let by_ms = *rng.pick(&[-3_600_000, -20_000, -500, 500, 20_000, 3_600_000]);
        let forgetful = rng.chance(400);
        let busy = rng.chance(700);
        let kind = match self {
            FaultProfile::Anything => rng.below(24),
            FaultProfile::Network => rng.below(10),
            FaultProfile::Clients => 9 + rng.below(5),
            FaultProfile::Server => 14 + rng.below(7),
            FaultProfile::Disk => 18 + rng.below(6),
        };
        match kind {
            0..4 => FaultKind::ClientCut { client, for_ms, forgetful },
            4..7 => FaultKind::ClientDeaf { client, for_ms, forgetful },
            7 => FaultKind::ClientMute { client, for_ms },
            8 => FaultKind::BrokerDown { for_ms },
            9 => FaultKind::ClientPause { client, for_ms },
            10..13 => FaultKind::ClientCrash { client, for_ms, busy },
            13 => FaultKind::ClientClock { client, by_ms },
            14 => FaultKind::BrokerClock { by_ms },
            15 => FaultKind::ServerClock { by_ms },
            16 => FaultKind::ServerPause { for_ms },
            17 => FaultKind::ServerCut { for_ms },
            18..20 => FaultKind::ServerCrash { for_ms },
            20 => FaultKind::ServerRestart { for_ms },
            21 => FaultKind::DiskFull { for_ms },
            22 => FaultKind::DiskFails { for_ms, often: *rng.pick(&[5, 50, 500]) },
            _ => FaultKind::BitFlips { count: rng.range(1, 20) as u8 },
        }
    }
}
