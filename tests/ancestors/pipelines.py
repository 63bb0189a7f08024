"""The pipelines that Magnus and runnable ship, run here and on a cluster, with equal results.

    git clone https://github.com/AstraZeneca/runnable
    dagmar dev --workers 2 --detach --data cluster
    eval "$(dagmar dev env --data cluster)"
    python tests/ancestors/pipelines.py runnable [PART OF A PATH …]

Run it with an interpreter that has the packages of the examples, with `sdk/python/src` in PYTHONPATH,
and with the program in DAGMAR_BIN.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

DAGMAR = os.environ.get("DAGMAR_BIN", "dagmar")
SECONDS_MAX = 300

#: Pipelines that want a directory which an earlier step has made. On a cluster, each step has a
#: directory of its own, and gets the files that earlier steps have put.
IN_PLACE = {"examples/catalog.yaml", "examples/retry-fail.yaml"}

#: Files of parameters that the descriptions of pipelines do not name.
PARAMETERS = {"examples/parameters_flow.yaml": ["parameters_initial.yaml"]}

#: Variables that the examples expect.
VARIABLES = {"RUNNABLE_PRM_envvar": "from env", "MAGNUS_PRM_envvar": "from env"}


def main(clone: Path, parts: "list[str]") -> int:
    address = os.environ.pop("DAGMAR_ADDR")
    different = 0
    for pipeline in sorted((clone / "examples").rglob("*.yaml")):
        name = str(pipeline.relative_to(clone))
        if not re.search("^dag:", pipeline.read_text(), re.MULTILINE):
            continue
        if parts and not any(part in name for part in parts):
            continue
        local, remote = run(clone, name), run(clone, name, "--on", address)
        if local != remote and name in IN_PLACE:
            print(f"{name:60} {local[0]:10} needs one directory; there: {remote[0]}", flush=True)
            continue
        is_equal = local == remote
        different += not is_equal
        print(f"{name:60} {local[0]:10} {'equal' if is_equal else 'DIFFERENT'}", flush=True)
        if not is_equal:
            print(f"  here:  {local}\n  there: {remote}")
    return 1 if different else 0


def run(clone: Path, name: str, *options: str):
    """Returns the end of a run: its status, its parameters, and its steps with their states."""
    with tempfile.TemporaryDirectory() as directory:
        copy = Path(directory, clone.name)
        # A cluster would install the ancestor's lockfile, without the extras that the examples need.
        shutil.copytree(clone, copy, ignore=shutil.ignore_patterns(".git", "uv.lock"))
        # The description of a pipeline says which parameters it wants.
        named = re.findall(r"-p (\S+\.yaml)", (copy / name).read_text()) + PARAMETERS.get(name, [])
        files = [file for one in named for file in (one, f"examples/{one}")]
        files = [file for file in files if (copy / file).exists()]
        parameters = [word for file in files[:1] for word in ("-p", file)]
        argv = [DAGMAR, "run", "-q", "-o", "json", *options, *parameters, name]
        python = Path(sys.executable).parent
        path = f"{python}{os.pathsep}{os.environ['PATH']}"
        result = subprocess.run(
            argv,
            cwd=copy,
            env={**os.environ, **VARIABLES, "PATH": path},
            capture_output=True,
            text=True,
            timeout=SECONDS_MAX,
        )
        try:
            log = json.loads(result.stdout)
        except ValueError:
            return "no run", result.stdout + result.stderr
    return log.get("status", "refused"), log.get("parameters"), dict(states(log)), log.get("error")


def states(log):
    """Every step by its path, with its state and the reason for it."""
    for name, step in log.get("steps", {}).items():
        yield name, (step["status"], step.get("message"))
        for branch in step["branches"].values():
            yield from states(branch)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]).resolve(), sys.argv[2:]))
