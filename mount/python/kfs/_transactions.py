"""Finds the transaction that covers a write.

Each URL makes a new filesystem. With cached filesystems, fsspec gives a thread the same one for the same options, so
a transaction here covers the filesystems that its thread makes or uses with its login.
"""

import os
import threading
from typing import Any

import fsspec.transaction

from ._child import Login

#: A process, a thread and a login.
Scope = tuple[int, threading.Thread, Login]

# By `id`, because filesystems with the same options are equal.
_running: dict[int, tuple[Scope, Any]] = {}


class Transaction(fsspec.transaction.Transaction):
    """Ends even if a commit fails. Before 2026.9, fsspec's keeps running, and never publishes the later writes."""

    fs: Any

    def complete(self, commit: bool = True) -> None:
        self.fs._intrans = False
        self.fs._transaction = None
        self.fs = None
        try:
            while commit and self.files:
                self.files[0].commit()
                self.files.popleft()
        finally:
            while self.files:
                self.files.popleft().discard()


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
