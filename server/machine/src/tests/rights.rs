//! The role that each request to a share needs, and the effects of revocations.

mod authors;
mod device_actions;
mod erase;
mod folders;
mod limits;
mod members;
mod memberships;
mod retention;
mod transfer;

use super::*;
use crate::accounts::{Revocation, Revoked};
use crate::{AccountRecord, AccountResult, Scope, ShareRow};
use proto::keys::PublicKey;
use proto::login::CredentialId;
use proto::message::{
    Access, AccountRefusal, AccountRequest, AccountResponse, AclKind, CopyPass, Expected, Extension, FallocateHow,
    FeedCursor, FeedRequest, HistoryRequest, HistoryResponse, Inherit, InitialContent, Mark, Member, NewContent,
    Overwrite, Publish, Quota, Range, Relocate, Resource, Response, Role, ShareChange, UserKey, When, XattrHow,
};

const SHARE: NamespaceId = NamespaceId::FIRST_SHARE;

#[derive(Clone, Copy, Debug, PartialEq)]
enum User {
    Owner = 1,
    Writer,
    Reader,
    Former,
    Stranger,
}

const USERS: [User; 5] = [User::Owner, User::Writer, User::Reader, User::Former, User::Stranger];
const MEMBERS: [(User, Role); 2] = [(User::Writer, Role::Writer), (User::Reader, Role::Reader)];

impl User {
    fn key(self) -> UserKey {
        let name = UserName::new(&format!("{self:?}")).expect("valid");
        UserKey::new(name, NamespaceId(16 * self as u32), PublicKey([0; 32]))
    }

    fn role(self) -> Option<Role> {
        [Role::Owner, Role::Writer, Role::Reader].get(self as usize - 1).copied()
    }
}

/// The objects that requests name.
struct Tree {
    root: Ino,
    file: Ino,
    symlink: Ino,
    chunk: ChunkName,
    mark: Mark,
}

/// A share with one user of each kind. `former` is a session from before its user was removed.
struct Fixture {
    world: World,
    home: Client,
    former: Client,
    shared: Tree,
    private: Tree,
}

impl Fixture {
    fn new() -> Fixture {
        let mut world = World::new();
        let mut home = world.enter(1, User::Owner, None).expect("opens");
        world.account(&mut home, AccountRequest::CreateShare { name: name("share"), origin: ROOT }).expect("creates");
        world.set_members(&mut home, &[(User::Former, Role::Writer)]).expect("grants");
        let former = world.enter(4, User::Former, Some(Role::Writer)).expect("opens");
        world.set_members(&mut home, &MEMBERS).expect("revokes");
        let (shared, private) = (world.populate(2, Some(Role::Owner)), world.populate(3, None));
        Fixture { world, home, former, shared, private }
    }
}

impl World {
    /// Opens a session in the share with a ticket for `role`, or else at home.
    fn enter(&mut self, id: u8, user: User, role: Option<Role>) -> Option<Client> {
        self.enter_with(id, user, role, Some(CredentialId::Password))
    }

    fn enter_with(
        &mut self,
        id: u8,
        user: User,
        role: Option<Role>,
        credential: Option<CredentialId>,
    ) -> Option<Client> {
        let UserKey { name: user, home, .. } = user.key();
        let namespace = if role.is_some() { SHARE } else { home };
        let ticket = Ticket { user, namespace, ..self.ticket(id) };
        let scope = Scope { credential, member: role.map(|role| (home, role)) };
        let encrypted = scope.encrypt_with(&self.secrets, &ticket).expect("small");
        let head = Head { kind: Kind::Open, namespace, epoch: self.epoch, sender: ticket.session.0, number: 0 };
        let open =
            Open { predecessors: Vec::new(), delegable: id >= DELEGABLE, is_eager: false, accepts_compression: false };
        let last = seal(&ticket.key, &head, &to_server(), &open, &encrypted).expect("small").record;
        self.effects(&last);
        let client = Client { id: ticket.session, namespace, key: ticket.key, number: 0, last };
        self.machine.is_live(client.id).then_some(client)
    }

