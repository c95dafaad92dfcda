//! Checks the history of a run against kfs's guarantees.
//!
//! * Every request has the result that the model gives at its log position.
//! * Operations are linearizable: each matches the model at a position between its start and its end, and after the
//!   operations that ended before it began. A change has the position of its request.
//! * No change takes effect twice. One client's changes take effect in order, and a prefix of them survives a kill.
//! * A locally completed change survives a kill. It survives a power failure if an fsync covered it.
//! * Requests carry exactly the bytes that programs wrote, and a mount reads its own unsent writes ([`written`]).
//! * Every failure is explained by an injected fault.

mod places;
mod written;

use self::places::{
    LookupPositions, describe_versions, find_lookup_positions, find_position, involved_inodes,
    is_valid_concurrent_listing, show,
};
use self::written::Writes;
use super::counting;
use super::history::{Applied, ChangeId, CompletedFsync, Failure, Found, Inner, Operation, QuotaUsage, Submitted};
use super::model::{Model, Pieces};
use super::past::{self, PastInode};
use kfs_client::ContentKeys;
use proto::chunk::{ChunkName, ValuePurpose};
use proto::frame::Frame;
use proto::log::{Record, Topic};
use proto::message::{Attr, Op, Outcome, Refusal, Resource, Source, Upload};
use proto::{Epoch, Ino, Position, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// The epoch in which a run begins.
pub const FIRST_EPOCH: Epoch = Epoch(1);

/// Facts about the run that the checker needs besides its history.
pub struct RunFacts<'a> {
    /// The template's requests, applied before the run.
    pub before: &'a [(Position, Applied)],
    pub root: Ino,
    /// The inodes read at history marks after the run.
    pub past: &'a [PastInode],
    pub keys: &'a ContentKeys,
    /// All records of `chunks`, including trimmed and lost ones.
    pub chunks: &'a [Record],
    /// The client that reads the whole tree after the run, with an empty cache.
    pub fresh: usize,
    /// If the log was lost: by partition, the first offset that the new epoch's state lacks.
    pub kept: Option<&'a BTreeMap<u32, u64>>,
    /// Whether the log lost only partition tails. The new epoch's state has the rest.
    pub has_tail_loss: bool,
    /// Whether a killed client's successor takes over its session.
    pub journal: bool,
    /// Whether a client's journal can have been lost.
    pub power_goes: bool,
    /// Whether a server may have lost changes that it had applied but not checkpointed.
    pub may_lose: bool,
    /// Whether clients can replay every change that the log has lost.
    pub copies_survive: bool,
    /// Whether the run had no fault that a program may notice.
    pub is_fault_free: bool,
    /// Whether content was damaged or lost.
    pub may_lack_content: bool,
    /// Whether there was a quota, or a disk has run full.
    pub may_lack_space: bool,
}

/// Where each change took effect, or was refused.
type ById = BTreeMap<ChangeId, Position>;

/// The client or inode for which the latest observed log position is tracked.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Observer {
    Client(usize),
    Inode(u64),
}

/// A part of the history that is checked independently.
struct Segment<'a> {
    applied: BTreeMap<Position, &'a Applied>,
    /// The operations, with their indexes in the history.
    operations: Vec<(usize, &'a Operation)>,
    submitted: &'a [Submitted],
    /// Changes that were lost with the log.
    gone: BTreeSet<ChangeId>,
}

impl<'a> Segment<'a> {
    /// Yields each change once. A journal replay submits changes a second time.
    fn first_submissions(&self) -> impl Iterator<Item = &'a Submitted> + use<'a> {
        let mut seen = BTreeSet::new();
        self.submitted.iter().filter(move |submitted| seen.insert(submitted.id))
    }
}

