"""Real frameworks on CPUs, with a stand-in for the library that measures GPUs."""

import json
import shlex
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from harness import REPOSITORY

pytestmark = pytest.mark.heavy

FILES = {"sweep.py": "gpus-sweep", "inference.py": "gpus-inference", "shards.py": "gpus-loader"}

STEPS = """
import dagmar as dg, torch

@dg.task(gpus=0.25)
def limit():
    # Without a GPU, nothing starts CUDA, which would make the calls that wait for it.
    fractions = []
    torch.cuda.set_per_process_memory_fraction = fractions.append
    [call() for call, _ in torch.cuda._queued_calls if call.__name__ == "limit"]
    return fractions

@dg.pipeline
def limits():
    return limit()

@dg.task
def on_cpu():
    import transformers
    weight = torch.ones(1, requires_grad=True)
    weight.sum().backward()
    torch.optim.Adam([weight]).step()

@dg.task
def chooses():
    double = torch.compile(
        lambda x: x + torch.cuda.is_available(), fullgraph=True, backend="eager"
    )
    return double(torch.ones(1)).item() + torch.cuda.device_count()
"""


class Host:
    """A project, on a machine with one GPU of 80 GiB."""

    def __init__(self, user):
        self._user = user
        self.root = Path(tempfile.mkdtemp(prefix="gpus-", dir=user.home))
        outside = Path(shutil.copytree(REPOSITORY / "sdk/python/src", f"{self.root}-libraries"))
        source = REPOSITORY / "tests/gpu/stand_in/nvml.c"
        subprocess.run(
            ["cc", "-shared", "-fPIC", "-o", outside / "libnvidia-ml.so.1", source], check=True
        )
        (outside / "devices").write_text("GPU-ecosystem 50 Test\n")
        self.variables = {"PYTHONPATH": str(outside), "LD_LIBRARY_PATH": str(outside)}

        for path, name in FILES.items():
            text = subprocess.check_output([REPOSITORY / "tests/docs/block", name], text=True)
            (self.root / path).write_text(text)
        (self.root / "steps.py").write_text(STEPS)
        user.own(self.root)

    def run(self, script):
        return self._user.run(["sh", "-ec", script], self.root, self.variables)

    def evaluate(self, module, expression):
        script = f"import json, {module}; print(json.dumps({module}.{expression}))"
        return json.loads(self.run(f'OMP_NUM_THREADS=1 python -c "{script}"').splitlines()[-1])


@pytest.fixture(scope="module")
def local(user):
    return Host(user)


@pytest.fixture(scope="module")
def cluster(user):
    host = Host(user)
    data = f"--data {host.root}-cluster"
    exports = host.run(f"dagmar dev --detach {data} >&2; dagmar dev env {data}")
    host.variables |= dict(word.split("=", 1) for word in shlex.split(exports) if "=" in word)
    yield host
    host.run(f"dagmar dev stop {data}")


@pytest.fixture(params=["local", "cluster"])
def host(request):
    return request.getfixturevalue(request.param)


@pytest.mark.parametrize("target", ["sweep.sweep", "inference.classify", "shards.classify"])
def test_the_guide_gives_what_plain_python_gives(host, target):
    module, pipeline = target.split(".")
    by_hand = host.evaluate(module, f"{pipeline}()")
    assert host.evaluate(module, f"{pipeline}.run().result") == by_hand


def test_pytorch_is_told_its_share(host):
    assert host.evaluate("steps", "limits.run().result") == [0.2406]


def test_only_a_step_that_looks_for_a_gpu_is_told_to_request_one(cluster):
    assert "gpus=1" not in cluster.run("dagmar run steps.py:on_cpu 2>&1")
    assert "gpus=1" in cluster.run("dagmar run steps.py:chooses 2>&1")
