"""Listings, moves, removals, shares, logins and errors."""

import errno
import os
import pickle
import shutil
import signal
import time

import fsspec
import pytest
from support import BOUND_SECS, MIB, USER, Traffic, noise, process_state, run, wait_until

import kfs


def test_listings(fs, top):
    fs.pipe({f"{top}/a.csv": b"1", f"{top}/d/b.csv": b"22", f"{top}/d/e/c.txt": b"333"})
    assert isinstance(fsspec.filesystem("kfs", asynchronous=True, use_listings_cache=False), kfs.KfsFileSystem)
    assert fs.ls(f"kfs://{top}/", detail=False) == [f"{top}/a.csv", f"{top}/d"]
    assert fs.ls(f"{top}/a.csv") == [fs.info(f"{top}/a.csv")]
    assert fs.find(top) == [f"{top}/a.csv", f"{top}/d/b.csv", f"{top}/d/e/c.txt"]
    assert fs.find(f"{top}/d", maxdepth=1, withdirs=True) == [f"{top}/d", f"{top}/d/b.csv", f"{top}/d/e"]
    assert fs.find(f"{top}/none") == fs.find(f"{top}/a.csv/none") == []
    assert fs.glob(f"{top}/**/*.csv") == [f"{top}/a.csv", f"{top}/d/b.csv"]
    assert [files for _, _, files in fs.walk(top)] == [["a.csv"], ["b.csv"], ["c.txt"]]
    assert (fs.du(top), fs.sizes(fs.find(top))) == (6, [1, 2, 3])


def test_any_name_matches_the_mounts(dev, fs, top):
    names = ["é ü", "line\nbreak", os.fsdecode(b"\xff\xfe")]
    fs.pipe({f"{top}/{name}": b"x" for name in names})
    assert sorted(os.listdir(f"{dev.mount}{top}")) == sorted(names)
    assert fs.cat(f"{top}/*") == {f"{top}/{name}": b"x" for name in names}


def test_errors_are_pythons(fs, top):
    file = f"{top}/file"
    fs.pipe(file, b"x")
    for error, call, path in [
        (FileNotFoundError, fs.cat, f"{top}/none"),
        (FileNotFoundError, fs.open, f"{top}/none"),
        (FileNotFoundError, fs.ls, f"{top}/none"),
        (FileNotFoundError, fs.rm, f"{top}/none*"),
        (IsADirectoryError, fs.open, top),
        (IsADirectoryError, fs.touch, top),
        (NotADirectoryError, fs.touch, f"{file}/below"),
        (NotADirectoryError, fs.rmdir, file),
        (FileExistsError, fs.mkdir, top),
    ]:
        with pytest.raises(error, match=top):
            call(path)
    for call in (fs.rm, fs.rmdir):
        with pytest.raises(OSError) as raised:
            call(top)
        assert raised.value.errno == errno.ENOTEMPTY
    with pytest.raises(OSError, match="root"):
        fs.rm("/", recursive=True)
    with pytest.raises(ValueError, match="invalid mode"):
        fs.open(file, "rwb")
    assert fs.cat(file) == b"x"


def test_touch_sets_the_time_and_can_keep_the_content(dev, fs, top):
    file = f"{top}/file"
    fs.pipe(file, b"kept")
    os.utime(f"{dev.mount}{file}", (1, 1))
    run("kfs", "flush", dev.mount)
    with pytest.raises(OSError) as raised:
        fs.at("now").touch(file, truncate=False)
    assert raised.value.errno == errno.EROFS
    assert fs.info(file)["mtime"] == 1

    fs.touch(file, truncate=False)
    assert fs.info(file)["mtime"] == pytest.approx(time.time(), abs=600)
    assert fs.cat(file) == b"kept"
    fs.touch(f"{top}/new/file", truncate=False)
    fs.touch(file)
    assert fs.cat(f"{top}/new/file") == fs.cat(file) == b""


def test_mv_renames(fs, top):
    fs.pipe({f"{top}/{name}": name.encode() for name in ("a", "d/x.csv", "d/y.csv", "e/x.csv")})
    key = fs.ukey(f"{top}/a")
    fs.mv(f"{top}/a", f"{top}/new/b")
    assert fs.ukey(f"{top}/new/b") == key
    with pytest.raises(FileExistsError):
        fs.mv(f"{top}/*/x.csv", f"{top}/new")
    fs.mv(f"{top}/d/*.csv", f"{top}/new")
    fs.mv(f"{top}/e", f"{top}/new", recursive=True)
    assert fs.find(top) == [f"{top}/new/{name}" for name in ("b", "e/x.csv", "x.csv", "y.csv")]


def test_rm_takes_an_existing_name_literally(fs, top):
    fs.pipe({f"{top}/a[1]": b"", f"{top}/a1": b"", f"{top}/d/e/f": b""})
    fs.rm([f"{top}/a[1]", f"{top}/d", f"{top}/d/e"], recursive=True)
    assert fs.ls(top, detail=False) == [f"{top}/a1"]


