//! The commit that replaces a directory with a link to its share.

use super::*;
use proto::message::{
    AccountRequest, CopyPass, Extension, HistoryRequest, HistoryResponse, Preflight, PreflightResponse, Relocate,
    Response, When,
};

/// `/dir/sub/file`, `/dir/sub/linked` with a second name in `/dir`, and the symlink `/link`.
struct Scene {
    world: World,
    client: Client,
    pass: CopyPass,
    sub: Ino,
    file: Ino,
    linked: Ino,
}

impl Scene {
    fn new() -> Scene {
        let mut world = World::new();
        let mut client = world.open(1);
        let dir = world.mkdir(&mut client, ROOT, "dir");
        let sub = world.mkdir(&mut client, dir, "sub");
        let [file, linked] = ["file", "linked"].map(|name| world.mkfile(&mut client, sub, name));
        world.entry(&mut client, link(linked, dir, "second"));
        world.entry(&mut client, create(ROOT, "link", FileKind::Symlink));
        let share = AccountRequest::CreateShare { name: name("dir"), origin: dir };
        world.send_extended(&mut client, Extension::CARRIER, Extension::Account(Box::new(share)));
        Scene { world, client, pass: CopyPass::new(dir, NamespaceId::FIRST_SHARE, 0), sub, file, linked }
    }

    fn call(&mut self, op: Op) -> Result<(), Refusal> {
        self.world.call_with(&mut self.client, op, b"x").map(drop)
    }

    fn relocate(&mut self, op: Op, step: Relocate) -> Result<Outcome, Refusal> {
        self.world.call_extended(&mut self.client, op, Extension::Relocate(step))
    }

    fn begin(&mut self, token: u64) -> Result<Outcome, Refusal> {
        self.pass.token = token;
        self.relocate(Extension::CARRIER, Relocate::Begin { pass: self.pass, linked: vec![self.linked] })
    }

    fn commit(&mut self) -> Result<Outcome, Refusal> {
        let (from, to, how) = (name("link"), name("dir"), RenameHow::Exchange);
        self.relocate(
            Op::Upload(Upload::Rename { from_dir: ROOT, from, to_dir: ROOT, to, how }),
            Relocate::Commit(self.pass),
        )
    }

    fn response(&mut self, call: Extension) -> Response {
        let effects = self.world.send_extended(&mut self.client, Extension::CARRIER, call);
        let response = effects.iter().find_map(|effect| match effect {
            Effect::Answer { payload, .. } => Response::decode(payload),
            _ => None,
        });
        response.expect("a response")
    }

    /// Sets a mark, and returns the size of history.
    fn history_bytes(&mut self) -> u64 {
        self.response(Extension::History(HistoryRequest::Resolve(When::Now)));
        match self.response(Extension::History(HistoryRequest::Usage)) {
            Response::History(HistoryResponse::Usage(usage)) => usage.bytes,
            other => panic!("{other:?}"),
        }
    }

    fn changes(&self) -> [Op; 6] {
        [
            write(self.file, 0, 1, 1),
            write(self.linked, 0, 1, 1),
            chmod(self.pass.dir, 0o700),
            create(self.sub, "new", FileKind::File),
            link(self.file, ROOT, "outside"),
            rename((self.pass.dir, "sub"), (ROOT, "sub")),
        ]
    }
}

fn preflight(call: Preflight) -> Extension {
    Extension::Relocate(Relocate::Preflight(call))
}

#[test]
fn the_search_for_writers_waits_for_reports_and_keeps_those_inside_the_tree() {
    let mut scene = Scene::new();
    let (dir, mount) = (scene.pass.dir, &mut scene.world.open(2));
    scene.world.send(&mut scene.client, Op::Session(SessionOp::Close));
    scene.client = scene.world.open(3);
    let outside = scene.world.mkfile(mount, ROOT, "outside");
    let send_request = |round| preflight(Preflight::AskWriters { dir, round });
    let effects = scene.world.send_extended(&mut scene.client, Extension::CARRIER, send_request(1));
    assert!(reply_of(&effects, &scene.client).is_none());
    let (number, question) = notifications(&effects, mount).remove(0);
    assert_eq!(question, Notification::Invalidate(vec![Preflight::question(NAMESPACE)]));

    let report = preflight(Preflight::Writing(vec![outside, scene.file, scene.linked]));
    scene.world.send_extended(mount, Extension::CARRIER, report);
    scene.world.restart();
    let effects = scene.world.send(mount, Op::Session(SessionOp::Confirm { pushes: vec![number] }));
    assert!(reply_of(&effects, &scene.client).is_some());
    for (round, files) in [(1, vec![scene.file, scene.linked]), (2, Vec::new())] {
        scene.world.send_extended(&mut scene.client, Extension::CARRIER, send_request(round));
        assert_eq!(
            scene.response(preflight(Preflight::Writers)),
            Response::Preflight(PreflightResponse::Writers(files))
        );
    }
    scene.world.assert_replayable();
}