    fn populate(&mut self, id: u8, role: Option<Role>) -> Tree {
        let client = &mut self.enter(id, User::Owner, role).expect("opens");
        let root = Ino::root(client.namespace);
        self.mkdir(client, root, "dir");
        let symlink = self.entry(client, create(root, "symlink", FileKind::Symlink)).ino;
        let file = self.mkfile(client, root, "file");
        self.call_with(client, write(file, 0, 4, 4), b"data").expect("writes");
        let extents = self.call(client, Op::View(View::Extents { ino: file, from: 0, limit: 1 }));
        let Ok(Outcome::Extents { extents, .. }) = extents else { panic!("{extents:?}") };
        let now = self.response_to(client, Extension::History(HistoryRequest::Resolve(When::Now)));
        let Response::History(HistoryResponse::Mark(mark)) = now else { panic!("{now:?}") };
        // After the mark, because a create cannot copy a file with extended attributes.
        self.entry(client, Op::Upload(set_xattr(file)));
        self.send(client, Op::Session(SessionOp::Close));
        Tree { root, file, symlink, chunk: extents[0].chunk, mark }
    }

    pub(super) fn response_to(&mut self, client: &mut Client, call: Extension) -> Response {
        let response = self.send_extended(client, Extension::CARRIER, call).iter().find_map(|effect| match effect {
            Effect::Answer { payload, .. } => Response::decode(payload),
            _ => None,
        });
        response.expect("a response")
    }

    fn account(&mut self, client: &mut Client, request: AccountRequest) -> AccountResult {
        match self.response_to(client, Extension::Account(Box::new(request))) {
            Response::Account(result) => result,
            other => panic!("{other:?}"),
        }
    }

    fn set_members(&mut self, client: &mut Client, members: &[(User, Role)]) -> AccountResult {
        let version = ShareRow::read(&mut self.kv, SHARE).expect("exists").version;
        let members = members.iter().map(|(user, role)| Member::new(user.key(), *role, 1, Bytes::new(), [0; 32]));
        self.account(
            client,
            AccountRequest::SetMembers { share: SHARE, version, key_epoch: 1, members: members.collect() },
        )
    }

    fn amend(&mut self, client: &mut Client, change: ShareChange) -> AccountResult {
        let version = ShareRow::read(&mut self.kv, SHARE).expect("exists").version;
        self.account(client, AccountRequest::AmendShare { share: SHARE, version, change })
    }

    /// The refusal of a request, which must then have changed no row.
    fn refusal_of(&mut self, client: &mut Client, Case { op, extension, .. }: &Case) -> Option<Refusal> {
        let before = self.kv.clone();
        let effects = match extension {
            Some(extension) => self.send_extended(client, op.clone(), extension.clone()),
            None => self.send(client, op.clone()),
        };
        let refusal = match effects[..] {
            [Effect::SessionEnded { .. }] => Some(Refusal::SessionEnded),
            _ => reply_of(&effects, client).expect("a reply").result.err(),
        };
        assert!(refusal.is_none() || self.kv == before, "{op:?} changed rows despite {refusal:?}");
        refusal
    }

    fn assert_consistent(&mut self) {
        let report = crate::check::check(&self.machine, &mut self.kv, &mut |_, _| {});
        assert_eq!(report.violations.told, Vec::<String>::new());
        self.assert_replayable();
    }
}

#[derive(Debug, PartialEq)]
struct Case {
    needs: Role,
    op: Op,
    extension: Option<Extension>,
}

fn set_xattr(ino: Ino) -> Upload {
    Upload::SetXattr { ino, name: b"user.a".to_vec(), value: value(b"v"), how: XattrHow::Set }
}

fn piece(chunk: ChunkName) -> Piece {
    Piece { offset: 0, len: 4, source: Source::Chunk(chunk), chunk_from: 0, key: wrapped_key() }
}

fn write_chunk(ino: Ino, chunk: ChunkName) -> Upload {
    Upload::Write { ino, at: WriteAt::Offsets, pieces: vec![piece(chunk)], reserved: false }
}

fn merge(tree: &Tree, chunk: ChunkName) -> Upload {
    Upload::Merge {
        ino: tree.file,
        piece: Box::new(piece(chunk)),
        of: Upload::digest([(tree.chunk, 0, 4)].into_iter()),
    }
}

fn lock(mode: LockMode) -> Lock {
    Lock { owner: LockOwner { id: 1, kind: LockKind::Flock }, pid: 1, range: LockRange::WHOLE, mode }
}

fn reserve(need: u64) -> SessionOp {
    SessionOp::Reserve { of: Resource::Bytes, keep: 0, need, extra: 0, part: true }
}

fn plain(needs: Role, ops: impl IntoIterator<Item = Op>) -> Vec<Case> {
    ops.into_iter().map(|op| Case { needs, op, extension: None }).collect()
}

