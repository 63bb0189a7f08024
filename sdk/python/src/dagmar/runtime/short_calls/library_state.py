"""Tells whether the project has changed a setting of a library, or left a resource in the process.

What a library does while it is imported does not count, since a new process would do the same.
"""

from __future__ import annotations

import _signal
import _thread
import atexit
import gc
import os
import sys
import time
from collections.abc import Callable
from contextvars import copy_context
from typing import Any

from dagmar.runtime import libraries, open_files
from dagmar.runtime.cancellation import on_stop_signal
from dagmar.runtime.short_calls.project_state import ProjectModules

_bootstrap: Any = sys.modules["_frozen_importlib"]

#: The value of each fact. A library that is not imported has none.
Facts = dict[str, object]


class LibraryState:
    """Watches the imports while it is entered."""

    def __init__(self, project: ProjectModules) -> None:
        self._project = project
        self._thread = _thread.get_ident()
        #: The values that each fact may have. An import adds one, and `catch_warnings` around that
        #: import brings back the one before.
        self._allowed = {name: [value] for name, value in _read_facts().items()}
        #: The running imports, each with the facts before it, or None within a library's import.
        self._imports: list[tuple[str, Facts | None, float]] = []
        #: The global generators that the project's import has not touched.
        self._unseeded = set(_GENERATORS)
        self._used_generators: list[str] = []
        self._start_method: str | None = None
        #: How long the calls have spent on importing libraries.
        self.import_seconds = 0.0

    def __enter__(self) -> LibraryState:
        # Python enters one of these around each import. Unlike a wrapper of `__import__`, it adds
        # no frame, which tracebacks and the `stacklevel` of warnings would show.
        self._original_lock = _bootstrap._ModuleLockManager
        state = self

        class WatchedLock(_bootstrap._ModuleLockManager):  # type: ignore[misc]
            def __enter__(self) -> None:
                super().__enter__()
                is_new = self._name not in sys.modules
                self._is_watched = is_new and _thread.get_ident() == state._thread
                if self._is_watched:
                    state._begin_import(self._name)

            def __exit__(self, *arguments: object) -> None:
                super().__exit__(*arguments)
                if self._is_watched:
                    state._end_import()

        _bootstrap._ModuleLockManager = WatchedLock
        return self

    def __exit__(self, *_: object) -> None:
        _bootstrap._ModuleLockManager = self._original_lock

    def is_importing(self) -> bool:
        return any(self._is_library(name) for name, _, _ in self._imports)

    def end_project_import(self) -> None:
        """Each call starts with the settings of the import, but must end its resources."""
        self.import_seconds = 0.0
        if multiprocessing := sys.modules.get("multiprocessing"):
            self._start_method = multiprocessing.get_start_method(allow_none=True)
        for name, value in _read_facts().items():
            if name not in _RESOURCES:
                if not self._is_allowed(name, value):
                    # It may have got a fixed seed or the time, so no other seed would be right.
                    self._unseeded.discard(name)
                self._allowed[name] = [value]

    def is_unchanged(self) -> bool:
        facts = _read_facts()
        changed = [name for name, value in facts.items() if not self._is_allowed(name, value)]
        self._used_generators = changed
        return self._unseeded.issuperset(changed)

    def prepare_next_call(self) -> None:
        for name in self._used_generators:
            read_state, reseed = _GENERATORS[name]
            reseed(sys.modules[name])
            self._allowed[name] = [read_state(sys.modules[name])]
        # Python then shows again the warnings that it has shown once.
        if warnings := sys.modules.get("warnings"):
            warnings._filters_mutated()
        # After `asyncio.run`, `get_event_loop` would raise instead of creating a loop.
        if loop_state := _loop_state():
            loop_state._set_called = False
        # It can be chosen only once, and joblib does so even if it starts no process.
        if multiprocessing := sys.modules.get("multiprocessing"):
            multiprocessing.set_start_method(self._start_method, force=True)

    def _begin_import(self, module: str) -> None:
        facts = None if self.is_importing() else _read_facts()
        self._imports.append((module, facts, time.monotonic()))

    def _end_import(self) -> None:
        module, before, started_at = self._imports.pop()
        if before is None or not self._is_library(module):
            return
        for name, value in _read_facts().items():
            if name in _GENERATORS and name in before:
                if value != before[name]:
                    # A later call would not repeat the import, and so get other numbers for a seed.
                    self._unseeded.discard(name)
                continue
            # A change from before the import must not become a part of what is allowed.
            is_intact = name not in before or self._is_allowed(name, before[name])
            if is_intact and not self._is_allowed(name, value):
                self._allowed.setdefault(name, []).append(value)
        if not self._imports:
            self.import_seconds += time.monotonic() - started_at

    def _is_library(self, module: str) -> bool:
        return module in sys.modules and not self._project.contains(module)

    def _is_allowed(self, name: str, value: object) -> bool:
        try:
            return value in self._allowed.get(name, ())
        except Exception:
            # It contains an array.
            return False


def _read_facts() -> Facts:
    facts: Facts = {name: read() for name, read in _RESOURCES.items()}
    for name, read_module in _OF_MODULES.items():
        if name in sys.modules:
            try:
                facts[name] = read_module(sys.modules[name])
            except Exception:
                # This version of the library is too different to tell.
                facts[name] = object()
    return facts


