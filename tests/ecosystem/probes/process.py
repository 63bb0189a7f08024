"""Prints what a process can see of itself, as a JSON object with one entry for each fact."""

import sys

MODULES_AT_START = {name.partition(".")[0] for name in sys.modules}

# ruff: noqa: E402
import ctypes
import gc
import importlib
import itertools
import json
import locale
import logging
import multiprocessing
import os
import resource
import signal
import stat
import subprocess
import tempfile
import threading
import time
import warnings
from pathlib import Path
from types import FunctionType

#: The modules whose functions and methods are compared.
INSPECTED = """_frozen_importlib _frozen_importlib_external atexit builtins importlib
importlib.metadata io linecache os pathlib pickle posix posixpath random shutil signal site socket
subprocess sys threading time tokenize warnings"""

STATUS_FIELDS = "CapEff Cpus_allowed Gid Groups NoNewPrivs Seccomp Threads Uid Umask"


def describe(value):
    """Identifies a function by its code, which `functools.wraps` cannot disguise."""
    function = getattr(value, "__func__", value)
    if isinstance(function, FunctionType):
        code = function.__code__
        return f"{type(value).__name__} {code.co_filename}:{code.co_name}"
    return f"{type(value).__name__} {getattr(value, '__qualname__', '')}"


def functions():
    for module in INSPECTED.split():
        for name, value in list(vars(importlib.import_module(module)).items()):
            if callable(value):
                yield f"function {module}.{name}", describe(value)
            if isinstance(value, type) and value.__module__ == module:
                yield from methods(f"{module}.{name}", value)


def methods(owner, cls):
    for name, value in vars(cls).items():
        if callable(value) or isinstance(value, classmethod):
            yield f"function {owner}.{name}", describe(value)


def variables():
    """Reads the array of the C library, because `os.environ` hides a name that occurs twice."""
    array = ctypes.POINTER(ctypes.c_char_p).in_dll(ctypes.CDLL(None), "environ")
    seen = set()
    for entry in itertools.takewhile(bool, array):
        name, _, value = os.fsdecode(entry).partition("=")
        if name in seen:
            yield f"duplicate variable {name}", value
        elif os.environ.get(name) != value:
            yield f"variable unknown to Python {name}", value
        seen.add(name)

    for name, value in os.environ.items():
        # Each shell sets these for itself.
        if name not in ("_", "SHLVL"):
            yield f"variable {name}", value


def signals():
    yield "blocked signals", sorted(signal.pthread_sigmask(signal.SIG_BLOCK, []))
    yield "wakeup descriptor", signal.set_wakeup_fd(-1)
    yield "alarm", signal.getitimer(signal.ITIMER_REAL)
    for number in signal.Signals:
        handler = signal.getsignal(number)
        yield f"handler {number.name}", describe(handler) if callable(handler) else handler


def descriptors():
    for name in os.listdir("/proc/self/fd"):
        # The descriptor of the listing is closed by now.
        if os.path.exists(f"/proc/self/fd/{name}"):
            fd = int(name)
            kind = "inheritable" if os.get_inheritable(fd) else "private"
            file_type = stat.filemode(os.fstat(fd).st_mode)[0]
            yield f"{kind} descriptor {fd}", [file_type, os.get_blocking(fd)]


def streams():
    for name in ("stdin", "stdout", "stderr"):
        stream = getattr(sys, name)
        yield f"{name} is original", stream is getattr(sys, f"__{name}__")
        yield f"{name} file", [stream.name, stream.mode, stream.seekable(), stream.isatty()]
        yield f"{name} encoding", [stream.encoding, stream.errors]
        yield f"{name} buffering", [stream.line_buffering, stream.write_through]
    yield "input", sys.stdin.read()


def kernel():
    lines = Path("/proc/self/status").read_text().splitlines()
    status = dict(line.split(":", 1) for line in lines)
    for field in STATUS_FIELDS.split():
        yield f"status {field}", status[field].strip()
    yield "has tracer", int(status["TracerPid"]) != 0
    yield "priority", [os.nice(0), os.sched_getscheduler(0)]
    yield "OOM score", Path("/proc/self/oom_score_adj").read_text()
    for name in dir(resource):
        if name.startswith("RLIMIT_"):
            yield f"limit {name}", resource.getrlimit(getattr(resource, name))


def imports():
    own_paths = [path for path in sys.path if not Path(path, "dagmar").is_dir()]
    yield "search path", own_paths
    yield "search path type", describe(sys.path)
    yield "search path has the SDK", own_paths != sys.path
    yield "meta path", [describe(finder) for finder in sys.meta_path]
    yield "path hooks", [describe(hook) for hook in sys.path_hooks]
    yield "directory finder", repr(type(sys.path_importer_cache[sys.path[0]]))
    yield "own loader", describe(globals()["__loader__"])
    yield "own file", __file__
    yield "bytecode", [sys.dont_write_bytecode, sys.pycache_prefix]
    for name in MODULES_AT_START - {__name__, "__main__"}:
        kind = "standard module" if name in sys.stdlib_module_names else "module"
        yield f"{kind} {name}", "loaded"


def interpreter():
    yield "program name", sys.argv[0]
    yield "arguments", [describe(sys.argv), *sys.argv[1:]]
    yield "main module", sys.modules["__main__"].__file__
    yield "interpreter", [sys.prefix, os.path.realpath(sys.executable), list(sys.flags)]
    yield "profilers", [describe(sys.gettrace()), describe(sys.getprofile())]
    yield "recursion limit", sys.getrecursionlimit()
    yield "garbage collector", [gc.isenabled(), gc.get_threshold()]
    yield "threads", [thread.name for thread in threading.enumerate()]
    yield "start method", multiprocessing.get_start_method(allow_none=True)
    yield "logging", [logging.root.level, len(logging.root.handlers)]
    yield "warning filters", repr(warnings.filters)
    yield "locale", [locale.setlocale(locale.LC_ALL), sys.getfilesystemencoding(), time.tzname]
    yield "temporary directory", tempfile.gettempdir()


def thread_counts():
    # `nproc` reads OMP_NUM_THREADS as native libraries do.
    yield "thread count", subprocess.check_output(["nproc"], text=True)


def main():
    facts = {}
    for probe in (descriptors, signals, streams, kernel, variables, imports, interpreter):
        facts.update(probe())
    facts.update(thread_counts())
    facts.update(functions())
    print(json.dumps(facts, indent=0).replace(os.getcwd(), "PROJECT"))


if __name__ == "__main__":
    main()
