"""Versions, past trees and finished files."""

import errno
import pickle
from datetime import UTC, datetime

import fsspec
import pytest
from support import BOUND_SECS, run

import kfs


def test_each_version_opens_by_its_id(fs, top):
    path = f"{top}/file"
    for content in (b"one", b"three"):
        fs.pipe(path, content)
        fs.versions(path)
    fs.rm(path)
    versions = fs.versions(path)
    assert [(version.info["size"], version.author.user) for version in versions] == [(3, "alice"), (5, "alice")]
    assert [fs.cat(path, at=version.id) for version in versions] == [b"one", b"three"]
    with fs.open(path, "r", at=versions[0].id) as file:
        assert file.read() == "one"


def test_a_snapshot_is_a_read_only_tree(fs, top, tmp_path):
    old = {f"{top}/a": b"a", f"{top}/d/b": b"b"}
    fs.pipe(old)
    run("kfs", "snapshot", "create", "python-tree")
    fs.rm(f"{top}/d", recursive=True)
    fs.pipe({f"{top}/a": b"changed", f"{top}/new": b""})
    past = fs.at("python-tree")
    assert past.cat(top, recursive=True) == old
    past.get(f"{top}/", tmp_path, recursive=True)
    assert (tmp_path / "d/b").read_bytes() == b"b"
    with fsspec.open(f"kfs://{top}/a", at="python-tree") as file:
        assert file.read() == b"a"
    for change in (past.rm, past.touch, past.mkdir, lambda path: past.mv(path, top), lambda path: past.cp(path, top)):
        with pytest.raises(OSError) as raised:
            change(f"{top}/a")
        assert raised.value.errno == errno.EROFS


@pytest.mark.parametrize("is_relative", [False, True])
def test_a_time_keeps_its_meaning_in_a_pickle(fs, top, is_relative):
    fs.pipe(f"{top}/file", b"old")
    past = fs.at("now" if is_relative else datetime.now(UTC))
    fs.pipe(f"{top}/file", b"new")
    assert past.cat(f"{top}/file") == pickle.loads(pickle.dumps(past)).cat(f"{top}/file") == b"old"
    assert past != fs.at("now")


@pytest.mark.parametrize("when", ["no-such-snapshot", "@999999", "2001-01-01"])
def test_a_missing_version_is_not_a_missing_file(fs, top, when):
    with pytest.raises(kfs.ExpiredError, match="History is available"):
        fs.at(when).exists(top)


def test_finished_files_resume_from_a_cursor(dev, fs, top):
    with fs.finished_files(top, timeout=BOUND_SECS) as files, open(f"{dev.mount}{top}/slow", "wb", 0) as slow:
        slow.write(b"half")
        fs.pipe(f"{top}/first", b"1")
        first = next(files)
        assert (first.path, first.author.user, first.cursor) == (f"{top}/first", "alice", files.cursor)
    assert list(files) == []
    fs.pipe(f"{top}/d/second", b"2")
    with fs.finished_files(top, first.cursor, timeout=BOUND_SECS) as files:
        assert {next(files).path, next(files).path} == {f"{top}/slow", f"{top}/d/second"}


def test_finished_files_continue_after_a_timeout_and_a_lost_child(fs, top):
    with fs.finished_files(top, timeout=0) as files:
        assert list(files) == []
        fs.disconnect()
        fs.pipe(f"{top}/file", b"")
        with pytest.raises(ConnectionError):
            next(files)
        while (file := next(files, None)) is None:
            pass
    assert file.path == f"{top}/file"


def test_a_bad_cursor_is_refused(fs, top):
    with pytest.raises(kfs.ExpiredError):
        next(fs.finished_files(top, "1-0000000000000001", BOUND_SECS))
    with pytest.raises(OSError, match="not a cursor"):
        fs.finished_files(top, "yesterday")
