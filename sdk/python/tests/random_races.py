"""Random pipelines whose steps share files, and an interpreter that runs them in every order."""

from __future__ import annotations

import copy
import itertools
import json
import random
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

FILES = ["x.txt", "y.txt", "item0.txt", "item1.txt"]
LOG = "run.log"
DATABASE = "runs.db"
INSERT = f"import sqlite3; sqlite3.connect('{DATABASE}', 60, 0, None).execute(\\\"$row\\\")"

#: All contents have six digits, so that overlapping writes leave one of them.
SHELL = {
    "read": "x=$(cat {path}); seen=$seen:$x; n=$(((n * 31 + ${{x:-0}}) % 900000 + 100000))",
    "write": "echo $n > {path}",
    "rename": "echo $n > $name.tmp; mv $name.tmp {path}",
    "delete": "rm {path}",
    "append": "echo $name >> {path}",
    "count": "seen=$seen:$(wc -l < {path})",
    "insert": f'row="insert into rows values (\'$name\')"; python -IS -c "{INSERT}"',
    "sleep": "sleep {path}",
}
READS = {"read", "count"}

FLOW = """\
import asyncio, subprocess
import dagmar as dg

@dg.task({options})
def shell(script: str, i: int) -> str:
    script = f"i={{i}}; {{script}}; printf $seen"
    return subprocess.check_output(["sh", "-ec", script], text=True)

@dg.dynamic
async def calls() -> None:
    {body}

@dg.pipeline
def flow():
    calls()
"""

#: The content of each file. That of a log or a database is its sorted entries.
Files = dict[str, str]
#: What each step has read.
Values = dict[str, list[str]]


class Outcome(NamedTuple):
    values: Values
    files: Files


class Step(NamedTuple):
    name: str
    number: int
    operations: list[tuple[str, str]]
    after: set[str]

    def updates(self, path: str) -> bool:
        verbs = [verb for verb, other in self.operations if other == path]
        return "append" in verbs or (verbs[0] == "read" and not READS.issuperset(verbs))


@dataclass
class Node:
    """A task or a finalizer, or a map or a loop with a chain of tasks. `$i` is the item."""

    kind: str
    needs: list[str]
    items: list[int]
    tasks: dict[str, list[tuple[str, str]]]
    number: int


