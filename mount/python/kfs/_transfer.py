"""Runs the pairs of a `get`, `put` or `copy`: all in the child's transfer engine, or else with one call for each."""

import contextlib
import itertools
import os
import threading
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Literal

from fsspec.callbacks import Callback

from . import _lists
from ._bulk import Failures
from ._child import Login, call
from ._records import At, encode_path, normalize_path
from ._sources import Pair


@dataclass(frozen=True)
class Transfer:
    login: Login
    at: At
    direction: Literal["get", "put", "copy"]
    #: Raises for a source that fsspec's rules select, but that cannot be copied.
    check: Callable[[str], object]
    #: Copies one file, or creates one directory.
    single: Callable[[str, str, Callback], object]
    #: Whether the child may stand in for `single`.
    is_plain: bool
    callback: Callback

    def run(self, pairs: list[Pair], directories: list[Pair], failures: Failures) -> None:
        self.callback.set_size(len(pairs))
        is_directory = set(directories).__contains__
        files = [pair for pair in pairs if not is_directory(pair) and failures.attempt(self.check, pair[0])]
        directories = [pair for pair in directories if failures.attempt(self.check, pair[0])]
        # A single file is streamed, so that its progress shows.
        is_list = self.is_plain and len(directories) + len(files) > 1
        done = self._run_in_child(directories, files, failures) if is_list else None
        if done is None:
            done = self._run_singly(directories, files, failures)
        if done < len(pairs):
            self.callback.relative_update(len(pairs) - done)

    def _run_in_child(self, directories: list[Pair], files: list[Pair], failures: Failures) -> int | None:
        """Returns the number of copied files, or None if only Python can reach the paths."""
        ends = {pair: self._for_child(*pair) for pair in [*directories, *files]}
        sent = list(filter(None, ends.values()))
        if len(sent) < len(ends) or (self.direction != "copy" and not call(self.login, "has_rights")):
            return None
        waiting = {end[1]: pair for pair in files if (end := ends[pair])}
        count = len(waiting)

        def report(target: str) -> None:
            if (pair := waiting.pop(target, None)) is None:
                return
            if self.direction != "copy":
                with self.callback.branched(*pair) as progress:
                    size = _size_of(target if self.direction == "get" else pair[0])
                    progress.set_size(size)
                    progress.relative_update(size)
            self.callback.relative_update(1)

        encoded = [(encode_path(source), encode_path(target)) for source, target in sent]
        failures.errors += _lists.run(self.login, self.direction, on_copied=report, pairs=encoded, at=self.at)
        return count - len(waiting)

    def _for_child(self, source: str, target: str) -> Pair | None:
        """None for a stream, and for a target that could create a real `/Shared`, which would hide all shares."""
        if self.direction == "get":
            return None if _is_stream(target) else (normalize_path(source), os.path.realpath(target))
        if "/Shared" in (normalize_path(target), os.path.dirname(normalize_path(target))):
            return None
        if self.direction == "copy":
            return normalize_path(source), normalize_path(target)
        source = source if os.path.isabs(source) else os.path.join(os.getcwd(), source)
        return None if _is_stream(source) else (source, normalize_path(target))

    def _run_singly(self, directories: list[Pair], files: list[Pair], failures: Failures) -> int:
        """The directories come first, so that none is created as a parent, without its source's mode."""
        lock = threading.Lock()
        missing = {PurePosixPath(target) for _, target in directories}

        def create(pair: Pair) -> None:
            target = PurePosixPath(pair[1])
            if missing.isdisjoint(target.parents):
                self.single(*pair, Callback())
                missing.discard(target)

        def copy(pair: Pair) -> None:
            if PurePosixPath(pair[1]).parent not in missing:
                with self.callback.branched(*pair) as progress:
                    self.single(*pair, _Stoppable(progress, failures.stop))
            with lock:
                self.callback.relative_update(1)

        for _, level in itertools.groupby(sorted(directories, key=_depth), key=_depth):
            failures.run_all(create, list(level))
        failures.run_all(copy, files)
        return len(files)


class _Stoppable(Callback):
    """Ends a running transfer at its next block, after an outage or Ctrl-C."""

    def __init__(self, progress: Callback, stop: threading.Event) -> None:
        super().__init__()
        self._progress, self._stop = progress, stop

    def set_size(self, size: int) -> None:
        self._progress.set_size(size)

    def relative_update(self, inc: int = 1) -> None:
        if self._stop.is_set():
            raise InterruptedError("the transfer was cancelled")
        self._progress.relative_update(inc)


def _depth(pair: Pair) -> int:
    return len(PurePosixPath(pair[1]).parts)


def _is_stream(path: str) -> bool:
    """Includes the paths that mean something else in the child."""
    is_special = os.path.exists(path) and not os.path.isfile(path) and not os.path.isdir(path)
    return is_special or os.path.normpath(path).startswith(("/proc/", "/dev/fd/", "/dev/std"))


def _size_of(path: str) -> int:
    with contextlib.suppress(OSError):
        return os.path.getsize(path)
    return 0
