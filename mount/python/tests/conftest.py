"""Runs `kfs dev` for the session. Its user has a large quota, and its guest a small one."""

import itertools
import os
import shutil
import signal
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import TextIO

import pytest
from support import USER, run, wait_until

import kfs

_numbers = itertools.count()
# Tests compare modes.
os.umask(0o022)


def pytest_addoption(parser):
    parser.addoption("--every-pattern", action="store_true", help="run all of fsspec's glob cases, not a sample")
    parser.addoption("--tier", default="quick", help="quick, ci, or both with a comma")


def pytest_ignore_collect(collection_path, config):
    """Tier quick lacks the libraries that the comparison imports. Only its own environment has h5py."""
    if collection_path.name == "test_hdf5.py":
        return True
    return (collection_path.name == "test_comparison.py" and "ci" not in config.getoption("--tier").split(",")) or None


def pytest_collection_modifyitems(config, items):
    tiers = config.getoption("--tier").split(",")
    items[:] = [item for item in items if ("ci" if item.get_closest_marker("ci") else "quick") in tiers]
    # With debug programs, fsspec's glob cases take longer than all other tests together.
    cases = [item for item in items if "glob_edge_cases" in item.name]
    for index, case in enumerate(cases):
        # The step does not divide the number of patterns, so copy, get and put run different ones.
        if index % 7 != 0 and not config.getoption("--every-pattern"):
            case.add_marker(pytest.mark.skip(reason="a further glob case of fsspec; --every-pattern runs it"))


@dataclass
class Dev:
    process: subprocess.Popen
    data: Path
    mount: Path
    log: TextIO

    @property
    def guest_config(self):
        return self.data / "shell/guest.toml"


@pytest.fixture(scope="session")
def dev():
    yield from run_dev()


@pytest.fixture
def own_dev():
    """For a test that disturbs the cluster."""
    yield from run_dev()


def run_dev():
    if not os.access("/dev/fuse", os.R_OK | os.W_OK):
        pytest.skip("kfs dev needs /dev/fuse")
    # pytest's own directories have paths too long for a socket.
    top = Path(tempfile.mkdtemp(prefix="kfs-python-"))
    data, mount, log = top / "data", top / "mount", top / "log"
    with pytest.MonkeyPatch.context() as patch, log.open("w") as output, log.open() as messages:
        for name in [name for name in os.environ if name.startswith("KFS_") and name != "KFS_PROGRAM"]:
            patch.delenv(name)
        for name in ("XDG_STATE_HOME", "XDG_CONFIG_HOME", "XDG_CACHE_HOME"):
            patch.setenv(name, str(top / name))
        patch.setenv("USER", USER)
        # Tests watch the connections of the child.
        patch.setenv("KFS_LINGER", "0")
        process = subprocess.Popen(["kfs", "dev", "--data", data, mount], stdout=output, stderr=output)
        try:
            wait_until(lambda: "is mounted" in log.read_text() or process.poll() is not None)
            assert process.poll() is None, log.read_text()
            config = data / "shell/user.toml"
            admin = ["--data", data / "server", "--brokers", config.read_text().split("'")[1]]
            run("kfs-server", "user", "quota", USER, "--bytes", "4G", *admin)
            run("kfs-server", "user", "quota", "guest", "--bytes", "4M", *admin)
            patch.setenv("KFS_CONFIG", str(config))
            yield Dev(process, data, mount, messages)
            kfs.KfsFileSystem().disconnect()
            kfs.KfsFileSystem(config=data / "shell/guest.toml").disconnect()
        finally:
            process.send_signal(signal.SIGCONT)
            process.terminate()
            try:
                process.wait(60)
            finally:
                process.kill()
    shutil.rmtree(top)


@pytest.fixture
def fs(dev):
    yield kfs.KfsFileSystem()
    # pytest shows this if the test has failed.
    print(dev.log.read(), end="")


@pytest.fixture
def guest(dev):
    return kfs.KfsFileSystem(config=dev.guest_config)


@pytest.fixture
def top(fs):
    """A new remote directory."""
    path = f"/test-{next(_numbers)}"
    fs.mkdir(path)
    return path
