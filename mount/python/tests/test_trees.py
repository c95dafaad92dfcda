"""Recursive calls: modes, bad entries, shared folders and symlinks."""

import contextlib
import errno
import os
import stat
import warnings
from pathlib import Path

import pytest
from fsspec.callbacks import Callback
from support import USER, run, start_python


@pytest.fixture
def mounted(dev, top):
    return Path(f"{dev.mount}{top}")


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode)


@pytest.mark.parametrize(("suffix", "options"), [("", {}), ("", {"maxdepth": 5}), ("/**/*", {"recursive": False})])
def test_private_files_and_directories_stay_private(fs, top, tmp_path, suffix, options):
    modes = {"open": 0o644, "key": 0o600, "hidden/file": 0o644, "hidden": 0o700}
    (tmp_path / "source/hidden").mkdir(parents=True)
    for name, mode in modes.items():
        (tmp_path / "source" / name).touch()
        (tmp_path / "source" / name).chmod(mode)
    options = {"recursive": True, **options}
    fs.put(f"{tmp_path}/source{suffix}", f"{top}/put", **options)
    fs.copy(f"{top}/put{suffix}", f"{top}/copy", **options)
    fs.get(f"{top}/copy{suffix}", tmp_path / "get", **options)
    for folder in ("put", "copy"):
        assert {name: stat.S_IMODE(fs.info(f"{top}/{folder}/{name}")["mode"]) for name in modes} == modes
    assert {name: mode_of(tmp_path / "get" / name) for name in modes} == modes


def test_a_download_is_private_until_it_has_the_old_files_permissions(fs, top, tmp_path):
    class Watching(Callback):
        def relative_update(self, inc=1):
            seen.extend(mode_of(path) for path in tmp_path.glob(".kfs-part-*"))

    seen, target = [], tmp_path / "file"
    fs.pipe(f"{top}/file", b"new")
    target.touch(0o640)
    run("setfacl", "-m", "user:1234:r,group::-", target)
    if os.getuid() == 0:
        os.chown(target, 1235, 1236)
    before = run("getfacl", "-p", target)
    fs.get_file(f"{top}/file", target, callback=Watching())
    assert (seen, run("getfacl", "-p", target), target.read_bytes()) == ([0o600], before, b"new")

    # The mode shows the ACL's mask as the group's bits, although the group has no access.
    fs.put(target, f"{top}/from-acl")
    assert fs.info(f"{top}/from-acl")["mode"] == stat.S_IFREG | 0o600


@pytest.mark.ci
def test_copies_continue_past_bad_entries_and_name_them(fs, top, tmp_path):
    good = [f"good/{number}" for number in range(40)]
    fs.pipe({f"{top}/source/{name}": b"x" for name in ["a-file", "a-folder/inside", *good]})
    fs.pipe({f"{top}/{folder}/{name}": b"" for folder in ("copy", "put") for name in ("a-file/x", "a-folder")})
    fs.get(f"{top}/source", tmp_path / "source", recursive=True)
    fs.get(f"{top}/copy", tmp_path / "get", recursive=True)
    for call, source, target in [
        (fs.get, f"{top}/source/", f"{tmp_path}/get"),
        (fs.copy, f"{top}/source/", f"{top}/copy"),
        (fs.put, f"{tmp_path}/source/", f"{top}/put"),
    ]:
        with pytest.raises(OSError, match=r"(?s)2 paths failed(?=.*a-file)(?=.*a-folder)"):
            call(source, target, recursive=True)
        assert len(os.listdir(f"{target}/good") if call == fs.get else fs.ls(f"{target}/good")) == len(good)


def test_a_missing_source_is_named_after_the_others_are_done(fs, top, tmp_path):
    fs.pipe(f"{top}/file", b"x")
    sources = [f"{top}/absent", f"{top}/file"]
    for call, *target in [(fs.get, tmp_path), (fs.copy, f"{top}/copy"), (fs.rm,)]:
        with pytest.raises(FileNotFoundError, match="absent"):
            call(sources, *target, recursive=True)
    assert (os.listdir(tmp_path), fs.find(top)) == (["file"], [f"{top}/copy/file"])


def test_put_names_a_directory_that_it_cannot_list(fs, top, tmp_path):
    (tmp_path / "closed").mkdir(0)
    (tmp_path / "file").touch()
    code = """
        import ctypes
        fs.info("/")
        # Without capabilities, root cannot list the directory either.
        header, none = (ctypes.c_uint32 * 2)(0x20080522, 0), (ctypes.c_uint32 * 6)()
        assert ctypes.CDLL(None).capset(header, none) == 0
        try:
            fs.put(sys.argv[1] + "/", sys.argv[2], recursive=True)
        except PermissionError as error:
            print(error.filename)
    """
    with start_python(code, tmp_path, top) as process:
        assert process.stdout.read() == f"{tmp_path}/closed\n"
    assert fs.ls(top, detail=False) == [f"{top}/file"]
    (tmp_path / "closed").rmdir()


