//! The end of a [`super::Relay`] in a mount or sync.
//!
//! Changes go through separate sessions, so the host sees them like those of any other client. After [`Call::Borrow`],
//! a command reads through the host's sessions, which saves a login, until its first call that needs its own.

use super::{CALLS_IN_FLIGHT, Message, Reply, receive, send};
use crate::remote::session::{Call, Output, SessionError, ShareCall, execute};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use kfs_client::{CallError, Client};
use proto::message::{Attr, Extension, FileKind, HistoryRequest, Op, Outcome, Refusal, View};
use proto::{Ino, Name, NamespaceId};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::net::UnixStream;
use tokio::sync::{Mutex, OnceCell};
use tokio::time::Instant;

/// The program whose login a command uses.
pub trait Host: Send + Sync + 'static {
    fn home(&self) -> &Client;

    /// The host's session in a namespace, if it has one.
    fn session(&self, namespace: NamespaceId) -> Option<Client>;

    /// A cached result of a lookup, if the host knows that the server has the entry too.
    fn cached_entry(&self, _dir: Ino, _name: &Name) -> Option<Attr> {
        None
    }

    /// Sends buffered writes. Returns the session on which a barrier is ordered after those writes.
    fn flush(&self, _namespace: NamespaceId) -> impl Future<Output = Option<Client>> + Send {
        std::future::ready(None)
    }
}

/// Executes calls until the command disconnects.
pub async fn serve(host: impl Host, stream: UnixStream) {
    let (reader, mut writer) = stream.into_split();
    let sessions = Sessions { host, may_borrow: false.into(), home: OnceCell::new(), shares: Mutex::default() };
    let calls =
        stream::unfold(reader, |mut reader| async move { Some((receive::<Message>(&mut reader).await.ok()?, reader)) });
    let mut replies = calls.map(|message| sessions.execute(message)).buffered(CALLS_IN_FLIGHT).boxed();
    while let Some(reply) = replies.next().await {
        if send(&mut writer, &reply).await.is_err() {
            break;
        }
    }
    drop(replies);
    let home = sessions.home.into_inner().and_then(Result::ok);
    for client in sessions.shares.into_inner().into_values().chain(home) {
        client.close().await;
    }
}

/// The sessions that a host holds for one command. Each opens on first use.
struct Sessions<H> {
    host: H,
    may_borrow: AtomicBool,
    home: OnceCell<Result<Client, SessionError>>,
    shares: Mutex<BTreeMap<NamespaceId, Client>>,
}

impl<H: Host> Sessions<H> {
    async fn execute(&self, (share, call): Message) -> Reply {
        let namespace = share.unwrap_or(self.host.home().namespace());
        match &call {
            // A host's login must not register a device or change the password.
            Call::Request(_, Some(Extension::Account(_))) => return Err(SessionError::Refused(Refusal::NotPermitted)),
            Call::Request(_, Some(Extension::Barrier)) => {
                if let Some(client) = self.host.flush(namespace).await {
                    return execute(&client, call).await;
                }
            }
            Call::Share(ShareCall::Leave(share)) => {
                if let Some(client) = self.host.session(*share) {
                    client.durability().wait_until_durable().await;
                }
            }
            Call::Close => {
                let Some(client) = self.shares.lock().await.remove(&namespace) else { return Ok(Output::Done) };
                return execute(&client, call).await;
            }
            Call::Borrow => self.may_borrow.store(true, Ordering::Relaxed),
            _ => {}
        }
        self.may_borrow.fetch_and(can_borrow(&call), Ordering::Relaxed);
        let Some(client) = self.borrowed(share) else { return execute(&self.own(share).await?, call).await };
        if let Some(attr) = self.cached(&call) {
            return Ok(Output::Reply(Box::new(Outcome::Entry(attr)), Bytes::new()));
        }
        while_online(&client, execute(&client, call)).await
    }

