"""Which tasks of a `@pipeline` run again. `provenance/fingerprint` tests the static rule."""

from __future__ import annotations

import json
import textwrap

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
