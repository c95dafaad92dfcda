//! Scenes are targeted workloads that repeat one difficult situation, for bugs that random plans rarely find.

use super::relay::relay;
use super::{Content, DIRS, Fault, FaultKind, Net, RenameMode, Step};
use crate::counting::{self, Count};
use crate::rng::Rng;
use crate::workload::Kind;

/// In permille: how many runs have a scene.
const RUNS_PER_MILLE: u32 = 300;
/// Per mille: runs with [`Scene::Offline`], which takes precedence over other scenes.
const OFFLINE_PER_MILLE: u32 = 40;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scene {
    /// Clients are disconnected for about one lease period while others change what they have cached. Leases expire
    /// just as delayed replies and notifications arrive.
    Silences,
    /// Clients write under a tight quota, and crash while holding reservations.
    Reservations,
    /// Clients lose their journals right after an fsync.
    Power,
    /// Clients cannot send until they lose their locks, so their writes under those locks arrive late.
    Locks,
    /// A client takes locks locally under a delegation, and is disconnected while others request them.
    DelegatedLock,
    /// One program works through all clients in turn.
    Relay,
    /// A client keeps working in a delegated directory while offline. Others change the same files before it replays.
    Offline,
}

/// Outage lengths around lease expiry, which is after 8 s on the client and 10 s on the server.
const SILENCES_MS: [u64; 6] = [7_000, 8_500, 9_500, 10_500, 11_500, 13_000];
/// Outage lengths that exceed the session timeout of one minute.
const LONG_SILENCES_MS: [u64; 3] = [61_000, 65_000, 75_000];

/// Draws a client fault and its start time.
type Draw = fn(&mut Rng, u8) -> (u64, FaultKind);

impl Scene {
    /// The seed's scene, if it has one.
    pub fn draw(seed: u64) -> Option<(Scene, Rng)> {
        let mut offline = Rng::new(seed, "away");
        if offline.chance(OFFLINE_PER_MILLE) {
            return Some((Scene::Offline, offline));
        }
        let mut rng = Rng::new(seed, "scene");
        let all = [Scene::Silences, Scene::Reservations, Scene::Power, Scene::Locks, Scene::Relay];
        rng.chance(RUNS_PER_MILLE).then(|| match *rng.pick(&all) {
            Scene::Locks if rng.chance(500) => (Scene::DelegatedLock, rng),
            scene => (scene, rng),
        })
    }

    /// The maximum pause between a worker's steps.
    pub fn pace_ms(self) -> u32 {
        match self {
            Scene::Silences | Scene::Locks => 400,
            Scene::Reservations | Scene::DelegatedLock | Scene::Offline => 200,
            Scene::Power => 40,
            Scene::Relay => 0,
        }
    }

    /// Returns each client's steps.
    pub fn steps(self, rng: &mut Rng, clients: usize) -> Vec<Vec<Step>> {
        let count = |rng: &mut Rng| Count {
            looks: rng.chance(100),
            kind: counting::Kind::Range,
            open_ms: 0,
            hold_ms: *rng.pick(&[80, 1500, 5000]),
            give_up_ms: None,
        };
        let (steps, kind) = match self {
            Scene::Relay => return relay(rng, clients),
            Scene::Locks => return (0..clients).map(|_| (0..20).map(|_| Step::Count(count(rng))).collect()).collect(),
            Scene::DelegatedLock => return (0..clients).map(|client| delegated_lock(rng, client)).collect(),
            Scene::Offline => return (0..clients).map(|client| offline(rng, client)).collect(),
            // 90 steps take about 20 s.
            Scene::Silences => (90, Kind::FewNames),
            Scene::Reservations | Scene::Power => (25, Kind::Contents),
        };
        let of_client = |client| {
            // Create files first, so that writes find them.
            let files = (0..2).map(|name| Step::Create((client as u8 % DIRS, name)));
            files.chain((0..steps).map(|_| kind.step(rng, client))).collect()
        };
        (0..clients).map(of_client).collect()
    }

    pub fn net(self, rng: &mut Rng, net: &mut Net) {
        if self == Scene::Power {
            net.delay_us = *rng.pick(&[3000, 10_000]);
        }
    }

