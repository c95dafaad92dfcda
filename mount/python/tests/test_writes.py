"""A path has its old content or all of the new."""

import contextlib
import errno
import gzip
import os
import pickle
import random
import re
import signal
import wave
import zipfile
from concurrent.futures import ThreadPoolExecutor

import fsspec
import pytest
from support import MIB, Traffic, child_pid, noise, peak_memory, run, start_python, wait_until

import kfs

OPENERS = {
    "binary": lambda fs, path: fs.open(path, "wb"),
    "text": lambda fs, path: fs.open(path, "w"),
    "gzip": lambda fs, path: fs.open(path, "wb", compression="gzip"),
    "gzip text": lambda fs, path: fs.open(path, "wt", compression="gzip"),
    "url": lambda fs, path: fsspec.open(f"kfs://{path}", "wb", **fs.storage_options),
    "url text": lambda fs, path: fsspec.open(f"kfs://{path}", "w", **fs.storage_options),
    "url gzip text": lambda fs, path: fsspec.open(f"kfs://{path}", "w", compression="gzip", **fs.storage_options),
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
def test_a_forgotten_close_publishes(fs, path, kind):
    file = OPENERS[kind](fs, path)
    file = file.open() if "url" in kind else file
    file.write("new" if "text" in kind else b"new")
    del file
    assert (gzip.decompress if "gzip" in kind else bytes)(fs.cat(path)) == b"new"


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


@pytest.mark.parametrize("is_block", [True, False])
def test_a_failed_commit_ends_the_transaction(fs, top, is_block):
    with pytest.raises(FileExistsError), fs.transaction if is_block else contextlib.nullcontext():
        if not is_block:
            fs.start_transaction()
        fs.pipe(f"{top}/before", b"published")
        fs.pipe_file(f"{top}/taken", b"refused", mode="create")
        fs.pipe(f"{top}/after", b"discarded")
        run("kfs", "put", "/dev/null", f"{top}/taken")
        if not is_block:
            fs.end_transaction()
    fs.pipe(f"{top}/later", b"1")
    with fsspec.open(f"kfs://{top}/url", "wb") as file:
        file.write(b"2")
    with fs.transaction:
        fs.pipe(f"{top}/next", b"3")
    stored = {name.removeprefix(f"{top}/"): content for name, content in fs.cat(f"{top}/*").items()}
    assert stored == {"before": b"published", "taken": b"", "later": b"1", "url": b"2", "next": b"3"}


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


def test_a_transaction_covers_urls_but_not_other_threads(fs, top, path):
    with pytest.raises(KeyError), fs.transaction:
        with fsspec.open(f"kfs://{path}", "w") as file:
            file.write("lost")
        with fs.open(path, "r+b") as file:
            file.write(b"lost")
        with ThreadPoolExecutor(1) as pool:
            pool.submit(lambda: fsspec.filesystem("kfs").pipe(f"{top}/unrelated", b"x")).result()
        raise KeyError
    assert fs.cat(f"{top}/*") == {path: b"old", f"{top}/unrelated": b"x"}
    with fs.transaction:
        for line in "12":
            with fsspec.open(f"kfs://{path}", "a") as file:
                file.write(line)
        assert fs.cat(path) == b"old"
    assert fs.cat(path) == b"old12"


def test_an_append_transfers_and_counts_only_the_new_content(guest):
    old = noise(3 * MIB)
    guest.pipe("/file", old)
    traffic = Traffic(guest)
    for tail in (b"one", b"", bytes(5), noise(70_000)):
        with guest.open("/file", "ab") as file:
            assert file.tell() == len(old)
            file.write(tail)
        old += tail
    assert traffic["bytes_sent"] + traffic["bytes_received"] < MIB / 4
    assert guest.cat("/file") == old
    guest.rm("/file")


def test_appended_text_has_one_byte_order_mark(fs, top):
    for line in "ab":
        with fs.open(f"{top}/file", "a", encoding="utf-8-sig") as file:
            file.write(line)
    assert fs.cat(f"{top}/file") == "ab".encode("utf-8-sig")


@pytest.mark.parametrize("mode", ["w", "x", "a"])
def test_new_text_has_a_byte_order_mark_and_a_position(fs, top, mode):
    with fs.open(f"{top}/file", mode, encoding="utf-16") as file:
        file.write("a")
        assert file.tell() == 4
    assert fs.cat(f"{top}/file") == "a".encode("utf-16")


def test_appends_that_create_one_file_all_arrive(fs, top):
    files = [fs.open(f"{top}/new", "ab") for _ in range(3)]
    for number, file in enumerate(files):
        file.write(b"%d" % number)
        file.close()
    assert fs.cat(f"{top}/new") == b"012"


def test_concurrent_appends_all_arrive(dev, fs, top, path):
    files = [fs.open(path, "ab") for _ in range(6)]
    with open(f"{dev.mount}{path}", "ab", buffering=0) as mounted:
        for number, file in enumerate(files):
            file.write(b" %d" % number)
        with ThreadPoolExecutor(6) as pool:
            list(pool.map(kfs.Writer.close, files))
        mounted.write(b" mount")
        os.fsync(mounted.fileno())
    assert sorted(fs.cat(path).split()) == [b"0", b"1", b"2", b"3", b"4", b"5", b"mount", b"old"]
    with pytest.raises(KeyError), fs.open(f"{top}/new", "ab") as file:
        file.write(b"lost")
        raise KeyError
    fs.open(f"{top}/new", "ab").close()
    assert (fs.cat(f"{top}/new"), fs.info(f"{top}/new")["mode"]) == (b"", 0o100644)


#: Each takes an extent, and one write takes 255.
BLOCK = b"x" + bytes(MIB // 2 - 1)


@pytest.mark.ci
def test_a_large_append_keeps_the_file_that_a_mount_has_open(dev, fs, path):
    with open(f"{dev.mount}{path}", "ab", buffering=0) as mounted:
        with fs.open(path, "ab") as file:
            file.writelines([BLOCK] * 255 + [bytes(MIB)] + [BLOCK] * 260 + [bytes(MIB)])
        mounted.write(b"mount")
        os.fsync(mounted.fileno())
    assert fs.cat(path) == b"".join([b"old", BLOCK * 255, bytes(MIB), BLOCK * 260, bytes(MIB), b"mount"])


@pytest.mark.ci
def test_of_two_large_appends_both_are_whole_or_one_raises(fs, path):
    blocks = [BLOCK, BLOCK.replace(b"x", b"y")]
    files = [fs.open(path, "ab") for _ in blocks]
    for file, block in zip(files, blocks, strict=True):
        file.writelines([block] * 260)
    with ThreadPoolExecutor(2) as pool:
        errors = [str(done.exception() or "") for done in [pool.submit(file.close) for file in files]]
    marks = fs.cat(path).replace(b"\0", b"")
    assert len(marks) == 3 + 2 * 260
    for mark, error in zip([b"x", b"y"], errors, strict=True):
        assert error == "" if mark * 260 in marks else "another writer" in error


def test_a_silent_exception_in_a_with_block_warns(fs, path):
    for error in (SystemExit, GeneratorExit):
        with pytest.warns(kfs.DiscardedWarning), pytest.raises(error), fs.open(path, "wb") as file:
            file.write(b"new")
            raise error
    assert fs.cat(path) == b"old"


def test_pickling_a_writer_says_what_to_do(fs, path):
    with fs.open(path, "w+b") as file, pytest.raises(TypeError, match="write a local file"):
        pickle.dumps(file)


@pytest.mark.parametrize("mode", ["wb", "w+b", "r+b", "rb+", "a+b"])
def test_seeks_work_as_on_a_disk(fs, path, tmp_path, mode):
    def edit(file):
        file.write(b"header\n")
        seen = [file.seek(2 * MIB), file.write(b"tail and more"), file.truncate(file.tell() - 9), file.seek(1)]
        seen += [file.readline(), file.read(3), file.seek(2)] if "+" in mode else []
        return [*seen, file.write(b"!")]

    (tmp_path / "file").write_bytes(b"old")
    with fs.open(path, mode) as remote, open(tmp_path / "file", mode, buffering=0) as local:
        assert edit(remote) == edit(local)
        assert fs.cat(path) == b"old"
    assert fs.cat(path) == (tmp_path / "file").read_bytes()


def test_an_update_does_not_overwrite_a_newer_version(fs, top, path):
    key = fs.ukey(path)
    with fs.open(path, "r+") as file:
        assert file.read() == "old"
    assert fs.ukey(path) == key
    with pytest.raises(kfs.FileChangedError), fs.open(path, "a+b") as file:
        file.write(b"lost")
        fs.pipe(path, b"newer")
    assert fs.cat(path) == b"newer"
    with pytest.raises(FileNotFoundError):
        fs.open(f"{top}/none", "r+b")
    assert fs.ls(top, detail=False) == [path]


def test_plain_modes_stream_and_can_patch_a_header(fs, path, monkeypatch):
    monkeypatch.setattr("tempfile.TemporaryFile", None)
    with fs.open(path, "wb") as file, zipfile.ZipFile(file, "w") as archive:
        archive.writestr("member", noise(2 * MIB))
    with fs.open(path) as file:
        assert zipfile.ZipFile(file).read("member") == noise(2 * MIB)
    with fs.open(path, "wb") as file, wave.open(file, "wb") as sound:
        sound.setparams((1, 1, 8000, 0, "NONE", ""))
        for seed in range(3):
            sound.writeframes(noise(MIB, seed))
    with fs.open(path) as file, wave.open(file) as sound:
        assert sound.readframes(4 * MIB) == b"".join(noise(MIB, seed) for seed in range(3))


@pytest.mark.parametrize(("seed", "scale"), [(0, 100), (1, 100), (2, MIB), (3, MIB)])
def test_random_seeks_and_truncations_match_a_disk(fs, path, tmp_path, seed, scale):
    def edit(file):
        choose = random.Random(seed)
        for _ in range(12):
            file.seek(choose.randrange(2 * scale))
            file.write(choose.randbytes(choose.randrange(scale)))
            if choose.random() < 0.3:
                file.truncate(choose.randrange(3 * scale))
        return file.tell(), file.seek(0, os.SEEK_END)

    with fs.transaction, fs.open(path, "wb") as remote, open(tmp_path / "file", "wb") as local:
        assert edit(remote) == edit(local)
    assert fs.cat(path) == (tmp_path / "file").read_bytes()


def test_patched_files_that_await_their_commit_hold_up_no_other(fs, top):
    with fs.transaction:
        for number in range(20):
            with fs.open(f"{top}/{number}", "wb") as file:
                file.write(noise(500_000))
                file.seek(0)
                file.write(b"header")
                file.truncate(10)
    assert set(fs.cat(f"{top}/*").values()) == {b"header" + noise(500_000)[6:10]}


def test_a_repeated_append_is_one_write_and_follows_the_path(fs, top, dev):
    def append(content):
        with fs.open(f"{top}/run/log", "ab") as file:
            file.write(content)

    def requests():
        brokers = (dev.data / "shell/user.toml").read_text().split("'")[1]
        dump = run("kfs-server", "log", "dump", "--data", dev.data / "server", "--brokers", brokers)
        return [line for line in dump.splitlines() if re.search(r" (append|write|lookup|resolve|getattr) ", line)]

    append(b"a")
    append(b"b")
    before = requests()
    append(b"c")
    assert len(set(requests()) - set(before)) == 1
    with fs.open(f"{top}/run/log", "ab") as file:
        assert file.tell() == 3
    fs.mv(f"{top}/run/log", f"{top}/run/log.1")
    append(b"d")
    append(b"e")
    fs.mv(f"{top}/run", f"{top}/old")
    append(b"f")
    append(b"g")
    append(noise(2 * MIB))
    found = {name.removeprefix(top): content for name, content in fs.cat(top, recursive=True).items()}
    assert found == {"/old/log.1": b"abc", "/old/log": b"de", "/run/log": b"fg" + noise(2 * MIB)}
