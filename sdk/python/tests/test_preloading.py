"""Which imports a fork server does for its steps, and that the steps cannot tell."""

from __future__ import annotations

import json
import textwrap
from typing import Any

import pytest

from harness import TIMEOUT_SECONDS, Project, wait_until

#: Stands in for the listed packages, which `tests/ecosystem` runs, and for others.
PACKAGE = """
    import os, random
    random.random()
    os.environ.setdefault("CACHE", "default")
    PID = os.getpid()
    MODE = os.environ.get("MODE")
"""

#: Prints what `python -c` can print too, and then the packages that another process has imported.
REPORT = """
def report():
    import os, sys
    names = [name for name in ("pandas", "scipy", "other") if name in sys.modules]
    print([(name, sys.modules[name].MODE) for name in names])
    print(*(name for name in names if sys.modules[name].PID != os.getpid()))
"""


@pytest.fixture(autouse=True)
def _packages(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("pandas", "scipy", "other"):
        project.write(f"../site-packages/{name}.py", PACKAGE)
    project.write("../site-packages/sets_mode.py", "import os\nos.environ['MODE'] = 'set'")
    project.write("../site-packages/sets_own.py", "import os\nos.environ['OWN_ID'] = '1'")
    monkeypatch.setenv("PYTHONPATH", str(project.root.parent / "site-packages"))


def call(function: str = "flow.report", **keys: Any) -> dict[str, Any]:
    return {"command_type": "python", "command": function, **keys}


def pipeline(**steps: Any) -> str:
    return json.dumps({"steps": steps})


SET_MODE = "import os\nos.environ['MODE'] = 'set'\n"
DEFINES_MODE = "import os\nMODE = os.environ.setdefault('MODE', 'set')\n"
SHADOW = "import os\nPID, MODE = os.getpid(), 'own'\n"
#: Looks for an optional package, as transformers does.
PROBES = f"""{textwrap.dedent(PACKAGE)}
import importlib.util
MODE = importlib.util.find_spec("datasets") is not None
"""
STARTS_THREAD = """
import threading, time
threading.Thread(target=time.sleep, args=[1000], daemon=True).start()
"""

#: The top of the step's module, the other files, and the packages that the server imports.
PROGRAMS: dict[str, tuple[str, dict[str, str], str]] = {
    "listed": ('"""Text."""\nimport other, pandas\nfrom scipy import PID', {}, "pandas scipy"),
    "helpers": (
        "from first import f\nfrom package import second",
        {
            "first.py": "import pandas\nLIMIT = 1\nclass A:\n def f(self): print()\ndef f(): pass",
            "package/__init__.py": "__version__ = '1'",
            "package/second.py": "from . import third",
            "package/third.py": "import scipy",
        },
        "pandas scipy",
    ),
    "variable": (f"import pandas\n{SET_MODE}print('once')\nimport scipy", {}, "pandas"),
    "variable in a helper": (
        "import pandas, settings, scipy",
        {"settings.py": f"print('once')\n{SET_MODE}"},
        "pandas",
    ),
    "variable in a definition": ("import settings, pandas", {"settings.py": DEFINES_MODE}, ""),
    "seed before an import that draws": (
        "import random, package, pandas\nprint(random.random())",
        {
            "package/__init__.py": "__version__ = '1'\nfrom . import settings",
            "package/settings.py": "import random\nSEED = random.seed(1)",
        },
        "",
    ),
    "variable in a submodule of `__all__`": (
        "from package import *\nimport pandas",
        {"package/__init__.py": "__all__ = ['settings']", "package/settings.py": SET_MODE},
        "",
    ),
    "default of a preloaded package": (
        "import sets_mode, pandas\nimport os\nprint(os.environ['CACHE'])",
        {"../site-packages/sets_mode.py": f"{SET_MODE}os.environ.setdefault('CACHE', 'own')"},
        "",
    ),
    "variable in a package": ("import sets_mode, pandas", {}, ""),
    "own variable of a package": ("import sets_own, pandas", {}, "pandas"),
    "variable after the imports": ("import other, pandas, sets_mode", {}, "pandas"),
    "search path": (
        "import sys, pandas\nsys.path.insert(0, 'lib')\nprint('once')\nimport pandas, scipy",
        {"lib/pandas.py": SHADOW, "lib/scipy.py": SHADOW},
        "pandas",
    ),
    "search path in a definition": (
        "import settings, pandas",
        {"settings.py": "import sys\n_ = sys.path.insert(0, 'lib')", "lib/pandas.py": SHADOW},
        "",
    ),
    "folder that a package looks for": (
        "import pandas",
        {"../site-packages/pandas.py": PROBES, "datasets/train.csv": ""},
        "pandas",
    ),
    "folder that a package imports": (
        "import pandas\nfrom datasets import own\nprint(pandas.datasets.own is own)",
        {"../site-packages/pandas.py": f"{PROBES}import datasets", "datasets/own.py": ""},
        "pandas",
    ),
    "module in a folder that a package imports": (
        "import pandas",
        {
            "../site-packages/pandas.py": f"{PROBES}import datasets.own",
            "datasets/own.py": "print('once')",
        },
        "",
    ),
    "project package that a package looks for": (
        "import pandas",
        {"../site-packages/pandas.py": PROBES, "datasets/__init__.py": ""},
        "",
    ),
    "package that fails a check": (
        "import pandas, joblib, scipy\nfrom joblib import time",
        {"../site-packages/joblib.py": f"{STARTS_THREAD}print('once')"},
        "pandas scipy",
    ),
    "two packages that fail a check": (
        "import joblib, pandas, sklearn",
        {
            "../site-packages/joblib.py": "print('once')",
            "../site-packages/sklearn.py": STARTS_THREAD,
        },
        "pandas",
    ),
    "variable in a package that fails a check": (
        "import joblib, pandas",
        {"../site-packages/joblib.py": STARTS_THREAD + SET_MODE},
        "",
    ),
    "seed in a package before an import that draws": (
        "import scipy, random, joblib, pandas\nprint(random.random())",
        {"../site-packages/joblib.py": "import random\nrandom.seed(1)"},
        "scipy",
    ),
    "project package that a later package looks for": (
        "import scipy, pandas",
        {"../site-packages/pandas.py": PROBES, "datasets/__init__.py": ""},
        "scipy",
    ),
    "shadowed": ("import scipy, pandas", {"pandas.py": SHADOW}, "scipy"),
}


@pytest.mark.parametrize("arguments", [[], ["--isolated"]], ids=["in place", "copy"])
@pytest.mark.parametrize("program", PROGRAMS)
def test_step_gets_what_plain_python_gives_it(
    project: Project, program: str, arguments: list[str]
) -> None:
    top, files, preloaded = PROGRAMS[program]
    for name, source in {"flow.py": top + REPORT, **files}.items():
        project.write(name, source)
    search_path = {"PYTHONPATH": str(project.root.parent / "site-packages")}
    plain = project.python("-c", "import flow; flow.report()", env=search_path).stdout

    project.run(pipeline(step=call()), *arguments)
    assert project.logs("step").splitlines() == [*plain.splitlines()[:-1], preloaded]


def test_warm_adds_modules_wherever_they_are_imported(project: Project) -> None:
    project.write("flow.py", "import pandas" + REPORT)
    project.run(pipeline(step=call(warm=["other"])))
    assert project.logs("step").splitlines()[-1] == "pandas other"


@pytest.mark.parametrize("keys", [{}, {"trace": True}], ids=["plain", "traced"])
def test_why_names_the_module_that_is_not_preloaded(project: Project, keys: dict[str, Any]) -> None:
    project.write("../site-packages/scipy/__init__.py", PACKAGE)
    project.write("../site-packages/scipy/pool.py", STARTS_THREAD)
    check = "assert '_DAGMAR_RESTART' not in os.environ and threading.active_count() == 2"
    project.write("flow.py", f"import os, threading, scipy, scipy.pool, pandas\n{check}{REPORT}")
    project.run(pipeline(a=call(**keys), b=call(**keys)))
    for step in "ab":
        assert project.logs(step).splitlines()[-1] == "pandas scipy"
        reason = "slower: `scipy.pool` is not preloaded: a Python thread is running"
        assert reason in project.dagmar("why", f"r/{step}").stdout


#: Like torch, it imports a slow part of itself for the first optimizer.
TORCH = {
    "__init__.py": """
        import random
        from torch import optim
        default_generator = random.Random()
        def initial_seed(): return 1 << 63
    """,
    "optim.py": """
        def SGD():
            import torch._dynamo
    """,
    "_dynamo.py": "import os, sets_own\nPID, MODE = os.getpid(), os.environ.get('MODE')",
}

REPORT_LATE = """
def report():
    import os, sys
    train()
    late = sys.modules.get("torch._dynamo")
    print(late and late.MODE)
    print(*(["late"] if late and late.PID != os.getpid() else []))
"""

#: The top of the step's module, the other files, and whether the late module is preloaded.
TRAININGS: dict[str, tuple[str, dict[str, str], bool]] = {
    "no optimizer": ("import re, torch, torch.optim\ndef train(): re.compile('')", {}, False),
    "attribute": ("import torch as th\ndef train(): th.optim.SGD()", {}, True),
    "helper after a call": (
        "import torch\nprint('once')\ndef train():\n import __main__, helper\n helper.fit()",
        {"helper.py": "from torch.optim import SGD\ndef fit(): SGD()"},
        True,
    ),
    "variable in the function": (
        "import os, torch\ndef train():\n os.environ['MODE'] = 'set'\n torch.optim.SGD()",
        {},
        False,
    ),
    "variable in a package": ("import torch, sets_mode\ndef train(): torch.optim.SGD()", {}, False),
    "other variable": (
        "import os, torch\nos.environ['OTHER'] = 'set'\nimport sets_own\n"
        "def train(): torch.optim.SGD()",
        {},
        True,
    ),
}


@pytest.mark.parametrize("program", TRAININGS)
def test_late_module_is_preloaded_for_code_that_uses_it(project: Project, program: str) -> None:
    for name, source in TORCH.items():
        project.write(f"../site-packages/torch/{name}", source)
    top, files, is_preloaded = TRAININGS[program]
    for name, source in {"flow.py": top + REPORT_LATE, **files}.items():
        project.write(name, source)
    search_path = {"PYTHONPATH": str(project.root.parent / "site-packages")}
    plain = project.python("-c", "import flow; flow.report()", env=search_path).stdout

    project.run(pipeline(step=call()))
    expected = [*plain.splitlines()[:-1], "late" if is_preloaded else ""]
    assert project.logs("step").splitlines() == expected


def test_project_module_that_a_package_imports_is_not_replaced(project: Project) -> None:
    project.write("../site-packages/pandas.py", "from other import MODE, PID")
    project.write("other.py", SHADOW)
    project.write("flow.py", "import pandas" + REPORT)
    project.run(pipeline(step=call()))
    assert project.logs("step") == "[('pandas', 'own'), ('other', 'own')]\n\n"
    assert "the project has a module `other`" in project.dagmar("why", "r/step").stdout


def test_each_copy_has_its_own_folder_that_a_package_imports(project: Project) -> None:
    project.write("../site-packages/pandas.py", f"{PROBES}import datasets")
    project.write("datasets/train.csv", "")
    check = "assert list(pandas.datasets.__path__) == [os.path.abspath('datasets')]"
    project.write("flow.py", f"import os, pandas\n{check}{REPORT}")
    project.run(pipeline(a=call(), b=call(needs=[]), c=call(needs=["a", "b"])), "--isolated")
    assert {project.logs(step) for step in "abc"} == {"[('pandas', True)]\npandas\n"}


@pytest.mark.parametrize(
    ("change", "is_found", "reason"),
    [
        ("rm -r datasets", False, "the project has no folder `datasets`"),
        ("touch datasets/__init__.py", True, "the project has a module `datasets`"),
        ("touch ../site-packages/new.py", True, "installed packages change"),
    ],
)
def test_step_starts_cold_after_a_change_of_what_packages_find(
    project: Project, change: str, is_found: bool, reason: str
) -> None:
    project.write("../site-packages/pandas.py", PROBES)
    project.write("datasets/train.csv", "")
    project.write("flow.py", "import pandas" + REPORT)
    edit = {"command": change, "needs": ["before"]}
    project.run(pipeline(before=call(), edit=edit, after=call(needs=["edit"])))
    assert project.logs("after") == f"[('pandas', {is_found})]\n\n"
    assert reason in project.dagmar("why", "r/after").stdout


def test_import_sees_the_parameters_of_its_step(project: Project) -> None:
    project.write("flow.py", "import pandas" + REPORT)
    project.run(json.dumps({"parameters": {"MODE": "given"}, "steps": {"step": call()}}))
    assert project.logs("step") == "[('pandas', 'given')]\n\n"
    assert "an import reads the variable MODE" in project.dagmar("why", "r/step").stdout


def test_edit_during_a_run_is_seen(project: Project) -> None:
    project.write("flow.py", "import pandas" + REPORT)
    project.write("edited", f"{SET_MODE}import pandas{REPORT}")
    edit = {"command": "cp edited flow.py", "needs": ["before"]}
    project.run(pipeline(before=call(), edit=edit, after=call(needs=["edit"])))
    assert project.logs("before") == "[('pandas', None)]\npandas\n"
    assert project.logs("after") == "[('pandas', 'set')]\n\n"


def test_all_items_and_runs_of_the_same_code_share_one_import(
    project: Project, cluster: str
) -> None:
    imports = project.root.parent / "imports"
    project.write("../site-packages/pandas.py", f"open({str(imports)!r}, 'a').write('x')")
    project.write("flow.py", "import pandas\ndef f(): pass")
    step = call("flow.f", env={"PYTHONPATH": str(project.root.parent / "site-packages")})
    branch = {"steps": {"item": step}}
    each = {"type": "map", "matrix": {"item": list(range(6))}, "branch": branch}
    for run_id in "ab":
        project.run(pipeline(each=each), "--on", cluster, run_id=run_id)
    assert imports.read_text() == "x"


def test_edit_of_a_package_reaches_later_runs(project: Project, cluster: str) -> None:
    project.write("flow.py", "import pandas\ndef f(): print(pandas.PATCH)")
    step = call("flow.f", env={"PYTHONPATH": str(project.root.parent / "site-packages")})
    project.write("pipeline.yaml", pipeline(step=step))

    def output() -> str:
        return project.dagmar("run", "--on", cluster, "--logs").stdout

    project.write("../site-packages/pandas.py", "PATCH = 'first'")
    assert "first" in output()
    project.write("../site-packages/pandas.py", "PATCH = 'the second'")
    wait_until("the edit is seen", lambda: "the second" in output())


def test_step_that_waits_for_its_server_can_be_cancelled(project: Project) -> None:
    project.write(
        "../site-packages/pandas.py", "import time\nopen('importing', 'w')\ntime.sleep(1000)"
    )
    project.write("flow.py", "import pandas" + REPORT)
    project.write("pipeline.yaml", pipeline(step=call()))
    run = project.start("run", "--run-id", "r")
    wait_until("the server imports", (project / "importing").exists)
    project.dagmar("cancel", "r")
    assert run.wait(TIMEOUT_SECONDS) == 3
    assert not project.run_log()["steps"].get("step", {}).get("attempts")
    project.wait_until_idle()
