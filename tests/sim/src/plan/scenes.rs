//! Runs in which one hard thing happens again and again, each for bugs that hardly any other run finds.

use super::relay::relay;
use super::{Content, DIRS, Fault, FaultKind, Net, RenameMode, Step};
use crate::counting::{self, Count};
use crate::rng::Rng;
use crate::workload::Kind;

/// In permille: how many runs have a scene.
const RUNS_PER_MILLE: u32 = 300;
/// In permille: how many have [`Scene::Away`] instead of what else they would have.
const OFFLINE_PER_MILLE: u32 = 40;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scene {
    /// Clients that are not heard, or hear nothing, for about as long as promises last, while the others change what they have
    /// looked at: what they know runs out in the very moment in which answers and pushes come late.
    Silences,
    /// Clients write under a tight quota, and die with what they had reserved.
    Reservations,
    /// Clients lose their journals right after an fsync.
    Power,
    /// Clients are not heard for so long that they lose the lock that they have, and what they write under it comes late.
    Locks,
    /// A client works under a lock that it has for itself, and is not heard for a while when others come.
    DelegatedLock,
    /// One program works through all clients in turn.
    Relay,
    /// A client works in a directory that it has for itself, and goes on when nobody hears it any more. The others work on the same
    /// files until it is back with what it has done.
    Offline,
}

/// How long a client is silent: its promises count for 8 s, and the server lets them go after 10.
const SILENCES_MS: [u64; 6] = [7_000, 8_500, 9_500, 10_500, 11_500, 13_000];
/// The same where its session is to end, which it does after a minute.
const LONG_SILENCES_MS: [u64; 3] = [61_000, 65_000, 75_000];

/// Draws what comes over a client, and when.
type Draw = fn(&mut Rng, u8) -> (u64, FaultKind);

impl Scene {
    /// The one of a seed, if it has one.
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

    /// Between two steps everybody thinks for up to so long.
    pub fn pace_ms(self) -> u32 {
        match self {
            Scene::Silences | Scene::Locks => 400,
            Scene::Reservations | Scene::DelegatedLock | Scene::Offline => 200,
            Scene::Power => 40,
            Scene::Relay => 0,
        }
    }

    /// What each client does.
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
            // Some 20 s.
            Scene::Silences => (90, Kind::FewNames),
            Scene::Reservations | Scene::Power => (25, Kind::Contents),
        };
        let of_client = |client| {
            // Who is to write needs files.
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
            // They come with the power.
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

/// The first one counts all the time, the others now and then, in a file that they have had open for long: by then the first one
/// answers for locks there itself. Mostly it only looks, since whoever writes waits for an answer.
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

/// All work on the same names in one directory; who goes away also on names that nobody else has to do with.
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
            // Whoever is away would wait for an answer, and do no more.
            _ if client == 0 => Step::Unlink(one),
            10 => Step::Truncate(one, rng.below(300) as u32),
            _ => Step::Read(one),
        }
    };
    match client {
        0 => (0..200).map(|_| change(rng)).collect(),
        // Some come when it still answers for the directory, and have to wait.
        _ => {
            let waits = Step::SleepMs(rng.range(15_000, 25_000) as u32);
            [waits].into_iter().chain((0..10).map(|_| change(rng))).collect()
        }
    }
}

/// By then it has what it works with for itself, and it answers for 8 s more. Until 10 s are over nobody else gets what it has.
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
