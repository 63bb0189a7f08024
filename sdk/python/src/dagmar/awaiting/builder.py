"""Collects the steps of a dynamic function, whose threads may add them at the same time."""

from __future__ import annotations

import hashlib
import json
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from dagmar.authoring import locations
from dagmar.authoring.graph import Builder, Inputs, Names, Scope, Step, constant_options, identifier
from dagmar.authoring.references import Variable
from dagmar.awaiting.arguments import (
    IN_UNKEYED_CALL,
    KEY_ENTRY,
    CapturedInputs,
    ExplicitKey,
    inlined,
)
from dagmar.awaiting.definitions import outer_key_required
from dagmar.errors import PipelineError
from dagmar.runtime import data


class _RootScope(threading.local, Scope):
    """The top level of the function. Each thread has its own steps and open blocks in it."""

    def __init__(self, names: Names) -> None:
        Scope.__init__(self, names=names)


class _Position(threading.local):
    """Where a thread adds its next step."""

    def __init__(self, scope: Scope, defaults: dict[str, Any]) -> None:
        self.scope = scope
        self.defaults = defaults


class FunctionBuilder(Builder):
    def __init__(
        self, context: Mapping[str, Any], functions: dict[str, Callable[..., Any]] | None
    ) -> None:
        root = _RootScope(Scope().names)
        self._position = _Position(root, context["defaults"])
        super().__init__(
            data.private_directory("objects"),
            context["search_path"],
            functions=functions,
            # A hash keeps the names short in a recursion.
            prefix=f"_{hashlib.sha256(context['output'].encode()).hexdigest()[:8]}_",
        )
        self.root = self.scope = root
        self.defaults = context["defaults"]
        self._is_in_unkeyed_call = IN_UNKEYED_CALL in context
        #: The top-level steps that belong to no call yet, each with the thread that added it.
        self._unsent: dict[Step, threading.Thread] = {}

    @property
    def scope(self) -> Scope:
        return self._position.scope

    @scope.setter
    def scope(self, scope: Scope) -> None:
        self._position.scope = scope

    @property
    def defaults(self) -> dict[str, Any]:
        return self._position.defaults

    @defaults.setter
    def defaults(self, defaults: dict[str, Any]) -> None:
        self._position.defaults = defaults

    @property
    def is_at_top_level(self) -> bool:
        """Whether this thread is outside of all nested pipelines, maps, branches and blocks."""
        return self.scope is self.root and not self.root.conditions and not self.root.after

    def add_bare_step(self, name: str, keys: Mapping[str, Any]) -> Step:
        # The key of a pipeline also stands for the values in its branches and loops.
        step = super().add_bare_step(name, {**self.key_entry({}), **keys})
        if step.scope is self.root:
            step.group.add(step)
            self._unsent[step] = threading.current_thread()
        if self._is_in_unkeyed_call and keys.get("idempotent") is False:
            raise outer_key_required(step.keys.get(locations.LOCATION_KEY, name))
        return step

    @contextmanager
    def call(self) -> Iterator[None]:
        start = len(self.root.steps)
        try:
            yield
        except BaseException:
            # The function may catch the error, and a step without its arguments must not run.
            for step in self.root.steps[start:]:
                step.group.discard(step)
                del self._unsent[step]
            del self.root.steps[start:]
            raise

        steps = self.root.steps[start:]
        # The items of a stream can start early only if their producer is in the same section.
        producers = [it.producers[it.keys["iterate_on"]] for it in steps if it.keys.get("stream")]
        _join([*steps, *producers])
        if producers:
            self._join_steps_between(producers[0])

    def _join_steps_between(self, member: Step) -> None:
        """Adds to a call whatever both needs it and is needed by it, which would be a cycle."""
        needed = _all_needs(member)
        while between := [
            step
            for step in needed - member.group
            if any(need.group is member.group for need in step.needs.values())
        ]:
            _join([member, *between])

    def inputs(self, step: Step) -> Inputs:
        return CapturedInputs(self, step, is_in_unkeyed_call=self._is_in_unkeyed_call)

    def key_entry(self, options: Mapping[str, Any]) -> dict[str, Any]:
        key = options.get("key", self.defaults.get("key"))
        if key is None:
            return {}
        plain_key = constant_options({"key": key})["key"]
        try:
            return {KEY_ENTRY: ExplicitKey(json.dumps(plain_key, sort_keys=True))}
        except TypeError:
            raise PipelineError(
                f"`key` takes a string, a number or a tuple of these, not {key!r}"
            ) from None

    def item(self, base: str, whole: Variable | None = None) -> Variable:
        # The name must not depend on earlier maps. All other variables start with the prefix.
        name = Names(self.scope.items).new(identifier(base))
        self.scope.items.add(name)
        return Variable(name, self.scope, whole=whole)

    def document(self) -> dict[str, Any]:
        self.root.steps = list(self._unsent)
        document: dict[str, Any] = inlined(super().document())
        return document

    def unsent_steps(self) -> list[Step]:
        return list(self._unsent)

    def take_calls(self, needed: Iterable[Step]) -> list[list[Step]]:
        """Returns the steps of each new call. A call comes after those that it depends on.

        Another thread may be in the middle of a statement, so its steps are taken only if needed.
        """
        unsent = self._unsent.copy()
        current = threading.current_thread()
        pending = [
            it for it, thread in unsent.items() if thread is current or not thread.is_alive()
        ]
        pending += needed
        pending.reverse()

        positions = {step: position for position, step in enumerate(unsent)}
        calls = []
        while pending:
            if pending[-1].is_sent:
                pending.pop()
                continue
            group = pending[-1].group
            steps = sorted(group, key=positions.__getitem__)
            needs = [need for step in steps for need in step.needs.values()]
            if earlier := [it for it in needs if not it.is_sent and it.group is not group]:
                pending += reversed(earlier)
                continue
            for step in steps:
                step.is_sent = True
                del self._unsent[step]
            calls.append(steps)

        self.root.steps.clear()
        return calls


def _join(steps: list[Step]) -> None:
    """Makes one call of the calls of these steps."""
    for step in steps[1:]:
        group = steps[0].group
        if step.group is not group:
            group.update(step.group)
            for member in step.group:
                member.group = group


def _all_needs(first: Step) -> set[Step]:
    """The steps of a call, and those of all unsent calls that it depends on."""
    found: set[Step] = set()
    pending = [first]
    while pending:
        step = pending.pop()
        if step not in found and not step.is_sent:
            found.update(step.group)
            pending += [need for member in step.group for need in member.needs.values()]
    return found
