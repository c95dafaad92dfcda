"""The content of a file that is being written, on its way to the child. `_writer.py` decides whether to publish it."""

import contextlib
import errno
import io
import shutil
import sys
import tempfile
import threading
from collections import deque
from collections.abc import Callable, Iterator
from typing import IO, Any

from ._bulk import run_aside
from ._child import Channel
from ._patches import PatchedStream
from ._tree import Tree

_FRAME_BYTES = 1 << 20
#: About the memory that a queued write takes besides its content.
_WRITE_OVERHEAD_BYTES = 64


class Draft:
    """Streams the content. A file that is also read stays in a private temporary file, the spool, until its end."""

    def __init__(self, channel: Channel, path: str, compress: Callable[..., Any] | None, start: int | None) -> None:
        """`start` is None for an append that has not asked for the file's size."""
        self.login = channel.login
        self.path = path
        self.upload = _Upload(channel, path)
        self.is_written = False
        self.is_finished = False
        self._is_complete = False
        self._start = start
        self._written_bytes = 0
        self._is_compressing = False
        self._spool: IO[bytes] | None = None
        self._patched: PatchedStream | None = None
        self._compressor = compress(self.upload, mode="w") if compress else None

    def tell(self) -> int:
        if seekable := self._spool or self._patched:
            return seekable.tell()
        if self._start is None:
            if self.is_finished:
                raise ValueError(f"{self.path}: the file is closed")
            old = Tree(self.login, None).lookup(self.path)
            self._start = 0 if old is None else old["size"]
        return self._start + self._written_bytes

    def write(self, view: memoryview) -> None:
        self._ensure_not_compressing()
        self.is_written = True
        self._written_bytes += len(view)
        try:
            self._is_compressing = self._compressor is not None
            (self._spool or self._patched or self._compressor or self.upload).write(view)
        except BaseException as error:
            self.upload.cancel(error)
            raise
        finally:
            self._is_compressing = False

    @contextlib.contextmanager
    def spool(self) -> Iterator[IO[bytes]]:
        """Call this before the first write."""
        with self._cancelling_on_failure():
            if self._spool is None:
                self._spool = tempfile.TemporaryFile(prefix="kfs-")  # noqa: SIM115
            yield self._spool

    @contextlib.contextmanager
    def seekable(self) -> Iterator[IO[bytes] | PatchedStream]:
        if self._compressor is not None:
            raise io.UnsupportedOperation(f"{self.path}: cannot seek in a file that kfs compresses")
        with self._cancelling_on_failure():
            if self._spool is not None:
                yield self._spool
            else:
                self._patched = self._patched or PatchedStream(self.upload)
                yield self._patched

    def finish(self, publish: bool) -> None:
        """Uploads the rest. Without `publish`, a later call can still publish the file."""
        self._ensure_not_compressing()
        try:
            if not self.is_finished:
                self.is_finished = True
                if self._compressor is not None:
                    self._compressor.close()
                if self._spool is not None:
                    with self._spool:
                        self._spool.seek(0)
                        shutil.copyfileobj(self._spool, self.upload, _FRAME_BYTES)
                if self._patched is not None:
                    with contextlib.closing(self._patched):
                        self._send_patches(self._patched)
                self._is_complete = True
            elif not self._is_complete and self.upload.failure is None:
                raise RuntimeError(f"{self.path}: a signal handler has interrupted the closing of this file")
            self.upload.finish(publish)
        except BaseException:
            self.discard()
            raise

    def discard(self) -> None:
        self.is_finished = True
        self.upload.cancel()
        # Otherwise a compressor's finalizer would report that it cannot write its trailer.
        with contextlib.suppress(OSError, ValueError):
            if self._compressor is not None:
                self._compressor.close()
        if self._patched is not None:
            self._patched.close()
        if isinstance(self._spool, io.BufferedRandom):
            # A forked process must not flush its copy of the buffer into the parent's spool.
            self._spool.raw.close()

    def _send_patches(self, patched: PatchedStream) -> None:
        self.upload.finish(publish=False)
        for places, contents in patched.batches():
            self.upload.amend("patch", contents, places=places)
        if patched.is_truncated:
            self.upload.amend("truncate", b"", size=patched.size)

    @contextlib.contextmanager
    def _cancelling_on_failure(self) -> Iterator[None]:
        """Any call on a temporary file may flush it, so its failure can leave a gap."""
        try:
            yield
        except OSError as error:
            if error.errno != errno.EINVAL:
                self.upload.cancel(error)
            raise

    def _ensure_not_compressing(self) -> None:
        if self._is_compressing:
            raise RuntimeError(f"{self.path}: another write to this compressed file is in progress")


class _Upload(io.RawIOBase):
    """Sends frames of bounded size. After any failure it sends nothing, so a file with a gap is never published.

    A signal handler can write or close in the middle of a write: each write enters the queue in one step, and the
    main thread leaves the socket to another.
    """

    def __init__(self, channel: Channel, path: str) -> None:
        self._channel = channel
        self._path = path
        self._queue: deque[memoryview | bytes] = deque()
        self._queued_bytes = 0
        self._size = 0
        self._sending = threading.Lock()
        self._is_published = False
        self.failure: OSError | None = None

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._size

    def write(self, content: Any, /) -> int:
        if self.failure is not None:
            raise self.failure
        view = memoryview(content).cast("B")
        # A large write is sent before this returns, so it needs no copy.
        self._queue.append(view if len(view) >= _FRAME_BYTES else bytes(view))
        self._size += len(view)
        self._queued_bytes += len(view) + _WRITE_OVERHEAD_BYTES
        if self._is_published and self._queue:
            raise ValueError(f"{self._path}: the file is closed")
        if self._queued_bytes >= _FRAME_BYTES or len(view) >= _FRAME_BYTES:
            self.finish(publish=False)
        return len(view)

    def amend(self, op: str, payload: bytes | bytearray, **arguments: object) -> None:
        """Changes what was sent. No content can follow."""
        run_aside(lambda: self._channel.call(op, payload, **arguments))

    def finish(self, publish: bool) -> None:
        try:
            run_aside(lambda: self._send_queue(publish))
        except BaseException as error:
            self.cancel(error)
            raise

    def cancel(self, cause: BaseException | None = None) -> None:
        self._channel.close()
        if self.failure is None:
            discarded = OSError(errno.ECANCELED, f"{self._path}: the upload was discarded; write the file again")
            self.failure = cause if isinstance(cause, OSError) else discarded

    def _send_queue(self, publish: bool) -> None:
        # Python has stopped the other threads when it finalizes, so the lock might never be released.
        if not self._sending.acquire(blocking=not sys.is_finalizing()):
            raise RuntimeError(f"{self._path}: a daemon thread was still writing")
        try:
            if self._is_published:
                return
            if self.failure is not None:
                raise self.failure
            self._queued_bytes = 0
            frame = bytearray()
            while self._queue:
                content = self._queue.popleft()
                for start in range(0, len(content), _FRAME_BYTES):
                    if len(frame) >= _FRAME_BYTES:
                        self._channel.call("write", frame)
                        frame.clear()
                    frame += content[start : start + _FRAME_BYTES]
            self._channel.call("commit" if publish else "write", frame)
            if publish:
                self._is_published = True
                self._channel.close()
        except BaseException as error:
            self.cancel(error)
            raise
        finally:
            self._sending.release()