/// Returns the first violation as an error.
pub fn check(history: &Inner, known: &RunFacts<'_>) -> Result<(), String> {
    if let Some(violation) = &history.violation {
        return Err(violation.clone());
    }
    quota(history)?;
    counting::check(history)?;
    failures_explained(history, known)?;
    let segments = segments(history, known);
    if let Some(segment) = segments.last().filter(|segment| !segment.gone.is_empty() && !known.may_lose) {
        return Err(format!("{} changes went with the log, though a server had applied them", segment.gone.len()));
    }
    segments.iter().enumerate().try_for_each(|(number, segment)| {
        let model = replay(segment, known)?;
        let by_id = exactly_once(segment)?;
        in_order(segment, &by_id, &history.waited, known.journal)?;
        local_changes_never_queued(segment, &history.waited)?;
        let ahead = LocalChanges::of(segment, &by_id, &history.run_starts);
        let writes = Writes { segment, model: &model, by_id: &by_id, history };
        linearizable(&writes, &ahead, known.fresh)?;
        if number + 1 < segments.len() {
            // Changes missing from this segment may have been replayed in the new epoch.
            return Ok(());
        }
        past::compare(known.past, &model)?;
        nothing_lost(segment, &by_id, history, known.power_goes)?;
        if known.copies_survive {
            replayed(segment, &by_id, history)?;
        }
        history.synced.iter().try_for_each(|synced| writes.were_in_log(synced))
    })
}

/// Checks that no locally completed change was queued: each must apply before its delegation is returned.
fn local_changes_never_queued(segment: &Segment<'_>, waited: &BTreeMap<ChangeId, u64>) -> Result<(), String> {
    // A replay after log loss is an ordinary request, which may be queued.
    let has_waited = |applied: &Applied| waited.get(&applied.id).is_some_and(|moment| *moment < applied.moment);
    match segment.applied.iter().find(|(_, applied)| applied.local && has_waited(applied)) {
        Some((at, applied)) => Err(format!("what its mount had answered had to wait until {at}: {:?}", applied.op)),
        None => Ok(()),
    }
}

/// Checks that locally completed changes reached the server. Changes before an fsync, except writes to other files,
/// must be in the log when it returns, so they survive the loss of the journal.
fn nothing_lost(segment: &Segment<'_>, by_id: &ById, history: &Inner, power_goes: bool) -> Result<(), String> {
    for submitted in segment.first_submissions().filter(|submitted| submitted.is_local && !submitted.is_bound) {
        let client = submitted.id.client() as usize;
        let covers = |synced: &&CompletedFsync| {
            synced.client == client
                && synced.begun > submitted.moment
                && submitted.writes.is_none_or(|ino| ino == synced.ino)
                && history.client_run(client, synced.begun) == submitted.client_run
                && history.is_past_loss(client, submitted.moment)
        };
        let is_kept = match (by_id.get(&submitted.id), history.synced.iter().find(covers)) {
            (Some(at), Some(synced)) => at.offset < synced.log_end,
            (Some(_), None) => true,
            (None, Some(_)) => false,
            (None, None) => power_goes || segment.gone.contains(&submitted.id),
        };
        if !is_kept {
            return Err(format!("client {client}'s change of {:?} was answered, and is lost or late", submitted.id));
        }
    }
    Ok(())
}

/// Every successful change that the log has lost was executed again.
fn replayed(segment: &Segment<'_>, by_id: &ById, history: &Inner) -> Result<(), String> {
    let is_bound = |id: ChangeId| segment.submitted.iter().any(|submitted| submitted.id == id && submitted.is_bound);
    let needs_replay = |applied: &&Applied| {
        let is_moot =
            matches!(&applied.result, Err(_) | Ok(Outcome::Accessed(_) | Outcome::Entry(Attr { nlink: 0, .. })));
        applied.op.outlives_session() && !is_moot && !by_id.contains_key(&applied.id) && !is_bound(applied.id)
    };
    match history.applied.values().chain(history.lost.values()).find(needs_replay) {
        Some(lost) => Err(format!("client {} did not replay a lost change: {:?}", lost.id.client(), lost.op)),
        None => Ok(()),
    }
}

