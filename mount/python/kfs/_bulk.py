"""Runs the calls on many files concurrently, so that their round trips overlap."""

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, TypeVar

from fsspec import AbstractFileSystem
from fsspec.callbacks import Callback

from ._records import Info

if TYPE_CHECKING:
    from ._filesystem import KfsFileSystem

_T = TypeVar("_T")
_MAX_THREADS = 32


def run_all(work: Callable[[_T], object], items: Sequence[_T], stop: threading.Event | None = None) -> None:
    """Raises the first error. It or Ctrl-C sets `stop`, after which no item starts."""
    if len(items) == 1:
        work(items[0])
        return
    stopped, waiting = stop or threading.Event(), iter(items)
    errors: list[BaseException] = []

    def drain() -> None:
        try:
            for item in waiting:
                if stopped.is_set():
                    return
                work(item)
        except BaseException as error:
            errors.append(error)
            stopped.set()

    pool = ThreadPoolExecutor(_MAX_THREADS, "kfs")
    try:
        for _ in items[:_MAX_THREADS]:
            pool.submit(drain)
        pool.shutdown()
    finally:
        stopped.set()
    if errors:
        raise errors[0]


def transfer_all(
    transfer: Callable[..., None], pairs: list[tuple[str, str]], callback: Callback, **options: Any
) -> None:
    """Calls `get_file` or `put_file` for each pair. After a failure or Ctrl-C, running ones end at their next block."""
    stop, lock = threading.Event(), threading.Lock()

    def run(pair: tuple[str, str]) -> None:
        with callback.branched(*pair) as progress:
            transfer(*pair, callback=_Stoppable(progress, stop), **options)
        with lock:
            callback.relative_update(1)

    callback.set_size(len(pairs))
    run_all(run, pairs, stop)


class Plan(AbstractFileSystem):
    """Lets fsspec's `get`, `put` and `copy` pair sources with targets, and records the pairs instead of copying.

    It remembers what listings have shown, because fsspec asks again about each match of a pattern.
    """

    cachable = False
    root_marker = "/"

    def __init__(self, fs: "KfsFileSystem") -> None:
        super().__init__()
        self._fs, self._strip_protocol = fs, fs._strip_protocol
        self.listed: dict[str, Info] = {}
        self.pairs: list[tuple[str, str]] = []

    def find(self, path: str, maxdepth: int | None = None, withdirs: bool = False, detail: bool = False) -> Any:
        known = self.listed.get(path)
        if known is not None and known["type"] != "directory":
            found = {path: known}
        else:
            found = self._fs.find(path, maxdepth, withdirs, detail=True)
        self.listed.update(found)
        return found if detail else list(found)

    def info(self, path: str) -> Info:
        return self.listed.get(path) or self._fs.info(path)

    def exists(self, path: str) -> bool:
        return path in self.listed or self._fs.exists(path)

    def isdir(self, path: str) -> bool:
        return self.listed[path]["type"] == "directory" if path in self.listed else self._fs.isdir(path)

    def cp_file(self, source: str, target: str, **options: Any) -> None:
        self.pairs.append((source, target))

    get_file = put_file = cp_file


class _Stoppable(Callback):
    def __init__(self, progress: Callback, stop: threading.Event) -> None:
        super().__init__()
        self._progress, self._stop = progress, stop

    def set_size(self, size: int) -> None:
        self._progress.set_size(size)

    def relative_update(self, inc: int = 1) -> None:
        if self._stop.is_set():
            raise InterruptedError("the transfer was cancelled")
        self._progress.relative_update(inc)
