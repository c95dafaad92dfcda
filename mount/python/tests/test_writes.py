"""A path has its old content or all of the new."""

import errno
import gc
import gzip
import os
import signal

import fsspec
import pytest
from support import MIB, Traffic, child_pid, noise, peak_memory, start_python, wait_until

import kfs

OPENERS = {
    "binary": lambda fs, path: fs.open(path, "wb"),
    "text": lambda fs, path: fs.open(path, "w"),
    "gzip": lambda fs, path: fs.open(path, "wb", compression="gzip"),
    "gzip text": lambda fs, path: fs.open(path, "wt", compression="gzip"),
    "url": lambda fs, path: fsspec.open(f"kfs://{path}", "wb"),
    "url text": lambda fs, path: fsspec.open(f"kfs://{path}", "w"),
    "url gzip text": lambda fs, path: fsspec.open(f"kfs://{path}", "w", compression="gzip"),
}


@pytest.fixture
def path(fs, top):
    fs.pipe(f"{top}/file", b"old")
    return f"{top}/file"


@pytest.mark.parametrize("kind", OPENERS)
def test_a_file_appears_when_it_is_closed(fs, path, kind):
    with OPENERS[kind](fs, path) as file:
        file.write("new" if "text" in kind else b"new")
        file.flush()
        assert fs.cat(path) == b"old"
    assert (gzip.decompress if "gzip" in kind else bytes)(fs.cat(path)) == b"new"


@pytest.mark.filterwarnings("ignore::kfs.DiscardedWarning")
@pytest.mark.parametrize("kind", OPENERS)
def test_an_exception_keeps_the_old_file(fs, path, kind):
    with pytest.raises(KeyError), OPENERS[kind](fs, path) as file:
        file.write("new" if "text" in kind else b"new")
        raise KeyError
    assert fs.cat(path) == b"old"


@pytest.mark.parametrize("kind", OPENERS)
def test_a_forgotten_close_keeps_the_old_file_and_warns(fs, path, kind):
    file = OPENERS[kind](fs, path)
    file = file.open() if "url" in kind else file
    file.write("new" if "text" in kind else b"new")
    with pytest.warns(kfs.DiscardedWarning, match="never closed"):
        del file
        gc.collect()
    assert fs.cat(path) == b"old"


def test_only_an_exception_since_the_open_prevents_publishing(fs, path):
    discarded, committed = fs.open(path, "wb"), fs.open(f"{path}-committed", "wb")
    try:
        raise KeyError
    except KeyError:
        fs.write_text(f"{path}-fallback", "x")
        committed.commit()
        with pytest.warns(kfs.DiscardedWarning, match="KeyError"):
            discarded.close()
    assert fs.cat(f"{path}*") == {path: b"old", f"{path}-committed": b"", f"{path}-fallback": b"x"}


def test_a_discarded_upload_leaves_nothing(dev, fs, top, path):
    with fs.open(path, "wb") as file:
        file.write(noise(4 * MIB))
        wait_until(lambda: len(os.listdir(f"{dev.mount}{top}")) == 2)
        assert fs.ls(top, detail=False) == [path]
        file.discard()
    wait_until(lambda: os.listdir(f"{dev.mount}{top}") == ["file"])
    with pytest.raises(OSError, match="discarded"):
        file.commit()
    assert fs.cat(path) == b"old"


def test_only_one_exclusive_writer_wins(fs, top):
    first, second = fs.open(f"{top}/lock", "xb"), fs.open(f"{top}/lock", "xb")
    first.write(b"first")
    first.close()
    with pytest.raises(FileExistsError):
        second.close()
    assert fs.cat(f"{top}/lock") == b"first"


def test_a_transaction_publishes_at_its_end(fs, path):
    with pytest.raises(KeyError), fs.transaction:
        fs.pipe(path, b"lost")
        raise KeyError
    with fs.transaction:
        fs.pipe(path, b"new")
        assert fs.cat(path) == b"old"
    assert fs.cat(path) == b"new"


def test_a_full_quota_keeps_the_old_file(guest):
    guest.pipe("/file", b"old")
    file = guest.open("/file", "wb")
    with pytest.raises(OSError) as raised:
        for seed in range(200):
            file.write(noise(MIB, seed))
    assert raised.value.errno == errno.EDQUOT
    with pytest.raises(OSError, match="quota"):
        file.close()
    assert guest.cat("/file") == b"old"
    guest.pipe("/file", noise(MIB))
    assert guest.size("/file") == MIB


def test_the_upload_of_a_killed_child_does_not_block_the_quota(guest):
    guest.pipe("/file", b"")
    upload, traffic = guest.open("/file", "wb"), Traffic(guest)
    upload.write(noise(3 * MIB))
    upload.flush()
    wait_until(lambda: traffic["bytes_sent"] > 2 * MIB)
    os.kill(child_pid(guest), signal.SIGKILL)
    with pytest.raises(ConnectionError):
        upload.close()
    guest.pipe("/file", noise(3 * MIB, 1))
    assert guest.size("/file") == 3 * MIB
    guest.rm("/file")


def test_memory_does_not_grow_with_the_file(top):
    code = """
        def write(megabytes):
            with fs.open(sys.argv[1], "wb") as file:
                for _ in range(megabytes):
                    file.write(os.urandom(1 << 20))
            print(child_pid())
            input()
        write(48)
        write(176)
    """
    with start_python(code, f"{top}/file") as process:
        peaks = []
        for _ in range(2):
            peaks.append(peak_memory(int(process.stdout.readline())) + peak_memory(process.pid))
            print(file=process.stdin, flush=True)
    assert peaks[1] - peaks[0] < 64 * MIB