/// Checks that an injected fault explains every failed operation.
fn failures_explained(history: &Inner, known: &RunFacts<'_>) -> Result<(), String> {
    for operation in &history.operations {
        let Found::Failed(failure) = &operation.found else { continue };
        let is_explained = match failure {
            Failure::NoAnswer | Failure::Lost => !known.is_fault_free && operation.client != known.fresh,
            Failure::NoContent => known.may_lack_content,
            Failure::NoRoom => known.may_lack_space,
            Failure::OtherKind(ino) => history.is_allocated_twice(*ino),
            Failure::Other(_) => false,
        };
        if !is_explained {
            return Err(format!(
                "`{}` has failed for no reason: client {}, {failure:?}",
                operation.text, operation.client
            ));
        }
    }
    Ok(())
}

/// Checks that usage grows beyond the quota only by spending reservations, that both together stay within the overshoot,
/// and that no change that fits is refused.
fn quota(history: &Inner) -> Result<(), String> {
    let mut before: Option<QuotaUsage> = None;
    let mut epoch = FIRST_EPOCH;
    let mut changes = history.applied.iter().peekable();
    for (at, room) in &history.quota_usage {
        // A mount's reservation for an attribute lasts until its next `Reserve`, so those bytes count twice.
        let mut counted_twice = 0;
        while let Some((_, change)) = changes.next_if(|(position, _)| *position <= at) {
            if let Op::Upload(Upload::SetXattr { name, value, .. }) = &change.op
                && (change.local || change.seen.is_some())
            {
                counted_twice += (name.len() + value.sealed.len()) as u64;
            }
        }
        if std::mem::replace(&mut epoch, at.epoch) != at.epoch {
            // A new epoch starts from a checkpoint, so earlier usage is not comparable.
            before = None;
        }
        for of in Resource::ALL {
            // The quota may have been removed and set again between two requests, without any client knowing.
            let is_enforced =
                |before: &QuotaUsage| before.quota == room.quota && !before.is_free[of] && !room.is_free[of];
            let Some(before) = before.filter(is_enforced) else { continue };
            let (was, is) = (before.full(of), room.full(of));
            let slack = if of == Resource::Bytes { counted_twice } else { 0 };
            let Some(quota) = room.quota[of] else { continue };
            let grows_beyond_quota = room.used[of].saturating_sub(slack) > quota.max(before.used[of]);
            let limit = if grows_beyond_quota { was } else { was.max(quota + room.overshoot[of]) };
            if is.saturating_sub(slack) > limit {
                return Err(format!("at {at} more is used and reserved than the quota allows: {before:?}, {room:?}"));
            }
        }
        if let Some(applied) = history.applied.get(at)
            && !applied.op.is_merge()
            && matches!(applied.result, Err(Refusal::QuotaExceeded | Refusal::NoSpace))
        {
            let (of, adds) = match &applied.op {
                Op::Upload(Upload::Create { .. }) => (Resource::Inodes, 1),
                Op::Upload(Upload::Write { pieces, .. }) => {
                    (Resource::Bytes, pieces.iter().map(|piece| u64::from(piece.len)).sum())
                }
                _ => (Resource::Bytes, u64::MAX),
            };
            let fits = room.quota[of].is_none_or(|quota| room.unavailable(of).saturating_add(adds) <= quota);
            if fits {
                return Err(format!("at {at} was refused what fits: {room:?}, {:?}", applied.op));
            }
        }
        before = Some(*room);
    }
    Ok(())
}

