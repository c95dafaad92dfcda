"""Lists and trees go to the child as a whole, with the results that single calls have."""

import errno
import os
import stat

import pytest
from fsspec import AbstractFileSystem
from fsspec.callbacks import Callback
from support import MIB, Traffic, noise, wait_until

from kfs import _child, _lists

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


def test_no_file_takes_a_request_of_its_own_and_all_report_progress(fs, top, source, tmp_path, ops):
    files = {**FILES, "large": b"x" * (MIB + 1)}
    (source / "large").write_bytes(files["large"])
    sizes = {os.path.basename(name): (len(content),) * 2 for name, content in files.items()}
    # The second round replaces the files.
    for _ in range(2):
        for call, paths, op in [(fs.put, (source, top), "create"), (fs.get, (top, tmp_path / "copy"), "open")]:
            ops.clear()
            call(f"{paths[0]}/", paths[1], recursive=True, callback=(callback := Recording()))
            assert (ops.count(op), callback.value) == (0, callback.size)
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


def test_lists_take_no_request_for_each_path(fs, top, ops):
    def requests(call, *arguments, **options):
        ops.clear()
        call(*arguments, **options)
        return list(ops)

    old, new = ([f"{top}/{folder}/{name}" for name in FILES] for folder in ("old", "new"))
    assert requests(fs.pipe, dict(zip(old, FILES.values(), strict=True))) == ["pipe"]
    assert requests(fs.mv, old, new) == ["rename"]
    assert requests(fs.sizes, new) == ["infos"]
    assert fs.cat(top, recursive=True) == dict(zip(new, FILES.values(), strict=True))
    assert requests(fs.rm, new[:10]) == requests(fs.rm, new[10:], recursive=True) == ["remove"]
    assert fs.find(top) == []


def test_pipe_writes_the_rest_and_names_each_failure(fs, top):
    fs.pipe({f"{top}/taken": b"old", f"{top}/folder/file": b""})
    good = {f"{top}/large": b"x" * (MIB + 1), f"{top}/medium": b"y" * MIB, f"{top}/a/b/view": memoryview(b"abc")[::2]}
    bad = [f"{top}/taken", f"{top}/taken/below", f"{top}/folder", "/Shared/nobody"]
    with pytest.raises(OSError, match="4 paths failed") as raised:
        fs.pipe({**dict.fromkeys(bad, b"new"), **good}, mode="create")
    assert all(path in str(raised.value) for path in bad)
    assert fs.cat([f"{top}/taken", *good]) == {f"{top}/taken": b"old", **good}


def test_a_chain_of_renames_keeps_its_order_and_replaces_no_file_that_is_stuck(fs, top):
    a, b, c, d, other = (f"{top}/{name}" for name in ("a", "b", "c", "d", "other"))
    fs.pipe({a: b"a", b: b"b", f"{d}/inside": b"", other: b""})
    fs.mv([b, a], [c, b])
    assert fs.cat([b, c]) == {b: b"a", c: b"b"}
    with pytest.raises(OSError, match="2 paths failed") as raised:
        fs.mv([c, b, other], [d, c, a])
    assert raised.value.errno == errno.EISDIR
    assert fs.cat([a, b, c]) == {a: b"", b: b"a", c: b"b"}
    with pytest.raises(FileNotFoundError):
        fs.mv(other, f"{top}/new/name")
    assert not fs.exists(f"{top}/new")


def test_walk_equals_fsspecs_and_lists_the_tree_at_once(fs, top, ops):
    class ByDirectory(AbstractFileSystem):
        cachable = False
        ls = staticmethod(fs.ls)

    def walk(walker, path, pruned=None, **options):
        for parent, dirs, files in walker.walk(path, **options):
            if pruned:
                dirs[:] = [name for name in reversed(dirs) if name != pruned]
            yield parent, dirs, files

    fs.pipe({f"{top}/{name}": b"" for name in ("file", "a/file", "a/b/c/file", "a/x/file", "b/b/file", "c/file")})
    fs.mkdir(f"{top}/a/empty")
    cases = [{}, {"topdown": False}, {"detail": True}, {"pruned": "x"}, {"pruned": "b"}, {"pruned": "b", "maxdepth": 2}]
    for options in [*cases, {"maxdepth": 1}, {"maxdepth": 2, "topdown": False}]:
        for path in (top, f"{top}/file", f"{top}/none"):
            assert list(walk(fs, path, **options)) == list(walk(ByDirectory(), path, **options))

    ops.clear()
    walker = fs.walk(top)
    next(walker)
    assert ops == ["walk"]
    assert (len(list(walker)), ops) == (8, ["walk", "walk"])

    errors = []
    assert list(fs.walk(f"{top}/none", on_error=errors.append)) == []
    assert [type(error) for error in errors] == [FileNotFoundError]
    with pytest.raises(FileNotFoundError):
        next(fs.walk(f"{top}/none", on_error="raise"))


def test_a_copy_skips_only_sources_that_may_be_missing(fs, top, ops, monkeypatch):
    fs.pipe({f"{top}/tree/{name}": b"x" for name in "abc"})
    sources = [f"{top}/tree/{name}" for name in ("a", "absent")]
    fs.copy(sources, f"{top}/list/", on_error="ignore")
    assert (fs.find(f"{top}/list"), ops.count("copy")) == ([f"{top}/list/a"], 1)

    def run_after_a_removal(login, op, *arguments, **options):
        if op == "copy":
            fs.rm(f"{top}/tree/b")
        return run_list(login, op, *arguments, **options)

    run_list = _lists.run
    monkeypatch.setattr(_lists, "run", run_after_a_removal)
    fs.copy(f"{top}/tree", f"{top}/copy", recursive=True)
    assert fs.find(f"{top}/copy") == [f"{top}/copy/a", f"{top}/copy/c"]


def test_a_list_spares_the_upload_of_an_open_file(fs, top, source):
    with fs.open(f"{top}/open", "wb") as file:
        traffic = Traffic(fs)
        file.write(noise(3 * MIB))
        file.flush()
        wait_until(lambda: traffic["bytes_sent"] > 2 * MIB)
        fs.put(f"{source}/dir0/", top, recursive=True)
        fs.copy(f"{top}/?", f"{top}/copies/")
        fs.copy(f"{top}/copies/*", top)
    assert fs.cat(f"{top}/open") == noise(3 * MIB)


def test_a_list_raises_local_errors_and_refuses_reserved_names(fs, top, source):
    files = [str(source / name) for name in list(FILES)[:2]]
    with pytest.raises(FileNotFoundError, match="absent"):
        fs.put([files[0], f"{source}/absent"], top)
    with pytest.raises(OSError, match="reserves"):
        fs.put(files, [f"{top}/.kfs-part-1", f"{top}/1"])
    with pytest.raises(FileNotFoundError):
        fs.put(files, "/Shared/")
    assert fs.find(top) == [f"{top}/0", f"{top}/1"]


def test_a_tree_can_be_copied_into_itself(fs, top):
    fs.pipe({f"{top}/a": b"a", f"{top}/d/b": b"b"})
    fs.copy(top, f"{top}/backup", recursive=True)
    assert fs.cat(f"{top}/backup", recursive=True) == {f"{top}/backup/a": b"a", f"{top}/backup/d/b": b"b"}