fn calls(needs: Role, calls: impl IntoIterator<Item = Extension>) -> Vec<Case> {
    calls.into_iter().map(|call| Case { needs, op: Extension::CARRIER, extension: Some(call) }).collect()
}

fn publish(content: NewContent) -> Extension {
    Extension::Publish(Box::new(Publish { content, mtime: None, overwrite: Overwrite::Always, inherit: Inherit::All }))
}

/// Every request type that names an inode.
fn inode_cases(tree: &Tree) -> Vec<Case> {
    let Tree { root: dir, file: ino, symlink, chunk, mark } = *tree;
    let Lock { owner, range, .. } = lock(LockMode::Shared);
    let views = [
        View::Lookup { dir, name: name("file") },
        View::Getattr { ino },
        View::Readdir { dir, after: None, limit: 9 },
        View::Walk { dirs: vec![dir], limit: 9 },
        View::Lookups { dir, names: vec![name("file")] },
        View::Fingerprints { dir, from: 0, limit: 9 },
        View::Readlink { ino: symlink },
        View::Xattrs { ino },
        View::Extents { ino, from: 0, limit: 9 },
        View::Layout { ino, from: 0, limit: 9 },
    ];
    let locks = [
        LockOp::Lock { ino, lock: lock(LockMode::Shared), wait: false },
        LockOp::Test { ino, lock: lock(LockMode::Exclusive) },
        LockOp::Unlock { ino, owner, range },
    ];
    let later = Time::from_millis(1_700_000_001_000);
    let uploads = [
        write_chunk(ino, chunk),
        merge(tree, chunk),
        set_xattr(ino),
        Upload::RemoveXattr { ino, name: b"user.a".to_vec() },
        Upload::SetAcl { ino, which: AclKind::Access, acl: None, clear_setgid: false },
        Upload::Accessed { inodes: vec![Access { ino, atime: later, ctime: later }] },
        Upload::Fallocate { ino, offset: 0, len: 9, how: FallocateHow::Extend },
        Upload::Clone { from: Range { ino, offset: 0, len: 4 }, to: ino, to_offset: 4 },
    ];
    let moved = rename((dir, "file"), (dir, "new"));
    let changes = [
        create(dir, "new", FileKind::File),
        link(ino, dir, "new"),
        moved.clone(),
        chmod(ino, 0o600),
        unlink(dir, "file"),
        rmdir(dir, "dir"),
        Op::Lock(LockOp::Lock { ino, lock: lock(LockMode::Exclusive), wait: false }),
    ];
    let modified = [
        (moved.clone(), Extension::Checked(Expected::Absent)),
        (create(dir, "file", FileKind::File), publish(NewContent::Inline { size: 4, key: None })),
        (create(dir, "new", FileKind::File), publish(NewContent::Copy { ino, mark: None })),
        (create(dir, "new", FileKind::File), publish(NewContent::Copy { ino, mark: Some(mark) })),
        (moved, Extension::Whiteout { uid: Owner::Namespace, gid: Owner::Namespace }),
        (create(dir, "new", FileKind::File), Extension::Tmpfile),
        (link(ino, dir, "new"), Extension::Tmpfile),
        (create(dir, "new", FileKind::File), Extension::Restore { mark, ino }),
        (create(dir, "new", FileKind::File), Extension::Continue { mark, ino }),
        (create(dir, "new", FileKind::File), Extension::Content(Box::new(InitialContent::new(4, None, None)))),
    ];
    let past =
        |view| Case { needs: Role::Reader, op: Op::View(view), extension: Some(Extension::At { mark, cache: false }) };
    let groups = [
        plain(Role::Reader, views.clone().map(Op::View)),
        views.map(past).into(),
        plain(Role::Reader, locks.map(Op::Lock)),
        calls(Role::Reader, [Extension::History(HistoryRequest::Deleted { dir, after: None })]),
        calls(Role::Reader, [Extension::History(HistoryRequest::Former { dir, name: None, after: None })]),
        calls(Role::Reader, [Extension::History(HistoryRequest::Relatives { inodes: vec![ino], after: None })]),
        calls(Role::Reader, [Extension::History(HistoryRequest::Successors { inodes: vec![ino] })]),
        calls(Role::Writer, [Extension::History(HistoryRequest::Hold { source: tree.mark })]),
        calls(
            Role::Owner,
            [Extension::History(HistoryRequest::PurgeInodes { inodes: vec![tree.symlink], is_dry_run: false })],
        ),
        plain(Role::Writer, uploads.map(Op::Upload)),
        plain(Role::Writer, changes),
        calls(
            Role::Owner,
            [Extension::Relocate(Relocate::Begin { pass: CopyPass::new(dir, SHARE, 1), linked: Vec::new() })],
        ),
        modified.map(|(op, modifier)| Case { needs: Role::Writer, op, extension: Some(modifier) }).into(),
    ];
    groups.into_iter().flatten().collect()
}