/// Returns the whole history as one segment, or two segments if applied records were lost with the log: the history
/// before the loss, and the history without those records.
fn segments<'a>(history: &'a Inner, known: &RunFacts<'_>) -> Vec<Segment<'a>> {
    let kept_before = |at: &Position| known.kept.and_then(|kept| kept.get(&at.partition)).copied();
    let is_gone = |at: &Position, applied: &Applied| {
        let is_lacked = match known.has_tail_loss {
            // If the new epoch's state has the lost records, it lacks those that reused their offsets.
            true => {
                let end = history.ends.get(&(Topic::Requests, at.partition)).copied();
                let is_other = || end.zip(kept_before(at)).is_some_and(|(end, kept)| kept > end);
                history.log_lost.is_some_and(|lost_at| applied.moment > lost_at) && is_other()
            }
            false => kept_before(at).is_some_and(|kept| at.offset >= kept),
        };
        is_lacked && at.epoch == FIRST_EPOCH
    };
    let submitted = &history.submitted[..];
    let applied = || history.applied.iter().map(|(at, applied)| (*at, applied));
    let is_kept = |at: &Position| kept_before(at).is_some_and(|kept| at.offset < kept);
    let lost = |kept: bool| history.lost.iter().filter(move |(at, _)| is_kept(at) == kept);
    let operations = || history.operations.iter().enumerate();
    let gone: BTreeSet<ChangeId> = applied()
        .filter(|(at, applied)| is_gone(at, applied))
        .chain(lost(false).map(|(at, applied)| (*at, applied)))
        .map(|(_, applied)| applied.id)
        .collect();
    let kept = || {
        applied().filter(|(at, applied)| !is_gone(at, applied)).chain(lost(true).map(|(at, applied)| (*at, applied)))
    };
    let Some(lost_at) = history.log_lost.filter(|_| !gone.is_empty()) else {
        return vec![Segment { applied: kept().collect(), operations: operations().collect(), submitted, gone }];
    };
    // A record appended after the loss may reuse the offset of a lost record.
    let was_applied = |at: &Position, applied: &Applied| {
        at.epoch == FIRST_EPOCH && (!known.has_tail_loss || applied.moment < lost_at)
    };
    let was = Segment {
        applied: applied()
            .filter(|(at, applied)| was_applied(at, applied))
            .chain(history.lost.iter().map(|(at, applied)| (*at, applied)))
            .collect(),
        operations: operations().filter(|(_, one)| one.returned.is_some_and(|returned| returned < lost_at)).collect(),
        submitted,
        gone: BTreeSet::new(),
    };
    let is = Segment {
        applied: kept().collect(),
        operations: operations().filter(|(_, one)| history.is_past_loss(one.client, one.invoked)).collect(),
        submitted,
        gone,
    };
    vec![was, is]
}

fn replay(segment: &Segment<'_>, known: &RunFacts<'_>) -> Result<Model, String> {
    let mut model = Model::new(known.root);
    let plaintext = |applied: &Applied| plaintext(applied, known.keys, known.chunks);
    let before = known.before.iter().map(|(at, applied)| (at, applied));
    for (at, applied) in before.chain(segment.applied.iter().map(|(at, applied)| (at, *applied))) {
        model.apply(*at, applied, &plaintext).map_err(|reason| {
            format!(
                "the request at {at} ({:?}, number {} of {}): {reason}",
                applied.op, applied.number, applied.session
            )
        })?;
    }
    Ok(model)
}

/// Decrypts the content of a write or an extended attribute.
fn plaintext(applied: &Applied, keys: &ContentKeys, chunks: &[Record]) -> Result<Pieces, String> {
    let pieces = match &applied.op {
        Op::Upload(Upload::Write { pieces, .. }) => &pieces[..],
        Op::Upload(Upload::Merge { piece, .. }) => std::slice::from_ref(&**piece),
        Op::Upload(Upload::SetXattr { value, .. }) => {
            let value = keys.open_value(ValuePurpose::Xattr, value);
            return Ok(vec![(0, value.map_err(|error| format!("an attribute: {error}"))?)]);
        }
        _ => return Ok(Vec::new()),
    };
    let mut out = Vec::new();
    for piece in pieces {
        let (sealed, hash) = match &piece.source {
            Source::Inline { payload_from, payload_len } => {
                let from = *payload_from as usize;
                let sealed = applied.payload.slice(from..from + *payload_len as usize);
                let hash = *blake3::hash(&sealed).as_bytes();
                (sealed, hash)
            }
            Source::Chunk(name) => (uploaded(name, chunks)?, name.hash),
        };
        let content = keys.open_content(&piece.key, &hash, &sealed).map_err(|error| format!("a piece: {error}"))?;
        let from = piece.chunk_from as usize;
        let Some(part) = content.get(from..from + piece.len as usize) else {
            return Err("a piece is larger than its content".into());
        };
        out.push((piece.offset, part.to_vec()));
    }
    Ok(out)
}

