"""Turns the child's errors into Python's."""

import errno


class LoginError(PermissionError):
    """The login is missing, refused or revoked, or its settings are invalid."""


class FileChangedError(OSError):
    """The file has changed since it was opened, and the opened version is no longer readable."""


class ExpiredError(OSError):
    """History lacks the requested version, or the changes after a cursor."""


class DiscardedWarning(RuntimeWarning):
    """A written file was not published, because it may be incomplete."""


# By the names of Rust's `ErrorKind`. OSError chooses its subclass from the number.
_ERRORS: dict[str, tuple[type[OSError], int]] = {
    "NotFound": (OSError, errno.ENOENT),
    "AlreadyExists": (OSError, errno.EEXIST),
    "NotADirectory": (OSError, errno.ENOTDIR),
    "IsADirectory": (OSError, errno.EISDIR),
    "DirectoryNotEmpty": (OSError, errno.ENOTEMPTY),
    "InvalidInput": (OSError, errno.EINVAL),
    "PermissionDenied": (OSError, errno.EACCES),
    "CrossesShares": (OSError, errno.EXDEV),
    "HasMembers": (OSError, errno.EBUSY),
    "QuotaExceeded": (OSError, errno.EDQUOT),
    "StorageFull": (OSError, errno.ENOSPC),
    "Unavailable": (OSError, errno.ETIMEDOUT),
    "Unsupported": (OSError, errno.ENOTSUP),
    "Changed": (FileChangedError, errno.ESTALE),
    "Expired": (ExpiredError, errno.ENODATA),
    "Config": (LoginError, errno.EACCES),
    "LoginRefused": (LoginError, errno.EACCES),
}


def is_connection_failure(error: OSError) -> bool:
    """Whether calls on other paths would fail too."""
    return isinstance(error, TimeoutError | ConnectionError | LoginError)


def error_of(kind: str, message: str, local_number: int | None = None) -> OSError:
    error, number = _ERRORS.get(kind, (OSError, local_number or errno.EIO))
    return error(number, message)