def test_a_recursive_removal_empties_only_the_shared_folder_that_it_names(fs, guest, top, mounted):
    folder, shared = f"{top}/above{top}", f"/Shared/{USER}{top}"
    fs.mkdir(folder)
    run("kfs", "share", "--rw", folder, "guest")
    for remover, path, maxdepth in [(fs, folder, None), (guest, shared, None), (fs, top, 5), (fs, top, None)]:
        fs.pipe({f"{folder}/old/file": b"old", f"{top}/above/private": b""})
        with pytest.raises(OSError, match="with members") as raised:
            remover.rm(path, recursive=True, maxdepth=maxdepth)
        assert raised.value.errno == errno.EBUSY
        fs.pipe(f"{folder}/new", b"new")
        kept = {f"{shared}/old/file": b"old"} if path == top else {}
        assert guest.cat(shared, recursive=True) == {f"{shared}/new": b"new", **kept}
        assert fs.exists(f"{top}/above/private") == (path != top)

    with pytest.raises(OSError, match="with members"):
        fs.rm(f"{top}/above/*", recursive=True)
    os.symlink(f".kfs-shared/{USER}{top}", mounted / "link")
    fs.rm(f"{top}/link", recursive=True)
    with pytest.raises(OSError, match="not empty"):
        fs.rm(folder)
    assert guest.cat(f"{shared}/new") == b"new"
    run("kfs", "unshare", shared, "guest")
    fs.rm(f"{top}/above", recursive=True)
    assert not fs.exists(f"{top}/above")


def test_only_a_listing_of_the_root_shows_the_shares(fs, guest, top):
    site = f"{top}{top}"
    fs.pipe(f"{site}/index", b"old")
    run("kfs", "share", site, "guest")
    assert "/Shared" in guest.ls("/", detail=False)
    walked = [*guest.find("/", withdirs=True), *guest.glob("/*"), *(name for name, _, _ in guest.walk("/"))]
    assert not [name for name in walked if name.startswith("/Shared")]

    before = fs.at("now")
    fs.mv(site, f"{site}.old")
    assert before.cat(top, recursive=True) == {f"{site}/index": b"old"}
    run("kfs", "unshare", f"{site}.old", "guest")


def test_a_put_that_omits_entries_stores_the_rest_and_raises(fs, top, tmp_path):
    for name in ("source", "elsewhere", "empty"):
        (tmp_path / name).mkdir()
    for name in ("source/a", "source/z", "elsewhere/omitted"):
        (tmp_path / name).write_text(name)
    os.symlink("../empty", tmp_path / "source/harmless")
    fs.put(f"{tmp_path}/source/", f"{top}/whole", recursive=True)
    os.symlink("../elsewhere", tmp_path / "source/linked")
    os.mkfifo(tmp_path / "source/pipe")
    with pytest.raises(OSError, match=r"(?s)2 paths failed.*linked': it is a symlink.*pipe': it is a fifo"):
        fs.put(f"{tmp_path}/source/", f"{top}/copy", recursive=True)
    assert fs.find(f"{top}/copy") == [f"{top}/copy/a", f"{top}/copy/z"]
    fs.put(f"{tmp_path}/source/linked/", f"{top}/copy/linked", recursive=True)
    assert fs.cat(f"{top}/copy/linked/omitted") == b"elsewhere/omitted"


@pytest.mark.ci
def test_a_get_or_copy_that_omits_a_fifo_raises_at_the_end(fs, top, mounted, tmp_path):
    fs.pipe({f"{top}/tree/a": b"a", f"{top}/tree/z": b"z"})
    os.mkfifo(mounted / "tree/pipe")
    run("kfs", "flush", mounted)
    for call, target in [(fs.get, tmp_path / "copy"), (fs.copy, f"{top}/copy")]:
        with pytest.raises(OSError, match="pipe': it is a fifo"):
            call(f"{top}/tree", target, recursive=True)
    assert sorted(os.listdir(tmp_path / "copy")) == sorted(os.listdir(mounted / "copy")) == ["a", "z"]


def link(mounted, **targets):
    for name, target in targets.items():
        os.symlink(target, mounted / name)
    run("kfs", "flush", mounted)


@pytest.mark.ci
def test_reads_follow_symlinks(fs, top, mounted, tmp_path):
    fs.pipe({f"{top}/store/a": b"one", f"{top}/set/plain": b"two"})
    link(mounted / "set", file="../store/a", folder="../store")
    expected = {f"{top}/set/file": b"one", f"{top}/set/folder/a": b"one", f"{top}/set/plain": b"two"}
    assert fs.cat(f"{top}/set", recursive=True) == fs.at("now").cat(f"{top}/set", recursive=True) == expected
    assert fs.glob(f"{top}/set/*/a") == fs.ls(f"{top}/set/folder", detail=False) == [f"{top}/set/folder/a"]
    info = fs.info(f"{top}/set/file")
    assert (info["type"], info["size"], info["islink"]) == ("file", 3, True)
    with fs.open(f"{top}/set/folder/a") as file:
        assert file.read() == b"one"
    fs.copy(f"{top}/set", f"{top}/copy", recursive=True)
    fs.get(f"{top}/set", tmp_path / "get", recursive=True)
    assert fs.cat(f"{top}/copy/folder/a") == (tmp_path / "get/file").read_bytes() == b"one"

    fs.rm(f"{top}/set/**/*", recursive=True, maxdepth=3)
    assert (fs.ls(f"{top}/set"), fs.cat(f"{top}/store/a")) == ([], b"one")


