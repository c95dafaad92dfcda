"""Finds the transaction that covers a write.

A transaction covers the filesystems that its thread makes or uses with its login, also those that fsspec does not
cache, or that have other options.
"""

import os
import threading
from typing import Any

from ._child import Login

#: A process, a thread and a login.
Scope = tuple[int, threading.Thread, Login]

# By `id`, because filesystems with the same options are equal.
_running: dict[int, tuple[Scope, Any]] = {}


def scope(login: Login) -> Scope:
    return os.getpid(), threading.current_thread(), login


def set_running(fs: Any, where: Scope, is_running: bool) -> None:
    _running.pop(id(fs), None)
    if is_running:
        _running[id(fs)] = where, fs


def is_running(fs: Any) -> bool:
    return id(fs) in _running


def covering(fs: Any, scopes: list[Scope]) -> Any:
    """The filesystem whose transaction covers a write to `fs`, or None."""
    if is_running(fs):
        return fs
    return next((owner for where, owner in reversed(_running.copy().values()) if where in scopes), None)
