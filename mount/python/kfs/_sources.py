"""Expands the sources of a call, and pairs them with targets by fsspec's rules.

Unlike in fsspec, a path that exists is never a pattern, so that `a[1]` cannot select `a1`.
"""

import errno
import posixpath
import re
import warnings
from collections.abc import Callable
from glob import has_magic
from pathlib import PurePosixPath
from typing import Any

from fsspec import AbstractFileSystem
from fsspec.utils import glob_translate, other_paths

from ._bulk import run_all
from ._records import Info, normalize_path
from ._tree import Tree

#: A source and its target.
Pair = tuple[str, str]


class Listing(AbstractFileSystem):
    """Remembers what listings have shown, to save a round trip for each match of a pattern."""

    cachable = False
    root_marker = "/"
    _strip_protocol = staticmethod(normalize_path)

    def __init__(self, tree: Tree) -> None:
        super().__init__()
        self.tree = tree
        self.listed: dict[str, Info] = {}

    def find(self, path: str, maxdepth: int | None = None, withdirs: bool = False, detail: bool = False) -> Any:
        known = self.listed.get(path)
        if known is not None and known["type"] != "directory":
            found = {path: known}
        else:
            found = self.tree.find(normalize_path(path), maxdepth, withdirs)
        self.listed.update(found)
        return found if detail else list(found)

    def glob(self, path: str, maxdepth: int | None = None, **kwargs: Any) -> Any:
        found = super().glob(path, maxdepth, **kwargs)
        for name, info in self.listed.items():
            if info["type"] == "link" and name not in found and self.tree.follows_links:
                _report_if_entered(normalize_path(path), name)
        return found

    def look_up(self, paths: list[str]) -> None:
        if len(paths) > 1:
            self.listed.update((info["name"], info) for info in self.tree.lookup_all(paths))

    def info(self, path: str) -> Info:
        return self.listed.get(path) or self.tree.info(path)

    def exists(self, path: str) -> bool:
        return path in self.listed or self.tree.lookup(path) is not None

    def isdir(self, path: str) -> bool:
        return self.is_listed_as(path, "directory") if path in self.listed else self.tree.isdir(path)

    def is_listed_as(self, path: str, kind: str) -> bool:
        return path in self.listed and self.listed[path]["type"] == kind

    def ensure_copyable(self, path: str) -> None:
        path = normalize_path(path)
        if self.is_listed_as(path, "link"):
            self.tree.resolve(path)
            raise unfollowable(path)
        if self.is_listed_as(path, "other"):
            raise special_file(path)


def expand(tree: AbstractFileSystem, path: Any, recursive: bool = False, maxdepth: int | None = None) -> list[str]:
    """The paths that a name, a pattern or a list of them selects, in sorted order."""
    if maxdepth is not None and maxdepth < 1:
        raise ValueError("maxdepth must be at least 1")
    items = [tree._strip_protocol(item) for item in (path if isinstance(path, list) else [path])]
    if isinstance(tree, Listing):
        tree.look_up([item for item in items if recursive or has_magic(item)])
    tops: list[tuple[str, int | None]] = []
    for item in items:
        if _is_pattern(tree, item):
            # The pattern counts as one level.
            tops += [(top, maxdepth and maxdepth - 1) for top in tree.glob(item, maxdepth=maxdepth)]
        else:
            tops.append((item, maxdepth))
    found = {top for top, depth in tops if not recursive or depth == 0}
    trees = [(top, depth) for top, depth in tops if recursive and depth != 0]
    run_all(lambda top: found.update(tree.find(*top, withdirs=True)), trees)
    if not found:
        raise FileNotFoundError(errno.ENOENT, f"{path}: nothing matches")
    # The call on a missing path reports it.
    return sorted(found.union(top for top, _ in tops))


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


def directories(pairs: list[Pair], source: Any, target: Any, is_directory: Callable[[str], bool]) -> list[Pair]:
    """The directories among `pairs`, and those between them, which a pattern or `maxdepth` does not select."""
    found = {pair[0]: pair[1] for pair in pairs if is_directory(pair[0])}
    if pairs and isinstance(source, str) and isinstance(target, str):
        top = posixpath.commonpath([path for path, _ in pairs])
        visited = {top}
        for path, copy in pairs:
            while path not in visited:
                visited.add(path)
                path, copy = posixpath.dirname(path), posixpath.dirname(copy)
                if path != top or not has_magic(source):
                    found.setdefault(path, copy)
    return list(found.items())


def outermost(paths: list[str]) -> list[str]:
    """Drops the paths that lie below another."""
    unique = dict.fromkeys(paths)
    return [path for path in unique if not any(str(above) in unique for above in PurePosixPath(path).parents)]


def unfollowable(link: str) -> OSError:
    reason = "it is broken, absolute or a loop, or leads out of its share"
    return OSError(errno.EINVAL, f"cannot follow the symlink {link!r}: {reason}; repair or remove it")


def special_file(path: str) -> OSError:
    return OSError(errno.EINVAL, f"cannot copy {path!r}: it is a fifo, socket or device; select the other files")


def _report_if_entered(pattern: str, link: str) -> None:
    """A link that cannot be followed may stand for a directory with matches."""
    names = pattern.split("/")
    start = names[: link.count("/") + 1]
    if "**" in start:
        start = start[: start.index("**") + 1]
    if re.match(glob_translate("/".join(start)), link):
        if "**" in start:
            # Nearly every large tree has such a link, so an error would make `**` useless.
            warnings.warn(f"{pattern} may lack matches: {unfollowable(link).strerror}", stacklevel=4)
        elif len(start) < len(names):
            raise unfollowable(link)


def _is_pattern(tree: AbstractFileSystem, path: str) -> bool:
    return has_magic(path) and not tree.exists(path)