@pytest.mark.ci
def test_a_symlink_that_cannot_be_followed_is_never_omitted(fs, top, mounted, tmp_path):
    fs.pipe({f"{top}/a/file": b"x", f"{top}/b/file": b"x"})
    link(mounted, absolute="/etc", broken="none", loop=".")
    link(mounted / "a", there="../b")
    link(mounted / "b", back="../a")
    assert fs.info(f"{top}/broken")["type"] == "link"
    assert fs.find(top, detail=True)[f"{top}/broken"]["type"] == "file"
    assert len(list(fs.walk(top))) == 5
    for call, path in [(fs.open, "broken"), (fs.cat, "absolute/passwd"), (fs.glob, "*/file")]:
        with pytest.raises(OSError, match="cannot follow") as raised:
            call(f"{top}/{path}")
        assert raised.value.errno == errno.EINVAL
    with pytest.warns(UserWarning, match="may lack matches"):
        assert len(fs.glob(f"{top}/**/file")) == 4
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert fs.glob(f"{top}/[ab]/file") == [f"{top}/a/file", f"{top}/b/file"]
    with pytest.raises(OSError, match="5 paths failed"):
        fs.get(f"{top}/", tmp_path, recursive=True)
    assert (tmp_path / "a/there/file").read_bytes() == b"x"


def test_a_symlink_in_a_share_cannot_lead_out_of_it(fs, top, mounted):
    fs.pipe({f"{top}/private": b"secret", f"{top}{top}/file": b"x"})
    link(mounted / top[1:], inside="file", outside="../private")
    run("kfs", "share", f"{top}{top}", "guest")
    assert fs.cat(f"{top}{top}/inside") == b"x"
    with pytest.raises(OSError, match="leads out"):
        fs.cat(f"{top}{top}/outside")
    run("kfs", "unshare", f"{top}{top}", "guest")


def test_a_get_reaches_all_shares_and_their_past(fs, guest, top, tmp_path):
    files = {"a": b"a", "d/b": b"b"}
    fs.pipe({f"{top}/{name}": content for name, content in files.items()})
    run("kfs", "share", top, "guest")
    past = guest.at("now")
    guest.get(f"/Shared/{USER}", tmp_path / "now", recursive=True)
    past.get(f"/Shared/{USER}{top}", tmp_path / "past", recursive=True)
    run("kfs", "unshare", top, "guest")
    for copy in (tmp_path / f"now{top}", tmp_path / "past"):
        assert {name: (copy / name).read_bytes() for name in files} == files


def test_a_recursive_put_skips_kfs_mounts_and_secrets_that_it_does_not_name(fs, top, mounted, tmp_path):
    (tmp_path / "notes").write_text("notes")
    (tmp_path / "key.txt").write_text("kfs recovery key, version 1\n")
    (tmp_path / "files").symlink_to(mounted)
    with pytest.warns(UserWarning, match="skipped") as notices:
        fs.put(f"{tmp_path}/", f"{top}/backup", recursive=True)
    assert len(notices) == 2
    assert fs.find(top) == [f"{top}/backup/notes"]
    fs.put(str(tmp_path / "key.txt"), f"{top}/key", recursive=True)
    assert fs.exists(f"{top}/key")


def test_a_recursive_put_fails_for_a_directory_that_is_away_while_it_is_listed(fs, top, tmp_path, monkeypatch):
    (tmp_path / "dir").mkdir()
    (tmp_path / "dir/file").touch()
    scandir = os.scandir

    def scan_while_away(path):
        if path != str(tmp_path / "dir"):
            return scandir(path)
        os.rename(path, tmp_path / "away")
        try:
            return scandir(path)
        finally:
            os.rename(tmp_path / "away", path)

    with monkeypatch.context() as patch, pytest.raises(FileNotFoundError, match="dir"):
        patch.setattr(os, "scandir", scan_while_away)
        fs.put(f"{tmp_path}/", top, recursive=True)


@pytest.mark.parametrize(("name", "is_needed"), [(".notes.swp", False), ("draft", True)])
def test_only_a_temporary_file_may_vanish_from_a_tree(fs, top, tmp_path, name, is_needed):
    class RemovesAfterListing(Callback):
        def set_size(self, size):
            fs.rm(f"{top}/{name}")

    fs.pipe({f"{top}/notes": b"notes", f"{top}/{name}": b""})
    with pytest.raises(FileNotFoundError) if is_needed else contextlib.nullcontext():
        fs.get(f"{top}/", str(tmp_path), recursive=True, callback=RemovesAfterListing())
    assert os.listdir(tmp_path) == ["notes"]
