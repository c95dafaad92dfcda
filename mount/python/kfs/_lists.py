"""Passes whole lists to the child, which continues past the paths that fail. See library/src/python/lists.rs."""

import contextlib
from collections.abc import Callable

from ._child import Channel, Login
from ._errors import error_of
from ._records import decode_path, encode_path

#: A larger value is streamed.
MAX_VALUE_BYTES = 1 << 20
_BATCH_BYTES = 16 << 20


def run(
    login: Login, op: str, payload: bytes = b"", on_copied: Callable[[str], object] | None = None, **arguments: object
) -> list[OSError]:
    """Returns the errors of single paths. An outage raises. `on_copied` gets each finished target."""
    errors = []
    with contextlib.closing(Channel(login)) as channel:
        for part, _ in channel.parts(op, payload, **arguments):
            if "failed" in part:
                errors.append(error_of(*part["failed"]))
            elif on_copied is not None:
                on_copied(decode_path(part["copied"]))
    return errors


def write(login: Login, files: list[tuple[str, memoryview]], intent: str) -> list[OSError]:
    """Sends the values in batches, because both processes hold a copy of each request."""
    batches: list[list[tuple[str, memoryview]]] = []
    room = -1
    for path, value in files:
        if value.nbytes > room:
            batches.append([])
            room = _BATCH_BYTES
        batches[-1].append((path, value))
        room -= value.nbytes
    errors = []
    for batch in batches:
        sizes = [(encode_path(path), value.nbytes) for path, value in batch]
        errors += run(login, "pipe", b"".join(value.tobytes() for _, value in batch), files=sizes, intent=intent)
    return errors
