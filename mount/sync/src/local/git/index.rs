//! Reads git's index: the files that a repository tracks, and what it has staged for them.

mod bounds;

use crate::local::{Disk, disk};
use crate::model::{Hash, Node, RelPath, hash};
use gix_index::entry::Flags;
use gix_index::extension::link::Bitmaps;
use gix_index::hash::Kind;
use gix_index::{Entry, State};
use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

pub const MAX_INDEX_BYTES: u64 = 32 << 20;
pub const SHARED_INDEX: &str = "sharedindex.";
const SIGNATURE: &[u8; 7] = b"DIRC\0\0\0";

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

/// An entry with its path, which is empty if it replaces an entry of the shared index.
type Named<'a> = (&'a [u8], &'a Entry);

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
        let own = [Kind::Sha1, Kind::Sha256].into_iter().find_map(|kind| decode(bytes, kind))?;
        let shared;
        let mut shared_file = None;
        let mut entries = named(&own);
        if let Some(link) = own.link() {
            let path = shared_file.insert(file.with_file_name(format!("{SHARED_INDEX}{}", link.shared_index_checksum)));
            shared = decode(&read_bytes(disk::open(path).ok()?)?, own.object_hash())?;
            entries = join(named(&shared), entries, link.bitmaps.as_ref()?)?;
        }
        let digest = hash(&Vec::from_iter(entries.iter().flat_map(staged)));
        let files =
            entries.into_iter().map(|(path, entry)| (RelPath::new(path), CachedStat::in_entry(entry))).collect();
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

    fn in_entry(Entry { stat, .. }: &Entry) -> CachedStat {
        CachedStat { mtime_secs: stat.mtime.secs, mtime_nanos: stat.mtime.nsecs, size: stat.size }
    }
}

fn read_bytes(file: File) -> Option<Vec<u8>> {
    let mut start = [0; SIGNATURE.len()];
    file.read_exact_at(&mut start, 0).ok().filter(|()| start == *SIGNATURE)?;
    let mut bytes = Vec::new();
    file.take(MAX_INDEX_BYTES).read_to_end(&mut bytes).ok()?;
    Some(bytes)
}

fn decode(bytes: &[u8], kind: Kind) -> Option<State> {
    let bytes = bounds::essentials(bytes, kind.len_in_bytes())?;
    let (state, _) = State::from_bytes(&bytes, SystemTime::UNIX_EPOCH.into(), kind, Default::default()).ok()?;
    (state.link().is_some() || named(&state).iter().all(|(path, _)| !path.is_empty())).then_some(state)
}

fn named(state: &State) -> Vec<Named<'_>> {
    state.entries().iter().map(|entry| (&**entry.path(state), entry)).collect()
}

/// The mode, object, flags and path. Folders have stored digests of exactly these bytes.
fn staged((path, entry): &Named) -> Vec<u8> {
    let flags = entry.flags.bits().to_be_bytes();
    let (extended, basic) = flags.split_at(2);
    let extended = if entry.flags.contains(Flags::EXTENDED) { extended } else { &[] };
    [&entry.mode.bits().to_be_bytes(), entry.id.as_bytes(), basic, extended, path, &[0]].concat()
}

/// Applies a split index to its shared half. gix does that only for files, but a remote version has none.
fn join<'a>(shared: Vec<Named<'a>>, own: Vec<Named<'a>>, bitmaps: &Bitmaps) -> Option<Vec<Named<'a>>> {
    let mut slots = Vec::from_iter(shared.into_iter().map(Some));
    let mut own = own.into_iter();
    bitmaps.replace.for_each_set_bit(|position| {
        slots.get_mut(position)?.as_mut()?.1 = own.next()?.1;
        Some(())
    })?;
    bitmaps.delete.for_each_set_bit(|position| slots.get_mut(position)?.take().map(drop))?;
    let mut entries = Vec::from_iter(slots.into_iter().flatten().chain(own));
    entries.sort_by_key(|(path, entry)| (*path, entry.stage_raw()));
    Some(entries)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn the_digest_is_that_of_earlier_releases() {
        let dir = tempfile::tempdir().unwrap();
        let script = "git init -q; touch a b; git add a; git add -N b";
        assert!(crate::simulation::shell(dir.path(), dir.path(), script).status().unwrap().success());
        let empty_blob = Kind::Sha1.empty_blob();
        let entry = |flags_and_path: &[u8]| [b"\0\0\x81\xa4", empty_blob.as_bytes(), flags_and_path].concat();
        let expected = hash(&[entry(b"\0\0a\0"), entry(b"\x40\0\x20\0b\0")].concat());
        assert_eq!(Index::read(&dir.path().join(".git/index")).unwrap().digest, expected);
    }

    #[test]
    fn an_index_that_would_exhaust_memory_or_the_stack_is_harmless() {
        let parse = |count: u32, rest: &[u8]| {
            Index::parse(&[b"DIRC\0\0\0\x04", &count.to_be_bytes()[..], rest, &[0; 20]].concat(), "index".as_ref())
        };
        // Each entry keeps the whole path of the one before.
        let entry = |added: &[u8]| [&[0; 63], added, &[0]].concat();
        let repeats = |count| [entry(&vec![b'a'; 1 << 20]), entry(b"a").repeat(count)].concat();
        assert_eq!(parse(3, &repeats(2)).unwrap().files.len(), 3);
        assert!(parse(400_001, &repeats(400_000)).is_none());

        let trees = b"a\0-1 1\n".repeat(1 << 20);
        let extension = [b"TREE", &(trees.len() as u32).to_be_bytes()[..], &trees].concat();
        assert_eq!(parse(1, &[entry(b"a"), extension].concat()).unwrap().files.len(), 1);
    }

    #[test]
    fn every_index_format_gives_its_paths_and_a_digest_that_survives_a_refresh() {
        for (hash, version) in [("sha1", 2), ("sha1", 3), ("sha1", 4), ("sha256", 2), ("sha256", 4)] {
            let dir = tempfile::tempdir().unwrap();
            let index_after = |script: &str| {
                let output = crate::simulation::shell(dir.path(), dir.path(), script).output().unwrap();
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
