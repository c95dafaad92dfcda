"""Threads, forks, signals and the child's lifetime."""

import contextlib
import multiprocessing
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from fsspec.generic import rsync
from support import BOUND_SECS, MIB, child_pid, is_running, noise, process_state, start_python, wait_until

import kfs
from kfs._child import Channel


def test_a_child_reuses_the_login_of_a_helper(top, monkeypatch):
    monkeypatch.setenv("KFS_LINGER", "2s")
    fs = kfs.KfsFileSystem(skip_instance_cache=True)
    fs.pipe(f"{top}/small", b"text")
    threads = [path.read_text() for path in Path(f"/proc/{child_pid(fs)}/task").glob("*/comm")]
    assert "kfs-guest\n" in threads
    fs.pipe(f"{top}/large", noise(3 * MIB))
    assert fs.cat(f"{top}/large") == noise(3 * MIB)
    fs.disconnect()


def test_threads_and_instances_share_one_child(fs, top):
    def work(number):
        own = kfs.KfsFileSystem() if number % 2 else fs
        content = noise(number * 20_000, number)
        own.pipe(f"{top}/{number}", content)
        assert own.cat(f"{top}/{number}") == content
        return child_pid(own)

    with ThreadPoolExecutor(16) as pool:
        assert set(pool.map(work, range(48))) == {child_pid(fs)}


def test_open_files_hold_no_threads(fs, top):
    fs.pipe(f"{top}/input", noise(MIB))
    tasks = Path(f"/proc/{child_pid(fs)}/task")
    with contextlib.ExitStack() as files:
        for number in range(150):
            reader = files.enter_context(fs.open(f"{top}/input"))
            assert b"".join(reader.read(20_000) for _ in range(5)) == noise(MIB)[:100_000]
            writer = fs.open(f"{top}/{number}", "wb")
            files.callback(writer.discard)
            writer.write(b"text")
        threads = len(list(tasks.iterdir()))
        assert threads < 100
    assert fs.exists(top)
    assert len(list(tasks.iterdir())) < threads + 100


def test_a_filesystem_is_reused_unless_its_meaning_can_change(fs, top, tmp_path, dev, monkeypatch):
    assert kfs.KfsFileSystem() is fs
    assert kfs.KfsFileSystem(at="1h ago") is not kfs.KfsFileSystem(at="1h ago")
    assert kfs.KfsFileSystem(config="file") is not kfs.KfsFileSystem(config="file")
    (tmp_path / "out/plots").mkdir(parents=True)
    (tmp_path / "out/plots/loss.svg").write_text("plot")
    rsync(f"{tmp_path}/out", f"kfs://{top}/results")
    rsync(f"kfs://{top}/results", f"{tmp_path}/back")
    assert (tmp_path / "back/plots/loss.svg").read_text() == "plot"
    monkeypatch.setenv("KFS_CONFIG", str(dev.guest_config))
    assert not kfs.KfsFileSystem().exists(top)


def test_a_fork_reads_inherited_files_and_leaves_the_parents_alone(fs, top):
    fs.pipe(f"{top}/input", noise(MIB))
    code = """
        top = sys.argv[1]
        content, parents_child = fs.cat(f"{top}/input"), child_pid()
        reader, writer = fs.open(f"{top}/input"), fs.open(f"{top}/output", "wb")
        start = reader.read(10)
        writer.write(b"parent")
        if os.fork() == 0:
            assert start + reader.read() == content and child_pid() != parents_child
            try:
                writer.close()
            except ConnectionError:
                sys.exit(0)
            sys.exit(1)
        assert os.wait()[1] == 0 and not fs.exists(f"{top}/output")
        assert start + reader.read() == content and child_pid() == parents_child
        writer.close()
    """
    with start_python(code, top) as process:
        assert process.wait(BOUND_SECS) == 0
    assert fs.cat(f"{top}/output") == b"parent"


