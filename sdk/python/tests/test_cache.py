"""Which tasks of a `@pipeline` run again. `provenance/inputs` tests the static rule."""

from __future__ import annotations

import json
import re
import textwrap
from typing import Any

import pytest

from harness import Project

#: The cache does not observe randomness, so a new token shows that a task has run.
HEADER = """
import json, os
import dagmar as dg

def token(*_):
    return os.urandom(8).hex()
"""
FOOTER = """
if __name__ == "__main__":
    result = train.run().result
    json.dump(result, open("result.json", "w"))
"""


class Flow:
    """A module whose pipeline `train` returns a list of tokens."""

    def __init__(self, project: Project, source: str) -> None:
        self._project, self._source = project, HEADER + textwrap.dedent(source) + FOOTER
        self._seen: set[str] = set()
        assert all(self.run())

    def run(self, old: str = "", new: str = "") -> list[bool]:
        """Edits the module and runs it. Returns which tokens are new."""
        assert old in self._source
        self._source = self._source.replace(old, new)
        self._project.write("flow.py", self._source)
        self._project.python("flow.py")
        tokens = json.loads(self._project.read("result.json"))
        are_new = [token not in self._seen for token in tokens]
        self._seen.update(tokens)
        return are_new


def test_wiring_and_other_tasks_rerun_nothing(project: Project) -> None:
    source = """
        @dg.task
        def fit(rate): return token()

        @dg.task
        def report(): return token("old")

        @dg.pipeline(cache=True)
        def train(rate: int = 1):
            return [fit(rate), report()]
    """
    flow = Flow(project, source)
    assert flow.run('"old"', '"new"') == [False, True]
    # The earlier call becomes `fit_2`.
    assert flow.run("[fit(rate)", "[fit(2), fit(rate)") == [True, False, False]
    assert flow.run("train.run()", "train.run(rate=3)") == [False, True, False]


@pytest.mark.parametrize(
    ("definition", "call"),
    [
        ('def other(_=0): return "old"', "given()"),
        # A child that starts anew, as by default since Python 3.14, reads the whole file.
        (
            'def other(_=0): return "old"',
            'multiprocessing.get_context("fork").Pool(1).map(given, [1])',
        ),
        ('class other:\n    def __call__(self): return "old"', "given()()"),
    ],
)
def test_a_task_that_arrives_as_a_value_counts(
    project: Project, definition: str, call: str
) -> None:
    source = f"""
import multiprocessing

@dg.task
{definition}

@dg.task(cache=True)
def apply(given): return token({call})

@dg.pipeline
def train(): return [apply(other)]
"""
    flow = Flow(project, source)
    assert flow.run("import multiprocessing", "import multiprocessing  # A comment") == [False]
    assert flow.run('"old"', '"new"') == [True]


def test_a_task_that_reads_its_source_counts_by_its_bytes(project: Project) -> None:
    source = """
        import inspect, warnings

        @dg.task
        def shows(): return token(inspect.getsource(token))

        @dg.task
        def warns(): return token(warnings.warn("quotes this line"))

        @dg.pipeline(cache=True)
        def train(): return [shows(), warns()]
    """
    assert Flow(project, source).run(".hex()", ".hex()  # A comment") == [True, False]


def test_a_resident_item_depends_on_its_constructor_and_not_on_other_items(
    project: Project,
) -> None:
    source = """
        @dg.task(cache=True)
        class Embed:
            def __init__(self, vocabulary: dg.File):
                self.state = open(vocabulary).read(), open("weights").read()
            def __call__(self, text: dg.File): return token(open(text).read())

        @dg.pipeline
        def train(texts: dg.Dir = dg.Dir("texts"), vocabulary: dg.File = dg.File("vocabulary")):
            return Embed(vocabulary).map(texts.glob("*"))
    """
    for name in ["weights", "vocabulary", *(f"texts/{index}" for index in range(6))]:
        project.write(name, name)
    flow = Flow(project, source)
    project.write("texts/0", "edited")
    assert flow.run() == [True] + [False] * 5
    for name in ("weights", "vocabulary"):
        project.write(name, "edited")
        assert flow.run() == [True] * 6


