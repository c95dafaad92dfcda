"""Lets a file seek back while it is uploaded. What it overwrites waits here, and follows the rest of the content."""

import errno
import io
import struct
import tempfile
from collections.abc import Iterator

#: The child takes patches of at most one chunk.
_MAX_PATCH_BYTES = 512 << 10
#: Beyond this, the patches move from memory to a private temporary file.
_MEMORY_BYTES = 1 << 20
_MAX_BATCH_PATCHES = 4096
_HEADER = struct.Struct("QI")

#: The offset and the length of each patch, and their contents.
Batch = tuple[list[tuple[int, int]], bytearray]


class PatchedStream:
    """A file that can be written anywhere, on top of a stream that only grows."""

    def __init__(self, stream: io.RawIOBase) -> None:
        self._stream = stream
        self._position = self.size = self._streamed = stream.tell()
        self._patches = tempfile.SpooledTemporaryFile(_MEMORY_BYTES, buffering=0, prefix="kfs-")  # noqa: SIM115

    @property
    def is_truncated(self) -> bool:
        return self.size < self._streamed

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        position = offset + (0, self._position, self.size)[whence]
        if position < 0:
            raise OSError(errno.EINVAL, "cannot seek before the start of the file")
        self._position = position
        return position

    def truncate(self, size: int | None = None, /) -> int:
        size = self._position if size is None else size
        if size < 0:
            raise OSError(errno.EINVAL, "the size of a file cannot be negative")
        self._extend(size)
        self.size = size
        return size

    def write(self, view: memoryview, /) -> int:
        if view:
            self._extend(self._position)
            self._write_at(self._position, view)
            self._position += len(view)
        return len(view)

    def batches(self) -> Iterator[Batch]:
        """The patches in the order of their writes."""
        self._patches.seek(0)
        places: list[tuple[int, int]] = []
        contents = bytearray()
        while header := self._patches.read(_HEADER.size):
            offset, length = _HEADER.unpack(header)
            places.append((offset, length))
            contents += self._patches.read(length)
            if len(contents) >= _MAX_PATCH_BYTES or len(places) == _MAX_BATCH_PATCHES:
                yield places, contents
                places = []
                contents = bytearray()
        if places:
            yield places, contents

    def close(self) -> None:
        self._patches.close()

    def _extend(self, size: int) -> None:
        while self.size < size:
            self._write_at(self.size, memoryview(bytes(min(size - self.size, _MAX_PATCH_BYTES))))

    def _write_at(self, offset: int, view: memoryview) -> None:
        overlap = view[: self._streamed - offset]
        for start in range(0, len(overlap), _MAX_PATCH_BYTES):
            patch = overlap[start : start + _MAX_PATCH_BYTES]
            record = _HEADER.pack(offset + start, len(patch)) + patch
            if self._patches.write(record) < len(record):
                raise OSError(errno.ENOSPC, f"the temporary directory {tempfile.gettempdir()} is full")
        self._stream.write(view[len(overlap) :])
        self._streamed = max(self._streamed, offset + len(view))
        self.size = max(self.size, offset + len(view))
