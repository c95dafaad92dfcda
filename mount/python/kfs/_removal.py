"""Removes files and trees. A recursive removal empties a shared folder and keeps it, so that it stays shared."""

import itertools
import warnings
from collections.abc import Iterable
from pathlib import PurePosixPath

from ._bulk import Failures
from ._child import Login, call
from ._records import decode_path, encode_path
from ._sources import outermost
from ._tree import Tree


class Removal:
    def __init__(self, login: Login) -> None:
        self._login = login
        self._tree = Tree(login, None, follows_links=False)

    def remove_one(self, path: str) -> None:
        links = self._entrances(path, recursive=False)
        self._remove(path, recursive=False)
        _warn_of(links)

    def remove_each(self, paths: list[str]) -> None:
        with Failures() as failures:
            for level in _deepest_first(paths):
                failures.run_all(self.remove_one, level)

    def remove_trees(self, tops: list[str], maxdepth: int | None) -> None:
        paths: list[str] = []
        links: list[str] = []

        def plan(top: str) -> None:
            # The child refuses to remove the root.
            entrances = {} if (top, maxdepth) == ("/", None) else self._entrances(top, recursive=True)
            shared = [PurePosixPath(path) for path, is_copy in entrances.items() if not is_copy]
            kept = {str(path) for folder in shared for path in (folder, *folder.parents) if path.is_relative_to(top)}
            if maxdepth is not None:
                found = list(self._tree.find(top, maxdepth, withdirs=True)) or [top]
            else:
                found = [top, *(entry["name"] for folder in kept for entry in self._tree.walk(folder, 1))]
            paths.extend(path for path in found if path not in kept)
            links.extend(path for path, is_copy in entrances.items() if is_copy)

        with Failures() as failures:
            failures.run_all(plan, outermost(tops) if maxdepth is None else tops)
            for level in _deepest_first(paths):
                failures.run_all(lambda path: self._remove(path, recursive=maxdepth is None), level)
        _warn_of(links)

    def _entrances(self, path: str, recursive: bool) -> dict[str, bool]:
        """The paths that lead to the root of a share, and whether each is only a copy of the shared folder's link."""
        found = call(self._login, "share_entrances", path=encode_path(path), recursive=recursive)
        return {decode_path(entrance): is_copy for entrance, is_copy in found}

    def _remove(self, path: str, recursive: bool) -> None:
        call(self._login, "remove", path=encode_path(path), recursive=recursive)


def _deepest_first(paths: list[str]) -> list[list[str]]:
    ordered = sorted(set(paths), key=lambda path: -path.count("/"))
    return [list(level) for _, level in itertools.groupby(ordered, key=lambda path: path.count("/"))]


def _warn_of(links: Iterable[str]) -> None:
    for link in links:
        reason = "its members keep the files, and a new directory with this name is private; see `kfs shares`"
        warnings.warn(f"removed only the link {link!r} to a share: {reason}", stacklevel=4)
