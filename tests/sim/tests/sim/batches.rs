//! Small files that share records, across a server crash and a lost log.

use kfs_client::{Client, LossMark, LostChanges, Request, WaitLimit};
use kfs_fs::ROOT;
use kfs_sim::{FaultKind, Lost, Script};
use kfs_support::random::Random;
use proto::message::{Extension, FileKind, InitialContent, NewInode, Op, Outcome, Owner, Upload, View};
use proto::{Ino, Name};
use std::time::Duration;
use tokio::task::JoinSet;

const FILES: u64 = 40;

fn wait_limit() -> WaitLimit {
    WaitLimit::within(Duration::from_secs(120))
}

/// The first file's content goes to a pack file, and the others' to rows.
fn content(number: u64) -> Vec<u8> {
    Random::new(number).bytes(if number == 0 { 9000 } else { 100 })
}

async fn create(client: Client, number: u64) -> Ino {
    let (kind, uid, gid) = (FileKind::File, Owner::Namespace, Owner::Namespace);
    let new = NewInode { kind, mode: 0o644, umask: 0, uid, gid, rdev: 0, target: None, ino: None, reserved: false };
    let name = Name::new(number.to_string().as_bytes()).expect("valid");
    let (op, plain) = (Op::Upload(Upload::Create { dir: client.root(), name, new }), content(number));
    let encrypted = client.keys().seal_content(&plain).expect("encrypts");
    let modifier = Extension::Content(Box::new(InitialContent::new(plain.len() as u32, Some(encrypted.key), None)));
    let reply = client
        .requests()
        .call_batched(Request::new(op).with_modifier(modifier).with_payload(encrypted.sealed), &wait_limit())
        .await
        .expect("creates");
    let Outcome::Entry(attr) = &reply.outcome else { panic!("{reply:?}") };
    attr.ino
}

async fn read(client: Client, ino: Ino) {
    let view = Op::View(View::Extents { ino, from: 0, limit: 1 });
    client.requests().call_batched(view, &wait_limit()).await.expect("the file has kept its inode number");
}

#[test]
fn a_batch_takes_one_record_and_survives_a_crash_with_or_without_the_log() {
    for loses_log in [false, true] {
        Script::run(async |script| {
            let writer = script.mount(0, |config| config.journal = None).await;
            // The new mount's request for inode numbers must not count.
            tokio::time::sleep(Duration::from_millis(100)).await;
            let (client, before) = (writer.fs.client(), script.end());
            let inos = JoinSet::from_iter((0..FILES).map(|number| create(client.clone(), number))).join_all().await;
            assert_eq!(script.end() - before, 1);
            script.fault(&FaultKind::ServerCrash { for_ms: 0 });
            if loses_log {
                script.lose(Lost::All);
            }
            script.recover().await;
            tokio::time::sleep(Duration::from_secs(60)).await;

            let reader = script.mount(1, |config| config.journal = None).await;
            tokio::time::sleep(Duration::from_millis(100)).await;
            let (fs, before) = (&reader.fs, script.end());
            JoinSet::from_iter(inos.into_iter().map(|ino| read(fs.client().clone(), ino))).join_all().await;
            assert_eq!(script.end() - before, 1);
            for number in 0..FILES {
                let file = fs.names().lookup(ROOT, number.to_string().as_bytes(), &wait_limit()).await.expect("exists");
                let handle = fs.files().open(file.ino, false, &wait_limit()).await.expect("opens").handle;
                assert_eq!(fs.files().read(handle, 0, 1 << 20, &wait_limit()).await.expect("reads"), content(number));
            }
        });
    }
}

#[test]
fn a_replay_that_finds_its_name_taken_is_counted_as_lost() {
    Script::run(async |script| {
        let first = script.mount(0, |config| config.journal = None).await;
        create(first.fs.client().clone(), 1).await;
        first.disconnect(Duration::from_secs(90));
        script.fault(&FaultKind::ServerCrash { for_ms: 0 });
        script.lose(Lost::All);
        script.recover().await;
        let second = script.mount(1, |config| config.journal = None).await;
        let ino = create(second.fs.client().clone(), 1).await;
        tokio::time::sleep(Duration::from_secs(180)).await;
        assert_eq!(first.fs.client().durability().check(LossMark::LOGIN), Err(LostChanges { count: 1 }));
        read(second.fs.client().clone(), ino).await;
    });
}
