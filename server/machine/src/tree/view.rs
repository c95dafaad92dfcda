//! Serves metadata reads, each at its position in the log. They change nothing, so a resent read simply runs again.

use crate::features::Feature;
use crate::rows::{
    DirentRow, ExtentRow, Rows, Transaction, ValueRow, decode, dirent_key, extent_key, link_key, prefix_end, table,
    xattr_key,
};
use bytes::{Bytes, BytesMut};
use proto::chunk::{ChunkName, SealedValue};
use proto::message::{
    Attr, Cursor, FileKind, Lease, Listed, Listing, Outcome, PathLookup, PerResource, Refusal, Resource, StoredExtent,
    View, covering_lease,
};
use proto::{Ino, Name};
use std::collections::BTreeMap;
use std::ops::Range;

/// The most entries or extents in one reply.
const MAX_PAGE: u32 = 1000;
/// The most name fingerprints in one reply. They take about as long to read as a page of entries with attributes.
const MAX_FINGERPRINTS: u32 = 32_768;
/// The limit on the estimated size of the listings in one reply.
const MAX_LISTING_BYTES: usize = 600_000;
/// An upper bound on a listed entry's size without its name: the attributes and their field names.
const ENTRY_OVERHEAD_BYTES: usize = 450;
/// An upper bound on the size of one named user or group in an ACL.
const ACL_ENTRY_BYTES: usize = 8;
/// The limit on the named ACL entries in one reply, in bytes.
const MAX_ACL_BYTES: usize = 150_000;
/// An upper bound on the encoding overhead of a symlink target.
const TARGET_OVERHEAD_BYTES: usize = 40;
/// The limit on the symlink targets in one reply, in bytes.
const MAX_TARGETS_BYTES: usize = 100_000;
/// The size limit of one page of extents, without content.
const MAX_EXTENTS_BYTES: usize = 400_000;
/// The most chunk content from rows that accompanies one page of extents.
const INLINE_BYTES: usize = 256 * 1024;
const ALL_HASHES: Range<u64> = 0..Cursor::END;

/// The space that remains for listings in one reply.
struct ReplyBudget {
    entries: usize,
    bytes: usize,
    acl_bytes: usize,
    target_bytes: usize,
}

/// The state of other sessions that a read depends on.
pub trait Others {
    /// Whether another session has a delegation of `lease`.
    fn has_delegation(&self, lease: &Lease) -> bool;

    /// Whether a reply that depends on `leases` would wait for another session.
    fn would_block(&self, leases: &[Lease]) -> bool;
}

/// An [`Others`] that never blocks, for reads of the past.
pub struct NoOthers;

impl ReplyBudget {
    fn new(limit: u32) -> ReplyBudget {
        let entries = limit.clamp(1, MAX_PAGE) as usize;
        ReplyBudget { entries, bytes: MAX_LISTING_BYTES, acl_bytes: MAX_ACL_BYTES, target_bytes: MAX_TARGETS_BYTES }
    }

    fn is_used_up(&self) -> bool {
        self.entries == 0 || self.bytes == 0 || self.acl_bytes == 0
    }

    /// Deducts an entry with this name from the budget. Returns whether it fits.
    fn take(&mut self, name: &[u8]) -> bool {
        let bytes = self.bytes.checked_sub(ENTRY_OVERHEAD_BYTES + name.len());
        let left = self.entries.checked_sub(1).zip(bytes);
        (self.entries, self.bytes) = left.unwrap_or_default();
        left.is_some()
    }

    /// Deducts the inode's ACL entries from the budget. Returns whether they fit.
    fn take_acl(&mut self, attr: &Attr) -> bool {
        let left =
            self.acl_bytes.checked_sub(attr.rights.as_ref().map_or(0, |rights| rights.named() * ACL_ENTRY_BYTES));
        self.acl_bytes = left.unwrap_or_default();
        left.is_some()
    }

    /// Deducts a symlink target if it fits. Otherwise the client reads it separately, and later, shorter targets may
    /// still fit.
    fn take_target(&mut self, target: &SealedValue) -> bool {
        let left = self.target_bytes.checked_sub(target.sealed.len() + TARGET_OVERHEAD_BYTES);
        self.target_bytes = left.unwrap_or(self.target_bytes);
        left.is_some()
    }
}

impl Others for NoOthers {
    fn has_delegation(&self, _: &Lease) -> bool {
        false
    }

    fn would_block(&self, _: &[Lease]) -> bool {
        false
    }
}

