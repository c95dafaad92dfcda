"""Runs a library's job on kfs and on fsspec's local filesystem, and compares the results and the file names.

A job runs twice, the second time with less data, so it writes, overwrites and reads.
"""

import contextlib
import functools
import multiprocessing
from concurrent.futures import ProcessPoolExecutor

import dask
import fsspec
import numpy as np
import pytest
import xarray as xr

MARKS = [
    pytest.mark.ci,
    pytest.mark.filterwarnings("error::kfs.DiscardedWarning", "ignore:Consolidated metadata"),
]


def grid(rows):
    return xr.Dataset({"heat": (("x", "y"), np.arange(rows * 4.0).reshape(rows, 4))}, {"x": range(rows)})


@functools.cache
def pool():
    """Workers that Dask starts itself would import the libraries again for each computation."""
    return ProcessPoolExecutor(2, multiprocessing.get_context("spawn"))


def workers():
    return dask.config.set(scheduler="processes", pool=pool())


@contextlib.contextmanager
def stopping_workers():
    yield
    pool().shutdown()
    pool.cache_clear()


def netcdf(engine, mode, fs, url, rows):
    with fs.open(f"{url}/grid.nc", mode) as file:
        grid(rows).to_netcdf(file, engine=engine)
    with fs.open(f"{url}/grid.nc") as file, xr.open_dataset(file, engine=engine) as dataset:
        return dataset.to_dict()


def compare(job, fs, top, tmp_path, monkeypatch):
    def results(fs, url):
        top = fs._strip_protocol(url)
        return [(job(fs, url, rows), [name.removeprefix(top) for name in fs.find(top)]) for rows in (9, 6)]

    # For `file://`, some libraries would bypass fsspec.
    monkeypatch.setitem(fsspec.config.conf, "local", {"auto_mkdir": True})
    expected = results(fsspec.filesystem("local"), f"local://{tmp_path}")
    assert expected[0][0] != expected[1][0]
    assert results(fs, f"kfs://{top}") == expected
