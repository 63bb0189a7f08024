import numpy as np
import xarray as xr


def draw(seed):
    if seed is not None:
        np.random.seed(seed)
    values = xr.DataArray(np.random.random(4), coords={"group": [0, 0, 1, 1]})
    return values.groupby("group").mean().values.tolist()
