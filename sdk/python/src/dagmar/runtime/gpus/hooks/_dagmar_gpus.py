"""Keeps PyTorch and TensorFlow within a share of a GPU, and notices a step that misses a GPU.

Neither has a variable for the share that all versions accept, so each is adapted when it is
imported. `worker/agent/src/executor/gpus/frameworks.rs` sets the variables that this module reads.
"""

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from types import FrameType
    from typing import Any

_FRACTION = "DAGMAR_GPU_MEMORY_FRACTION"
_HIDDEN = "DAGMAR_GPUS_HIDDEN"
_TORCH_SETTINGS = ("PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF")
#: The modules through which a program asks PyTorch for a GPU.
_TORCH_QUERIES = ("torch.cuda", "torch.accelerator")
_MISSED_GPU = (
    "dagmar: this step has looked for a GPU, and sees none of its worker's because it requests"
    " none; to use one, add `gpus=1`"
)


def install() -> None:
    """Adapts the frameworks that are imported already, and the others when they are."""
    hooks: dict[str, Callable[[Any], None]] = {}
    if _FRACTION in os.environ:
        hooks["torch.cuda"] = _limit_torch
        hooks["tensorflow.python.eager.context"] = _limit_tensorflow
    elif _HIDDEN in os.environ:
        hooks["torch.cuda"] = _watch_torch

    # A Python function finds the hooks of `sitecustomize`, unless it was forked.
    if not hooks or any(hasattr(finder, "gpu_hooks") for finder in sys.meta_path):
        return
    for name, hook in hooks.items():
        if name in sys.modules:
            hook(sys.modules[name])
    sys.meta_path.insert(0, _AfterImport(hooks))


class _AfterImport:
    """Lets the other finders find a module, and calls its hook once it has been executed."""

    def __init__(self, hooks: "dict[str, Callable[[Any], None]]") -> None:
        self.gpu_hooks = hooks

    def find_spec(self, name: str, path: "Any" = None, target: "Any" = None) -> "Any":
        if name not in self.gpu_hooks:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            spec = finder.find_spec(name, path, target) if hasattr(finder, "find_spec") else None
            if spec is not None:
                self._extend(spec.loader, name)
                return spec
        return None

    def _extend(self, loader: "Any", name: str) -> None:
        execute = loader.exec_module

        def execute_and_adapt(module: "Any") -> None:
            execute(module)
            if module.__name__ == name:
                self.gpu_hooks[name](module)

        loader.exec_module = execute_and_adapt


def _limit_torch(cuda: "Any") -> None:
    def limit() -> None:
        settings = ",".join(os.environ.get(name, "") for name in _TORCH_SETTINGS)
        if _FRACTION in os.environ and "per_process_memory_fraction" not in settings:
            cuda.set_per_process_memory_fraction(float(os.environ[_FRACTION]))

    # This waits until the program starts CUDA, and precedes any such call of its own.
    cuda._lazy_call(limit)


def _limit_tensorflow(context: "Any") -> None:
    # The public way, a logical device, would make a program's `set_memory_growth` fail.
    compute_options = context.Context._compute_gpu_options
    fraction = float(os.environ[_FRACTION])

    def compute_limited_options(self: object) -> "Any":
        options = compute_options(self)
        options.per_process_gpu_memory_fraction = fraction
        return options

    context.Context._compute_gpu_options = compute_limited_options


def _watch_torch(cuda: "Any") -> None:
    # `is_available` and `device_count` call this. They themselves must stay as they are, since
    # `torch.compile` knows them by their identity.
    is_compiled = getattr(cuda, "_is_compiled", None)
    if is_compiled is None:
        return

    def report_query() -> "Any":
        if _is_asked_by_program(sys._getframe(1)):
            cuda._is_compiled = is_compiled
            _report_missed_gpu()
        return is_compiled()

    cuda._is_compiled = report_query


def _is_asked_by_program(frame: "FrameType | None") -> bool:
    """PyTorch asks for purposes of its own, and so do packages while they are imported."""
    while frame and frame.f_globals.get("__name__") in _TORCH_QUERIES:
        frame = frame.f_back
    if frame and frame.f_globals.get("__name__", "").partition(".")[0] == "torch":
        return False
    while frame:
        is_import = frame.f_code.co_name == "<module>" and frame.f_globals.get("__package__")
        if is_import and "-packages" + os.sep in frame.f_code.co_filename:
            return frame.f_globals.get("__name__") == "__main__"
        frame = frame.f_back
    return True


def _report_missed_gpu() -> None:
    try:
        print(_MISSED_GPU, file=sys.stderr, flush=True)
        with open(os.environ["DAGMAR_OUTPUT"], "a", encoding="utf-8") as output:
            output.write("\n\x1emissed gpu=true\n")
    except (KeyError, OSError, ValueError):
        # Advice must not fail a step.
        pass
