//! Lets a command use the login of a running mount or sync, over that program's control socket.
//!
//! Messages are MessagePack after a 32-bit length. Replies come in the order of the calls.

mod serve;

pub use serve::{Host, serve};

use super::session::{Call, Output, SessionError};
use proto::NamespaceId;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{mpsc, oneshot};

pub const CALLS_IN_FLIGHT: usize = super::VISITS_IN_FLIGHT;
const BORROW_VERSION: u32 = 4;
const MAX_MESSAGE_BYTES: usize = 2 * proto::log::MAX_RECORD_BYTES;
/// The mount applies its own timeout to each call. This one only catches a stopped mount.
const REPLY_TIMEOUT: Duration = Duration::from_secs(600);

/// A call, and the share that it is for.
pub type Message = (Option<NamespaceId>, Call);
pub type Reply = Result<Output, SessionError>;

/// The command's end of the connection.
#[derive(Clone)]
pub struct Relay {
    calls: mpsc::Sender<(Message, oneshot::Sender<Reply>)>,
    share: Option<NamespaceId>,
    machine_version: u32,
}

impl Relay {
    pub fn start(stream: std::os::unix::net::UnixStream, machine_version: u32) -> io::Result<Relay> {
        stream.set_nonblocking(true)?;
        let (mut reader, mut writer) = UnixStream::from_std(stream)?.into_split();
        let (calls, mut unsent) = mpsc::channel::<(Message, oneshot::Sender<Reply>)>(CALLS_IN_FLIGHT);
        let (sent, mut unanswered) = mpsc::channel(CALLS_IN_FLIGHT);
        tokio::spawn(async move {
            while let Some((call, caller)) = unsent.recv().await {
                if send(&mut writer, &call).await.is_err() || sent.send(caller).await.is_err() {
                    break;
                }
            }
        });
        tokio::spawn(async move {
            while let Some(caller) = unanswered.recv().await {
                let Ok(reply) = receive(&mut reader).await else { break };
                // The caller may have been interrupted.
                let _ = caller.send(reply);
            }
        });
        Ok(Relay { calls, share: None, machine_version })
    }

    /// The mount disconnects when it gets a request of a later version.
    pub fn machine_version(&self) -> u32 {
        self.machine_version
    }

    /// Sends [`Call::Borrow`], unless the host is too old for it.
    pub async fn borrow_session(&self) -> Result<(), SessionError> {
        if self.machine_version < BORROW_VERSION { Ok(()) } else { self.call(Call::Borrow).await.map(drop) }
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
        let reply = tokio::time::timeout(REPLY_TIMEOUT, exchange).await.ok().flatten();
        reply.unwrap_or_else(|| {
            Err(SessionError::failed("the mount or sync stopped responding; check it with `kfs status`"))
        })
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
    rmp_serde::from_slice(&body).map_err(io::Error::other)
}