def test_copies_take_an_existing_name_literally(fs, top, tmp_path):
    fs.pipe({f"{top}/a[1]": b"meant", f"{top}/a1": b"other", f"{top}/d[1]/f[2]": b"inside", f"{top}/d1/f2": b"other"})
    assert fs.cat(f"{top}/a[1]") == b"meant"
    assert fs.cat(f"{top}/a[0-9]") == {f"{top}/a1": b"other"}
    fs.copy(f"{top}/a[1]", f"{top}/out/copy")
    fs.copy(f"{top}/d[1]", f"{top}/out", recursive=True)
    fs.get(f"{top}/a[1]", tmp_path)
    (tmp_path / "a1").write_bytes(b"other")
    fs.put(tmp_path / "a[1]", f"{top}/out/put")
    expected = {f"{top}/out/copy": b"meant", f"{top}/out/d[1]/f[2]": b"inside", f"{top}/out/put": b"meant"}
    assert fs.cat(f"{top}/out", recursive=True) == expected


def test_a_copy_transfers_no_content(fs, top):
    content = noise(4 * MIB)
    fs.pipe(f"{top}/source", content)
    traffic = Traffic(fs)
    fs.copy(f"{top}/source", f"{top}/copy")
    assert traffic["bytes_sent"] + traffic["bytes_received"] < len(content) / 20
    assert fs.cat(f"{top}/copy") == content


def test_shares(fs, guest, top):
    shared = f"/Shared/{USER}{top}"
    with pytest.raises(FileNotFoundError):
        guest.pipe(f"{shared}/early", b"x")
    assert not guest.exists("/Shared")
    fs.pipe(f"{top}/d/file", b"one")
    run("kfs", "share", top, "guest")
    assert shared in guest.ls(f"/Shared/{USER}", detail=False)
    assert f"{shared}/d/file" in guest.find("/Shared")
    assert guest.cat(f"{shared}/*/*") == {f"{shared}/d/file": b"one"}
    with pytest.raises(PermissionError):
        guest.pipe(f"{shared}/d/file", b"two")

    run("kfs", "share", "--rw", top, "guest")
    guest.pipe(f"{shared}/d/file", b"two")
    fs.copy(f"{top}/d/file", f"{top}-private")
    assert fs.cat(f"{top}-private") == b"two"
    with fs.finished_files("/", timeout=BOUND_SECS) as files:
        fs.mv(f"{top}-private", f"{top}/published")
        assert f"{top}/published" in (file.path for file in files)
    assert (guest.cat(f"{shared}/published"), fs.exists(f"{top}-private")) == (b"two", False)
    versions = fs.versions(f"{top}/d/file")
    assert versions[-1].author.user == "guest"
    assert [fs.cat(f"{top}/d/file", at=versions[index].id) for index in (0, -1)] == [b"one", b"two"]
    with guest.open(f"{shared}/d/file", "ab") as file:
        file.write(b"!")
    assert fs.cat(f"{top}/d/file") == b"two!"

    run("kfs", "share", "--limit", "1MiB", top)
    fs.pipe(f"{top}-large", noise(2 * MIB))
    with pytest.raises(OSError, match="quota exceeded") as raised:
        fs.mv(f"{top}-large", f"{top}/large")
    assert (raised.value.errno, fs.exists(f"{top}-large")) == (errno.EDQUOT, True)

    run("kfs", "unshare", shared, "guest")
    with pytest.raises(FileNotFoundError):
        guest.cat(f"{shared}/d/file")


def test_a_pickle_holds_only_the_options(dev, top):
    fs = kfs.KfsFileSystem(credential=dev.data / "credential", timeout=60)
    fs.pipe(f"{top}/file", b"x")
    pickled = pickle.dumps(fs)
    assert pickle.loads(pickled) == fs
    assert pickle.loads(pickled).cat(f"{top}/file") == b"x"
    assert pickled == pickle.dumps(kfs.KfsFileSystem(credential=dev.data / "credential", timeout=60))
    assert max((dev.data / "credential").read_bytes().split(), key=len).strip(b'"') not in pickled
    fs.disconnect()
    with pytest.raises(TypeError):
        kfs.KfsFileSystem(password="secret")


def test_a_failed_login_is_tried_again(dev, top, tmp_path):
    fs = kfs.KfsFileSystem(credential=tmp_path / "credential")
    with pytest.raises(kfs.LoginError, match="credential"):
        fs.exists(top)
    shutil.copy(dev.data / "credential", tmp_path)
    assert fs.exists(top)
    fs.disconnect()


def test_a_missing_or_foreign_program_is_reported(dev, monkeypatch, tmp_path):
    monkeypatch.setenv("KFS_PROGRAM", str(tmp_path / "none"))
    with pytest.raises(RuntimeError, match="cannot find the program"):
        kfs.KfsFileSystem().exists("/")
    monkeypatch.setenv("KFS_PROGRAM", "false")
    with pytest.raises(ConnectionError, match="status 1"):
        kfs.KfsFileSystem().exists("/")


def test_an_outage_is_not_a_missing_file(own_dev):
    fs = kfs.KfsFileSystem(timeout=4)
    assert not fs.exists("/file")
    own_dev.process.send_signal(signal.SIGSTOP)
    wait_until(lambda: process_state(own_dev.process.pid) == "T")
    try:
        with pytest.raises(TimeoutError):
            fs.exists("/file")
        with pytest.raises(TimeoutError):
            list(fs.walk("/"))
    finally:
        own_dev.process.send_signal(signal.SIGCONT)
        fs.disconnect()
