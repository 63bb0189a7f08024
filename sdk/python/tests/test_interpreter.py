"""A step finds the interpreter as it is by hand, apart from the documented changes."""

from __future__ import annotations

import json
import sys

import pytest

from harness import Project

PROBE = """
    import importlib.metadata, linecache, subprocess, sys, types, warnings

    def is_ours(value):
        value = value.__func__ if isinstance(value, (staticmethod, classmethod)) else value
        if isinstance(value, types.FunctionType):
            return "dagmar" in value.__globals__.get("__name__", "")
        return "dagmar" in str(type(value).__module__)

    def patches():
        found = set()
        for name, module in list(sys.modules.items()):
            if "dagmar" not in name and name not in ("__main__", __name__):
                classes = [value for value in vars(module).values() if isinstance(value, type)]
                for owner in [module, *classes]:
                    found.update(key for key, value in vars(owner).items() if is_ours(value))
        print(*sorted(found))
"""


#: The methods of the class with which a process for short calls watches imports.
IMPORT_LOCK = "__enter__ __exit__"
REPLACED_WITH_TRACE = (
    "entry_points exists formatwarning get_code is_dir is_file is_symlink isdir isfile islink "
    "lexists makedirs search"
)


@pytest.mark.parametrize(("trace", "expected"), [(False, IMPORT_LOCK), (True, REPLACED_WITH_TRACE)])
def test_only_documented_functions_are_replaced(
    project: Project, trace: bool, expected: str
) -> None:
    project.write("probe.py", PROBE)
    step = {"command_type": "python", "command": "probe.patches", "trace": trace}
    project.run(json.dumps({"steps": {"probe": step}}))
    assert project.logs("probe").strip() == expected


@pytest.mark.parametrize("mode", ["prepend", "importlib"])
def test_pytest_runs_in_a_cached_step(project: Project, mode: str) -> None:
    project.write("model.py", "VALUE = 1")
    project.write("test_model.py", "import model\ndef test_value(): assert model.VALUE == 1")
    command = f"{sys.executable} -m pytest -p no:cacheprovider --import-mode {mode} test_model.py"
    pipeline = json.dumps({"steps": {"test": {"command": command, "cache": True}}})
    project.run(pipeline)
    assert "1 passed" in project.logs("test")

    project.write("model.py", "VALUE = 2")
    project.run(pipeline, run_id="edited", expect=1)
    assert "assert 2 == 1" in project.logs("test", "edited")
