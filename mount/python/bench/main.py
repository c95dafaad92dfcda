"""Measures the Python package, and prints Markdown tables of medians. Start it through `run`."""

import argparse
import json
import os
import shutil
import statistics
import sys
import tempfile
from pathlib import Path

from servers import Site

WRITES = ["write_parquet", "write_small", "write_large"]
READS = ["column", "cat_small", "read_large", "get_large"]


def main():
    parser = argparse.ArgumentParser(prog="run DIR", description=__doc__)
    parser.add_argument("--distance", type=int, default=50, help="the link's round trip in ms (50)")
    parser.add_argument("--megabytes", type=int, default=64, help="the large file's size in MiB (64)")
    parser.add_argument("--rounds", type=int, default=3, help="how often each task runs (3)")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="kfs-bench-") as directory, Site(directory) as site:
        for name in [name for name in os.environ if name.startswith(("KFS_", "AWS_")) and name != "KFS_PROGRAM"]:
            del os.environ[name]
        os.environ.update(HOME=directory, XDG_STATE_HOME=directory, AWS_EC2_METADATA_DISABLED="true")
        far = site.start_link(args.distance)
        near_config, far_config = site.start_kfs()

        def measure(side, protocol, options, top, tasks):
            settings = json.dumps({"protocol": protocol, "options": options, "top": top, "megabytes": args.megabytes})
            command = [*side, sys.executable, Path(__file__).with_name("tasks.py"), settings, *tasks]
            rounds = [json.loads(site.run(*command)) for _ in range(args.rounds)]
            return {
                task: {key: statistics.median(each[task][key] for each in rounds) for key in rounds[0][task]}
                for task in tasks
            }

        tasks = [*WRITES, *READS, "info"]
        near = {"kfs": measure([], "kfs", {"config": str(near_config)}, "/bench", tasks)}
        print_link(measure(far, "kfs", {"config": str(far_config)}, "/bench", [*READS, "kfs_get"]), args)
        if shutil.which("minio"):
            near["s3fs"] = measure([], "s3", site.start_minio(), "bench", tasks)
        print_loopback(near, args)


def print_link(results, args):
    column, small, command = results["column"], results["cat_small"], results["kfs_get"]["secs"]
    part, round_trips = column["bytes"] / column["file_bytes"], small["secs"] * 1000 / args.distance
    print(f"| At {args.distance} ms with TLS | Seconds | Result | Target |\n|---|---|---|---|")
    print(f"| One Parquet column of 20 | {column['secs']:.2f} | {part:.1%} of the file's bytes | under 15% |")
    print(
        f"| `cat` of 200 files of 4 KiB | {small['secs']:.2f} | the time of {round_trips:.1f} round trips | under 15 |"
    )
    for task, label in [("read_large", "`read` in blocks of 1 MiB"), ("get_large", "`get_file`")]:
        secs = results[task]["secs"]
        print(f"| {label}, {args.megabytes} MiB | {secs:.2f} | {command / secs:.2f} of `kfs get`'s speed | 0.8 |")
    print(f"| `kfs get`, {args.megabytes} MiB | {command:.2f} | | |\n", flush=True)


def print_loopback(results, args):
    labels = {
        "write_parquet": "Write a Parquet file of 20 columns",
        "column": "Read one of its columns",
        "write_small": "`pipe` of 200 files of 4 KiB",
        "cat_small": "`cat` of them",
        "info": "`info` of 20 of them, one by one",
        "write_large": f"Write {args.megabytes} MiB",
        "read_large": "Log in, and `read` it in blocks of 1 MiB",
        "get_large": "Log in, and `get_file` it",
    }
    print(f"| On loopback, in seconds | {' | '.join(results)} |\n|---|{'---|' * len(results)}")
    for task, label in labels.items():
        print(f"| {label} |", *(f"{each[task]['secs']:.3f} |" for each in results.values()))


if __name__ == "__main__":
    main()
