"""The steps of a JSON run log as a tree."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta
from functools import cached_property
from typing import Any

from dagmar.runtime import calls

#: The run log has the words of Magnus.
STATUSES = {
    "CREATED": "waiting",
    "PROCESSING": "running",
    "SUCCESS": "succeeded",
    "FAIL": "failed",
}

#: The types of steps whose branches are numbered.
_NUMBERED = ("map", "loop")

_TERMINALS = ("success", "fail")

#: The command of the steps that a `@pipeline` adds to compute expressions for the engine.
_EVALUATE = f"{calls.__name__}:{calls.evaluate.__name__}"

#: The argument that a `@dynamic` function gets besides its own.
_SECTION_ARGUMENT = "dagmar_section"


class Node:
    """The run itself, a step, or a branch of a step, such as one item of a map."""

    def __init__(
        self, record: Mapping[str, Any], definition: Mapping[str, Any], path: str = ""
    ) -> None:
        self.record = record
        #: Its part of the pipeline, as `run_config.dag` has it.
        self.definition = definition
        self.path: str = record.get("path", path)
        self.name: str = record.get("name", self.path.rpartition(".")[2])
        #: The type of a step; "" for the run and for branches.
        self.type: str = record.get("step_type", "")
        self.status: str = status(record["status"])
        self.attempts: list[dict[str, Any]] = record.get("attempts", [])
        self.returns = _returned_names(definition)
        #: The step that runs the section which this one has generated.
        self.section: Node | None = None
        #: For a loop or one of its iterations, the task that has returned its final state.
        self.state_source: Node | None = None

    @cached_property
    def children(self) -> list[Node]:
        """The branches of a step, or the steps of anything else."""
        if not self.type:
            defined = self.definition.get("steps", {})
            steps = self.record["steps"].values()
            nodes = [Node(step, defined.get(step["name"], {})) for step in steps]
            sections = {node.definition.get("from"): node for node in nodes}
            for node in nodes:
                node.section = next((sections[it] for it in node.returns if it in sections), None)
                if node.type == "loop":
                    node._follow_state(nodes)
            return nodes
        branches = self.record["branches"].items()
        keyed = [(name.rpartition(".")[2], branch) for name, branch in branches]
        # Only an earlier attempt has asked for a dropped call or item.
        keyed = [(key, branch) for key, branch in keyed if not branch.get("dropped")]
        if self.is_numbered:
            keyed.sort(key=lambda entry: _position(*entry))
        return [self._branch(key, branch) for key, branch in keyed]

    @property
    def is_numbered(self) -> bool:
        return self.type in _NUMBERED or self.has_calls

    @cached_property
    def has_calls(self) -> bool:
        """Whether its branches are the calls of a function that has waited."""
        return any("definition" in branch for branch in self.record.get("branches", {}).values())

    @cached_property
    def parts(self) -> list[Node]:
        """What users see inside: the items of a map or loop, or else the steps of all branches."""
        if self.is_numbered:
            return [branch._as_item(self.name) for branch in self.children]
        branches = self.children if self.type else [self]
        return [step for branch in branches for step in branch.children if step._is_visible()]

    def walk(self) -> Iterator[Node]:
        yield self
        for child in self.children:
            yield from child.walk()

    def tasks(self) -> list[Node]:
        return [node for node in self.walk() if node.type == "task" and node._is_visible()]

    @property
    def duration(self) -> timedelta | None:
        """From the first start to the last end among the latest attempts."""
        attempts = [node.attempts[-1] for node in self.walk() if node.attempts]
        timed = [attempt for attempt in attempts if attempt["end_time"]]
        if not timed or self.status == "running":
            return None
        start = min(attempt["start_time"] for attempt in timed)
        return parse_time(max(attempt["end_time"] for attempt in timed)) - parse_time(start)

    @property
    def message(self) -> str:
        """Why it has ended as it has, such as `exit 1`."""
        return str((self.attempts[-1] if self.attempts else self.record).get("message", ""))

    @property
    def last_lines(self) -> str:
        """The end of a failed step's output."""
        return str(self.attempts[-1]["last_lines"]) if self.attempts else ""

    @property
    def error_line(self) -> str:
        """The one of the `last_lines` that best describes the error."""
        return str(self.attempts[-1].get("error_line", "")) if self.attempts else ""

    def failures(self) -> list[Node]:
        """The innermost steps because of which this has failed, the most direct cause first."""
        failed = [child for child in self.children if child.status == "failed"]
        failed.sort(key=lambda child: ("on_failure" in child.definition, child._end_index()))
        # A `fail` step only passes on the failure that has led to it.
        found = [step for child in failed if child.type != "fail" for step in child.failures()]
        return found or ([self] if self.type and self.status == "failed" else [])

    def last_step(self) -> Node | None:
        """The step directly inside that was the last to succeed."""
        branches = self.children if self.type else [self]
        steps = (step for it in branches for step in it.children if step.type not in _TERMINALS)
        succeeded = [step for step in steps if step.status == "succeeded"]
        return max(succeeded, key=Node._end_index, default=None)

    def inputs(self, at_start: Mapping[str, Any]) -> dict[str, Any]:
        """The stored parameters of a task's latest attempt, including those that it only names."""
        if not self.attempts:
            return {}
        attempt, declared = self.attempts[-1], self.definition.get("with", {})
        inputs = dict(attempt["parameters"])
        for name in attempt.get("parameters_as_at_start", ()):
            source = declared.get(name, f"${name}")
            is_parameter = isinstance(source, str) and re.fullmatch(r"\$\w+", source)
            inputs[name] = at_start.get(source[1:]) if is_parameter else source
        return inputs

    def _follow_state(self, siblings: list[Node]) -> None:
        """The state of a loop is the one value that a step beside it sets and its body replaces."""
        body = self.definition.get("branch", {}).get("steps", {}).values()
        replaced = [_returned_names(step) for step in body]
        sources = [step for step in siblings if len(step.returns) == 1 and step.returns in replaced]
        if len(sources) != 1:
            return

        source = sources[0]
        for iteration in self.children:
            for step in sorted(iteration.children, key=Node._end_index):
                if step.returns == source.returns and step.status == "succeeded":
                    source = step
            iteration.state_source = source
        self.state_source = source

    def _branch(self, key: str, record: Mapping[str, Any]) -> Node:
        sections = self.definition.get("branches", {})
        # A section that a step has generated is listed by its hash, and the newest comes last.
        newest: Mapping[str, Any] = next(reversed(sections.values()), {})
        definition = (
            self.definition.get("branch") or sections.get(record.get("definition", key)) or newest
        )
        path = f"{self.path}[{key}]" if self.is_numbered else f"{self.path}.{key}"
        return Node(record, definition, path)

    def _as_item(self, map_name: str) -> Node:
        """An item of `fit.map` is its step `fit`, and so is an awaited call of `fit`."""
        is_awaited = "definition" in self.record
        is_one_call = len(self.parts) == 1 and (is_awaited or self.parts[0].name == map_name)
        return self.parts[0] if is_one_call else self

    def _is_visible(self) -> bool:
        return self.type not in _TERMINALS and self.definition.get("command") != _EVALUATE

    def _end_index(self) -> int:
        if self.type:
            return self.record.get("ended_index") or 0
        return max((child._end_index() for child in self.children), default=0)


def _returned_names(definition: Mapping[str, Any]) -> list[str]:
    return [declared["name"] for declared in definition.get("returns", ())]


def _position(key: str, branch: Mapping[str, Any]) -> int:
    """After a retry, the number of a streamed item can differ from its place in the result."""
    position = branch.get("position")
    return int(key if position is None else position)


def status(word: str) -> str:
    return STATUSES.get(word, word.lower())


def parse_time(text: str) -> datetime:
    return datetime.fromisoformat(text.replace("Z", "+00:00"))


def argument_name(parameter: str) -> str | None:
    """The name by which a task's code knows a parameter; None for a hidden one."""
    name = parameter.removeprefix(calls.CONSTRUCTOR_PREFIX)
    if parameter == calls.POSITIONAL:
        return "args"
    return None if name.startswith("_") or name == _SECTION_ARGUMENT else name
