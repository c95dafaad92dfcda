"""A seekable file that downloads only what is read, and streams once it is read in order."""

import contextlib
import errno
import io
import weakref
from collections.abc import Callable
from typing import Any

from ._bulk import run_all
from ._child import Channel, Login
from ._errors import FileChangedError, error_of, is_connection_failure
from ._records import At, Info, decode_info, encode_path
from ._tree import Tree, may_be_link

_BUFFER_BYTES = 16 << 10
_CHUNK_BYTES = 512 << 10
#: Read-ahead starts after this many adjacent requests, so that two neighbouring Parquet columns do not trigger it.
_ADJACENT_REQUESTS = 2
_READ_AHEAD_FACTOR = 4
#: After this many bytes in order, one request covers the rest of the file.
_STREAM_AFTER_BYTES = 8 << 20
#: The child needs a thread and megabytes for each file whose reply waits for Python, so only this many get one.
_MAX_STREAMS = 32
#: A file that is read in order for this long gets one anyway, because the others may be idle.
_LONG_RUN_BYTES = 2 << 20
#: A reply of this size fits into the socket.
_SOCKET_BYTES = 96 << 10

_streams: weakref.WeakSet[_Download] = weakref.WeakSet()

#: A path, and bounds as in a slice.
Range = tuple[str, int, int | None]


class Reader(io.BufferedReader):
    """The version that a file had when it was opened. A read returns its bytes, or raises `FileChangedError`."""

    def __init__(self, login: Login, path: str, at: At, *, details: Info | None = None) -> None:
        download = self._download = _Download(login, path, at, details)
        super().__init__(download, _BUFFER_BYTES)
        self.path, self.details, self.size = path, download.info, download.info["size"]

    def read(self, size: int | None = -1, /) -> bytes:
        # An exact size takes one request and one allocation.
        rest = max(0, self.size - self.tell())
        return super().read(rest if size is None or size < 0 else min(size, rest))

    def read_ahead_to_end(self) -> None:
        """Announces that the rest of the file will be read in order, which saves a few round trips."""
        self._download.reads_to_end = True

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        download = self._download
        return _unpickle, (download.login.flags, download.at, self.details, self.tell()), {"path": self.path}


def _unpickle(flags: tuple[str, ...], at: At, details: Info, position: int) -> Reader:
    """The first read opens the file, because a pool of workers hangs if unpickling raises."""
    reader = Reader(Login.capture(list(flags)), details["name"], at, details=details)
    reader.seek(position)
    return reader


def read_ranges(tree: Tree, ranges: list[Range], raises: bool) -> list[bytes | OSError]:
    """Requests all ranges at once, and then those that a symlink was in the way of."""
    results = _request_ranges(tree, ranges, lambda error: raises and not may_be_link(error))
    failed = [index for index, result in enumerate(results) if isinstance(result, OSError) and may_be_link(result)]
    real: dict[str, str | OSError] = {}

    def resolve(path: str) -> None:
        try:
            real[path] = tree.resolve(path)[0]["name"]
        except OSError as error:
            if raises or is_connection_failure(error):
                raise
            real[path] = error

    run_all(resolve, list({ranges[index][0] for index in failed}))
    again: dict[int, Range] = {}
    for index in failed:
        path, start, end = ranges[index]
        if isinstance(target := real[path], OSError):
            results[index] = target
        else:
            again[index] = target, start, end
    if again:
        for index, result in zip(again, _request_ranges(tree, [*again.values()], lambda _: raises), strict=True):
            results[index] = result
    return results


def _request_ranges(tree: Tree, ranges: list[Range], raises: Callable[[OSError], bool]) -> list[bytes | OSError]:
    contents = [io.BytesIO() for _ in ranges]
    errors: dict[int, OSError] = {}
    encoded = [(encode_path(path), start, end) for path, start, end in ranges]
    with contextlib.closing(Channel(tree.login)) as channel:
        for (index, error), piece in channel.parts("read_ranges", ranges=encoded, at=tree.at):
            contents[index].write(piece)
            if error is not None:
                errors[index] = error_of(*error)
                if raises(errors[index]):
                    raise errors[index]
    return [errors.get(index) or content.getvalue() for index, content in enumerate(contents)]