def _has_children() -> bool:
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def _exit_handlers() -> object:
    finalize = getattr(sys.modules.get("weakref"), "finalize", None)
    if finalize is None:
        return atexit._ncallbacks()
    # It keeps one handler for all finalizers, also when none is left.
    finalizers = sum(entry.atexit for entry in list(finalize._registry.values()))
    return atexit._ncallbacks() - finalize._registered_with_atexit + finalizers


def _signal_handlers() -> object:
    handlers = map(_signal.getsignal, range(1, 32))
    return [_signal.SIG_DFL if handler is on_stop_signal else handler for handler in handlers]


def _figures() -> object:
    helpers: Any = sys.modules.get("matplotlib._pylab_helpers")
    return len(helpers.Gcf.figs) if hasattr(helpers, "Gcf") else 0


def _tracked_run() -> object:
    fluent: Any = sys.modules.get("mlflow.tracking.fluent")
    return fluent.active_run() if hasattr(fluent, "active_run") else None


def _interpreter(_: object) -> object:
    umask = os.umask(0o077)
    os.umask(umask)
    paths = list(sys.path), list(sys.argv)
    hooks = sys.excepthook, sys.gettrace(), sys.getprofile(), sys.stdin
    return paths, hooks, sys.getrecursionlimit(), gc.isenabled(), umask


def _context_variables(_: object) -> object:
    # The mutable context of `decimal` is created on first use.
    ignored = ("dagmar_", "current_context", "decimal_context")
    items = copy_context().items()
    return {variable: value for variable, value in items if not variable.name.startswith(ignored)}


def _loop_state() -> Any:
    """Where asyncio keeps the event loop of this thread; None until it has been used."""
    policy = getattr(sys.modules.get("asyncio.events"), "_event_loop_policy", None)
    return getattr(policy, "_local", None)


def _hydra(singleton: Any) -> object:
    instances = singleton.Singleton._instances.values()
    return any(vars(instance).get("hydra") for instance in instances)


def _logging(logging: Any) -> object:
    configured: list[object] = [logging.root.manager.disable, logging.getLogRecordFactory()]
    for logger in [logging.root, *logging.root.manager.loggerDict.values()]:
        if not isinstance(logger, logging.Logger):
            continue
        is_muted = logger.disabled or not logger.propagate
        if logger.level or logger.handlers or logger.filters or is_muted:
            handlers = [(handler, handler.level, handler.formatter) for handler in logger.handlers]
            configured.append((logger, logger.level, handlers, logger.filters[:], is_muted))
    return configured


def _decimal(decimal: Any) -> object:
    context = decimal.getcontext()
    return context.prec, context.rounding, context.Emin, context.Emax, dict(context.traps)


def _matplotlib(matplotlib: Any) -> object:
    # The first figure chooses the backend.
    return repr([item for item in dict.items(matplotlib.rcParams) if item[0] != "backend"])


def _torch(torch: Any) -> object:
    return (
        torch.get_default_dtype(),
        torch.is_grad_enabled(),
        torch.get_num_threads(),
        torch.get_num_interop_threads(),
        torch.are_deterministic_algorithms_enabled(),
        torch.get_float32_matmul_precision(),
        # The default device is such a mode.
        torch._C._len_torch_function_stack(),
    )


def _numpy_generator(random: Any) -> object:
    _, key, *position = random.get_state()
    return key.tobytes(), position


#: What a process of its own would end or complete at its exit, also if the import has created it.
_RESOURCES: dict[str, Callable[[], object]] = {
    "threads": _thread._count,
    "children": _has_children,
    "writable files": open_files.writable_descriptors,
    "exit handlers": _exit_handlers,
    # It can have buffers, exit handlers and globals of its own.
    "native code": libraries.native_code_size,
    "signal handlers": _signal_handlers,
    "figures": _figures,
    "tracked run": _tracked_run,
}

#: By module: how to read the state of its global generator, and how to give it a new seed.
_GENERATORS: dict[str, tuple[Callable[[Any], object], Callable[[Any], object]]] = {
    "random": (lambda random: random.getstate(), lambda random: random.seed()),
    "numpy.random": (_numpy_generator, lambda random: random.seed()),
    "torch.random": (
        lambda random: random.get_rng_state().tolist(),
        lambda random: random.default_generator.seed(),
    ),
}

_OF_MODULES: dict[str, Callable[[Any], object]] = {
    "sys": _interpreter,
    "contextvars": _context_variables,
    "_locale": lambda locale: locale.setlocale(locale.LC_ALL),
    "logging": _logging,
    "warnings": lambda warnings: (warnings.filters[:], warnings.showwarning),
    "decimal": _decimal,
    "asyncio.events": lambda _: getattr(_loop_state(), "_loop", None),
    "boto3": lambda boto3: boto3.DEFAULT_SESSION,
    # Native code hides the tables of DuckDB's default connection, and OpenCV's random generator.
    "duckdb": lambda _: object(),
    "cv2": lambda _: object(),
    "hydra.core.singleton": _hydra,
    "omegaconf.basecontainer": lambda base: dict(base.BaseContainer._resolvers),
    "numpy": lambda numpy: (numpy.geterr(), numpy.get_printoptions()),
    "pandas": lambda pandas: repr(pandas._config.config._global_config),
    "matplotlib": _matplotlib,
    "sklearn": lambda sklearn: sklearn.get_config(),
    "torch": _torch,
    "jax": lambda jax: dict(jax.config.values),
    **{module: read_state for module, (read_state, _) in _GENERATORS.items()},
}
