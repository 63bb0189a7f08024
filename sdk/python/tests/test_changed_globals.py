"""A task must not silently miss what its caller has done to a global."""

from __future__ import annotations

import importlib
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import dagmar as dg
from harness import SDK, Project

PROGRAM = """
import logging
import os
import dagmar as dg
import rate_settings
from rate_settings import CONFIG

RATE = 1
CACHE = {{}}
LOG = logging.getLogger("rates")

class Options:
    rate = 1

def set_rate(rate):
    global RATE
    RATE = rate

def load(name):
    if name not in CACHE:
        CACHE[name] = 1
    return CACHE[name]

@dg.task
def fit():
    return {read}

@dg.dynamic
def tune():
    {change}
    return fit().result()

@dg.pipeline
def flow():
    return tune()
"""

Load = Callable[[str, str], Any]


@pytest.fixture
def load(project: Project, monkeypatch: pytest.MonkeyPatch) -> Iterator[Load]:
    def load_flow(change: str, read: str) -> Any:
        project.write("rate_settings.py", "RATE = 1\nCONFIG = {'rate': 1}\n")
        project.write("rates.py", PROGRAM.format(change=change, read=read))
        monkeypatch.syspath_prepend(project.root)
        return importlib.import_module("rates").flow

    yield load_flow
    del sys.modules["rates"], sys.modules["rate_settings"]


@pytest.mark.parametrize(
    ("change", "read"),
    [
        ("set_rate(2)", "RATE"),
        ("rate_settings.RATE = 2", "rate_settings.RATE"),
        ("CONFIG['rate'] += 1", "rate_settings.CONFIG.get('rate')"),
        ("for key in CONFIG: CONFIG[key] = 2", "CONFIG['rate']"),
        ("CONFIG.update(rate=2)", "CONFIG['rate']"),
        ("Options.rate = 2", "Options().rate"),
    ],
)
def test_a_change_that_the_task_would_miss_is_refused(load: Load, change: str, read: str) -> None:
    flow = load(change, read)
    with pytest.raises(dg.RunFailed, match="`fit` reads the global"):
        flow.run()
    assert flow() == 2


@pytest.mark.parametrize(
    ("change", "read"),
    [
        ("RATE = 2; rate_settings.RATE = 2", "RATE"),
        ("CONFIG['best'] = 2; Options.best = 2", "CONFIG['rate'] * Options.rate"),
        ("load('a'); LOG.propagate = False", "LOG.debug('loading') or load('a')"),
        ("alias = CONFIG; alias['best'] = 2; alias['rate'] = 1", "CONFIG['rate']"),
    ],
)
def test_other_changes_are_allowed(load: Load, project: Project, change: str, read: str) -> None:
    flow = load(change, read)
    assert flow.run(run_id="r").result == flow() == 1
    assert "warning" not in project.logs("tune")


@pytest.mark.parametrize(
    ("change", "read", "warning"),
    [
        ("fit().result(); alias = CONFIG; alias['rate'] = 2", "CONFIG['rate']", "CONFIG['rate']`"),
        ("setattr(Options, 'rate', 2)", "Options().rate", "`rates.Options.rate`"),
        ("vars(rate_settings)['RATE'] = 2", "rate_settings.RATE", "`rate_settings.RATE`"),
        ("globals()['RATE'] = 2", "RATE", "`rates.RATE`"),
        ("os.environ['FIT_RATE'] = '2'", "os.getenv('FIT_RATE')", "changed FIT_RATE in"),
    ],
)
def test_a_change_that_only_the_values_show_warns_once(
    load: Load, project: Project, change: str, read: str, warning: str
) -> None:
    load(f"{change}; fit().result()", read).run(run_id="r")
    assert project.logs("tune").count(warning) == 1


def test_a_variable_that_the_task_is_given_does_not_warn(load: Load, project: Project) -> None:
    change = "os.environ['FIT_RATE'] = '2'; return fit.options(env={'FIT_RATE': '2'})().result()"
    assert load(change, "os.getenv('FIT_RATE')").run(run_id="r").result == "2"
    assert "warning" not in project.logs("tune")


