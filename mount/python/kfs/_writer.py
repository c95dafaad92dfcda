"""A file that is uploaded while it is written, and published only when it is known to be complete.

Wrappers such as TextIOWrapper, fsspec's OpenFile and pandas call `close` after an exception too, and so do finalizers.
`close` therefore checks why it was called.
"""

import contextlib
import errno
import io
import os
import sys
import warnings
from collections.abc import Callable
from types import FrameType, TracebackType
from typing import Any

from ._child import Channel
from ._errors import DiscardedWarning

_FRAME_BYTES = 1 << 20


class Writer(io.BufferedIOBase):
    """The path keeps its old content until `close`, `commit` or the end of a `with` block that raised nothing."""

    mode = "wb"

    def __init__(self, channel: Channel, path: str, autocommit: bool, compress: Callable[..., Any] | None) -> None:
        self.path, self._autocommit, self._pid = path, autocommit, os.getpid()
        self._upload = _Upload(channel, path)
        self._written_bytes = 0
        # What was in progress before the file was opened says nothing about the file.
        self._earlier_errors, self._earlier_finalizer = _handled_errors(), _running_finalizer()
        self._output: Any = self._upload
        if compress is not None:
            self._output = compress(self._upload, mode="w")

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._written_bytes

    def write(self, content: Any, /) -> int:
        if self.closed:
            raise ValueError(f"{self.path}: the file is closed")
        view = memoryview(content)
        view = view.cast("B") if view.c_contiguous and view.nbytes else memoryview(view.tobytes())
        self._output.write(view)
        self._written_bytes += len(view)
        return len(view)

    def close(self) -> None:
        """Publishes the file, unless an exception or the garbage collector has led here."""
        if self.closed:
            return
        error = sys.exc_info()[1]
        if error is not None and not any(error is earlier for earlier in self._earlier_errors):
            self._abandon(f"it was closed during a {type(error).__name__}; commit() publishes it even then")
        elif _running_finalizer() not in (None, self._earlier_finalizer):
            self._abandon()
        else:
            self._finish(self._autocommit)

    def commit(self) -> None:
        """Closes and publishes the file, and returns when it is durable."""
        self._finish(publish=True)

    def discard(self) -> None:
        """Closes the file, and leaves the path as it was."""
        self._upload.cancel()
        # Otherwise a compressor's finalizer would report that it cannot write its trailer.
        with contextlib.suppress(OSError, ValueError):
            self._output.close()
        super().close()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if kind is not None:
            self.discard()
        elif not self.closed:
            self._finish(self._autocommit)

    def __del__(self) -> None:
        self._abandon()

    def _dealloc_warn(self, wrapper: object) -> None:
        """TextIOWrapper and BufferedWriter call this before the garbage collector closes them."""
        self._abandon()

    def _finish(self, publish: bool) -> None:
        try:
            if not self.closed and self._output is not self._upload:
                self._output.close()
            self._upload.finish(publish)
        except BaseException:
            self.discard()
            raise
        super().close()

    def _abandon(self, reason: str = "it was never closed; use `with`, or call close()") -> None:
        is_surprising = not self.closed and self._upload.failure is None and os.getpid() == self._pid
        self.discard()
        if is_surprising:
            warnings.warn(f"{self.path} was not written, because {reason}", DiscardedWarning, stacklevel=3)


class _Upload(io.RawIOBase):
    """Sends frames of bounded size. After any failure it sends nothing, so a file with a gap is never published."""

    def __init__(self, channel: Channel, path: str) -> None:
        self._channel, self._path, self._buffer = channel, path, bytearray()
        self._size, self._is_published = 0, False
        self.failure: OSError | None = None

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._size

    def write(self, content: Any, /) -> int:
        if self.failure is not None:
            raise self.failure
        view = memoryview(content).cast("B")
        try:
            for start in range(0, len(view), _FRAME_BYTES):
                self._buffer += view[start : start + _FRAME_BYTES]
                if len(self._buffer) >= _FRAME_BYTES:
                    self._send("write")
        except BaseException as error:
            self.cancel(error)
            raise
        self._size += len(view)
        return len(view)

    def finish(self, publish: bool) -> None:
        if self._is_published:
            return
        if self.failure is not None:
            raise self.failure
        self._send("commit" if publish else "write")
        if publish:
            self._is_published = True
            self._channel.close()

    def cancel(self, cause: BaseException | None = None) -> None:
        self._channel.close()
        if self.failure is None:
            discarded = OSError(errno.ECANCELED, f"{self._path}: the upload was discarded; write the file again")
            self.failure = cause if isinstance(cause, OSError) else discarded

    def _send(self, op: str) -> None:
        content, self._buffer = self._buffer, bytearray()
        self._channel.call(op, content)


def _handled_errors() -> list[object]:
    """The exceptions that all threads are handling, since libraries open and close a file on different threads."""
    handled: list[object] = list(sys._current_exceptions().values())
    return [item[1] if isinstance(item, tuple) else item for item in handled]


def _running_finalizer() -> FrameType | None:
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code.co_name != "__del__":
        frame = frame.f_back
    return frame
