"""Starts the `kfs serve-python` processes, and opens channels to them.

A process has one child for each set of login options. Every call or open file has a socket of its own, so threads
share no state, and closing the socket cancels the work. A child exits when its control socket closes.
"""

import contextlib
import errno
import importlib.metadata
import json
import os
import shutil
import signal
import socket
import subprocess
import threading
import weakref
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

from ._errors import error_of

#: Must equal `PROTOCOL` in mount/library/src/python.rs.
PROTOCOL = 7
_PEEK_BYTES = 4096
_MAX_IDLE_CHILDREN = 8
_ACCEPT_TIMEOUT_SECS = 30
#: Longer than the child's own limit on its logout.
_EXIT_TIMEOUT_SECS = 5
#: Schedulers send these to every process of a job, whose handler may then save a checkpoint.
_JOB_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGXCPU)


@dataclass(frozen=True)
class Login:
    """The flags and the variables that select a login."""

    flags: tuple[str, ...]
    variables: tuple[tuple[str, str], ...]

    @classmethod
    def capture(cls, flags: list[str]) -> Login:
        return cls(tuple(flags), tuple(sorted(item for item in os.environ.items() if _is_setting(item[0]))))


class Channel:
    """A socket to the child. See mount/sys/src/socket.rs for its messages."""

    def __init__(self, login: Login) -> None:
        with _lock:
            child = _children.get(login)
            if child is None or child.process.poll() is not None:
                child = _children[login] = _Child(login)
                _recent.append(child)
            self.login, self._child, self._socket = login, child, child.connect()
        self._finalizer = weakref.finalize(self, _close_socket, self._socket)
        self._finalizer.atexit = False

    @property
    def closed(self) -> bool:
        return self._socket.fileno() < 0

    def close(self) -> None:
        # A `finalize` does nothing once Python has begun to exit.
        self._finalizer.detach()
        _close_socket(self._socket)

    def call(self, op: str, payload: bytes | bytearray | memoryview = b"", **arguments: object) -> Any:
        """Sends a request that has no parts, and returns its result."""
        self.send(op, payload, **arguments)
        return self.check(self.receive()[0])["done"]

    def call_with_file(self, op: str, descriptor: int, **arguments: object) -> None:
        self.send(op, b"", **arguments)
        socket.send_fds(self._socket, [b"\0"], [descriptor])
        self.check(self.receive()[0])

    def parts(self, op: str, payload: bytes = b"", **arguments: object) -> Iterator[tuple[Any, bytearray]]:
        """Sends a request, and yields each part of the reply with its payload."""
        self.send(op, payload, **arguments)
        while True:
            header, size = self.receive()
            if "part" not in self.check(header):
                return
            yield header["part"], self.read(size)

    def send(self, op: str, payload: bytes | bytearray | memoryview = b"", **arguments: object) -> None:
        length = f"{len(payload)} " if payload else ""
        line = (length + json.dumps({"op": op, **arguments}) + "\n").encode()
        if self.closed:
            raise ConnectionError(errno.ENOTCONN, "this file was interrupted or inherited by a fork; open it again")
        try:
            self._socket.sendall(line, socket.MSG_NOSIGNAL)
            if payload:
                self._socket.sendall(payload, socket.MSG_NOSIGNAL)
        except ConnectionError:
            raise self._child.explain_loss() from None

    def receive(self) -> tuple[dict[str, Any], int]:
        """Returns the next message and the size of its payload, which the caller must read."""
        line = bytearray()
        while not line.endswith(b"\n"):
            try:
                waiting = self._socket.recv(_PEEK_BYTES, socket.MSG_PEEK)
            except ConnectionError:
                waiting = b""
            # At the end of the connection, the read of one byte fails.
            line += self.read(waiting.find(b"\n") + 1 or len(waiting) or 1)
        start = line.index(b"{")
        return json.loads(line[start:]), int(line[:start] or b"0")

    def check(self, header: dict[str, Any]) -> dict[str, Any]:
        if "error" not in header:
            return header
        if header.get("login_failed") or header["error"][0] == "LoginError":
            # The next call logs in again, because the user may have repaired the login.
            _forget(self.login, self._child)
        raise error_of(*header["error"])

    def read(self, size: int) -> bytearray:
        content = bytearray(size)
        self.read_into(memoryview(content))
        return content

    def read_into(self, buffer: memoryview) -> None:
        while buffer:
            try:
                count = self._socket.recv_into(buffer)
            except ConnectionError:
                count = 0
            if count == 0:
                raise self._child.explain_loss()
            buffer = buffer[count:]


def call(login: Login, op: str, **arguments: object) -> Any:
    with contextlib.closing(Channel(login)) as channel:
        return channel.call(op, b"", **arguments)


