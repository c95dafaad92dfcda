//! Lets a command use the login of a running mount or sync, over that program's control socket.
//!
//! Messages are MessagePack after a 32-bit length. Replies come in the order of the calls. Both ends run the same
//! release, so the messages may change freely.

mod serve;

pub use serve::{Host, serve};

use super::session::{Call, Output, SessionError};
use proto::NamespaceId;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{mpsc, oneshot};

pub const CALLS_IN_FLIGHT: usize = super::VISITS_IN_FLIGHT;
const MAX_MESSAGE_BYTES: usize = 2 * proto::log::MAX_RECORD_BYTES;
/// The mount applies its own timeout to each call. This one only catches a stopped mount.
const REPLY_TIMEOUT: Duration = Duration::from_secs(600);
const TIMED_OUT: &str =
    "timed out waiting for the mount or sync; if this was a change, it may still take effect; see `kfs status`";
const ENDED: &str = "the mount or sync ended before this command finished; start it, then run the command again";

/// A call, and the share that it is for.
pub type Message = (Option<NamespaceId>, Call);
pub type Reply = Result<Output, SessionError>;

/// The command's end of the connection.
#[derive(Clone)]
pub struct Relay {
    calls: mpsc::Sender<(Message, oneshot::Sender<Reply>)>,
    share: Option<NamespaceId>,
    has_timed_out: Arc<AtomicBool>,
}

impl Relay {
    /// Starts relaying calls over `stream`. All calls fail once the next reply takes longer than `timeout`.
    pub fn start(stream: std::os::unix::net::UnixStream, timeout: Option<Duration>) -> io::Result<Relay> {
        stream.set_nonblocking(true)?;
        let (mut reader, mut writer) = UnixStream::from_std(stream)?.into_split();
        let (calls, mut unsent) = mpsc::channel::<(Message, oneshot::Sender<Reply>)>(CALLS_IN_FLIGHT);
        let (sent, mut unanswered) = mpsc::channel(CALLS_IN_FLIGHT);
        let sender = tokio::spawn(async move {
            while let Some((call, caller)) = unsent.recv().await {
                // Start the reply's timeout before the write, which blocks if the mount is stopped.
                if sent.send(caller).await.is_err() || send(&mut writer, &call).await.is_err() {
                    break;
                }
            }
        });
        let has_timed_out = Arc::new(AtomicBool::new(false));
        let relay = Relay { calls, share: None, has_timed_out: Arc::clone(&has_timed_out) };
        tokio::spawn(async move {
            while let Some(caller) = unanswered.recv().await {
                let received =
                    tokio::time::timeout(timeout.unwrap_or(REPLY_TIMEOUT), receive::<Reply>(&mut reader)).await;
                has_timed_out.store(received.is_err(), Ordering::SeqCst);
                let Ok(Ok(reply)) = received else { break };
                // The caller may have been interrupted.
                let _ = caller.send(reply);
            }
            sender.abort();
        });
        Ok(relay)
    }

    /// Sends [`Call::Borrow`].
    pub async fn borrow_session(&self) -> Result<(), SessionError> {
        self.call(Call::Borrow).await.map(drop)
    }

    pub fn in_share(&self, share: NamespaceId) -> Relay {
        Relay { share: Some(share), ..self.clone() }
    }

    pub(super) async fn call(&self, call: Call) -> Reply {
        let (caller, reply) = oneshot::channel();
        let exchange = async {
            self.calls.send(((self.share, call), caller)).await.ok()?;
            reply.await.ok()
        };
        let reply = tokio::time::timeout(REPLY_TIMEOUT, exchange).await;
        let has_timed_out = reply.is_err() || self.has_timed_out.load(Ordering::SeqCst);
        let reason = if has_timed_out { TIMED_OUT } else { ENDED };
        reply.ok().flatten().unwrap_or_else(|| Err(SessionError::caused(super::session::Cause::Transient, reason)))
    }
}

pub async fn send(writer: &mut OwnedWriteHalf, message: &impl Serialize) -> io::Result<()> {
    let body = rmp_serde::to_vec_named(message).map_err(io::Error::other)?;
    writer.write_all(&[&(body.len() as u32).to_be_bytes()[..], &body].concat()).await
}

pub async fn receive<T: DeserializeOwned>(reader: &mut OwnedReadHalf) -> io::Result<T> {
    let bytes = reader.read_u32().await? as usize;
    if bytes > MAX_MESSAGE_BYTES {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut body = vec![0; bytes];
    reader.read_exact(&mut body).await?;
    proto::msgpack::decode(&body).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn calls_tell_a_silent_host_from_one_that_has_ended() {
        for (timeout, message) in [(Some(Duration::from_millis(1)), TIMED_OUT), (None, ENDED)] {
            let (stream, host) = std::os::unix::net::UnixStream::pair().unwrap();
            let _silent_host = timeout.is_some().then_some(host);
            let relay = Relay::start(stream, timeout).unwrap();
            for _ in 0..2 {
                assert_eq!(relay.borrow_session().await.unwrap_err().to_string(), message);
            }
        }
    }
}
