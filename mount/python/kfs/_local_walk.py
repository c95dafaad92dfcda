"""Lists the local sources of `put`. Like the command, it leaves out kfs mounts and secrets that the call does not name."""

import itertools
import warnings
from typing import Any

from fsspec.implementations.local import LocalFileSystem

from ._child import Login, call
from ._records import encode_path

_PATHS_PER_CALL = 1000


class LocalSources(LocalFileSystem):
    cachable = False

    def __init__(self, login: Login) -> None:
        super().__init__()
        self._login = login

    def ls(self, path: str, detail: bool = False, **kwargs: Any) -> Any:
        kept = []
        for batch in itertools.batched(super().ls(path, detail=True, **kwargs), _PATHS_PER_CALL, strict=False):
            notices = call(self._login, "skipped", paths=[encode_path(entry["name"]) for entry in batch])
            for entry, notice in zip(batch, notices, strict=True):
                # The listing of a file is that file, which the call has named.
                if notice is None or entry["name"] == self._strip_protocol(path):
                    kept.append(entry)
                else:
                    warnings.warn(notice, stacklevel=2)
        return kept if detail else [entry["name"] for entry in kept]