def is_locked_by_caller() -> bool:
    """Whether this is a signal handler that has interrupted the lock's holder. It must not wait for other threads."""
    return bool(_lock._is_owned())  # type: ignore[attr-defined]


def stop_all() -> None:
    for child in list(_started):
        child.stop()


def disconnect(login: Login) -> None:
    with _lock:
        child = _children.get(login)
    if child is not None:
        _forget(login, child)
        child.stop()


class _Child:
    def __init__(self, login: Login) -> None:
        variables = {name: value for name, value in os.environ.items() if not _is_setting(name)} | dict(login.variables)
        command = [_find_program(variables), "serve-python", f"--protocol={PROTOCOL}", *login.flags]
        self._control, far_end = _socket_pair()
        self._control.settimeout(_ACCEPT_TIMEOUT_SECS)
        # The child inherits the blocked signals, so they cannot end it even while it starts.
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [])
        try:
            signal.pthread_sigmask(signal.SIG_BLOCK, _JOB_SIGNALS)
            # Its own session keeps the terminal's signals from reaching it.
            self.process = subprocess.Popen(
                command, stdin=far_end.fileno(), stdout=subprocess.DEVNULL, env=variables, start_new_session=True
            )
        finally:
            far_end.close()
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
        self.stop = partial(_stop, self.process, self._control, os.getpid())
        _started.add(self)
        # At exit, `stop_all` comes later than this would.
        weakref.finalize(self, self.stop).atexit = False

    def connect(self) -> socket.socket:
        near_end, far_end = _socket_pair()
        # If the child has died, the channel's first request reports it.
        with far_end, contextlib.suppress(OSError):
            socket.send_fds(self._control, [b"\0"], [far_end.fileno()])
        return near_end

    def explain_loss(self) -> ConnectionError:
        try:
            status = self.process.wait(timeout=1)
        except subprocess.TimeoutExpired:
            reason = "dropped the call; if many files are open, close some"
        else:
            reason = f"was killed by signal {-status}" if status < 0 else f"exited with status {status} (see stderr)"
            reason += "; try again, which starts a new one"
        return ConnectionError(errno.ECONNRESET, f"the kfs process {self.process.pid} {reason}")


def _is_setting(variable: str) -> bool:
    return variable.startswith(("KFS_", "XDG_")) or variable == "HOME"


def _find_program(variables: dict[str, str]) -> str:
    """Prefers the program that was installed with this package, since only it is sure to match."""
    if named := variables.get("KFS_PROGRAM"):
        candidates = [named]
    else:
        try:
            files = importlib.metadata.files("kfs") or []
        except importlib.metadata.PackageNotFoundError:
            files = []
        candidates = [str(file.locate()) for file in files if file.name == "kfs"]
        candidates += [os.path.join(os.path.dirname(os.path.dirname(__file__)), "bin", "kfs"), "kfs"]
    for program in filter(None, map(shutil.which, candidates)):
        return program
    # FileNotFoundError would pass for a missing remote file.
    raise RuntimeError(f"cannot find the program {candidates[-1]}; install the wheel, or set KFS_PROGRAM to its path")


def _socket_pair() -> tuple[socket.socket, socket.socket]:
    pair = socket.socketpair()
    for end in pair:
        # The child limits each wait itself. A default timeout would also make its end non-blocking.
        end.setblocking(True)
        _sockets.add(end)
    return pair


def _close_socket(end: socket.socket) -> None:
    # Unlike close, shutdown also works if a fork in C code has copied the socket.
    with contextlib.suppress(OSError):
        end.shutdown(socket.SHUT_RDWR)
    end.close()


def _stop(process: subprocess.Popen[bytes], control: socket.socket, owner: int) -> None:
    if os.getpid() != owner:
        return
    _close_socket(control)
    try:
        process.wait(_EXIT_TIMEOUT_SECS)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def _forget(login: Login, child: _Child) -> None:
    """The child then stops with its last channel."""
    with _lock:
        if _children.get(login) is child:
            del _children[login]
        if child in _recent:
            _recent.remove(child)


def _after_fork() -> None:
    """Leaves the children to the parent. A copy of a socket would keep them, or their uploads, alive."""
    for end in list(_sockets):
        end.close()
    for child in list(_children.values()):
        # Popen would warn about a process that still runs.
        child.process.returncode = 0
    _children.clear()
    _recent.clear()
    _lock.release()


# Held across a fork, so that `_sockets` has every socket. A signal handler or a finalizer can enter it again.
_lock = threading.RLock()
_sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()
_children: weakref.WeakValueDictionary[Login, _Child] = weakref.WeakValueDictionary()
_started: weakref.WeakSet[_Child] = weakref.WeakSet()
# Keeps the children without an open channel alive.
_recent: deque[_Child] = deque(maxlen=_MAX_IDLE_CHILDREN)
os.register_at_fork(before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_after_fork)
