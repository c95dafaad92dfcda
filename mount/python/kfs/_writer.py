"""A file that is uploaded while it is written, and published unless there is a sign that it is incomplete.

Wrappers such as TextIOWrapper, fsspec's OpenFile and pandas call `close` after an exception too, and many libraries
leave it to a finalizer. `close` therefore checks why it was called.
"""

import contextlib
import io
import os
import shutil
import sys
import threading
import warnings
import weakref
from collections.abc import Callable, Iterator
from functools import partial
from types import TracebackType
from typing import IO, Any, BinaryIO, NoReturn

from . import _child, _exit, _stack
from ._child import Channel
from ._draft import Draft
from ._errors import DiscardedWarning
from ._tree import Tree

_NEVER_CLOSED = "it was never closed; use `with`, or call close()"
_UNCAUGHT = "it was still open after an exception"
_SEES_EXCEPTIONS = _stack.recognizes_dropped_exceptions()


class Writer(io.BufferedIOBase):
    """The path keeps its old content until the file is closed, committed or finalized without an exception."""

    def __init__(
        self,
        channel: Channel,
        path: str,
        autocommit: bool,
        compress: Callable[..., Any] | None,
        *,
        mode: str = "wb",
        start: int | None = 0,
    ) -> None:
        self.path = path
        self.mode = mode
        self._autocommit = autocommit
        self._is_dropped = False
        self._opening = _Opening()
        self._draft = Draft(channel, path, compress, start)
        _unclosed[self._draft] = weakref.ref(self)

    def writable(self) -> bool:
        return True

    def readable(self) -> bool:
        return "+" in self.mode

    def seekable(self) -> bool:
        # Without this, TextIOWrapper has no `tell`, and cannot know whether to write a byte order mark.
        return True

    def tell(self) -> int:
        return self._draft.tell()

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        # zipfile tries a seek to choose its format, and streams if that fails.
        if self.mode == "ab" or (not self.readable() and _stack.is_called_by("zipfile")):
            raise io.UnsupportedOperation(f"{self.path}: cannot seek in mode {self.mode}; open it with r+b or w+b")
        self._ensure_open()
        with self._draft.seekable() as file:
            return file.seek(offset, whence)

    def truncate(self, size: int | None = None, /) -> int:
        self.seek(0, io.SEEK_CUR)
        with self._draft.seekable() as file:
            self._draft.is_written = True
            return file.truncate(size)

    def read(self, size: int | None = -1, /) -> bytes:
        with self._spool(reads=True) as spool:
            return spool.read(-1 if size is None else size)

    def read1(self, size: int = -1, /) -> bytes:
        return self.read(io.DEFAULT_BUFFER_SIZE if size < 0 else size)

    def readline(self, size: int | None = -1, /) -> bytes:
        with self._spool(reads=True) as spool:
            return spool.readline(-1 if size is None else size)

    def write(self, content: Any, /) -> int:
        self._ensure_open()
        view = memoryview(content)
        view = view.cast("B") if view.c_contiguous and view.nbytes else memoryview(view.tobytes())
        if self.mode == "a+b":
            self.seek(0, io.SEEK_END)
        self._draft.write(view)
        return len(view)

    def close(self) -> None:
        """Publishes the file, unless an exception has led here."""
        if self.closed:
            return
        is_dropped = self._is_dropped or _stack.running_finalizer() not in (None, self._opening.finalizer)
        if reason := self._opening.doubt_dropped() if is_dropped else self._opening.doubt_closed():
            self._abandon(reason)
        elif is_dropped:
            _finish_dropped(self._draft, self.mode, self._autocommit)
            super().close()
        else:
            self._finish(self._autocommit)

    def commit(self) -> None:
        """Closes and publishes the file, and returns when it is durable."""
        self._finish(publish=True)

    def discard(self) -> None:
        """Closes the file, and leaves the path as it was."""
        self._draft.discard()
        _unclosed.pop(self._draft, None)
        super().close()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if kind in (SystemExit, GeneratorExit):
            # These print no traceback, so the program seems to succeed.
            self._abandon(f"a {kind.__name__} left its `with` block; commit() publishes it even then")
        elif kind is not None:
            self.discard()
        elif not self.closed:
            self._finish(self._autocommit)

    def __del__(self) -> None:
        if self.closed or not hasattr(self, "_draft"):
            return
        self._is_dropped = True
        if reason := self._opening.doubt_dropped():
            self._abandon(reason)
        else:
            # In a cycle, wrappers may be finalized later and still write. This object is released after all of them.
            self._publisher = _exit.OnRelease(partial(_finish_dropped, self._draft, self.mode, self._autocommit))

    def __reduce_ex__(self, protocol: object) -> NoReturn:
        raise TypeError(f"{self.path}: cannot pickle a file that is open for writing; write a local file, and put it")

    def _dealloc_warn(self, wrapper: object) -> None:
        """TextIOWrapper and BufferedWriter call this before their finalizer closes them."""
        self._is_dropped = True

    def _load(self, old: BinaryIO | None) -> None:
        """Prepares a mode with `+`, which starts from the `old` content."""
        with self._spool() as spool:
            if old is not None:
                shutil.copyfileobj(old, spool)
            spool.seek(0, io.SEEK_END if self.mode == "a+b" else io.SEEK_SET)

    @contextlib.contextmanager
    def _spool(self, reads: bool = False) -> Iterator[IO[bytes]]:
        self._ensure_open()
        if reads and not self.readable():
            raise io.UnsupportedOperation(f"{self.path}: cannot read in mode {self.mode}; open it with r+b or w+b")
        with self._draft.spool() as spool:
            yield spool

    def _ensure_open(self) -> None:
        if self.closed:
            raise ValueError(f"{self.path}: the file is closed")

    def _finish(self, publish: bool) -> None:
        try:
            _finish(self._draft, self.mode, publish)
        finally:
            if self._draft.is_finished:
                super().close()

    def _abandon(self, reason: str) -> None:
        is_surprising = not self.closed and self._draft.upload.failure is None and os.getpid() == self._opening.pid
        self.discard()
        if is_surprising:
            warnings.warn(f"{self.path} was not written, because {reason}", DiscardedWarning, stacklevel=3)