/// Executes a metadata read. Returns its result and any inline file content.
pub fn view(txn: &mut Transaction, view: &View, others: &dyn Others) -> Result<(Outcome, Bytes), Refusal> {
    let outcome = match view {
        View::Lookup { dir, name } => Outcome::Entry(lookup(txn, *dir, name)?),
        View::Getattr { ino } => getattr(txn, *ino)?,
        View::Readdir { dir, after, limit } => {
            Outcome::Listing(readdir(txn, *dir, after.as_ref(), &ALL_HASHES, &mut ReplyBudget::new(*limit), others)?)
        }
        View::Scan { dir, after, hashes, limit, sieve } => {
            let page = readdir(txn, *dir, after.as_ref(), hashes, &mut ReplyBudget::new(*limit), others);
            txn.results.grants.clear();
            let mut page = page?;
            if let Some(sieve) = sieve {
                sieve.apply(&mut page);
            }
            Outcome::Listing(page)
        }
        View::Walk { dirs, limit } => walk(txn, dirs, *limit, others),
        View::Lookups { dir, names } => Outcome::Listing(lookups(txn, *dir, names, others)?),
        View::Fingerprints { dir, from, limit } => fingerprints(txn, *dir, *from, *limit)?,
        View::Readlink { ino } => readlink(txn, *ino)?,
        View::Xattrs { ino } => xattrs(txn, *ino)?,
        View::Statfs => statfs(txn)?,
        View::Extents { ino, from, limit } => return extents(txn, *ino, *from, *limit, true),
        View::Layout { ino, from, limit } => {
            let (layout, _) = extents(txn, *ino, *from, *limit, false)?;
            txn.results.grants.clear();
            layout
        }
    };
    Ok((outcome, Bytes::new()))
}

/// Executes the lookups of a path. Each has the checks and the leases of a separate request.
pub fn lookup_path(txn: &mut Transaction, path: &PathLookup, others: &dyn Others) -> Result<(Outcome, Bytes), Refusal> {
    let dir = read_directory(txn, path.dir)?;
    let mut entries = Vec::<Listed>::new();
    for name in &path.names {
        let attr = match lookup(txn, entries.last().map_or(path.dir, |above| above.attr.ino), name) {
            Err(Refusal::NotFound) => break,
            found => found?,
        };
        let is_last = entries.len() + 1 == path.names.len();
        let kind = attr.kind;
        // A separate read of delegated content has its own way past a writer that stays busy.
        if is_last && kind == FileKind::File && path.extents > 0 && !others.has_delegation(&Lease::Content(attr.ino)) {
            return extents(txn, attr.ino, 0, path.extents, true);
        }
        if is_last && kind != FileKind::Symlink {
            return Ok((Outcome::Entry(attr), Bytes::new()));
        }
        let target = (kind == FileKind::Symlink).then(|| target(&mut txn.rows, attr.ino));
        entries.push(Listed { name: name.clone(), attr, target });
        if kind != FileKind::Dir {
            break;
        }
    }
    Ok((Outcome::Listing(Listing::new(dir, entries, true)), Bytes::new()))
}

/// Reads a directory's attributes and grants its lease, which also covers the absence of names.
fn read_directory(txn: &mut Transaction, dir: Ino) -> Result<Attr, Refusal> {
    txn.results.reads.push(Lease::Dir(dir));
    let row = txn.dir(dir)?;
    txn.results.grants.push(Lease::Dir(dir));
    Ok(row.attr)
}

fn lookup(txn: &mut Transaction, dir: Ino, name: &Name) -> Result<Attr, Refusal> {
    read_directory(txn, dir)?;
    let dirent = txn.rows.dirent(dir, name).ok_or(Refusal::NotFound)?;
    let attr = txn.rows.inode_of(&dirent).attr;
    Ok(txn.results.note_shown(attr))
}

fn lookups(txn: &mut Transaction, dir: Ino, names: &[Name], others: &dyn Others) -> Result<Listing, Refusal> {
    let attr = read_directory(txn, dir)?;
    let mut budget = ReplyBudget::new(MAX_PAGE);
    let fit = names.iter().take_while(|name| budget.take(name.as_bytes())).count();
    let found = names[..fit].iter().filter_map(|name| Some((name.clone(), txn.rows.dirent(dir, name)?))).collect();
    Ok(listing(txn, attr, found, fit == names.len(), &mut budget, others))
}

fn fingerprints(txn: &mut Transaction, dir: Ino, from: u32, limit: u32) -> Result<Outcome, Refusal> {
    read_directory(txn, dir)?;
    let limit = limit.clamp(1, MAX_FINGERPRINTS) as usize;
    let all = dirents_of(dir);
    let start = [&all[..], &Cursor::first_with(from).to_be_bytes()].concat();
    let mut fingerprints = Vec::new();
    txn.rows.scan(&start, &prefix_end(&all), &mut |key, _| {
        let hash = key[all.len()..].first_chunk().expect("an entry's key has its name's hash");
        fingerprints.push(Cursor::fingerprint(u64::from_be_bytes(*hash)));
        fingerprints.len() <= limit
    });
    let end = fingerprints.len() <= limit;
    fingerprints.truncate(limit);
    Ok(Outcome::Fingerprints { fingerprints, end })
}

