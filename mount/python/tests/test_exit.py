"""Files that are never closed, and writes at the end of a job."""

import gzip
import io
import os
import signal
import zipfile

import pytest
from support import BOUND_SECS, start_python

#: Each wrapper keeps some of the content until it is finalized.
UNCLOSED = """
    import fsspec, gzip, zipfile
    def write(folder):
        binary, text = fs.open(f"{folder}/binary", "wb"), fs.open(f"{folder}/text", "w")
        spooled = fs.open(f"{folder}/spooled", "w+")
        owned = fs.open(f"{folder}/owned.gz", "wt", compression="gzip")
        wrapped = gzip.open(fs.open(f"{folder}/wrapped.gz", "wb"), "wb")
        archive = zipfile.ZipFile(fs.open(f"{folder}/archive.zip", "wb"), "w")
        binary.write(b"new"), text.write("new"), spooled.write("new"), owned.write("new"), wrapped.write(b"new")
        archive.writestr("member", "new")
        return [binary, text, spooled, owned, wrapped, archive]
"""
NAMES = ["binary", "text", "spooled", "owned.gz", "wrapped.gz", "archive.zip"]


def finish(code, *arguments):
    with start_python(code, *arguments) as process:
        return process.wait(BOUND_SECS)


def contents(fs, folder):
    unpack = {"gz": gzip.decompress, "zip": lambda packed: zipfile.ZipFile(io.BytesIO(packed)).read("member")}
    found = fs.cat(f"{folder}/*")
    return {name.rpartition("/")[2]: unpack.get(name.rpartition(".")[2], bytes)(found[name]) for name in found}


def test_unclosed_files_are_published_with_their_wrappers_content(fs, top):
    code = """
    import ctypes, gc, threading
    top = sys.argv[1]
    write(f"{top}/dropped")
    cycle = write(f"{top}/cycle")
    # In a cycle, Python 3.14's gzip loses its own buffer.
    cycle[4].flush()
    cycle.append(cycle)
    gc.disable()
    del cycle
    try:
        raise KeyError
    except KeyError:
        gc.collect()
    assert len(fs.find(top)) == 12
    at_exit = write(f"{top}/at-exit")
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(write(f"{top}/leaked")))
    sys.exit(0)
    """
    assert finish(UNCLOSED + code, top) == 0
    for folder in ("dropped", "cycle", "at-exit", "leaked"):
        assert contents(fs, f"{top}/{folder}") == dict.fromkeys(NAMES, b"new"), folder


def test_the_exit_finalizes_a_program_that_a_library_keeps_alive(fs, top):
    code = """
        class Report:
            def __del__(self):
                self.file.write(b"trailer")
        report = Report()
        report.file = fs.open(sys.argv[1], "wb")
        os.callback = lambda: report
    """
    assert finish(code, f"{top}/file") == 0
    assert fs.cat(f"{top}/file") == b"trailer"


def test_exceptions_keep_the_old_content_of_unclosed_files(fs, top):
    code = """
    import contextlib, multiprocessing, pickle, threading, time
    top = sys.argv[1]
    def fail():
        files = write(top)
        raise KeyError
    try:
        fail()
    except KeyError:
        pass
    try:
        fail()
    except KeyError as error:
        pass
    for worker in threading.Thread(target=fail), multiprocessing.get_context("fork").Process(target=fail):
        worker.start()
        worker.join()
    with contextlib.suppress(KeyError):
        fs.open(f"{top}/old", "w").write({}["missing"])
    with contextlib.suppress(Exception):
        pickle.dump(lambda: 0, fs.open(f"{top}/old", "wb"))
    with contextlib.suppress(KeyError), gzip.open(fs.open(f"{top}/old", "wb"), "wb"):
        raise KeyError
    files = write(top)
    fail()
    """
    fs.pipe(f"{top}/old", b"old")
    assert finish(UNCLOSED + code, top) == 1
    assert contents(fs, top) == {"old": b"old"}


@pytest.mark.parametrize(
    ("ending", "status", "content"),
    [("fail(1)", 1, b"old"), ("fail(0)", 0, b"new"), ("sys.exit(3)", 3, b"new")],
)
def test_an_exit_keeps_the_old_content_if_it_reports_an_exception(fs, top, ending, status, content):
    code = f"""
        def fail(status):
            try:
                raise KeyError
            except KeyError:
                sys.exit(status)
        def main():
            local = fs.open(f"{{sys.argv[1]}}/local", "w")
            local.write("new"), outer.write(b"new")
            {ending}
        outer = fs.open(f"{{sys.argv[1]}}/outer", "wb")
        main()
    """
    fs.pipe({f"{top}/local": b"old", f"{top}/outer": b"old"})
    assert finish(code, top) == status
    assert contents(fs, top) == {"local": content, "outer": content}


