"""Runs calls on threads, where the child cannot take a whole list, and raises the errors of many paths as one."""

import contextlib
import sys
import threading
from collections.abc import Callable, Sequence

from ._child import is_locked_by_caller
from ._errors import is_connection_failure

_MAX_THREADS = 32


def run_all[T](work: Callable[[T], object], items: Sequence[T], stop: threading.Event | None = None) -> None:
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

    def attempt[T](self, work: Callable[[T], object], item: T) -> bool:
        try:
            work(item)
        except OSError as error:
            if is_connection_failure(error):
                raise
            self.errors.append(error)
            return False
        return True

    def run_all[T](self, work: Callable[[T], object], items: Sequence[T]) -> None:
        run_all(lambda item: self.attempt(work, item), items, self.stop)

    def __enter__(self) -> Failures:
        return self

    def __exit__(self, kind: type[BaseException] | None, *error: object) -> None:
        if kind is not None or not self.errors:
            return
        first = self.errors[0]
        if len(self.errors) == 1:
            raise first
        lines = [f"{len(self.errors)} paths failed, and the others are done:", *sorted(map(str, self.errors))]
        raise type(first)(first.errno, "\n".join(lines)) from first


def _run_on_threads[T](work: Callable[[T], object], items: Sequence[T], count: int, stop: threading.Event) -> None:
    """Uses the caller's thread if no other can start. An executor would refuse all work once the main thread ends."""
    waiting = iter(items)
    errors: list[BaseException] = []
    threads: list[threading.Thread] = []
    # A signal handler that has interrupted `Thread.start` holds a lock that every new thread needs.
    if threading._active_limbo_lock._is_owned():  # type: ignore[attr-defined]
        count = 0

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