class _Opening:
    """What was in progress when a file was opened, and so says nothing about it. Each doubt is a reason to discard."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.finalizer = _stack.running_finalizer()
        self._thread = threading.current_thread()
        self._errors = [*_stack.handled_errors(), _stack.uncaught_error()]
        self._has_failed = False

    def note_fatal(self, error: BaseException | None) -> None:
        self._has_failed |= self._is_new(error)

    def doubt_closed(self) -> str | None:
        error = sys.exc_info()[1]
        if not self._is_new(error):
            return None
        return f"it was closed during a {type(error).__name__}; commit() publishes it even then"

    def doubt_dropped(self) -> str | None:
        if os.getpid() != self.pid:
            return _NEVER_CLOSED
        if self._has_failed or (self._thread is threading.main_thread() and self._is_new(_stack.uncaught_error())):
            return _UNCAUGHT
        # The collector can run during any exception. A file that this one concerns is kept alive by its traceback.
        if _stack.is_collecting_cycles() and not isinstance(sys.exc_info()[1], GeneratorExit):
            return None
        return self.doubt_closed() or (_UNCAUGHT if _stack.is_dropping_an_exception() else None)

    def doubt_at_exit(self) -> str | None:
        if self._thread.daemon and self._thread.is_alive():
            return "Python ended while a daemon thread had it open; join that thread"
        return self.doubt_dropped()

    def _is_new(self, error: BaseException | None) -> bool:
        return error is not None and not any(error is earlier for earlier in self._errors)


def _finish(draft: Draft, mode: str, publish: bool) -> None:
    try:
        if mode == "r+b" and not draft.is_written:
            draft.discard()
        else:
            draft.finish(publish)
    finally:
        if draft.is_finished:
            _unclosed.pop(draft, None)


def _finish_dropped(draft: Draft, mode: str, publish: bool) -> None:
    """A finalizer cannot raise, so a failure gives a warning and changes the exit status."""
    if draft.is_finished or draft.upload.failure is not None:
        # Its owner has seen the failure.
        _unclosed.pop(draft, None)
        return
    try:
        if not _SEES_EXCEPTIONS:
            doubt = "this Python hides from kfs whether an exception has interrupted it; check it, and upgrade kfs"
            warnings.warn(f"{draft.path} was never closed, and {doubt}", RuntimeWarning, stacklevel=3)
        # Python hides an exception in `fs.open(path, "w").write(make())` from the finalizer.
        if draft.is_written or "w" not in mode or not _has_content(draft):
            _finish(draft, mode, publish)
            return
        reason = "it was neither written nor closed; call close() to empty the file"
    except Exception as error:
        _failed_processes.add(os.getpid())
        reason = f"it was never closed, and publishing it failed: {error}"
    draft.discard()
    _unclosed.pop(draft, None)
    warnings.warn(f"{draft.path} was not written, because {reason}", DiscardedWarning, stacklevel=3)


def _has_content(draft: Draft) -> bool:
    old = Tree(draft.login, None).lookup(draft.path)
    return old is not None and old["size"] > 0


def _open_writers() -> list[Writer]:
    return [writer for reference in list(_unclosed.values()) if (writer := reference()) is not None]


def _note_fatal(error: BaseException | None) -> None:
    for writer in _open_writers():
        writer._opening.note_fatal(error)


def _prepare_exit() -> None:
    """Runs before Python finalizes its modules' objects."""
    with contextlib.ExitStack() as each:
        for writer in _open_writers():
            if reason := writer._opening.doubt_at_exit():
                each.callback(writer._abandon, reason)
            else:
                each.callback(_exit.flush_wrappers, writer)


def _publish_remaining() -> None:
    """For the files that Python would finalize too late, or never. One failure does not stop the other steps."""
    with contextlib.ExitStack() as steps:
        steps.callback(_report_failure)
        steps.callback(_child.stop_all)
        if _unclosed:
            _exit.release_main_variables()
        for writer in _open_writers():
            steps.callback(_close_remaining, writer)


def _close_remaining(writer: Writer) -> None:
    writer._is_dropped = True
    try:
        _exit.finalize_wrappers(writer)
    finally:
        # This discards the file if a wrapper has failed.
        writer.close()


def _report_failure() -> None:
    if os.getpid() in _failed_processes:
        _exit.fail_after_cleanup()


# Keeps each draft out of the garbage that its writer is in, so that its socket and compressor are not finalized first.
_unclosed: dict[Draft, weakref.ref[Writer]] = {}
_failed_processes: set[int] = set()
_exit.on_fatal_error(_note_fatal)
_exit.register(after_handlers=_prepare_exit, after_finalizers=_publish_remaining)
