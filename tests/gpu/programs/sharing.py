import os
import time
from pathlib import Path

import dagmar as dg
import torch


def allocate(fraction: float) -> torch.Tensor:
    total = torch.cuda.get_device_properties(0).total_memory
    return torch.empty(int(total * fraction), dtype=torch.uint8, device="cuda")


@dg.task(gpus=1)
def work(item: int) -> list[float]:
    started = time.time()
    # Two of these do not fit, so this also fails if the previous step still has its memory.
    allocate(0.6).zero_()
    time.sleep(1)
    return [started, time.time()]


@dg.pipeline
def whole() -> list[list[float]]:
    return work.map([0, 1])


@dg.task(gpus=0.5, timeout="1m")
def meet(item: int, marks: Path) -> str:
    tensor = allocate(0.3)
    (marks / str(item)).touch()
    while len(list(marks.iterdir())) < 2:
        time.sleep(0.1)
    return f"GPU-{torch.cuda.get_device_properties(tensor.device).uuid}"


@dg.pipeline
def halves(marks: Path) -> list[str]:
    return meet.map([0, 1], marks=marks)


@dg.task(gpus=1)
def spin(marks: Path) -> None:
    tensor = allocate(0.2)
    (marks / "started").touch()
    while True:
        tensor.add_(1)[0].item()


@dg.pipeline
def spin_until_timeout(marks: Path) -> None:
    spin.options(timeout="15s")(marks)


@dg.task(gpus=0.25, idempotent=False)
def greedy() -> int:
    return allocate(0.5).numel()


@dg.task(gpus=0.125)
def growing() -> int:
    allocate(0.3)
    return int(os.environ["DAGMAR_ATTEMPT"])


@dg.task(gpus=1, timeout="1m")
def small() -> int:
    return allocate(0.1).numel()


@dg.pipeline
def small_step() -> int:
    return small()