#[test]
fn the_measured_cost_includes_old_versions_that_share_a_chunk_with_the_file() {
    let mut scene = Scene::new();
    scene.call(write(scene.file, 0, 100_000, 1)).unwrap();
    scene.history_bytes();
    scene.call(truncate(scene.file, 1)).unwrap();
    let before = scene.history_bytes();
    let measured = scene.response(preflight(Preflight::Measure { inodes: vec![scene.file], from: 0 }));
    let Response::Preflight(PreflightResponse::Cost(cost)) = measured else { panic!("{measured:?}") };
    scene.call(unlink(scene.sub, "file")).unwrap();
    scene.call(Op::Session(SessionOp::Release { inos: vec![scene.file] })).unwrap();
    let added = scene.history_bytes() - before;
    // The difference comes from the rows of the directory and its entry.
    assert!(added > 100_000 && added.abs_diff(cost.history_bytes) < 500, "{added}, {cost:?}");
}

#[test]
fn only_a_change_inside_the_tree_fails_the_commit() {
    let mut scene = Scene::new();
    for (token, change) in (1..).zip(scene.changes()) {
        scene.begin(token).unwrap();
        scene.call(change.clone()).unwrap();
        scene.world.restart();
        scene.begin(token).expect("a resent request succeeds");
        assert_eq!(scene.commit(), Err(Refusal::Conflict), "{change:?}");
    }
    scene.begin(99).unwrap();
    scene.call(create(ROOT, "beside", FileKind::File)).unwrap();
    assert!(matches!(scene.commit(), Ok(Outcome::Renamed { .. })));
}

#[test]
fn a_moved_tree_refuses_changes_even_to_deleted_open_files() {
    let mut scene = Scene::new();
    scene.begin(1).unwrap();
    assert_eq!(scene.relocate(unlink(scene.sub, "file"), Relocate::Discard), Err(Refusal::Cancelled));
    scene.begin(3).unwrap();
    scene.commit().unwrap();
    for change in scene.changes() {
        assert_eq!(scene.call(change.clone()), Err(Refusal::Stale), "{change:?}");
    }
    assert_eq!(scene.begin(2), Err(Refusal::Stale));
    let (dir, sub) = (scene.pass.dir, scene.sub);
    for removal in
        [unlink(sub, "file"), unlink(sub, "linked"), unlink(dir, "second"), rmdir(dir, "sub"), rmdir(ROOT, "link")]
    {
        scene.call(removal).unwrap();
    }
    assert_eq!(scene.call(write(scene.file, 0, 1, 1)), Err(Refusal::Stale));
    scene.world.assert_replayable();
}

#[test]
fn a_replaced_or_committed_pass_cannot_change_the_copy() {
    let mut scene = Scene::new();
    let copy = |scene: &mut Scene, token| {
        scene
            .relocate(chmod(ROOT, 0o700), Relocate::Copy(CopyPass::new(scene.pass.dir, scene.pass.share, token)))
            .map(drop)
    };
    scene.begin(1).unwrap();
    scene.begin(2).unwrap();
    assert_eq!([copy(&mut scene, 1), copy(&mut scene, 2)], [Err(Refusal::Cancelled), Ok(())]);
    scene.commit().unwrap();
    assert_eq!(copy(&mut scene, 2), Err(Refusal::Cancelled));
}

#[test]
fn the_commit_waits_for_delegations_inside_the_tree() {
    let mut scene = Scene::new();
    scene.world.send(&mut scene.client, Op::Session(SessionOp::Close));
    scene.client = scene.world.open(2);
    let holder = &mut scene.world.open(DELEGABLE);
    scene.world.mkfile(holder, scene.sub, "delegated");
    scene.begin(1).unwrap();
    assert_eq!(scene.commit(), Ok(Outcome::Waiting));
    scene.world.mkfile(holder, scene.sub, "late");
    let refused = Notification::Outcome { number: RequestNo(scene.client.number), result: Err(Refusal::Conflict) };
    assert!(
        notifications(&scene.world.pass_ms(2 * LEASE_MS), &scene.client)
            .iter()
            .any(|(_, notification)| *notification == refused)
    );
}
