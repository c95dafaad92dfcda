"""The fsspec filesystem. It caches no listing, so every call sees the current tree."""

import contextlib
import errno
import io
import os
import posixpath
import stat
import time
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime
from functools import partial
from typing import Any, BinaryIO

from fsspec import AbstractFileSystem
from fsspec.callbacks import DEFAULT_CALLBACK, Callback
from fsspec.compression import compr
from fsspec.core import get_compression
from fsspec.implementations.local import LocalFileSystem
from fsspec.utils import isfilelike

from . import _child, _lists, _stack, _transactions
from ._bulk import Failures, run_all
from ._errors import ExpiredError
from ._finished import FinishedFiles
from ._instances import Cached
from ._local import copy_mode, replacing
from ._local_walk import LocalSources
from ._reader import Reader, read_ranges
from ._records import At, Info, Version, decode_info, decode_time, decode_version, encode_path, normalize_path
from ._sources import Listing, Pair, directories, expand, outermost, pair, special_file
from ._transfer import Transfer
from ._tree import Tree, links_as_files
from ._walk import Walk
from ._writer import Writer

Path = str | os.PathLike[str]
When = str | datetime
_BLOCK_BYTES = 4 << 20
_HOLE_BYTES = 512 << 10
#: The owner must be able to fill the copy of a directory.
_OWNER_BITS = 0o700
#: fsspec defines these for every filesystem. They have no effect here.
_FSSPEC_OPTIONS = {"asynchronous", "loop", "use_listings_cache", "listings_expiry_time", "max_paths"}
#: What the child does with a file that exists, for each mode that writes.
_INTENTS = {
    "wb": "replace",
    "w+b": "replace",
    "xb": "create",
    "x+b": "create",
    "ab": "append",
    "a+b": "update",
    "r+b": "update",
}


