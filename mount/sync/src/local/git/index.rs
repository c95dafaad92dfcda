//! Reads git's index: the files that a repository tracks, and what it has staged for them.

use crate::local::{Disk, disk};
use crate::model::{Hash, Node, RelPath, hash};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Metadata};
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

pub const MAX_INDEX_BYTES: u64 = 32 << 20;
pub const SHARED_INDEX: &str = "sharedindex.";
const SIGNATURE: &[u8; 7] = b"DIRC\0\0\0";
/// An entry starts with ten numbers from `stat`, then has an object id, flags and the path.
const STAT_BYTES: usize = 40;
const MTIME_SECS_FIELD: usize = 2;
const MTIME_NANOS_FIELD: usize = 3;
const MODE_FIELD: usize = 6;
const SIZE_FIELD: usize = 9;
const OBJECT_ID_BYTES: [usize; 2] = [20, 32];
const EXTENDED_FLAG: u16 = 0x4000;
const STAGE_MASK: u16 = 0x3000;
const LENGTH_MASK: u16 = 0xfff;

pub struct Index {
    pub files: BTreeMap<RelPath, CachedStat>,
    /// Covers the paths, modes, objects and flags. A refresh, as by `git status`, changes only the cached rest.
    pub digest: Hash,
    /// The file in which a split index keeps most of its entries.
    pub shared_file: Option<PathBuf>,
}

/// The file that git has last found equal to an entry.
#[derive(PartialEq, Eq)]
pub struct CachedStat {
    mtime_secs: u32,
    mtime_nanos: u32,
    size: u32,
}

struct Entry {
    /// Empty if it replaces an entry of the shared index.
    path: Vec<u8>,
    stat: CachedStat,
    stage: u16,
    /// The mode, object and flags.
    staged: Vec<u8>,
}

impl Index {
    /// `None` if the file is missing, too large, or no index.
    pub fn read(file: &Path) -> Option<Index> {
        Index::parse(&read_bytes(disk::open(file).ok()?)?, file)
    }

    /// The digest of the local file, if that is an index and still as in `node`.
    pub fn digest_of(disk: &Disk, path: &RelPath, node: Node) -> Option<Hash> {
        Index::digest_of_copy(disk, path, &disk.join(path), node)
    }

    /// The digest that `copy` has once it is at `path`.
    pub fn digest_of_copy(disk: &Disk, path: &RelPath, copy: &Path, node: Node) -> Option<Hash> {
        let file = path.may_be_git_index().then(|| disk::open(copy).ok())??;
        let is_same = node.matches(Node::local(&file.metadata().ok()?));
        is_same.then(|| Some(Index::parse(&read_bytes(file)?, &disk.join(path))?.digest))?
    }

    /// `bytes` are a version of `file`, beside which a split index has its shared half.
    pub fn parse(bytes: &[u8], file: &Path) -> Option<Index> {
        // The index does not name its hash function. With the wrong one, its parts do not have their stated lengths.
        let (id_bytes, (mut entries, link)) =
            OBJECT_ID_BYTES.into_iter().find_map(|id_bytes| Some((id_bytes, parse(bytes, id_bytes)?)))?;
        let mut shared_file = None;
        if let Some(link) = link {
            let (id, bitmaps) = link.split_at_checked(id_bytes)?;
            let id = String::from_iter(id.iter().map(|byte| format!("{byte:02x}")));
            let shared = shared_file.insert(file.with_file_name(format!("{SHARED_INDEX}{id}")));
            entries = join(parse(&read_bytes(disk::open(shared).ok()?)?, id_bytes)?.0, entries, bitmaps)?;
        }
        let staged = entries.iter().flat_map(|entry| [&entry.staged[..], &entry.path, &[0]]);
        let digest = hash(&Vec::from_iter(staged).concat());
        let files = entries.into_iter().map(|entry| (RelPath::new(&entry.path), entry.stat)).collect();
        Some(Index { files, digest, shared_file })
    }

