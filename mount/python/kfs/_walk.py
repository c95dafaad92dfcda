"""fsspec's `walk`, from one recursive listing instead of one for each directory."""

import posixpath
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from ._bulk import run_all
from ._errors import is_connection_failure
from ._records import Info
from ._tree import MISSING, Tree


@dataclass
class Walk:
    """The top is listed alone, so that a caller which stops or prunes there does not wait for the whole tree."""

    tree: Tree
    topdown: bool
    detail: bool
    on_error: str | Callable[[OSError], object]
    #: The entries of the directories that are listed and not yet visited.
    _ahead: dict[str, list[Info]] = field(default_factory=dict)

    def visit(self, path: str, depth: int | None) -> Iterator[tuple[str, Any, Any]]:
        is_listed = path in self._ahead
        try:
            entries = self._ahead.pop(path) if is_listed else self.tree.entries(path)
        except OSError as error:
            self._report(error)
            return
        dirs: Any = {}
        files: Any = {}
        for entry in entries:
            name = "" if entry["name"] == path else posixpath.basename(entry["name"])
            (dirs if entry["type"] == "directory" else files)[name] = entry
        names = set(dirs)
        if not self.detail:
            dirs, files = list(dirs), list(files)
        if self.topdown:
            yield path, dirs, files
        if depth != 1 and dirs:
            below = depth and depth - 1
            if not is_listed and set(dirs) == names:
                self._list_ahead([path], depth)
            elif not is_listed:
                self._list_ahead([posixpath.join(path, name) for name in dirs], below)
            for name in dirs:
                yield from self.visit(posixpath.join(path, name), below)
        if not self.topdown:
            yield path, dirs, files

    def _list_ahead(self, tops: list[str], depth: int | None) -> None:
        def list_tree(top: str) -> None:
            try:
                entries = self.tree.walk(top, depth)
            except OSError as error:
                # After any other error, the visit of the directory that causes it reports it.
                if is_connection_failure(error):
                    raise
                return
            found: dict[str, list[Info]] = {top: []}
            for entry in entries:
                found[posixpath.dirname(entry["name"])].append(entry)
                if entry["type"] == "directory":
                    found[entry["name"]] = []
            self._ahead.update(found)

        try:
            run_all(list_tree, tops)
        except OSError as error:
            self._report(error)

    def _report(self, error: OSError) -> None:
        if callable(self.on_error):
            self.on_error(error)
        # fsspec omits a directory after any error, so an outage would look like an empty tree.
        elif self.on_error == "raise" or not isinstance(error, MISSING):
            raise error
