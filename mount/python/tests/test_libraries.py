"""What pandas, pyarrow and DuckDB transfer and publish. `test_comparison.py` has the everyday uses."""

import gc
import os

import duckdb
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.dataset as ds
import pyarrow.parquet as pq
import pytest
from support import Traffic, run

import kfs

FRAME = pd.DataFrame({"region": ["north", "south", "north"], "total": [1, 2, 4]})


@pytest.mark.parametrize("name", ["parquet", "csv", "csv.gz", "csv.zip"])
def test_pandas_reads_what_it_wrote(top, name):
    url = f"kfs://{top}/new/frame.{name}"
    write, read = (FRAME.to_parquet, pd.read_parquet) if name == "parquet" else (FRAME.to_csv, pd.read_csv)
    write(url, index=False)
    pd.testing.assert_frame_equal(read(url), FRAME)


def test_pandas_publishes_nothing_after_a_failure(fs, top):
    class Unprintable:
        def __str__(self):
            raise KeyError

    fs.pipe(f"{top}/file", b"old")
    with pytest.raises(KeyError), pytest.warns(kfs.DiscardedWarning):
        pd.DataFrame({"a": [1, 2, Unprintable()]}).to_csv(f"kfs://{top}/file", chunksize=1)
    assert fs.cat(f"{top}/file") == b"old"


def test_a_forgotten_parquet_writer_publishes_but_a_failed_one_does_not(fs, top):
    table, path = pa.table(FRAME), f"{top}/file"
    with pytest.warns(kfs.DiscardedWarning), pytest.raises(KeyError):  # noqa: SIM117
        with pq.ParquetWriter(path, table.schema, filesystem=fs) as writer:
            writer.write_table(table)
            raise KeyError
    assert not fs.exists(path)
    writer = pq.ParquetWriter(path, table.schema, filesystem=fs)
    writer.write_table(table)
    del writer
    gc.collect()
    assert pq.read_table(path, filesystem=fs) == table


@pytest.mark.parametrize("rows_per_group", [100_000, 10_000])
def test_one_column_of_twenty_downloads_under_15_percent(fs, top, rows_per_group):
    random = np.random.default_rng(1)
    frame = pd.DataFrame({f"c{number}": random.random(100_000) for number in range(20)})
    frame.to_parquet(f"kfs://{top}/wide.parquet", row_group_size=rows_per_group)
    traffic = Traffic(fs)
    assert pd.read_parquet(f"kfs://{top}/wide.parquet", columns=["c7"]).equals(frame[["c7"]])
    assert 0.04 < traffic["bytes_received"] / fs.size(f"{top}/wide.parquet") < 0.15


@pytest.mark.parametrize("spelling", ["/{}", "{}", "{}/"])
def test_a_partitioned_pyarrow_dataset(fs, top, spelling):
    top = spelling.format(top[1:])
    ds.write_dataset(pa.table(FRAME), top, filesystem=fs, format="parquet", partitioning=["region"])
    dataset = ds.dataset(top, filesystem=fs, partitioning=["region"])
    assert dataset.to_table(filter=ds.field("region") == "north")["total"].to_pylist() == [1, 4]


def test_duckdb_reads_patterns_and_replaces_files(fs, top):
    with duckdb.connect(config={"autoinstall_known_extensions": False}) as db:
        db.register_filesystem(fs)
        for name, rows in [("a", 5), ("b", 3), ("a", 100)]:
            db.sql(f"COPY (SELECT range AS n FROM range({rows})) TO 'kfs://{top}/{name}.parquet'")
        assert db.sql(f"SELECT count(*), max(n) FROM 'kfs://{top}/*.parquet'").fetchall() == [(103, 99)]
    assert fs.ls(top, detail=False) == [f"{top}/a.parquet", f"{top}/b.parquet"]


def test_a_dataset_has_the_rows_of_its_symlinks_or_fails(dev, fs, top):
    for name in ("store/a", "set/b"):
        FRAME.to_parquet(f"kfs://{top}/{name}.parquet")
    os.symlink("../store/a.parquet", f"{dev.mount}{top}/set/a.parquet")
    run("kfs", "flush", dev.mount)
    assert ds.dataset(f"{top}/set", filesystem=fs).count_rows() == 2 * len(FRAME)
    fs.rm(f"{top}/store/a.parquet")
    with pytest.raises(OSError, match=r"a\.parquet"):
        ds.dataset(f"{top}/set", filesystem=fs).count_rows()
