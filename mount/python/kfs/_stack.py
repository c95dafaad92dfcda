"""Tells what has led to the current call. Python passes neither `close` nor a finalizer that information."""

import dis
import gc
import re
import sys
from collections import OrderedDict
from collections.abc import Iterator
from types import FrameType

_INSTRUCTION_BYTES = 2
#: Four instructions, of which the third is running. The second form clears the name of `except ... as`.
_END_OF_EXCEPT = re.compile(r"\S+ \S+ POP_EXCEPT \S+|POP_EXCEPT LOAD_\S+ STORE_\S+ DELETE_\S+")
# The last key is the collector's last phase. A callback in Python would swallow the exceptions of signal handlers.
_phases = OrderedDict.fromkeys(["start", "stop"])
gc.callbacks.append(_phases.move_to_end)  # type: ignore[arg-type]


def is_collecting_cycles() -> bool:
    return next(reversed(_phases)) == "start"


def handled_errors() -> list[object]:
    """The exceptions that all threads are handling, since libraries open and close a file on different threads."""
    handled: list[object] = list(sys._current_exceptions().values())
    return [item[1] if isinstance(item, tuple) else item for item in handled]


def uncaught_error() -> BaseException | None:
    return getattr(sys, "last_value", None)


def running_finalizer() -> FrameType | None:
    return next((frame for frame in _frames() if frame.f_code.co_name == "__del__"), None)


def is_dropping_an_exception() -> bool:
    """Whether an `except` block is ending, which frees the variables of the functions that the exception has left.

    This is also how an uncaught exception ends a thread or a process of multiprocessing.
    """
    for frame in _frames():
        start = frame.f_lasti - 2 * _INSTRUCTION_BYTES
        codes = frame.f_code.co_code[max(0, start) : frame.f_lasti + 2 * _INSTRUCTION_BYTES : _INSTRUCTION_BYTES]
        if _END_OF_EXCEPT.fullmatch(" ".join(dis.opname[code] for code in codes)):
            return True
    return False


def recognizes_dropped_exceptions() -> bool:
    """Whether `is_dropping_an_exception` works with this Python's bytecode."""
    answers = []

    class Probe:
        def __del__(self) -> None:
            answers.append(is_dropping_an_exception())

    def fail(_held: Probe) -> None:
        raise KeyError

    try:  # noqa: SIM105
        fail(Probe())
    except KeyError:
        pass
    try:  # noqa: SIM105
        fail(Probe())
    except KeyError as _error:
        pass
    return answers == [True, True]


def is_called_by(module: str) -> bool:
    """Whether code of this module has called the function that asks."""
    caller = sys._getframe(1).f_back
    return caller is not None and caller.f_globals.get("__name__") == module


def _frames() -> Iterator[FrameType]:
    frame = sys._getframe().f_back
    while frame is not None:
        yield frame
        frame = frame.f_back
