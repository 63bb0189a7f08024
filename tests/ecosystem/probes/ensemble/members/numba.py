import numba
import numpy as np


@numba.njit
def set_seed(seed):
    np.random.seed(seed)


@numba.njit
def compiled_draw():
    return np.random.random()


def draw(seed):
    if seed is not None:
        set_seed(seed)
    return compiled_draw()