fn getattr(txn: &mut Transaction, ino: Ino) -> Result<Outcome, Refusal> {
    txn.results.reads_inode(ino);
    let attr = txn.inode(ino)?.attr;
    Ok(Outcome::Entry(txn.results.note_shown(attr)))
}

/// Lists these directories recursively, as far as the reply's budget allows.
fn walk(txn: &mut Transaction, dirs: &[Ino], limit: u32, others: &dyn Others) -> Outcome {
    let mut budget = ReplyBudget::new(MAX_PAGE);
    let enough = (MAX_PAGE - limit.clamp(1, MAX_PAGE)) as usize;
    let mut next: Vec<Ino> = dirs.iter().rev().copied().collect();
    let (mut listings, mut busy) = (Vec::<Listing>::new(), Vec::new());
    while budget.entries > enough
        && !budget.is_used_up()
        && let Some(dir) = next.pop()
    {
        budget.take(b"");
        let (reads, grants) = (txn.results.reads.len(), txn.results.grants.len());
        let listing = readdir(txn, dir, None, &ALL_HASHES, &mut budget, others).ok();
        let is_free = !others.would_block(&txn.results.reads[reads..]);
        match listing {
            Some(_) if !is_free => busy.push(dir),
            // An incomplete listing has used up the budget. Unless it is the first, leave it to a later request.
            Some(listing) if listing.end || listings.is_empty() => {
                let inside = listing.entries.iter().rev().filter(|entry| entry.attr.kind == FileKind::Dir);
                next.extend(inside.map(|entry| entry.attr.ino));
                listings.push(listing);
                continue;
            }
            _ => {}
        }
        txn.results.reads.truncate(reads);
        txn.results.grants.truncate(grants);
    }
    Outcome::Listings { listings, busy }
}

fn readdir(
    txn: &mut Transaction,
    dir: Ino,
    from: Option<&Cursor>,
    hashes: &Range<u64>,
    budget: &mut ReplyBudget,
    others: &dyn Others,
) -> Result<Listing, Refusal> {
    let attr = read_directory(txn, dir)?;
    let all = dirents_of(dir);
    let start = match from {
        // No name contains a zero byte, so this is just after the cursor's own row.
        Some(cursor) => [dirent_key(dir, cursor), vec![0]].concat(),
        None if hashes.start == 0 => all.clone(),
        None => [&all[..], &hashes.start.to_be_bytes()].concat(),
    };
    let mut found = Vec::new();
    let mut end = true;
    txn.rows.scan(&start, &prefix_end(&all), &mut |key, value| {
        // The table, directory and hash precede the name.
        let (hash, name) = key[all.len()..].split_first_chunk().expect("an entry's key has its name's hash");
        if u64::from_be_bytes(*hash) >= hashes.end {
            return false;
        }
        if !budget.take(name) {
            end = false;
            return false;
        }
        let name = Name::new(name).expect("a stored name is a name");
        found.push((name, decode::<DirentRow>(value)));
        true
    });
    Ok(listing(txn, attr, found, end, budget, others))
}

/// Adds attributes to the entries in `found`, as far as the budget allows.
fn listing(
    txn: &mut Transaction,
    dir: Attr,
    found: Vec<(Name, DirentRow)>,
    mut end: bool,
    budget: &mut ReplyBudget,
    others: &dyn Others,
) -> Listing {
    end &= budget.take_acl(&dir);
    let mut entries: Vec<Listed> = Vec::with_capacity(found.len());
    for (name, dirent) in found {
        let attr = txn.rows.inode_of(&dirent).attr;
        if !budget.take_acl(&attr) {
            end = false;
            break;
        }
        let covering_lease = covering_lease(&attr);
        // A listing must not wait for a delegated subdirectory. It shows the stored attributes without a lease, so a
        // client that needs them requests them and waits then.
        if attr.kind != FileKind::Dir || !others.has_delegation(&covering_lease) {
            txn.results.reads_attr(&attr);
            if covering_lease != Lease::Dir(dir.ino) {
                txn.results.grants.push(covering_lease);
            }
        }
        let target = (attr.kind == FileKind::Symlink).then(|| target(&mut txn.rows, attr.ino));
        entries.push(Listed { name, attr, target: target.filter(|target| budget.take_target(target)) });
    }
    Listing::new(dir, entries, end)
}