REPEATS = """
@dg.task
def fit(rate): return token()

@dg.task
def same(_): return 0

@dg.task
def generate(rates): yield from rates

@dg.pipeline
def two(rate): return [fit(0), fit.map([0, 0])]

@dg.task
def tune(data, rate): return token()

@dg.pipeline
def experiment(rate): return tune(same(0), rate)

@dg.dynamic
def section(rates): return [fit(rate) for rate in rates]

@dg.dynamic
async def calls(rates): return [await fit(rate) for rate in rates]

@dg.dynamic
async def chains(rates): return [await it for it in [fit(same(rate)) for rate in rates]]

@dg.dynamic
async def maps(rates): return list(zip(await fit.map(rates), await fit.map(rates)))

@dg.dynamic
async def once(rate): return await fit(0)

@dg.dynamic
async def functions(rates): return [[await once(rate), await experiment(rate)] for rate in rates]

@dg.task(cache=False)
def save(results): print(json.dumps(results))

@dg.pipeline(cache=True)
def train(): save(BODY)
"""
#: Each gives one entry for each of the rates.
WAYS_TO_REPEAT = {
    "map": "fit.map(RATES)",
    "nested map": "two.map(RATES)",
    "batch": "fit.map([it for it in RATES for _ in range(2)], batch=2)",
    "stream": "fit.map(generate(RATES), stream=True)",
    "stream of a map": "fit.map(same.map(RATES), stream=True)",
    "written": "[fit(rate) for rate in RATES]",
    "equal results": "[fit(same(rate)) for rate in RATES]",
    "written pipelines": "[experiment(rate) for rate in RATES]",
    "written functions": "[once(rate) for rate in RATES]",
    "section": "section(RATES)",
    "awaited": "calls(RATES)",
    "awaited results": "chains(RATES)",
    "awaited maps": "maps(RATES)",
    "awaited functions": "functions(RATES)",
}


def results_of(project: Project, body: str, rates: list[int], run_id: str, *flags: str) -> Any:
    """Starts a run, or retries it if it exists."""
    project.write("flow.py", HEADER + REPEATS.replace("BODY", body.replace("RATES", str(rates))))
    if project.dagmar("show", run_id, expect=None).returncode == 0:
        project.dagmar("retry", run_id)
    else:
        project.dagmar("run", "flow.py:train", "--run-id", run_id, *flags)
    return json.loads(project.dagmar("logs", f"{run_id}/save").stdout.splitlines()[-1])


def assert_distinct(results: list[Any]) -> None:
    tokens = re.findall("[0-9a-f]{16}", json.dumps(results))
    assert len(set(tokens)) == len(tokens) >= len(results)


@pytest.mark.parametrize("way", WAYS_TO_REPEAT)
def test_equal_calls_are_separate_executions(project: Project, way: str) -> None:
    first = results_of(project, WAYS_TO_REPEAT[way], [1, 1, 2], "first", "--jobs", "1")
    assert_distinct(first)

    second = results_of(project, WAYS_TO_REPEAT[way], [2, 3, 1, 1, 1], "second")
    assert_distinct(second)
    assert [second[2], second[3], second[0]] == first


@pytest.mark.parametrize("way", ["map", "written", "equal results", "written functions", "awaited"])
def test_a_retry_keeps_no_result_that_another_repeat_takes(project: Project, way: str) -> None:
    first = results_of(project, WAYS_TO_REPEAT[way], [2, 1], "r")
    second = results_of(project, WAYS_TO_REPEAT[way], [1, 1, 2], "r")
    assert_distinct(second)
    assert [second[2], second[0]] == first


def test_a_call_survives_an_edit_of_its_producer_and_a_second_call(project: Project) -> None:
    [first] = results_of(project, "[fit(same(1))]", [], "first")
    assert results_of(project, "[fit(same(2))]", [], "edited") == [first]
    assert results_of(project, "[fit(same(3)), fit(same(1))]", [], "extended")[1] == first


CHILDREN = """
@dg.task
def fit(): return token()

@dg.pipeline(cache=True)
def child(rate: int) -> str: return fit()

@dg.pipeline
def start(rate): return dg.run_pipeline("child", rate=rate)

@dg.dynamic
async def awaited(rates): return [await start(rate) for rate in rates]

@dg.pipeline
def parent(rates: list[int]):
    return [start.map(rates, max_parallel=1), [start(1), start(1)], awaited(rates)]
"""


def test_equal_child_runs_are_separate_executions(project: Project, cluster: str) -> None:
    project.write("flow.py", HEADER + CHILDREN)
    project.dagmar("deploy", "flow.py:child", "--on", cluster)

    def run(rates: list[int]) -> Any:
        call = f"flow.parent.run({rates}, on={cluster!r}, logs=False)"
        project.write("main.py", f"import json, flow\nprint(json.dumps({call}.result))")
        return json.loads(project.python("main.py").stdout)

    mapped, written, awaited = run([1, 1])
    assert_distinct(mapped + written + awaited)

    second = run([2, 1, 1])
    assert [second[0][1:], second[1], second[2][1:]] == [mapped, written, awaited]
