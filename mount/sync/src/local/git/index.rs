//! Reads git's index: the files that a repository tracks, and what it has staged for them.

use crate::local::disk;
use crate::model::{Hash, Node, RelPath, hash};
use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

pub const MAX_INDEX_BYTES: u64 = 32 << 20;
const SIGNATURE: &[u8; 7] = b"DIRC\0\0\0";
/// An entry starts with ten numbers from `stat`, then has an object id, flags and the path.
const STAT_BYTES: usize = 40;
const MTIME_SECS_FIELD: usize = 2;
const MTIME_NANOS_FIELD: usize = 3;
const MODE_FIELD: usize = 6;
const SIZE_FIELD: usize = 9;
const OBJECT_ID_BYTES: [usize; 2] = [20, 32];
const EXTENDED_FLAG: u16 = 0x4000;
const LENGTH_MASK: usize = 0xfff;

pub struct Index {
    pub files: BTreeMap<RelPath, CachedStat>,
    /// Covers the paths, modes, objects and flags. A refresh, as by `git status`, changes only the cached rest.
    pub digest: Hash,
}

/// The file that git has last found equal to an entry.
#[derive(PartialEq, Eq)]
pub struct CachedStat {
    mtime_secs: u32,
    mtime_nanos: u32,
    size: u32,
}

impl Index {
    /// `None` if the file is missing, too large, split in two, or no index.
    pub fn read(file: &Path) -> Option<Index> {
        Index::read_from(disk::open(file).ok()?)
    }

    /// The digest of the file that is synced as `path`, if that is an index and `file` is still as in `node`.
    pub fn digest_of(path: &RelPath, file: &Path, node: Node) -> Option<Hash> {
        if !path.may_be_git_index() {
            return None;
        }
        let file = disk::open(file).ok()?;
        let is_same = node.matches(Node::local(&file.metadata().ok()?));
        is_same.then(|| Some(Index::read_from(file)?.digest))?
    }

    /// The index does not name its hash function. With the wrong one, its parts do not have their stated lengths.
    pub fn parse(bytes: &[u8]) -> Option<Index> {
        OBJECT_ID_BYTES.into_iter().find_map(|id_bytes| parse(bytes, id_bytes))
    }

    /// Whether it tracks the path, or a file below it.
    pub fn tracks(&self, path: &RelPath) -> bool {
        self.files.contains_key(path) || path.below(&self.files).next().is_some()
    }

    fn read_from(file: File) -> Option<Index> {
        let mut start = [0; SIGNATURE.len()];
        file.read_exact_at(&mut start, 0).ok().filter(|()| start == *SIGNATURE)?;
        let mut bytes = Vec::new();
        file.take(MAX_INDEX_BYTES).read_to_end(&mut bytes).ok()?;
        Index::parse(&bytes)
    }
}

impl CachedStat {
    /// Git keeps the low 32 bits of each number.
    pub fn of(meta: &Metadata) -> CachedStat {
        CachedStat { mtime_secs: meta.mtime() as u32, mtime_nanos: meta.mtime_nsec() as u32, size: meta.len() as u32 }
    }
}

fn parse(index: &[u8], id_bytes: usize) -> Option<Index> {
    let (version, rest) = index.strip_prefix(SIGNATURE)?.split_first()?;
    let (count, mut rest) = rest.split_first_chunk().filter(|_| (2..=4).contains(version))?;
    let mut files = Vec::new();
    let mut staged = Vec::new();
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
        let length = usize::from(flags) & LENGTH_MASK;
        path.truncate(if *version == 4 { length.checked_sub(end - start)? } else { 0 });
        path.extend(&rest[start..end]);
        budget = budget.checked_sub(length).filter(|_| length > 0 && length == path.len())?;
        let field = |number: usize| u32::from_be_bytes(rest.as_chunks().0[number]);
        let stat = CachedStat {
            mtime_secs: field(MTIME_SECS_FIELD),
            mtime_nanos: field(MTIME_NANOS_FIELD),
            size: field(SIZE_FIELD),
        };
        files.push((RelPath::new(&path), stat));
        staged.extend([&field(MODE_FIELD).to_be_bytes(), &rest[STAT_BYTES..flags_end], &path].concat());
        rest = rest.get(if *version == 4 { end + 1 } else { (end + 1).next_multiple_of(8) }..)?;
    }
    // Extensions precede the checksum. A split index has `link`, and keeps its other entries in a second file.
    while rest.len() != id_bytes {
        let (size, body) = rest.get(4..)?.split_first_chunk().filter(|_| !rest.starts_with(b"link"))?;
        rest = body.get(u32::from_be_bytes(*size) as usize..)?;
    }
    Some(Index { files: files.into_iter().collect(), digest: hash(&staged) })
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
            let index = Index::parse(&bytes).unwrap();
            assert_eq!(Vec::from_iter(index.files.into_keys()), ["ab", "d/one", "d/other"].map(RelPath::from));
            assert!((0..bytes.len()).all(|length| Index::parse(&bytes[..length]).is_none()), "{hash} {version}");

            let refreshed = index_after("touch -d 2001-01-01 d/one; git status; git write-tree");
            assert!(refreshed != bytes && Index::parse(&refreshed).unwrap().digest == index.digest);
            let mut digests = std::collections::BTreeSet::from([index.digest]);
            for work in
                ["chmod +x d/one; git add d", "echo x >d/one; git add d", "git update-index --skip-worktree d/one"]
            {
                assert!(digests.insert(Index::parse(&index_after(work)).unwrap().digest), "{work}");
            }
            assert!(Index::parse(&index_after("git update-index --split-index")).is_none());
        }
    }
}
