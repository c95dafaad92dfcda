"""Looks up and lists paths, now or in the past. Reads follow symlinks by the rules of `kfs get -L`; changes do not."""

import contextlib
import errno
import posixpath
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import PurePosixPath

from ._bulk import run_all
from ._child import Channel, Login, call
from ._errors import is_connection_failure
from ._records import At, Info, decode_info, encode_path

MISSING = (FileNotFoundError, NotADirectoryError)


@dataclass(frozen=True)
class Tree:
    """Takes normalized paths. A symlink that is not followed has the type `link`."""

    login: Login
    at: At
    follows_links: bool = True

    def info(self, path: str) -> Info:
        info = self.following(path, self._own_info)
        info["name"] = path
        return self._through_link(info)[0] if info["type"] == "link" and self.follows_links else info

    def lookup(self, path: str) -> Info | None:
        """Unlike fsspec's `exists`, this does not take an outage for a missing file."""
        try:
            return self.info(path)
        except MISSING:
            return None

    def isdir(self, path: str) -> bool:
        return (info := self.lookup(path)) is not None and info["type"] == "directory"

    def lookup_all(self, paths: list[str]) -> list[Info]:
        """The paths that exist and involve no symlink, with one request."""
        found = call(self.login, "infos", paths=[encode_path(path) for path in paths], at=self.at)
        return [info for info in map(decode_info, filter(None, found)) if info["type"] != "link"]

    def count_missing(self, paths: list[str]) -> int:
        found = {info["name"] for info in self.lookup_all(paths)}
        return sum(path not in found and self.lookup(path) is None for path in paths)

    def entries(self, path: str) -> list[Info]:
        """A directory's entries, or the file itself."""
        try:
            return self.walk(path, 1)
        except OSError as error:
            if not may_be_link(error):
                raise
        return [self.info(path)]

    def find(self, path: str, depth: int | None, withdirs: bool) -> dict[str, Info]:
        try:
            entries = self.walk(path, depth)
            top = self.lookup(path) if withdirs else None
        except OSError as error:
            if not may_be_link(error) and not isinstance(error, FileNotFoundError):
                raise
            entries = []
            top = self.lookup(path) if may_be_link(error) else None
        entries = sorted([*entries, top] if top else entries, key=lambda entry: entry["name"])
        return {entry["name"]: entry for entry in entries if withdirs or entry["type"] != "directory"}

    def walk(self, path: str, depth: int | None) -> list[Info]:
        """The entries up to `depth` levels below a directory."""
        real, entries = self.following(path, lambda real: (real, self._own_entries(real, depth)))
        if real != path:
            for entry in entries:
                entry["name"] = posixpath.join(path, posixpath.relpath(entry["name"], real))
        links = [entry for entry in entries if entry["type"] == "link" and self.follows_links]
        run_all(self._follow_entry, links)
        for link in links:
            rest = depth and depth - len(PurePosixPath(link["name"]).relative_to(path).parts)
            if link["type"] == "directory" and rest != 0:
                entries += self.walk(link["name"], rest)
        return entries

    def following[T](self, path: str, use: Callable[[str], T]) -> T:
        """Calls `use` again with the real path if a symlink is in its way. So other paths cost no round trip."""
        try:
            return use(path)
        except OSError as error:
            if not self.follows_links or not may_be_link(error) or (real := self.resolve(path)[0]["name"]) == path:
                raise
        return use(real)

    def resolve(self, path: str) -> tuple[Info, int]:
        """What the path leads to, with its real path, and the mode that a copy may have."""
        fields, copy_mode = call(self.login, "resolve", path=encode_path(path), at=self.at)
        return decode_info(fields), copy_mode

    def _follow_entry(self, link: Info) -> None:
        info, real = self._through_link(link)
        if info["type"] == "directory":
            above = (self.resolve(str(parent))[0]["name"] for parent in PurePosixPath(link["name"]).parents)
            if any(PurePosixPath(directory).is_relative_to(real) for directory in above):
                return
        link.update(info)

    def _through_link(self, link: Info) -> tuple[Info, str]:
        """The target's attributes under the link's name, and its real path. The link itself if that fails."""
        try:
            target = self.resolve(link["name"])[0]
        except OSError as error:
            if is_connection_failure(error):
                raise
            return link, link["name"]
        return {**target, "name": link["name"], "islink": True}, target["name"]

    def _own_info(self, path: str) -> Info:
        return decode_info(call(self.login, "info", path=encode_path(path), at=self.at))

    def _own_entries(self, path: str, depth: int | None) -> list[Info]:
        with contextlib.closing(Channel(self.login)) as channel:
            parts = channel.parts("walk", b"", path=encode_path(path), depth=depth, at=self.at)
            return [decode_info(fields) for entries, _ in parts for fields in entries]


def may_be_link(error: OSError) -> bool:
    """Whether a symlink in the path would cause this error."""
    return error.errno in (errno.ENOTDIR, errno.EINVAL)


def links_as_files(found: dict[str, Info]) -> dict[str, Info]:
    """Libraries omit a `link` from a dataset without a word. As a file, it raises when they open it."""
    return {name: {**info, "type": "file"} if info["type"] == "link" else info for name, info in found.items()}
