"""Runs the calls on many files concurrently, so that their round trips overlap."""

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

from fsspec.callbacks import Callback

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
