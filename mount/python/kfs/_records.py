"""The descriptions of files and versions, and their form in the child's messages."""

import os
import stat
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Literal, TypedDict

from fsspec.utils import stringify_path

#: WHEN, and the Unix time in microseconds that it is relative to. None is the current tree.
At = tuple[str, int] | None
FileType = Literal["file", "directory", "link", "other"]

_TYPES: dict[str, FileType] = {"File": "file", "Dir": "directory", "Symlink": "link"}
_TYPE_BITS = {
    "File": stat.S_IFREG,
    "Dir": stat.S_IFDIR,
    "Symlink": stat.S_IFLNK,
    "Fifo": stat.S_IFIFO,
    "Socket": stat.S_IFSOCK,
    "CharDevice": stat.S_IFCHR,
    "BlockDevice": stat.S_IFBLK,
}


class Info(TypedDict):
    """What `info` and `ls` return. `content_id` changes whenever the content does."""

    name: str
    type: FileType
    size: int
    #: Like `st_mode`, with the bits of the file type.
    mode: int
    mtime: float
    content_id: str
    #: The other values describe the symlink's target, unless `type` is `link`.
    islink: bool


@dataclass(frozen=True)
class Author:
    user: str
    #: None for a login with a password.
    device: str | None


@dataclass(frozen=True)
class Version:
    """A state of a file. Pass `id` as `at` to read it. `info` has the path that the file had then."""

    id: str
    time: datetime
    author: Author | None
    info: Info


def normalize_path(path: Any) -> Any:
    """Makes a path or a URL absolute, or each one of a list."""
    if isinstance(path, list):
        return [normalize_path(item) for item in path]
    names = stringify_path(path).removeprefix("kfs://").split("/")
    return "/" + "/".join(name for name in names if name not in ("", "."))


def encode_path(path: str) -> str:
    """A name need not be UTF-8, so each of its bytes travels as one character."""
    return os.fsencode(path).decode("latin-1")


def decode_path(text: str) -> str:
    return os.fsdecode(text.encode("latin-1"))


def decode_info(fields: list[Any]) -> Info:
    path, kind, size, mode, mtime, content_id = fields
    file_type = _TYPES.get(kind, "other")
    size = 0 if file_type == "directory" else size
    mode |= _TYPE_BITS[kind]
    name = decode_path(path)
    islink = file_type == "link"
    return Info(name=name, type=file_type, size=size, mode=mode, mtime=mtime, content_id=content_id, islink=islink)


def decode_time(seconds: float) -> datetime:
    return datetime.fromtimestamp(seconds, UTC)


def decode_author(fields: dict[str, Any] | None) -> Author | None:
    return Author(fields["user"], fields["device"]) if fields else None


def decode_version(fields: dict[str, Any]) -> Version:
    author = decode_author(fields["author"])
    return Version(fields["id"], decode_time(fields["time"]), author, decode_info(fields["info"]))
