"""Expands the sources of a call, and pairs them with targets by fsspec's rules.

Unlike in fsspec, a path that exists is never a pattern, so that `a[1]` cannot select `a1`.
"""

import errno
from glob import has_magic
from typing import TYPE_CHECKING, Any

from fsspec import AbstractFileSystem
from fsspec.utils import other_paths

from ._records import Info

if TYPE_CHECKING:
    from ._filesystem import KfsFileSystem

Pair = tuple[str, str]


class Listing(AbstractFileSystem):
    """Remembers what listings have shown, to save a round trip for each match of a pattern."""

    cachable = False
    root_marker = "/"

    def __init__(self, fs: "KfsFileSystem") -> None:
        super().__init__()
        self._fs, self._strip_protocol = fs, fs._strip_protocol
        self.listed: dict[str, Info] = {}

    def find(self, path: str, maxdepth: int | None = None, withdirs: bool = False, detail: bool = False) -> Any:
        known = self.listed.get(path)
        if known is not None and known["type"] != "directory":
            found = {path: known}
        else:
            found = self._fs.find(path, maxdepth, withdirs, detail=True)
        self.listed.update(found)
        return found if detail else list(found)

    def info(self, path: str) -> Info:
        return self.listed.get(path) or self._fs.info(path)

    def exists(self, path: str) -> bool:
        return path in self.listed or self._fs.exists(path)

    def isdir(self, path: str) -> bool:
        return self.listed[path]["type"] == "directory" if path in self.listed else self._fs.isdir(path)


def expand(tree: AbstractFileSystem, path: Any, recursive: bool = False, maxdepth: int | None = None) -> list[str]:
    """The paths that a name, a pattern or a list of them selects, in sorted order."""
    if maxdepth is not None and maxdepth < 1:
        raise ValueError("maxdepth must be at least 1")
    found: set[str] = set()
    for item in map(tree._strip_protocol, path if isinstance(path, list) else [path]):
        tops, depth = [item], maxdepth
        if _is_pattern(tree, item):
            # The pattern counts as one level.
            tops, depth = tree.glob(item, maxdepth=maxdepth), maxdepth and maxdepth - 1
        for top in tops:
            found.update(tree.find(top, depth, withdirs=True) if recursive and depth != 0 else [top])
    if not found:
        raise FileNotFoundError(errno.ENOENT, f"{path}: nothing matches")
    return sorted(found)


def pair(
    origin: AbstractFileSystem,
    source: Any,
    destination: AbstractFileSystem,
    target: Any,
    recursive: bool,
    maxdepth: int | None,
) -> list[Pair]:
    """Each file and directory to copy, with its target. `source` and `target` are each a str or a list."""
    if isinstance(source, list) and isinstance(target, list):
        return list(zip(source, target, strict=True))
    sources = expand(origin, source, recursive, maxdepth)
    if isinstance(source, str) and (not recursive or maxdepth is not None):
        sources = [path for path in sources if not origin.isdir(path)]
        if not sources:
            return []
    if isinstance(source, list) or isinstance(target, list):
        keeps_name = False
    elif _is_pattern(origin, origin._strip_protocol(source)):
        keeps_name = len(sources) == 1
    else:
        keeps_name = not source.endswith("/") and (target.endswith("/") or destination.isdir(target))
    target = target if isinstance(target, list) else destination._strip_protocol(target)
    return list(zip(sources, other_paths(sources, target, keeps_name, isinstance(source, list)), strict=True))


def _is_pattern(tree: AbstractFileSystem, path: str) -> bool:
    return has_magic(path) and not tree.exists(path)
