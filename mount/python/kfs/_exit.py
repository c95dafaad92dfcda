"""Runs code at two late points of Python's exit. The child lives until the second, so that all exit code can write.

Python joins its threads, runs the `atexit` handlers, finalizes the objects that only modules have kept alive, and then
clears the modules that remain, newest first.
"""

import atexit
import contextlib
import ctypes
import functools
import gc
import gzip
import io
import os
import sys
import threading
from collections.abc import Callable, Iterator
from types import GeneratorType, ModuleType
from typing import Any

from ._stack import uncaught_error

#: Python exits with this status if it cannot flush its standard output.
_UNFLUSHED_STATUS = 120
#: A text file, its compressor, an archive and an adapter can lie between a library's object and its file.
_MAX_WRAPPERS = 4


class OnRelease:
    """Calls a function when the last reference to this object ends."""

    def __init__(self, action: Callable[[], None]) -> None:
        self._action = action

    def __del__(self) -> None:
        self._action()


def register(after_handlers: Callable[[], None], after_finalizers: Callable[[], None]) -> None:
    module = ModuleType("kfs._teardown")

    def prepare() -> None:
        vars(module)["hook"] = OnRelease(after_finalizers)
        sys.modules[module.__name__] = module
        after_handlers()

    # `atexit` releases the arguments after its last handler, whatever the order of registration.
    atexit.register(id, OnRelease(prepare))
    # Python keeps this hook until its very end, and with it the module and all that the two functions need.
    os.register_at_fork(before=lambda: (module, after_finalizers))


def on_fatal_error(action: Callable[[BaseException | None], None]) -> None:
    """Passes on the exception that ends the program. This does not depend on the order of Python's teardown."""
    atexit.register(lambda: action(uncaught_error()))
    plain_exit = sys.exit

    # Python shows no exit code the status, or the exception that `except: sys.exit(1)` was handling.
    @functools.wraps(plain_exit)
    def noting_exit(status: Any = None, /) -> None:
        if status not in (None, 0) and threading.current_thread() is threading.main_thread():
            action(sys.exc_info()[1])
        plain_exit(status)

    sys.exit = noting_exit  # type: ignore[assignment]


def release_main_variables() -> None:
    """Finalizes the program's objects now. Python would wait until it has cleared a library that refers to them."""
    for found in [it for it in gc.get_objects() if type(it) is dict and it.get("__name__") == "__main__"]:
        # Newest first, so that finalizers still find the modules and classes that they use.
        for name in reversed([name for name in found if "__builtins__" in found and not name.startswith("__")]):
            found[name] = None
    gc.collect()


def flush_wrappers(file: object) -> None:
    """Python finalizes the objects of a module in no useful order, so a wrapper could outlive the one below it."""
    for wrapper in _wrappers(file, _MAX_WRAPPERS):
        if isinstance(wrapper, io.IOBase):
            # It may be closed, or its file may have failed, which closing the file reports.
            with contextlib.suppress(OSError, ValueError):
                wrapper.flush()
                # Its finalizer fails on an import during the exit.
                if isinstance(wrapper, gzip.GzipFile):
                    wrapper.close()


def finalize_wrappers(file: object) -> None:
    for wrapper in _wrappers(file, _MAX_WRAPPERS):
        if isinstance(wrapper, io.IOBase):
            with contextlib.suppress(ValueError):
                wrapper.close()
        elif hasattr(type(wrapper), "__del__"):
            wrapper.__del__()


def fail_after_cleanup() -> None:
    """Replaces the exit status once Python has finished."""
    libc = ctypes.CDLL(None)
    libc["__cxa_atexit"](libc._exit, ctypes.c_void_p(_UNFLUSHED_STATUS), None)


def _wrappers(file: object, levels: int) -> Iterator[Any]:
    """The closable objects that refer to a file, outermost first. They may hold its last bytes or its trailer."""
    for referrer in gc.get_referrers(file) if levels else []:
        for owner in gc.get_referrers(referrer) if isinstance(referrer, dict) else [referrer]:
            if hasattr(type(owner), "close") and not isinstance(owner, GeneratorType):
                yield from _wrappers(owner, levels - 1)
                yield owner
