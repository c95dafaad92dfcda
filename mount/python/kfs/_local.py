"""One local file. A copy is open to no more users than its source, or than the file that it replaces."""

import contextlib
import errno
import os
import secrets
import stat
from collections.abc import Iterator
from typing import BinaryIO

from ._child import Channel, Login, call
from ._records import encode_path

_PRIVATE_MODE = 0o600


@contextlib.contextmanager
def replacing(login: Login, path: str, mode: int) -> Iterator[BinaryIO]:
    """Yields a file that takes the place of `path` unless the block fails. A device or a pipe is written directly.

    A new file gets `mode` less the umask.
    """
    if os.path.exists(path) and not os.path.isfile(path):
        with open(path, "wb") as file:
            yield file
        return
    path = os.path.realpath(path)
    os.makedirs(os.path.dirname(path), exist_ok=True)
    temporary = os.path.join(os.path.dirname(path), f".kfs-part-{secrets.token_hex(8)}")
    mode = _PRIVATE_MODE if os.path.exists(path) else mode
    try:
        with open(temporary, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            yield file
            if os.path.exists(path):
                file.flush()
                with contextlib.closing(Channel(login)) as channel:
                    channel.call_with_file("inherit", file.fileno(), path=encode_path(path))
        os.replace(temporary, path)
    except BaseException as error:
        with contextlib.suppress(OSError):
            os.unlink(temporary)
        if isinstance(error, OSError) and error.filename == temporary:
            error.filename = path
        raise


def copy_mode(login: Login, path: str) -> int:
    """The mode that a remote copy may have. The child accounts for an ACL, which the copy lacks."""
    mode = os.stat(path).st_mode
    if not stat.S_ISREG(mode) and not stat.S_ISDIR(mode):
        return 0o666
    if not _has_acl(path):
        return mode & 0o777
    return int(call(login, "local_mode", path=encode_path(os.path.realpath(path)), mode=mode))


def _has_acl(path: str) -> bool:
    try:
        return bool(os.getxattr(path, "system.posix_acl_access"))
    except OSError as error:
        if error.errno in (errno.ENODATA, errno.ENOTSUP):
            return False
        raise