class KfsFileSystem(AbstractFileSystem, metaclass=Cached):
    """A user's files, with shares under `/Shared/OWNER/NAME`. Threads and forked processes can share it.

    Without options, it logs in like the `kfs` command. The options are that command's flags, so none holds a secret.
    `timeout` is in seconds. With `at`, the filesystem is the read-only tree of that time, version or snapshot.
    """

    protocol = "kfs"
    root_marker = "/"
    _extra_tokenize_attributes = ("_variables",)

    def __init__(
        self,
        *,
        brokers: str | None = None,
        user: str | None = None,
        credential: Path | None = None,
        password_file: Path | None = None,
        config: Path | None = None,
        prefix: str | None = None,
        timeout: float | None = None,
        at: When | None = None,
        **kwargs: Any,
    ) -> None:
        if unknown := kwargs.keys() - _FSSPEC_OPTIONS:
            raise TypeError(f"KfsFileSystem() got an unexpected keyword argument {min(unknown)!r}")
        if timeout is not None and timeout <= 0:
            raise ValueError("timeout must be a positive number of seconds")
        files = {"credential": credential, "password-file": password_file, "config": config}
        flags = {name: os.path.abspath(os.path.expanduser(file)) for name, file in files.items() if file is not None}
        duration = None if timeout is None else f"{max(1, round(timeout * 1000))}ms"
        values = {**flags, "brokers": brokers, "user": user, "prefix": prefix, "timeout": duration}
        self._login = _child.Login.capture([f"--{name}={value}" for name, value in values.items() if value is not None])
        self._at = _pin(at)
        self._scope = _transactions.scope(self._login)
        super().__init__()

    def __reduce__(self) -> tuple[Any, ...]:
        return *super().__reduce__(), {"_at": self._at}

    @property
    def _fs_token(self) -> str:
        """Equality and Dask's keys must tell `at="1h ago"` from the same words at another time."""
        return str(self._fs_token_) + (f"{self._at[1]:x}" if self._at else "")

    @property
    def _intrans(self) -> bool:
        return _transactions.is_running(self)

    @_intrans.setter
    def _intrans(self, is_running: bool) -> None:
        _transactions.set_running(self, _transactions.scope(self._login), is_running)

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        return normalize_path(path)

    def disconnect(self) -> None:
        """Ends the child process, and with it all files that are open under this login. A call starts another."""
        _child.disconnect(self._login)

    # History

    def at(self, when: When) -> KfsFileSystem:
        """The read-only tree at a time, a version id or a snapshot. A relative time counts from this call."""
        past = type(self)(**{**self.storage_options, "at": when})
        past._login = self._login
        # Asking for the present makes the server keep it. An id or a snapshot may exist only in a share.
        with contextlib.suppress(ExpiredError):
            past.info("/")
        return past

    def versions(self, path: Path) -> list[Version]:
        """The versions of a file, oldest first. It may have been deleted."""
        return [decode_version(fields) for fields in self._call("versions", path)]

    def finished_files(self, path: Path, cursor: str | None = None, timeout: float | None = None) -> FinishedFiles:
        """Iterates over the files that are finished below `path` after `cursor`, or from now on.

        The iteration ends when no file has arrived for `timeout` seconds. Each share needs its own iterator.
        """
        if self._at is not None:
            raise ValueError("no file arrives in a past tree; use a filesystem without `at`")
        return FinishedFiles(self._login, self._strip_protocol(path), cursor, timeout, self.find)

    # Names and attributes

    def info(self, path: Path, at: When | None = None, **kwargs: Any) -> Info:
        return self._tree(at).info(normalize_path(path))

    def ls(self, path: Path, detail: bool = True, **kwargs: Any) -> Any:
        entries = self._tree(kwargs.get("at")).entries(normalize_path(path))
        if normalize_path(path) == "/" and not (kwargs.get("at") or self._at):
            shares = map(decode_info, _child.call(self._login, "shares_entry"))
            entries = sorted([*entries, *shares], key=lambda entry: entry["name"])
        return entries if detail else [entry["name"] for entry in entries]

    def find(
        self, path: Path, maxdepth: int | None = None, withdirs: bool = False, detail: bool = False, **kwargs: Any
    ) -> Any:
        if maxdepth is not None and maxdepth < 1:
            raise ValueError("maxdepth must be at least 1")
        found = links_as_files(self._tree(kwargs.get("at")).find(normalize_path(path), maxdepth, withdirs))
        if _stack.is_called_by("pyarrow.fs"):
            # pyarrow needs names that start with the directory as it was given. Other callers expect absolute ones.
            skipped = len(normalize_path(path).rstrip("/"))
            found = {os.fspath(path).rstrip("/") + name[skipped:]: info for name, info in found.items()}
        return found if detail else list(found)

    def glob(self, path: Path, maxdepth: int | None = None, **kwargs: Any) -> Any:
        listing = Listing(self._tree(kwargs.get("at")))
        found = listing.glob(os.fspath(path), maxdepth, detail=True)
        found = {name: info for name, info in found.items() if kwargs.get("withdirs", True) or not listing.isdir(name)}
        return links_as_files(found) if kwargs.get("detail") else list(found)

    def walk(
        self, path: Path, maxdepth: int | None = None, topdown: bool = True, on_error: Any = "omit", **kwargs: Any
    ) -> Iterator[Any]:
        if maxdepth is not None and maxdepth < 1:
            raise ValueError("maxdepth must be at least 1")
        walk = Walk(self._tree(kwargs.get("at")), topdown, kwargs.get("detail", False), on_error)
        yield from walk.visit(normalize_path(path), maxdepth)

    def exists(self, path: Path, **kwargs: Any) -> bool:
        return self._tree(kwargs.get("at")).lookup(normalize_path(path)) is not None

    def isdir(self, path: Path) -> bool:
        return self._tree().isdir(normalize_path(path))

    def isfile(self, path: Path) -> bool:
        return (info := self._tree().lookup(normalize_path(path))) is not None and info["type"] == "file"

    def du(self, path: Path, total: bool = True, maxdepth: int | None = None, withdirs: bool = False) -> Any:
        sizes = {name: info["size"] for name, info in self.find(path, maxdepth, withdirs, detail=True).items()}
        return sum(sizes.values()) if total else sizes

    def sizes(self, paths: list[Path]) -> list[int]:
        listing, names = Listing(self._tree()), [normalize_path(path) for path in paths]
        listing.look_up(names)
        found: dict[str, int] = {}
        run_all(lambda name: found.setdefault(name, listing.info(name)["size"]), names)
        return [found[name] for name in names]

    def modified(self, path: Path) -> datetime:
        return decode_time(self.info(path)["mtime"])

    def ukey(self, path: Path) -> str:
        return self.info(path)["content_id"]

    def checksum(self, path: Path) -> int:
        return int(self.ukey(path), 16)

    # Reading

    def open(
        self,
        path: Path,
        mode: str = "rb",
        block_size: int | None = None,
        cache_options: object = None,
        compression: str | None = None,
        **kwargs: Any,
    ) -> Any:
        """Takes the modes of Python's `open`. For reading, `at` selects a time, a version id or a snapshot."""
        kwargs.pop("cache_type", None)
        if compression is not None and mode in ("wb", "xb", "ab"):
            # A compressor does not close its file, so the writer has to own it.
            kwargs["compress"] = compr[get_compression(self._strip_protocol(path), compression)]
            compression = None
        if "b" not in mode or mode == "rb" or "autocommit" in kwargs:
            return super().open(path, mode, compression=compression, **kwargs)
        owner = self._transaction_owner()
        file = self._open(normalize_path(path), mode, autocommit=owner is None, **kwargs)
        if owner is not None and isinstance(file, Writer):
            owner.transaction.files.append(file)
        return file if compression is None else compr[get_compression(file.path, compression)](file, mode=mode[0])

    def _open(
        self, path: str, mode: str = "rb", autocommit: bool = True, at: When | None = None, **kwargs: Any
    ) -> Reader | Writer:
        mode = mode.replace("b", "") + "b"
        if mode != "rb":
            self._ensure_current(at)
            return self._open_writer(path, mode, autocommit, kwargs.get("compress"), kwargs.get("_new_mode", 0o666))
        # Only blockcache passes this. Its blocks would mix the versions of a file.
        if kwargs.get("cache_type") == "none":
            raise io.UnsupportedOperation(f"{path}: kfs does not support blockcache; use filecache or simplecache")
        tree = self._tree(at)
        reader = tree.following(path, lambda real: Reader(self._login, real, tree.at))
        reader.path = path
        return reader

    def _open_writer(
        self, path: str, mode: str, autocommit: bool, compress: Callable[..., Any] | None, permissions: int
    ) -> Writer:
        if mode not in _INTENTS:
            raise io.UnsupportedOperation(f"{path}: invalid mode {mode!r}; use r, w, x or a, and optionally +")
        with contextlib.ExitStack() as on_failure:
            channel = on_failure.enter_context(contextlib.closing(_child.Channel(self._login)))
            create = partial(channel.call, "create", path=encode_path(path), intent=_INTENTS[mode], mode=permissions)
            old_size = create() if mode == "r+b" else self._with_parents(path, create)
            file = Writer(channel, path, autocommit, compress, mode=mode, start=old_size)
            on_failure.callback(file.discard)
            if mode == "r+b" or (mode == "a+b" and old_size > 0):
                with Reader(self._login, path, None) as old:
                    old.read_ahead_to_end()
                    file._load(old)
            elif "+" in mode:
                file._load(None)
            on_failure.pop_all()
        return file

    def cat_file(self, path: Path, start: int | None = None, end: int | None = None, **kwargs: Any) -> bytes:
        content: bytes = self.cat_ranges([path], [start], [end], on_error="raise", **kwargs)[0]
        return content

    def cat(self, path: Any, recursive: bool = False, on_error: str = "raise", **kwargs: Any) -> Any:
        tree = self if kwargs.get("at") is None else self.at(kwargs.pop("at"))
        start, end, listing = kwargs.get("start"), kwargs.get("end"), Listing(tree._tree())
        paths = expand(listing, path, recursive, kwargs.get("maxdepth"))
        if not isinstance(path, list) and paths == [self._strip_protocol(path)]:
            return tree.cat_file(path, start, end)
        paths = [name for name in paths if not listing.is_listed_as(name, "directory")]
        results = zip(paths, tree.cat_ranges([*paths], start, end, on_error=on_error), strict=True)
        return {name: result for name, result in results if on_error == "return" or isinstance(result, bytes)}

    def cat_ranges(
        self, paths: list[Path], starts: Any, ends: Any, max_gap: object = None, on_error: str = "return", **kwargs: Any
    ) -> list[Any]:
        """Reads all ranges at once. Those with the same path come from one version. An outage always raises."""
        if not isinstance(paths, list):
            raise TypeError("paths must be a list")
        starts, ends = (each if isinstance(each, Iterable) else [each] * len(paths) for each in (starts, ends))
        ranges = [
            (normalize_path(path), int(start or 0), None if end is None else int(end))
            for path, start, end in zip(paths, starts, ends, strict=True)
        ]
        return read_ranges(self._tree(kwargs.get("at")), ranges, raises=on_error == "raise")

    def get_file(
        self, rpath: Path, lpath: Any = None, callback: Callback = DEFAULT_CALLBACK, outfile: Any = None, **kwargs: Any
    ) -> None:
        outfile = lpath if isfilelike(lpath) else outfile
        try:
            source = self.open(rpath, "rb", at=kwargs.get("at"))
        except IsADirectoryError:
            if outfile is not None:
                raise
            _download_directory(self._tree(kwargs.get("at")), normalize_path(rpath), os.fspath(lpath))
            return
        mode = source._download.copy_mode
        output = replacing(self._login, os.fspath(lpath), mode) if outfile is None else contextlib.nullcontext(outfile)
        with source, output as target:
            callback.set_size(source.size)
            source.read_ahead_to_end()
            is_new_file = outfile is None and stat.S_ISREG(os.fstat(target.fileno()).st_mode)
            (_copy_sparse if is_new_file else _copy)(source, target, callback)

    def get(
        self,
        rpath: Any,
        lpath: Any,
        recursive: bool = False,
        callback: Callback = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        **kwargs: Any,
    ) -> None:
        tree = self if kwargs.get("at") is None else self.at(kwargs.pop("at"))
        listing = Listing(tree._tree())

        def download(source: str, target: str, progress: Callback) -> None:
            tree.get_file(source, target, callback=progress, **kwargs)

        plan = _plan(listing, _as_text(rpath), LocalFileSystem(), _as_text(lpath), recursive, maxdepth)
        is_plain = self._is_plain("get_file", kwargs)
        transfer = Transfer(self._login, listing.tree.at, "get", listing.ensure_copyable, download, is_plain, callback)
        with Failures() as failures:
            transfer.run(*plan, failures)

    # Writing

    def pipe_file(self, path: Path, value: bytes, mode: str = "overwrite", **kwargs: Any) -> None:
        with self.open(path, "xb" if mode == "create" else "wb", **kwargs) as file:
            file.write(value)

    def pipe(self, path: Any, value: Any = None, **kwargs: Any) -> None:
        files = path if isinstance(path, dict) else {path: value}
        if len(files) == 1:
            self.pipe_file(*next(iter(files.items())), **kwargs)
            return
        intent = "create" if kwargs.get("mode") == "create" else "replace"
        is_plain = self._is_plain("pipe_file", kwargs.keys() - {"mode"}) and self._publishes_at_once()
        values = {name: memoryview(content) for name, content in files.items() if is_plain}
        small = {name: content for name, content in values.items() if content.nbytes <= _lists.MAX_VALUE_BYTES}
        with Failures() as failures:
            failures.errors += _lists.write(self._login, [(normalize_path(it), small[it]) for it in small], intent)
            rest = [name for name in files if name not in small]
            failures.run_all(lambda name: self.pipe_file(name, files[name], **kwargs), rest)

    def touch(self, path: Path, truncate: bool = True, **kwargs: Any) -> None:
        """Without `truncate`, an existing file keeps its content and gets the current time."""
        if truncate:
            self.pipe_file(path, b"", **kwargs)
            return
        self._ensure_current(kwargs.get("at"))
        try:
            self._call("touch", path)
        except FileNotFoundError:
            # Another writer may create it first.
            with contextlib.suppress(FileExistsError):
                self.pipe_file(path, b"", mode="create", **kwargs)

    def put_file(
        self, lpath: Path, rpath: Path, callback: Callback = DEFAULT_CALLBACK, mode: str = "overwrite", **kwargs: Any
    ) -> None:
        if os.path.isdir(lpath):
            self._make_directory(normalize_path(rpath), True, copy_mode(self._login, os.fspath(lpath)) | _OWNER_BITS)
            return
        kwargs["_new_mode"] = copy_mode(self._login, os.fspath(lpath))
        with open(lpath, "rb") as source, self.open(rpath, "xb" if mode == "create" else "wb", **kwargs) as target:
            callback.set_size(os.fstat(source.fileno()).st_size)
            _copy(source, target, callback)

    def put(
        self,
        lpath: Any,
        rpath: Any,
        recursive: bool = False,
        callback: Callback = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        **kwargs: Any,
    ) -> None:
        def upload(source: str, target: str, progress: Callback) -> None:
            self.put_file(source, target, callback=progress, **kwargs)

        def check(source: str) -> None:
            if source in sources.unlisted:
                raise sources.unlisted[source]
            if not recursive or os.path.isfile(source) or not os.path.exists(source):
                return
            if not os.path.isdir(source):
                if len(pairs) > 1:
                    raise special_file(source)
            # fsspec lists an unreadable directory and a symlink to a directory as empty.
            elif not os.access(source, os.R_OK | os.X_OK):
                raise PermissionError(errno.EACCES, "cannot list the directory", source)
            elif os.path.islink(source) and source not in parents and os.listdir(source):
                raise OSError(
                    errno.EINVAL, f"cannot copy {source!r}: it is a symlink to a directory; put it separately"
                )

        lpath, rpath = _as_text(lpath), _as_text(rpath)
        sources = LocalSources(self._login)
        pairs = pair(sources, lpath, self, rpath, recursive, maxdepth)
        parents = {os.path.dirname(source) for source, _ in pairs}
        is_plain = self._is_plain("put_file", kwargs) and self._publishes_at_once()
        transfer = Transfer(self._login, None, "put", check, upload, is_plain, callback)
        with Failures() as failures:
            transfer.run(pairs, directories(pairs, lpath, rpath, os.path.isdir), failures)

    def cp_file(self, path1: Path, path2: Path, **kwargs: Any) -> None:
        """Copies on the server, unless the copy enters or leaves a share."""
        self._ensure_current(kwargs.get("at"))
        source, target = normalize_path(path1), normalize_path(path2)
        copy = partial(self._tree().following, source, partial(self._call, "copy_file", to=encode_path(target)))
        try:
            self._with_parents(target, copy, source)
        except OSError as error:
            # EINVAL is for `/Shared` and the owners in it.
            if error.errno not in (errno.EISDIR, errno.EINVAL) or not self.isdir(source):
                raise
            self._make_directory(target, True, self._tree().resolve(source)[1] | _OWNER_BITS)

    def copy(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        on_error: str | None = None,
        **kwargs: Any,
    ) -> None:
        def copy_one(source: str, target: str, _: Callback) -> None:
            self.cp_file(source, target, **kwargs)

        self._ensure_current(kwargs.get("at"))
        listing = Listing(self._tree())
        pairs, folders = _plan(listing, _as_text(path1), self, _as_text(path2), recursive, maxdepth)
        # fsspec copies what it has listed into a source, but the child refuses that.
        sources = {normalize_path(source) for source, _ in pairs}
        overlaps = any(not sources.isdisjoint((normalize_path(it), self._parent(it))) for _, it in [*folders, *pairs])
        is_plain = self._is_plain("cp_file", kwargs) and not overlaps
        transfer = Transfer(self._login, None, "copy", listing.ensure_copyable, copy_one, is_plain, DEFAULT_CALLBACK)
        with Failures() as failures:
            transfer.run(pairs, folders, failures)
            # As in fsspec, a recursive copy skips sources that have vanished. A missing target is an error.
            missing = [error for error in failures.errors if isinstance(error, FileNotFoundError)]
            if missing and (on_error != "raise" if on_error else recursive):
                optional = [source for source, _ in pairs if on_error or source in listing.listed]
                if len(missing) <= self._tree().count_missing([normalize_path(source) for source in optional]):
                    failures.errors = [error for error in failures.errors if not isinstance(error, FileNotFoundError)]

    def mv(self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **kwargs: Any) -> None:
        """Works like mv(1), which renames atomically, but copies and deletes across a share's boundary."""
        self._ensure_current()
        if maxdepth is not None:
            raise ValueError("mv renames whole directories, so it takes no maxdepth; use copy and rm")
        if isinstance(path2, list):
            pairs = list(zip(self._strip_protocol(path1), self._strip_protocol(path2), strict=True))
        else:
            sources, target = outermost(self._match(path1)), self._strip_protocol(path2)
            is_many = isinstance(path1, list) or sources != [self._strip_protocol(path1)]
            is_into = is_many or os.fspath(path2).endswith("/")
            is_into = is_into or (sources != [target] and self._unfollowed().isdir(target))
            pairs = [(it, posixpath.join(target, posixpath.basename(it)) if is_into else target) for it in sources]
        if len({target for _, target in pairs}) < len(pairs):
            raise FileExistsError(errno.EEXIST, "several sources would replace each other; move them to other names")
        self._run_list("rename", pairs=[(encode_path(source), encode_path(target)) for source, target in pairs])

    def mkdir(self, path: Path, create_parents: bool = True, **kwargs: Any) -> None:
        if not create_parents:
            self.info(self._parent(path))
        self.makedirs(path)

    def makedirs(self, path: Path, exist_ok: bool = False) -> None:
        self._make_directory(normalize_path(path), exist_ok, 0o777)

    def rmdir(self, path: Path) -> None:
        # The server would also remove a file or a symlink.
        if self._unfollowed().walk(normalize_path(path), 1):
            raise OSError(errno.ENOTEMPTY, f"{path}: the directory is not empty; use rm with recursive=True")
        self.rm_file(path)

    def rm_file(self, path: Path) -> None:
        self._ensure_current()
        self._run_list("remove", paths=[encode_path(normalize_path(path))], recursive=False)

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None) -> None:
        """A shared folder with members stays, and the call fails with EBUSY. It is emptied only if `path` names it."""
        self._ensure_current()
        if recursive and maxdepth is not None and maxdepth < 1:
            raise ValueError("maxdepth must be at least 1")
        paths, is_whole = self._match(path), recursive and maxdepth is None
        is_expanded = not {*paths} <= {*map(normalize_path, path if isinstance(path, list) else [path])}
        if is_whole:
            paths = outermost(paths)
        elif recursive:
            paths = [name for top in paths for name in self._unfollowed().find(top, maxdepth, withdirs=True) or [top]]
        deepest_first = sorted(set(paths), key=lambda name: -name.count("/"))
        encoded = [encode_path(name) for name in deepest_first]
        self._run_list("remove", paths=encoded, recursive=is_whole, is_expanded=is_expanded)

    def _call(self, op: str, path: Path, **arguments: object) -> Any:
        return _child.call(self._login, op, path=encode_path(self._strip_protocol(path)), **arguments)

    def _run_list(self, op: str, **arguments: Any) -> None:
        with Failures() as failures:
            failures.errors += _lists.run(self._login, op, **arguments)

    def _is_plain(self, method: str, options: object) -> bool:
        """Whether the child can stand in for the calls of a method, which a subclass or options could change."""
        return not options and getattr(type(self), method) is getattr(KfsFileSystem, method)

    def _publishes_at_once(self) -> bool:
        return self._at is None and self._transaction_owner() is None

    def _transaction_owner(self) -> Any:
        return _transactions.covering(self, [_transactions.scope(self._login), self._scope])

    def _tree(self, at: When | None = None) -> Tree:
        return Tree(self._login, _pin(at) or self._at)

    def _unfollowed(self) -> Tree:
        return Tree(self._login, self._at, follows_links=False)

    def _match(self, path: Any) -> list[str]:
        return [] if path == [] else expand(Listing(self._unfollowed()), path)

    def _make_directory(self, path: str, exist_ok: bool, mode: int) -> None:
        self._ensure_current()
        existing = self._tree().lookup(path)
        if existing is not None and (not exist_ok or existing["type"] != "directory"):
            raise FileExistsError(errno.EEXIST, f"{path}: already exists")
        if existing is None:
            # A real directory of that name would hide every share that the user gets later.
            if f"{path}/".startswith("/Shared/") and not self.exists("/Shared"):
                raise FileNotFoundError(errno.ENOENT, f"{path}: no such share; `kfs shares` lists them")
            self._call("mkdir", path, mode=mode)

    def _with_parents(self, path: str, create: Callable[[], Any], source: Path | None = None) -> Any:
        """Users of object stores expect no directories, so a missing one is created."""
        try:
            return create()
        except FileNotFoundError:
            if source is not None and not self.exists(source):
                raise
        self.makedirs(self._parent(path), exist_ok=True)
        return create()

    def _ensure_current(self, at: When | None = None) -> None:
        if self._at is not None or at is not None:
            raise OSError(errno.EROFS, "the past is read-only; use a filesystem without `at`")


