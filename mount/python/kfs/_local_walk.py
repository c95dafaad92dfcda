"""Lists the local sources of `put`. Like the command, it omits kfs mounts and secrets that the call does not name."""

import itertools
import os
import warnings
from collections.abc import Iterator
from typing import Any

import fsspec
from fsspec.implementations.local import LocalFileSystem

from ._child import Login, call
from ._errors import is_connection_failure
from ._records import encode_path

_PATHS_PER_CALL = 1000
_LIBRARIES = (os.path.dirname(__file__), os.path.dirname(fsspec.__file__))


class LocalSources(LocalFileSystem):
    cachable = False

    def __init__(self, login: Login) -> None:
        super().__init__()
        self._login = login
        #: The error of each directory that could not be listed. fsspec takes those for empty.
        self.unlisted: dict[str, OSError] = {}

    def walk(self, path: str, *args: Any, **kwargs: Any) -> Iterator[Any]:
        kwargs["on_error"] = self._note
        yield from super().walk(path, *args, **kwargs)

    def _note(self, error: OSError) -> None:
        if is_connection_failure(error):
            raise error
        self.unlisted[error.filename] = error

    def info(self, path: Any, **kwargs: Any) -> Any:
        try:
            return super().info(path, **kwargs)
        except FileNotFoundError:
            if not isinstance(path, os.DirEntry):
                raise
            # fsspec would drop the entry in silence, even if only its directory has another name for a moment.
            return {"name": path.path, "type": "directory" if path.is_dir(follow_symlinks=False) else "file"}

    def ls(self, path: str, detail: bool = False, **kwargs: Any) -> Any:
        kept = []
        for batch in itertools.batched(super().ls(path, detail=True, **kwargs), _PATHS_PER_CALL, strict=False):
            notices = call(self._login, "skipped", paths=[encode_path(entry["name"]) for entry in batch])
            for entry, notice in zip(batch, notices, strict=True):
                # The listing of a file is that file, which the call has named.
                if notice is None or entry["name"] == self._strip_protocol(path):
                    kept.append(entry)
                else:
                    warnings.warn(notice, stacklevel=2, skip_file_prefixes=_LIBRARIES)
        return kept if detail else [entry["name"] for entry in kept]
