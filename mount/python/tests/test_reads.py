"""Ranges: their bytes, their cost and their version."""

import os
import pickle
import random

import fsspec
import pytest
from fsspec.callbacks import Callback
from support import MIB, Traffic, noise

import kfs


def test_seeks_and_reads_match_the_content(fs, top):
    text = b"".join(b"line %d\n" % number for number in range(150_000))
    content = noise(3 * MIB) + text + bytes(2 * MIB) + noise(MIB + 7, seed=1)
    fs.pipe(f"{top}/file", content)
    choose = random.Random(1)
    with fs.open(f"{top}/file") as file:
        assert file.size == len(content)
        for _ in range(40):
            offset = file.seek(choose.randrange(len(content) + 100))
            # Several reads start a read-ahead, which the next seek cancels.
            for _ in range(choose.choice([1, 1, 6])):
                size = choose.choice([1, 5000, 70_000, 600_000])
                piece = file.read(size)
                assert piece == content[offset : offset + size]
                offset += len(piece)
        file.seek(3 * MIB)
        assert [file.readline(), next(file)] == [b"line 0\n", b"line 1\n"]
        file.seek(-5, os.SEEK_END)
        assert file.read(1 << 60) == content[-5:]
        file.seek(0)
        assert b"".join(iter(lambda: file.read(50_000), b"")) == content


def test_ranges_work_like_slices(fs, top):
    content, path = noise(MIB + 10), f"{top}/file"
    fs.pipe(path, content)
    bounds = [None, 0, 7, MIB, 2 * MIB, -1, -9, -2 * MIB]
    starts, ends = zip(*[(start, end) for start in bounds for end in bounds], strict=True)
    expected = [content[start:end] for start, end in zip(starts, ends, strict=True)]
    assert fs.cat_ranges([path] * len(starts), list(starts), list(ends)) == expected


def test_each_file_of_a_batch_has_its_own_error(fs, top):
    good, missing = f"{top}/good", f"{top}/none"
    fs.pipe(good, b"x")
    assert [type(result) for result in fs.cat_ranges([missing, good, top], 0, None)] == [
        FileNotFoundError,
        bytes,
        IsADirectoryError,
    ]
    assert fs.cat([good, missing], on_error="omit") == {good: b"x"}
    assert isinstance(fs.cat([good, missing], on_error="return")[missing], FileNotFoundError)
    with pytest.raises(FileNotFoundError):
        fs.cat([good, missing])


def test_a_small_range_downloads_only_part_of_a_chunk(fs, top):
    content = noise(4 * MIB)
    fs.pipe(f"{top}/file", content)
    traffic = Traffic(fs)
    assert fs.cat_file(f"{top}/file", MIB + 99, MIB + 199) == content[MIB + 99 : MIB + 199]
    assert 100 < traffic["bytes_received"] < 100_000


def test_many_small_files_share_requests(fs, top):
    files = {f"{top}/a/b/{number}": noise(1000, seed=number) for number in range(200)}
    fs.pipe(files)
    traffic = Traffic(fs)
    assert fs.cat(list(files)) == files
    assert traffic["data_segs_out"] < len(files)


def test_an_open_file_keeps_its_version(fs, top):
    path, old = f"{top}/file", noise(2 * MIB)
    fs.pipe(path, old)
    with fs.open(path) as file:
        start = file.read(10)
        fs.pipe(path, noise(2 * MIB, seed=1))
        assert start + file.read() == old
        assert file.details["content_id"] != fs.ukey(path)


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_read_keeps_its_version_or_fails(dev, fs, top, is_replaced):
    # More extents than an open file knows at first.
    path, offsets = f"{top}/file", range(0, 300 * MIB, MIB)
    with open(f"{dev.mount}{path}", "wb", buffering=0) as local:
        for offset in offsets:
            os.pwrite(local.fileno(), b"1", offset)
        os.fsync(local.fileno())

    with fs.open(path) as file:
        assert file.read(1) == b"1"
        if is_replaced:
            fs.pipe(path, b"2")
            file.seek(offsets[-1])
            assert file.read(1) == b"1"
            return
        with open(f"{dev.mount}{path}", "r+b", buffering=0) as local:
            os.pwrite(local.fileno(), b"2", offsets[-1])
            os.fsync(local.fileno())
        for _ in range(2):
            file.seek(offsets[-1])
            with pytest.raises(kfs.FileChangedError):
                file.read(1)


@pytest.mark.parametrize("cache", ["simplecache", "filecache"])
def test_fsspecs_file_caches_keep_a_copy(fs, top, tmp_path, cache):
    fs.pipe(f"{top}/file", b"x")
    with fsspec.open(f"{cache}::kfs://{top}/file", **{cache: {"cache_storage": str(tmp_path)}}) as file:
        assert file.read() == b"x"
    assert b"x" in [path.read_bytes() for path in tmp_path.iterdir()]


def test_a_failed_get_keeps_the_local_file(fs, top, tmp_path):
    class Failing(Callback):
        def relative_update(self, inc=1):
            raise KeyError

    fs.pipe(f"{top}/file", b"new")
    (tmp_path / "file").write_bytes(b"old")
    with pytest.raises(KeyError):
        fs.get_file(f"{top}/file", tmp_path / "file", callback=Failing())
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [b"old"]


def test_blockcache_is_refused(fs, top):
    fs.pipe(f"{top}/file", b"x")
    with pytest.raises(OSError, match="use filecache"), fsspec.open(f"blockcache::kfs://{top}/file"):
        pass
    with fs.open(f"{top}/file", cache_type="none") as file:
        assert file.read() == b"x"


def test_a_pickled_file_reads_the_same_version_or_raises(fs, top):
    fs.pipe(f"{top}/file", b"headbody")
    with fs.open(f"{top}/file") as file, fs.open(f"{top}/file", at="now") as past:
        file.read(4)
        pickled, pickled_past = pickle.dumps(file), pickle.dumps(past)
    assert os.environ["KFS_CONFIG"].encode() not in pickled
    assert pickle.loads(pickled).read() == b"body"
    fs.pipe(f"{top}/file", b"replaced")
    assert pickle.loads(pickled_past).read() == b"headbody"
    copy = pickle.loads(pickled)
    with pytest.raises(kfs.FileChangedError):
        copy.read()


def test_get_keeps_holes(fs, top, tmp_path):
    content = bytes(5 << 20) + b"middle" + bytes((6 << 20) - 6)
    fs.pipe(f"{top}/sparse", content)
    fs.get(f"{top}/sparse", str(tmp_path / "sparse"))
    assert (tmp_path / "sparse").read_bytes() == content
    assert (tmp_path / "sparse").stat().st_blocks * 512 < 1 << 20