def read_in_worker(fs, path):
    return fs.cat(path), child_pid(fs)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_multiprocessing(fs, top, method):
    files = {f"{top}/{number}": b"%d" % number for number in range(6)}
    fs.pipe(files)
    with multiprocessing.get_context(method).Pool(2) as pool:
        contents, pids = zip(*pool.starmap(read_in_worker, [(fs, path) for path in files]), strict=True)
    assert list(contents) == list(files.values())
    wait_until(lambda: not any(map(is_running, pids)))


def test_ctrl_c_interrupts_a_call_and_spares_the_child(fs, top):
    fs.pipe(f"{top}/file", noise(MIB))
    code = """
        import signal
        signal.signal(signal.SIGINT, signal.default_int_handler)
        content, file = fs.cat(sys.argv[1]), fs.open(sys.argv[1])
        print(child_pid())
        input()
        try:
            print("reading")
            file.read()
        except KeyboardInterrupt:
            print("interrupted")
        print(file.read() == content, child_pid())
    """
    with start_python(code, f"{top}/file") as process:
        child = int(process.stdout.readline())
        os.kill(child, signal.SIGSTOP)
        try:
            wait_until(lambda: process_state(child) == "T")
            print(file=process.stdin, flush=True)
            assert process.stdout.readline() == "reading\n"
            wait_until(lambda: process_state(process.pid) == "S")
            os.killpg(process.pid, signal.SIGINT)
            assert process.stdout.readline() == "interrupted\n"
        finally:
            os.kill(child, signal.SIGCONT)
        assert process.stdout.readline() == f"True {child}\n"


def test_an_interrupted_removal_stops(fs, top):
    fs.pipe({f"{top}/tree/{number}": b"kept" for number in range(5)})
    child, channel = child_pid(fs), Channel(fs._login)
    os.kill(child, signal.SIGSTOP)
    try:
        channel.send("remove", paths=[f"{top}/tree"], recursive=True)
        # The child sees another request as it sees Ctrl-C, but can still reply.
        channel.send("info", path=top, at=None)
    finally:
        os.kill(child, signal.SIGCONT)
    assert "cancelled" in channel.receive()[0]["error"][2]
    channel.close()
    assert len(fs.ls(f"{top}/tree")) == 5


def test_a_killed_child_gives_errors_and_then_a_new_connection(fs, top):
    content = noise(MIB)
    fs.pipe({f"{top}/input": content, f"{top}/output": b"old"})
    reader, writer, files = fs.open(f"{top}/input"), fs.open(f"{top}/output", "wb"), fs.finished_files(top)
    writer.write(b"new")
    child = child_pid(fs)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(next, files)
        os.kill(child, signal.SIGKILL)
        for call in (waiting.result, reader.read, writer.close):
            with pytest.raises(ConnectionError, match="killed by signal 9"):
                call()
    assert reader.read() == content
    assert fs.cat(f"{top}/output") == b"old"
    assert child_pid(fs) != child


ENDINGS = {
    "exit": "sys.exit()",
    "exception": "raise KeyError",
    "kill": "os.kill(os.getpid(), 9)",
    # This fork skips Python's hooks, so the copy keeps the control socket open.
    "kill after a fork in C": "import ctypes; os.kill(os.getpid(), 9) if ctypes.PyDLL(None).fork() else input()",
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_the_child_ends_with_python_and_only_an_exit_publishes(dev, fs, top, ending):
    fs.pipe(f"{top}/file", b"old")
    code = f"""
        file = fs.open(sys.argv[1], "w")
        file.write(os.urandom(2 << 20).hex())
        print(child_pid())
        {ENDINGS[ending]}
    """
    with start_python(code, f"{top}/file") as process:
        child = int(process.stdout.readline())
        process.wait(BOUND_SECS)
        wait_until(lambda: not is_running(child))
        process.stdin.write("\n" if "fork" in ending else "")
    assert fs.size(f"{top}/file") == (4 * MIB if ending == "exit" else len(b"old"))
    assert os.listdir(f"{dev.mount}{top}") == ["file"]
