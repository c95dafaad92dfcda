"""Compares the jobs of data libraries on kfs and on a disk."""

import gc
import gzip
import re
import sys
import tarfile
import zipfile
from io import BytesIO
from pathlib import Path

import dask
import dask.dataframe as dd
import duckdb
import fsspec
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.dataset as ds
import pyarrow.feather as feather
import pytest
import xarray as xr
import zarr
from comparison import MARKS, compare, grid, netcdf, stopping_workers, workers
from support import run

pytestmark = MARKS
JOBS = []


def job(function):
    JOBS.append(function)
    return function


def frame(rows):
    return pd.DataFrame({"region": [f"r{row % (rows // 3)}" for row in range(rows)], "total": range(rows)})


@pytest.fixture(scope="module", autouse=True)
def stop_workers(dev):
    with stopping_workers():
        yield


@job
def zarr_arrays(fs, url, rows):
    array = zarr.create_array(f"{url}/array", shape=(rows,), chunks=(3,), dtype="i4", overwrite=True)
    array[:] = range(1, rows + 1)
    array[1:4] = 0
    array.append(np.array([7, 8]))
    group = zarr.open_group(f"{url}/group", mode="w")
    group.create_array(f"n{rows}", shape=(rows,), chunks=(2,), shards=(4,), dtype="i4")[:] = rows
    group = zarr.open_group(f"{url}/group", mode="r")
    return zarr.open(f"{url}/array", mode="r")[:].tolist(), list(group), group[f"n{rows}"][2:5].tolist()


@job
def xarray_zarr(fs, url, rows):
    grid(rows).to_zarr(f"{url}/grid", mode="w")
    grid(2).to_zarr(f"{url}/grid", append_dim="x")
    return xr.open_zarr(f"{url}/grid").load().to_dict()


@job
def xarray_netcdf(fs, url, rows):
    return netcdf("scipy", "wb", fs, url, rows)


@job
def dask_on_workers(fs, url, rows):
    with workers():
        table = dd.from_pandas(frame(rows), npartitions=rows // 3)
        table.to_parquet(f"{url}/sales", overwrite=True)
        table.to_csv(f"{url}/sales.csv", single_file=True, index=False)
        tables = dask.compute(dd.read_parquet(f"{url}/sales"), dd.read_csv(f"{url}/sales.csv", blocksize=20))
    return [table.to_dict("list") for table in tables]


@job
def duckdb_files(fs, url, rows):
    def connect():
        db = duckdb.connect(config={"autoinstall_known_extensions": False})
        db.register_filesystem(fs)
        return db

    with connect() as db:
        db.from_df(frame(rows)).create("sales")
        db.sql(f"EXPORT DATABASE '{url}/export'")
        db.sql(f"COPY sales TO '{url}/sales.csv.gz'")
        db.sql(f"COPY sales TO '{url}/parts' (FORMAT parquet, PARTITION_BY region, OVERWRITE_OR_IGNORE)")
    with connect() as db:
        db.sql(f"IMPORT DATABASE '{url}/export'")
        sources = ["sales", f"'{url}/sales.csv.gz'", f"'{url}/parts/*/*.parquet'"]
        return [db.sql(f"FROM {source} ORDER BY ALL").fetchall() for source in sources]


@job
def polars_files(fs, url, rows):
    results = []
    for kind in ("parquet", "csv", "ipc"):
        with fs.open(f"{url}/sales.{kind}", "wb") as file:
            getattr(pl.from_pandas(frame(rows)), f"write_{kind}")(file)
        with fs.open(f"{url}/sales.{kind}") as file:
            results.append(getattr(pl, f"read_{kind}")(file).rows())
    dataset = ds.dataset(fs._strip_protocol(f"{url}/sales.parquet"), filesystem=fs)
    return results, pl.scan_pyarrow_dataset(dataset).filter(pl.col("total") > 2).collect().rows()


@job
def pyarrow_datasets(fs, url, rows):
    path, table = fs._strip_protocol(url), pa.table(frame(rows))
    options = {"filesystem": fs, "format": "parquet", "partitioning": ["region"]}
    ds.write_dataset(table, f"{path}/sales", existing_data_behavior="delete_matching", **options)
    with fs.open(f"{path}/sales.arrow", "wb") as file:
        feather.write_feather(table, file)
    with fs.open(f"{path}/sales.arrow") as file:
        tables = [feather.read_table(file), ds.dataset(f"{path}/sales", **options).to_table()]
    return [sorted(zip(*table.to_pydict().values(), strict=True)) for table in tables]


@job
def pandas_files(fs, url, rows):
    table = frame(rows)
    for name in ("a.csv", "a.csv.gz"):
        table.to_csv(f"{url}/{name}", index=False)
        table.to_csv(f"{url}/{name}", index=False, header=False, mode="a")
    table.to_parquet(f"{url}/a.parquet")
    table.to_json(f"{url}/a.json.zip")
    table.to_pickle(f"{url}/a.pkl")
    readers = {"csv": pd.read_csv, "csv.gz": pd.read_csv, "parquet": pd.read_parquet}
    readers |= {"json.zip": pd.read_json, "pkl": pd.read_pickle}
    return [read(f"{url}/a.{name}").to_dict("list") for name, read in readers.items()]


@job
def zip_archives(fs, url, rows):
    for mode in "wa":
        archive = fsspec.filesystem("zip", fo=f"{url}/a.zip", mode=mode, skip_instance_cache=True)
        archive.pipe(f"{mode}{rows}", b"x" * rows)
        archive.close()
        del archive
        gc.collect()
    with zipfile.ZipFile(fs.open(f"{url}/b.zip", "wb"), "w") as archive:
        archive.writestr("member", "y" * rows)
    return [fsspec.filesystem("zip", fo=f"{url}/{name}.zip", skip_instance_cache=True).cat("*") for name in "ab"]


@job
def gzip_and_tar(fs, url, rows):
    for mode in ("wb", "ab"):
        with gzip.open(fs.open(f"{url}/a.gz", mode), "wt") as file:
            file.write(mode * rows)
    with fs.open(f"{url}/a.tar.gz", "wb") as file, tarfile.open(fileobj=file, mode="w:gz") as archive:
        archive.addfile(tarfile.TarInfo(f"member{rows}"), BytesIO())
    with gzip.open(fs.open(f"{url}/a.gz")) as text, tarfile.open(fileobj=fs.open(f"{url}/a.tar.gz")) as archive:
        return text.read(), archive.getnames()


@pytest.mark.parametrize("job", JOBS, ids=lambda job: job.__name__)
def test_kfs_gives_the_results_of_a_disk(fs, top, tmp_path, monkeypatch, job):
    compare(job, fs, top, tmp_path, monkeypatch)


def test_the_guides_examples_run(fs, tmp_path, monkeypatch):
    guide = (Path(__file__).parents[2] / "docs/python.md").read_text()
    program = "\n".join(re.findall(r"^```python\n(.*?)^```", guide, re.MULTILINE | re.DOTALL))
    expected = re.findall(r"^ *print\(.*\) +# (.*)", program, re.MULTILINE)
    monkeypatch.chdir(tmp_path)
    assert expected and run(sys.executable, "-W", "error::RuntimeWarning", "-c", program).splitlines() == expected
