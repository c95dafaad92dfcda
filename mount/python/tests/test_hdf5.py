"""Compares the jobs that need h5py, which has no build for Python 3.15. `run` starts this file on Python 3.14."""

import h5py
import numpy as np
import pytest
import xarray as xr
from comparison import MARKS, compare, grid, netcdf, stopping_workers, workers

pytestmark = MARKS


@pytest.fixture(scope="module", autouse=True)
def stop_workers(dev):
    with stopping_workers():
        yield


def xarray_netcdf(fs, url, rows):
    return [netcdf("h5netcdf", mode, fs, url, rows) for mode in ("wb", "w+b")]


def xarray_netcdf_on_dask_workers(fs, url, rows):
    fs.pipe(f"{url}/grid.nc", bytes(grid(rows).to_netcdf(engine="h5netcdf")))
    with workers(), fs.open(f"{url}/grid.nc") as file:
        return xr.open_dataset(file, engine="h5netcdf", chunks={"x": 3}).heat.sum("y").compute().to_dict()


def hdf5(fs, url, rows):
    with fs.open(f"{url}/data.h5", "wb") as file, h5py.File(file, "w") as store:
        store["large"] = np.arange(rows * 40_000)
    with fs.open(f"{url}/data.h5", "r+b") as file, h5py.File(file, "r+") as store:
        store["small"] = store["large"][-rows:]
    with fs.open(f"{url}/data.h5") as file, h5py.File(file) as store:
        return store["large"][:].sum(), store["small"][:].tolist()


@pytest.mark.parametrize("job", [xarray_netcdf, xarray_netcdf_on_dask_workers, hdf5], ids=lambda job: job.__name__)
def test_kfs_gives_the_results_of_a_disk(fs, top, tmp_path, monkeypatch, job):
    compare(job, fs, top, tmp_path, monkeypatch)
