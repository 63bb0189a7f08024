"""The engines under test: pinned versions, settings, and the cases that each one implements."""

from collections.abc import Callable
from dataclasses import dataclass, field

import servers
from servers import Env, Launcher
from workloads import Case

# The packages that the steps import, which every environment has.
LIBRARIES = ["numpy==2.4.6", "pandas==3.1.2", "scikit-learn==1.9.1", "scipy==1.17.1"]


@dataclass(frozen=True)
class Engine:
    title: str
    # The name of its directory in `programs`, and of its virtual environment.
    program: str
    cases: list[Case]
    pip_packages: list[str] = field(default_factory=list)
    conda_packages: list[str] = field(default_factory=list)
    start_server: Callable[[Launcher], Env] | None = None
    env: Env = field(default_factory=dict)


def cases(*names: str) -> list[Case]:
    return [Case(name) for name in names]


COMMON_CASES = [
    *cases("hello", "fan", "ml-map", "chain", "model", "frame"),
    *cases("files", "files-many", "files-map"),
]

DAGMAR_CASES = [
    *COMMON_CASES,
    *cases("lightning", "edit", "awaits", "stream", "inference", "slow-calls", "long-stream"),
    *cases("hello/no-reuse", "fan/no-reuse", "ml-map/no-reuse", "chain/no-reuse"),
    *cases("files-map/no-reuse", "awaits/no-reuse", "stream/no-reuse", "fan/reuse"),
]

ENGINES = {
    "dagmar": Engine(
        title="Dagmar, local",
        program="dagmar",
        cases=[*DAGMAR_CASES, *cases("files/shared", "files-many/shared")],
    ),
    "dagmar-cluster": Engine(
        title="Dagmar, cluster",
        program="dagmar",
        cases=[
            *DAGMAR_CASES,
            Case("runs"),
            Case("runs/sdk", reduced_size=30),
        ],
        start_server=servers.dagmar,
    ),
    "prefect": Engine(
        title="Prefect",
        program="prefect",
        pip_packages=["prefect==3.9.8"],
        cases=[
            Case("hello"),
            Case("fan", reduced_size=400),
            Case("ml-map"),
            *cases("chain", "model", "frame", "files", "files-many"),
            Case("files-map", reduced_size=200),
            Case("edit"),
            Case("runs", reduced_size=25),
            Case("runs/served", reduced_size=2),
            Case("awaits"),
        ],
        start_server=servers.prefect,
        env={
            "PREFECT_CLOUD_ENABLE_ORCHESTRATION_TELEMETRY": "false",
            "PREFECT_LOGGING_LEVEL": "WARNING",
            "PREFECT_RUNNER_POLL_FREQUENCY": "1",
            "PREFECT_SERVER_ANALYTICS_ENABLED": "false",
        },
    ),
    "dagster": Engine(
        title="Dagster",
        program="dagster",
        pip_packages=["dagster==1.13.35"],
        cases=[
            Case("hello"),
            Case("fan", reduced_size=60),
            Case("ml-map"),
            Case("chain", reduced_size=60),
            Case("model", reduced_size=60),
            *cases("frame", "files", "files-many"),
            Case("files-map", reduced_size=60),
        ],
        env={"DAGSTER_DISABLE_TELEMETRY": "1"},
    ),
    "metaflow": Engine(
        title="Metaflow",
        program="metaflow",
        pip_packages=["metaflow==2.19.41"],
        cases=[
            Case("hello"),
            Case("fan", reduced_size=24),
            Case("ml-map", reduced_size=12),
            Case("chain", reduced_size=12),
            Case("model", reduced_size=6),
            Case("frame", reduced_size=100),
            *cases("files", "files-many"),
            Case("files-map", reduced_size=24),
            Case("model/batch"),
        ],
    ),
    "snakemake": Engine(
        title="Snakemake",
        program="snakemake",
        pip_packages=["snakemake==9.27.2"],
        cases=[
            Case("hello"),
            Case("fan", reduced_size=400),
            Case("ml-map"),
            *cases("chain", "model", "frame", "files", "files-many", "files-map", "edit"),
        ],
    ),
    "temporal": Engine(
        title="Temporal",
        program="temporal",
        pip_packages=["temporalio==1.38.0"],
        conda_packages=["temporalio-cli==1.7.0"],
        cases=[
            Case("hello"),
            Case("fan", reduced_size=400),
            Case("ml-map"),
            Case("chain", reduced_size=100),
            Case("runs", reduced_size=100),
            Case("runs/local", reduced_size=100),
            Case("awaits", reduced_size=100),
        ],
        start_server=servers.temporal,
    ),
    "ray": Engine(
        title="Ray",
        program="ray",
        pip_packages=["ray[data]==2.61.0"],
        cases=[*COMMON_CASES, *cases("awaits", "stream", "inference")],
        env={
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # Binds to loopback.
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_raylet_start_wait_time_s": "120",
        },
    ),
    "dask": Engine(
        title="Dask",
        program="dask",
        pip_packages=["dask==2026.11.0", "distributed==2026.11.0"],
        cases=COMMON_CASES,
    ),
    "floor": Engine(
        title="No engine",
        program="floor",
        cases=[
            *COMMON_CASES,
            *cases("lightning", "slow-calls", "fan/fork", "files/cp", "files-many/cp"),
        ],
    ),
}