def _pin(when: When | None) -> At:
    if when is None:
        return None
    return when.astimezone().isoformat() if isinstance(when, datetime) else when, time.time_ns() // 1000


def _as_text(path: Any) -> Any:
    """fsspec treats only a str as a single source or target."""
    return [os.fspath(item) for item in path] if isinstance(path, list | tuple) else os.fspath(path)


def _plan(
    listing: Listing, source: Any, destination: AbstractFileSystem, target: Any, recursive: bool, maxdepth: int | None
) -> tuple[list[Pair], list[Pair]]:
    """The pairs to copy from kfs, and the directories to create first."""
    pairs = pair(listing, source, destination, target, recursive, maxdepth)
    listing.look_up([normalize_path(path) for path, _ in pairs if path not in listing.listed])
    return pairs, directories(pairs, source, target, lambda path: listing.is_listed_as(path, "directory"))


def _download_directory(tree: Tree, source: str, target: str) -> None:
    if not os.path.isdir(target):
        os.makedirs(target, tree.resolve(source)[1] | _OWNER_BITS, exist_ok=True)


def _copy(source: BinaryIO, target: BinaryIO, callback: Callback) -> None:
    while block := source.read(_BLOCK_BYTES):
        target.write(block)
        callback.relative_update(len(block))


def _copy_sparse(source: BinaryIO, target: BinaryIO, callback: Callback) -> None:
    """Leaves a hole in an empty file for each block of zeros."""
    zeros = bytes(_HOLE_BYTES)
    while block := source.read(_BLOCK_BYTES):
        for start in range(0, len(block), _HOLE_BYTES):
            if block.startswith(zeros, start):
                target.seek(_HOLE_BYTES, os.SEEK_CUR)
            else:
                target.write(memoryview(block)[start : start + _HOLE_BYTES])
        callback.relative_update(len(block))
    target.truncate()