@pytest.mark.parametrize("is_known", [True, False])
def test_only_an_unknown_python_warns_of_an_unclosed_file(fs, top, capfd, is_known):
    code = f"""
        import atexit, dis
        if not {is_known}:
            dis.opname[dis.opmap["POP_EXCEPT"]] = "RENAMED"
            # This `atexit` never releases the arguments of its handlers.
            register, sys.kept = atexit.register, []
            atexit.register = lambda *arguments: sys.kept.append(arguments) or register(*arguments)
        import kfs
        fs = kfs.KfsFileSystem()
        fs.open(f"{{sys.argv[1]}}/dropped", "wb").write(b"new")
        file = fs.open(f"{{sys.argv[1]}}/interrupted", "wb")
        file.write(b"half")
        raise KeyError
    """
    with start_python(code, top, imports_kfs=False) as process:
        assert process.wait(BOUND_SECS) == 1
    assert contents(fs, top) == {"dropped": b"new"}
    assert ("upgrade kfs" in capfd.readouterr().err) != is_known


def test_the_exit_discards_the_file_of_a_daemon_thread(fs, top):
    code = """
        import threading
        started = threading.Event()
        def write():
            with fs.open(sys.argv[1], "w") as file:
                file.write("half" * 10_000)
                started.set()
                threading.Event().wait()
        threading.Thread(target=write, daemon=True).start()
        started.wait()
    """
    assert finish(code, f"{top}/file") == 0
    assert fs.ls(top) == []


def test_a_failure_in_a_finalizer_fails_the_process(fs, top):
    code = """
        file = fs.open(sys.argv[1], "xb")
        file.write(b"second")
        fs.pipe(sys.argv[1], b"first")
    """
    assert finish(code, f"{top}/file") == 120
    assert fs.cat(f"{top}/file") == b"first"


def test_exit_handlers_and_late_threads_can_write(fs, top):
    code = """
        import atexit, threading
        def save(folder):
            fs.pipe({f"{sys.argv[1]}/{folder}/{number}": b"x" for number in range(3)})
        def outlive():
            threading.main_thread().join()
            save("thread")
        atexit.register(save, "handler")
        atexit.register(lambda: file.close())
        import kfs
        fs = kfs.KfsFileSystem()
        file = fs.open(f"{sys.argv[1]}/closed", "w")
        file.write("x")
        threading.Thread(target=outlive).start()
    """
    with start_python(code, top, imports_kfs=False) as process:
        assert process.wait(BOUND_SECS) == 0
    assert list(fs.cat(top, recursive=True).values()) == [b"x"] * 7


def test_a_handler_saves_after_a_signal_to_every_process(fs, top):
    code = """
        import signal
        def save(*_):
            fs.pipe({f"{sys.argv[1]}/{number}": b"x" for number in range(3)})
            log.write(b"end")
            log.close()
            sys.exit()
        signal.signal(signal.SIGTERM, save)
        log, line = fs.open(f"{sys.argv[1]}/log", "wb"), b"line" * 100_000
        for _ in range(5):
            log.write(line)
        print(child_pid())
        while True:
            log.write(line)
    """
    with start_python(code, top) as process:
        child = int(process.stdout.readline())
        for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP):
            os.kill(child, number)
        process.terminate()
        assert process.wait(BOUND_SECS) == 0
    log = fs.cat(f"{top}/log")
    assert log == b"line" * (len(log) // 400_000 * 100_000) + b"end" and len(log) > 2_000_000
    assert len(fs.ls(top)) == 4


@pytest.mark.parametrize("is_started", [False, True])
def test_a_handler_can_interrupt_the_opening_of_a_channel(fs, top, is_started):
    code = f"""
        import signal
        signal.signal(signal.SIGTERM, lambda *_: fs.pipe({{f"{{sys.argv[1]}}/{{n}}": b"x" for n in range(3)}}))
        {is_started} and fs.info("/")
        pair = kfs._child._socket_pair
        def interrupted():
            kfs._child._socket_pair = pair
            signal.raise_signal(signal.SIGTERM)
            return pair()
        kfs._child._socket_pair = interrupted
        assert len(fs.ls(sys.argv[1])) == 3
    """
    assert finish(code, top) == 0


def test_a_handler_saves_while_a_thread_is_starting(fs, top):
    code = """
        import faulthandler, threading
        faulthandler.dump_traceback_later(60, exit=True)
        with threading._active_limbo_lock, fs.open(f"{sys.argv[1]}/log", "wb") as log:
            log.write(b"x" * 2_000_000)
    """
    with start_python(code, top) as process:
        assert process.wait() == 0
    assert fs.size(f"{top}/log") == 2_000_000
