//! Checks the state's invariants after random scenarios in which sessions close, expire and replace each other.

use super::super::check::check;
use super::super::rows::{InodeRow, decode, table};
use super::random::{OpChoice, op_choices};
use super::*;
use crate::limits::{Limits, limits, set_limits};
use proptest::prelude::*;

/// Asserts that the state's invariants hold.
pub fn audit(world: &World) {
    let report = check(&world.machine, &mut world.kv.clone(), &mut |_, _| {});
    assert_eq!(report.violations.told, Vec::<String>::new());
}

#[derive(Clone, Debug)]
enum Step {
    Request { who: usize, choice: OpChoice },
    Release { who: usize, which: usize },
    Close { who: usize },
    Replace { who: usize },
    Tick { ms: u64 },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let who = || 0..3_usize;
    let step = prop_oneof![
        20 => (who(), op_choices()).prop_map(|(who, choice)| Step::Request { who, choice }),
        3 => (who(), any::<usize>()).prop_map(|(who, which)| Step::Release { who, which }),
        1 => who().prop_map(|who| Step::Close { who }),
        1 => who().prop_map(|who| Step::Replace { who }),
        2 => (100..70_000_u64).prop_map(|ms| Step::Tick { ms }),
    ];
    prop::collection::vec(step, 1..120)
}

struct SessionChurn {
    world: World,
    clients: Vec<Client>,
    next: u8,
}

impl SessionChurn {
    fn open(&mut self, predecessors: &[SessionId]) -> Client {
        self.next += 1;
        let ticket = self.world.ticket(self.next);
        let last = self.world.sealed_open(&ticket, predecessors);
        self.world.effects(&last);
        Client { id: ticket.session, namespace: ticket.namespace, key: ticket.key, number: 0, last }
    }

    fn inodes(&self, dirs: bool) -> Vec<Ino> {
        let rows = self.world.kv.rows.iter().filter(|(key, _)| key[0] == table::INODE);
        let attrs = rows.map(|(_, value)| decode::<InodeRow>(value).attr);
        attrs.filter(|attr| (attr.kind == FileKind::Dir) == dirs).map(|attr| attr.ino).collect()
    }

    fn send(&mut self, who: usize, op: Op, payload: &[u8]) {
        let mut client = self.clients[who].clone();
        let lives = self.world.machine.sessions().any(|peer| peer.session == client.id);
        if !lives {
            client = self.open(&[client.id]);
        }
        self.world.send_with(&mut client, op, payload);
        self.clients[who] = client;
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Request { who, choice } => {
                let (op, payload) = choice.op(&self.inodes(true), &self.inodes(false));
                self.send(who, op, &payload);
            }
            Step::Release { who, which } => {
                let files = self.inodes(false);
                let inos = files.get(which % files.len().max(1)).copied().into_iter().collect();
                self.send(who, Op::Session(SessionOp::Release { inos }), &[]);
            }
            Step::Close { who } => self.send(who, Op::Session(SessionOp::Close), &[]),
            Step::Replace { who } => {
                let old = self.clients[who].id;
                self.clients[who] = self.open(&[old]);
            }
            Step::Tick { ms } => {
                self.world.pass_ms(ms);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn rows_stay_sound_however_sessions_end(steps in steps()) {
        set_limits(Limits { cut_at_once: 2, quote_ms: 30_000, ..limits() });
        let mut ends = SessionChurn { world: World::new(), clients: Vec::new(), next: 0 };
        for _ in 0..3 {
            let client = ends.open(&[]);
            ends.clients.push(client);
        }
        for step in steps {
            let (image, dump) = (ends.world.machine.image(), ends.world.machine.dump());
            ends.step(step);
            prop_assert!(image.dump() == dump, "an image changed with the state");
        }
        audit(&ends.world);
        ends.world.assert_replayable();

        // All unlinked files are freed once the last session has expired, and no successor can come.
        ends.world.pass_ms(151_000);
        audit(&ends.world);
        prop_assert!(ends.world.machine.clients.open_files.state().unlinked.is_empty());
        prop_assert!(!ends.world.machine.needs_ticks());
    }
}
