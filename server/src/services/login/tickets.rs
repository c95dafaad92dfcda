//! Issues tickets: after a login, and on request of a home session.

use crate::services::placement::state_copy_partitions;
use crate::state::query::UserHome;
use crate::state::sessions::SHARE_MARKER;
use bytes::Bytes;
use kfs_machine::effect::Peer;
use kfs_machine::limits::limits;
use kfs_machine::{Caller, Scope};
use proto::keys::ClusterKey;
use proto::message::{AccountRefusal, LoginDone, ShareInfo, ShareLogin, Ticket};
use proto::seal::{Key, SealError, hash_of};
use proto::{NamespaceId, Position, SessionId};

/// Bytes of content that a session may have in flight. The embedded broker keeps only 5 MiB of a partition.
const WINDOW_BYTES: u64 = 32 << 20;
const WINDOW_BYTES_VOLATILE: u64 = 2 << 20;
/// Enough for a short script, so that its commands need not wait for tickets.
const HOME_TICKETS: u32 = 16;

/// An encoded [`ShareLogin`] for the request at `at`. The session's replies go to the partitions that `home` reads.
pub(crate) fn share_login(
    cluster: &ClusterKey,
    caller: &Caller,
    home: &Peer,
    at: Position,
    share: &ShareInfo,
    view: &UserHome,
) -> Result<Bytes, AccountRefusal> {
    // Released clients know no better refusal. Newer ones then look the share up.
    let role = share.role.filter(|_| !share.suspended.contains(&caller.user)).ok_or(AccountRefusal::NoSuchShare)?;
    let request = hash_of(format!("{} {at}", home.session).as_bytes());
    let key = cluster.ticket_key().derive("kfs 2026-12 share session key v1", &request);
    let id = [&hash_of(key.as_bytes())[..7], SHARE_MARKER, &share.namespace.0.to_be_bytes()].concat();
    let ticket = ticket_beside(cluster, caller, home, at, view, (&id, key), share.namespace);
    let scope = Scope { credential: caller.credential.clone(), member: Some((caller.home, role)) };
    encode(cluster, ticket, &scope, view)
}

/// Encoded [`ShareLogin`]s for more sessions in the caller's home. Their replies go to the partition that `home` reads.
pub(crate) fn home_logins(
    cluster: &ClusterKey,
    caller: &Caller,
    home: &Peer,
    at: Position,
    view: &UserHome,
) -> Result<Vec<Bytes>, AccountRefusal> {
    let scope = Scope { credential: caller.credential.clone(), member: None };
    let login = |number: u32| {
        let request = hash_of(format!("{} {at} {number}", home.session).as_bytes());
        let key = cluster.ticket_key().derive("kfs 2027-01 lent session key v1", &request);
        let id = [&hash_of(key.as_bytes())[..8], SessionId::LENT_MARKER].concat();
        // Each borrower has its own consumer of `bulk`.
        let bulk_partition = (home.bulk_partition + 1 + number) % state_copy_partitions(cluster.layout()).start;
        let ticket =
            Ticket { bulk_partition, ..ticket_beside(cluster, caller, home, at, view, (&id, key), caller.home) };
        encode(cluster, ticket, &scope, view)
    };
    (0..HOME_TICKETS).map(login).collect()
}

fn ticket_beside(
    cluster: &ClusterKey,
    caller: &Caller,
    home: &Peer,
    at: Position,
    view: &UserHome,
    (id, key): (&[u8], Key),
    namespace: NamespaceId,
) -> Ticket {
    Ticket {
        session: SessionId(id.try_into().expect("16 bytes")),
        user: caller.user.clone(),
        namespace,
        partition: cluster.layout().partition_of(namespace),
        epoch: at.epoch,
        key,
        issued: view.log_time,
        user_seen: caller.user_seen,
        replies_partition: home.replies_partition,
        bulk_partition: home.bulk_partition,
        uid: view.user.uid,
        gid: view.user.gid,
    }
}

fn encode(cluster: &ClusterKey, ticket: Ticket, scope: &Scope, view: &UserHome) -> Result<Bytes, AccountRefusal> {
    let done = issue(cluster, &ticket, scope, view.volatile).or(Err(AccountRefusal::Invalid))?;
    Ok(ShareLogin::encode(done, ticket.key))
}

/// A login's result without the user's keys, the server's time and the cluster's version.
pub(super) fn issue(
    cluster: &ClusterKey,
    ticket: &Ticket,
    scope: &Scope,
    volatile: bool,
) -> Result<LoginDone, SealError> {
    Ok(LoginDone {
        session: ticket.session,
        epoch: ticket.epoch,
        namespace: ticket.namespace,
        partition: ticket.partition,
        replies_partition: ticket.replies_partition,
        bulk_partition: ticket.bulk_partition,
        ticket: scope.encrypt_with(cluster, ticket)?,
        chunk_key: cluster.chunk_key(ticket.session),
        wrapped_private_key: Vec::new(),
        namespace_keys: Vec::new(),
        uid: ticket.uid,
        gid: ticket.gid,
        volatile,
        window_requests: limits().window_requests,
        window_bytes: if volatile { WINDOW_BYTES_VOLATILE } else { WINDOW_BYTES },
        quote_ms: limits().quote_ms,
        server_time_ms: 0,
        machine_version: None,
    })
}