CONFIG = """
import os, types
LR = 0.1
UNUSED = 1
TOKEN = None
ROOT = os.path.dirname(os.path.abspath(__file__))
OPTIONS = {"depth": 3}
MODEL = types.SimpleNamespace(name="small")
LAYERS = {"count": 1, "width": 8}

class Limits:
    __slots__ = ("epochs", "unset")

LIMITS = Limits()
LIMITS.epochs = 1
"""

FLOW = """
import dagmar as dg
import config
from config import LR

def rate():
    return config.LR

@dg.task
def fit(index):
    import late
    assert config.ROOT and not (config.TOKEN or late.IS_QUICK)
    print(config.LAYERS["count"], dict(**config.LAYERS))
    print(config.LIMITS.epochs, hasattr(config.LIMITS, "unset"))
    return [rate(), LR, config.OPTIONS["depth"], config.MODEL.name]

@dg.pipeline(cache={cache})
def flow():
    return fit.map([1, 2, 3])
"""

DRIVER = """
import sys, config, late
if sys.argv[1] == "changed":
    config.LR, config.UNUSED, config.TOKEN, late.IS_QUICK = 0.5, 2, "hunter2-token", True
    config.OPTIONS["depth"], config.MODEL.name = 4, "large"
    config.LAYERS["width"], config.LIMITS.epochs = 16, 2
from flow import flow
{start}
"""

CHANGED = [
    *("config.LAYERS['width']", "config.LIMITS.epochs"),
    *("config.LR", "config.MODEL.name", "config.OPTIONS['depth']", "config.TOKEN"),
    *("flow.LR", "late.IS_QUICK"),
]


def warned_names(stderr: str) -> list[str]:
    return re.findall(r"warning: the global `(.*?)`", stderr)


def write_program(project: Project, start: str, *, cache: bool = False) -> None:
    project.write("config.py", CONFIG)
    project.write("late.py", "IS_QUICK = False")
    project.write("flow.py", FLOW.replace("{cache}", str(cache)))
    project.write("driver.py", DRIVER.format(start=start))


@pytest.mark.parametrize("start", ["flow.run()", "flow.submit().wait().wait()"])
def test_a_driver_is_warned_once_also_by_a_cached_result(project: Project, start: str) -> None:
    write_program(project, start, cache=True)
    assert warned_names(project.python("driver.py", "same").stderr) == []
    stderr = project.python("driver.py", "changed").stderr
    assert warned_names(stderr) == CHANGED
    assert "3 cached" in stderr or "3 hit" in stderr


def test_a_driver_is_warned_by_the_steps_of_a_cluster(project: Project, cluster: str) -> None:
    write_program(project, f"flow.run(on={cluster!r})")
    assert warned_names(project.python("driver.py", "same").stderr) == []
    assert warned_names(project.python("driver.py", "changed").stderr) == CHANGED


def test_an_inline_run_sees_the_changes(project: Project) -> None:
    write_program(project, "config.TOKEN = late.IS_QUICK = None; flow.run(inline=True)")
    assert warned_names(project.python("driver.py", "changed").stderr) == []


def test_the_cli_warns_also_if_the_step_fails(project: Project) -> None:
    project.write("config.py", "LR = 0")
    project.write("work.py", "import config\ndef fit(): return 1 / config.LR")
    program = """
        import config, dagmar as dg, work
        config.LR = 0.5

        @dg.pipeline
        def flow():
            return dg.task(work.fit)()
    """
    project.write("flow.py", program)
    assert warned_names(project.dagmar("run", "flow.py", expect=1).stderr) == ["config.LR"]


def test_source_outside_the_project_is_not_parsed(project: Project, tmp_path: Path) -> None:
    (tmp_path / "libraries").mkdir()
    (tmp_path / "libraries/library.py").write_text("def helper(): return 1")
    program = """
        import linecache, library, dagmar as dg

        @dg.task
        def fit(value): return library.helper()

        @dg.pipeline
        def flow(): return fit(library.helper())

        flow.define({})
        assert library.__file__ not in linecache.cache
    """
    project.write("flow.py", program)
    project.python("flow.py", env={"PYTHONPATH": f"{SDK / 'src'}:{tmp_path / 'libraries'}"})