    /// The result of a lookup, if the host has cached all of it.
    fn cached(&self, call: &Call) -> Option<Attr> {
        let (dir, names) = match call {
            Call::Request(Op::View(View::Lookup { dir, name }), None) => (*dir, std::slice::from_ref(name)),
            Call::Request(_, Some(Extension::Path(path))) if path.mark.is_none() => (path.dir, &path.names[..]),
            _ => return None,
        };
        let (last, above) = names.split_last()?;
        let enter = |dir, name| Some(self.host.cached_entry(dir, name).filter(|attr| attr.kind == FileKind::Dir)?.ino);
        self.host.cached_entry(above.iter().try_fold(dir, enter)?, last)
    }

    /// The host's own session in the share or home, if the command may use it.
    fn borrowed(&self, share: Option<NamespaceId>) -> Option<Client> {
        let client = share.map_or_else(|| Some(self.host.home().clone()), |share| self.host.session(share))?;
        // During an outage the command gets a new login instead, whose error names the cause.
        let is_usable = client.requests().pinned().is_none()
            && !client.health().is_offline()
            && !client.health().is_login_refused();
        (is_usable && self.may_borrow.load(Ordering::Relaxed)).then_some(client)
    }

    /// The command's separate session in the share or home.
    async fn own(&self, share: Option<NamespaceId>) -> Result<Client, SessionError> {
        let Some(share) = share else { return self.own_home().await };
        let mut shares = self.shares.lock().await;
        if let Some(client) = shares.get(&share) {
            return Ok(client.clone());
        }
        let client = match self.borrowed(None) {
            Some(home) => while_online(&home, home.sibling_in(share)).await?,
            None => self.own_home().await?.open_share(share, None).await?,
        };
        shares.insert(share, client.clone());
        Ok(client)
    }

    async fn own_home(&self) -> Result<Client, SessionError> {
        let log_in = || async { self.host.home().sibling().await.map_err(SessionError::failed) };
        self.home.get_or_init(log_in).await.clone()
    }
}

/// Whether a call leaves no relevant state in the host's session, even if its reply arrives after the command ends.
fn can_borrow(call: &Call) -> bool {
    use HistoryRequest::{Deleted, Former, Relatives, Resolve, Snapshots, Successors, Usage, Versions};
    match call {
        Call::Root | Call::Borrow | Call::Read(..) | Call::DecryptLink(_) => true,
        Call::Share(call) => {
            matches!(call, ShareCall::List | ShareCall::Key(_) | ShareCall::Fingerprint(_) | ShareCall::DecryptXattr(_))
        }
        // These resolve a path. A walk would take leases on the whole tree.
        Call::Request(Op::View(View::Lookup { .. } | View::Getattr { .. } | View::Readlink { .. }), None) => true,
        Call::Request(Op::View(View::Xattrs { .. }), None) => true,
        Call::Request(Op::View(_), Some(Extension::Path(path))) => path.extents == 0 || path.mark.is_some(),
        Call::Request(Op::View(_), Some(extension)) => matches!(
            extension,
            Extension::Barrier
                | Extension::At { cache: false, .. }
                | Extension::History(Resolve(_) | Versions { .. } | Deleted { .. } | Former { .. } | Snapshots | Usage)
                | Extension::History(Relatives { .. } | Successors { .. })
        ),
        _ => false,
    }
}

/// Waits for `work`, but times out while the client is offline. A `hard` mount waits out an outage; a command must not.
async fn while_online<T, E>(client: &Client, work: impl Future<Output = Result<T, E>>) -> Result<T, SessionError>
where
    E: Into<SessionError>,
{
    let (started, mut work) = (Instant::now(), Box::pin(work));
    loop {
        match tokio::time::timeout(client.timeout(), &mut work).await {
            Ok(result) => return result.map_err(Into::into),
            Err(_) if client.health().is_offline() => {
                return Err(CallError::TimedOut { waited: started.elapsed() }.into());
            }
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_and_logouts_never_use_the_session_of_the_host() {
        let history = |request| Call::Request(Extension::CARRIER, Some(Extension::History(request)));
        assert!(can_borrow(&history(HistoryRequest::Snapshots)));
        assert!(!can_borrow(&history(HistoryRequest::Purge { before: None })));
        assert!(!can_borrow(&Call::Share(ShareCall::Delete(NamespaceId(1)))));
        assert!(!can_borrow(&Call::Request(Op::Session(proto::message::SessionOp::Close), None)));
        assert!(!can_borrow(&Call::Close));
    }
}
