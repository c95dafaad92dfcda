"""Helpers that observe processes from outside."""

import random
import re
import subprocess
import sys
import textwrap
import time
from pathlib import Path

import pytest

from kfs import _child

USER = "alice"
MIB = 1 << 20
#: Ends a wait that has failed. No test depends on a speed.
BOUND_SECS = 120


def run(*command):
    done = subprocess.run(command, capture_output=True, text=True, timeout=BOUND_SECS)
    assert done.returncode == 0, done.stderr
    return done.stdout


def start_python(code, *arguments, imports_kfs=True):
    """The code has `fs`, `os`, `sys` and `child_pid()`. Its process group is its own, as in a terminal."""
    prelude = "import os, sys, kfs; fs = kfs.KfsFileSystem()\n" if imports_kfs else "import os, sys\n"
    prelude += "child_pid = lambda: kfs._child._children[fs._login].process.pid\n"
    command = [sys.executable, "-u", "-c", prelude + textwrap.dedent(code), *arguments]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True)


def wait_until(condition):
    deadline = time.monotonic() + BOUND_SECS
    while not condition():
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(0.05)


def noise(size, seed=0):
    return random.Random(seed).randbytes(size)


def child_pid(fs):
    fs.info("/")
    return _child._children[fs._login].process.pid


def process_state(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0]
    except FileNotFoundError, ProcessLookupError:
        return None


def is_running(pid):
    return process_state(pid) not in (None, "Z")


def peak_memory(pid):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) << 10


class Traffic:
    """Counts what the child's TCP connections have carried since this object was made."""

    def __init__(self, fs):
        self._pid = child_pid(fs)
        self._before = self._sample()

    def __getitem__(self, counter):
        now = self._sample()
        return sum(int(now[port].get(counter, 0)) - int(self._before.get(port, {}).get(counter, 0)) for port in now)

    def _sample(self):
        try:
            lines = run("ss", "-tinpHO").splitlines()
        except FileNotFoundError:
            pytest.skip("counting traffic needs ss from iproute2")
        own = [line for line in lines if f"pid={self._pid}," in line]
        assert own, "the child has no connection"
        return {line.split()[3]: dict(re.findall(r"(\w+):(\d+)", line)) for line in own}
