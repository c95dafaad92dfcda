//! Ranged reads, copies, walks and past trees.

use super::{kind, new_user};
use crate::shared;
use harness::tree::Random;
use mount::ErrorKind;
use proto::chunk::CHUNK_BYTES;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

const CHUNK: u64 = CHUNK_BYTES as u64;

#[test]
fn ranges_of_raw_compressed_and_missing_chunks_have_the_files_bytes() {
    let kfs = new_user("library-ranges");
    let text = Vec::from_iter((0u32..).flat_map(|line| format!("line {line}\n").into_bytes()).take(CHUNK_BYTES));
    let content = [Random::new(1).bytes(CHUNK_BYTES), text, vec![0; CHUNK_BYTES], Random::new(2).bytes(99)].concat();
    kfs.write("/file", &content).unwrap();
    let (file, size) = (kfs.open_file("/file").unwrap(), content.len() as u64);
    assert_eq!(file.metadata(), kfs.metadata("/file").unwrap());
    let bounds = [0, 1, 70_000, CHUNK - 1, CHUNK + 9, CHUNK + 70_000, 2 * CHUNK + 5, size - 1, size, u64::MAX];
    for (index, start) in bounds.into_iter().enumerate() {
        for &end in &bounds[index..] {
            let expected = &content[start.min(size) as usize..end.min(size) as usize];
            assert!(file.read_range(start..end).unwrap() == expected, "{start}..{end}");
        }
    }
    assert_eq!(kind(kfs.open_file("/")), ErrorKind::IsADirectory);
    assert_eq!(kind(kfs.open_file("/no")), ErrorKind::NotFound);
}

#[test]
fn an_open_file_never_returns_another_version() {
    // More extents than the first page has.
    const EXTENTS: u64 = 300;
    let kfs = new_user("library-pinned");
    let mount = shared().mount("library-pinned").unwrap();
    let local = File::create(mount.join("file")).unwrap();
    let fill = |byte: u8| {
        (0..EXTENTS).for_each(|index| local.write_all_at(&[byte], index * 2 * CHUNK).unwrap());
        local.sync_all().unwrap();
    };
    fill(1);
    let (file, last) = (kfs.open_file("/file").unwrap(), (EXTENTS - 1) * 2 * CHUNK);
    fill(2);
    assert!(matches!(file.read_range(0..1).as_deref().map_err(mount::Error::kind), Ok([1]) | Err(ErrorKind::Changed)));
    assert_eq!(kind(file.read_range(last..last + 1)), ErrorKind::Changed);
    assert_ne!(file.metadata().content_id, kfs.metadata("/file").unwrap().content_id);
    assert_eq!(kfs.open_file("/file").unwrap().read_range(last..last + 1).unwrap(), [2]);
}

#[test]
fn each_of_many_ranges_has_its_own_result() {
    let kfs = new_user("library-batch");
    kfs.create_dir_all("/dir").unwrap();
    kfs.write("/dir/a", "first").unwrap();
    kfs.write("/b", "second").unwrap();
    let ranges = [("/dir/a", 1..3), ("/no/a", 0..1), ("/b", 0..u64::MAX), ("/dir", 0..1), ("/dir/a", 9..10)];
    let results = kfs.read_ranges(&ranges).unwrap().into_iter();
    let results = Vec::from_iter(results.map(|result| result.map_err(|error| error.kind())));
    let text = |text: &str| Ok(text.as_bytes().to_vec());
    assert_eq!(results, [text("ir"), Err(ErrorKind::NotFound), text("second"), Err(ErrorKind::IsADirectory), text("")]);
}

#[test]
fn a_copy_replaces_its_target_and_is_independent_of_its_source() {
    let kfs = new_user("library-copy");
    let content = Random::new(3).bytes(CHUNK_BYTES + 1);
    kfs.write("/source", &content).unwrap();
    kfs.write("/target", "old").unwrap();
    kfs.copy("/source", "/target").unwrap();
    kfs.remove("/source").unwrap();
    assert_eq!(kind(kfs.copy("/source", "/target")), ErrorKind::NotFound);
    assert_eq!(kind(kfs.copy("/", "/target")), ErrorKind::IsADirectory);
    assert_eq!(kind(kfs.copy("/target", "/")), ErrorKind::IsADirectory);
    assert!(kfs.read("/target").unwrap() == content);
}

#[test]
fn a_view_shows_the_tree_of_a_snapshot_or_a_version() {
    let kfs = new_user("library-view");
    kfs.create_dir_all("/a/b").unwrap();
    kfs.write("/a/b/file", "one").unwrap();
    shared().kfs("library-view", &["snapshot", "create", "first"]).finish().unwrap();
    let version = kfs.versions("/a/b/file").unwrap().remove(0);
    kfs.remove_all("/a/b").unwrap();
    kfs.write("/a/new", "two").unwrap();

    let paths = |found: Vec<(PathBuf, _)>| Vec::from_iter(found.into_iter().map(|(path, _)| path));
    assert_eq!(paths(kfs.walk("/", usize::MAX).unwrap()), ["/a", "/a/new"].map(PathBuf::from));
    let past = kfs.at("first");
    assert_eq!(paths(past.walk("/", usize::MAX).unwrap()), ["/a", "/a/b", "/a/b/file"].map(PathBuf::from));
    assert_eq!(paths(past.walk("/a", 1).unwrap()), [PathBuf::from("/a/b")]);
    assert_eq!(kind(past.metadata("/a/new")), ErrorKind::NotFound);
    assert_eq!(kfs.at(&version.id).open_file("/a/b/file").unwrap().read_range(1..9).unwrap(), b"ne");
    assert_eq!(kind(kfs.at("no-such-snapshot").list("/")), ErrorKind::Expired);
}