/// Every request type that concerns the session or its whole namespace.
fn namespace_cases(tree: &Tree) -> Vec<Case> {
    let session = [
        SessionOp::Renew,
        SessionOp::Confirm { pushes: Vec::new() },
        SessionOp::Repeat { from: NotificationNo(1) },
        SessionOp::Release { inos: vec![tree.file] },
        SessionOp::Sync,
        SessionOp::Undelegated,
        SessionOp::Cancel { number: RequestNo(9) },
        SessionOp::Forget { ended: Vec::new() },
        SessionOp::Close,
    ];
    let reclaim = |mode| Extension::Reclaim(vec![(tree.file, vec![lock(mode)])]);
    let feed = [
        FeedRequest::Head { since: None },
        FeedRequest::Changes { after: FeedCursor::default(), path: Bytes::new(), wait: false },
    ];
    let read_history = [
        HistoryRequest::Resolve(When::Now),
        HistoryRequest::Versions { path: vec![name("file")], from: Position::default() },
        HistoryRequest::Snapshots,
        HistoryRequest::Usage,
        HistoryRequest::Watch,
    ];
    let manage_history = [
        HistoryRequest::CreateSnapshot { name: "s".into(), mark: tree.mark },
        HistoryRequest::DeleteSnapshot { name: "s".into() },
        HistoryRequest::SetRetention { retention_ms: 1 },
        HistoryRequest::SetRetentionWithShares { retention_ms: 1 },
        HistoryRequest::Purge { before: None },
    ];
    let groups = [
        plain(Role::Reader, [Op::View(View::Statfs)]),
        plain(Role::Reader, session.map(Op::Session)),
        calls(Role::Reader, [Extension::Barrier, reclaim(LockMode::Shared)]),
        calls(Role::Writer, [reclaim(LockMode::Exclusive)]),
        calls(Role::Reader, feed.map(Extension::Feed)),
        calls(Role::Writer, [Extension::Feed(FeedRequest::Abandoned { files: Vec::new() })]),
        calls(Role::Writer, [Extension::Feed(FeedRequest::AbandonedExcept { files: Vec::new(), only_empty: true })]),
        calls(Role::Writer, [Extension::Feed(FeedRequest::Writing { files: Vec::new(), seen: Position::default() })]),
        calls(Role::Reader, read_history.map(Extension::History)),
        plain(Role::Writer, [reserve(1), SessionOp::Inodes { count: 1 }].map(Op::Session)),
        calls(Role::Owner, manage_history.map(Extension::History)),
    ];
    groups.into_iter().flatten().collect()
}

#[test]
fn each_request_in_a_share_needs_its_role() {
    let tree = Fixture::new().shared;
    for case in inode_cases(&tree).into_iter().chain(namespace_cases(&tree)) {
        for user in [User::Owner, User::Writer, User::Reader, User::Former] {
            let Fixture { mut world, former, .. } = Fixture::new();
            let mut client = user.role().map_or(former, |role| world.enter(9, user, Some(role)).expect("opens"));
            let expected = match user.role() {
                Some(role) => (role < case.needs).then_some(Refusal::NotPermitted),
                None => Some(Refusal::SessionEnded),
            };
            assert_eq!(world.refusal_of(&mut client, &case), expected, "{user:?}: {case:?}");
        }
    }
}

#[test]
fn no_request_reaches_the_inodes_of_another_namespace() {
    let Fixture { mut world, shared, private, .. } = Fixture::new();
    let from_home = USERS.map(|user| (user, None, &shared));
    let from_share = USERS[..3].iter().map(|user| (*user, user.role(), &private));
    for (id, (user, role, tree)) in (10..).zip(from_home.into_iter().chain(from_share)) {
        let client = &mut world.enter(id, user, role).expect("opens");
        for Case { op, extension, .. } in inode_cases(tree) {
            let before = world.kv.clone();
            let result = match extension {
                Some(extension) => world.call_extended(client, op.clone(), extension),
                None => world.call(client, op.clone()),
            };
            let is_refused = match &result {
                Err(refusal) => matches!(refusal, Refusal::NotPermitted | Refusal::CrossNamespace | Refusal::Stale),
                // Batches skip what they may not touch.
                Ok(Outcome::Listings { listings, .. }) => listings.is_empty(),
                Ok(Outcome::Accessed(inodes)) => inodes.is_empty(),
                Ok(_) => false,
            };
            assert!(is_refused && world.kv == before, "{user:?} as {role:?}: {op:?} gave {result:?}");
        }
    }
}