fn readlink(txn: &mut Transaction, ino: Ino) -> Result<Outcome, Refusal> {
    txn.results.reads_inode(ino);
    let attr = txn.inode(ino)?.attr;
    if attr.kind != FileKind::Symlink {
        return Err(Refusal::Invalid);
    }
    txn.results.note_shown(attr);
    Ok(Outcome::Link(target(&mut txn.rows, ino)))
}

/// The encrypted target of a symlink.
fn target(rows: &mut Rows, ino: Ino) -> SealedValue {
    let link: ValueRow = rows.get(&link_key(ino)).expect("a symlink has a target");
    link.value
}

fn xattrs(txn: &mut Transaction, ino: Ino) -> Result<Outcome, Refusal> {
    txn.results.reads_inode(ino);
    let attr = txn.inode(ino)?.attr;
    txn.results.note_shown(attr);
    let prefix = xattr_key(ino, b"");
    let rows: Vec<(Vec<u8>, ValueRow)> = txn.rows.list(&prefix, usize::MAX);
    let named = |(key, row): (Vec<u8>, ValueRow)| (serde_bytes::ByteBuf::from(&key[prefix.len()..]), row.value);
    Ok(Outcome::Xattrs(rows.into_iter().map(named).collect()))
}

pub fn statfs(txn: &mut Transaction) -> Result<Outcome, Refusal> {
    let row = txn.rows.quota_row(txn.ctx.namespace).ok_or(Refusal::Stale)?;
    // Reserved space counts as used only while it is unavailable to others.
    let reserved = if txn.ctx.has(Feature::Overshoot) { PerResource::default() } else { txn.ctx.reserved() };
    let mut measure = |of: Resource, capacity: u64| {
        let total = row.quota[of].unwrap_or(capacity);
        let used = row.used(of).saturating_add(reserved[of]);
        match txn.rows.share_space(txn.ctx.namespace, of) {
            Some(share) => (share.limit.min(share.used.saturating_add(total.saturating_sub(used))), share.used),
            None => (total, used),
        }
    };
    let (bytes_total, bytes_used) = measure(Resource::Bytes, row.bytes_total.max(row.bytes_used));
    let (inodes_total, inodes_used) = measure(Resource::Inodes, 1 << Ino::COUNTER_BITS);
    Ok(Outcome::Statfs { bytes_total, bytes_used, inodes_total, inodes_used })
}

fn extents(
    txn: &mut Transaction,
    ino: Ino,
    from: u64,
    limit: u32,
    with_content: bool,
) -> Result<(Outcome, Bytes), Refusal> {
    txn.results.reads_inode(ino);
    let row = super::write::file(txn, ino)?;
    let (content, attr) = (row.content(), row.attr);
    let attr = txn.results.note_shown(attr);
    txn.results.grants.push(Lease::Content(ino));
    txn.results.opened.push(ino);

    let limit = limit.clamp(1, MAX_PAGE) as usize;
    let mut rows: Vec<ExtentRow> = Vec::new();
    let (start, stop) = (extent_key(content, from.saturating_add(1)), prefix_end(&extent_key(content, u64::MAX)));
    txn.rows.scan(&start, &stop, &mut |_, value| {
        rows.push(decode(value));
        rows.len() <= limit
    });
    let mut end = rows.len() <= limit;
    rows.truncate(limit);

    let mut extents = Vec::with_capacity(rows.len());
    let mut payload = BytesMut::new();
    let mut carried: BTreeMap<ChunkName, Option<(u32, u32)>> = BTreeMap::new();
    let mut bytes = 0;
    for row in rows {
        let inline = match carried.get(&row.chunk) {
            Some(place) => *place,
            None if !with_content => None,
            None => {
                let content = txn.rows.content(&row.chunk);
                if payload.len() + content.as_ref().map_or(0, Bytes::len) > INLINE_BYTES {
                    end = false;
                    break;
                }
                let place = content.map(|content| {
                    let from = payload.len() as u32;
                    payload.extend_from_slice(&content);
                    (from, content.len() as u32)
                });
                carried.insert(row.chunk, place);
                place
            }
        };
        let extent = StoredExtent {
            offset: row.offset,
            len: row.len,
            chunk: row.chunk,
            chunk_from: row.chunk_from,
            key: row.key,
            inline,
        };
        bytes += rmp_serde::to_vec_named(&extent).expect("an extent has an encoding").len();
        if bytes > MAX_EXTENTS_BYTES {
            end = false;
            break;
        }
        extents.push(extent);
    }
    Ok((Outcome::Extents { attr, extents, end }, payload.freeze()))
}

/// The key prefix of a directory's entries.
fn dirents_of(dir: Ino) -> Vec<u8> {
    [&[table::DIRENT][..], &dir.0.to_be_bytes()].concat()
}
