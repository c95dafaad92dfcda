"""Compares the jobs that need h5py, which has no build for Python 3.15. `run` starts this file on Python 3.14."""

import h5py
import numpy as np
import pytest
import xarray as xr
from comparison import MARKS, compare, grid, netcdf, stopping_workers, workers
from support import start_python, wait_until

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


def test_a_reader_follows_a_growing_file_on_the_same_mount(dev):
    code = """
        import h5py
        with h5py.File(sys.argv[1], "w", libver="latest") as store:
            rows = store.create_dataset("rows", (0, 500), "i8", maxshape=(None, 500), chunks=(4, 500))
            store.swmr_mode = True
            print()
            input()
            for number in range(300):
                rows.resize(number + 1, axis=0)
                rows[number] = number + 1
                rows.flush()
    """
    with start_python(code, dev.mount / "growing.h5", imports_kfs=False) as writer:
        writer.stdout.readline()
        with h5py.File(dev.mount / "growing.h5", "r", libver="latest", swmr=True) as store:
            rows = store["rows"]
            print(file=writer.stdin, flush=True)

            def has_read_all():
                rows.refresh()
                # On a disk too, the last row can be resized before it is written.
                complete = rows[: max(0, len(rows) - 1)]
                assert (complete == np.arange(1, len(complete) + 1)[:, None]).all()
                return len(rows) == 300

            wait_until(has_read_all)
    assert writer.returncode == 0
