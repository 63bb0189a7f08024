"""Derives the keys `needs`, `next` and `on_failure` from list order, `>>` and failure handlers."""

from __future__ import annotations

import re
import warnings
from collections import Counter
from collections.abc import Collection
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple

from dagmar.compat.steps import Step, as_list, as_step
from dagmar.errors import PipelineError

if TYPE_CHECKING:
    from dagmar.compat.pipeline import Pipeline

#: The condition of a finalizer: a step that runs at the end of its pipeline, without any edge.
_FINALIZER = re.compile(r"\b(always|failure)\s*\(")

#: The kinds of steps that end a pipeline.
_TERMINALS = ("success", "fail")


class Graph(NamedTuple):
    #: Each step with the keys of its edges.
    steps: list[tuple[Step, dict[str, Any]]]
    #: The explicit `start_at`, or "".
    start: str


def resolve(pipeline: Pipeline, enclosing: Collection[Step] = ()) -> Graph:
    """Finds all steps of a pipeline and their edges.

    If the pipeline is a failure handler, the steps of the `enclosing` pipeline are not added to it.
    """
    builder = _GraphBuilder(enclosing)
    for step in pipeline.steps:
        builder.add(step)
    builder.add_connected()
    if any(
        step.needs is not None or _references(step) or step._referrers for step in pipeline.steps
    ):
        builder.link_arrows()
        builder.link_terminal(pipeline.steps)
        _warn_if_isolated(pipeline, builder.isolated(pipeline.steps))
    else:
        builder.link_in_order(pipeline.steps)
        # Failure handlers can have successors of their own.
        builder.link_arrows()
    steps = [(step, builder.edges(step)) for step in builder.steps.values()]
    return Graph(steps, _name(pipeline.start_at))


def _warn_if_isolated(pipeline: Pipeline, names: list[str]) -> None:
    """Warns about steps whose author may be relying on the list order."""
    if names:
        listed = ", ".join(f"`{name}`" for name in names[:3]) + (", …" if names[3:] else "")
        message = (
            f"{listed} will start immediately instead of in list order, because other steps declare"
            " dependencies; add a dependency with `>>`, or silence this warning with `needs=[]`"
        )
        warnings.warn_explicit(message, UserWarning, *pipeline._location)


def _name(target: Any) -> str:
    """The name for a step, a function or a name; "" for None."""
    return target if isinstance(target, str) else as_step(target).name if target else ""


def _references(step: Step) -> list[Any]:
    """The predecessors and the successor that a step refers to."""
    return [other for other in [step.next, *as_list(step.needs), *step.after] if other is not None]


def _is_same_terminal(a: Step, b: Step) -> bool:
    return a.kind == b.kind and a.kind in _TERMINALS


