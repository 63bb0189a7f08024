"""The examples that Magnus and runnable ship for Python, with another import and nothing else.

    git clone https://github.com/AstraZeneca/runnable
    python tests/ancestors/examples.py runnable [PART OF A PATH …]

Run it with an interpreter that has the packages of the examples, with `sdk/python/src` in PYTHONPATH,
and with the program in DAGMAR_BIN. The folder is the clone; its name is that of the ancestor.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

#: Examples that are meant to fail, and the step that does.
FAILING = {
    "02-sequential/default_fail.py": "step 2",
    "02-sequential/on_failure_fail.py": "step_1",
    "06-parallel/parallel_branch_fail.py": "parallel_step.branch2.hello python",
    "07-map/map_fail.py": "map_state[0].execute_python",
    # These want a variable that is only set for the retry.
    "09-retry/conditional.py": "conditional.heads.check_envvar",
    "09-retry/linear.py": "check_envvar_task",
    "09-retry/map.py": "map_state[0].execute_python",
    "09-retry/parallel.py": "parallel_step.branch1.hello python",
    "09-retry/parameter_handling.py": "increment_parameter_task",
    "09-retry/simple_task.py": "check_envvar_task",
}

#: Variables that the examples expect.
VARIABLES = {
    "RUNNABLE_PRM_envvar": "from env",
    "FIX_RANDOM_TOSS": "heads",
    "secret": "secret_value",
}

#: Examples that cannot run, and why.
UNSUPPORTED = {
    "executors/step_overrides_container.py": "its image has to be built first",
    "fastapi_llm/main.py": "it is a server, which does not end",
    "parameters_api.py": "its function `examples.parameters.set_and_get` does not exist",
    "python-tasks-argo.py": "its configuration selects Argo",
}
SECONDS_MAX = 300


def main(clone: Path, parts: "list[str]") -> int:
    failures = 0
    with tempfile.TemporaryDirectory() as directory:
        copy = Path(directory, clone.name)
        shutil.copytree(clone / "examples", copy / "examples")
        for program in programs(copy) or sys.exit(f"{clone} has no examples in Python"):
            name = str(program.relative_to(copy / "examples"))
            if parts and not any(part in name for part in parts):
                continue
            if name in UNSUPPORTED:
                print(f"{name:50} not tried: {UNSUPPORTED[name]}")
                continue
            outcome = run(copy, program, FAILING.get(name, ""))
            failures += outcome.startswith("WRONG")
            print(f"{name:50} {outcome}", flush=True)
    return 1 if failures else 0


def programs(copy: Path) -> "list[Path]":
    """The examples that run a pipeline, once they import Dagmar instead of its ancestor."""
    found = []
    for path in sorted((copy / "examples").rglob("*.py")):
        text = path.read_text()
        new = re.sub(r"\b(from|import) (magnus|runnable)\b", r"\1 dagmar", text)
        path.write_text(new)
        if new != text and "__main__" in new:
            found.append(path)
    return found


def run(copy: Path, program: Path, failing: str) -> str:
    path = os.pathsep.join([os.environ.get("PYTHONPATH", ""), str(copy)])
    environment = {**os.environ, **VARIABLES, "PYTHONPATH": path}
    argv = [sys.executable, str(program.relative_to(copy))]
    try:
        result = subprocess.run(
            argv, cwd=copy, env=environment, capture_output=True, text=True, timeout=SECONDS_MAX
        )
    except subprocess.TimeoutExpired:
        return "WRONG: it does not end"
    # The last message names the failed step, and continues with that step's error, indented.
    last = " ".join(re.split(r"\n(?=\S)", result.stderr.strip())[-1].split())
    if "No module named" in last:
        return f"not tried: {last}"
    if failing:
        return f"fails at `{failing}`, as meant" if f"`{failing}`" in last else f"WRONG: {last}"
    return "runs" if result.returncode == 0 else f"WRONG: {last}"


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]).resolve(), sys.argv[2:]))
