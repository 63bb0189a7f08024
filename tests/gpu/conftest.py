import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from harness import User
from project import Gpu, Project

REPOSITORY = Path(__file__).parents[2]

#: What a host may need to find its driver, and to select a device.
HOST_VARIABLES = ("LD_LIBRARY_PATH", "CUDA_HOME", "CUDA_VISIBLE_DEVICES")

_PRINT_UUIDS = """
import torch

for index in range(torch.cuda.device_count()):
    print(f"GPU-{torch.cuda.get_device_properties(index).uuid}")
"""


@pytest.fixture(scope="session")
def user() -> Iterator[User]:
    binary = Path(os.environ.get("DAGMAR_BIN", REPOSITORY / "target/debug/dagmar"))
    if not binary.is_file():
        pytest.exit(f"{binary} does not exist; run `cargo build`, or set DAGMAR_BIN")

    # The user may be unable to enter the repository.
    home = Path(tempfile.mkdtemp(prefix="gpu-"))
    try:
        shutil.copytree(REPOSITORY / "sdk/python/src/dagmar", home / "sdk/dagmar")
        user = User(home)
        shutil.copy(binary, home / "bin/dagmar")
        yield user
    finally:
        # Dagmar makes some directories read-only.
        subprocess.run(["chmod", "-R", "u+rwX", home], check=True)
        shutil.rmtree(home)


@pytest.fixture(scope="session")
def variables(user: User) -> dict[str, str]:
    inherited = {name: os.environ[name] for name in HOST_VARIABLES if name in os.environ}
    return inherited | {"PYTHONPATH": str(user.home / "sdk")}


@pytest.fixture(scope="session", autouse=True)
def gpu(user: User, variables: dict[str, str]) -> Gpu:
    process = user.attempt([sys.executable, "-c", _PRINT_UUIDS], user.home, variables)
    devices = process.stdout.splitlines()
    if not devices:
        pytest.exit(f"PyTorch finds no NVIDIA GPU with {sys.executable}\n{process.stderr}")
    if len(devices) > 1:
        pytest.exit("the tests need exactly one GPU; select it with CUDA_VISIBLE_DEVICES")
    return Gpu(devices[0])


@pytest.fixture(scope="session")
def cluster(user: User, variables: dict[str, str]) -> Iterator[dict[str, str]]:
    """The variables that select a cluster with one worker."""
    data = ["--data", "cluster"]
    # Only a test reads this variable, to see whether it reaches steps.
    user.run(["dagmar", "dev", "--detach", *data], user.home, variables | {"NCCL_DEBUG": "WARN"})
    try:
        exports = user.run(["dagmar", "dev", "env", *data], user.home, {})
        yield dict(word.split("=", 1) for word in shlex.split(exports) if "=" in word)
    finally:
        user.run(["dagmar", "dev", "stop", *data], user.home, {})


@pytest.fixture
def local(user: User, variables: dict[str, str]) -> Project:
    return Project(user, variables)


@pytest.fixture
def on_cluster(user: User, variables: dict[str, str], cluster: dict[str, str]) -> Project:
    return Project(user, variables | cluster)


@pytest.fixture(params=["local", "on_cluster"])
def project(request: pytest.FixtureRequest) -> Project:
    return request.getfixturevalue(request.param)


@pytest.fixture
def marks(user: User) -> Path:
    """A directory outside the project, in which steps signal to each other and to the test."""
    directory = Path(tempfile.mkdtemp(prefix="marks-", dir=user.home))
    user.own(directory)
    return directory


@pytest.fixture(scope="session")
def by_hand(user: User, variables: dict[str, str]) -> Callable[[str], Any]:
    """What a pipeline returns as plain Python. It runs once for all tests."""
    return cache(Project(user, variables).by_hand)
