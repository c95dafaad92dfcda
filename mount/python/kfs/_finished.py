"""Iterates over the files that are finished below a directory."""

import math
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime

from ._child import Channel, Login
from ._records import Author, decode_author, decode_path, decode_time, encode_path

#: The child notices a closed channel only between two waits.
_MAX_WAIT_SECS = 1.0


@dataclass(frozen=True)
class FinishedFile:
    path: str
    time: datetime
    author: Author | None
    #: Save this after processing the file. An iteration from it misses no later file, but may repeat some.
    cursor: str
    #: The server could not tell what is finished, so the file comes from a listing. It may be old or incomplete.
    is_from_listing: bool = False


class FinishedFiles(Iterator[FinishedFile]):
    """See `KfsFileSystem.finished_files`. It waits through outages, and can continue after an error or a timeout."""

    def __init__(
        self, login: Login, path: str, cursor: str | None, timeout: float | None, find: Callable[[str], list[str]]
    ) -> None:
        self._login, self._path, self._timeout, self._find = login, path, timeout, find
        self._ready: deque[FinishedFile] = deque()
        self._is_closed = False
        #: The position after the last file returned. It also advances while no file arrives.
        self.cursor = self._watch(cursor)

    def __next__(self) -> FinishedFile:
        deadline = math.inf if self._timeout is None else time.monotonic() + self._timeout
        while not self._ready and not self._is_closed:
            self._poll(min(max(0, deadline - time.monotonic()), _MAX_WAIT_SECS))
            if time.monotonic() >= deadline:
                break
        if not self._ready:
            raise StopIteration
        self.cursor = self._ready[0].cursor
        return self._ready.popleft()

    def close(self) -> None:
        self._is_closed = True
        self._ready.clear()
        self._channel.close()

    def __enter__(self) -> FinishedFiles:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def _watch(self, cursor: str | None) -> str:
        self._channel = Channel(self._login)
        try:
            return str(self._channel.call("watch", path=encode_path(self._path), cursor=cursor))
        except BaseException:
            self._channel.close()
            raise

    def _poll(self, wait_secs: float) -> None:
        if self._channel.closed:
            self._watch(self.cursor)
        try:
            reply = self._channel.call("next", wait_ms=math.ceil(wait_secs * 1000))
            event, paths = reply["event"], []
            if event is not None:
                path = decode_path(event["path"])
                paths = self._find(path) if event["rescan"] else [path]
            for count, path in enumerate(paths, 1):
                # A listing resumes from its start until its last file is done.
                cursor = reply["cursor"] if count == len(paths) else self.cursor
                when, author = decode_time(event["time"]), decode_author(event["author"])
                self._ready.append(FinishedFile(path, when, author, cursor, event["rescan"]))
            if not paths:
                self.cursor = reply["cursor"]
        except BaseException:
            # An event may have been lost, so the next call resumes from the cursor.
            self._ready.clear()
            self._channel.close()
            raise
