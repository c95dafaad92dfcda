"""`get` and `put` hand their small files to the child, with the results that single calls have."""

import os
import stat

import pytest
from fsspec.callbacks import Callback
from support import MIB

from kfs import _child

FILES = {f"dir{number % 3}/{number}": bytes([number]) * number for number in range(30)}


@pytest.fixture
def source(tmp_path):
    for name, content in FILES.items():
        (tmp_path / "source" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "source" / name).write_bytes(content)
    return tmp_path / "source"


@pytest.fixture
def ops(monkeypatch):
    """The requests that the child gets."""
    sent, send = [], _child.Channel.send
    monkeypatch.setattr(_child.Channel, "send", lambda self, op, *a, **k: sent.append(op) or send(self, op, *a, **k))
    return sent


class Recording(Callback):
    def __init__(self):
        super().__init__()
        self.files = {}

    def branched(self, source, target, **kwargs):
        return self.files.setdefault(os.path.basename(source), Callback())


def test_only_large_files_take_requests_of_their_own_and_all_report_progress(fs, top, source, tmp_path, ops):
    files = {**FILES, "large": b"x" * (MIB + 1)}
    (source / "large").write_bytes(files["large"])
    sizes = {os.path.basename(name): (len(content),) * 2 for name, content in files.items()}
    # The second round replaces the files.
    for _ in range(2):
        for call, paths, op in [(fs.put, (source, top), "create"), (fs.get, (top, tmp_path / "copy"), "open")]:
            ops.clear()
            call(f"{paths[0]}/", paths[1], recursive=True, callback=(callback := Recording()))
            assert (ops.count(op), callback.value) == (1, callback.size)
            assert {name: (progress.size, progress.value) for name, progress in callback.files.items()} == sizes
        assert {name: (tmp_path / "copy" / name).read_bytes() for name in files} == files


def test_lists_create_parents_follow_local_links_and_keep_replaced_modes(fs, top, source, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    names = list(FILES)[1:4]
    remote = [f"{top}/new/{name}" for name in names]
    os.symlink(source / names[0], "link")
    fs.put(["link", *(f"source/{name}" for name in names[1:])], remote)
    (tmp_path / "private").touch(0o600)
    (tmp_path / "real").touch()
    os.symlink("real", "alias")
    fs.get(remote, ["private", "alias", "new/file"])
    assert [(tmp_path / name).read_bytes() for name in ("private", "real", "new/file")] == [FILES[it] for it in names]
    assert (stat.S_IMODE(os.stat("private").st_mode), os.path.islink("alias")) == (0o600, True)


def test_a_later_umask_applies_to_downloads(fs, top, source, tmp_path):
    fs.put(f"{source}/", top, recursive=True)
    before = os.umask(0o077)
    try:
        fs.get(top, tmp_path / "copy", recursive=True)
    finally:
        os.umask(before)
    assert {stat.S_IMODE(path.stat().st_mode) for path in (tmp_path / "copy").rglob("*")} == {0o600, 0o700}


def test_a_transaction_holds_back_a_put(fs, top, source):
    with fs.transaction:
        fs.put(f"{source}/", top, recursive=True)
        assert fs.find(top) == []
    assert len(fs.find(top)) == len(FILES)
