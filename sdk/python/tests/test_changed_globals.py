"""A task must not silently miss what its dynamic function has done to a global."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import dagmar as dg
from harness import Project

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
        ("fit().result(); alias = CONFIG; alias['rate'] = 2", "CONFIG['rate']", "`CONFIG`"),
        ("setattr(Options, 'rate', 2)", "Options().rate", "`Options`"),
        ("vars(rate_settings)['RATE'] = 2", "rate_settings.RATE", "`RATE`"),
        ("globals()['RATE'] = 2", "RATE", "`RATE`"),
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
