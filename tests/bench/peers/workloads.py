"""The workloads: their sizes and correct results."""

from collections.abc import Callable
from dataclasses import dataclass

# The last step of `edit` returns a constant, which the runner changes in the source.
ORIGINAL_CONSTANT = 1000
EDITED_CONSTANT = 11_000
# The variant with Dagmar's `reuse=False`, which is always measured beside the default.
NO_REUSE = "no-reuse"


@dataclass(frozen=True)
class Workload:
    size: int
    expected_result: Callable[[int], int]
    # The time includes the startup of the program and the engine.
    cold: bool = False
    # Multiplies the time limit of a measurement.
    timeout_factor: int = 1
    # Large packages, which are installed only if the workload is measured.
    pip_packages: tuple[str, ...] = ()


def sum_below(n: int) -> int:
    return n * (n - 1) // 2


WORKLOADS = {
    "hello": Workload(3, lambda n: n, cold=True),
    "fan": Workload(2000, lambda n: sum_below(n + 1)),
    "ml-map": Workload(100, lambda n: sum_below(n + 1)),
    "lightning": Workload(
        1000, lambda n: n, cold=True, pip_packages=("lightning==2.6.6", "torch==2.16.0")
    ),
    "chain": Workload(200, lambda n: n),
    "model": Workload(200, lambda n: 2 * sum_below(n)),
    "frame": Workload(400, lambda n: 4 * sum_below(n * 125_000)),
    "files": Workload(400, sum_below),
    "files-many": Workload(20_000, sum_below),
    "files-map": Workload(400, sum_below),
    "edit": Workload(50, lambda n: n + ORIGINAL_CONSTANT, cold=True),
    "runs": Workload(200, lambda n: 2 * sum_below(n + 1)),
    "awaits": Workload(200, lambda n: n),
    "stream": Workload(1000, lambda n: sum_below(n) + 3 * n),
    "inference": Workload(200, sum_below),
    "slow-calls": Workload(2000, lambda n: sum_below(n + 1)),
    "long-stream": Workload(100_000, lambda n: sum_below(n + 1), timeout_factor=10),
}


@dataclass(frozen=True)
class Case:
    """One engine's implementation of a workload."""

    # `WORKLOAD` for the natural implementation, or `WORKLOAD/VARIANT` for an alternative.
    name: str
    # A smaller size, if the full size would take too long. The time is then extrapolated.
    reduced_size: int | None = None

    @property
    def workload(self) -> str:
        return self.name.partition("/")[0]

    @property
    def variant(self) -> str:
        return self.name.partition("/")[2]

    def full_size(self, scale: float) -> int:
        size = WORKLOADS[self.workload].size
        return size if self.workload == "hello" else max(4, round(size * scale))

    def size(self, scale: float) -> int:
        if self.reduced_size is None:
            return self.full_size(scale)
        scaled = max(3, round(self.reduced_size * scale))
        return min(self.full_size(scale), self.reduced_size, scaled)