fn uploaded(name: &ChunkName, chunks: &[Record]) -> Result<bytes::Bytes, String> {
    let here = chunks.iter().filter(|record| {
        record.topic == Topic::Chunks && record.partition == name.partition && record.offset == name.offset
    });
    let mut contents = here.filter_map(|record| Some(Frame::parse(record.value.clone()).ok()?.payload()));
    // Offsets repeat across epochs, so the hash selects the record.
    let found = contents.find(|content| *blake3::hash(content).as_bytes() == name.hash);
    found.ok_or_else(|| format!("the chunk {name} is not in the log"))
}

fn exactly_once(segment: &Segment<'_>) -> Result<ById, String> {
    let mut by_id = BTreeMap::new();
    for (at, applied) in segment.applied.iter().filter(|(_, applied)| applied.op.outlives_session()) {
        // A refused duplicate counts too: its first execution may have caused the refusal.
        if let Some(before) = by_id.insert(applied.id, *at) {
            return Err(format!("a change was executed twice, at {before} and at {at}: {:?}", applied.op));
        }
    }
    Ok(by_id)
}

/// Checks that each client's changes take effect in submission order, and that a kill leaves a prefix of them.
fn in_order(
    segment: &Segment<'_>,
    by_id: &ById,
    waited: &BTreeMap<ChangeId, u64>,
    journal: bool,
) -> Result<(), String> {
    // The last change of each client. Without a journal, each client run is separate, because a killed run's requests
    // may arrive at any time.
    let mut last: BTreeMap<(u32, usize), (Position, ChangeId)> = BTreeMap::new();
    // For each client run, the first change that never reached the server.
    let mut missing: BTreeMap<(u32, usize), ChangeId> = BTreeMap::new();
    // The position of each session's last replayed change.
    let mut last_replayed: BTreeMap<SessionId, Position> = BTreeMap::new();
    for submitted in segment.first_submissions() {
        if segment.gone.contains(&submitted.id) && !by_id.contains_key(&submitted.id) {
            continue;
        }
        let client = submitted.id.client();
        let Some(at) = by_id.get(&submitted.id) else {
            // A change that stayed queued until its session ended is resent only if its client or journal survives.
            if !submitted.is_bound && !waited.contains_key(&submitted.id) {
                missing.entry((client, submitted.client_run)).or_insert(submitted.id);
            }
            continue;
        };
        if let Some(before) = missing.get(&(client, submitted.client_run)) {
            return Err(format!(
                "client {client}'s change of {before:?} is missing, though a later one took effect at {at}"
            ));
        }
        if let Some(applied) = segment.applied.get(at).filter(|applied| applied.seen.is_some())
            && let Some(before) = last_replayed.insert(applied.session, *at).filter(|before| before > at)
        {
            return Err(format!(
                "client {client} entered two changes again, and they took effect at {before} and {at}"
            ));
        }
        // The change was queued behind another client's delegation, and perhaps resent in a new session. No later
        // change depends on it.
        if waited.contains_key(&submitted.id) {
            continue;
        }
        let client_run = if journal { 0 } else { submitted.client_run };
        if let Some((before, _)) = last.insert((client, client_run), (*at, submitted.id))
            && before > *at
        {
            return Err(format!(
                "client {client} entered a change after another, and they took effect at {at} and {before}"
            ));
        }
    }
    Ok(())
}

