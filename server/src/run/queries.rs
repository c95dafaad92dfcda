//! The apply loop's replies to the queries of other tasks.

use super::apply::Apply;
use crate::error::ServerError;
use crate::state::partition::Partition;
use crate::state::query::{LoginState, Peers, Query, UserHome};
use bytes::Bytes;
use kfs_machine::{AccountRecord, Transfer};
use proto::login::AsOf;
use proto::message::UserName;
use proto::planted::{Bug, planted};
use tokio::time::Instant;

impl Apply {
    /// Replies to a query. Send errors are ignored, because the caller may have stopped waiting.
    pub(super) fn handle_query(&mut self, query: Query) -> Result<(), ServerError> {
        match query {
            Query::Progress(reply) => drop(reply.try_send(self.progress())),
            Query::Storage(reply) => {
                let storage = self.storage();
                self.check_stores()?;
                drop(reply.try_send(storage));
            }
            Query::User { user, reply } => {
                let zero = &self.partitions[0];
                let now =
                    AsOf { time: zero.machine.log_time(), epoch: zero.machine.epoch(), applied: zero.next_offset };
                let (home, store) = (self.user(&user), &mut self.partitions[0].store);
                let is_disabled =
                    home.as_ref().is_some_and(|home| kfs_machine::is_disabled(store, home.user.namespace));
                // An unreadable row looks absent, which would let a disabled user in.
                store.check()?;
                let _ = reply.send(LoginState { now, home, is_disabled, machine_version: self.settled_version() });
            }
            Query::LiveSessions { partition, applied, sessions, reply } => {
                let found = self.partitions.get(partition as usize).filter(|found| found.next_offset >= applied);
                let result = found.map(|partition| {
                    let live = sessions.iter().map(|session| partition.machine.is_live(*session)).collect();
                    (partition.machine.log_time(), live)
                });
                let _ = reply.send(result);
            }
            Query::FreeUnreferenced { partition, chunks, reply } => {
                let Some(partition) = self.partitions.get_mut(partition as usize) else { return Ok(()) };
                let mut referenced = Vec::with_capacity(chunks.len());
                for (namespace, name) in &chunks {
                    let is_referenced = kfs_machine::is_referenced(&mut partition.store, *namespace, name);
                    referenced.push(is_referenced && !planted(Bug::SweepQuoted));
                }
                // An unreadable row looks absent, which would free a referenced chunk.
                partition.store.check()?;
                // Free the unreferenced uploads as if the partition's last record had done so.
                for ((_, name), _) in chunks.iter().zip(&referenced).filter(|(_, referenced)| !**referenced) {
                    self.packs.freed(partition.number, *name);
                    partition.schedule_checkpoint(Instant::now());
                }
                let _ = reply.send(referenced);
            }
            Query::Unused { partition, session, mut chunks, reply } => {
                let Some(Partition { store, machine, .. }) = self.partitions.get_mut(partition as usize) else {
                    return Ok(());
                };
                let unused = Transfer::of(store, session).map(|transfer| {
                    chunks.retain(|chunk| transfer.is_unused(store, chunk));
                    (transfer.home, machine.is_live(session), chunks)
                });
                let _ = reply.send(unused);
            }
            Query::Discard { partition, session, chunks, reply } => {
                if self.may_append() {
                    drop(self.own.append_body(partition, &AccountRecord::DiscardUploads { session, chunks }));
                }
                let _ = reply.send(());
            }
            Query::Fork { partition, applied, reply } => {
                let found = self.partitions.get(partition as usize).filter(|found| found.next_offset >= applied);
                let _ = reply.send(found.map(Partition::fork).transpose()?);
            }
            Query::RestorePoints { have_failed, reply } => {
                self.note_restore_points(have_failed);
                let _ = reply.send(());
            }
            Query::Peers(reply) => {
                let zero = &self.partitions[0].machine;
                let _ = reply.send(Peers::of(self.opening.server, zero.epoch(), zero.servers()));
            }
            Query::Stores(reply) => {
                let _ = reply.send(self.partitions.iter().map(|partition| partition.store.reader()).collect());
            }
            Query::Content { partition, name, reply } => {
                let Some(partition) = self.partitions.get_mut(partition as usize) else { return Ok(()) };
                let content: Option<Bytes> = kfs_machine::content(&mut partition.store, &name);
                // An unreadable row looks absent, although a standby may have the content.
                partition.store.check()?;
                let (at, next) = ((name.epoch, name.offset), (partition.machine.epoch(), partition.next_offset));
                let _ = reply.send((content, at < next && !partition.machine.is_waiting(name.position())));
            }
        }
        Ok(())
    }

    fn user(&mut self, user: &UserName) -> Option<UserHome> {
        let zero = &mut self.partitions[0];
        let user = kfs_machine::user(&mut zero.store, user)?;
        let home = self.partitions.get(user.partition as usize)?;
        Some(UserHome { log_time: home.machine.log_time(), volatile: home.machine.volatile(), user })
    }
}