#[test]
fn content_and_names_do_not_cross_namespaces() {
    let Fixture { mut world, home, shared, private, .. } = Fixture::new();
    let writer = world.enter(9, User::Writer, Some(Role::Writer)).expect("opens");
    for (mut client, own, other) in [(writer, &shared, &private), (home, &private, &shared)] {
        for upload in [write_chunk(own.file, other.chunk), merge(own, other.chunk)] {
            assert_eq!(world.call(&mut client, Op::Upload(upload)), Err(Refusal::ForeignChunk));
        }
        let from = Range { ino: other.file, offset: 0, len: 4 };
        for op in [
            Op::Upload(Upload::Clone { from, to: own.file, to_offset: 0 }),
            link(other.file, own.root, "new"),
            rename((other.root, "file"), (own.root, "new")),
            rename((own.root, "file"), (other.root, "new")),
        ] {
            let result = world.call(&mut client, op);
            assert!(matches!(result, Err(Refusal::NotPermitted | Refusal::CrossNamespace)), "{result:?}");
        }
        for mark in [None, Some(own.mark), Some(other.mark)] {
            let copy = publish(NewContent::Copy { ino: other.file, mark });
            let result = world.call_extended(&mut client, create(own.root, "new", FileKind::File), copy);
            assert!(matches!(result, Err(Refusal::NotPermitted | Refusal::Stale)), "{result:?}");
        }
    }
    world.assert_consistent();
}

#[test]
fn tickets_need_the_current_role_and_only_the_owner_manages_a_share() {
    for user in USERS {
        let Fixture { mut world, .. } = Fixture::new();
        let delete = AccountRequest::DeleteShare { share: SHARE };
        for (id, role) in (10..).zip([Role::Reader, Role::Writer, Role::Owner]) {
            let client = world.enter(id, user, Some(role));
            assert_eq!(client.is_some(), user.role() == Some(role), "{user:?} as {role}");
            if let Some(mut client) = client {
                let call = Extension::Account(Box::new(delete.clone()));
                assert_eq!(world.call_extended(&mut client, Extension::CARRIER, call), Err(Refusal::NotPermitted));
            }
        }
        let home = &mut world.enter(9, user, None).expect("opens");
        let expected = match user {
            User::Owner => (Ok(AccountResponse::Done), Err(AccountRefusal::NotEmpty)),
            _ => (Err(AccountRefusal::NotOwner), Err(AccountRefusal::NotOwner)),
        };
        assert_eq!((world.set_members(home, &[]), world.account(home, delete)), expected, "{user:?}");
    }
}

#[test]
fn a_reader_gets_no_delegation_and_a_silent_writer_loses_access_after_one_lease() {
    let Fixture { mut world, mut home, shared, .. } = Fixture::new();
    for (id, (user, role)) in (DELEGABLE..).zip(MEMBERS) {
        let client = &mut world.enter(id, user, Some(role)).expect("opens");
        let effects = world.send(client, lookup(shared.root, "file"));
        assert_eq!(reply_of(&effects, client).expect("a reply").delegated.is_empty(), role == Role::Reader);
        world.set_members(&mut home, &MEMBERS[1..]).expect("revokes the writer");
        world.restart();
        assert_eq!(world.machine.has_outdated_sessions(SHARE), role == Role::Writer);
        world.pass_ms(LEASE_MS);
        assert_eq!(world.machine.is_live(client.id), role == Role::Reader);
    }
    world.assert_consistent();
}