class _Download(io.RawIOBase):
    mode = "rb"
    reads_to_end = False

    def __init__(self, login: Login, path: str, at: At, info: Info | None) -> None:
        self.login, self._path, self.at = login, path, at
        self._position = self._run_start = self._adjacent_requests = 0
        self._channel: Channel | None = None
        self.info = info or self._open()[1]

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        position = offset + (0, self._position, self.info["size"])[whence]
        if position < 0:
            raise OSError(errno.EINVAL, f"{self._path}: cannot seek before the start of the file")
        self._position = position
        return position

    def readinto(self, buffer: Any, /) -> int:
        rest = memoryview(buffer).cast("B")[: max(0, self.info["size"] - self._position)]
        offset, size = self._position, len(rest)
        channel = self._connect()
        try:
            while rest:
                if offset != self._next or offset == self._end:
                    self._request(channel, offset, len(rest))
                count = self._receive(channel, rest)
                offset, rest = offset + count, rest[count:]
        except BaseException:
            # The socket may be in the middle of a frame.
            channel.close()
            raise
        if self._next == self._end:
            _streams.discard(self)
        self._position = offset
        return size

    def close(self) -> None:
        _streams.discard(self)
        if self._channel is not None:
            self._channel.close()
        super().close()

    def _open(self) -> tuple[Channel, Info]:
        channel = self._channel = Channel(self.login)
        # The reply in progress: the offsets of its next byte and its end, and what is left of its current frame.
        self._next = self._end = -1
        self._frame_bytes, self._is_replying = 0, False
        try:
            fields, self.copy_mode = channel.call("open", path=encode_path(self._path), at=self.at)
            return channel, decode_info(fields)
        except BaseException:
            channel.close()
            raise

    def _connect(self) -> Channel:
        """Opens the same version again after an error, Ctrl-C, a fork or unpickling."""
        if self._channel is not None and not self._channel.closed:
            return self._channel
        changed = FileChangedError(errno.ESTALE, f"{self._path}: changed since it was opened; open it again")
        try:
            channel, info = self._open()
        except FileNotFoundError, IsADirectoryError, NotADirectoryError:
            raise changed from None
        if info["content_id"] != self.info["content_id"]:
            channel.close()
            raise changed
        return channel

    def _request(self, channel: Channel, offset: int, size: int) -> None:
        if offset == self._next:
            self._adjacent_requests += 1
        else:
            self._run_start, self._adjacent_requests = offset, 0
        # BufferedReader follows a large read with one that fills its buffer.
        end, run = offset + size + _BUFFER_BYTES, offset - self._run_start
        is_sequential = self._adjacent_requests >= _ADJACENT_REQUESTS
        _streams.discard(self)
        if self.reads_to_end:
            end = self.info["size"]
        elif is_sequential and run < _LONG_RUN_BYTES and len(_streams) >= _MAX_STREAMS:
            end = max(end, offset + _SOCKET_BYTES)
        elif is_sequential:
            _streams.add(self)
            end = self.info["size"] if run >= _STREAM_AFTER_BYTES else max(end, offset + _READ_AHEAD_FACTOR * run)
            end += -end % _CHUNK_BYTES
        self._next, self._end = offset, min(end, self.info["size"])
        # A new request cancels the previous one, whose remaining frames come first.
        channel.send("read", start=self._next, end=self._end)
        while self._is_replying:
            channel.read(self._frame_bytes)
            header, self._frame_bytes = channel.receive()
            self._is_replying = "part" in header
        self._is_replying = True

    def _receive(self, channel: Channel, buffer: memoryview) -> int:
        if self._frame_bytes == 0:
            header, self._frame_bytes = channel.receive()
            if "part" not in channel.check(header):
                raise OSError(errno.EIO, f"{self._path}: the content ends before the file's size; open it again")
        count = min(len(buffer), self._frame_bytes)
        channel.read_into(buffer[:count])
        self._frame_bytes -= count
        self._next += count
        return count