@dataclass
class Pipeline:
    is_python: bool
    options: dict[str, Any]
    tolerates_failures: bool
    nodes: dict[str, Node] = field(default_factory=dict)

    @staticmethod
    def generate(rng: random.Random) -> Pipeline:
        options: dict[str, Any] = {rng.choice(["cache", "cache", "cache", "trace"]): True}
        pipeline = Pipeline(rng.random() < 0.2, options, rng.random() < 0.3)
        for name in "abcd"[: rng.randint(2, 4)]:
            kind = rng.choice(["task", "task", "task", "map", "map", "loop"])
            needs = [other for other in pipeline.nodes if rng.random() < 0.4]
            if name == "d" and not pipeline.is_python and rng.random() < 0.4:
                kind, needs = "finalizer", list(pipeline.nodes)
            elif pipeline.is_python:
                # While a function waits for one result, it may receive any other, for good.
                needs = list(pipeline.nodes) if needs else []
                needs += [other for node in pipeline.nodes.values() for other in node.needs]
                kind = kind.replace("loop", "task")
            is_repeated = kind in ("map", "loop")
            count = rng.randint(1, 2) if is_repeated and not pipeline.is_python else 1
            tasks: dict[str, Any] = {name + letter: [] for letter in "pq"[:count]}
            items = [0, 1] if is_repeated else [rng.randint(0, 1)]
            number = rng.randrange(100_000, 900_000)
            pipeline.nodes[name] = Node(kind, sorted(set(needs)), items, tasks, number)
            if len(pipeline.steps()) > 7:
                del pipeline.nodes[name]
        pipeline.add_operations(rng)
        if not pipeline.deletes() and rng.random() < 0.3:
            pipeline.options["retry"] = 2
        return pipeline

    def add_operations(self, rng: random.Random) -> None:
        # One reported race would hide the others, so most pipelines have at most one.
        limit = rng.choice([0, 1, 1, 1, 2, 99])
        allows_two_writers = rng.random() < 0.5
        tasks = [task for node in self.nodes.values() for task in node.tasks.values()]
        for task in rng.choices(tasks, k=4 * len(tasks)):
            path = rng.choice(["x.txt", "x.txt", "y.txt", "item$i.txt"])
            read, write = ("read", path), (rng.choice(["write", "rename"]), path)
            pause = ("sleep", rng.choice(["0.01", "0.05", "0.1"]))
            common = [[read], [read], [write], [pause], [write, pause, read], [("append", LOG)]]
            rare = [[read, pause, write], [("delete", path)], [("count", LOG)]]
            added = rng.choice([*common * 3, *rare, [("insert", DATABASE)]])
            task.extend(added)
            has_two_writers = self.conflicts(ignored=READS)
            if len(self.conflicts()) > limit or (has_two_writers and not allows_two_writers):
                del task[-len(added) :]

    def edited(self, rng: random.Random) -> Pipeline:
        pipeline = copy.deepcopy(self)
        rng.choice(list(pipeline.nodes.values())).number += 10
        return pipeline

    def single_steps(self) -> Iterator[Pipeline]:
        for name, node in self.nodes.items():
            for item, task in itertools.product(node.items, node.tasks):
                alone = Node("task", [], [item], {task: node.tasks[task]}, node.number)
                yield replace(self, nodes={name: alone})

    def steps(self) -> list[Step]:
        steps: list[Step] = []
        for node in self.nodes.values():
            needed = [step for step in steps if step.name[0] in node.needs]
            upstream = {name for step in needed for name in (step.name, *step.after)}
            after = upstream
            for item in node.items:
                if node.kind == "map":
                    after = upstream
                for task, operations in node.tasks.items():
                    own = [(verb, path.replace("$i", str(item))) for verb, path in operations]
                    steps.append(Step(f"{task}{item}", node.number + item, own, after))
                    after = after | {steps[-1].name}
        return steps

    def conflicts(self, ignored: Collection[str] = ()) -> set[tuple[str, str, str]]:
        """The unordered steps that share a file, unless both only read it or only append to it."""
        found = set()
        for first, second in itertools.combinations(self.steps(), 2):
            for (verb, path), other in itertools.product(first.operations, second.operations):
                verbs = {verb, other[0]}
                if verbs.intersection(ignored):
                    continue
                is_harmless = verbs <= READS or verbs in ({"append"}, {"sleep"})
                if first.name not in second.after and path == other[1] and not is_harmless:
                    found.add((first.name, second.name, path))
        return found

    def may_interleave(self) -> bool:
        """Whether a run that only gets a warning may differ from every serial order.

        Two steps can write two files in opposite orders, or take turns to update one.
        """
        steps = {step.name: step for step in self.steps()}
        return len(self.conflicts(ignored=READS)) > 1 or any(
            steps[first].updates(path) and steps[second].updates(path)
            for first, second, path in self.conflicts()
        )

    def deletes(self) -> bool:
        return any(verb == "delete" for step in self.steps() for verb, _ in step.operations)

    def source(self) -> tuple[str, str]:
        if self.is_python:
            return "flow.py", self.python()
        return "pipeline.yaml", json.dumps({"steps": self.yaml_steps()}, indent=1)

    def python(self) -> str:
        wait = f"await asyncio.gather(*{{}}, return_exceptions={self.tolerates_failures})"
        lines: list[str] = []
        for name, node in self.nodes.items():
            (task,) = node.tasks
            lines += map(wait.format, node.needs)
            lines.append(f"{name} = [shell({script(node, task)!r}, i) for i in {node.items}]")
        lines += map(wait.format, self.nodes)
        options = ", ".join(f"{key}={value}" for key, value in self.options.items())
        return FLOW.format(options=options, body="\n    ".join(lines))

    def yaml_steps(self) -> dict[str, Any]:
        steps: dict[str, Any] = {}
        for name, node in self.nodes.items():
            tasks: dict[str, Any] = {}
            for task in node.tasks:
                command = f"{script(node, task)}; echo {task}=$seen >> $DAGMAR_OUTPUT"
                tasks[task] = {"command": command, "with": {"i": "$i"}, "needs": list(tasks)}
                tasks[task] |= self.options
            step: dict[str, Any]
            if node.kind == "map":
                step = {"type": "map", "matrix": {"i": node.items}, "branch": {"steps": tasks}}
                if self.tolerates_failures:
                    step |= {"allow_failures": "all", "failures_as": f"failed_{name}"}
            elif node.kind == "loop":
                step = {"type": "loop", "max_iterations": 2, "index_as": "i"}
                step["branch"] = {"steps": tasks}
            else:
                step = tasks[task] | {"with": {"i": node.items[0]}}

            step["needs"] = node.needs
            if node.kind == "finalizer":
                step["when"] = "always()"
                del step["needs"]
            elif node.kind == "task" and self.tolerates_failures:
                step["on_failure"] = f"handle_{name}"
                steps[f"handle_{name}"] = {"command": "true"}
            steps[name] = step
        return steps


def script(node: Node, task: str) -> str:
    start = f"name={task}$i; test ! -e ../fail-$name; seen=$name; n=$(({node.number} + i))"
    commands = [SHELL[verb].format(path=path) for verb, path in node.tasks[task]]
    return "; ".join([start, *commands])


def serial_runs(steps: list[Step], files: Files, up_to_date: Values) -> Iterator[Outcome]:
    """The outcome of each order. That of an order in which a file is missing lacks values."""
    if not steps:
        yield Outcome({}, files)
    for step in steps:
        rest = [other for other in steps if other is not step]
        if any(other.name in step.after for other in rest):
            continue
        changed = dict(files)
        try:
            seen = interpret(step, changed, up_to_date.get(step.name))
        except KeyError:
            yield Outcome({}, changed)
            continue
        for outcome in serial_runs(rest, changed, up_to_date):
            yield Outcome({step.name: seen} | outcome.values, outcome.files)


def interpret(step: Step, files: Files, recorded: list[str] | None) -> list[str]:
    if recorded is not None:
        # A step that is up to date writes nothing, and does not read its own result (C23).
        written = {path for verb, path in step.operations if verb not in READS}
        reads = [(verb, path) for verb, path in step.operations if verb in READS]
        fresh = [look(verb, files[path]) if path not in written else "" for verb, path in reads]
        return [new or old for new, old in zip(fresh, recorded)]

    number, seen = step.number, []
    for verb, path in step.operations:
        if verb in READS:
            seen.append(look(verb, files[path]))
        if verb == "read":
            number = (number * 31 + int(files[path])) % 900_000 + 100_000
        elif verb in ("write", "rename"):
            files[path] = str(number)
        elif verb == "delete":
            del files[path]
        elif verb in ("append", "insert"):
            files[path] = " ".join(sorted([*files[path].split(), step.name]))
    return seen


def look(verb: str, content: str) -> str:
    return content if verb == "read" else str(len(content.split()))
