"""Turns the child's errors into Python's."""


class LoginError(PermissionError):
    """The login is missing, refused or revoked, or its settings are invalid."""


class FileChangedError(OSError):
    """The file has changed since it was opened, and the opened version is no longer readable."""


class ExpiredError(OSError):
    """History lacks the requested version, or the changes after a cursor."""


class DiscardedWarning(RuntimeWarning):
    """A written file was not published, because it may be incomplete."""


# The child names the class. OSError chooses its subclass from the number.
_ERRORS = {error.__name__: error for error in (OSError, LoginError, FileChangedError, ExpiredError)}


def is_connection_failure(error: OSError) -> bool:
    """Whether calls on other paths would fail too."""
    return isinstance(error, TimeoutError | ConnectionError | LoginError)


def error_of(name: str, number: int, message: str) -> OSError:
    return _ERRORS[name](number, message)
