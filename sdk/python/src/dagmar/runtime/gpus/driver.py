"""Asks CUDA's driver about this process. That works for all frameworks, and never starts CUDA."""

from __future__ import annotations

import os
from typing import Any

_LIBRARY = "libcuda.so.1"
_SUCCESS = 0


def is_initialized() -> bool:
    """Whether this process has started CUDA. Its forks cannot use a GPU then."""
    return _device_count() is not None


def has_unusable_context() -> bool:
    """Whether an error such as a device-side assertion makes every further use of a GPU fail."""
    return any(map(_is_unusable, range(_device_count() or 0)))


def _loaded_library() -> Any:
    # Most steps have no use for `ctypes`, which takes long to import.
    with open("/proc/self/maps", "rb") as maps:
        if b"/libcuda.so" not in maps.read():
            return None
    from ctypes import CDLL

    try:
        return CDLL(_LIBRARY, os.RTLD_NOLOAD)
    except OSError:
        return None


def _device_count() -> int | None:
    if (cuda := _loaded_library()) is None:
        return None
    from ctypes import byref, c_int

    count = c_int()
    return count.value if cuda.cuDeviceGetCount(byref(count)) == _SUCCESS else None


def _is_unusable(device: int) -> bool:
    from ctypes import byref, c_int, c_uint, c_void_p

    cuda = _loaded_library()
    is_active = c_int()
    if cuda.cuDevicePrimaryCtxGetState(device, byref(c_uint()), byref(is_active)) != _SUCCESS:
        return True
    if not is_active.value:
        return False

    # The frameworks share this context, but may have used it in another thread.
    context = c_void_p()
    if cuda.cuDevicePrimaryCtxRetain(byref(context), device) != _SUCCESS:
        return True
    cuda.cuCtxPushCurrent_v2(context)
    status: int = cuda.cuCtxSynchronize()
    cuda.cuCtxPopCurrent_v2(byref(context))
    cuda.cuDevicePrimaryCtxRelease_v2(device)
    return status != _SUCCESS
