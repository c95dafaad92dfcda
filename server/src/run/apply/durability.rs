//! Replies to clients' durability queries, and stores the chunks that they repair.
//!
//! Standby servers do the same, so a repair reaches every server. A checkpoint flushes the packs first, so a repaired
//! chunk is on disk before the log can drop the record that carried it.

use crate::error::ServerError;
use crate::state::partition::Partition;
use crate::state::traffic::Traffic;
use crate::storage::packs::Packs;
use bytes::Bytes;
use kfs_kafka::sockets::incidents;
use kfs_machine::effect::{Applied, Effect};
use kfs_machine::is_referenced;
use proto::NamespaceId;
use proto::chunk::ChunkName;
use proto::durability::{ChunkState, Query, Report, client_version};
use proto::frame::{Frame, frames};
use proto::log::Topic;
use proto::message::Outcome;
use proto::seal::hash_of;
use tokio::time::Instant;

/// Adds a report to each reply whose request carries a query, and notes clients' versions.
pub fn add_reports(
    partition: &mut Partition,
    packs: &Packs,
    traffic: &Traffic,
    record: &Bytes,
    applied: &mut Applied,
    now: Instant,
) -> Result<(), ServerError> {
    let mut parsed: Option<Vec<Frame>> = None;
    for effect in &mut applied.effects {
        let Effect::Answer { to, number, request, answer, payload, after_checkpoint } = effect else { continue };
        if !matches!(answer.result, Ok(Outcome::Done)) || !payload.is_empty() {
            continue;
        }
        let frames = parsed.get_or_insert_with(|| frames(record.clone()).unwrap_or_default());
        // The hash identifies the frame that the state machine has authenticated.
        let frame = frames
            .iter()
            .chain(&applied.early)
            .find(|frame| frame.header().number == number.0 && frame.hash() == *request);
        let Some(sent) = frame.map(Frame::payload) else { continue };
        if let Some(version) = client_version(&sent) {
            traffic.set_version(to.session, version);
        }
        if let Some(query) = Query::decode(&sent) {
            let is_due = query.checkpoint.is_some_and(|offset| offset >= partition.checkpointed_offset());
            // Behind a running checkpoint, the client could take a long wait for an outage.
            let waits = query.waits && is_due && query.chunks.is_empty() && !partition.store.is_frozen();
            let mut report = report(partition, packs, to.namespace, query, now)?;
            if waits && !report.is_full {
                (*after_checkpoint, report.checkpointed) = (Some(answer.at), answer.at.offset);
            }
            *payload = report.encode();
        }
    }
    Ok(())
}

fn report(
    partition: &mut Partition,
    packs: &Packs,
    namespace: NamespaceId,
    mut query: Query,
    now: Instant,
) -> Result<Report, ServerError> {
    let states = query.chunks.iter().map(|name| chunk_state(partition, packs, namespace, name, query.repair.take()));
    let states = states.collect::<Result<Vec<ChunkState>, ServerError>>()?;
    // While more chunks arrive, full buffers reach the disk without a checkpoint.
    let needs_flush = states.contains(&ChunkState::Buffered) && !states.contains(&ChunkState::Unread);
    let is_wanted = query.checkpoint.is_some_and(|offset| offset >= partition.checkpointed_offset() || needs_flush);
    // The client asks again if the running checkpoint is not enough.
    if is_wanted && !partition.store.is_frozen() {
        partition.checkpoint_soon(now);
    }
    let mut report = Report::new(partition.checkpointed_offset(), packs.next_to_ingest(partition.number), states);
    report.is_full = partition.machine.is_disk_full();
    report.is_throttled = incidents::is_reading_throttled();
    Ok(report)
}

fn chunk_state(
    partition: &mut Partition,
    packs: &Packs,
    namespace: NamespaceId,
    name: &ChunkName,
    repair: Option<Bytes>,
) -> Result<ChunkState, ServerError> {
    // Content that came inside a request is covered by the same checkpoint as a later reference to it.
    if name.topic != Topic::Chunks {
        return Ok(ChunkState::Durable);
    }
    let state = packs.chunk_state(name)?;
    let waits_for_space =
        state == ChunkState::Unread && name.epoch == partition.machine.epoch() && packs.defers_uploads();
    match state {
        ChunkState::Missing => {}
        ChunkState::Unread if waits_for_space || repair.is_some() || name.epoch != partition.machine.epoch() => {}
        state => return Ok(state),
    }
    let is_needed = is_referenced(&mut partition.store, namespace, name);
    // An unreadable row looks absent.
    partition.store.check()?;
    if !is_needed {
        return Ok(ChunkState::Durable);
    }
    if waits_for_space {
        // The client keeps its copy. After `Unread` it would resend the chunk, for which there is no space either.
        return Ok(ChunkState::Buffered);
    }
    let Some(content) = repair.filter(|content| hash_of(content) == name.hash) else { return Ok(ChunkState::Missing) };
    packs.keep(*name, content)?;
    tracing::info!("restored chunk {name} from a client's copy");
    Ok(ChunkState::Buffered)
}
