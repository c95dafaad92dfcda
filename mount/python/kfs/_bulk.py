"""Runs the calls on many files concurrently, so that their round trips overlap."""

import contextlib
import posixpath
import sys
import threading
from collections.abc import Callable, Generator, Sequence
from typing import TypeVar

from fsspec.callbacks import Callback

from ._child import is_locked_by_caller
from ._errors import is_connection_failure

_T = TypeVar("_T")
_MAX_THREADS = 32
#: A source and its target.
Pair = tuple[str, str]
#: Copies the pairs that it can, and yields the index and size of each.
Batch = Callable[[list[Pair]], Generator[tuple[int, int], None, None]]


def run_all(work: Callable[[_T], object], items: Sequence[_T], stop: threading.Event | None = None) -> None:
    """Raises the first error. It or Ctrl-C sets `stop`, after which no item starts."""
    count = min(len(items), _MAX_THREADS) if len(items) > 1 and not is_locked_by_caller() else 0
    _run_on_threads(work, items, count, stop or threading.Event())


def run_aside(work: Callable[[], None]) -> None:
    """Keeps signal handlers, which run on the main thread, out of the middle of `work`."""
    if threading.current_thread() is threading.main_thread():
        _run_on_threads(lambda _: work(), [None], 1, threading.Event())
    else:
        work()


class Failures:
    """Continues past the errors of single paths, and raises them all at the end of its block."""

    def __init__(self) -> None:
        self.errors: list[OSError] = []
        self.stop = threading.Event()

    def run_all(self, work: Callable[[_T], object], items: Sequence[_T]) -> None:
        def attempt(item: _T) -> None:
            try:
                work(item)
            except OSError as error:
                if is_connection_failure(error):
                    raise
                self.errors.append(error)

        run_all(attempt, items, self.stop)

    def __enter__(self) -> "Failures":
        return self

    def __exit__(self, kind: type[BaseException] | None, *error: object) -> None:
        if kind is not None or not self.errors:
            return
        first = self.errors[0]
        if len(self.errors) == 1:
            raise first
        lines = [f"{len(self.errors)} paths failed, and the others are done:", *sorted(map(str, self.errors))]
        raise type(first)(first.errno, "\n".join(lines)) from first


def transfer_all(
    pairs: list[Pair],
    directories: list[Pair],
    make_directory: Callable[[str, str], object],
    transfer: Callable[[str, str, Callback], object],
    callback: Callback,
    batch: Batch | None = None,
) -> None:
    """Creates the directories from the top, so that each has its mode before its content, and then copies the rest.

    `batch` gets the first try at each step. After an outage or Ctrl-C, running transfers end at their next block.
    """
    lock = threading.Lock()
    missing = {source for source, _ in directories}
    listed = missing.intersection(source for source, _ in pairs)
    files = [pair for pair in pairs if pair[0] not in listed]

    def count() -> None:
        with lock:
            callback.relative_update(1)

    def has_parent(pair: Pair) -> bool:
        return not missing or pair[0] == "/" or posixpath.dirname(pair[0]) not in missing

    def create(pair: Pair, copied_size: int | None = None) -> None:
        if has_parent(pair):
            if copied_size is None:
                make_directory(*pair)
            missing.discard(pair[0])
        if pair[0] in listed:
            count()

    def copy(pair: Pair, copied_size: int | None = None) -> None:
        if has_parent(pair):
            with callback.branched(*pair) as progress:
                if copied_size is None:
                    transfer(*pair, _Stoppable(progress, failures.stop))
                else:
                    progress.set_size(copied_size)
                    if copied_size:
                        progress.relative_update(copied_size)
        count()

    def run(work: Callable[..., None], items: list[Pair]) -> None:
        rest = dict(enumerate(items))
        ready = [index for index, pair in rest.items() if has_parent(pair)]

        def run_batch(batch: Batch) -> None:
            with contextlib.closing(batch([items[index] for index in ready])) as copied:
                for number, size in copied:
                    work(rest.pop(ready[number]), size)

        if batch is not None and len(ready) > 1:
            failures.run_all(run_batch, [batch])
        failures.run_all(work, list(rest.values()))

    callback.set_size(len(pairs))
    levels: dict[int, list[Pair]] = {}
    for pair in directories:
        levels.setdefault(pair[0].rstrip("/").count("/"), []).append(pair)
    with Failures() as failures:
        for depth in sorted(levels):
            run(create, levels[depth])
        run(copy, files)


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


def _run_on_threads(work: Callable[[_T], object], items: Sequence[_T], count: int, stop: threading.Event) -> None:
    """Uses the caller's thread if no other can start. An executor would refuse all work once the main thread ends."""
    waiting = iter(items)
    errors: list[BaseException] = []
    threads: list[threading.Thread] = []

    def drain() -> None:
        try:
            for item in waiting:
                if stop.is_set():
                    return
                work(item)
        except BaseException as error:
            errors.append(error)
            stop.set()

    try:
        with contextlib.suppress(RuntimeError):
            while len(threads) < count and not sys.is_finalizing():
                thread = threading.Thread(target=drain, name="kfs")
                thread.start()
                threads.append(thread)
        if not threads:
            drain()
        for thread in threads:
            thread.join()
    except BaseException:
        stop.set()
        raise
    if errors:
        raise errors[0]