#[test]
fn home_and_share_use_one_quota() {
    let Fixture { mut world, mut home, shared, private, .. } = Fixture::new();
    let quota = Quota { bytes: Some(194), inodes: None };
    world.server_record(ServerRecord::Quota { namespace: NAMESPACE, quota, decision: world.last_position() });
    let writer = &mut world.enter(9, User::Writer, Some(Role::Writer)).expect("opens");
    let reserved = |world: &mut World, client: &mut Client, need| match world.call(client, Op::Session(reserve(need))) {
        Ok(Outcome::Reserved { amount, .. }) => amount,
        other => panic!("{other:?}"),
    };
    // Each tree has 4 bytes of content and 47 of attributes.
    world.call_with(writer, write(shared.file, 4, 42, 1), b"x").expect("fits");
    assert_eq!(reserved(&mut world, writer, 30), 30);
    assert_eq!(reserved(&mut world, &mut home, 99), 20);
    assert_eq!(world.call_with(writer, write(shared.file, 46, 51, 1), b"x"), Err(Refusal::QuotaExceeded));
    assert_eq!(world.call_with(&mut home, write(private.file, 4, 51, 1), b"x"), Err(Refusal::QuotaExceeded));
    world.set_members(&mut home, &[]).expect("revokes");
    assert_eq!(reserved(&mut world, &mut home, 99), 50, "the former member's reservation is free");
    world.assert_consistent();
}

#[test]
fn a_members_expired_reservation_and_unlinked_files_return_to_the_owner() {
    let Fixture { mut world, shared, .. } = Fixture::new();
    let quota = Quota { bytes: Some(194), inodes: None };
    world.server_record(ServerRecord::Quota { namespace: NAMESPACE, quota, decision: world.last_position() });
    let writer = &mut world.enter(9, User::Writer, Some(Role::Writer)).expect("opens");
    world.call(writer, Op::Session(reserve(92))).expect("reserves");
    world.pass_ms(crate::sessions::EXPIRY_MS);
    let home = &mut world.enter(10, User::Owner, None).expect("opens");
    world.set_members(home, &[]).expect("revokes");
    let owner = &mut world.enter(11, User::Owner, Some(Role::Owner)).expect("opens");
    world.send(owner, Op::View(View::Extents { ino: shared.file, from: 0, limit: 1 }));
    world.call(owner, unlink(shared.root, "file")).expect("unlinks");
    assert_eq!(world.call(home, Op::Session(reserve(96))), Ok(Outcome::Reserved { amount: 92, more: true }));
    world.assert_consistent();
}

#[test]
fn deleting_a_share_frees_its_history_and_keeps_the_keys_of_former_members() {
    let Fixture { mut world, mut home, shared, .. } = Fixture::new();
    let owner = &mut world.enter(9, User::Owner, Some(Role::Owner)).expect("opens");
    for op in [unlink(shared.root, "file"), unlink(shared.root, "symlink"), rmdir(shared.root, "dir")] {
        world.call(owner, op).expect("removes");
    }
    world.set_members(&mut home, &[]).expect("revokes");
    assert!(crate::is_referenced(&mut world.kv, SHARE, &shared.chunk));
    assert_eq!(world.account(&mut home, AccountRequest::DeleteShare { share: SHARE }), Ok(AccountResponse::Done));
    assert!(!crate::is_referenced(&mut world.kv, SHARE, &shared.chunk));
    let row = ShareRow::read(&mut world.kv, SHARE).expect("remains");
    let keys = |user: User| row.seen_by(&user.key().name, user.key().home).map(|info| info.members.len());
    assert_eq!((keys(User::Owner), keys(User::Writer)), (None, Some(1)));
    assert!(world.enter(10, User::Owner, Some(Role::Owner)).is_none());
    world.assert_consistent();
}

#[test]
fn a_revocation_ends_the_sessions_and_tickets_of_one_device() {
    let device = |name: &str| Some(CredentialId::Device(name.into()));
    // A session from before the upgrade has no known credential.
    for (credential, survives) in
        [(device("lost"), false), (None, false), (device("lost2"), true), (Some(CredentialId::Password), true)]
    {
        for role in [None, Some(Role::Writer)] {
            let Fixture { mut world, home, .. } = Fixture::new();
            let client = world.enter_with(9, User::Writer, role, credential.clone()).expect("opens");
            let (user, revoked) = (User::Writer.key().name, Revoked::Device("lost".into()));
            let revocation = Revocation { user, revoked, decision: world.last_position(), except: None };
            let record = world.sealed_server_body(&AccountRecord::Revoke(revocation));
            world.effects(&record);
            assert_eq!(world.machine.is_live(client.id), survives, "{credential:?}");
            assert_eq!(world.enter_with(10, User::Writer, role, credential.clone()).is_some(), survives);
            assert!(world.machine.is_live(home.id));
            world.assert_consistent();
        }
    }
}
