//! Draws the number of servers, their settings and the target of each fault, from a separate random stream.

use super::{ACTIVE_SERVER, Fault, FaultKind};
use crate::rng::Rng;
use serde::{Deserialize, Serialize};
use server::state::replica::ReplicaTiming;

/// The servers of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Servers {
    pub count: u8,
    /// The interval between checks for log records that can be trimmed.
    pub upkeep_ms: u64,
    /// The log is never trimmed.
    pub keeps_log: bool,
    /// The checkpoint interval while clients make changes.
    pub checkpoint_ms: u64,
    /// A server without a checkpoint for this long is deregistered.
    pub deregister_ms: u64,
    /// The time limit for every operation, in plans whose only fault is a failover.
    pub pause_ms: Option<u64>,
    pub forwarding: Forwarding,
}

/// When the active server forwards downloads to standbys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Forwarding {
    /// As in production. Few plans read that much.
    WhenBusy,
    Always,
}

impl Forwarding {
    pub fn draw(seed: u64) -> Forwarding {
        if Rng::new(seed, "forwarding").chance(750) { Forwarding::Always } else { Forwarding::WhenBusy }
    }
}

/// The longest pause that a failover may cause: failure detection, one heartbeat interval and network delay.
const PAUSE_MS: u64 = 4_000;

/// A live server checkpoints at least once a minute, so this timeout deregisters none.
const SHORT_DEREGISTER_MS: u64 = 100_000;

impl Servers {
    /// A single server with production settings.
    pub const ONE: Servers = Servers {
        count: 1,
        upkeep_ms: 30_000,
        keeps_log: false,
        checkpoint_ms: 5_000,
        deregister_ms: 24 * 3_600_000,
        pause_ms: None,
        forwarding: Forwarding::WhenBusy,
    };

    /// Draws the servers for `seed`, assigns `faults` to them and adds server faults.
    pub fn draw(seed: u64, is_fault_free: bool, faults: &mut Vec<Fault>) -> Servers {
        let mut rng = Rng::new(seed, "servers");
        let count = match rng.below(10) {
            0..5 => return Servers::ONE,
            5..9 => 2,
            _ => 3,
        };
        let mut servers = Servers {
            count,
            upkeep_ms: *rng.pick(&[200, 1_000, 1_000, 5_000, 30_000]),
            checkpoint_ms: *rng.pick(&[50, 300, 1_000, 5_000]),
            ..Servers::ONE
        };
        for fault in faults.iter_mut() {
            fault.server = rng.below(u64::from(count)) as u8;
        }
        if is_fault_free {
            servers.pause_ms = Some(PAUSE_MS);
            let what = FaultKind::ServerCrash { for_ms: *rng.pick(&[50, 3_000, 20_000]) };
            faults.push(Fault { at_ms: rng.range(1_000, 4_000), server: ACTIVE_SERVER, what });
        } else {
            for _ in 0..rng.below(5) {
                let at_ms = rng.range(100, 6_000);
                let for_ms = *rng.pick(&[50, 1_000, 3_000, 3_000, 6_000, 20_000]);
                let what = match rng.below(10) {
                    0..4 => FaultKind::ServerCrash { for_ms },
                    4..6 => FaultKind::ServerPause { for_ms },
                    6 => FaultKind::ServerRestart { for_ms },
                    7..9 => FaultKind::ServerCut { for_ms },
                    _ => FaultKind::ServerClock { by_ms: *rng.pick(&[-3_600_000, -20_000, 20_000, 3_600_000]) },
                };
                faults.push(Fault { at_ms, server: rng.below(u64::from(count)) as u8, what });
            }
            // At most one of these faults, so that some server keeps the complete state.
            let for_ms = *rng.pick(&[100, 3_000, 12_000]);
            let what = match rng.below(25) {
                0..4 => Some(FaultKind::ServerLost { for_ms }),
                4..6 => Some(FaultKind::ServerGivenUp { for_ms }),
                6 => {
                    servers.deregister_ms = SHORT_DEREGISTER_MS;
                    Some(FaultKind::ServerLongDead { for_ms: SHORT_DEREGISTER_MS + 50_000 })
                }
                7 => {
                    // A jump of the broker's clock makes a short outage look like an hour.
                    servers.deregister_ms = SHORT_DEREGISTER_MS;
                    faults.push(Fault { at_ms: 2_500, server: 0, what: FaultKind::BrokerClock { by_ms: 3_600_000 } });
                    Some(FaultKind::ServerCrash { for_ms: 20_000 })
                }
                8..12 => {
                    servers.upkeep_ms = servers.upkeep_ms.min(1_000);
                    let left_out = rng.below(u64::from(count) * 2);
                    for server in (0..count).filter(|server| u64::from(*server) != left_out) {
                        let what = FaultKind::ServerUpgrade { for_ms: *rng.pick(&[50, 3_000]) };
                        faults.push(Fault { at_ms: rng.range(100, 8_000), server, what });
                    }
                    None
                }
                _ => None,
            };
            let (at_ms, server) = (rng.range(100, 3_000), rng.below(u64::from(count)) as u8);
            faults.extend(what.map(|what| Fault { at_ms, server, what }));
        }
        servers
    }

    /// The replication rules for the servers' configuration.
    pub fn rules(&self) -> ReplicaTiming {
        let watch_before_ms =
            if self.deregister_ms == SHORT_DEREGISTER_MS { 80_000 } else { ReplicaTiming::default().watch_before_ms };
        let (upkeep_every_ms, deregister_after_ms) = (self.upkeep_ms, self.deregister_ms);
        ReplicaTiming { upkeep_every_ms, deregister_after_ms, watch_before_ms, ..ReplicaTiming::default() }
    }

    /// Simpler configurations for the minimiser.
    pub fn smaller(&self) -> Vec<Servers> {
        let mut out = Vec::new();
        if self.count > 1 {
            // Keep the trimming settings, on which the plan's faults may depend.
            let one = Servers { keeps_log: self.keeps_log, upkeep_ms: self.upkeep_ms, ..Servers::ONE };
            out.push(one.clone());
            out.push(Servers { count: self.count - 1, ..self.clone() });
            out.push(Servers { count: self.count, ..one });
        }
        out.retain(|smaller| smaller != self);
        out
    }
}