fn linearizable(writes: &Writes<'_>, ahead: &LocalChanges, fresh: usize) -> Result<(), String> {
    let Writes { segment, model, by_id, .. } = *writes;
    let mut by_operation: BTreeMap<usize, Vec<Position>> = BTreeMap::new();
    let is_change = |operation: &Operation| {
        matches!(operation.found, Found::Changed(_) | Found::Extended { .. } | Found::Refused { .. })
    };
    let changes: BTreeSet<usize> =
        segment.operations.iter().filter(|(_, operation)| is_change(operation)).map(|(number, _)| *number).collect();
    let written = |(number, operation): &(usize, &Operation)| match operation.found {
        Found::Written { spell: write_span } => Some((*number, writes.history.write_spans[write_span].ino)),
        _ => None,
    };
    let written: BTreeMap<usize, u64> = segment.operations.iter().filter_map(written).collect();
    for submitted in segment.submitted {
        if let (Some(operation), Some(at)) = (submitted.operation, by_id.get(&submitted.id)) {
            // Exclude writes that the operation only flushed: those ahead of a change, which may have been refused
            // locally, and those to another file that freed a quota reservation.
            let is_own = |ino| !changes.contains(&operation) && written.get(&operation).is_none_or(|own| *own == ino);
            if submitted.writes.is_none_or(is_own) {
                by_operation.entry(operation).or_default().push(*at);
            }
        }
    }
    // The logical time at which each log position was applied. Both components ascend.
    let mut moments: Vec<(u64, Position)> = Vec::new();
    let mut latest = Position::default();
    for (at, applied) in &segment.applied {
        latest = latest.max(*at);
        let moment = moments.last().map_or(applied.moment, |(before, _)| applied.moment.max(*before));
        moments.push((moment, latest));
    }
    let up_to = |moment: u64| {
        let index = moments.partition_point(|(at, _)| *at < moment);
        index.checked_sub(1).map_or(Position::default(), |index| moments[index].1)
    };

    let mut order = segment.operations.clone();
    order.retain(|(_, operation)| operation.returned.is_some());
    order.sort_by_key(|(_, operation)| operation.returned);
    let mut changed: BTreeMap<Position, Vec<u64>> = BTreeMap::new();
    for (ino, versions) in &model.versions {
        for (at, _) in versions {
            changed.entry(*at).or_default().push(*ino);
        }
    }
    // Per client and per inode, the highest position observed by the operations that had returned at each logical time.
    // Changes of unrelated inodes need no common order (Herlihy and Wing: linearizability is local).
    let mut returned: BTreeMap<Observer, Vec<(u64, Position)>> = BTreeMap::new();
    for (number, operation) in order {
        let end = operation.returned.expect("only those were kept");
        if ahead.is_doubtful(number, operation, end) {
            continue;
        }
        let highest_by = |observer: Observer, moment: u64| {
            let places = returned.get(&observer)?;
            let index = places.partition_point(|(at, _)| *at < moment);
            index.checked_sub(1).map(|index| places[index].1)
        };
        let highest = |observer: Observer| highest_by(observer, operation.invoked);
        let unsent =
            |ino| writes.unsent(operation, ino, |moment| highest_by(Observer::Inode(ino), moment).unwrap_or_default());
        let inodes = match by_operation.get(&number).and_then(|places| places.last()) {
            Some(at) => changed.get(at).cloned().unwrap_or_default(),
            None => involved_inodes(&operation.found),
        };
        let observer = || inodes.iter().map(|ino| Observer::Inode(*ino)).chain([Observer::Client(operation.client)]);
        let log_end = up_to(end);
        let mut from = observer().filter_map(highest).max().unwrap_or_default();
        if operation.client == fresh {
            // A client with an empty cache must see the current state.
            from = from.max(up_to(operation.invoked));
        }
        // A mount shows its locally completed changes before the server has them.
        let to = log_end.max(ahead.of_client(operation.client, end));
        let wrong = |reason: String| {
            Err(format!("client {} was given a wrong answer to `{}`: {reason}", operation.client, operation.text))
        };
        // A directory may be delegated to this mount while an inode in it is not, or the reverse.
        let since = |ino: u64| latest_observed(&[Observer::Inode(ino), Observer::Client(operation.client)], &highest);
        let is_own = |at: &Position| {
            segment.applied.get(at).is_some_and(|applied| applied.id.client() as usize == operation.client)
        };
        let is_ahead = |at: Position| at > log_end || is_own(&at) && segment.applied[&at].local;
        // Name and inode may also match at different positions if this mount changed either during the lookup, which a
        // real kernel would prevent.
        let may_be_apart = |apart: &LookupPositions| to > log_end || is_own(&apart.dir.1) || is_own(&apart.inode.1);
        let apart = || find_lookup_positions(model, &operation.found, since, to).filter(may_be_apart);
        // As stat(2) on any disk, a lookup finds the name and then looks at the inode, which may have been renamed between.
        let in_turn =
            || find_lookup_positions(model, &operation.found, |_| from, to).filter(|apart| apart.dir.1 < apart.inode.1);
        if let Found::Entry { entry: Some(entry), .. } | Found::Inode { entry: Some(entry), .. } = &operation.found
            && let Some(size) = entry.own_size
            && let Some(unsent) = unsent(entry.ino)
            && unsent.find_position(since(entry.ino), to, |whole| whole.len() as u64 == size).is_none()
        {
            let describe_versions = describe_versions(model, &operation.found, from, to);
            return wrong(format!("size {size}, which its own writes make of nothing up to {to}; {describe_versions}"));
        }
        let place = match &operation.found {
            Found::Nothing | Found::Failed(_) | Found::Counted(_) => None,
            // A mount sends nothing if the file is long enough already, and its unsent writes will set the times.
            Found::Extended { ino, end } if !by_operation.contains_key(&number) => {
                if let Some(unsent) = unsent(*ino)
                    && unsent.find_position(since(*ino), to, |whole| whole.len() as u64 >= *end).is_none()
                {
                    return wrong(format!("it is not in the log, and the file was shorter than {end} up to {to}"));
                }
                None
            }
            found @ (Found::Changed(_) | Found::Extended { .. }) => {
                let result = if let Found::Changed(result) = found { *result } else { Ok(()) };
                // Earlier requests of the operation only flushed data; the last one is the change itself.
                let Some(at) = by_operation.get(&number).and_then(|places| places.last()) else {
                    if result.is_ok() {
                        return wrong("it is nowhere in the log".into());
                    }
                    continue;
                };
                if result.is_ok() != segment.applied[at].result.is_ok() {
                    return wrong(format!("{result:?}, and at {at} the server gave {:?}", segment.applied[at].result));
                }
                if *at < from || *at > to {
                    return wrong(format!("it took effect at {at}, which is not between {from} and {to}"));
                }
                // A refusal or a no-op (a rename onto itself) could have happened earlier, so it orders nothing.
                (result.is_ok() && changed.contains_key(at)).then_some(*at)
            }
            Found::Written { spell: write_span } => writes.were_sent(*write_span, operation)?,
            Found::Content { ino, range, content } if writes.concurrent_spans(operation, *ino).next().is_some() => {
                // Skip the read if the outcome of a concurrent write is unknown.
                let Some(unsent) = unsent(*ino) else { continue };
                let Some(at) = unsent.find_position(from, to, |whole| range.of(whole) == content) else {
                    let (found, describe_versions) =
                        (show(&operation.found), describe_versions(model, &operation.found, from, to));
                    return wrong(format!(
                        "{found}, which its own writes make of nothing between {from} and {to}; {describe_versions}"
                    ));
                };
                Some(at)
            }
            found => match find_position(model, found, from, to).or_else(|| Some(apart().or_else(in_turn)?.first())) {
                Some(at) => Some(at),
                None if is_valid_concurrent_listing(model, found, is_own, from, to) => None,
                None => {
                    return wrong(format!(
                        "{}, which is nowhere between {from} and {to}; {}",
                        show(found),
                        describe_versions(model, found, from, to)
                    ));
                }
            },
        };
        let Some(place) = place else { continue };
        // One directory of a refused rename may be ahead of the log, which says nothing about the other.
        if matches!(operation.found, Found::Refused { .. }) && is_ahead(place) {
            continue;
        }
        // This mount may have changed the inode locally, while a change of the directory has not reached it yet.
        let apart = if is_ahead(place) { apart() } else { None };
        for observer in observer() {
            let place = match (observer, &apart) {
                // A locally completed change is visible ahead of the log, so it sets no lower bound on what the client
                // sees of other inodes, including the parent directory.
                (Observer::Client(_), _) if is_ahead(place) => continue,
                (Observer::Client(_), _) => place,
                (Observer::Inode(ino), Some(apart)) if ino == apart.dir.0 => model.last_change(ino, apart.dir.1),
                (Observer::Inode(ino), Some(apart)) if ino == apart.inode.0 => model.last_change(ino, apart.inode.1),
                (Observer::Inode(ino), _) => model.last_change(ino, place),
            };
            let places = returned.entry(observer).or_default();
            let before = places.last().map_or(Position::default(), |(_, place)| *place);
            places.push((end, before.max(place)));
        }
    }
    Ok(())
}

