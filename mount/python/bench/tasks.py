"""`tasks.py SETTINGS TASK...` runs tasks on one filesystem, and prints their seconds and received bytes as JSON."""

import json
import os
import random
import subprocess
import sys
import time
from pathlib import Path

import fsspec
import pyarrow as pa
import pyarrow.parquet as pq

MIB = 1 << 20
COLUMNS, ROWS, SMALL_FILES = 20, 200_000, 200


class Tasks:
    """Each method that starts with `prepare_` returns the work to time."""

    def __init__(self, protocol, options, top, megabytes):
        self.protocol, self.options, self.top, self.size = protocol, options, top, megabytes * MIB
        self.small = [f"{top}/small/{number}" for number in range(SMALL_FILES)]

    def connect(self):
        fs = fsspec.filesystem(self.protocol, skip_instance_cache=True, **self.options)
        fs.exists(self.top)
        return fs

    def disconnect(self):
        if self.protocol == "kfs":
            fsspec.filesystem("kfs", **self.options).disconnect()

    def prepare_write_parquet(self):
        columns = {f"c{number}": [random.random() for _ in range(ROWS)] for number in range(COLUMNS)}
        fs, table = self.connect(), pa.table(columns)
        return lambda: pq.write_table(table, f"{self.top}/wide.parquet", filesystem=fs, row_group_size=ROWS // 4)

    def prepare_write_small(self):
        fs, files = self.connect(), {path: os.urandom(4096) for path in self.small}
        return lambda: fs.pipe(files)

    def prepare_write_large(self):
        fs, content = self.connect(), os.urandom(self.size)
        return lambda: fs.pipe_file(f"{self.top}/large", content)

    def prepare_column(self):
        # The first read imports more modules.
        pq.write_table(pa.table({"a": [1]}), "warm-up.parquet")
        pq.read_table("warm-up.parquet")
        fs = self.connect()
        return lambda: pq.read_table(f"{self.top}/wide.parquet", filesystem=fs, columns=["c7"])

    def prepare_cat_small(self):
        fs = self.connect()
        return lambda: fs.cat(self.small)

    def prepare_info(self):
        fs = self.connect()
        return lambda: [fs.info(path) for path in self.small[:20]]

    # The large reads include the login, because `kfs get` does.

    def prepare_read_large(self):
        def read():
            with self.connect().open(f"{self.top}/large") as file:
                assert sum(map(len, iter(lambda: file.read(MIB), b""))) == self.size

        return read

    def prepare_get_large(self):
        return lambda: self.connect().get_file(f"{self.top}/large", "download")

    def prepare_kfs_get(self):
        command = ["kfs", "get", "--config", self.options["config"], f"{self.top}/large", "download"]
        return lambda: subprocess.run(command, check=True)


def received_bytes():
    """The bytes of the IP packets that have crossed the link; 0 on the site's side."""
    lines = [line.split() for line in Path("/proc/self/net/dev").read_text().splitlines()]
    return sum(int(fields[1]) for fields in lines if fields[0] == "client:")


def main():
    tasks, results = Tasks(**json.loads(sys.argv[1])), {}
    for name in sys.argv[2:]:
        work = getattr(tasks, f"prepare_{name}")()
        start, before = time.monotonic(), received_bytes()
        work()
        results[name] = {"secs": time.monotonic() - start, "bytes": received_bytes() - before}
        # Each task starts with new connections.
        tasks.disconnect()
        Path("download").unlink(missing_ok=True)
    if "column" in results:
        results["column"]["file_bytes"] = tasks.connect().size(f"{tasks.top}/wide.parquet")
    print(json.dumps(results))


if __name__ == "__main__":
    main()
