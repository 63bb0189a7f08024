"""The differences between a step and a run by hand that guarantee C28 lists."""

from modes import Mode

_THREAD_VARIABLES = [
    "BLIS_NUM_THREADS",
    "MKL_NUM_THREADS",
    "NUMBA_NUM_THREADS",
    "NUMEXPR_NUM_THREADS",
    "OMP_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "POLARS_MAX_THREADS",
    "RAYON_NUM_THREADS",
    "VECLIB_MAXIMUM_THREADS",
]

_VARIABLES = [
    "variable DAGMAR_*",
    "variable MAGNUS_*",
    "variable RUNNABLE_*",
    # The parameter that the harness adds.
    "variable forked",
    "variable PYTHONPATH",
    "search path has the SDK",
]
_FAULT_HANDLER = [
    "variable PYTHONFAULTHANDLER",
    "standard module faulthandler",
    *(f"handler SIG{name}" for name in ("ABRT", "BUS", "FPE", "ILL", "SEGV")),
]
_FUNCTION = [
    "main module",
    "program name",
    "module dagmar",
    "standard module *",
    "handler SIGTERM",
    "status Threads",
    "private descriptor *",
]
_WARM = ["function os.putenv", "search path type"]
_SHORT_CALLS = ["private descriptor *", "function _frozen_importlib._ModuleLockManager*"]
_TRACED = [
    "has tracer",
    "status NoNewPrivs",
    "status Seccomp",
    "module _dagmar_imports",
    "directory finder",
    "function _frozen_importlib_external.SourceFileLoader.get_code",
    "function os.makedirs",
    *(f"function posixpath.{name}" for name in ("exists", "lexists", "isfile", "isdir", "islink")),
    *(f"function pathlib.Path.{name}" for name in ("exists", "is_file", "is_dir", "is_symlink")),
    "function importlib.metadata.entry_points",
    "function importlib.metadata.FastPath.search",
]
_TRACED_FUNCTION = ["function warnings.formatwarning"]


def default_thread_counts(cpus: int) -> dict[str, str]:
    return dict.fromkeys(_THREAD_VARIABLES, str(cpus))


def allowed(mode: Mode) -> dict[str, list[str]]:
    """For each item of the list, patterns for the facts of `probes/process.py` that may differ."""
    traced = _TRACED + _TRACED_FUNCTION if mode.is_function else _TRACED
    preloaded = [f"module {name}" for name in mode.warm or []]
    return {
        "Variables": _VARIABLES,
        # The run by hand gets the same counts, so that they are compared.
        "Thread counts": [],
        "Streams and processes": ["variable PYTHONUNBUFFERED", "std* buffering", *_FAULT_HANDLER],
        "Functions": _FUNCTION if mode.is_function else [],
        # The probe runs in a YAML pipeline, which pins nothing.
        "Pinned modules": [],
        "Warm starts": _WARM + preloaded if mode.warm else [],
        "Short calls": _SHORT_CALLS if mode.shares_short_calls else [],
        "`reuse: true` and class tasks": ["private descriptor *"] if mode.is_resident else [],
        "Traced and cached steps": traced if mode.is_traced else [],
        # No mode has a GPU or a tracker.
        "GPUs": [],
        "With a tracker": [],
        "Clusters": ["OOM score"] if mode.is_on_cluster else [],
    }