/// The changes that mounts completed locally, before the server had them.
struct LocalChanges {
    /// Per client: the logical submission time and log position of each change, ascending.
    places: BTreeMap<usize, Vec<(u64, Position)>>,
    /// Per client: the intervals in which it showed a change that was lost or applied after its delegation ended.
    doubtful: BTreeMap<usize, Vec<(u64, u64)>>,
    /// Operations whose changes were lost or applied after their delegation ended.
    void: BTreeSet<usize>,
}

impl LocalChanges {
    fn of(segment: &Segment<'_>, by_id: &ById, run_starts: &BTreeMap<usize, Vec<u64>>) -> LocalChanges {
        let mut ahead = LocalChanges { places: BTreeMap::new(), doubtful: BTreeMap::new(), void: BTreeSet::new() };
        for submitted in segment.submitted.iter().filter(|submitted| submitted.is_local) {
            let client = submitted.id.client() as usize;
            match by_id.get(&submitted.id) {
                Some(at) if segment.applied[at].local => {
                    let places = ahead.places.entry(client).or_default();
                    let before = places.last().map_or(Position::default(), |(_, place)| *place);
                    places.push((submitted.moment, before.max(*at)));
                }
                fate => {
                    // After a restart the client no longer shows the change.
                    let next_start =
                        || run_starts.get(&client).and_then(|run_starts| run_starts.get(submitted.client_run)).copied();
                    let until = match fate {
                        Some(at) => segment.applied[at].moment,
                        None => next_start().unwrap_or(u64::MAX),
                    };
                    ahead.doubtful.entry(client).or_default().push((submitted.moment, until));
                    ahead.void.extend(submitted.operation);
                }
            }
        }
        ahead
    }

    /// The highest position of the changes that the client had completed locally before `moment`.
    fn of_client(&self, client: usize, moment: u64) -> Position {
        let Some(places) = self.places.get(&client) else { return Position::default() };
        let index = places.partition_point(|(at, _)| *at < moment);
        index.checked_sub(1).map_or(Position::default(), |index| places[index].1)
    }

    /// Whether an operation may have seen a local change that did not take effect as shown.
    fn is_doubtful(&self, number: usize, operation: &Operation, end: u64) -> bool {
        let doubtful = self.doubtful.get(&operation.client).into_iter().flatten();
        self.void.contains(&number)
            || doubtful.into_iter().any(|(from, until)| operation.invoked < *until && end > *from)
    }
}

/// The highest position recorded for any of these observers.
fn latest_observed(observer: &[Observer], highest: &impl Fn(Observer) -> Option<Position>) -> Position {
    observer.iter().filter_map(|observer| highest(*observer)).max().unwrap_or_default()
}