    /// Whether it tracks the path, or a file below it.
    pub fn tracks(&self, path: &RelPath) -> bool {
        self.files.contains_key(path) || path.below(&self.files).next().is_some()
    }
}

impl CachedStat {
    /// Git keeps the low 32 bits of each number.
    pub fn of(meta: &Metadata) -> CachedStat {
        CachedStat { mtime_secs: meta.mtime() as u32, mtime_nanos: meta.mtime_nsec() as u32, size: meta.len() as u32 }
    }
}

fn read_bytes(file: File) -> Option<Vec<u8>> {
    let mut start = [0; SIGNATURE.len()];
    file.read_exact_at(&mut start, 0).ok().filter(|()| start == *SIGNATURE)?;
    let mut bytes = Vec::new();
    file.take(MAX_INDEX_BYTES).read_to_end(&mut bytes).ok()?;
    Some(bytes)
}

/// Returns the entries, and the extension `link` of a split index.
fn parse(index: &[u8], id_bytes: usize) -> Option<(Vec<Entry>, Option<&[u8]>)> {
    let (version, rest) = index.strip_prefix(SIGNATURE)?.split_first()?;
    let (count, mut rest) = rest.split_first_chunk().filter(|_| (2..=4).contains(version))?;
    let mut entries = Vec::new();
    let mut path = Vec::new();
    let mut budget = MAX_INDEX_BYTES as usize;
    for _ in 0..u32::from_be_bytes(*count) {
        let flags = u16::from_be_bytes(*rest.get(STAT_BYTES + id_bytes..)?.first_chunk()?);
        let flags_end = STAT_BYTES + id_bytes + if flags & EXTENDED_FLAG == 0 { 2 } else { 4 };
        let mut start = flags_end;
        // Version 4 has no padding, and a varint replaces what the path shares with the previous one.
        if *version == 4 {
            start += rest.get(start..)?.iter().position(|byte| byte & 0x80 == 0)? + 1;
        }
        let end = start + rest.get(start..)?.iter().position(|byte| *byte == 0)?;
        let length = usize::from(flags & LENGTH_MASK);
        path.truncate(if *version == 4 { length.checked_sub(end - start)? } else { 0 });
        path.extend(&rest[start..end]);
        budget = budget.checked_sub(length).filter(|_| length == path.len())?;
        let field = |number: usize| u32::from_be_bytes(rest.as_chunks().0[number]);
        let stat = CachedStat {
            mtime_secs: field(MTIME_SECS_FIELD),
            mtime_nanos: field(MTIME_NANOS_FIELD),
            size: field(SIZE_FIELD),
        };
        let mut staged = [&field(MODE_FIELD).to_be_bytes(), &rest[STAT_BYTES..flags_end]].concat();
        staged[4 + id_bytes..][..2].copy_from_slice(&(flags & !LENGTH_MASK).to_be_bytes());
        entries.push(Entry { path: path.clone(), stat, stage: flags & STAGE_MASK, staged });
        rest = rest.get(if *version == 4 { end + 1 } else { (end + 1).next_multiple_of(8) }..)?;
    }
    // Extensions precede the checksum.
    let mut link = None;
    while rest.len() != id_bytes {
        let (size, body) = rest.get(4..)?.split_first_chunk()?;
        let (body, next) = body.split_at_checked(u32::from_be_bytes(*size) as usize)?;
        link = link.or(rest.starts_with(b"link").then_some(body));
        rest = next;
    }
    (link.is_some() || entries.iter().all(|entry| !entry.path.is_empty())).then_some((entries, link))
}