class _GraphBuilder:
    def __init__(self, enclosing: Collection[Step]) -> None:
        self.enclosing = enclosing
        #: The steps by name, in declaration order.
        self.steps: dict[str, Step] = {}
        #: Further terminals with the name of an existing one. They are merged into it.
        self.merged_terminals: dict[str, list[Step]] = {}
        #: For each failure handler, the steps that it handles.
        self.handlers: dict[str, list[str]] = {}
        self.next: dict[str, str] = {}
        self.needs: dict[str, list[str]] = {}
        self.on_failure: dict[str, str] = {}

    def add(self, step: Step) -> None:
        existing = self.steps.setdefault(step.name, step)
        if existing is step:
            return
        if not _is_same_terminal(existing, step):
            raise PipelineError(
                f"two steps are named `{step.name}`: at {existing.line} and at {step.line}; rename"
                " one of them, or use the same step object in both places"
            )
        self.merged_terminals.setdefault(step.name, []).append(step)

    def add_connected(self) -> None:
        """Adds the steps that are not in the list, but are connected to one that is."""
        visited = 0
        while visited < len(self.steps):
            pending = list(self.steps.values())[visited:]
            visited += len(pending)
            for step in pending:
                for other in [*_references(step), *step._referrers]:
                    self._add_target(other)
            # Handlers come last, because they end where this pipeline's own steps start.
            if visited == len(self.steps):
                for step in list(self.steps.values()):
                    self._link_handler(step)

    def _add_target(self, target: Any) -> None:
        if isinstance(target, str) or target in self.enclosing:
            return
        step = as_step(target)
        existing = self.steps.get(step.name)
        # A plain function refers to the existing step that calls it.
        if existing is None or getattr(existing, "function", None) is not target:
            self.add(step)

    def _link_handler(self, step: Step) -> None:
        if step.on_failure is not None and step.name not in self.on_failure:
            self.on_failure[step.name] = handler = self._add_handler(step.on_failure)
            self.handlers.setdefault(handler, []).append(step.name)

    def _add_handler(self, handler: Any) -> str:
        """Adds a failure handler, and returns the name of its first step."""
        if not hasattr(handler, "steps"):
            self._add_target(handler)
            return _name(handler)
        # The steps of a handler pipeline are inlined, so none of its settings can apply.
        handler._nested_keys(allowed=())
        graph = resolve(handler, {*self.enclosing, *self.steps.values()})
        for step, edges in graph.steps:
            existing = self.steps.get(step.name, step)
            if existing is not step and _is_same_terminal(existing, step):
                continue
            self.add(step)
            if "next" in edges:
                self.next[step.name] = edges["next"]
            if "needs" in edges:
                self.needs[step.name] = edges["needs"]
        return graph.start or graph.steps[0][0].name

    def link_in_order(self, steps: list[Step]) -> None:
        sequence = [step for step in steps if self._is_regular(step)]
        for step, count in Counter(sequence).items():
            if count > 1 and step.kind not in _TERMINALS:
                raise PipelineError(
                    f"the step `{step.name}` at {step.line} is listed {count} times, but can only"
                    " run once; create separate steps with different names"
                )
        for step, successor in zip(sequence, sequence[1:]):
            self.next.setdefault(step.name, successor.name)

    def _is_regular(self, step: Step) -> bool:
        """Whether a step is neither a finalizer nor a failure handler."""
        is_finalizer = _FINALIZER.search(str(step._all_keys().get("when", "")))
        return not (is_finalizer or step.name in self.handlers)

    def link_arrows(self) -> None:
        """Turns each `>>` into `next` within a chain, and into `needs` at forks and joins."""
        predecessors = {name: self._predecessors(name) for name in self.steps}
        successor_counts = Counter(chain.from_iterable(predecessors.values()))
        for name, before in predecessors.items():
            is_fork = any(successor_counts[p] > 1 for p in before) and name not in self.handlers
            if before and (is_fork or self.steps[name].needs is not None):
                self.needs[name] = before
        for name, before in predecessors.items():
            if name in self.needs:
                continue
            never_joins = self.steps[name].kind in _TERMINALS or name in self.handlers
            if len(before) < 2 or never_joins or len(set(map(self._chain_start, before))) == 1:
                self.next.update(dict.fromkeys(before, name))
            else:
                self.needs[name] = before

    def link_terminal(self, steps: list[Step]) -> None:
        """Puts the first listed terminal after every step without a successor, except handlers."""
        terminal = next((step.name for step in steps if step.kind in _TERMINALS), None)
        successors: dict[str, list[str]] = {name: [] for name in self.steps}
        for name, step in self.steps.items():
            successors[name] += filter(None, [_name(step.next) or self.next.get(name)])
            for needed in self._needs(step):
                successors.setdefault(needed, []).append(name)
        if terminal is None or terminal in chain(self.handlers, *successors.values()):
            return
        failure_path = list(self.handlers)
        for name in failure_path:
            failure_path += [s for s in successors.get(name, []) if s not in failure_path]
        for name, step in self.steps.items():
            is_last = not successors[name] and step.kind not in _TERMINALS
            if is_last and name not in failure_path and self._is_regular(step):
                self.next[name] = terminal

    def isolated(self, steps: list[Step]) -> list[str]:
        """The listed steps without any edge, except for the first step."""
        known = chain(self.steps.values(), *self.merged_terminals.values())
        referenced = {_name(other) for step in known for other in _references(step)}
        regular = [step for step in steps if step.kind not in _TERMINALS and self._is_regular(step)]
        return [
            step.name
            for step in regular[1:]
            if step.needs is None and not _references(step) and step.name not in referenced
        ]

    def _needs(self, step: Step) -> list[str]:
        """The dependencies of a step, from `needs` and from `>>`."""
        declared = [_name(other) for other in as_list(step.needs) if other is not None]
        return list(dict.fromkeys([*declared, *self.needs.get(step.name, [])]))

    def _predecessors(self, name: str) -> list[str]:
        """The steps of this pipeline that precede a step through `>>`."""
        aliases = [self.steps[name], *self.merged_terminals.get(name, [])]
        before = [other for alias in aliases for other in alias.after]
        return [other.name for other in before if self.steps.get(other.name) is other]

    def _chain_start(self, name: str) -> str:
        # Bounded, because the edges may form a cycle.
        for _ in self.steps:
            before = self._predecessors(name) or self.handlers.get(name, [])
            if name in self.needs or not before:
                break
            name = before[0]
        return name

    def edges(self, step: Step) -> dict[str, Any]:
        keys: dict[str, Any] = {}
        if step.needs is not None or step.name in self.needs:
            keys["needs"] = self._needs(step)
        if successor := self._successor(step):
            keys["next"] = successor
        if step.name in self.on_failure:
            keys["on_failure"] = self.on_failure[step.name]
        return keys

    def _successor(self, step: Step) -> str:
        """The next step, or the terminal that the step leads to."""
        name = _name(step.next) or self.next.get(step.name, "")
        if step.terminate_with_failure:
            terminal = "fail"
        elif step.terminate_with_success:
            terminal = "success"
        elif step.kind in _TERMINALS:
            terminal = ""
        else:
            return name
        successor = self.steps.get(name)
        # Magnus programs list both terminals after the last step.
        if successor is not None and successor.kind not in _TERMINALS:
            raise PipelineError(
                f"`{name}` at {successor.line} can never run, because `{step.name}` at {step.line}"
                f" ends the pipeline; move `{name}` before it, or remove one of them"
            )
        return terminal