    pub fn faults(self, rng: &mut Rng, clients: usize) -> Vec<Fault> {
        let (most, draw): (u64, Draw) = match self {
            Scene::Silences => (5, silence),
            Scene::DelegatedLock => (3, |rng, _| silence(rng, 0)),
            Scene::Offline => return vec![disconnection(rng)],
            Scene::Locks => (3, long_silence),
            Scene::Reservations => (3, crash),
            // `add_power_failures` adds the faults of `Power`; `Relay` needs none.
            Scene::Power | Scene::Relay => return Vec::new(),
        };
        let count = rng.range(2, most);
        let fault = |_| {
            let client = rng.below(clients as u64) as u8;
            let (at_ms, what) = draw(rng, client);
            Fault { at_ms, server: 0, what }
        };
        (0..count).map(fault).collect()
    }
}

/// Client 0 locks the counter constantly. The others lock it long after opening the file, when client 0 has the
/// delegation again. Client 0 mostly reads, because a write waits for a reply.
fn delegated_lock(rng: &mut Rng, client: usize) -> Vec<Step> {
    let counts = if client == 0 { 60 } else { 5 };
    let count = |_| {
        let (looks, open_ms, hold_ms) = match client {
            0 => (600, 0, *rng.pick(&[0, 5, 80, 900])),
            _ => (200, rng.range(1500, 7000) as u16, 80),
        };
        Step::Count(Count { looks: rng.chance(looks), kind: counting::Kind::Flock, open_ms, hold_ms, give_up_ms: None })
    };
    (0..counts).map(count).collect()
}

/// All clients change the same names in one directory. Client 0, which goes offline, also changes private names.
fn offline(rng: &mut Rng, client: usize) -> Vec<Step> {
    let change = |rng: &mut Rng| {
        let dir = if client == 0 && rng.chance(300) { 2 } else { 1 };
        let (one, other) = ((dir, rng.below(3) as u8), (dir, rng.below(3) as u8));
        let content = Content { offset: 0, len: rng.range(1, 300) as u32, fill: rng.next() as u32 };
        match rng.below(12) {
            0..4 => Step::Create(one),
            4..7 => Step::Write(one, content),
            7 => Step::Append(one, content),
            8 => Step::Unlink(one),
            9 => Step::Rename(one, other, RenameMode::Replace),
            // A truncate or read would block the offline client.
            _ if client == 0 => Step::Unlink(one),
            10 => Step::Truncate(one, rng.below(300) as u32),
            _ => Step::Read(one),
        }
    };
    match client {
        0 => (0..200).map(|_| change(rng)).collect(),
        // Some clients start while client 0 still has the delegation, and must wait.
        _ => {
            let waits = Step::SleepMs(rng.range(15_000, 25_000) as u32);
            [waits].into_iter().chain((0..10).map(|_| change(rng))).collect()
        }
    }
}

/// Disconnects client 0 once it has its delegations. It uses them for 8 s more; the server revokes them after 10 s.
fn disconnection(rng: &mut Rng) -> Fault {
    let (client, for_ms) = (0, *rng.pick(&[12_000, 14_000, 18_000, 70_000]));
    let what = match rng.chance(500) {
        true => FaultKind::ClientMute { client, for_ms },
        false => FaultKind::ClientCut { client, for_ms, forgetful: false },
    };
    Fault { at_ms: rng.range(11_000, 15_000), server: 0, what }
}

fn silence(rng: &mut Rng, client: u8) -> (u64, FaultKind) {
    let for_ms = *rng.pick(&SILENCES_MS);
    let what = match rng.below(4) {
        0..2 => FaultKind::ClientMute { client, for_ms },
        2 => FaultKind::ClientDeaf { client, for_ms, forgetful: false },
        _ => FaultKind::ClientCut { client, for_ms, forgetful: false },
    };
    (rng.range(500, 15_000), what)
}

fn long_silence(rng: &mut Rng, client: u8) -> (u64, FaultKind) {
    let for_ms = *rng.pick(&LONG_SILENCES_MS);
    (rng.range(500, 30_000), FaultKind::ClientMute { client, for_ms })
}

fn crash(rng: &mut Rng, client: u8) -> (u64, FaultKind) {
    let for_ms = *rng.pick(&[50, 1500, 75_000]);
    (rng.range(100, 3000), FaultKind::ClientCrash { client, for_ms, busy: true })
}