/// Applies a split index to its shared half. Two bitmaps give the shared entries that it deletes and replaces.
fn join(mut shared: Vec<Entry>, own: Vec<Entry>, mut bitmaps: &[u8]) -> Option<Vec<Entry>> {
    let deleted = take_bitmap(&mut bitmaps, shared.len())?;
    let mut own = own.into_iter();
    for position in take_bitmap(&mut bitmaps, shared.len())? {
        let old = shared.get_mut(position)?;
        *old = Entry { path: std::mem::take(&mut old.path), ..own.next()? };
    }
    let kept = shared.into_iter().enumerate().filter(|(position, _)| !deleted.contains(position));
    let mut entries = Vec::from_iter(kept.map(|(_, entry)| entry).chain(own));
    entries.sort_by(|one, other| (&one.path, one.stage).cmp(&(&other.path, other.stage)));
    Some(entries)
}

/// The set bits below `limit` in an EWAH bitmap: each header word gives a run of equal words, and counts the literal
/// words that follow.
fn take_bitmap(bytes: &mut &[u8], limit: usize) -> Option<BTreeSet<usize>> {
    let (count, rest) = bytes.get(4..)?.split_first_chunk()?;
    let (words, rest) = rest.split_at_checked((u32::from_be_bytes(*count) as usize).checked_mul(8)?)?;
    *bytes = rest.get(4..)?;
    let mut words = words.as_chunks().0.iter().map(|word| u64::from_be_bytes(*word));
    let mut bits = Vec::new();
    while let Some(header) = words.next().filter(|_| bits.len() < limit) {
        let run = ((header >> 1) as u32 as usize).saturating_mul(64);
        bits.extend(std::iter::repeat_n(header & 1 == 1, run.min(limit)));
        let literals = words.by_ref().take((header >> 33) as usize).take(limit.div_ceil(64));
        bits.extend(literals.flat_map(|word| (0..64).map(move |bit| (word >> bit) & 1 == 1)));
    }
    Some((0..bits.len().min(limit)).filter(|position| bits[*position]).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_index_format_gives_its_paths_and_a_digest_that_survives_a_refresh() {
        for (hash, version) in [("sha1", 2), ("sha1", 3), ("sha1", 4), ("sha256", 2), ("sha256", 4)] {
            let dir = tempfile::tempdir().unwrap();
            let index_after = |script: &str| {
                let output = std::process::Command::new("sh").args(["-ec", script]).current_dir(&dir).output().unwrap();
                assert!(output.status.success(), "{output:?}");
                std::fs::read(dir.path().join(".git/index")).unwrap()
            };
            let intent = if version > 2 { "-N" } else { "" };
            let bytes = index_after(&format!(
                "git init -q --object-format={hash}; mkdir d; touch ab d/one d/other
                git add d; git add {intent} ab; git update-index --index-version {version}"
            ));
            let parse = |bytes: &[u8]| Index::parse(bytes, &dir.path().join(".git/index"));
            let index = parse(&bytes).unwrap();
            assert_eq!(Vec::from_iter(index.files.into_keys()), ["ab", "d/one", "d/other"].map(RelPath::from));
            assert!((0..bytes.len()).all(|length| parse(&bytes[..length]).is_none()), "{hash} {version}");

            let refreshed = index_after("touch -d 2001-01-01 d/one; git status; git write-tree");
            assert!(refreshed != bytes && parse(&refreshed).unwrap().digest == index.digest);
            let mut digests = BTreeSet::from([index.digest]);
            for work in
                ["chmod +x d/one; git add d", "echo x >d/one; git add d", "git update-index --skip-worktree d/one"]
            {
                assert!(digests.insert(parse(&index_after(work)).unwrap().digest), "{work}");
            }
            index_after("mkdir m; touch $(seq -f m/%g 300); git add m; git config splitIndex.maxPercentChange 100");
            let split = index_after(
                "git update-index --split-index; git rm -qf m/1* m/7; echo x >new
                for file in m/2* m/9; do echo x >$file; done; git add m new",
            );
            let split = parse(&split).unwrap();
            let whole = parse(&index_after("git update-index --no-split-index")).unwrap();
            assert!(split.shared_file.is_some() && whole.shared_file.is_none());
            assert!(split.digest == whole.digest && split.files == whole.files, "{hash} {version}");
        }
    }
}
